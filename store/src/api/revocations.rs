//! Serves `/weft/revoked`. `PUT` revokes certificates for the whole cluster, and `GET` lists the revocations
//! that this member enforces.

use std::net::SocketAddr;

use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use pki::identity::Revocation;

use super::authorize::{self, AccessCheck, ConfirmError};
use super::body::ResponseBody;
use super::context::ApiContext;
use super::identity::Credentials;
use super::response::{empty, json, message, not_found};
use crate::auth::access::{AccessLevel, Api};
use crate::client::Revocations;
use crate::state_machine::revocations;

/// Handles a request from a client that was authorized at `level`. `subpath` is the path after
/// `/weft/revoked`.
pub(super) async fn serve(
    api: &ApiContext,
    from: SocketAddr,
    (level, subpath): (AccessLevel, &str),
    parts: &Parts,
) -> Response<ResponseBody> {
    let name = subpath.strip_prefix('/').unwrap_or(subpath);
    if parts.method != Method::PUT {
        return if name.is_empty() { list(api) } else { not_found() };
    }
    let revocation: Revocation = match name.parse() {
        Ok(revocation) => revocation,
        Err(error) => return message(StatusCode::BAD_REQUEST, &format!("{error}")),
    };
    let credentials = Credentials::new(from, parts);
    if credentials.identity().is_some_and(|own| own.revocations().any(|own| own == revocation)) {
        let reason = "this would permanently revoke the certificate that the request was sent with: use \
            another certificate";
        return message(StatusCode::CONFLICT, reason);
    }
    let proposed = match (AccessCheck { credentials: &credentials, api_version: Api::V2, level })
        .confirm(api, name.len())
        .await
    {
        Ok(memory) => api.propose(revocations::command(revocation), None, memory).await,
        Err(ConfirmError::Failed(error)) => Err(error),
        Err(ConfirmError::Denied(_)) => {
            return message(StatusCode::UNAUTHORIZED, &authorize::v2_refusal(api, level));
        }
    };
    if let Err(error) = proposed {
        return message(StatusCode::SERVICE_UNAVAILABLE, &error.cause);
    }
    tracing::info!(%from, %revocation, "a client has revoked certificates");
    empty(StatusCode::NO_CONTENT)
}

/// Lists the revocations that this member's connections enforce, rather than those in the replicated state.
fn list(api: &ApiContext) -> Response<ResponseBody> {
    let revoked = api.handle.shared().revoked.to_vec().iter().map(ToString::to_string).collect();
    let list =
        Revocations { revoked, demands_certificates: api.requires_certificates, accepts_v2_workers: true };
    let mut response =
        json(StatusCode::OK, serde_json::to_vec(&list).expect("serializing strings cannot fail"));
    if api.ignores_client_ca {
        response.headers_mut().insert("x-ignores-client-ca", HeaderValue::from_static("true"));
    }
    response
}
