//! Request bodies, which tell their connection when they have been read, and response bodies, which keep their memory and their request's permit until the client has taken the last byte.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::HeaderMap;
use tokio::sync::OwnedSemaphorePermit;

use super::admission::memory::holding;
use super::admission::slots::ConnectionState;
use super::grpc_status::ok;
use crate::os::clock::{now, time_until, within};
use crate::shared::limits::{MAX_FORM_BYTES, PIECE_BYTES, UNCOUNTED_BYTES, form_time};

/// The body of a request. What is not read of it comes before the next request.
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

/// Reads what is left of a body, and keeps none of it.
pub(super) async fn discard(mut body: RequestBody) {
    let (begun, mut read) = (now(), 0);
    while read <= MAX_FORM_BYTES {
        let limit = || time_until(begun + form_time(read));
        let Ok(Some(Ok(frame))) = within(limit, body.frame()).await else { return };
        read += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// The events of a v2 watch, as the body of a response.
pub(crate) trait WatchBody: Send {
    /// Polls for the next event; `None` when there will be no more.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// Whether there is no event for it yet.
    fn is_waiting(&self) -> bool;

    /// Whether more than one event is wanted.
    fn is_stream(&self) -> bool;
}

/// The messages of a streaming v3 call, as the body of a response.
pub(crate) trait StreamBody: Send {
    /// Polls for the next message; `None` after the last.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// The trailers that come after the last message, once.
    fn take_trailers(&mut self) -> Option<HeaderMap>;
}

pub(crate) enum ResponseBody {
    /// The whole body, until it is sent.
    Full(Option<Bytes>),
    /// Events as they come.
    Watch(Box<dyn WatchBody>),
    /// The answer to a call of gRPC, and then trailers which say that it has succeeded.
    Message(Option<Bytes>),
    /// Any number of answers, and then trailers.
    Stream(Box<dyn StreamBody>),
    /// A watch that has given its last.
    Ended,
}

impl ResponseBody {
    /// A body that is there already.
    pub(crate) fn full(body: impl Into<Bytes>) -> ResponseBody {
        ResponseBody::Full(Some(body.into()).filter(|bytes: &Bytes| !bytes.is_empty()))
    }
}

impl ResponseBody {
    /// Polls for the next part of the body; a large one comes in pieces, so that not all of it is copied at once.
    pub(super) fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        match self {
            ResponseBody::Full(bytes) | ResponseBody::Message(bytes) => {
                let Some(rest) = bytes else { return Poll::Ready(None) };
                let piece = rest.split_to(rest.len().min(PIECE_BYTES));
                if rest.is_empty() {
                    *bytes = None;
                }
                Poll::Ready(Some(piece))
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

    /// Whether there is nothing more.
    pub(super) fn is_end(&self) -> bool {
        matches!(self, ResponseBody::Full(None) | ResponseBody::Message(None) | ResponseBody::Ended)
    }

    /// The bytes that are left, where that is known.
    pub(super) fn size(&self) -> Option<usize> {
        match self {
            ResponseBody::Full(bytes) => Some(bytes.as_ref().map_or(0, Bytes::len)),
            ResponseBody::Ended => Some(0),
            // Trailers follow.
            ResponseBody::Watch(_) | ResponseBody::Message(_) | ResponseBody::Stream(_) => None,
        }
    }
}

/// A request in progress, until it is dropped.
pub(super) struct ActiveRequest {
    state: Arc<ConnectionState>,
    is_http2: bool,
}

impl ActiveRequest {
    /// A request has arrived on that connection.
    pub(super) fn new(state: Arc<ConnectionState>, is_http2: bool) -> ActiveRequest {
        state.activity.lock().begin_request();
        ActiveRequest { state, is_http2 }
    }

    /// A response of that length is sent from now on.
    fn due(&self, bytes: usize) -> UnsentData {
        let id = self.state.activity.lock().begin_answer(now(), bytes);
        UnsentData { state: Arc::clone(&self.state), id }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.state.activity.lock().end_request(now());
    }
}

/// A response that the client must read in time, until it is dropped.
struct UnsentData {
    state: Arc<ConnectionState>,
    id: u64,
}

impl Drop for UnsentData {
    fn drop(&mut self) {
        self.state.activity.lock().end_answer(self.id);
    }
}

/// A response body, with what it holds.
pub(super) struct TrackedBody {
    answer: ResponseBody,
    asked: ActiveRequest,
    /// An HTTP/2 client may leave an answer of any length where it is, so each of them is due, also one without a body.
    _due: Option<UnsentData>,
    /// The trailers to send after the last byte.
    trailers: Option<HeaderMap>,
    /// The id under which the connection tracks a response that is sent in pieces.
    pieces: Option<u64>,
    _turn: Option<OwnedSemaphorePermit>,
}

impl TrackedBody {
    /// `turn` is the request's permit, out of those for all requests.
    pub(super) fn new(
        answer: ResponseBody,
        asked: ActiveRequest,
        turn: Option<OwnedSemaphorePermit>,
    ) -> TrackedBody {
        let (mut due, mut pieces, mut turn) = (None, None, turn);
        let trailers = matches!(answer, ResponseBody::Message(_)).then(ok);
        let answer = match answer {
            ResponseBody::Message(bytes) => ResponseBody::Full(bytes),
            other => other,
        };
        let answer = match answer {
            ResponseBody::Full(Some(bytes)) if bytes.len() > UNCOUNTED_BYTES => {
                let due = asked.due(bytes.len());
                pieces = Some(due.id);
                ResponseBody::Full(Some(holding(bytes, due)))
            }
            // The stream takes it whole as soon as its window is open at all, and keeps what does not fit.
            ResponseBody::Full(Some(bytes)) if asked.is_http2 && !bytes.is_empty() => {
                let due = asked.due(bytes.len());
                ResponseBody::Full(Some(holding(bytes, (due, turn.take()))))
            }
            ResponseBody::Full(bytes) if asked.is_http2 => {
                due = Some(asked.due(0));
                ResponseBody::Full(bytes)
            }
            other => other,
        };
        TrackedBody { answer, asked, _due: due, trailers, pieces, _turn: turn }
    }
}

impl TrackedBody {
    /// Whether it is a watch to which nothing has happened yet.
    pub(super) fn is_waiting_watch(&self) -> bool {
        matches!(&self.answer, ResponseBody::Watch(watch) if watch.is_waiting())
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let is_watch = matches!(self.answer, ResponseBody::Watch(_));
        let Some(bytes) = ready!(self.answer.poll_bytes(cx)) else {
            let trailers = match &mut self.answer {
                ResponseBody::Stream(messages) => messages.take_trailers(),
                _ => self.trailers.take(),
            };
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        if let Some(id) = self.pieces {
            // hyper asks for the next piece only when the client has read the one before.
            self.asked.state.activity.lock().note_piece_read(id, now());
        }
        // A client may leave a stream of gRPC where it is, among others on its connection: at most one small answer waits there.
        let is_large = bytes.len() > UNCOUNTED_BYTES;
        let is_stream = matches!(self.answer, ResponseBody::Stream(_));
        let bytes = if is_stream && is_large || is_watch && (is_large || self.asked.is_http2) {
            let due = self.asked.due(bytes.len());
            holding(bytes, due)
        } else {
            bytes
        };
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.answer.is_end() && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let size = self.answer.size().filter(|_| self.trailers.is_none());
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

    fn late(slot: &Slot) -> Option<Timeout> {
        slot.state.activity.lock().deadline().map(|(_, late)| late)
    }

    fn next(served: &mut TrackedBody) -> Option<Bytes> {
        match Pin::new(served).poll_frame(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(frame) => frame.map(|frame| frame.unwrap().into_data().unwrap()),
            Poll::Pending => panic!("an answer that is there is not waited for"),
        }
    }

    #[test]
    fn a_large_answer_is_due_until_its_last_byte_is_gone() {
        let slot = slot();
        let asked = ActiveRequest::new(Arc::clone(&slot.state), false);
        let length = 1 << 20;
        let mut served = TrackedBody::new(ResponseBody::full(vec![b'x'; length]), asked, None);
        assert_eq!(late(&slot), Some(Timeout::Response));
        let chunks: Vec<Bytes> = std::iter::from_fn(|| next(&mut served)).collect();
        assert!(chunks.len() > 1 && chunks.iter().map(Bytes::len).sum::<usize>() == length);
        drop(served);
        assert!(slot.state.activity.lock().eviction_rank().is_none(), "it still has to be sent");
        drop(chunks);
        assert!(slot.state.activity.lock().eviction_rank().is_some());
    }

    #[test]
    fn a_small_answer_is_due_where_it_may_stay() {
        for (is_http2, expected) in [(false, None), (true, Some(Timeout::Response))] {
            let slot = slot();
            let asked = ActiveRequest::new(Arc::clone(&slot.state), is_http2);
            let mut served = TrackedBody::new(ResponseBody::full("{}"), asked, None);
            assert_eq!(late(&slot), expected);
            let bytes = next(&mut served).unwrap();
            drop(served);
            // A window of one byte is enough for the stream to take all, and to keep it.
            assert_eq!(late(&slot), expected.or(Some(Timeout::Idle)));
            drop(bytes);
            assert_eq!(late(&slot), Some(Timeout::Idle));
        }
    }
}
