//! Serves HTTP/2, and filters the bytes between a client connection and the HTTP/2 library (`h2`).
//!
//! The library resets every request whose `:authority` is not a host with a port, without telling its caller.
//! etcd ignores that field, and its clients put all sorts of text there: `#initially=[ENDPOINTS]`, a URL, a
//! list of addresses.
//!
//! | module | what it does |
//! |---|---|
//! | `requests` | finds the header blocks in the client's frames |
//! | `hpack` | replaces an `:authority` that the library would refuse |
//! | `resets` | finds the protocol errors in the frames that the library sends, for the log |
//! | `server` | sets the connection's limits, and accepts its streams |
//! | `respond` | sends a response, and resets its stream if the client does not read it |
//! | `tasks` | runs the requests in the connection's task |
//! | `batch` | combines small writes |

mod batch;
mod hpack;
mod requests;
mod resets;
mod respond;
pub(super) mod server;
mod tasks;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub use self::requests::RequestFrames;
use self::resets::ResetScanner;

/// The size of a frame header (RFC 9113 section 4.1).
pub(super) const FRAME_HEAD: usize = 9;

/// The header of an HTTP/2 frame.
#[derive(Clone, Copy)]
pub(super) struct FrameHead {
    /// The length of the payload in bytes.
    pub(super) length: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: [u8; 4],
}

impl FrameHead {
    /// Parses the frame header at the start of `bytes`. Returns `None` if it is incomplete.
    pub(super) fn read(bytes: &[u8]) -> Option<FrameHead> {
        let &[high, middle, low, kind, flags, ref stream @ ..] = bytes.first_chunk::<FRAME_HEAD>()?;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        Some(FrameHead { length, kind, flags, stream: *stream })
    }

    fn write(self, out: &mut Vec<u8>) {
        let [.., high, middle, low] = self.length.to_be_bytes();
        out.extend([high, middle, low, self.kind, self.flags]);
        out.extend(self.stream);
    }
}

/// A wrapper that filters an HTTP/2 connection, starting at the client preface.
pub(super) struct Http2Stream<S, F> {
    stream: S,
    requests: RequestFrames,
    /// Filtered bytes that the library has not read yet.
    unread: Bytes,
    resets: ResetScanner,
    on_error: F,
}

impl<S, F: Fn(Reason)> Http2Stream<S, F> {
    /// Wraps `stream`. `on_error` is called whenever the library reports a protocol violation to the client.
    pub(super) fn new(stream: S, on_error: F) -> Self {
        Http2Stream {
            stream,
            requests: RequestFrames::default(),
            unread: Bytes::new(),
            resets: ResetScanner::default(),
            on_error,
        }
    }
}

impl<S: AsyncRead + Unpin, F: Unpin> AsyncRead for Http2Stream<S, F> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.unread.is_empty() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            let received = &buf.filled()[before..];
            if received.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let Some(replacement) = this.requests.pass(received) else { return Poll::Ready(Ok(())) };
            buf.set_filled(before);
            this.unread = replacement.into();
        }
        let length = this.unread.len().min(buf.remaining());
        buf.put_slice(&this.unread[..length]);
        this.unread.advance(length);
        if this.unread.is_empty() {
            // Frees the buffer, because connections are long-lived.
            this.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, F: Fn(Reason) + Unpin> AsyncWrite for Http2Stream<S, F> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write(cx, bytes))?;
        this.resets.scan(&bytes[..written], &this.on_error);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, slices))?;
        let mut left = written;
        for slice in slices {
            let length = slice.len().min(left);
            this.resets.scan(&slice[..length], &this.on_error);
            left -= length;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
