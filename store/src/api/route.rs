//! Routes a request on the client port to its handler, as etcd's HTTP server does, after [`authorize`] has
//! allowed it.

use std::net::SocketAddr;
use std::sync::Arc;

use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode, Version};
use percent_encoding::percent_decode_str;

use super::body::{RequestBody, ResponseBody, discard};
use super::clients::slow;
use super::context::ApiContext;
use super::response::{json, message, not_allowed, not_found, text};
use super::v2::{keys, members, stats, users};
use super::v3::{gateway, grpc};
use super::{authorize, clients, debug, health, revocations, usage};
use crate::auth::access::{AccessLevel, RouteAccess, find_route};
use crate::client::escape_path;
use crate::keyspace::v2::path;
use crate::wire::v2::ApiError;

/// The path prefix of the v2 keys.
const KEYS: &str = "/v2/keys";

/// Handles a request from the client at `from`, over HTTP/1 or HTTP/2.
pub(super) async fn route(
    api: &Arc<ApiContext>,
    from: SocketAddr,
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let is_http2 = parts.version >= Version::HTTP_2;
    if is_http2 && grpc::is_call(parts) && !api.is_metrics_only {
        return grpc::serve(api, from, parts, body).await;
    }

    // Browsers use HTTP/2 only over TLS.
    let disallowed_host = if is_http2 { None } else { api.browser_policy.disallowed_host(&parts.headers) };
    let rejection = match disallowed_host {
        Some(name) => Some(format!(
            "{name:?} is not a name of this member: use its address, or add the name to --host-whitelist"
        )),
        None => api.browser_policy.disallowed_origin(parts).map(|site| {
            format!("web pages from {site:?} may not make changes: to allow them, add the origin to --cors")
        }),
    };

    let mut response = match rejection {
        None => dispatch(api, from, parts, body).await,
        Some(why) => message(StatusCode::FORBIDDEN, &why),
    };

    slow::add_response_bytes(response.body().size().unwrap_or_default());
    api.browser_policy.add_cors_headers(&parts.headers, response.headers_mut());
    if parts.method == Method::HEAD { without_body(response) } else { response }
}

/// Builds the response to `HEAD`, which has the body's length but no body. hyper omits the body itself over
/// HTTP/1. Over HTTP/2 it would send the body, and clients would reset the stream.
fn without_body(response: Response<ResponseBody>) -> Response<ResponseBody> {
    let (mut parts, body) = response.into_parts();
    if let Some(length) = body.size().filter(|&length| length > 0) {
        parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
    }
    Response::from_parts(parts, ResponseBody::Full(None))
}

async fn dispatch(
    api: &Arc<ApiContext>,
    from: SocketAddr,
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let path = parts.uri.path();
    if has_bad_escape(path) {
        return text(StatusCode::BAD_REQUEST, "400 Bad Request");
    }

    // From here on each path has one spelling, so access control, handlers and the tree all see the same one.
    let path = percent_decode_str(path).decode_utf8_lossy();
    let matched_route = find_route(&path);
    let is_for_metrics = matched_route.is_some_and(|route| route.is_for_metrics);
    if api.is_metrics_only && !is_for_metrics {
        return not_found();
    }

    if parts.method == Method::OPTIONS {
        return Response::new(ResponseBody::Full(None));
    }
    if let Some(clean) = redirect_target(&path) {
        return redirect_response(&clean, parts.uri.query());
    }
    if api.v3.serves_json
        && let Some(call) = gateway::strip_version_prefix(&path)
    {
        return Box::pin(gateway::serve(api, from, call, parts, body)).await;
    }

    let Some(matched_route) = matched_route else { return not_found() };
    if !api.serves_v2 && matched_route.path.starts_with("/v2/") {
        return not_found();
    }
    if !matched_route.methods.split(',').any(|method| method == parts.method.as_str()) {
        return not_allowed(matched_route.methods);
    }

    let subpath = &path[matched_route.path.len()..];
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    if let Err(refusal) = authorize::check_worker_route(matched_route, is_read, subpath, from, parts) {
        discard(body).await;
        return message(StatusCode::FORBIDDEN, &authorize::worker_refusal(api, from, refusal).message);
    }

    let level = matched_route.level(is_read);
    let Some(scope) = authorize::check_route(api, from, (level, subpath), parts).await else {
        // A client that is still sending its body would not see the response.
        discard(body).await;
        return no_credentials(api, from, matched_route, level);
    };

    if matched_route.path == KEYS
        && !is_read
        && let Err(error) = authorize::check_v2_writer(api, from, parts).await
    {
        discard(body).await;
        return keys::api_error(api, from, &error);
    }

    match matched_route.path {
        KEYS => keys::serve(api, from, (subpath, scope), parts, body).await,
        "/health" | "/livez" | "/readyz" => health::serve(api, parts).await,
        "/version" => version(api),
        "/metrics" => metrics(api),
        "/debug/vars" => debug::vars(api),
        "/config/local/log" => Box::pin(debug::log(api, from, body)).await,
        "/weft/revoked" => Box::pin(revocations::serve(api, from, (level, subpath), parts)).await,
        "/weft/clients" => Box::pin(clients::serve(api, parts)).await,
        "/weft/usage" => Box::pin(usage::serve(api, parts)).await,
        "/v2/machines" => members::machines(api),
        "/v2/members" => Box::pin(members::serve(api, from, (level, subpath), parts, body)).await,
        "/v2/stats/self" => Box::pin(stats::self_stats(api)).await,
        "/v2/stats/store" => stats::store(api),
        "/v2/stats/leader" => stats::leader(api),
        _ => match path.strip_prefix("/v2/auth/") {
            Some(path) => Box::pin(users::serve(api, from, (level, path), parts, body)).await,
            None => not_found(),
        },
    }
}

/// Returns the response for a client that is not authorized to use a path.
fn no_credentials(
    api: &ApiContext,
    from: SocketAddr,
    route: &RouteAccess,
    level: AccessLevel,
) -> Response<ResponseBody> {
    if route.path == KEYS {
        return keys::api_error(api, from, &ApiError::no_credentials());
    }
    message(StatusCode::UNAUTHORIZED, &authorize::v2_refusal(api, level))
}

/// Returns whether the path has a `%` that is not followed by two hex digits.
fn has_bad_escape(path: &str) -> bool {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    !path.split('%').skip(1).all(is_escape)
}

/// Returns the cleaned path if Go's mux would redirect this one because of doubled slashes, `.` or `..`.
fn redirect_target(path: &str) -> Option<String> {
    let dirty = !path::is_simple(path)
        && (path.contains("//") || path.split('/').any(|name| name == "." || name == ".."));
    if !dirty {
        return None;
    }

    let mut clean = path::clean(path).into_owned();
    if path.ends_with('/') && !clean.ends_with('/') {
        clean.push('/');
    }
    Some(clean)
}

fn redirect_response(path: &str, query: Option<&str>) -> Response<ResponseBody> {
    let path = escape_path(path);
    let target = query.map_or_else(|| path.clone(), |query| format!("{path}?{query}"));
    let escaped =
        target.replace('&', "&amp;").replace('"', "&#34;").replace('<', "&lt;").replace('>', "&gt;");

    let mut response =
        Response::new(ResponseBody::full(format!("<a href=\"{escaped}\">Moved Permanently</a>.\n\n")));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    if let Ok(location) = HeaderValue::from_str(&target) {
        headers.insert(LOCATION, location);
    }
    response
}

fn metrics(api: &ApiContext) -> Response<ResponseBody> {
    let mut response = text(StatusCode::OK, super::metrics::page(api));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
    response
}

fn version(api: &ApiContext) -> Response<ResponseBody> {
    json(StatusCode::OK, api.handle.shared().version_body())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_response_has_a_content_length_but_no_body() {
        for (body, length) in [("12345", Some("5")), ("", None)] {
            let response = without_body(text(StatusCode::NOT_FOUND, body));
            let declared = response.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok());
            assert_eq!((response.status().as_u16(), declared), (404, length));
            assert!(response.body().is_end());
        }
    }

    #[test]
    fn percent_escape_requires_two_hex_digits() {
        assert!(!has_bad_escape("/v2/keys/a%20b%C3%BC"));
        assert!(["/%zz", "/%2", "/a%", "/%%20"].into_iter().all(has_bad_escape));
    }

    #[test]
    fn paths_are_cleaned_as_gos_mux_does() {
        assert_eq!(redirect_target("/v2/keys/a"), None);
        assert_eq!(redirect_target("/v2/keys/a/"), None);
        assert_eq!(redirect_target("/v2/keys//a").as_deref(), Some("/v2/keys/a"));
        assert_eq!(redirect_target("/v2/keys/a/../b/").as_deref(), Some("/v2/keys/b/"));
        let response = redirect_response("/v2/keys/a b/ü?", Some("wait=true"));
        assert_eq!(response.headers()[LOCATION], "/v2/keys/a%20b/%C3%BC%3F?wait=true");
    }
}
