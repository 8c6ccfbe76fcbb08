//! The response of a gRPC call: length-prefixed messages, and a status in the trailers.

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

/// A byte that says whether the message is compressed, and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// A message as it is sent.
pub(super) fn encode(message: &impl prost::Message) -> Bytes {
    encode_start(message, 0)
}

/// The same, if `more` bytes of other fields follow.
pub(super) fn encode_start(message: &impl prost::Message, more: usize) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    // Only a list can have four gigabytes, and that is refused before.
    bytes.extend(u32::try_from(length + more).unwrap_or(u32::MAX).to_be_bytes());
    message.encode(&mut bytes).expect("a vector grows");
    bytes.into()
}

/// A message, as gRPC would send it, as JSON.
pub(super) fn to_json(kind: &MessageDescriptor, sent: &Bytes) -> Result<String, GrpcStatus> {
    let internal =
        |error: &dyn std::fmt::Display| GrpcStatus::new(GrpcCode::Internal, format!("etcdserver: {error}"));
    let message =
        DynamicMessage::decode(kind.clone(), sent.slice(PREFIX_BYTES..)).map_err(|error| internal(&error))?;
    let mut text = Vec::new();
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| internal(&error))?;
    String::from_utf8(text).map_err(|error| internal(&error))
}

/// The answers of a stream, each as [`encode`] makes it. After an error there are no more.
pub(super) type EncodedAnswers = Pin<Box<dyn Stream<Item = Result<Bytes, GrpcStatus>> + Send>>;

/// The one message that answers a call.
pub(super) enum UnaryAnswer {
    Whole(Bytes),
    /// Its length, and its pieces, which are made when the connection asks for them. Never for JSON.
    InPieces(usize, EncodedAnswers),
}

/// The body of an answer that has any number of messages.
pub(super) struct MessageStream {
    messages: EncodedAnswers,
    /// How it has ended.
    trailers: Option<HeaderMap>,
    has_trailers: bool,
    is_over: bool,
    counted: Option<CountedCall>,
}

/// A call that is counted when it ends, however it does.
struct CountedCall {
    api: Arc<ApiContext>,
    path: &'static str,
    sent: CallTraffic,
    begun: Instant,
    failure: Option<GrpcCode>,
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let calls = &self.api.handle.shared().metrics.calls;
        calls.handled(self.path, true, self.begun, self.failure.map(GrpcCode::name));
    }
}

impl MessageStream {
    pub(super) fn new(messages: EncodedAnswers) -> MessageStream {
        MessageStream { messages, trailers: None, has_trailers: true, is_over: false, counted: None }
    }

    /// A stream whose messages carry the status themselves.
    pub(super) fn without_trailers(messages: EncodedAnswers) -> MessageStream {
        MessageStream { has_trailers: false, ..MessageStream::new(messages) }
    }

    /// Counts what is sent, and the call when it ends.
    pub(super) fn counted(self, api: &Arc<ApiContext>, rpc: &Rpc) -> MessageStream {
        let (api, path) = (Arc::clone(api), rpc.path);
        let [_, sent] = api.handle.shared().metrics.calls.stream(path);
        MessageStream { counted: Some(CountedCall { api, path, sent, begun: now(), failure: None }), ..self }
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
