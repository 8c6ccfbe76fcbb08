//! The HTTP body types of the client port.
//!
//! A request body notifies its connection when it has been read to the end. A response body holds its memory
//! reservation and its request permit until the client has read the last byte, and arms a timeout for clients
//! that stop reading.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::HeaderMap;
use tokio::sync::OwnedSemaphorePermit;

use super::admission::memory::with_guard;
use super::admission::slots::ConnectionState;
use super::grpc_status::ok;
use super::request_body::{BodyError, BodySource};
use crate::os::clock::{now, time_until, within};
use crate::shared::limits::{MAX_FORM_BYTES, PIECE_BYTES, UNCOUNTED_BYTES, body_timeout};

/// The body of a request. The connection tracks whether it was read to the end, because unread bytes precede
/// the next request.
pub(super) struct RequestBody {
    body: BodySource,
    state: Arc<ConnectionState>,
}

impl RequestBody {
    /// Wraps the body of a request that has just arrived on a connection.
    pub(super) fn new(body: BodySource, state: Arc<ConnectionState>) -> RequestBody {
        state.activity.lock().set_has_body(!body.is_end_stream());
        RequestBody { body, state }
    }

    pub(super) fn connection(&self) -> Arc<ConnectionState> {
        Arc::clone(&self.state)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.state.activity.lock().set_has_body(false);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Reads and discards the rest of a body, within the size and time limits for forms.
pub(super) async fn discard(mut body: RequestBody) {
    let started_at = now();
    let mut bytes_read = 0;
    while bytes_read <= MAX_FORM_BYTES {
        let time_left = || time_until(started_at + body_timeout(bytes_read));
        let Ok(Some(Ok(frame))) = within(time_left, body.frame()).await else { return };
        bytes_read += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// The events of a v2 watch, as the body of a response.
pub(crate) trait WatchBody: Send {
    /// Polls for the next event; `None` when there will be no more.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// Returns whether the watch is still waiting for an event.
    fn is_waiting(&self) -> bool;

    /// Returns whether the watch continues after its first event.
    fn is_stream(&self) -> bool;
}

/// The messages of a streaming v3 call, as the body of a response.
pub(crate) trait StreamBody: Send {
    /// Polls for the next message; `None` after the last.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// Takes the trailers that follow the last message. Later calls return `None`.
    fn take_trailers(&mut self) -> Option<HeaderMap>;
}

/// The response body that a handler returns.
pub(crate) enum ResponseBody {
    /// A complete body. It is `None` if it is empty or has been sent.
    Full(Option<Bytes>),
    /// The events of a v2 watch, sent as they occur.
    Watch(Box<dyn WatchBody>),
    /// The response to a unary gRPC call, followed by trailers that report success.
    Message(Option<Bytes>),
    /// The messages of a streaming call, followed by trailers.
    Stream(Box<dyn StreamBody>),
    /// A watch that has sent its last event.
    Ended,
}

impl ResponseBody {
    /// Creates a body from bytes that are already in memory.
    pub(crate) fn full(body: impl Into<Bytes>) -> ResponseBody {
        ResponseBody::Full(Some(body.into()).filter(|bytes: &Bytes| !bytes.is_empty()))
    }
}

impl ResponseBody {
    /// Polls for the next chunk of the body. A complete body is split into chunks of `max_bytes`.
    fn poll_bytes(&mut self, cx: &mut Context<'_>, max_bytes: usize) -> Poll<Option<Bytes>> {
        match self {
            ResponseBody::Full(bytes) | ResponseBody::Message(bytes) => {
                let Some(rest) = bytes else { return Poll::Ready(None) };
                let chunk = rest.split_to(rest.len().min(max_bytes));
                if rest.is_empty() {
                    *bytes = None;
                }
                Poll::Ready(Some(chunk))
            }
            ResponseBody::Ended => Poll::Ready(None),
            ResponseBody::Stream(messages) => messages.poll_next(cx),
            ResponseBody::Watch(watch) => {
                let body = ready!(watch.poll_body(cx));
                if body.is_none() || !watch.is_stream() {
                    *self = ResponseBody::Ended;
                }
                Poll::Ready(body)
            }
        }
    }

    /// Returns whether the body has no more data.
    pub(super) fn is_end(&self) -> bool {
        matches!(self, ResponseBody::Full(None) | ResponseBody::Message(None) | ResponseBody::Ended)
    }

    /// Returns the number of remaining bytes, if it is known.
    pub(super) fn size(&self) -> Option<usize> {
        match self {
            ResponseBody::Full(bytes) => Some(bytes.as_ref().map_or(0, Bytes::len)),
            ResponseBody::Ended => Some(0),
            // Trailers follow.
            ResponseBody::Watch(_) | ResponseBody::Message(_) | ResponseBody::Stream(_) => None,
        }
    }
}

/// A guard that counts a request as in progress on its connection until it is dropped.
pub(super) struct ActiveRequest {
    state: Arc<ConnectionState>,
    is_http2: bool,
}

impl ActiveRequest {
    /// Records that a request has arrived on the connection.
    pub(super) fn new(state: Arc<ConnectionState>, is_http2: bool) -> ActiveRequest {
        state.activity.lock().begin_request();
        ActiveRequest { state, is_http2 }
    }

    /// Starts the timeout within which the client must read `bytes` bytes of the response.
    fn track_unsent(&self, bytes: usize) -> UnsentData {
        let id = self.state.activity.lock().begin_response(now(), bytes);
        UnsentData { state: Arc::clone(&self.state), id }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.state.activity.lock().end_request(now());
    }
}

/// A guard for response data that the client must read before a deadline. Dropping it cancels the deadline.
struct UnsentData {
    state: Arc<ConnectionState>,
    id: u64,
}

impl Drop for UnsentData {
    fn drop(&mut self) {
        self.state.activity.lock().end_response(self.id);
    }
}

/// A pending response. An error resets the stream.
pub(super) type ResponseFuture = BoxFuture<'static, Result<Response<TrackedBody>, h2::Error>>;

/// Aborts a v2 watch, so that its client fails over. Some clients would mistake a normal end for an event.
#[derive(Debug, thiserror::Error)]
#[error("the watch was aborted, because its connection is closing")]
pub(super) struct WatchAborted;

/// A response body together with the resources that it holds until the client has read it.
pub(super) struct TrackedBody {
    body: ResponseBody,
    request: ActiveRequest,
    /// The trailers to send after the last byte.
    trailers: Option<HeaderMap>,
    /// For a v2 watch, a future that completes when the connection is drained.
    draining: Option<BoxFuture<'static, ()>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl TrackedBody {
    /// Starts tracking a response. `permit` is the request's permit from the member-wide limit on concurrent
    /// requests.
    pub(super) fn new(
        body: ResponseBody,
        request: ActiveRequest,
        permit: Option<OwnedSemaphorePermit>,
    ) -> TrackedBody {
        let trailers = matches!(body, ResponseBody::Message(_)).then(ok);
        let body = match body {
            ResponseBody::Message(bytes) => ResponseBody::Full(bytes),
            other => other,
        };
        let body = match body {
            ResponseBody::Full(Some(bytes)) if !request.is_http2 && bytes.len() > UNCOUNTED_BYTES => {
                let unsent = request.track_unsent(bytes.len());
                ResponseBody::Full(Some(with_guard(bytes, unsent)))
            }
            other => other,
        };
        let draining = matches!(body, ResponseBody::Watch(_)).then(|| {
            let state = Arc::clone(&request.state);
            async move { state.draining().await }.fuse().boxed()
        });
        TrackedBody { body, request, trailers, draining, permit }
    }

    /// Returns whether an HTTP/2 client must read a message of this size in time. A client may stop reading a
    /// gRPC stream for as long as only one small message is buffered for it.
    pub(super) fn has_timeout(&self, bytes: usize) -> bool {
        bytes > UNCOUNTED_BYTES || !matches!(self.body, ResponseBody::Stream(_))
    }

    /// Starts the timeout within which a piece of an HTTP/2 message must reach the socket. The last piece of
    /// the body keeps the request's permit until then.
    pub(super) fn track_piece(&mut self, piece: Bytes, ends_message: bool) -> Bytes {
        let unsent = self.request.track_unsent(piece.len());
        with_guard(piece, (unsent, self.permit.take_if(|_| ends_message && self.body.is_end())))
    }

    /// Returns whether the body is a watch that is still waiting for an event.
    pub(super) fn is_waiting_watch(&self) -> bool {
        matches!(&self.body, ResponseBody::Watch(watch) if watch.is_waiting())
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = WatchAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, WatchAborted>>> {
        let is_streamed = !matches!(self.body, ResponseBody::Full(_));
        // hyper may copy each chunk. HTTP/2 splits and tracks its messages itself, as flow control requires.
        let max_bytes = if self.request.is_http2 { usize::MAX } else { PIECE_BYTES };
        let Poll::Ready(bytes) = self.body.poll_bytes(cx, max_bytes) else {
            let Some(draining) = &mut self.draining else { return Poll::Pending };
            return draining.poll_unpin(cx).map(|()| Some(Err(WatchAborted)));
        };
        let Some(bytes) = bytes else {
            let trailers = match &mut self.body {
                ResponseBody::Stream(messages) => messages.take_trailers(),
                _ => self.trailers.take(),
            };
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        let bytes = if is_streamed && !self.request.is_http2 && bytes.len() > UNCOUNTED_BYTES {
            let unsent = self.request.track_unsent(bytes.len());
            with_guard(bytes, unsent)
        } else {
            bytes
        };
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end() && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let size = self.body.size().filter(|_| self.trailers.is_none());
        size.map_or_else(SizeHint::default, |bytes| SizeHint::with_exact(bytes as u64))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::api::admission::activity::{Activity, Timeout};
    use crate::api::admission::slots::{Slot, Slots};

    fn slot() -> Slot {
        Slots::new(1).take(Activity::plain(now())).unwrap().0
    }

    fn next_timeout(slot: &Slot) -> Option<Timeout> {
        slot.state.activity.lock().deadline().map(|(_, timeout)| timeout)
    }

    fn next(body: &mut TrackedBody) -> Option<Bytes> {
        match Pin::new(body).poll_frame(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(frame) => frame.map(|frame| frame.unwrap().into_data().unwrap()),
            Poll::Pending => panic!("a complete body must never be pending"),
        }
    }

    #[test]
    fn large_response_has_a_deadline_until_its_last_chunk_is_dropped() {
        let slot = slot();
        let request = ActiveRequest::new(Arc::clone(&slot.state), false);
        let length = 1 << 20;
        let mut body = TrackedBody::new(ResponseBody::full(vec![b'x'; length]), request, None);
        assert_eq!(next_timeout(&slot), Some(Timeout::Response));
        let chunks: Vec<Bytes> = std::iter::from_fn(|| next(&mut body)).collect();
        assert!(chunks.len() > 1 && chunks.iter().map(Bytes::len).sum::<usize>() == length);
        drop(body);
        assert!(
            slot.state.activity.lock().eviction_rank().is_none(),
            "a connection with unsent data must not be evictable"
        );
        drop(chunks);
        assert!(slot.state.activity.lock().eviction_rank().is_some());
    }

    #[test]
    fn http2_piece_has_a_deadline_until_it_is_sent() {
        let slot = slot();
        let request = ActiveRequest::new(Arc::clone(&slot.state), true);
        let mut body = TrackedBody::new(ResponseBody::full("{}"), request, None);
        let message = next(&mut body).unwrap();
        assert_eq!(next_timeout(&slot), None, "waiting for flow control must not close the connection");
        let piece = body.track_piece(message, true);
        drop(body);
        assert_eq!(next_timeout(&slot), Some(Timeout::Response));
        drop(piece);
        assert_eq!(next_timeout(&slot), Some(Timeout::Idle));
    }
}
