//! The certificates that the members of a store refuse (`/weft/revoked`). etcd has nothing like it.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{
    Client, ClientError,
    call::{HttpCall, decode, http_error},
    url,
};

const PATH: &str = "/weft/revoked";
const TOO_OLD: &str = "this member cannot revoke certificates: upgrade it, or ask another one";

/// What one member refuses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revocations {
    /// `host-ID` for all certificates of a host, `key-HASH` for all of a key.
    pub revoked: Vec<String>,
    /// Whether all clients and members have to show a certificate. If not, whoever is revoked can come without one.
    pub demands_certificates: bool,
}

impl Client {
    /// Revokes `host-ID` or `key-HASH` for ever. That it is revoked already is no error.
    ///
    /// # Errors
    /// [`ClientError::Http`]: 404 from a member that is too old, 409 if it is this client's own certificate, 401 or 403 if this
    /// client may not do it.
    pub async fn revoke(&self, revocation: &str) -> Result<(), ClientError> {
        let path = format!("{PATH}/{}", url::escape_path(revocation));
        let call = HttpCall { method: Method::PUT, path, body: None };
        let (endpoint, answer) = self.anywhere(&call, self.patience()).await?;
        match answer.status {
            200..300 => Ok(()),
            status @ 404 => {
                Err(ClientError::Http { endpoint: endpoint.url.clone(), status, body: TOO_OLD.to_owned() })
            }
            _ => Err(http_error(endpoint, &answer)),
        }
    }

    /// What the member at exactly this URL refuses now; `None` if it is too old to refuse anything, or to limit nodes.
    ///
    /// # Errors
    /// Whatever kept it from answering.
    pub async fn revocations(&self, client_url: &str) -> Result<Option<Revocations>, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let answer = self.at(&endpoint, &HttpCall::get(PATH.to_owned())).await?;
        if answer.status == 404 {
            return Ok(None);
        }
        decode(&endpoint, &answer, "the list of revocations").map(Some)
    }
}
