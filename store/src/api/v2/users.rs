//! Serves `/v2/auth`, which manages the users and roles of the v2 API and enables or disables its
//! authentication.

use std::net::SocketAddr;

use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::keys::read_json;
use crate::api::authorize::{AccessCheck, ConfirmError, v2_refusal};
use crate::api::body::{RequestBody, ResponseBody};
use crate::api::context::ApiContext;
use crate::api::identity::Credentials;
use crate::api::response::{json, message, not_allowed, not_found, set_cluster_id, set_json_content_type};
use crate::auth::access::{AccessLevel, Api};
use crate::consensus::replica::ProposalMemory;
use crate::keyspace::v2::TreeOp;
use crate::keyspace::v2::users::{V2Role, V2User, V2UserRefusal, V2Users};
use crate::wire::command::{Command, encoded_len};
use crate::wire::v2::ApiError;

/// The maximum number of attempts for a change that conflicts with concurrent changes.
const MAX_ATTEMPTS: usize = 5;

/// Answers `/v2/auth/PATH`.
pub(in crate::api) async fn serve(
    api: &ApiContext,
    from: SocketAddr,
    (level, path): (AccessLevel, &str),
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let method = &parts.method;
    let access = AccessCheck { credentials: &Credentials::new(from, parts), api_version: Api::V2, level };
    let (kind, name) = path.split_once('/').unwrap_or((path, ""));
    let allowed: &[Method] = match (kind, name) {
        ("users" | "roles", "") => &[Method::GET],
        ("users" | "roles" | "enable", _) => &[Method::GET, Method::PUT, Method::DELETE],
        _ => return not_found(),
    };
    if !allowed.contains(method) {
        return not_allowed(if allowed.len() == 1 { "GET" } else { "GET,PUT,DELETE" });
    }
    if name.contains('/') || kind == "enable" && !name.is_empty() {
        return message(StatusCode::BAD_REQUEST, "Invalid path");
    }
    let result = match kind {
        "enable" => enable(api, access, method).await,
        "users" => user(api, from, access, name, method, body).await,
        _ => role(api, from, access, name, method, body).await,
    };
    let mut response = result.unwrap_or_else(|refusal| {
        message(StatusCode::from_u16(refusal.status).unwrap_or(StatusCode::BAD_REQUEST), &refusal.why)
    });
    set_cluster_id(&api.handle, response.headers_mut());
    response
}

fn json_response(status: StatusCode, value: &impl Serialize) -> Response<ResponseBody> {
    json(status, serde_json::to_string(value).expect("serializing strings and lists cannot fail") + "\n")
}

fn empty_response() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Full(None));
    set_json_content_type(response.headers_mut());
    response
}

/// Reads the users from this member's local state.
fn read_users<T>(api: &ApiContext, read: impl FnOnce(V2Users<'_>) -> T) -> T {
    read(V2Users(&api.handle.shared().machine.read().tree))
}

/// Computes a change from the current users and replicates it. Retries if they were changed meanwhile.
async fn change<T>(
    api: &ApiContext,
    access: AccessCheck<'_>,
    build_ops: impl Fn(V2Users<'_>) -> Result<(Vec<TreeOp>, T), V2UserRefusal>,
) -> Result<T, V2UserRefusal> {
    let failed = |why: String| V2UserRefusal { status: 500, why };
    for _ in 0..MAX_ATTEMPTS {
        let bytes = read_users(api, &build_ops).map_or(0, |(ops, _)| encoded_len(&ops));
        let memory = access.confirm(api, bytes).await.map_err(|why| match why {
            ConfirmError::Denied(_) => V2UserRefusal { status: 401, why: v2_refusal(api, access.level) },
            ConfirmError::Failed(error) => failed(error.cause),
        })?;
        let (ops, changed) = read_users(api, &build_ops)?;
        match propose_all(api, ops, memory).await {
            Ok(()) => return Ok(changed),
            // The entry was removed (100), changed (101) or created (105) meanwhile.
            Err(error) if matches!(error.code, 100 | 101 | 105) => {}
            Err(error) => return Err(failed(error.cause)),
        }
    }
    Err(failed("auth: the change conflicts with concurrent changes; try again".to_owned()))
}

async fn propose_all(api: &ApiContext, ops: Vec<TreeOp>, memory: ProposalMemory) -> Result<(), ApiError> {
    for op in ops {
        api.propose(Command::V2(op), None, memory.clone()).await?;
    }
    Ok(())
}

async fn enable(
    api: &ApiContext,
    access: AccessCheck<'_>,
    method: &Method,
) -> Result<Response<ResponseBody>, V2UserRefusal> {
    match *method {
        Method::GET => {
            let enabled = api.handle.shared().is_v2_auth_enabled();
            return Ok(json_response(StatusCode::OK, &json!({ "enabled": enabled })));
        }
        Method::PUT => {
            change(api, access, |users| Ok((users.enable()?, ()))).await?;
            let roots = V2Users(&api.handle.shared().machine.read().tree).root_user_names();
            tracing::info!(?roots, "enabled authentication for the v2 API; these users have the root role");
            if !api.handle.shared().is_v3_auth_enabled() {
                tracing::warn!(
                    "authentication is now enabled for the v2 API but not for the v3 API: any client can \
                     still read and write the v3 keys; see `cli help authentication`"
                );
            }
        }
        _ => change(api, access, |users| Ok((users.disable()?, ()))).await?,
    }
    Ok(empty_response())
}

/// A user as the API returns it: with the permissions of its roles, and without its password.
#[derive(Serialize)]
struct UserWithRoles {
    user: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<V2Role>,
}

impl UserWithRoles {
    fn new(users: V2Users<'_>, user: V2User) -> UserWithRoles {
        UserWithRoles { roles: users.roles_of(&user), user: user.user }
    }
}

#[derive(Serialize)]
struct AllUsers {
    /// An empty list is serialized as `null`, as Go does.
    users: Option<Vec<UserWithRoles>>,
}

#[derive(Serialize)]
struct AllRoles {
    roles: Vec<V2Role>,
}

async fn user(
    api: &ApiContext,
    from: SocketAddr,
    access: AccessCheck<'_>,
    name: &str,
    method: &Method,
    body: RequestBody,
) -> Result<Response<ResponseBody>, V2UserRefusal> {
    if name.is_empty() {
        let all = |users: V2Users<'_>| {
            let names = users.user_names().into_iter();
            names.filter_map(|name| Some(UserWithRoles::new(users, users.user(&name).ok()?))).collect()
        };
        let users = Some(read_users(api, all)).filter(|users: &Vec<UserWithRoles>| !users.is_empty());
        return Ok(json_response(StatusCode::OK, &AllUsers { users }));
    }
    match *method {
        Method::GET => {
            let found = read_users(api, |users| Ok(UserWithRoles::new(users, users.user(name)?)))?;
            Ok(json_response(StatusCode::OK, &found))
        }
        Method::PUT => {
            let (mut request, _reservation): (V2User, _) =
                read_json(api, from, body).await.map_err(invalid_json)?;
            if request.user != name {
                return Err(bad_request("User JSON name does not match the name in the URL"));
            }
            if !request.password.is_empty() {
                let hashed = api.authenticator.hash(from.ip(), std::mem::take(&mut request.password)).await;
                request.password = hashed.map_err(|why| bad_request(&why.to_string()))?;
            }
            let build_ops = |users: V2Users<'_>| {
                users.put_user(&request).map(|(op, user, is_new)| (vec![op], (user, is_new)))
            };
            let (user, is_new) = change(api, access, build_ops).await?;
            let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
            Ok(json_response(status, &V2User { password: String::new(), ..user }))
        }
        _ => {
            change(api, access, |users| Ok((vec![users.delete_user(name)?], ()))).await?;
            Ok(empty_response())
        }
    }
}

async fn role(
    api: &ApiContext,
    from: SocketAddr,
    access: AccessCheck<'_>,
    name: &str,
    method: &Method,
    body: RequestBody,
) -> Result<Response<ResponseBody>, V2UserRefusal> {
    if name.is_empty() {
        let all = |users: V2Users<'_>| {
            users.role_names().into_iter().filter_map(|name| users.role(&name).ok()).collect()
        };
        return Ok(json_response(StatusCode::OK, &AllRoles { roles: read_users(api, all) }));
    }
    match *method {
        Method::GET => Ok(json_response(StatusCode::OK, &read_users(api, |users| users.role(name))?)),
        Method::PUT => {
            let (request, _reservation): (V2Role, _) =
                read_json(api, from, body).await.map_err(invalid_json)?;
            if request.role != name {
                return Err(bad_request("Role JSON name does not match the name in the URL"));
            }
            let build_ops = |users: V2Users<'_>| {
                users.put_role(&request).map(|(op, role, is_new)| (vec![op], (role, is_new)))
            };
            let (role, is_new) = change(api, access, build_ops).await?;
            Ok(json_response(if is_new { StatusCode::CREATED } else { StatusCode::OK }, &role))
        }
        _ => {
            change(api, access, |users| Ok((vec![users.delete_role(name)?], ()))).await?;
            Ok(empty_response())
        }
    }
}

fn bad_request(why: &str) -> V2UserRefusal {
    V2UserRefusal { status: 400, why: why.to_owned() }
}

/// Returns etcd's generic error for an invalid body, whatever the cause.
fn invalid_json(_why: anyhow::Error) -> V2UserRefusal {
    bad_request("Invalid JSON in request body.")
}
