//! Measures how long a path was interrupted, by sending UDP echo requests at a fixed rate and recording the
//! longest gap between replies.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use super::Path;
use super::udp::SocketPair;
use crate::wait::{TIMEOUT, wait_for};

/// A running stream of UDP echo requests and replies.
#[derive(Debug)]
pub struct Pulse {
    stop: AtomicBool,
    echoes: AtomicU64,
}

impl Pulse {
    /// The interval between two requests, which is also the resolution of the measurement.
    pub const INTERVAL: Duration = Duration::from_millis(10);

    /// Returns the number of replies so far.
    pub fn echoes(&self) -> u64 {
        self.echoes.load(Ordering::Relaxed)
    }

    /// Waits until `more` further echoes have come back.
    ///
    /// # Errors
    /// Fails if they do not arrive within `limit`.
    pub fn wait_more(&self, more: u64, limit: Duration) -> Result<()> {
        let goal = self.echoes() + more;
        wait_for("echoes", limit, || {
            let now = self.echoes();
            ensure!(now >= goal, "{now} of {goal}");
            Ok(())
        })
    }

    /// Runs `scenario` while sending echo requests. Returns the longest time without a reply, including the
    /// time after the last one.
    ///
    /// # Errors
    /// Fails if `scenario` fails, or no reply arrives at all.
    pub fn during(path: Path<'_>, scenario: impl FnOnce(&Self) -> Result<()>) -> Result<Duration> {
        let pair = SocketPair::new(path)?;
        let pulse = Self { stop: AtomicBool::new(false), echoes: AtomicU64::new(0) };
        for socket in [&pair.sender, &pair.receiver] {
            socket.set_read_timeout(Some(Self::INTERVAL))?;
        }
        std::thread::scope(|scope| {
            scope.spawn(|| pulse.run_server(&pair.receiver));
            let client = scope.spawn(|| pulse.run_client(&pair.sender));
            let outcome = pulse.wait_more(1, TIMEOUT).and_then(|()| scenario(&pulse));
            pulse.stop.store(true, Ordering::Relaxed);
            let gap = client.join().map_err(|_| anyhow!("the echo client panicked"))?;
            outcome.map(|()| gap)
        })
    }

    fn run_server(&self, socket: &UdpSocket) {
        let mut buffer = [0_u8; 16];
        while !self.stop.load(Ordering::Relaxed) {
            if let Ok((got, from)) = socket.recv_from(&mut buffer) {
                socket.send_to(&buffer[..got], from).ok();
            }
        }
    }

    /// Sends requests at a fixed rate, and returns the longest gap between replies. A send error, such as a
    /// briefly missing route, counts as a loss.
    fn run_client(&self, socket: &UdpSocket) -> Duration {
        let mut buffer = [0_u8; 16];
        let mut last = None::<Instant>;
        let mut longest = Duration::ZERO;
        let mut next = Instant::now();
        for n in 0_u64.. {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            socket.send(&n.to_be_bytes()).ok();
            next += Self::INTERVAL;
            while let Some(left) = next.checked_duration_since(Instant::now()).filter(|l| !l.is_zero()) {
                socket.set_read_timeout(Some(left)).ok();
                if socket.recv(&mut buffer).is_ok() {
                    let now = Instant::now();
                    longest = longest.max(last.map_or(Duration::ZERO, |last| now - last));
                    last = Some(now);
                    self.echoes.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        longest.max(last.map_or(Duration::ZERO, |last| last.elapsed()))
    }
}
