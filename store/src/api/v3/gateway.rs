//! Serves the v3 API as JSON over HTTP, like etcd's gRPC gateway: `POST` below `/v3`, `/v3beta` and
//! `/v3alpha`.
//!
//! Each path maps to a gRPC call, whose messages are converted using their protobuf descriptors. Bytes are
//! base64, 64-bit integers are strings, and a stream has one JSON object per line.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{iter, unfold};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::caller::Caller;
use super::messages::{EncodedResponses, MessageStream, UnaryResponse, to_json};
use super::requests::CallRequests;
use super::services;
use crate::api::admission::memory::{with_guard, with_reservation};
use crate::api::body::{RequestBody, ResponseBody};
use crate::api::context::ApiContext;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::response::{json, set_json_content_type, text};
use crate::api::v2::keys::read_body;
use crate::auth::access::{Rpc, find_json_rpc};
use crate::os::clock::now;
use crate::shared::limits::{GRPC_OVERHEAD_BYTES, UNCOUNTED_BYTES};
use crate::wire::v3_request::{JsonRequests, method};

/// A stream message of up to this size is converted by the task that serves the client. Every chunk of a
/// snapshot is below this size.
const INLINE_BYTES: usize = 80 << 10;

/// The headers that carry gRPC metadata, each with the name of that metadata.
const METADATA: [(&str, &str); 3] = [
    ("grpc-metadata-hasleader", "hasleader"),
    ("grpc-metadata-token", "token"),
    ("grpc-metadata-authorization", "authorization"),
];

/// The reason for an HTTP error status.
enum GatewayError {
    /// The HTTP request cannot be converted to a call.
    Request(GrpcStatus),
    /// The call failed before its first response.
    Call(GrpcStatus),
}

impl From<GrpcStatus> for GatewayError {
    fn from(status: GrpcStatus) -> GatewayError {
        GatewayError::Call(status)
    }
}

/// Strips the gateway's version prefix from `path`. Returns `None` if it has no such prefix.
pub(in crate::api) fn strip_version_prefix(path: &str) -> Option<&str> {
    let rest = ["/v3/", "/v3beta/", "/v3alpha/"].iter().find_map(|prefix| path.strip_prefix(prefix))?;
    // Keep the leading slash.
    Some(&path[path.len() - rest.len() - 1..])
}

/// Handles a request for `path`, as returned by [`strip_version_prefix`].
pub(in crate::api) async fn serve(
    api: &Arc<ApiContext>,
    from: SocketAddr,
    path: &str,
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let Some(rpc) = find_json_rpc(path) else {
        return text(StatusCode::NOT_FOUND, "Not Found\n");
    };
    if parts.method != Method::POST {
        return json(
            StatusCode::METHOD_NOT_ALLOWED,
            error(&GrpcStatus::new(GrpcCode::Unimplemented, "Method Not Allowed")).to_string(),
        );
    }
    // Gateway requests count as gRPC calls in the metrics, because etcd turns them into gRPC calls.
    let started_at = now();
    let calls = &api.handle.shared().metrics.calls;
    calls.started(rpc.path, rpc.is_stream, None);
    let result = match parse_timeout(&parts.headers) {
        Ok(timeout) => {
            let deadline = timeout.map(|timeout| Instant::from_std(started_at + timeout));
            with_deadline(deadline, Box::pin(call(api, from, rpc, parts, body, deadline))).await
        }
        Err(status) => Err(GatewayError::Request(status)),
    };
    let (body, status) = match result {
        Ok(mut response) => {
            // A stream is not finished yet.
            if !rpc.is_stream {
                calls.handled(rpc.path, false, started_at, None);
            }
            response
                .headers_mut()
                .insert("grpc-metadata-content-type", HeaderValue::from_static("application/grpc"));
            return response;
        }
        Err(GatewayError::Call(status)) if rpc.is_stream => (error_line(&status), status),
        Err(GatewayError::Call(status) | GatewayError::Request(status)) => {
            (error(&status).to_string(), status)
        }
    };
    calls.handled(rpc.path, rpc.is_stream, started_at, Some(status.code.name()));
    json(status.http(), body)
}

async fn call(
    api: &Arc<ApiContext>,
    from: SocketAddr,
    rpc: &'static Rpc,
    parts: &Parts,
    body: RequestBody,
    deadline: Option<Instant>,
) -> Result<Response<ResponseBody>, GatewayError> {
    let caller = Caller::admit(api, from, body.connection(), rpc, &with_metadata(parts)).await?;
    let method = method(rpc.path).expect("a test checks that every call has a descriptor");
    let output = method.output();
    let (json_body, reservation) = read_body(api, from, body, max_json_bytes(api.v3.max_request_bytes))
        .await
        .map_err(|error| GatewayError::Request(error.into()))?;
    let parse = |json_body| JsonRequests::new(method.input(), json_body, api.v3.max_txn_ops);
    // As in etcd, only the first request must be valid.
    let first_request =
        |json_body| parse(json_body).next().transpose().map_err(|error| GatewayError::Request(error.into()));
    if !rpc.is_stream {
        let request = first_request(json_body)?.unwrap_or_default();
        let caller = Caller { json: Some(output), ..caller };
        return match services::unary(&caller, rpc, request, reservation).await? {
            UnaryResponse::Whole(text) => Ok(json(StatusCode::OK, text)),
            UnaryResponse::Chunked(..) => Err(GrpcStatus::unexpected_result().into()),
        };
    }
    if method.is_client_streaming() && json_body.trim_ascii().is_empty() {
        api.handle.shared().metrics.calls.handled(rpc.path, true, now(), None);
        return Ok(json(StatusCode::OK, ""));
    }
    first_request(json_body.clone())?;
    let requests = parse(with_reservation(json_body, reservation));
    let mut messages = services::stream(&caller, rpc, CallRequests::Json(Box::new(requests)))?;
    // The first response decides the HTTP status. Patroni takes status 200 without a TTL for an expired
    // lease.
    let ended = || GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: the stream ended without a response");
    let first = messages.next().await.ok_or_else(ended)??;
    let lines = json_lines(output, Box::pin(iter([Ok(first)]).chain(messages)), deadline);
    let stream = MessageStream::without_trailers(lines).counted(&caller.api, rpc);
    let mut response = Response::new(ResponseBody::Stream(Box::new(stream)));
    set_json_content_type(response.headers_mut());
    Ok(response)
}

/// Converts a stream's responses to lines of JSON. An error becomes the last line, and is then passed on for
/// the metrics.
fn json_lines(
    output: MessageDescriptor,
    messages: EncodedResponses,
    deadline: Option<Instant>,
) -> EncodedResponses {
    Box::pin(unfold((output, Ok::<_, GrpcStatus>(messages)), move |(output, messages)| async move {
        let mut messages = match messages {
            Ok(messages) => messages,
            Err(status) => return Some((Err(status.clone()), (output, Err(status)))),
        };
        let next = with_deadline(deadline, async { messages.next().await.transpose() }).await;
        let next = next.transpose()?;
        // A large message carries its reservation, which must last until the line is sent.
        let reserved = next.as_ref().ok().filter(|message| message.len() > UNCOUNTED_BYTES).cloned();
        let result = match next {
            Ok(message) => translate(&output, message).await,
            Err(status) => Err(status),
        };
        let (line, messages) = match result {
            Ok(result) => (format!("{{\"result\":{result}}}\n"), Ok(messages)),
            Err(status) => (error_line(&status), Err(status)),
        };
        Some((Ok(with_guard(Bytes::from(line), reserved)), (output, messages)))
    }))
}

/// Returns the request with its metadata in the headers that a gRPC client would use.
fn with_metadata(parts: &Parts) -> Cow<'_, Parts> {
    let mut converted = Cow::Borrowed(parts);
    for (header, name) in METADATA {
        if let Some(value) = parts.headers.get(header) {
            converted.to_mut().headers.insert(name, value.clone());
        }
    }
    converted
}

/// Parses the `Grpc-Timeout` header, which is a number and a unit, such as `500m`. Zero means no timeout.
fn parse_timeout(headers: &HeaderMap) -> Result<Option<Duration>, GrpcStatus> {
    const UNITS_NS: [(char, u64); 6] = [
        ('n', 1),
        ('u', 1_000),
        ('m', 1_000_000),
        ('S', 1_000_000_000),
        ('M', 60_000_000_000),
        ('H', 3_600_000_000_000),
    ];
    let Some(value) = headers.get("grpc-timeout").filter(|value| !value.is_empty()) else { return Ok(None) };
    let value = String::from_utf8_lossy(value.as_bytes());
    let timeout_ns = UNITS_NS
        .into_iter()
        .find_map(|(unit, unit_ns)| Some(unit_ns.saturating_mul(value.strip_suffix(unit)?.parse().ok()?)))
        .ok_or_else(|| {
            GrpcStatus::new(GrpcCode::InvalidArgument, format!("invalid grpc-timeout: {value}"))
        })?;
    Ok((timeout_ns > 0).then(|| Duration::from_nanos(timeout_ns)))
}

/// Cancels `work` at the client's deadline. A gRPC client does this itself.
async fn with_deadline<T, E: From<GrpcStatus>>(
    deadline: Option<Instant>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let Some(deadline) = deadline else { return work.await };
    let exceeded = |_| GrpcStatus::new(GrpcCode::DeadlineExceeded, "context deadline exceeded");
    timeout_at(deadline, work).await.map_err(exceeded)?
}

/// Returns the maximum JSON body size for a request of `max_request_bytes`. Base64 adds a third, and there
/// may be white space.
fn max_json_bytes(max_request_bytes: usize) -> usize {
    2 * max_request_bytes + GRPC_OVERHEAD_BYTES
}

/// Converts a stream message to JSON. A large message is converted on a blocking thread.
async fn translate(descriptor: &MessageDescriptor, encoded: Bytes) -> Result<String, GrpcStatus> {
    if encoded.len() <= INLINE_BYTES {
        return to_json(descriptor, &encoded);
    }
    let descriptor = descriptor.clone();
    // The task is cancelled only when this member stops.
    let stopped = |_| GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: server stopped");
    spawn_blocking(move || to_json(&descriptor, &encoded)).await.map_err(stopped)?
}

/// Returns the JSON body of an error response.
fn error(status: &GrpcStatus) -> Value {
    json!({"error": status.message, "message": status.message, "code": status.code as u16})
}

/// Returns the line that reports the error of a stream. The gRPC code is `error.grpc_code` up to etcd 3.5,
/// `error.code` in etcd 3.6, and `code` in the error of a unary call, so the line has all three.
fn error_line(status: &GrpcStatus) -> String {
    let mut details = error(status);
    details["grpc_code"] = json!(status.code as u16);
    details["http_code"] = json!(status.http().as_u16());
    details["http_status"] = json!(status.http().canonical_reason());
    let mut line = error(status);
    line["error"] = details;
    format!("{line}\n")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::etcdserverpb::{RangeResponse, ResponseHeader};
    use etcd_proto::mvccpb::KeyValue;

    use super::super::messages::encode;
    use super::*;
    use crate::auth::access::RPCS;

    #[test]
    fn every_gateway_call_has_a_descriptor() {
        assert_eq!(strip_version_prefix("/v3beta/kv/put"), Some("/kv/put"));
        assert_eq!(strip_version_prefix("/v2/keys"), None);
        assert!(RPCS.iter().all(|rpc| rpc.json.is_empty() || method(rpc.path).is_some()));
    }

    #[test]
    fn timeout_is_a_number_and_a_unit() {
        let parse = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", HeaderValue::from_bytes(text.as_bytes()).unwrap());
            parse_timeout(&headers)
        };
        for (text, ns) in [
            ("5m", Some(5_000_000)),
            ("2M", Some(120_000_000_000)),
            ("99999999H", Some(u64::MAX)),
            ("0S", None),
            ("", None),
        ] {
            assert_eq!(parse(text), Ok(ns.map(Duration::from_nanos)), "{text}");
        }
        assert!(["5", "S", "5s", "5ms", "-1S", "1.5S", "5µ"].into_iter().all(|text| parse(text).is_err()));
    }

    #[tokio::test]
    async fn deadline_ends_a_stream_with_an_error_line() {
        let output = method("/etcdserverpb.Watch/Watch").unwrap().output();
        let mut lines = json_lines(output, Box::pin(futures_util::stream::pending()), Some(now().into()));
        let line: Value = serde_json::from_slice(&lines.next().await.unwrap().unwrap()).unwrap();
        assert_eq!(line["error"]["http_code"], 504);
        assert_eq!(lines.next().await.unwrap().unwrap_err().code, GrpcCode::DeadlineExceeded);
    }

    #[test]
    fn bytes_become_base64_and_64_bit_integers_become_strings() {
        let kv = KeyValue { key: "foo".into(), mod_revision: 3, ..KeyValue::default() };
        let header = Some(ResponseHeader { revision: 3, ..ResponseHeader::default() });
        let response = RangeResponse { header, kvs: vec![kv], more: false, count: 1 };
        assert_eq!(
            to_json(&method("/etcdserverpb.KV/Range").unwrap().output(), &encode(&response)).unwrap(),
            r#"{"header":{"revision":"3"},"kvs":[{"key":"Zm9v","mod_revision":"3"}],"count":"1"}"#
        );
    }
}
