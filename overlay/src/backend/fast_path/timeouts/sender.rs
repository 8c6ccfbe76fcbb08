//! Summarizes what the eBPF programs have seen of the packets from one end of a TCP connection.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_datapath::kernel::fast_path::TcpFlows;

/// How long after a packet on the slow path further packets may take the fast path, which records nothing.
const UNSEEN_PERIOD: Duration = Duration::from_secs(1);
/// Identical segments that are closer together may be duplicate ACKs, which need no response.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// TCP retransmits at least every 120 s, and its timer may be an eighth late. Keepalives can be rarer, and
/// would then not keep an entry with a short timeout alive.
const MAX_REPEAT_INTERVAL: Duration = Duration::from_secs(135);

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sender {
    /// The time since its last packet on the slow path.
    pub(super) quiet_for: Duration,
    /// If its last two samples were the same segment, the time since the first of them.
    pub(super) repeating_for: Option<Duration>,
    /// The time since its last RST, if it has sent one.
    pub(super) since_reset: Option<Duration>,
    /// Whether its packets may have bypassed conntrack.
    pub(super) was_cached: bool,
    pub(super) has_closed: bool,
}

impl Sender {
    /// Returns whether this end has retransmitted a segment or repeated a probe, without any response.
    pub(super) fn is_ignored_by(self, peer: Option<Self>) -> bool {
        let Some(repeating_for) = self.repeating_for else { return false };
        peer.is_none_or(|peer| peer.quiet_for > repeating_for + UNSEEN_PERIOD)
    }

    /// Returns whether this end's response to the peer's last packet could take the fast path.
    pub(super) fn may_have_answered_unseen(self, peer: Self) -> bool {
        self.was_cached && !self.has_closed && self.quiet_for <= peer.quiet_for + UNSEEN_PERIOD
    }

    /// Returns whether this end's last packet was a RST.
    pub(super) fn has_aborted(self) -> bool {
        self.since_reset == Some(self.quiet_for)
    }

    /// Combines two flow entries, whose packets differ in their TTL, traffic class or ingress device.
    fn merge(self, other: Self) -> Self {
        Self {
            quiet_for: self.quiet_for.min(other.quiet_for),
            repeating_for: self.repeating_for.into_iter().chain(other.repeating_for).min(),
            since_reset: self.since_reset.into_iter().chain(other.since_reset).min(),
            was_cached: self.was_cached || other.was_cached,
            has_closed: self.has_closed || other.has_closed,
        }
    }
}

/// Returns the sender of the packets with this source and destination, by which `flows` must be sorted.
pub(super) fn find(flows: &TcpFlows, direction: [SocketAddr; 2]) -> Option<Sender> {
    let since = |time| flows.jiffy * flows.now.wrapping_sub(time);
    let first = flows.histories.partition_point(|(other, _)| *other < direction);
    let histories = flows.histories[first..].iter().take_while(|(other, _)| *other == direction);

    let senders = histories.map(|(_, history)| {
        let was_cached = history.was_cached != 0;
        let interval = flows.jiffy * history.repeat_interval;
        // Packets that the host has never forwarded may be spoofed, and must not shorten a timeout.
        let is_repeating = was_cached && (MIN_REPEAT_INTERVAL..=MAX_REPEAT_INTERVAL).contains(&interval);
        Sender {
            quiet_for: since(history.seen_at),
            repeating_for: is_repeating.then_some(since(history.sampled_at) + interval),
            since_reset: (history.reset_at != 0).then_some(since(history.reset_at)),
            was_cached,
            has_closed: history.has_closed != 0,
        }
    });
    senders.reduce(Sender::merge)
}
