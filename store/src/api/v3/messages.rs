//! Encodes the response of a gRPC call as length-prefixed messages with a status in the trailers, and
//! converts messages to JSON for the gateway.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures_util::Stream;
use hyper::header::HeaderMap;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};

use crate::api::body::StreamBody;
use crate::api::context::ApiContext;
use crate::api::grpc_status::{GrpcCode, GrpcStatus, ok};
use crate::auth::access::Rpc;
use crate::metrics::calls::CallTraffic;
use crate::os::clock::now;

/// The size of a gRPC message prefix: a compression flag and a 4-byte length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Encodes a message with its gRPC prefix.
pub(super) fn encode(message: &impl prost::Message) -> Bytes {
    encode_start(message, 0)
}

/// Encodes the start of a message. The length prefix includes `more` bytes of fields that the caller sends
/// afterwards.
pub(super) fn encode_start(message: &impl prost::Message, more: usize) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    // Only a range response can reach 4 GiB, and such a response is rejected before it is sent.
    bytes.extend(u32::try_from(length + more).unwrap_or(u32::MAX).to_be_bytes());
    message.encode(&mut bytes).expect("encoding into a Vec cannot fail");
    bytes.into()
}

/// Converts a length-prefixed gRPC message to JSON.
pub(super) fn to_json(descriptor: &MessageDescriptor, encoded: &Bytes) -> Result<String, GrpcStatus> {
    let internal =
        |error: &dyn std::fmt::Display| GrpcStatus::new(GrpcCode::Internal, format!("etcdserver: {error}"));
    let message = DynamicMessage::decode(descriptor.clone(), encoded.slice(PREFIX_BYTES..))
        .map_err(|error| internal(&error))?;
    let mut text = Vec::new();
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| internal(&error))?;
    String::from_utf8(text).map_err(|error| internal(&error))
}

/// The responses of a streaming call, each encoded by [`encode`]. An error ends the stream.
pub(super) type EncodedResponses = Pin<Box<dyn Stream<Item = Result<Bytes, GrpcStatus>> + Send>>;

/// The encoded response to a unary call.
pub(super) enum UnaryResponse {
    Whole(Bytes),
    /// The total length and a stream of chunks, which are encoded when the connection polls for them. This is
    /// never used for JSON.
    Chunked(usize, EncodedResponses),
}

/// A response body with any number of messages.
pub(super) struct MessageStream {
    messages: EncodedResponses,
    /// The trailers with the final status. They are set when the stream ends.
    trailers: Option<HeaderMap>,
    has_trailers: bool,
    is_over: bool,
    counted: Option<CountedCall>,
}

/// A guard that records a streaming call in the metrics when it is dropped.
struct CountedCall {
    api: Arc<ApiContext>,
    path: &'static str,
    sent: CallTraffic,
    started_at: Instant,
    failure: Option<GrpcCode>,
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let calls = &self.api.handle.shared().metrics.calls;
        calls.handled(self.path, true, self.started_at, self.failure.map(GrpcCode::name));
    }
}

impl MessageStream {
    pub(super) fn new(messages: EncodedResponses) -> MessageStream {
        MessageStream { messages, trailers: None, has_trailers: true, is_over: false, counted: None }
    }

    /// Creates a stream without trailers, whose messages carry the status themselves.
    pub(super) fn without_trailers(messages: EncodedResponses) -> MessageStream {
        MessageStream { has_trailers: false, ..MessageStream::new(messages) }
    }

    /// Records the sent messages in the metrics, and the call itself when it ends.
    pub(super) fn counted(self, api: &Arc<ApiContext>, rpc: &Rpc) -> MessageStream {
        let api = Arc::clone(api);
        let path = rpc.path;
        let [_, sent] = api.handle.shared().metrics.calls.stream(path);
        MessageStream {
            counted: Some(CountedCall { api, path, sent, started_at: now(), failure: None }),
            ..self
        }
    }
}

impl StreamBody for MessageStream {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let failed = match ready!(self.messages.as_mut().poll_next(cx)) {
            Some(Ok(message)) => {
                if let Some(counted) = &self.counted {
                    counted.sent.add(message.len());
                }
                return Poll::Ready(Some(message));
            }
            Some(Err(status)) => Some(status),
            None => None,
        };
        self.is_over = true;
        if let (Some(counted), Some(status)) = (&mut self.counted, &failed) {
            counted.failure = Some(status.code);
        }
        self.trailers = self.has_trailers.then(|| match failed {
            None => ok(),
            Some(status) => {
                let mut trailers = HeaderMap::with_capacity(2);
                status.write(&mut trailers);
                trailers
            }
        });
        Poll::Ready(None)
    }

    fn take_trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take()
    }
}
