//! Measures reachability and the path MTU between this host's probe endpoint (an emulated container) and
//! those of its peers. The caller passes in the current time and sends the packets.
//!
//! Each peer gets a small packet and one of the containers' full MTU, until both are answered. If only the
//! small one is answered, a search finds the largest size that passes, trying [`STEPS`] sizes at a time.
//! A size counts as lost only once its reply is overdue, which the small packet's round-trip time determines.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_api::wire::mesh::ContainerPath;
use overlay_types::Family;

use super::frames::min_packet_length;

/// The maximum number of small packets sent to each peer.
const MAX_ATTEMPTS: u16 = 50;
/// How many full-size packets may be lost before smaller sizes are tried.
const FULL_SIZE_ATTEMPTS: u16 = 3;
/// How many sizes are tried at a time.
const STEPS: u16 = 16;
/// The maximum number of concurrent searches. More would flood the network without adding information.
const MAX_SEARCHES: usize = 8;
/// How much longer than the small packet a large one may take, because of queues and its own length.
const JITTER: Duration = Duration::from_millis(70);

#[derive(Debug, Default)]
struct PeerState {
    /// The time at which each small packet was sent. Their sizes differ, so that a reply shows which one it
    /// answers.
    small: BTreeMap<u16, Instant>,
    /// The time at which each unanswered larger size was last sent.
    waiting: BTreeMap<u16, Instant>,
    rtt: Option<Duration>,
    /// The time at which the search sent its latest sizes.
    searched_at: Option<Instant>,
    tries: u16,
    full_tries: u16,
    /// The size of the largest packet that was answered, or 0 if none was.
    passed: u16,
    /// The smallest size above `passed` that was unanswered when the next round was due, or 0 if there is
    /// none.
    lost: u16,
}

/// The state of the measurement for one request.
#[derive(Debug)]
pub(crate) struct PathMtuProbe {
    mtu: u16,
    peers: BTreeMap<IpAddr, PeerState>,
}

impl PathMtuProbe {
    /// Creates a measurement for these remote endpoints. `mtu` is the containers' MTU.
    pub(crate) fn new(mtu: u16, remotes: impl IntoIterator<Item = IpAddr>) -> Self {
        let peers = remotes.into_iter().map(|remote| (remote, PeerState::default())).collect();
        Self { mtu, peers }
    }

    /// Returns the destination and size of each packet to send at `now`.
    pub(crate) fn send(&mut self, now: Instant) -> Vec<(IpAddr, u16)> {
        let mtu = self.mtu;
        let mut searches = 0;
        let mut due = Vec::new();
        for (remote, peer) in &mut self.peers {
            if peer.searched_at.is_some_and(|sent| now < sent + peer.rtt.unwrap_or_default() + JITTER) {
                continue;
            }

            let longer = peer.waiting.range(peer.passed.saturating_add(1)..).next();
            peer.lost = longer.map_or(0, |(length, _)| *length);
            let mut lengths = Vec::new();
            if peer.passed == 0 && peer.tries < MAX_ATTEMPTS {
                let length = (min_packet_length(Family::of(*remote)) + peer.tries).min(mtu);
                peer.tries += 1;
                peer.small.insert(length, now);
                due.push((*remote, length));
            }
            // The loss of a full-size packet means nothing until a small packet has been answered.
            let should_try_full_size = peer.passed > 0 || peer.tries <= FULL_SIZE_ATTEMPTS;
            if peer.passed < mtu && peer.full_tries < FULL_SIZE_ATTEMPTS && should_try_full_size {
                peer.full_tries += u16::from(peer.passed > 0);
                lengths.push(mtu);
            } else if !peer.is_complete(mtu) && peer.passed > 0 && searches < MAX_SEARCHES {
                searches += 1;
                peer.searched_at = Some(now);
                lengths.extend(peer.search());
            }
            for length in lengths {
                peer.waiting.insert(length, now);
                due.push((*remote, length));
            }
        }
        due
    }

    /// Records a reply of `length` bytes from `remote`.
    pub(crate) fn received(&mut self, remote: IpAddr, length: u16, now: Instant) {
        let Some(peer) = self.peers.get_mut(&remote) else { return };
        let Some(sent) = peer.small.remove(&length).or_else(|| peer.waiting.remove(&length)) else { return };
        peer.rtt.get_or_insert(now - sent);
        peer.passed = peer.passed.max(length);
    }

    /// Records an ICMP "packet too big" error for a packet of `length` bytes. It counts as a reply, because
    /// containers get the same error and adapt. Larger packets may still be dropped silently before they
    /// reach that router.
    pub(crate) fn packet_too_big(&mut self, remote: IpAddr, length: u16) {
        if let Some(peer) = self.peers.get_mut(&remote).filter(|peer| peer.passed > 0) {
            peer.passed = peer.passed.max(length.min(self.mtu));
        }
    }

    /// Returns whether the result is final for every peer.
    pub(crate) fn is_complete(&self) -> bool {
        self.peers.values().all(|peer| peer.is_complete(self.mtu))
    }

    /// Returns whether a search has begun and is not finished.
    pub(crate) fn is_searching(&self) -> bool {
        self.peers.values().any(|peer| peer.searched_at.is_some() && !peer.is_complete(self.mtu))
    }

    /// Returns the result for each remote endpoint.
    pub(crate) fn finish(self) -> BTreeMap<IpAddr, ContainerPath> {
        let mtu = self.mtu;
        let path = |peer: PeerState| ContainerPath {
            is_unfinished: peer.passed > 0 && !peer.is_complete(mtu),
            longest: peer.passed,
            rtt_us: peer.rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
            ..ContainerPath::default()
        };
        self.peers.into_iter().map(|(remote, peer)| (remote, path(peer))).collect()
    }
}

impl PeerState {
    fn is_complete(&self, mtu: u16) -> bool {
        self.passed >= mtu || (self.passed > 0 && self.lost == self.passed + 1)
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
    use proptest::prelude::*;

    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(172, 17, 6, 254));

    /// Simulates a path that passes packets of up to `limit` bytes. Returns the result and the number of
    /// rounds.
    fn run(mtu: u16, limit: u16) -> (ContainerPath, u32) {
        run_with_delay(mtu, limit, Duration::from_micros(300))
    }

    fn run_with_delay(mtu: u16, limit: u16, rtt: Duration) -> (ContainerPath, u32) {
        let mut probe = PathMtuProbe::new(mtu, [PEER]);
        let mut replies = Vec::new();
        let start = Instant::now();
        let mut rounds = 0;
        while !probe.is_complete() && rounds < 20 {
            let now = start + Duration::from_millis(100) * rounds;
            let due = probe.send(now);
            if probe.is_complete() {
                break;
            }
            replies.extend(
                due.iter().filter(|(_, length)| *length <= limit).map(|(_, length)| (now + rtt, *length)),
            );
            for (at, length) in replies.extract_if(.., |(at, _)| *at < now + Duration::from_millis(100)) {
                probe.received(PEER, length, at);
            }
            rounds += 1;
        }
        (probe.finish()[&PEER], rounds)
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
        let mut probe = PathMtuProbe::new(1450, [PEER]);
        let now = Instant::now();
        probe.send(now);
        probe.packet_too_big(PEER, 1450);
        assert!(!probe.is_complete());
        probe.received(PEER, min_packet_length(Family::V4), now);
        probe.packet_too_big(PEER, 1354);
        assert!(!probe.is_complete(), "an error for a smaller packet must not end the search");
        probe.packet_too_big(PEER, 1450);
        assert!(probe.is_complete());
        assert_eq!(probe.finish()[&PEER].longest, 1450);
    }

    proptest! {
        #[test]
        fn slow_path_gets_the_right_result_or_none(limit in 576u16..=1450, rtt_ms in 0u64..900) {
            let (path, rounds) = run_with_delay(1450, limit, Duration::from_millis(rtt_ms));
            prop_assert!(path.is_unfinished || path.longest == limit, "{:?}", path);
            prop_assert_eq!(path.rtt_us, Some(1000 * rtt_ms));
            prop_assert!(rtt_ms > 300 || rounds < 20, "{} rounds", rounds);
        }

        #[test]
        fn path_mtu_is_found_within_eight_rounds(full in 600u16..9000, less in 1u16..500) {
            let (crossing, rounds) = run(full, full - less);
            prop_assert_eq!(crossing.longest, full - less);
            prop_assert!(rounds <= 8, "{} rounds", rounds);
        }
    }
}
