//! Builds the v2 client's HTTP requests, and decodes the responses and errors. This module performs no I/O.

use hyper::{HeaderMap, Method};
use serde::de::DeserializeOwned;
use weft_common::failure::NO_V2_API;

use super::{
    ClientError, PutOptions, Response,
    conn::HttpResponse,
    member_errors::is_v2_rejection,
    types,
    url::{self, Endpoint},
};

/// The maximum number of characters that an error quotes from an unrecognized body.
const MAX_EXCERPT_CHARS: usize = 200;

/// A request that is not yet addressed to an endpoint.
pub(super) struct HttpCall {
    pub(super) method: Method,
    /// Path and query.
    pub(super) path: String,
    pub(super) body: Option<CallBody>,
}

/// A request body and its content type.
pub(super) struct CallBody {
    pub(super) content_type: &'static str,
    pub(super) text: String,
}

impl CallBody {
    /// Creates a URL-encoded form body.
    pub(super) fn form(parameters: &[(&str, String)]) -> Self {
        Self { content_type: "application/x-www-form-urlencoded", text: url::form(parameters) }
    }

    /// Creates a JSON body.
    pub(super) fn json(text: String) -> Self {
        Self { content_type: "application/json", text }
    }
}

impl HttpCall {
    pub(super) fn get(path: String) -> Self {
        Self { method: Method::GET, path, body: None }
    }

    /// Formats the request as a `curl` command, as etcdctl does. Credentials are left out.
    pub(super) fn as_curl(&self, endpoint: &Endpoint) -> String {
        let is_secret = self.path.starts_with("/v2/auth/");
        let redacted = |body: &CallBody| if is_secret { "...".to_owned() } else { body.text.clone() };
        let body = self.body.as_ref().map_or_else(String::new, |body| format!(" -d \"{}\"", redacted(body)));
        let server = endpoint.socket.as_ref().map_or_else(
            || endpoint.url.clone(),
            |path| {
                let scheme = if endpoint.https { "https" } else { "http" };
                format!("--unix-socket {path} {scheme}://{}", endpoint.host)
            },
        );
        format!("curl -X {} {server}{}{body}", self.method, self.path)
    }
}

/// Builds a PUT request. As in etcd's client, conditions go in the query, and the data to store goes in the
/// body.
pub(super) fn put_call(key: &str, options: &PutOptions) -> HttpCall {
    let mut query = Vec::new();
    if options.dir {
        query.push(("dir", "true".to_owned()));
    }
    query.extend(options.prev_exist.map(|exist| ("prevExist", exist.to_string())));
    query.extend(options.prev_index.map(|index| ("prevIndex", index.to_string())));
    query.extend(options.prev_value.clone().map(|value| ("prevValue", value)));
    let mut body = Vec::new();
    if options.refresh {
        body.push(("refresh", "true".to_owned()));
    }
    match options.ttl {
        Some(ttl) => body.push(("ttl", ttl.to_string())),
        None if options.ttl_empty => body.push(("ttl", String::new())),
        None => {}
    }
    body.extend(options.value.clone().map(|value| ("value", value)));
    HttpCall {
        method: Method::PUT,
        path: url::with_query(&url::key_path(key), &query),
        body: Some(CallBody::form(&body)),
    }
}

/// Decodes a response of the keys API.
pub(super) fn decode_keys_response(
    (endpoint, response): (&Endpoint, HttpResponse),
) -> Result<Response, ClientError> {
    let event: types::KeysBody = decode(endpoint, &response, "the response of the keys API")?;
    Ok(Response {
        action: event.action,
        node: event.node,
        prev_node: event.prev_node,
        etcd_index: header_number(&response.headers, "x-etcd-index"),
        raft_index: header_number(&response.headers, "x-raft-index"),
        cluster_id: header_text(&response.headers, "x-etcd-cluster-id").to_owned(),
    })
}

impl Response {
    /// Decodes a keys API response from the URL `endpoint` as [`Client`](super::Client) does. This is meant
    /// for recorded responses and for fuzzing.
    ///
    /// # Errors
    /// Returns the error that the client would return for this response.
    pub fn from_http(
        endpoint: &str,
        status: u16,
        headers: HeaderMap,
        body: Vec<u8>,
    ) -> Result<Self, ClientError> {
        decode_keys_response((
            &Endpoint::parse(endpoint)?,
            HttpResponse { status, headers, body: body.into() },
        ))
    }
}

pub(super) fn decode<T: DeserializeOwned>(
    endpoint: &Endpoint,
    response: &HttpResponse,
    what: &'static str,
) -> Result<T, ClientError> {
    if !(200..300).contains(&response.status) {
        return Err(http_error(endpoint, response));
    }
    serde_json::from_slice(&response.body).map_err(|e| ClientError::Decode {
        endpoint: endpoint.url.clone(),
        what,
        why: e.to_string(),
    })
}

/// Converts a response with an error status into a [`ClientError`].
pub(super) fn http_error(endpoint: &Endpoint, response: &HttpResponse) -> ClientError {
    if let Ok(error) = serde_json::from_slice::<types::V2ErrorBody>(&response.body) {
        return ClientError::Api {
            code: error.error_code,
            message: error.message,
            cause: error.cause,
            index: error.index,
            status: response.status,
            endpoint: endpoint.url.clone(),
        };
    }
    // The members API uses a different JSON format for its errors.
    let is_unknown_path =
        response.status == 404 && serde_json::from_slice::<types::PlainError>(&response.body).is_err();
    // A missing key has its own error code, so the API itself is missing.
    let body = if is_unknown_path { NO_V2_API.to_owned() } else { body_excerpt(response) };
    ClientError::Http { endpoint: endpoint.url.clone(), status: response.status, body }
}

/// Describes a 5xx response for the list of failed attempts.
pub(super) fn server_error(response: &HttpResponse) -> String {
    match serde_json::from_slice::<types::V2ErrorBody>(&response.body) {
        Ok(error) if error.cause.is_empty() => format!("{} (HTTP status {})", error.message, response.status),
        Ok(error) => format!("{}: {} (HTTP status {})", error.message, error.cause, response.status),
        Err(_) => format!("{} (HTTP status {})", body_excerpt(response), response.status),
    }
}

/// Returns whether the member has rejected the request without proposing it, for a reason of its own.
pub(super) fn is_rejected(response: &HttpResponse) -> bool {
    if response.status < 500 {
        return false;
    }
    let cause = serde_json::from_slice::<types::V2ErrorBody>(&response.body)
        .map(|error| error.cause)
        .or_else(|_| serde_json::from_slice::<types::PlainError>(&response.body).map(|error| error.message));
    cause.is_ok_and(|cause| is_v2_rejection(&cause))
}

fn body_excerpt(response: &HttpResponse) -> String {
    if let Ok(error) = serde_json::from_slice::<types::PlainError>(&response.body) {
        return error.message;
    }
    let text = String::from_utf8_lossy(&response.body);
    let text = text.trim();
    if text.is_empty() { "no body".to_owned() } else { text.chars().take(MAX_EXCERPT_CHARS).collect() }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn header_number(headers: &HeaderMap, name: &str) -> u64 {
    header_text(headers, name).parse().unwrap_or_default()
}
