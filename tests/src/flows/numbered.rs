//! Sends UDP datagrams with sequence numbers while a test runs, and counts how many are lost or reordered.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nix::sys::socket::{setsockopt, sockopt};

use super::Path;
use super::udp::SocketPair;
use crate::wait::{SOON, TIMEOUT, wait_for};

const INTERVAL: Duration = Duration::from_millis(1);
/// Each datagram in flight beyond this number adds [`BACKOFF_STEP`] to the send interval, so that no queue
/// overflows while a process stalls.
const MAX_IN_FLIGHT: u64 = 300;
const BACKOFF_STEP: Duration = Duration::from_millis(10);
/// The size of the receive buffer, which can hold all datagrams in flight.
const RECEIVER_BYTES: usize = 4 << 20;

/// The loss and reordering on one path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatagramCounts {
    pub sent: u64,
    /// The number of datagrams that were not received.
    pub lost: u64,
    /// The number of datagrams that were received after a later one.
    pub reordered: u64,
}

/// The counters of a running flow on one path.
#[derive(Debug, Default)]
pub struct NumberedFlow {
    sent: AtomicU64,
    received: AtomicU64,
    reordered: AtomicU64,
    /// The highest sequence number received, plus one.
    reached: AtomicU64,
}

impl NumberedFlow {
    /// Waits until `more` further datagrams have arrived.
    ///
    /// # Errors
    /// Fails if they do not arrive in time.
    pub fn wait_more(&self, more: u64) -> Result<()> {
        let goal = self.received.load(Ordering::Relaxed) + more;
        wait_for("datagrams", TIMEOUT, || {
            let now = self.received.load(Ordering::Relaxed);
            if now >= goal { Ok(()) } else { Err(anyhow!("{now} of {goal}")) }
        })
    }

    /// Sends datagrams on all paths while `scenario` runs, and returns the counts for each path.
    ///
    /// # Errors
    /// Fails if `scenario` fails.
    pub fn during(
        paths: &[Path<'_>],
        scenario: impl FnOnce(&[Self]) -> Result<()>,
    ) -> Result<Vec<DatagramCounts>> {
        Self::allowing_loss(0, paths, scenario)
    }

    /// Like [`Self::during`], but does not wait for up to `max_lost` missing datagrams on each path.
    ///
    /// # Errors
    /// Fails if `scenario` fails.
    pub fn allowing_loss(
        max_lost: u64,
        paths: &[Path<'_>],
        scenario: impl FnOnce(&[Self]) -> Result<()>,
    ) -> Result<Vec<DatagramCounts>> {
        let pairs = paths.iter().map(|path| SocketPair::new(*path)).collect::<Result<Vec<_>>>()?;
        let flows: Vec<Self> = paths.iter().map(|_| Self::default()).collect();
        let stop = AtomicBool::new(false);
        let stop_receiving = AtomicBool::new(false);
        for pair in &pairs {
            setsockopt(&pair.receiver, sockopt::RcvBufForce, &RECEIVER_BYTES)?;
            pair.receiver.set_read_timeout(Some(INTERVAL * 10))?;
        }
        std::thread::scope(|scope| {
            let mut senders = Vec::new();
            for (pair, flow) in pairs.iter().zip(&flows) {
                senders.push(scope.spawn(|| flow.send(&pair.sender, &stop)));
                scope.spawn(|| flow.receive(&pair.receiver, &stop_receiving));
            }
            let outcome = scenario(&flows);
            stop.store(true, Ordering::Relaxed);
            for sender in senders {
                sender.join().ok();
            }
            // Ignore a timeout, because the counts report the missing datagrams.
            wait_for("the last datagrams", SOON, || {
                flows.iter().try_for_each(|flow| flow.check_drained(max_lost))
            })
            .ok();
            stop_receiving.store(true, Ordering::Relaxed);
            outcome
        })?;
        Ok(flows.iter().map(Self::outcome).collect())
    }

    fn send(&self, sender: &UdpSocket, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let number = self.sent.fetch_add(1, Ordering::Relaxed);
            // A send error, such as a briefly missing route, counts as a loss.
            sender.send(&number.to_be_bytes()).ok();
            let sent = self.sent.load(Ordering::Relaxed);
            let excess = sent.saturating_sub(self.reached.load(Ordering::Relaxed) + MAX_IN_FLIGHT);
            std::thread::sleep(INTERVAL + BACKOFF_STEP * u32::try_from(excess).unwrap_or(u32::MAX));
        }
    }

    fn receive(&self, receiver: &UdpSocket, stop: &AtomicBool) {
        let mut buffer = [0; 8];
        loop {
            match receiver.recv(&mut buffer) {
                Ok(_) => {
                    let number = u64::from_be_bytes(buffer);
                    let before = self.reached.fetch_max(number + 1, Ordering::Relaxed);
                    self.reordered.fetch_add((number < before).into(), Ordering::Relaxed);
                    self.received.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                }
                Err(_) => return,
            }
        }
    }

    fn check_drained(&self, max_lost: u64) -> Result<()> {
        let DatagramCounts { sent, lost, .. } = self.outcome();
        ensure!(self.reached.load(Ordering::Relaxed) == sent && lost <= max_lost);
        Ok(())
    }

    fn outcome(&self) -> DatagramCounts {
        let [sent, received, reordered] =
            [&self.sent, &self.received, &self.reordered].map(|n| n.load(Ordering::Relaxed));
        DatagramCounts { sent, lost: sent.saturating_sub(received), reordered }
    }
}
