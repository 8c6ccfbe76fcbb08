//! Percent-encodes `<`, `>` and backticks in the HTTP/1 request line. curl sends these characters of a key
//! unescaped, and hyper rejects them.
//!
//! Only the request line is changed. Where it begins depends on the length of the previous request, which
//! only hyper knows. However, clients wait for a response before they send the next request. The first bytes
//! after a response therefore begin a request line, unless they are the unread rest of the previous request's
//! body.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::admission::slots::ConnectionState;

/// A wrapper around an HTTP/1 connection that escapes each request line before hyper reads it.
pub(super) struct RequestLineEscaper<S> {
    stream: S,
    state: Arc<ConnectionState>,
    in_request_line: bool,
    /// Whether anything was written to the client since the last request line.
    has_responded: bool,
    /// Escaped bytes that were not read yet.
    escaped: Vec<u8>,
}

impl<S> RequestLineEscaper<S> {
    /// Wraps a connection that is at the start of a request. `read` holds the bytes of that request that were
    /// already received.
    pub(super) fn new(stream: S, state: Arc<ConnectionState>, read: &[u8]) -> RequestLineEscaper<S> {
        let mut escaper = RequestLineEscaper {
            stream,
            state,
            in_request_line: true,
            has_responded: false,
            escaped: Vec::new(),
        };
        escaper.escape(read);
        escaper
    }

    /// Returns the underlying stream and the bytes that were received but not read yet.
    pub(super) fn into_parts(self) -> (S, Vec<u8>) {
        (self.stream, self.escaped)
    }

    fn escape(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            match byte {
                _ if self.in_request_line && needs_escaping(byte) => {
                    self.escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
                }
                _ => self.escaped.push(byte),
            }
            self.in_request_line &= byte != b'\n';
        }
    }
}

fn needs_escaping(byte: u8) -> bool {
    matches!(byte, b'<' | b'>' | b'`')
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestLineEscaper<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.escaped.is_empty() {
            if this.has_responded && this.state.activity.lock().is_between_requests() {
                this.in_request_line = true;
                this.has_responded = false;
            }
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            if !this.in_request_line {
                return Poll::Ready(Ok(()));
            }
            let received = &buf.filled()[before..];
            let end = received.iter().position(|byte| *byte == b'\n');
            if !received[..end.unwrap_or(received.len())].iter().copied().any(needs_escaping) {
                this.in_request_line = end.is_none();
                return Poll::Ready(Ok(()));
            }
            let received = received.to_vec();
            buf.set_filled(before);
            this.escape(&received);
        }
        let length = this.escaped.len().min(buf.remaining());
        buf.put_slice(&this.escaped[..length]);
        this.escaped.drain(..length);
        if this.escaped.is_empty() {
            // Free the buffer, because connections are long-lived.
            this.escaped = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestLineEscaper<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.has_responded = true;
        Pin::new(&mut this.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.has_responded = true;
        Pin::new(&mut this.stream).poll_write_vectored(cx, bytes)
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::api::admission::activity::Activity;
    use crate::api::admission::slots::Slots;
    use crate::os::clock::now;

    const SENT: &str = "PUT /v2/keys/<a>`?prevValue=> HTTP/1.1\r\nA: <b>\r\n\r\nvalue=<c>";
    const ESCAPED: &str = "PUT /v2/keys/%3Ca%3E%60?prevValue=%3E HTTP/1.1\r\nA: <b>\r\n\r\nvalue=<c>";

    fn state() -> Arc<ConnectionState> {
        Arc::clone(&Slots::new(1).take(Activity::plain(now())).unwrap().0.state)
    }

    #[tokio::test]
    async fn only_the_request_line_is_escaped() {
        for size in [1, 7, 4096] {
            let (mut client, server) = tokio::io::duplex(size);
            let sending = tokio::spawn(async move { client.write_all(SENT.as_bytes()).await.unwrap() });
            let mut read = String::new();
            RequestLineEscaper::new(server, state(), b"").read_to_string(&mut read).await.unwrap();
            sending.await.unwrap();
            assert_eq!(read, ESCAPED);
        }
        let (_, server) = tokio::io::duplex(1);
        let mut read = String::new();
        RequestLineEscaper::new(server, state(), SENT.as_bytes()).read_to_string(&mut read).await.unwrap();
        assert_eq!(read, ESCAPED);
    }

    #[tokio::test]
    async fn line_after_a_response_is_treated_as_a_request_line() {
        let state = state();
        let (mut client, server) = tokio::io::duplex(4096);
        let mut server = RequestLineEscaper::new(server, Arc::clone(&state), b"");
        let mut buffer = [0; 4096];
        for _ in 0..3 {
            client.write_all(SENT.as_bytes()).await.unwrap();
            server.read_exact(&mut buffer[..ESCAPED.len()]).await.unwrap();
            state.activity.lock().begin_request();
            assert_eq!(&buffer[..ESCAPED.len()], ESCAPED.as_bytes());
            // The body continues after an interim response (100 Continue).
            server.write_all(b"continue").await.unwrap();
            client.write_all(b"<more>\n").await.unwrap();
            server.read_exact(&mut buffer[..7]).await.unwrap();
            assert_eq!(&buffer[..7], b"<more>\n");
            state.activity.lock().end_request(now());
            server.write_all(b"answer").await.unwrap();
        }
        // hyper reads the body of a rejected request after the response and counts its bytes, so the body
        // must not be escaped.
        state.activity.lock().set_has_body(true);
        client.write_all(b"<left>").await.unwrap();
        server.read_exact(&mut buffer[..6]).await.unwrap();
        assert_eq!(&buffer[..6], b"<left>");
    }
}
