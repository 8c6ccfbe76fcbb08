//! The HTTP body types of the client port.
//!
//! A request body notifies its connection when it has been read to the end. A response body holds its memory
//! reservation and its request permit until the client has read the last byte, and arms a timeout for clients
//! that stop reading.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::HeaderMap;
use tokio::sync::OwnedSemaphorePermit;

use super::admission::memory::with_guard;
use super::admission::slots::ConnectionState;
use super::grpc_status::ok;
use crate::os::clock::{now, time_until, within};
use crate::shared::limits::{MAX_FORM_BYTES, PIECE_BYTES, UNCOUNTED_BYTES, body_timeout};

/// The body of a request. The connection tracks whether it was read to the end, because unread bytes precede
/// the next request.
pub(super) struct RequestBody {
    body: Incoming,
    state: Arc<ConnectionState>,
}

impl RequestBody {
    /// Wraps the body of a request that has just arrived on a connection.
    pub(super) fn new(body: Incoming, state: Arc<ConnectionState>) -> RequestBody {
        state.activity.lock().set_has_body(!body.is_end_stream());
        RequestBody { body, state }
    }

    pub(super) fn connection(&self) -> Arc<ConnectionState> {
        Arc::clone(&self.state)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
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
    /// Polls for the next chunk of the body. A large body is split into chunks, so that it is not copied all
    /// at once.
    pub(super) fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        match self {
            ResponseBody::Full(bytes) | ResponseBody::Message(bytes) => {
                let Some(rest) = bytes else { return Poll::Ready(None) };
                let chunk = rest.split_to(rest.len().min(PIECE_BYTES));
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

/// A response body together with the resources that it holds until the client has read it.
pub(super) struct TrackedBody {
    body: ResponseBody,
    request: ActiveRequest,
    /// The deadline of a response without a body. An HTTP/2 client can leave a response of any length unread,
    /// so each one has a deadline.
    _unsent: Option<UnsentData>,
    /// The trailers to send after the last byte.
    trailers: Option<HeaderMap>,
    /// The ID under which the connection tracks a response that is sent in chunks.
    chunked_id: Option<u64>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl TrackedBody {
    /// Starts tracking a response. `permit` is the request's permit from the member-wide limit on concurrent
    /// requests.
    pub(super) fn new(
        body: ResponseBody,
        request: ActiveRequest,
        permit: Option<OwnedSemaphorePermit>,
    ) -> TrackedBody {
        let mut unsent = None;
        let mut chunked_id = None;
        let mut permit = permit;
        let trailers = matches!(body, ResponseBody::Message(_)).then(ok);
        let body = match body {
            ResponseBody::Message(bytes) => ResponseBody::Full(bytes),
            other => other,
        };
        let body = match body {
            ResponseBody::Full(Some(bytes)) if bytes.len() > UNCOUNTED_BYTES => {
                let unsent = request.track_unsent(bytes.len());
                chunked_id = Some(unsent.id);
                ResponseBody::Full(Some(with_guard(bytes, unsent)))
            }
            // An HTTP/2 stream accepts the whole body as soon as its window is non-zero, and buffers the part
            // that does not fit.
            ResponseBody::Full(Some(bytes)) if request.is_http2 && !bytes.is_empty() => {
                let unsent = request.track_unsent(bytes.len());
                ResponseBody::Full(Some(with_guard(bytes, (unsent, permit.take()))))
            }
            ResponseBody::Full(bytes) if request.is_http2 => {
                unsent = Some(request.track_unsent(0));
                ResponseBody::Full(bytes)
            }
            other => other,
        };
        TrackedBody { body, request, _unsent: unsent, trailers, chunked_id, _permit: permit }
    }
}

impl TrackedBody {
    /// Returns whether the body is a watch that is still waiting for an event.
    pub(super) fn is_waiting_watch(&self) -> bool {
        matches!(&self.body, ResponseBody::Watch(watch) if watch.is_waiting())
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let is_watch = matches!(self.body, ResponseBody::Watch(_));
        let Some(bytes) = ready!(self.body.poll_bytes(cx)) else {
            let trailers = match &mut self.body {
                ResponseBody::Stream(messages) => messages.take_trailers(),
                _ => self.trailers.take(),
            };
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        if let Some(id) = self.chunked_id {
            // hyper polls for the next chunk only after the client has read the previous one.
            self.request.state.activity.lock().record_chunk_read(id, now());
        }
        // A client may stop reading one of the gRPC streams of its connection. At most one small message is
        // then buffered for that stream, so only large messages get a deadline.
        let is_large = bytes.len() > UNCOUNTED_BYTES;
        let is_stream = matches!(self.body, ResponseBody::Stream(_));
        let bytes = if is_stream && is_large || is_watch && (is_large || self.request.is_http2) {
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
    fn small_response_has_a_deadline_only_over_http2() {
        for (is_http2, expected) in [(false, None), (true, Some(Timeout::Response))] {
            let slot = slot();
            let request = ActiveRequest::new(Arc::clone(&slot.state), is_http2);
            let mut body = TrackedBody::new(ResponseBody::full("{}"), request, None);
            assert_eq!(next_timeout(&slot), expected);
            let bytes = next(&mut body).unwrap();
            drop(body);
            // A window of one byte is enough for the stream to accept and buffer the whole body.
            assert_eq!(next_timeout(&slot), expected.or(Some(Timeout::Idle)));
            drop(bytes);
            assert_eq!(next_timeout(&slot), Some(Timeout::Idle));
        }
    }
}
