//! The client of the store's certificate revocation API (`/weft/revoked`). etcd has no equivalent.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{
    Client, ClientError,
    call::{HttpCall, decode, http_error},
    url,
};

const PATH: &str = "/weft/revoked";
const TOO_OLD: &str = "this member cannot revoke certificates: upgrade it, or ask another one";

/// The revocation list of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revocations {
    /// Each entry is `host-ID` for all certificates of a host, or `key-HASH` for all certificates with a
    /// given key.
    pub revoked: Vec<String>,
    /// Whether all clients and peers must present a certificate. If not, a revoked client can connect without
    /// one.
    pub demands_certificates: bool,
    /// Whether a host with a worker certificate can write its own v2 keys, and can have its own prefix.
    /// Members of 0.8.0 refuse both.
    #[serde(default)]
    pub accepts_v2_workers: bool,
}

impl Client {
    /// Permanently revokes `host-ID` or `key-HASH`. The call is idempotent.
    ///
    /// # Errors
    /// Returns [`ClientError::Http`]: 404 from a member that is too old, 409 if it is this client's own
    /// certificate, 401 or 403 if this client may not do it.
    pub async fn revoke(&self, revocation: &str) -> Result<(), ClientError> {
        let path = format!("{PATH}/{}", url::escape_path(revocation));
        let call = HttpCall { method: Method::PUT, path, body: None };
        let (endpoint, response) = self.send_with_failover(&call, self.exchange_timeout()).await?;
        match response.status {
            200..300 => Ok(()),
            status @ 404 => {
                Err(ClientError::Http { endpoint: endpoint.url.clone(), status, body: TOO_OLD.to_owned() })
            }
            _ => Err(http_error(endpoint, &response)),
        }
    }

    /// Returns the revocation list of the member at `client_url`, without failover. Returns `None` if the
    /// member is too old to support revocation and the restrictions on worker certificates.
    ///
    /// # Errors
    /// Fails if the member is unreachable or its response is invalid.
    pub async fn revocations(&self, client_url: &str) -> Result<Option<Revocations>, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get(PATH.to_owned())).await?;
        if response.status == 404 {
            return Ok(None);
        }
        decode(&endpoint, &response, "the list of revocations").map(Some)
    }

    /// Returns whether the member at `client_url` admits clients without a certificate despite its
    /// `--trusted-ca-file`, because of `--allow-clients-without-cert`. A member of 0.8.0 also does so with a
    /// data directory that was open before.
    ///
    /// # Errors
    /// Fails if the member is unreachable.
    pub async fn ignores_client_ca(&self, client_url: &str) -> Result<bool, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get(PATH.to_owned())).await?;
        Ok(response.headers.contains_key("x-ignores-client-ca"))
    }
}
