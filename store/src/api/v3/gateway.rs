//! Serves the v3 API as JSON over HTTP, like etcd's gRPC gateway: `POST` below `/v3`, `/v3beta` and
//! `/v3alpha`.
//!
//! Each path maps to a gRPC call, whose messages are converted using their protobuf descriptors. Bytes are
//! base64, 64-bit integers are strings, and a stream has one JSON object per line.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use prost_reflect::MessageDescriptor;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::caller::Caller;
use super::messages::{MessageStream, UnaryResponse, to_json};
use super::requests::CallRequests;
use super::services;
use crate::api::admission::memory::with_reservation;
use crate::api::body::{RequestBody, ResponseBody};
use crate::api::context::ApiContext;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::response::{json, set_json_content_type, text};
use crate::api::v2::keys::read_body;
use crate::auth::access::{Rpc, find_json_rpc};
use crate::os::clock::now;
use crate::shared::limits::GRPC_OVERHEAD_BYTES;
use crate::wire::v3_request::{JsonRequests, method};

/// A stream message of up to this size is converted by the task that serves the client. Every chunk of a
/// snapshot is below this size.
const INLINE_BYTES: usize = 80 << 10;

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
            error(&GrpcStatus::new(GrpcCode::Unimplemented, "Method Not Allowed")),
        );
    }
    // Gateway requests count as gRPC calls in the metrics, because etcd turns them into gRPC calls.
    let started_at = now();
    let calls = &api.handle.shared().metrics.calls;
    calls.started(rpc.path, rpc.is_stream, None);
    let result = call(api, from, rpc, parts, body).await;
    match &result {
        // A stream is not finished yet.
        Ok(_) if rpc.is_stream => {}
        Ok(_) => calls.handled(rpc.path, false, started_at, None),
        Err(status) => calls.handled(rpc.path, rpc.is_stream, started_at, Some(status.code.name())),
    }
    result.unwrap_or_else(|status| json(status.http(), error(&status)))
}

async fn call(
    api: &Arc<ApiContext>,
    from: SocketAddr,
    rpc: &'static Rpc,
    parts: &Parts,
    body: RequestBody,
) -> Result<Response<ResponseBody>, GrpcStatus> {
    let caller = Caller::admit(api, from, body.connection(), rpc, parts).await?;
    let method = method(rpc.path).expect("a test checks that every call has a descriptor");
    let output = method.output();
    let (json_body, reservation) =
        read_body(api, from, body, max_json_bytes(api.v3.max_request_bytes)).await?;
    let parse = |json_body| JsonRequests::new(method.input(), json_body, api.v3.max_txn_ops);
    if !rpc.is_stream {
        let mut requests = parse(json_body);
        let request = requests.next().transpose()?.unwrap_or_default();
        // No further request is expected, but trailing garbage is an error.
        drop(requests.next().transpose()?);
        drop(requests);
        let caller = Caller { json: Some(output), ..caller };
        return match services::unary(&caller, rpc, request, reservation).await? {
            UnaryResponse::Whole(text) => Ok(json(StatusCode::OK, text)),
            UnaryResponse::Chunked(..) => Err(GrpcStatus::unexpected_result()),
        };
    }
    let requests = parse(with_reservation(json_body, reservation));
    let messages = services::stream(&caller, rpc, CallRequests::Json(Box::new(requests)))?;
    let lines = unfold((output, Some(messages)), |(output, messages)| async move {
        let mut messages = messages?;
        let result = match messages.next().await? {
            Ok(message) => translate(&output, message).await,
            Err(status) => Err(status),
        };
        // An error ends the stream.
        let messages = result.is_ok().then_some(messages);
        let line = match result {
            Ok(result) => format!("{{\"result\":{result}}}\n"),
            Err(status) => format!("{{\"error\":{}}}\n", error(&status)),
        };
        Some((Ok::<Bytes, GrpcStatus>(line.into()), (output, messages)))
    });
    let stream = MessageStream::without_trailers(Box::pin(lines)).counted(&caller.api, rpc);
    let mut response = Response::new(ResponseBody::Stream(Box::new(stream)));
    set_json_content_type(response.headers_mut());
    Ok(response)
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
fn error(status: &GrpcStatus) -> String {
    json!({"error": status.message, "message": status.message, "code": status.code as u16}).to_string()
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
