//! Finds the peers that do not answer this host's WireGuard handshakes. This module performs no I/O.
//!
//! WireGuard does not report failed handshakes, but its byte counters reveal them. Without a session, a
//! device sends a peer nothing but a handshake initiation every 5 s, and only while it has packets for that
//! peer. The time of the last handshake is not used, because it is wrong after the clock has been set.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_types::Subnet;

/// The growth of the counter after one, two or three handshake initiations. Data messages and keepalives are
/// padded to multiples of 16 bytes, so they never add up to these numbers.
const INITIATION_BYTES: [u64; 3] = [148, 2 * 148, 3 * 148];
/// A peer counts as idle again once the device has not retried the handshake for this long.
const IDLE_AFTER: Duration = Duration::from_secs(15);

/// Tracks the handshakes of one device.
#[derive(Debug, Default)]
pub(crate) struct HandshakeTracker(BTreeMap<Subnet, PeerActivity>);

#[derive(Debug, Clone, Copy, Default)]
struct PeerActivity {
    sent_bytes: u64,
    received_bytes: u64,
    /// When the first and the latest unanswered initiation were noticed.
    unanswered: Option<(Instant, Instant)>,
}

impl HandshakeTracker {
    /// Records the total bytes sent to and received from each peer, and forgets all other peers.
    pub(crate) fn record(&mut self, bytes: impl IntoIterator<Item = (Subnet, [u64; 2])>, now: Instant) {
        let activity = |(subnet, [sent_bytes, received_bytes]): (Subnet, [u64; 2])| {
            let before = self.0.get(&subnet).copied().unwrap_or_default();
            let unanswered = match sent_bytes.checked_sub(before.sent_bytes) {
                _ if received_bytes != before.received_bytes => None,
                Some(growth) if INITIATION_BYTES.contains(&growth) => {
                    Some((before.unanswered.map_or(now, |(first, _)| first), now))
                }
                Some(_) => before.unanswered.filter(|(_, latest)| now - *latest < IDLE_AFTER),
                // The counters have restarted, because the peer has a new key or the device is new.
                None => None,
            };
            (subnet, PeerActivity { sent_bytes, received_bytes, unanswered })
        };
        self.0 = bytes.into_iter().map(activity).collect();
    }

    /// Returns the peers that have not answered a handshake, each with the time since the first attempt.
    pub(crate) fn unanswered(&self, now: Instant) -> impl Iterator<Item = (Subnet, Duration)> {
        self.0.iter().filter_map(move |(subnet, peer)| Some((*subnet, now - peer.unanswered?.0)))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an `Instant` cannot be created without the clock")]
mod tests {
    use super::*;

    #[test]
    fn only_initiations_without_a_response_count_as_unanswered() {
        let peer = Subnet::host(std::net::Ipv4Addr::new(172, 17, 1, 0));
        for (what, readings, expected_s) in [
            ("an idle peer", &[[900, 700], [900, 700], [900, 700]][..], None),
            ("keepalives", &[[900, 700], [932, 700], [964, 700]], None),
            ("one-way data", &[[900, 700], [1492, 700], [2084, 700]], None),
            ("a successful handshake", &[[900, 700], [1048, 792], [1048, 792]], None),
            ("a new device", &[[148, 0], [296, 0], [444, 0]], Some(10)),
            ("an expired session", &[[900, 700], [1048, 700], [1048, 700], [1344, 700]], Some(10)),
            ("a late response", &[[148, 0], [296, 0], [444, 92]], None),
            ("a new key", &[[148, 0], [296, 0], [0, 0]], None),
            ("a device that has given up", &[[148, 0]; 4], None),
        ] {
            let mut tracker = HandshakeTracker::default();
            let mut now = Instant::now();
            for bytes in readings {
                now += Duration::from_secs(5);
                tracker.record([(peer, *bytes)], now);
            }
            assert_eq!(tracker.unanswered(now).next().map(|(_, time)| time.as_secs()), expected_s, "{what}");
        }
    }
}
