//! Wraps a client's socket below TLS and HTTP. The wrapper tells the connection's `Activity`, which selects
//! the timeouts, when bytes arrive and when the client stops reading. This module also sets the TCP options
//! and implements the lingering close.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};

use super::admission::slots::ConnectionState;
use crate::net::socket::Socket;
use crate::os::clock::now;
use crate::shared::limits::KEEPALIVE;

/// How long a client may take to read the last response and to finish sending after the server has shut down
/// its side. Closing a socket with unread data resets the connection, which can discard the response.
const LINGER: Duration = Duration::from_secs(1);
/// The first bytes from an HTTP/2 client (RFC 9113 section 3.4).
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Writes a last message, closes our side and waits a moment for the client to close.
pub(crate) async fn send_and_close<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, message: &[u8]) {
    let mut rest = [0; 4096];
    let closing = async {
        stream.write_all(message).await?;
        stream.shutdown().await?;
        while stream.read(&mut rest).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    // The connection ends in any case.
    let _ = timeout(LINGER, closing).await;
}

/// Sets `TCP_NODELAY`, and the timeouts for a host that acknowledges no data or no keepalive probe.
pub(crate) fn tune(tcp: &TcpStream, ack_timeout: Duration) {
    let (idle_time, interval, retries) = KEEPALIVE;
    let socket = SockRef::from(tcp);
    let keep_alive = TcpKeepalive::new().with_time(idle_time).with_interval(interval).with_retries(retries);
    // Errors are ignored, because the next read reports a socket that is already closed.
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keep_alive);
    let _ = socket.set_tcp_user_timeout(Some(ack_timeout));
}

/// Sets the TCP options of a client's connection. A Unix socket needs none: it does not delay writes, and it
/// closes when the client's process exits.
pub(crate) fn tune_client(socket: &Socket, ack_timeout: Duration) {
    if let Socket::Tcp(tcp) = socket {
        tune(tcp, ack_timeout);
    }
}

/// A client's socket that reports to the connection's activity.
pub(super) struct ClientStream {
    socket: Socket,
    state: Arc<ConnectionState>,
    /// The bytes that protocol detection consumed. The next reads return them again.
    replay: Vec<u8>,
    is_blocked: bool,
    /// The linger timer, which starts when the write side is shut down.
    linger: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    /// Wraps `socket`, and reports its activity to `state`.
    pub(super) fn new(socket: Socket, state: Arc<ConnectionState>) -> ClientStream {
        ClientStream { socket, state, replay: Vec::new(), is_blocked: false, linger: None }
    }

    /// Returns whether the client begins with the HTTP/2 preface. Reads only as many bytes as are needed to
    /// decide.
    pub(super) async fn sniff(&mut self) -> io::Result<bool> {
        let mut seen = Vec::with_capacity(PREFACE.len());
        while seen.len() < PREFACE.len() && PREFACE.starts_with(&seen) {
            let mut bytes = [0; PREFACE.len()];
            let wanted = PREFACE.len() - seen.len();
            let read = self.read(&mut bytes[..wanted]).await?;
            if read == 0 {
                break;
            }
            seen.extend_from_slice(&bytes[..read]);
        }
        let is_http2 = seen == PREFACE;
        self.replay = seen;
        Ok(is_http2)
    }

    fn record_write(&mut self, written: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(bytes)) = written {
            self.state.traffic.count_sent(*bytes);
        }

        match written {
            Poll::Pending => {
                self.is_blocked = true;
                self.state.activity.lock().record_blocked(now());
            }
            Poll::Ready(Ok(_)) if self.is_blocked => {
                self.is_blocked = false;
                self.state.activity.lock().record_unblocked();
            }
            Poll::Ready(_) => {}
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.replay.is_empty() {
            let length = this.replay.len().min(buf.remaining());
            buf.put_slice(&this.replay[..length]);
            this.replay.drain(..length);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let polled = Pin::new(&mut this.socket).poll_read(cx, buf);
        if buf.filled().len() > before {
            this.state.activity.lock().record_received(now());
            this.state.traffic.count_received(buf.filled().len() - before);
        }
        polled
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write(cx, bytes);
        this.record_write(&written);
        written
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write_vectored(cx, bytes);
        this.record_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    /// Shuts down the write side and then discards input for up to [`LINGER`], because the client may still
    /// be sending.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.socket).poll_shutdown(cx))?;
        }
        let linger = this.linger.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        let mut bytes = [0; 4096];
        loop {
            let mut rest = ReadBuf::new(&mut bytes);
            match Pin::new(&mut this.socket).poll_read(cx, &mut rest) {
                Poll::Ready(Ok(())) if !rest.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return linger.as_mut().poll(cx).map(Ok),
            }
        }
    }
}
