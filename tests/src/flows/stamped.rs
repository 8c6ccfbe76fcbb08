//! A paced UDP flow that records when each datagram was sent. A test can then check from which moment a
//! change on a host took effect, even if the test itself is scheduled late.

#![expect(clippy::disallowed_methods, reason = "stamps datagrams with real time")]

use std::collections::BTreeSet;
use std::io::IoSliceMut;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};

use super::udp::SocketPair;
use super::{Path, Ports, pattern};
use crate::wait::{SOON, TIMEOUT, wait_for};

const INTERVAL: Duration = Duration::from_millis(8);
/// The size of the receive buffer, which holds minutes of small datagrams.
const RECEIVER_BYTES: usize = 8 << 20;
/// A datagram starts with this marker, both ports and its sequence number. The rest is the pattern.
const MAGIC: &[u8] = b"stamps";
/// The number of datagrams that is enough to show how a path treats a flow.
pub const SAMPLE_SIZE: usize = 30;

/// The size, traffic class and ports of a flow's datagrams.
#[derive(Debug, Clone, Copy)]
pub struct FlowOptions {
    /// The payload size, which must be at least 16.
    pub bytes: usize,
    /// DSCP and, in the lowest two bits, ECN.
    pub tos: u8,
    pub ports: Ports,
}

impl Default for FlowOptions {
    fn default() -> Self {
        Self { bytes: 64, tos: 0, ports: Ports::default() }
    }
}

/// A datagram that has arrived unchanged.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    pub number: usize,
    /// The source that the receiver saw.
    pub from: SocketAddr,
    pub tos: u8,
    pub ttl: u8,
}

#[derive(Debug, Default)]
struct Log {
    /// The send times, indexed by sequence number. Each is taken just before its datagram is sent.
    stamps: Vec<Instant>,
    arrivals: Vec<Arrival>,
    foreign: usize,
}

#[derive(Debug)]
struct Shared {
    pair: SocketPair,
    /// The start of each datagram.
    label: Vec<u8>,
    bytes: usize,
    stop: AtomicBool,
    log: Mutex<Log>,
}

/// A flow that runs until it is dropped.
#[derive(Debug)]
pub struct StampedFlow {
    /// The sender's socket.
    pub source: SocketAddr,
    /// The receiver's socket.
    pub target: SocketAddr,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl StampedFlow {
    /// Starts a flow of small datagrams.
    ///
    /// # Errors
    /// Fails if a socket cannot be opened.
    pub fn start(path: Path<'_>) -> Result<Self> {
        Self::with_options(path, FlowOptions::default())
    }

    /// Starts a flow with these options.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn with_options(path: Path<'_>, options: FlowOptions) -> Result<Self> {
        let pair = SocketPair::at(path, options.ports)?;
        let sender = &pair.sender;
        let receiver = &pair.receiver;
        prepare(sender, options.tos)?;
        prepare(receiver, 0)?;
        receiver.set_read_timeout(Some(INTERVAL * 5))?;
        let source = sender.local_addr()?;
        let target = receiver.local_addr()?;
        let label = [MAGIC, &source.port().to_be_bytes(), &target.port().to_be_bytes()].concat();
        let stop = AtomicBool::new(false);
        let log = Mutex::default();
        let shared = Arc::new(Shared { pair, label, bytes: options.bytes, stop, log });
        let threads = [Shared::send, Shared::receive].map(|work| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || work(&shared))
        });
        Ok(Self { source, target, shared, threads: threads.into() })
    }

    /// Waits for [`SAMPLE_SIZE`] datagrams that were sent after `moment`, which may be in the future.
    ///
    /// # Errors
    /// Fails if they do not arrive in time.
    pub fn arrivals_after(&self, moment: Instant) -> Result<Vec<Arrival>> {
        wait_for(&format!("datagrams at {}", self.target), TIMEOUT, || {
            let arrivals = self.shared.log().arrivals_after(moment);
            ensure!(arrivals.len() >= SAMPLE_SIZE, "{} of {SAMPLE_SIZE}", arrivals.len());
            Ok(arrivals)
        })
    }

    /// Waits until [`SAMPLE_SIZE`] datagrams have been sent after `moment`, whether or not they arrive.
    ///
    /// # Errors
    /// Fails if that takes too long.
    pub fn wait_sent_after(&self, moment: Instant) -> Result<()> {
        wait_for("datagrams to be sent", TIMEOUT, || {
            let sent = self.shared.log().stamps.iter().rev().take_while(|stamp| **stamp > moment).count();
            ensure!(sent >= SAMPLE_SIZE, "{sent} of {SAMPLE_SIZE}");
            Ok(())
        })
    }

    /// Checks that no datagram sent after `moment` arrives.
    ///
    /// # Errors
    /// Fails if such a datagram arrives.
    pub fn check_blocked_after(&self, moment: Instant) -> Result<()> {
        self.wait_sent_after(moment)?;
        let arrived = self.shared.log().arrivals_after(moment).len();
        ensure!(arrived == 0, "{arrived} datagrams from {} still reached {}", self.source, self.target);
        Ok(())
    }

    /// Checks that each datagram sent between `moment` and now has arrived exactly once.
    ///
    /// # Errors
    /// Fails if datagrams are missing or duplicated.
    pub fn check_lossless_since(&self, moment: Instant) -> Result<()> {
        let end = self.shared.log().stamps.len();
        // Give duplicates time to arrive.
        self.arrivals_after(Instant::now())?;
        let (arrivals, numbers) = wait_for("delayed datagrams", SOON, || {
            let log = self.shared.log();
            let arrivals = log.arrivals_after(moment);
            let numbers: BTreeSet<usize> = arrivals.iter().map(|arrival| arrival.number).collect();
            let lost: Vec<_> = (0..end).filter(|n| log.stamps[*n] > moment && !numbers.contains(n)).collect();
            ensure!(lost.is_empty(), "of {end} datagrams to {} these were lost: {lost:?}", self.target);
            Ok((arrivals, numbers))
        })?;
        ensure!(numbers.len() == arrivals.len(), "{} received duplicate datagrams", self.target);
        Ok(())
    }

    /// Returns the number of received datagrams that the sender did not send.
    pub fn foreign(&self) -> usize {
        self.shared.log().foreign
    }

    /// Returns the sequence numbers of this flow's datagrams in a capture file of any format.
    pub fn numbers_in(&self, capture: &[u8]) -> BTreeSet<usize> {
        (0..capture.len()).filter_map(|at| self.shared.number(&capture[at..])).collect()
    }
}

impl Drop for StampedFlow {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

/// Waits until [`SAMPLE_SIZE`] newly sent datagrams of each flow have arrived.
///
/// # Errors
/// Fails if they do not arrive in time.
pub fn wait_for_arrivals(flows: &[StampedFlow]) -> Result<()> {
    let now = Instant::now();
    flows.iter().try_for_each(|flow| flow.arrivals_after(now).map(drop))
}

impl Log {
    fn arrivals_after(&self, moment: Instant) -> Vec<Arrival> {
        let first = self.stamps.partition_point(|stamp| *stamp <= moment);
        self.arrivals.iter().filter(|arrival| arrival.number >= first).copied().collect()
    }
}

impl Shared {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn datagram(&self, number: usize) -> Vec<u8> {
        let number = u32::try_from(number).unwrap_or(u32::MAX).to_be_bytes();
        let mut datagram = [&self.label[..], &number, &pattern()[..self.bytes]].concat();
        datagram.truncate(self.bytes);
        datagram
    }

    fn number(&self, datagram: &[u8]) -> Option<usize> {
        usize::try_from(u32::from_be_bytes(*datagram.strip_prefix(&self.label[..])?.first_chunk()?)).ok()
    }

    fn send(&self) {
        for number in (0..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            self.log().stamps.push(Instant::now());
            // A send error, such as an ICMP error for an earlier datagram, counts as a loss.
            self.pair.sender.send(&self.datagram(number)).ok();
            thread::sleep(INTERVAL);
        }
    }

    fn receive(&self) {
        let mut buffer = vec![0; self.bytes + 1];
        while !self.stop.load(Ordering::Relaxed) {
            let Ok((got, arrival)) = receive_with_header(&self.pair.receiver, &mut buffer) else { continue };
            match self.number(&buffer[..got]).filter(|number| buffer[..got] == self.datagram(*number)) {
                Some(number) => self.log().arrivals.push(Arrival { number, ..arrival }),
                None => self.log().foreign += 1,
            }
        }
    }
}

/// Sets the socket's traffic class, enlarges its receive buffer, and enables the control messages that
/// [`receive_with_header`] needs.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn prepare(socket: &UdpSocket, tos: u8) -> Result<()> {
    setsockopt(socket, sockopt::RcvBufForce, &RECEIVER_BYTES)?;
    if socket.local_addr()?.is_ipv4() {
        setsockopt(socket, sockopt::Ipv4Tos, &i32::from(tos))?;
        setsockopt(socket, sockopt::IpRecvTos, &true)?;
        setsockopt(socket, sockopt::Ipv4RecvTtl, &true)?;
    } else {
        setsockopt(socket, sockopt::Ipv6TClass, &i32::from(tos))?;
        setsockopt(socket, sockopt::Ipv6RecvTClass, &true)?;
        setsockopt(socket, sockopt::Ipv6RecvHopLimit, &true)?;
    }
    Ok(())
}

/// Receives a datagram, and returns its length with its source, traffic class and TTL.
///
/// # Errors
/// Fails if no datagram arrives.
pub fn receive_with_header(socket: &UdpSocket, buffer: &mut [u8]) -> Result<(usize, Arrival)> {
    let mut parts = [IoSliceMut::new(buffer)];
    let mut control = nix::cmsg_space!(i32, i32);
    let message =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
    let from = message.address.context("a datagram without a source")?;
    let ipv4 = from.as_sockaddr_in().map(|address| SocketAddr::from(*address));
    let from =
        ipv4.or(from.as_sockaddr_in6().map(|address| (*address).into())).context("unknown address family")?;
    let mut arrival = Arrival { number: 0, from, tos: 0, ttl: 0 };
    for control in message.cmsgs()? {
        match control {
            ControlMessageOwned::Ipv4Tos(tos) => arrival.tos = tos,
            ControlMessageOwned::Ipv6TClass(tos) => arrival.tos = u8::try_from(tos)?,
            ControlMessageOwned::Ipv4Ttl(ttl) | ControlMessageOwned::Ipv6HopLimit(ttl) => {
                arrival.ttl = u8::try_from(ttl)?;
            }
            _ => {}
        }
    }
    Ok((message.bytes, arrival))
}
