//! Schedules keepalives between hosts, and infers from their replies whether a stateful firewall blocks an
//! idle path. The caller passes in the current time and sends the packets.
//!
//! With IP-in-IP and WireGuard, a firewall sees all packets between two hosts as one flow, so probes from
//! either side open it for the other. The two hosts therefore take turns: after an idle period (a *turn*),
//! one sends a keepalive and the other only replies. This holds a stateful firewall open. The path is never
//! idle for longer than a turn, so a reply also proves that the sender's containers can open a connection at
//! any time.
//!
//! A reply proves nothing if other packets have passed during the turn.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_api::wire::mesh::{Probe, ProbeTarget};

/// The request ID that marks an echo as a keepalive.
pub(crate) const ID: u64 = 0;
/// How often the caller polls for due keepalives and passes in the tunnel's counters.
pub(crate) const STEP: Duration = Duration::from_millis(500);
/// The tolerance for the idle time. The counters show the peer's keepalive one step late, which shortens the
/// measured idle time.
const SLACK: Duration = Duration::from_millis(750);
/// How long after the peer's keepalive was due this host sends another of its own.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a path is considered closed without a further loss. The verdict must expire, because a path that
/// is always busy is never retested.
const CLOSED_TTL: Duration = Duration::from_secs(600);
/// The size of WireGuard's own keepalive packets. They continue on an idle path, so they do not count as
/// traffic.
const EMPTY_PACKET_BYTES: u64 = 32;

#[derive(Debug)]
pub(crate) struct Keepalives {
    /// How long after a peer's keepalive this host sends its own.
    turn: Duration,
    /// The peers, keyed by the base addresses of their subnets.
    peers: BTreeMap<IpAddr, Peer>,
}

#[derive(Debug)]
struct Peer {
    target: ProbeTarget,
    due: Instant,
    /// The last keepalive sent to the peer.
    sent: Option<Attempt>,
    /// The time of the last echo request from the peer.
    heard: Option<Instant>,
    /// The time of the last known packet to or from the peer.
    last_traffic: Instant,
    /// The tunnel's counters of bytes sent to and received from the peer.
    bytes: Option<[u64; 2]>,
    verdict: Verdict,
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    at: Instant,
    /// How long the path was idle before this keepalive.
    idle_time: Duration,
    /// The time of the peer's last echo request before this keepalive.
    heard: Option<Instant>,
}

/// The state of the idle path to one peer. `proofs` counts the replies since the last loss that followed a
/// full idle turn.
#[derive(Debug, Clone, Copy)]
enum Verdict {
    Untested,
    /// The path is open. This state survives one reply on a path that was not idle, so that a round of probes
    /// does not reset it.
    Open {
        is_fresh: bool,
    },
    /// One keepalive was lost on an idle path. The peer or the network may just have been down.
    InDoubt {
        lost: Instant,
        answers: u8,
        proofs: u8,
    },
    Closed {
        lost: Instant,
        proofs: u8,
    },
}

impl Verdict {
    /// Returns the state after a reply. After a loss, two proofs are required: a packet from the peer may
    /// have opened the peer's firewall and then been dropped, unnoticed, by this host's.
    fn answered(self, is_proof: bool, now: Instant) -> Self {
        let new_proofs = u8::from(is_proof);
        match self {
            Self::InDoubt { proofs: 1, .. }
            | Self::Closed { proofs: 1, .. }
            | Self::Untested
            | Self::Open { .. }
                if is_proof =>
            {
                Self::Open { is_fresh: true }
            }
            Self::Open { is_fresh: true } => Self::Open { is_fresh: false },
            Self::InDoubt { lost, answers: answers @ ..2, proofs } => {
                Self::InDoubt { lost, answers: answers + 1, proofs: proofs + new_proofs }
            }
            Self::Closed { lost, proofs } if now.duration_since(lost) < CLOSED_TTL => {
                Self::Closed { lost, proofs: proofs + new_proofs }
            }
            _ => Self::Untested,
        }
    }

    /// Returns the state after a keepalive was lost on an idle path.
    fn lost(self, attempt: Attempt) -> Self {
        let closed = Self::Closed { lost: attempt.at, proofs: 0 };
        match self {
            Self::Closed { .. } => closed,
            Self::InDoubt { lost, .. } if attempt.heard > Some(lost) => closed,
            _ => Self::InDoubt { lost: attempt.at, answers: 0, proofs: 0 },
        }
    }
}

impl Keepalives {
    pub(crate) fn new(turn: Duration) -> Self {
        Self { turn, peers: BTreeMap::new() }
    }

    /// Returns the time within which the keepalives of two hosts count as simultaneous. No firewall expires a
    /// flow this quickly.
    fn collision_window(&self) -> Duration {
        (self.turn / 2).min(Duration::from_secs(3))
    }

    /// Replaces the set of peers, and resets the state of any peer whose address has changed.
    pub(crate) fn set_peers(&mut self, targets: &[ProbeTarget], now: Instant) {
        let mut known = std::mem::take(&mut self.peers);
        for target in targets.iter().filter(|target| target.skip.is_none()) {
            let base = target.subnet.base();
            let peer = known.remove(&base).filter(|peer| peer.target == *target).unwrap_or_else(|| Peer {
                target: target.clone(),
                due: now,
                sent: None,
                heard: None,
                last_traffic: now,
                bytes: None,
                verdict: Verdict::Untested,
            });
            self.peers.insert(base, peer);
        }
    }

    /// Records the tunnel's byte counters for a peer. IP-in-IP has no such counters, so there only echoes
    /// count as traffic.
    pub(crate) fn record_bytes(&mut self, peer: IpAddr, bytes: [u64; 2], now: Instant) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        let before = peer.bytes.replace(bytes).unwrap_or(bytes);
        if before.into_iter().zip(bytes).any(|(before, after)| before.abs_diff(after) > EMPTY_PACKET_BYTES) {
            peer.last_traffic = now;
        }
    }

    /// Returns the peers whose keepalive is due, and records it as sent.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<ProbeTarget> {
        let mut due = Vec::new();
        for peer in self.peers.values_mut().filter(|peer| peer.due <= now) {
            peer.sent = Some(Attempt {
                at: now,
                idle_time: now.duration_since(peer.last_traffic),
                heard: peer.heard,
            });
            peer.due = now + self.turn + RETRY_DELAY;
            peer.last_traffic = now;
            due.push(peer.target.clone());
        }
        due
    }

    /// Records the results of the keepalives that were sent.
    pub(crate) fn finish(&mut self, results: &[Probe], now: Instant) {
        let collision_window = self.collision_window();
        for result in results {
            let Some(peer) = self.peers.get_mut(&result.subnet.base()) else { continue };
            let Some(attempt) = peer.sent else { continue };
            if result.received > 0 {
                peer.verdict = peer.verdict.answered(attempt.idle_time + SLACK >= self.turn, now);
            } else if !super::round::was_sent(result) {
                // Retry at once: a peer can be known before its route is installed.
                peer.due = now;
            } else if attempt.idle_time >= collision_window {
                peer.verdict = peer.verdict.lost(attempt);
            } else if matches!(peer.verdict, Verdict::Open { .. }) {
                peer.verdict = Verdict::Untested;
            }
        }
    }

    /// Records an incoming echo of the request `id`. `own` is this host's address.
    pub(crate) fn record_echo(&mut self, id: u64, from: IpAddr, own: IpAddr, now: Instant) {
        let collision_window = self.collision_window();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.last_traffic = now;
        peer.heard = Some(now);
        if id == ID {
            // After a collision the lower address goes first. Otherwise both hosts would keep sending
            // simultaneously.
            let goes_first =
                own < from && peer.sent.is_some_and(|sent| now.duration_since(sent.at) < collision_window);
            peer.due = now + if goes_first { self.turn / 2 } else { self.turn };
        }
    }

    /// Returns whether this host can initiate traffic to the peer on an idle path, or `None` if that is
    /// unknown.
    pub(crate) fn is_open(&self, peer: IpAddr) -> Option<bool> {
        match self.peers.get(&peer)?.verdict {
            Verdict::Open { .. } => Some(true),
            Verdict::Closed { .. } => Some(false),
            Verdict::Untested | Verdict::InDoubt { .. } => None,
        }
    }
}

#[cfg(test)]
#[path = "keepalive_tests.rs"]
mod tests;
