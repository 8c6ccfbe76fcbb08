//! How long a path is silent before a host sends a keepalive. All hosts and `cli` must agree on it.

use std::time::Duration;

/// Linux forgets an idle flow without ports after 600 s.
pub const IPIP_TURN: Duration = Duration::from_secs(15);

/// How long a silent path takes at most to be shown open, also after a loss.
pub const UNTIL_SEEN_S: u64 = 6 * IPIP_TURN.as_secs();

/// The `PersistentKeepaliveInterval` that gives the shortest turn.
pub const SHORTEST_INTERVAL_S: u16 = 3;

/// The turn with this `PersistentKeepaliveInterval`; `None` for 0.
///
/// It ends before WireGuard sends a packet by itself, which would open the firewall just before the peer tests it: after the interval, and
/// 10 s after an answer.
pub fn wireguard_turn(interval_s: u16) -> Option<Duration> {
    (interval_s > 0).then(|| Duration::from_secs(u64::from(interval_s.clamp(SHORTEST_INTERVAL_S, 8) - 1)))
}
