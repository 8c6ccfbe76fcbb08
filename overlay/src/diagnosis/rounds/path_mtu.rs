//! Measures reachability and the path MTU between this host's probe endpoint (an emulated container) and
//! those of its peers. The caller passes in the current time and sends the packets.
//!
//! Each peer gets a small packet and one of the containers' full MTU, until both are answered. If only the
//! small one is answered, a search finds the largest size that passes, trying [`STEPS`] sizes at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use overlay_api::wire::mesh::ContainerPath;
use overlay_types::Family;

use super::frames::min_packet_length;

/// The maximum number of small packets sent to each peer.
const TRIES: u32 = 50;
/// How many full-size packets may be lost before smaller sizes are tried.
const FULL_TRIES: u32 = 3;
/// How many sizes are tried at a time.
const STEPS: u16 = 16;
/// The maximum number of concurrent searches. More would flood the network without adding information.
const SEARCHES: usize = 8;

#[derive(Debug, Default)]
struct PeerState {
    /// The time at which each unanswered packet size was last sent.
    waiting: BTreeMap<u16, Instant>,
    rtt_us: Option<u64>,
    tries: u32,
    full_tries: u32,
    /// The size of the largest packet that was answered, or 0 if none was.
    passed: u16,
    /// The smallest size above `passed` that was unanswered when the next round was due, or 0 if there is
    /// none.
    lost: u16,
}

/// The state of the measurement for one request.
#[derive(Debug)]
pub(crate) struct PathMtuProbe {
    full: u16,
    peers: BTreeMap<IpAddr, PeerState>,
}

impl PathMtuProbe {
    /// Creates a measurement for these remote endpoints. `mtu` is the containers' MTU.
    pub(crate) fn new(full: u16, remotes: impl IntoIterator<Item = IpAddr>) -> Self {
        let peers = remotes.into_iter().map(|remote| (remote, PeerState::default())).collect();
        Self { full, peers }
    }

    /// Returns the destination and size of each packet to send at `now`.
    pub(crate) fn send(&mut self, now: Instant) -> Vec<(IpAddr, u16)> {
        let full = self.full;
        let mut searches = 0;
        let mut due = Vec::new();
        for (remote, tally) in &mut self.peers {
            let longer = tally.waiting.range(tally.passed.saturating_add(1)..).next();
            tally.lost = longer.map_or(0, |(length, _)| *length);
            let mut lengths = Vec::new();
            if tally.passed == 0 && tally.tries < TRIES {
                tally.tries += 1;
                lengths.push(min_packet_length(Family::of(*remote)));
            }
            // The loss of a full-size packet means nothing until a small packet has been answered.
            let is_worth_it = tally.passed > 0 || tally.tries <= FULL_TRIES;
            if tally.passed < full && tally.full_tries < FULL_TRIES && is_worth_it {
                tally.full_tries += u32::from(tally.passed > 0);
                lengths.push(full);
            } else if !tally.is_complete(full) && tally.passed > 0 && searches < SEARCHES {
                searches += 1;
                lengths.extend(tally.search());
            }
            for length in lengths {
                tally.waiting.insert(length, now);
                due.push((*remote, length));
            }
        }
        due
    }

    /// Records a reply of `length` bytes from `remote`.
    pub(crate) fn received(&mut self, remote: IpAddr, length: u16, now: Instant) {
        let Some(tally) = self.peers.get_mut(&remote) else { return };
        let Some(sent) = tally.waiting.remove(&length) else { return };
        let rtt_us = u64::try_from((now - sent).as_micros()).unwrap_or(u64::MAX);
        tally.rtt_us.get_or_insert(rtt_us);
        tally.passed = tally.passed.max(length);
    }

    /// Records an ICMP "packet too big" error for a packet of `length` bytes. It counts as a reply, because
    /// containers get the same error and adapt. Larger packets may still be dropped silently before they
    /// reach that router.
    pub(crate) fn packet_too_big(&mut self, remote: IpAddr, length: u16) {
        if let Some(tally) = self.peers.get_mut(&remote).filter(|tally| tally.passed > 0) {
            tally.passed = tally.passed.max(length.min(self.full));
        }
    }

    /// Returns whether the result is final for every peer.
    pub(crate) fn is_complete(&self) -> bool {
        self.peers.values().all(|tally| tally.is_complete(self.full))
    }

    /// Returns the result for each remote endpoint.
    pub(crate) fn finish(self) -> BTreeMap<IpAddr, ContainerPath> {
        let full = self.full;
        let crossing = |tally: PeerState| ContainerPath {
            is_unfinished: tally.passed > 0 && !tally.is_complete(full),
            longest: tally.passed,
            rtt_us: tally.rtt_us,
            ..ContainerPath::default()
        };
        self.peers.into_iter().map(|(remote, tally)| (remote, crossing(tally))).collect()
    }
}

impl PeerState {
    fn is_complete(&self, full: u16) -> bool {
        self.passed >= full || (self.passed > 0 && self.lost == self.passed + 1)
    }

    /// Returns evenly spaced sizes between the largest that passed and the smallest that was lost.
    fn search(&self) -> Vec<u16> {
        let step = self.lost.saturating_sub(self.passed).div_ceil(STEPS + 1).max(1);
        (1..=STEPS)
            .map(|n| self.passed.saturating_add(step * n))
            .take_while(|length| *length < self.lost)
            .collect()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests")]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(172, 17, 6, 254));

    /// Simulates a path that passes packets of up to `limit` bytes. Returns the result and the number of
    /// rounds.
    fn run(full: u16, limit: u16) -> (ContainerPath, u32) {
        let mut crossings = PathMtuProbe::new(full, [PEER]);
        let start = Instant::now();
        let mut rounds = 0;
        while !crossings.is_complete() && rounds < 20 {
            let now = start + Duration::from_millis(100) * rounds;
            let due = crossings.send(now);
            if crossings.is_complete() {
                break;
            }
            for (remote, length) in due {
                if length <= limit {
                    crossings.received(remote, length, now + Duration::from_micros(300));
                }
            }
            rounds += 1;
        }
        (crossings.finish()[&PEER], rounds)
    }

    #[test]
    fn healthy_path_takes_one_round() {
        assert_eq!(
            run(1450, 1450),
            (ContainerPath { longest: 1450, rtt_us: Some(300), ..ContainerPath::default() }, 1)
        );
        assert_eq!(run(1450, 0), (ContainerPath::default(), 20));
    }

    #[test]
    fn packet_too_big_counts_as_a_reply() {
        let mut crossings = PathMtuProbe::new(1450, [PEER]);
        let now = Instant::now();
        crossings.send(now);
        crossings.packet_too_big(PEER, 1450);
        assert!(!crossings.is_complete());
        crossings.received(PEER, min_packet_length(Family::V4), now);
        crossings.packet_too_big(PEER, 1354);
        assert!(!crossings.is_complete(), "an error for a smaller packet must not end the search");
        crossings.packet_too_big(PEER, 1450);
        assert!(crossings.is_complete());
        assert_eq!(crossings.finish()[&PEER].longest, 1450);
    }

    proptest! {
        #[test]
        fn path_mtu_is_found_within_eight_rounds(full in 600u16..9000, less in 1u16..500) {
            let (crossing, rounds) = run(full, full - less);
            prop_assert_eq!(crossing.longest, full - less);
            prop_assert!(rounds <= 8, "{} rounds", rounds);
        }
    }
}
