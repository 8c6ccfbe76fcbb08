//! Polls the WireGuard devices for [unanswered handshakes](crate::diagnosis::rounds::handshakes). It sends no
//! packets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_api::wire::mesh::node_report::{HANDSHAKE_TIMEOUT, HandshakeReport};
use overlay_types::Subnet;
use tokio::sync::watch::Sender;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Prober;
use super::encryption::Sessions;
use crate::diagnosis::rounds::handshakes::HandshakeTracker;

/// The polling interval grows with the number of peers, because each poll reads all of them.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(4);
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of peers in a report.
const MAX_REPORTED_PEERS: usize = 256;

/// The result of the latest poll.
#[derive(Debug, Default)]
pub(crate) struct HandshakeStatus {
    /// The time since the first poll.
    uptime: Duration,
    /// How long each host has not answered, by the subnet of its lease.
    unanswered: BTreeMap<Subnet, Duration>,
}

impl HandshakeStatus {
    /// Returns whether a handshake has stayed unanswered from one poll to the next.
    pub(crate) fn has_unanswered(&self) -> bool {
        self.unanswered.values().any(|time| !time.is_zero())
    }

    pub(crate) fn report(&self) -> HandshakeReport {
        let failing = self.unanswered.iter().filter(|(_, time)| **time >= HANDSHAKE_TIMEOUT);
        HandshakeReport {
            failing: failing.map(|(host, _)| *host).take(MAX_REPORTED_PEERS).collect(),
            is_starting: self.uptime < HANDSHAKE_TIMEOUT,
        }
    }
}

/// Publishes the status of the handshakes until the task is aborted, if the backend encrypts.
pub(crate) async fn watch_handshakes(probers: Vec<Arc<Prober>>, status: Sender<HandshakeStatus>) {
    if !probers.iter().any(|prober| prober.me.is_encrypted) {
        return;
    }
    let started = Instant::now();
    let mut trackers: Vec<_> = probers.iter().map(|_| HandshakeTracker::default()).collect();
    loop {
        let mut unanswered = BTreeMap::new();
        let mut interval = Duration::ZERO;
        for (prober, tracker) in probers.iter().zip(&mut trackers) {
            let me = prober.me.clone();
            let sessions = spawn_blocking(move || Sessions::read(&me)).await.unwrap_or_default();
            let now = Instant::now();
            tracker.record(sessions.bytes(), now);
            let times: BTreeMap<_, _> = tracker.unanswered(now).collect();
            for target in prober.targets() {
                interval += INTERVAL_PER_PEER;
                if let Some(&time) = times.get(&target.subnet) {
                    let longest = unanswered.entry(target.host).or_insert(time);
                    *longest = time.max(*longest);
                }
            }
        }
        status.send_replace(HandshakeStatus { uptime: started.elapsed(), unanswered });
        sleep(interval.clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}
