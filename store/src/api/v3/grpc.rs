//! Serves v3 calls as gRPC over HTTP/2: finds the call by its path, authorizes it, dispatches it and records
//! its metrics.
//!
//! A unary call needs no task and no timer of its own. A streaming call is polled by the task that sends its
//! response.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;

use super::caller::Caller;
use super::messages::{EncodedResponses, MessageStream, UnaryResponse};
use super::requests::{CallRequests, RequestFrames};
use super::{services, snapshot};
use crate::api::body::{RequestBody, ResponseBody};
use crate::api::clients::request::take_timer;
use crate::api::clients::slow::{self, Phase};
use crate::api::context::ApiContext;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::access::{Rpc, find_rpc};
use crate::os::clock::now;

const GRPC: &str = "application/grpc";
/// The header in which etcd's clients report their version.
const CLIENT_VERSION: &str = "client-api-version";

/// Returns whether a request is a gRPC call.
pub(in crate::api) fn is_call(parts: &Parts) -> bool {
    let content = parts.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    content.is_some_and(|content| content.starts_with(GRPC.as_bytes()))
}

/// Answers a call from the client at `from`.
pub(in crate::api) async fn serve(
    api: &Arc<ApiContext>,
    from: SocketAddr,
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let found = find_rpc(parts.uri.path());
    let calls = &api.handle.shared().metrics.calls;
    // Only known paths become metric labels.
    let (label, is_stream) = found.map_or(("", false), |rpc| (rpc.path, rpc.is_stream));
    let started_at = now();
    let client_version = parts.headers.get(CLIENT_VERSION).and_then(|version| version.to_str().ok());
    calls.started(label, is_stream, client_version);
    let result = match found {
        Some(found) => match Caller::admit(api, from, body.connection(), found, parts).await {
            Ok(caller) => call(&caller, found, body).await,
            Err(status) => Err(status),
        },
        None => Err(services::unknown(parts.uri.path())),
    };
    match &result {
        // A stream is not finished yet.
        Ok(_) if is_stream => {}
        Ok(_) => calls.handled(label, is_stream, started_at, None),
        Err(status) => calls.handled(label, is_stream, started_at, Some(status.code.name())),
    }
    let (body, failed) = match result {
        Ok(body) => (body, None),
        Err(status) => (ResponseBody::Full(None), Some(status)),
    };
    let mut response = Response::new(body);
    if label == snapshot::PATH
        && let Some(pause) = api.admission.long_pause()
    {
        response.extensions_mut().insert(pause);
    }
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    if let Some(status) = failed {
        status.write(headers);
    }
    response
}

async fn call(caller: &Caller, rpc: &'static Rpc, body: RequestBody) -> Result<ResponseBody, GrpcStatus> {
    let path = rpc.path;
    let calls = &caller.shared().metrics.calls;
    let mut frames = RequestFrames::new(body, caller, rpc.is_stream);
    if rpc.is_stream {
        let [received, _] = calls.stream(path);
        frames.received = Some(received);
        let messages = services::stream(caller, rpc, CallRequests::Frames(Box::new(frames)))?;
        return Ok(ResponseBody::Stream(Box::new(MessageStream::new(messages).counted(&caller.api, rpc))));
    }
    let missing = || GrpcStatus::new(GrpcCode::Internal, "grpc: the call has no request");
    let (request, reservation) = frames.next().await?.ok_or_else(missing)?;
    // Further data from the client is not buffered while the call is served.
    drop(frames);
    calls.received(path, request.len());
    let (bytes, body) = match services::unary(caller, rpc, request, reservation).await? {
        UnaryResponse::Whole(message) => {
            slow::add_response_bytes(message.len());
            (message.len(), ResponseBody::Message(Some(message)))
        }
        UnaryResponse::Chunked(bytes, chunks) => {
            (bytes, ResponseBody::Stream(Box::new(MessageStream::new(timed(chunks)))))
        }
    };
    calls.sent(path, bytes);
    Ok(body)
}

/// Extends the current request's timing until its chunks have been sent, because they are loaded only then.
fn timed(chunks: EncodedResponses) -> EncodedResponses {
    let Some(mut timer) = take_timer() else { return chunks };
    timer.enter(Phase::Send);
    Box::pin(chunks.inspect_ok(move |chunk| timer.add_response_bytes(chunk.len())))
}
