//! UDP datagrams of any size, whole, in pieces or as super-frames.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};

use super::{Path, Ports, pattern};
use crate::ns::Namespace;
use crate::wait::{ONE_TRY, SILENCE, SOON, wait_for};

/// Two UDP sockets that know each other.
#[derive(Debug)]
pub struct SocketPair {
    /// The sender's, which is connected.
    pub near: UdpSocket,
    pub far: UdpSocket,
}

impl SocketPair {
    /// Opens both for one try. See [`Self::patient`] for datagrams that must arrive.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn new(path: Path<'_>) -> Result<Self> {
        Self::at(path, Ports::default())
    }

    /// Opens them at these ports.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn at(path: Path<'_>, ports: Ports) -> Result<Self> {
        let far = path.to.enter(|| UdpSocket::bind((path.address, ports.listening)))??;
        let target = ports.dialled.unwrap_or(far.local_addr()?);
        let near = path.from.enter(|| UdpSocket::bind(ports.sender(path)))??;
        near.connect(target)?;
        for socket in [&near, &far] {
            socket.set_read_timeout(Some(ONE_TRY))?;
        }
        Ok(Self { near, far })
    }

    /// The same sockets for a path that must work already: a datagram may be late, as when a daemon that carries it waits for a
    /// processor.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn patient(self) -> Result<Self> {
        for socket in [&self.near, &self.far] {
            socket.set_read_timeout(Some(SOON))?;
        }
        Ok(self)
    }

    /// Sends one datagram of each size to and fro, and checks its bytes on both sides. Nothing else is under way
    /// meanwhile, so not one may be lost.
    ///
    /// # Errors
    /// When one does not come back whole.
    pub fn exchange(&self, sizes: impl IntoIterator<Item = usize>) -> Result<()> {
        let (target, mut buffer) = (self.far.local_addr()?, vec![0_u8; 65_536]);
        for size in sizes {
            let place = |what: &str| format!("datagram of {size} bytes to {target}: {what}");
            let payload = &pattern()[..size];
            self.near.send(payload).with_context(|| place("sending"))?;
            let (got, from) = self.far.recv_from(&mut buffer).with_context(|| place("on its way"))?;
            ensure!(&buffer[..got] == payload, place("changed on its way"));
            self.far.send_to(payload, from).with_context(|| place("sending it back"))?;
            let got = self.near.recv(&mut buffer).with_context(|| place("on its way back"))?;
            ensure!(&buffer[..got] == payload, place("changed on its way back"));
        }
        Ok(())
    }
}

/// [`SocketPair::exchange`] between new sockets.
///
/// # Errors
/// As that.
pub fn datagrams(path: Path<'_>, sizes: impl IntoIterator<Item = usize>) -> Result<()> {
    SocketPair::new(path)?.patient()?.exchange(sizes)
}

/// Sets an option that nix lacks.
///
/// # Errors
/// When the kernel refuses.
pub fn set_option(socket: &UdpSocket, level: i32, option: i32, value: i32) -> Result<()> {
    // SAFETY: the kernel reads one int, which lives until the call returns; its length is given.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const value).cast(), 4) };
    Ok(Errno::result(result).map(drop)?)
}

/// Hands the kernel super-frames to be cut into `count` datagrams of `segment` bytes (`UDP_SEGMENT`), and checks that
/// all arrive in order with their bytes.
///
/// # Errors
/// When one is missing or is not what was sent.
pub fn segmented_datagrams(path: Path<'_>, segment: u16, count: usize) -> Result<()> {
    segmented_flow(path, segment, count, 1)
}

/// The same `times` times between the same ports.
///
/// # Errors
/// As [`segmented_datagrams`].
pub fn segmented_flow(path: Path<'_>, segment: u16, count: usize, times: usize) -> Result<()> {
    let pair = SocketPair::new(path)?.patient()?;
    setsockopt(&pair.near, sockopt::UdpGsoSegment, &i32::from(segment)).context("UDP_SEGMENT")?;
    let (size, mut buffer) = (usize::from(segment), vec![0_u8; 65_536]);
    // The last one is shorter, as the end of a message is.
    let whole = &pattern()[..size * count - size / 2];
    for _ in 0..times {
        let sent = pair.near.send(whole).with_context(|| format!("{} bytes in one call", whole.len()))?;
        ensure!(sent == whole.len(), "{sent} of {} bytes sent", whole.len());
        for (n, expected) in whole.chunks(size).enumerate() {
            let place = format!("datagram {} of {count} with {segment} bytes to {}", n + 1, path.address);
            let got = pair.far.recv(&mut buffer).with_context(|| place.clone())?;
            let came = whole.chunks(size).position(|it| it == &buffer[..got]).map(|n| n + 1);
            ensure!(
                &buffer[..got] == expected,
                "{place}: {got} bytes came instead, those of datagram {came:?}"
            );
        }
    }
    Ok(())
}

/// What arrives at a UDP port of a namespace, to be looked at by a test that sends by other means.
#[derive(Debug)]
pub struct Mailbox {
    socket: UdpSocket,
}

impl Mailbox {
    /// Opens a port at `address` inside `ns`.
    ///
    /// # Errors
    /// When it cannot be bound.
    pub fn open(ns: &Namespace, address: Ipv4Addr) -> Result<Self> {
        Self::open_at(ns, (address, 0))
    }

    /// Opens this port.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_at(ns: &Namespace, port: (Ipv4Addr, u16)) -> Result<Self> {
        let socket = ns.enter(|| UdpSocket::bind(port))??;
        socket.set_read_timeout(Some(SILENCE))?;
        Ok(Self { socket })
    }

    /// Where it is.
    ///
    /// # Errors
    /// When the kernel does not tell.
    pub fn address(&self) -> Result<SocketAddr> {
        Ok(self.socket.local_addr()?)
    }

    /// The next datagram, which must come, as text.
    ///
    /// # Errors
    /// When none comes.
    pub fn wait(&self) -> Result<String> {
        wait_for("a datagram", SOON, || self.next()?.context("none has come"))
    }

    /// The next datagram, as text; `None` when none comes within [`SILENCE`].
    ///
    /// # Errors
    /// When the socket breaks.
    pub fn next(&self) -> Result<Option<String>> {
        let mut buffer = [0_u8; 2048];
        match self.socket.recv(&mut buffer) {
            Ok(got) => Ok(Some(String::from_utf8_lossy(&buffer[..got]).into_owned())),
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }
}
