//! A persistent HTTP/1.1 connection for the clients of the fault-injection tests. When a request fails, it
//! reports whether the server may have received it, which the consistency checks need to know.

#![expect(clippy::disallowed_methods, reason = "timeouts on real sockets need real time")]

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow, bail};

use crate::http::{self, Reply, Request};
use crate::ns::Namespace;

/// The reason why a request got no response.
#[derive(Debug)]
pub enum NoResponse {
    /// There was no connection: the request has certainly not been received.
    NotSent(Error),
    /// The request may have been received, and may still be executed.
    Unknown(Error),
}

/// A connection to one server that is reopened when needed.
#[derive(Debug)]
pub struct KeepAliveConnection<'a> {
    ns: Option<&'a Namespace>,
    address: SocketAddr,
    stream: Option<TcpStream>,
}

impl<'a> KeepAliveConnection<'a> {
    /// Creates a client for `address`, which is reached from inside `ns` if given. It does not connect yet.
    pub fn new(ns: Option<&'a Namespace>, address: SocketAddr) -> Self {
        Self { ns, address, stream: None }
    }

    /// Sends `request` and waits for the complete response, both within `limit`. After a failure, the next
    /// request reconnects.
    ///
    /// # Errors
    /// Returns [`NoResponse`] if the request could not be sent or was not answered.
    pub fn send(&mut self, request: &Request<'_>, limit: Duration) -> Result<Reply, NoResponse> {
        let deadline = Instant::now() + limit;
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.dial(limit).map_err(NoResponse::NotSent)?,
        };
        let reply = exchange(&mut stream, self.address, request, deadline).map_err(NoResponse::Unknown)?;
        if !reply.header("Connection").is_some_and(|value| value.eq_ignore_ascii_case("close")) {
            self.stream = Some(stream);
        }
        Ok(reply)
    }

    fn dial(&self, limit: Duration) -> Result<TcpStream> {
        let connect = || TcpStream::connect_timeout(&self.address, limit);
        let stream = match self.ns {
            Some(ns) => ns.enter(connect)?,
            None => connect(),
        };
        let stream = stream.with_context(|| format!("connecting to {}", self.address))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

fn exchange(
    stream: &mut TcpStream,
    address: SocketAddr,
    request: &Request<'_>,
    deadline: Instant,
) -> Result<Reply> {
    let method = if request.method.is_empty() { "GET" } else { request.method };
    stream.set_write_timeout(Some(time_left(deadline)?))?;
    stream.write_all(http::message(method, &address, request, true).as_bytes()).context("sending")?;
    let mut bytes = Vec::new();
    let mut buffer = [0_u8; 8192];
    while !is_complete(&bytes) {
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        match stream.read(&mut buffer) {
            Ok(0) => bail!("the connection was closed after {} bytes of the answer", bytes.len()),
            Ok(n) => bytes.extend_from_slice(&buffer[..n]),
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            Err(e) => return Err(e).context("reading the answer"),
        }
    }
    http::parse(&bytes, method == "HEAD")
}

fn time_left(deadline: Instant) -> Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(anyhow!("no answer in time")) } else { Ok(left) }
}

/// Returns whether a response with a body is complete (RFC 9112 section 6.3).
fn is_complete(bytes: &[u8]) -> bool {
    let Some(end) = bytes.windows(4).position(|w| w == b"\r\n\r\n") else { return false };
    let head = String::from_utf8_lossy(&bytes[..end]);
    let body = &bytes[end + 4..];
    let header = |name: &str| {
        head.lines().filter_map(|line| line.split_once(':')).find(|(n, _)| n.eq_ignore_ascii_case(name))
    };
    if let Some((_, length)) = header("content-length") {
        return length.trim().parse().is_ok_and(|length: usize| body.len() >= length);
    }
    // Only the final chunk can end with these bytes. Neither JSON data nor a chunk's length line does.
    header("transfer-encoding").is_some() && (body == b"0\r\n\r\n" || body.ends_with(b"\r\n0\r\n\r\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_response_is_detected() {
        let counted = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc";
        assert!(is_complete(counted) && !is_complete(&counted[..counted.len() - 1]));
        let chunked = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nab\n\r\n0\r\n\r\n";
        assert!(is_complete(chunked));
        assert!((0..chunked.len()).all(|cut| !is_complete(&chunked[..cut])));
    }
}
