//! Serves `/v2/members` and `/v2/machines`, which list and change the members of the cluster in etcd's v2
//! format.

use std::net::SocketAddr;

use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde::Deserialize;

use super::keys::read_json;
use crate::api::authorize::AccessCheck;
use crate::api::body::{RequestBody, ResponseBody};
use crate::api::context::ApiContext;
use crate::api::identity::Credentials;
use crate::api::membership::{self, MembershipError, NOT_CAPABLE};
use crate::api::response::{empty, json, message, not_allowed, set_cluster_id, text};
use crate::auth::access::{AccessLevel, Api};
use crate::state_machine::MemberRefusal;
use crate::state_machine::membership::Member;
use crate::wire::v2::ApiError;

/// Handles a request below `/v2/members`. `subpath` is the rest of the path.
pub(in crate::api) async fn serve(
    api: &ApiContext,
    from: SocketAddr,
    (level, subpath): (AccessLevel, &str),
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let access = AccessCheck { credentials: &Credentials::new(from, parts), api_version: Api::V2, level };
    let mut response = match subpath.trim_start_matches('/') {
        "" => members(api, from, access, parts, body).await,
        "leader" if parts.method == Method::GET => leader(api),
        id => member(api, from, access, parts, id, body).await,
    };
    set_cluster_id(&api.handle, response.headers_mut());
    response
}

/// Answers `/v2/members/ID`.
async fn member(
    api: &ApiContext,
    from: SocketAddr,
    access: AccessCheck<'_>,
    parts: &Parts,
    id: &str,
    body: RequestBody,
) -> Response<ResponseBody> {
    match parts.method {
        Method::GET => message(StatusCode::NOT_FOUND, "Not found"),
        Method::PUT | Method::DELETE => match u64::from_str_radix(id, 16) {
            Err(_) => message(StatusCode::NOT_FOUND, &format!("No such member: {id}")),
            Ok(member_id) => {
                let changed = if parts.method == Method::DELETE {
                    membership::remove(api, access, member_id).await.map_err(|why| error_response(&why, id))
                } else {
                    match peer_urls(api, from, parts, body).await {
                        Ok(urls) => membership::update(api, access, member_id, &urls)
                            .await
                            .map_err(|why| error_response(&why, id)),
                        Err(response) => Err(response),
                    }
                };
                changed.map_or_else(|response| response, |()| empty(StatusCode::NO_CONTENT))
            }
        },
        _ => not_allowed("GET,POST,DELETE,PUT"),
    }
}

/// Reads the peer URLs from the JSON body of a request.
async fn peer_urls(
    api: &ApiContext,
    from: SocketAddr,
    parts: &Parts,
    body: RequestBody,
) -> Result<Vec<String>, Response<ResponseBody>> {
    #[derive(Deserialize)]
    struct MemberBody {
        #[serde(rename = "peerURLs", default)]
        peer_urls: Vec<String>,
    }
    let kind = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if kind.split(';').next().unwrap_or_default().trim() != "application/json" {
        let text = format!("Bad Content-Type {kind}, accept application/json");
        return Err(message(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text));
    }
    let bad = |why: &str| message(StatusCode::BAD_REQUEST, why);
    let (request, _): (MemberBody, _) =
        read_json(api, from, body).await.map_err(|why| bad(&why.to_string()))?;
    Ok(request.peer_urls)
}

/// Builds the response to a failed membership change. Go clients show the text of a 4xx, and treat a 5xx as a
/// broken member.
fn error_response(why: &MembershipError, id: &str) -> Response<ResponseBody> {
    match why {
        MembershipError::NotCapable => message(StatusCode::PRECONDITION_FAILED, NOT_CAPABLE),
        MembershipError::Urls(text) => message(StatusCode::BAD_REQUEST, text),
        MembershipError::NoQuorum => {
            message(StatusCode::PRECONDITION_FAILED, "etcdserver: unhealthy cluster")
        }
        MembershipError::Change(MemberRefusal::IdExists) => {
            message(StatusCode::CONFLICT, "membership: ID exists")
        }
        MembershipError::Change(MemberRefusal::PeerUrlExists) => {
            message(StatusCode::CONFLICT, "membership: peerURL exists")
        }
        MembershipError::Change(MemberRefusal::NotFound) => {
            message(StatusCode::NOT_FOUND, &format!("No such member: {id}"))
        }
        MembershipError::Change(MemberRefusal::Removed) => {
            message(StatusCode::GONE, &format!("Member permanently removed: {id}"))
        }
        MembershipError::Change(other) => message(StatusCode::PRECONDITION_FAILED, &other.to_string()),
        MembershipError::Denied(_) => message(StatusCode::UNAUTHORIZED, &ApiError::no_credentials().cause),
        MembershipError::Failed(error) => message(StatusCode::INTERNAL_SERVER_ERROR, &error.cause),
    }
}

/// Answers `/v2/machines`.
pub(in crate::api) fn machines(api: &ApiContext) -> Response<ResponseBody> {
    let machine = api.handle.shared().machine.read();
    text(StatusCode::OK, machine.membership.client_urls().join(", "))
}

/// Answers `/v2/members`.
async fn members(
    api: &ApiContext,
    from: SocketAddr,
    access: AccessCheck<'_>,
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    match parts.method {
        Method::GET => list(api),
        Method::POST => match peer_urls(api, from, parts, body).await {
            Err(response) => response,
            Ok(urls) => match membership::add(api, access, &urls, false).await {
                Ok(member) => member_response(StatusCode::CREATED, &member),
                Err(why) => error_response(&why, ""),
            },
        },
        // The member ID is missing. etcd sends no `Allow` header here.
        Method::PUT | Method::DELETE => text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"),
        _ => not_allowed("GET,POST,DELETE,PUT"),
    }
}

fn list(api: &ApiContext) -> Response<ResponseBody> {
    let mut list = api.handle.shared().machine.read().membership.list_json();
    list.push('\n');
    json(StatusCode::OK, list)
}

fn member_response(status: StatusCode, member: &Member) -> Response<ResponseBody> {
    let mut body = String::new();
    member.write_json(&mut body);
    body.push('\n');
    json(status, body)
}

/// Answers `/v2/members/leader`.
fn leader(api: &ApiContext) -> Response<ResponseBody> {
    let shared = api.handle.shared();
    let leader = shared.leadership.borrow().0.leader;
    match shared.machine.read().membership.member(leader) {
        None => message(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        Some(member) => member_response(StatusCode::OK, member),
    }
}
