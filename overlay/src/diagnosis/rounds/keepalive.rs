//! When keepalives are due, and what they have shown. The caller passes the time.
//!
//! With IP in IP and WireGuard, a firewall takes all packets between two hosts for one flow, and probes from both sides open it for each
//! other. So two hosts take turns: each sends a keepalive after a turn of silence, and the other only answers. That holds a stateful
//! firewall open. The path is never idle for longer, so an answer also shows that the sender's containers can begin at any time.
//!
//! An answer shows nothing if other packets have passed during the turn.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_api::wire::mesh::{Probe, ProbeTarget};

/// The number of the request in the echoes that are keepalives.
pub(crate) const ID: u64 = 0;
/// How often the caller asks what is due, and passes the tunnel's counters.
pub(crate) const STEP: Duration = Duration::from_millis(500);
/// The counters show the peer's keepalive a step late, which shortens the silence after it.
const SLACK: Duration = Duration::from_millis(750);
/// How long after the peer's keepalive was due this host sends another of its own.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a path counts as closed without another loss. One that is always busy is never tested again.
const CLOSED_TTL: Duration = Duration::from_secs(600);
/// The length of a keepalive of WireGuard itself. Those go on when the path is idle, so they are no traffic.
const EMPTY_PACKET_BYTES: u64 = 32;

#[derive(Debug)]
pub(crate) struct Keepalives {
    /// How long after a peer's keepalive this host sends its own.
    turn: Duration,
    /// By the bases of their subnets.
    peers: BTreeMap<IpAddr, Peer>,
}

#[derive(Debug)]
struct Peer {
    target: ProbeTarget,
    due: Instant,
    /// The last keepalive to it.
    sent: Option<Attempt>,
    /// When an echo last came from it.
    heard: Option<Instant>,
    /// When a packet last went to it or came from it, as far as this host knows.
    busy: Instant,
    /// What the tunnel has sent to it, and received.
    bytes: Option<[u64; 2]>,
    verdict: Verdict,
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    at: Instant,
    /// How long the path was silent before.
    silence: Duration,
    /// The peer's last echo before.
    heard: Option<Instant>,
}

/// What the keepalives to one peer have shown. `proofs` counts the answers after a whole turn of silence, since the last loss.
#[derive(Debug, Clone, Copy)]
enum Verdict {
    Untested,
    /// It outlasts one answer without a silence, so that a round of probes does not undo it.
    Open {
        is_fresh: bool,
    },
    /// One keepalive was lost after a silence. The peer or the network may have been down.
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
    /// After a loss one proof is too little: a packet of the peer may have opened its firewall, and been lost at this host's.
    fn answered(self, is_proof: bool, now: Instant) -> Self {
        let more = u8::from(is_proof);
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
                Self::InDoubt { lost, answers: answers + 1, proofs: proofs + more }
            }
            Self::Closed { lost, proofs } if now.duration_since(lost) < CLOSED_TTL => {
                Self::Closed { lost, proofs: proofs + more }
            }
            _ => Self::Untested,
        }
    }

    /// A keepalive was lost after a silence.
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

    /// Keepalives of two hosts that are closer than this have crossed, and no firewall forgets a flow so soon.
    fn collision_window(&self) -> Duration {
        (self.turn / 2).min(Duration::from_secs(3))
    }

    /// Forgets all other peers, and what it has seen of those whose address has changed.
    pub(crate) fn set_peers(&mut self, targets: &[ProbeTarget], now: Instant) {
        let mut known = std::mem::take(&mut self.peers);
        for target in targets.iter().filter(|target| target.skip.is_none()) {
            let base = target.subnet.base();
            let peer = known.remove(&base).filter(|peer| peer.target == *target).unwrap_or_else(|| Peer {
                target: target.clone(),
                due: now,
                sent: None,
                heard: None,
                busy: now,
                bytes: None,
                verdict: Verdict::Untested,
            });
            self.peers.insert(base, peer);
        }
    }

    /// Takes the tunnel's counters of the bytes to and from a peer. IP in IP has none, so there only echoes count as traffic.
    pub(crate) fn count(&mut self, peer: IpAddr, bytes: [u64; 2], now: Instant) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        let before = peer.bytes.replace(bytes).unwrap_or(bytes);
        if before.into_iter().zip(bytes).any(|(before, after)| before.abs_diff(after) > EMPTY_PACKET_BYTES) {
            peer.busy = now;
        }
    }

    /// The peers that get a keepalive now.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<ProbeTarget> {
        let mut due = Vec::new();
        for peer in self.peers.values_mut().filter(|peer| peer.due <= now) {
            peer.sent = Some(Attempt { at: now, silence: now.duration_since(peer.busy), heard: peer.heard });
            (peer.due, peer.busy) = (now + self.turn + RETRY_DELAY, now);
            due.push(peer.target.clone());
        }
        due
    }

    /// Takes the results of the keepalives that were due.
    pub(crate) fn finish(&mut self, results: &[Probe], now: Instant) {
        let collision_window = self.collision_window();
        for result in results {
            let Some(peer) = self.peers.get_mut(&result.subnet.base()) else { continue };
            let Some(attempt) = peer.sent else { continue };
            if result.received > 0 {
                peer.verdict = peer.verdict.answered(attempt.silence + SLACK >= self.turn, now);
            } else if !super::round::was_sent(result) {
                // A peer is known before its route is there.
                peer.due = now;
            } else if attempt.silence >= collision_window {
                peer.verdict = peer.verdict.lost(attempt);
            } else if matches!(peer.verdict, Verdict::Open { .. }) {
                peer.verdict = Verdict::Untested;
            }
        }
    }

    /// An echo of the request `id` came to this host, which has the address `own`.
    pub(crate) fn heard(&mut self, id: u64, from: IpAddr, own: IpAddr, now: Instant) {
        let collision_window = self.collision_window();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        (peer.busy, peer.heard) = (now, Some(now));
        if id == ID {
            // Or both would send at the same moment for ever.
            let goes_first =
                own < from && peer.sent.is_some_and(|sent| now.duration_since(sent.at) < collision_window);
            peer.due = now + if goes_first { self.turn / 2 } else { self.turn };
        }
    }

    /// Whether this host can begin to send to the peer after a silence, as far as that was seen.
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
