//! The socket below TLS and HTTP. It reports to the connection's activity when bytes move, and when the client stops
//! reading.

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

/// Time in which a client may read the last answer, and finish what it sends, after we have closed our side: a
/// connection that is closed while something is unread is reset, and the answer may be lost with it.
const LINGER: Duration = Duration::from_secs(1);
/// The first bytes from an HTTP/2 client (RFC 9113 section 3.4).
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Writes a last message, closes our side and waits a moment for the client to close.
pub(crate) async fn send_and_close<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, words: &[u8]) {
    let mut rest = [0; 4096];
    let said = async {
        stream.write_all(words).await?;
        stream.shutdown().await?;
        while stream.read(&mut rest).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    // The connection ends in any case.
    let _ = timeout(LINGER, said).await;
}

/// Sets `TCP_NODELAY`, and the timeouts for a host that acknowledges no data or no keepalive probe.
pub(crate) fn tune(tcp: &TcpStream, ack_timeout: Duration) {
    let (after, every, times) = KEEPALIVE;
    let socket = SockRef::from(tcp);
    let keep_alive = TcpKeepalive::new().with_time(after).with_interval(every).with_retries(times);
    // A socket that is gone already shows itself when it is read.
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keep_alive);
    let _ = socket.set_tcp_user_timeout(Some(ack_timeout));
}

/// Tunes a client's connection if it is TCP. A Unix socket has no delay, and ends with the client's process.
pub(crate) fn tune_client(socket: &Socket, ack_timeout: Duration) {
    if let Socket::Tcp(tcp) = socket {
        tune(tcp, ack_timeout);
    }
}

/// A client's socket that reports to the connection's activity.
pub(super) struct ClientStream {
    socket: Socket,
    state: Arc<ConnectionState>,
    /// Bytes that were read already, and are read again.
    replay: Vec<u8>,
    is_blocked: bool,
    /// Runs once our side is closed.
    linger: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    /// The connection that `state` describes.
    pub(super) fn new(socket: Socket, state: Arc<ConnectionState>) -> ClientStream {
        ClientStream { socket, state, replay: Vec::new(), is_blocked: false, linger: None }
    }

    /// Whether the client begins with the preface of HTTP/2. Reads no more than it needs to know.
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

    fn note(&mut self, written: &Poll<io::Result<usize>>) {
        match written {
            Poll::Pending => {
                self.is_blocked = true;
                self.state.activity.lock().note_blocked(now());
            }
            Poll::Ready(Ok(_)) if self.is_blocked => {
                self.is_blocked = false;
                self.state.activity.lock().note_unblocked();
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
            this.state.activity.lock().note_received(now());
        }
        polled
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write(cx, bytes);
        this.note(&written);
        written
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write_vectored(cx, bytes);
        this.note(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    /// Closes our side, and reads on for a moment: the client may still be sending what we no longer want.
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
