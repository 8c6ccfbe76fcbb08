//! Builds the responses of the small endpoints, and the headers that all responses have.

use bytes::Bytes;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use time::OffsetDateTime;
use time::macros::format_description;

use super::body::ResponseBody;
use crate::shared::handle::MemberHandle;

pub(super) fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Returns the response for an unknown path, with the same text as Go's HTTP server.
pub(super) fn not_found() -> Response<ResponseBody> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(super) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = text(status, body);
    set_json_content_type(response.headers_mut());
    response
}

/// Returns a response without a body.
pub(super) fn empty(status: StatusCode) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Full(None));
    *response.status_mut() = status;
    response
}

/// Returns a JSON error in the format that is used outside `/v2/keys`.
pub(super) fn message(status: StatusCode, text: &str) -> Response<ResponseBody> {
    let mut body = "{\"message\":".to_owned();
    crate::wire::json::write_lossy_string(&mut body, text);
    body.push('}');
    json(status, body)
}

pub(super) fn not_allowed(allow: &'static str) -> Response<ResponseBody> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allow));
    response
}

/// Sets the content type to JSON.
pub(crate) fn set_json_content_type(headers: &mut HeaderMap) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
}

/// Sets the `X-Etcd-Cluster-Id` header.
pub(crate) fn set_cluster_id(handle: &MemberHandle, headers: &mut HeaderMap) {
    const NAME: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
    headers.insert(NAME, handle.shared().cluster_header.clone());
}

/// Returns the current time as the value of a `Date` header.
pub(super) fn http_date() -> String {
    let date_format = format_description!(
        "[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT"
    );
    OffsetDateTime::now_utc().format(&date_format).unwrap_or_default()
}
