//! A TCP connection of which the test holds both ends, so that it controls when data flows and how the
//! connection closes.

#![expect(clippy::disallowed_methods, reason = "sends data until a real-time deadline")]

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::errno::Errno;
use nix::libc::{self, linger};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt};

use super::{PERIOD, Path, Ports, check, pattern};
use crate::wait::{TIMEOUT, wait_for};

/// An established connection.
#[derive(Debug)]
pub struct Connection {
    /// The client's end.
    pub client: TcpStream,
    /// The server's end.
    pub server: TcpStream,
}

impl Connection {
    /// Opens a connection with ports that the kernel chooses.
    ///
    /// # Errors
    /// Fails if that does not succeed in time.
    pub fn open(path: Path<'_>) -> Result<Self> {
        Self::at(path, Ports::default())
    }

    /// Opens a connection with these ports.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn at(path: Path<'_>, ports: Ports) -> Result<Self> {
        let listener = path.to.enter(|| TcpListener::bind((path.address, ports.listening)))??;
        listener.set_nonblocking(true)?;
        let target = ports.dialled.unwrap_or(listener.local_addr()?);
        let client = path.from.enter(|| connect(ports.sender(path), target))?;
        let client = client.with_context(|| format!("connecting to {target}"))?;
        let (server, _) = wait_for("a TCP connection", TIMEOUT, || Ok(listener.accept()?))?;
        for end in [&client, &server] {
            end.set_nonblocking(false)?;
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(TIMEOUT))?;
            end.set_write_timeout(Some(TIMEOUT))?;
        }
        Ok(Self { client, server })
    }

    /// Sends `bytes` bytes to the server and as many back, and verifies them.
    ///
    /// # Errors
    /// Fails if the connection stalls for [`TIMEOUT`], or a byte is not what was sent.
    pub fn exchange(&self, bytes: usize) -> Result<()> {
        for (from, to, name) in
            [(&self.client, &self.server, "server"), (&self.server, &self.client, "client")]
        {
            transfer(from, to, bytes)
                .with_context(|| format!("{bytes} bytes to the {name} at {:?}", to.local_addr()))?;
        }
        Ok(())
    }

    /// Keeps exchanging small amounts of data until `moment` has passed.
    ///
    /// # Errors
    /// See [`Self::exchange`].
    pub fn exchange_until(&self, moment: Instant) -> Result<()> {
        while Instant::now() < moment {
            self.exchange(60_000)?;
            thread::sleep(Duration::from_millis(40));
        }
        self.exchange(60_000)
    }

    /// Closes one end after the other.
    ///
    /// # Errors
    /// Fails if a FIN does not arrive.
    pub fn close(self) -> Result<()> {
        for (from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
            from.shutdown(Shutdown::Write)?;
            ensure!(to.read(&mut [0]).context("waiting for FIN")? == 0, "received data instead of a FIN");
        }
        Ok(())
    }

    /// Aborts the connection from the client's end, with a RST.
    ///
    /// # Errors
    /// Fails if the server does not see the reset.
    pub fn reset(mut self) -> Result<()> {
        setsockopt(&self.client, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 })?;
        drop(self.client);
        let result = self.server.read(&mut [0]).map_err(|error| error.kind());
        ensure!(result == Err(ErrorKind::ConnectionReset), "{result:?} instead of a reset");
        Ok(())
    }
}

/// Sends `bytes` bytes from one end of a connection to the other, and verifies them.
///
/// # Errors
/// See [`Connection::exchange`].
pub fn transfer(from: &TcpStream, to: &TcpStream, bytes: usize) -> Result<()> {
    thread::scope(|scope| {
        let sending = scope.spawn(|| send(from, bytes));
        receive(to, bytes)?;
        sending.join().map_err(|_| anyhow!("the sender panicked"))?
    })
}

/// Waits until the peer has acknowledged all that was written to the socket, including a FIN.
///
/// # Errors
/// Fails if that takes longer than [`TIMEOUT`].
pub fn wait_acknowledged(socket: &TcpStream) -> Result<()> {
    wait_for("an acknowledgement", TIMEOUT, || {
        let mut bytes: libc::c_int = 0;
        // SAFETY: the request writes one int, which lives until the call returns.
        Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) })?;
        ensure!(bytes == 0, "{bytes} bytes are unacknowledged");
        Ok(())
    })
}

fn connect(source: SocketAddr, target: SocketAddr) -> Result<TcpStream> {
    let family = if source.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let stream = TcpStream::from(socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?);
    setsockopt(&stream, sockopt::ReuseAddr, &true)?;
    // The write timeout also applies to `connect`.
    stream.set_write_timeout(Some(TIMEOUT))?;
    socket::bind(stream.as_raw_fd(), &SockaddrStorage::from(source))?;
    loop {
        match socket::connect(stream.as_raw_fd(), &SockaddrStorage::from(target)) {
            Err(Errno::EINTR) => {}
            outcome => return Ok(outcome.map(|()| stream)?),
        }
    }
}

fn send(mut stream: &TcpStream, bytes: usize) -> Result<()> {
    for sent in (0..bytes).step_by(PERIOD) {
        stream.write_all(&pattern()[..PERIOD.min(bytes - sent)])?;
    }
    Ok(())
}

fn receive(mut stream: &TcpStream, bytes: usize) -> Result<()> {
    let mut buffer = vec![0; PERIOD];
    for received in (0..bytes).step_by(PERIOD) {
        let part = &mut buffer[..PERIOD.min(bytes - received)];
        stream.read_exact(part)?;
        check(part, received as u64)?;
    }
    Ok(())
}
