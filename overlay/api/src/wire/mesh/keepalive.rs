//! The keepalive intervals: how long the path between two hosts may be idle before overlayd sends a
//! keepalive, which holds stateful firewalls open. All hosts and `cli` must use the same values.

use std::time::Duration;

/// The keepalive interval of the `ipip` backend. Linux conntrack expires an idle flow without ports after 600
/// s.
pub const IPIP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum time in seconds until keepalives confirm that an idle path is open, allowing for a lost
/// packet.
pub const MAX_CONFIRMATION_S: u64 = 6 * IPIP_KEEPALIVE_INTERVAL.as_secs();

/// The `PersistentKeepaliveInterval` that gives overlayd's shortest keepalive interval.
pub const SHORTEST_INTERVAL_S: u16 = 3;

/// Returns overlayd's keepalive interval for this `PersistentKeepaliveInterval`, or `None` if that is 0.
///
/// WireGuard sends its own keepalives after `interval_s`, and 10 s after a reply. The result is chosen to
/// elapse before then, because such a packet would open the firewall just before the peer tests it.
pub fn wireguard_keepalive_interval(interval_s: u16) -> Option<Duration> {
    (interval_s > 0).then(|| Duration::from_secs(u64::from(interval_s.clamp(SHORTEST_INTERVAL_S, 8) - 1)))
}
