//! A raw TCP client for testing the store's timeouts and limits. It can send partial requests, trickle single
//! bytes, and leave responses unread.

#![expect(
    clippy::disallowed_methods,
    reason = "measures how long a real server tolerates a misbehaving client"
)]

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::socket::{setsockopt, sockopt};

use crate::wait::TIMEOUT;

/// The interval between two polls, or between two trickled bytes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The size of the receive buffer. Without a fixed size, the kernel could buffer tens of MB for a client that
/// does not read.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct RawConnection {
    stream: TcpStream,
    opened_at: Instant,
}

/// How a connection ended.
#[derive(Debug)]
pub struct ClosedConnection {
    /// The bytes that the server sent before it closed the connection.
    pub received: Vec<u8>,
    /// How long the connection was open.
    pub lifetime: Duration,
}

impl ClosedConnection {
    /// Returns the received bytes as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.received).into_owned()
    }
}

impl RawConnection {
    /// Connects and sends `bytes`.
    ///
    /// # Errors
    /// Fails if nothing listens there.
    pub fn open(address: SocketAddr, bytes: &[u8]) -> Result<Self> {
        // Take the time before any of the server's timers can start.
        let opened_at = Instant::now();
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)
            .with_context(|| format!("connecting to {address}"))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        setsockopt(&stream, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;
        let mut raw = Self { stream, opened_at };
        raw.send(bytes)?;
        Ok(raw)
    }

    /// Sends more bytes.
    ///
    /// # Errors
    /// Fails if the server has closed the connection.
    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).context("sending")
    }

    /// Reads until the received bytes satisfy `enough`, and returns them.
    ///
    /// # Errors
    /// Fails if `limit` expires or the connection closes first. The error includes the received bytes.
    pub fn read_until(&mut self, limit: Duration, enough: impl Fn(&[u8]) -> bool) -> Result<Vec<u8>> {
        let deadline = Instant::now() + limit;
        let mut received = Vec::new();
        let mut buffer = [0; 16 << 10];
        while !enough(&received) {
            self.stream.set_read_timeout(Some(POLL_INTERVAL))?;
            let excerpt = || String::from_utf8_lossy(&received[..received.len().min(500)]).into_owned();
            match self.stream.read(&mut buffer) {
                Ok(0) => bail!("the connection ended after: {}", excerpt()),
                Ok(n) => received.extend_from_slice(&buffer[..n]),
                Err(e) if is_timeout(&e) && Instant::now() < deadline => {}
                Err(e) => return Err(e).with_context(|| format!("after: {}", excerpt())),
            }
        }
        Ok(received)
    }

    /// Reads one response's status line and headers.
    ///
    /// # Errors
    /// See [`Self::read_until`].
    pub fn head(&mut self, limit: Duration) -> Result<String> {
        let received = self.read_until(limit, |received| received.windows(4).any(|w| w == b"\r\n\r\n"))?;
        Ok(String::from_utf8_lossy(&received).into_owned())
    }

    /// Waits until the server closes the connection. Meanwhile it sends one byte of `drip` per interval,
    /// cycling through it.
    ///
    /// # Errors
    /// Fails if it does not within `limit`.
    pub fn until_closed(mut self, drip: &[u8], limit: Duration) -> Result<ClosedConnection> {
        let mut received = Vec::new();
        let mut buffer = [0; 16 << 10];
        let mut drip_bytes = drip.iter().cycle();
        loop {
            self.stream.set_read_timeout(Some(POLL_INTERVAL))?;
            match self.stream.read(&mut buffer) {
                Ok(n) if n > 0 => received.extend_from_slice(&buffer[..n]),
                Err(e) if is_timeout(&e) => {
                    if self.opened_at.elapsed() > limit {
                        bail!("still open after {limit:?}; so far: {}", String::from_utf8_lossy(&received));
                    }
                    if let Some(byte) = drip_bytes.next() {
                        // A failure shows in the next read.
                        self.stream.write_all(&[*byte]).ok();
                    }
                }
                // The server has closed or reset the connection.
                _ => return Ok(ClosedConnection { received, lifetime: self.opened_at.elapsed() }),
            }
        }
    }

    /// Returns whether the connection is still open and has no unread data.
    ///
    /// # Errors
    /// Fails if the socket's blocking mode cannot be changed.
    pub fn is_quiet(&self) -> Result<bool> {
        Ok(self.try_peek(&mut [0])?.is_err_and(|e| e.kind() == ErrorKind::WouldBlock))
    }

    /// Returns the beginning of the unread data without consuming it.
    ///
    /// # Errors
    /// Fails if the socket's blocking mode cannot be changed.
    pub fn peek(&self) -> Result<String> {
        let mut bytes = [0; 1024];
        let length = self.try_peek(&mut bytes)?.unwrap_or(0);
        Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
    }

    fn try_peek(&self, bytes: &mut [u8]) -> Result<std::io::Result<usize>> {
        self.stream.set_nonblocking(true)?;
        let peeked = self.stream.peek(bytes);
        self.stream.set_nonblocking(false)?;
        Ok(peeked)
    }
}

pub(crate) fn is_timeout(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
