//! Serves HTTP/1 watches outside hyper. A watch is idle most of the time, and hyper would keep the
//! connection's buffers allocated meanwhile.
//!
//! The handler of a watch request stores its response in the connection's [`Parking`]. The connection is then
//! taken from hyper, this module sends the events, and hyper gets the connection back for the next request.

use std::fmt::Write as _;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use hyper::body::Body;
use hyper::http::request::Parts;
use hyper::{Response, Version, header};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use super::body::TrackedBody;
use super::response::http_date;

/// How many bytes of the next request are buffered if a client sends them before its watch has ended.
const MAX_PIPELINED_BYTES: usize = 4096;

/// The slot in which a handler stores a watch's response for the connection to send.
#[derive(Clone, Default)]
pub(super) struct Parking(Arc<Mutex<Option<Box<Response<TrackedBody>>>>>);

impl Parking {
    /// Returns whether the request may be a watch whose client accepts a chunked response and keeps the
    /// connection open. A request with a body is never parked, because its unread bytes must not be mistaken
    /// for the next request.
    pub(super) fn can_park(parts: &Parts) -> bool {
        parts.uri.query().is_some_and(|query| query.contains("wait"))
            && parts.version == Version::HTTP_11
            && ![header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING]
                .iter()
                .any(|name| parts.headers.contains_key(name))
    }

    pub(super) fn park(&self, response: Response<TrackedBody>) {
        *self.0.lock() = Some(Box::new(response));
    }
}

/// Drives a connection until it has ended, or a watch is parked.
pub(super) struct UntilParked<'a, F> {
    pub(super) connection: &'a mut F,
    pub(super) parking: &'a Parking,
}

/// The result of [`UntilParked`].
pub(super) enum ParkedOrEnded<T> {
    Ended(T),
    Parked(Box<Response<TrackedBody>>),
}

impl<F: Future + Unpin> Future for UntilParked<'_, F> {
    type Output = ParkedOrEnded<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<ParkedOrEnded<F::Output>> {
        if let Poll::Ready(ended) = Pin::new(&mut *self.connection).poll(cx) {
            return Poll::Ready(ParkedOrEnded::Ended(ended));
        }
        // The handler stays pending, so hyper has not sent any part of the response.
        self.parking
            .0
            .lock()
            .take()
            .map_or(Poll::Pending, |response| Poll::Ready(ParkedOrEnded::Parked(response)))
    }
}

/// Encodes the status line and headers of a chunked response in the same way as hyper.
fn head(response: &Response<TrackedBody>) -> Vec<u8> {
    let mut head = format!("HTTP/1.1 {}\r\n", response.status()).into_bytes();
    for (name, value) in response.headers() {
        let mut starts_word = true;
        for byte in name.as_str().bytes() {
            head.push(if starts_word { byte.to_ascii_uppercase() } else { byte });
            starts_word = byte == b'-';
        }
        head.extend_from_slice(b": ");
        head.extend_from_slice(value.as_bytes());
        head.extend_from_slice(b"\r\n");
    }
    let date = http_date();
    head.extend_from_slice(format!("Transfer-Encoding: chunked\r\nDate: {date}\r\n\r\n").as_bytes());
    head
}

/// The next thing that happens on a parked connection.
enum Next {
    Event(Bytes),
    /// The watch has ended.
    End,
    /// The client has disconnected.
    Disconnected,
}

/// Polls for the next event, and detects when the client disconnects.
fn poll_next<S: AsyncRead + Unpin>(
    stream: &mut S,
    mut body: Pin<&mut TrackedBody>,
    pipelined: &mut Vec<u8>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<Next>> {
    match body.as_mut().poll_frame(cx) {
        Poll::Ready(None) => return Poll::Ready(Ok(Next::End)),
        Poll::Ready(Some(frame)) => {
            let frame = frame.map_err(io::Error::other)?;
            return Poll::Ready(Ok(frame.into_data().map_or(Next::End, Next::Event)));
        }
        Poll::Pending => {}
    }
    while pipelined.len() < MAX_PIPELINED_BYTES {
        let mut bytes = [0; 512];
        let mut received = ReadBuf::new(&mut bytes);
        match Pin::new(&mut *stream).poll_read(cx, &mut received) {
            Poll::Ready(Ok(())) if received.filled().is_empty() => {
                return Poll::Ready(Ok(Next::Disconnected));
            }
            Poll::Ready(Ok(())) => pipelined.extend_from_slice(received.filled()),
            Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
            Poll::Pending => return Poll::Pending,
        }
    }
    Poll::Pending
}

/// Sends the events of a watch until it ends. Returns the bytes that the client sent meanwhile, or `None` if
/// it disconnected.
///
/// # Errors
/// Fails if the connection broke or is being drained.
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    response: Response<TrackedBody>,
    mut pipelined: Vec<u8>,
) -> io::Result<Option<Vec<u8>>> {
    stream.write_all(&head(&response)).await?;
    stream.flush().await?;
    let mut body = pin!(response.into_body());
    loop {
        match poll_fn(|cx| poll_next(stream, body.as_mut(), &mut pipelined, cx)).await? {
            // An empty chunk would terminate the response.
            Next::Event(event) if event.is_empty() => {}
            Next::Event(event) => {
                let mut length = String::with_capacity(10);
                let _ = write!(length, "{:X}\r\n", event.len());
                // The event is not copied, because a thousand watches may wait for their clients to read the
                // same large event.
                let is_last = body.is_end_stream();
                // The last chunk goes out with the event of a long poll, which saves a packet.
                let end: &[u8] = if is_last { b"\r\n0\r\n\r\n" } else { b"\r\n" };
                stream.write_all_buf(&mut length.as_bytes().chain(event).chain(end)).await?;
                stream.flush().await?;
                if is_last {
                    return Ok(Some(pipelined));
                }
            }
            Next::End => {
                stream.write_all(b"0\r\n\r\n").await?;
                stream.flush().await?;
                return Ok(Some(pipelined));
            }
            Next::Disconnected => return Ok(None),
        }
    }
}
