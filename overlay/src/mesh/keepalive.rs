//! When keepalives are due, and what they have shown. The caller passes the time.
//!
//! With IP in IP and WireGuard, a firewall takes all packets between two hosts for one flow, and probes from both sides open it for each
//! other. So two hosts take turns: each sends a keepalive after a turn of silence, and the other only answers. That holds a stateful
//! firewall open. The path is never idle for longer, so an answer also shows that the sender's containers can begin at any time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::{Probe, ProbeTarget};

/// The number of the request in the echoes that are keepalives.
pub const ID: u64 = 0;
/// Linux forgets an idle flow without ports after 600 s.
pub const IPIP_TURN: Duration = Duration::from_secs(15);
/// WireGuard itself sends a packet 10 s after an answer, which would open the firewall just before the peer tests it.
pub const WIREGUARD_TURN: Duration = Duration::from_secs(7);
/// How long after the peer's keepalive was due this host sends another of its own.
const PATIENCE: Duration = Duration::from_secs(5);
/// Keepalives of two hosts that are closer than this have crossed.
const CROSSED: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Keepalives {
    /// How long after a peer's keepalive this host sends its own.
    turn: Duration,
    /// By the bases of their subnets.
    peers: BTreeMap<IpAddr, Peer>,
}

#[derive(Debug)]
struct Peer {
    target: ProbeTarget,
    due: Instant,
    sent: Option<Instant>,
    /// When a keepalive last went to the peer, or any echo came from it.
    busy: Instant,
    /// Whether the last keepalive to it followed a whole turn of silence, and whether the one before did.
    was_idle: [bool; 2],
    /// After a lost keepalive: whether the peer has got through to this host since. If not, the peer or the network may be down.
    heard_since_loss: Option<bool>,
    is_open: Option<bool>,
}

impl Keepalives {
    pub fn new(turn: Duration) -> Self {
        Self { turn, peers: BTreeMap::new() }
    }

    /// Forgets all other peers, and what it has seen of those whose address has changed.
    pub fn set_peers(&mut self, targets: &[ProbeTarget], now: Instant) {
        let mut known = std::mem::take(&mut self.peers);
        for target in targets.iter().filter(|target| target.skip.is_none()) {
            let base = target.subnet.base();
            let peer = known.remove(&base).filter(|peer| peer.target == *target).unwrap_or_else(|| Peer {
                target: target.clone(),
                due: now,
                sent: None,
                busy: now,
                was_idle: [false; 2],
                heard_since_loss: None,
                is_open: None,
            });
            self.peers.insert(base, peer);
        }
    }

    /// The peers that get a keepalive now.
    pub fn take_due(&mut self, now: Instant) -> Vec<ProbeTarget> {
        let mut due = Vec::new();
        for peer in self.peers.values_mut().filter(|peer| peer.due <= now) {
            peer.was_idle = [now.duration_since(peer.busy) >= self.turn, peer.was_idle[0]];
            (peer.due, peer.sent, peer.busy) = (now + self.turn + PATIENCE, Some(now), now);
            due.push(peer.target.clone());
        }
        due
    }

    /// Takes the results of the keepalives that were due.
    pub fn finish(&mut self, results: &[Probe], now: Instant) {
        for result in results {
            let Some(peer) = self.peers.get_mut(&result.subnet.base()) else { continue };
            if result.received > 0 {
                peer.heard_since_loss = None;
                // One round of probes does not undo what was seen, but it must not grow old.
                let [is_shown, is_recent] = peer.was_idle;
                peer.is_open = (is_shown || is_recent && peer.is_open == Some(true)).then_some(true);
            } else if result.has_left() {
                let is_closed = peer.heard_since_loss == Some(true) || peer.is_open == Some(false);
                peer.is_open = is_closed.then_some(false);
                peer.heard_since_loss = Some(Some(peer.busy) > peer.sent);
            } else {
                // A peer is known before its route is there.
                peer.due = now;
            }
        }
    }

    /// An echo of the request `id` came to this host, which has the address `own`.
    pub fn heard(&mut self, id: u64, from: IpAddr, own: IpAddr, now: Instant) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.busy = now;
        peer.heard_since_loss = peer.heard_since_loss.map(|_| true);
        if id == ID {
            // Or both would send at the same moment for ever.
            let goes_first = own < from && peer.sent.is_some_and(|sent| now.duration_since(sent) < CROSSED);
            peer.due = now + if goes_first { self.turn / 2 } else { self.turn };
        }
    }

    /// Whether this host can begin to send to the peer after a silence, as far as that was seen.
    pub fn is_open(&self, peer: IpAddr) -> Option<bool> {
        self.peers.get(&peer)?.is_open
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::mesh::{Echo, ProbeRound};
    use crate::types::Subnet;

    /// Two hosts, in steps of a second.
    struct Pair {
        hosts: [Keepalives; 2],
        /// For a host behind a firewall that lets in only replies: after how many idle seconds that forgets the flow.
        timeouts: [Option<u64>; 2],
        /// The last second in which each firewall still knows the flow.
        open_until: [Option<u64>; 2],
        is_cut: bool,
        start: Instant,
        second: u64,
    }

    fn target(host: usize) -> ProbeTarget {
        let n = u8::try_from(host).unwrap() + 1;
        let subnet = Subnet::new([172, 17, n, 0].into(), 24).unwrap();
        ProbeTarget { subnet, public_ip: [10, 0, 0, n].into(), skip: None }
    }

    fn base(host: usize) -> IpAddr {
        target(host).subnet.base()
    }

    impl Pair {
        fn new(timeouts: [Option<u64>; 2]) -> Self {
            Self::with_turn(IPIP_TURN, timeouts)
        }

        fn with_turn(turn: Duration, timeouts: [Option<u64>; 2]) -> Self {
            let (hosts, open_until) = ([turn; 2].map(Keepalives::new), [None; 2]);
            Self { hosts, timeouts, open_until, is_cut: false, start: Instant::now(), second: 0 }
        }

        fn now(&self) -> Instant {
            self.start + Duration::from_secs(self.second)
        }

        fn can_begin(&self, from: usize) -> bool {
            let to = 1 - from;
            !self.is_cut && (self.timeouts[to].is_none() || self.open_until[to] >= Some(self.second))
        }

        /// Returns whether the echo is answered.
        fn echo(&mut self, id: u64, from: usize) -> bool {
            let (to, arrives, now) = (1 - from, self.can_begin(from), self.now());
            for host in [from, to].into_iter().filter(|host| *host == from || arrives) {
                self.open_until[host] = self.timeouts[host].map(|timeout| self.second + timeout);
            }
            if arrives {
                self.hosts[to].heard(id, base(from), base(to), now);
            }
            arrives
        }

        fn run(&mut self, seconds: u64, senders: &[usize]) {
            for _ in 0..seconds {
                let now = self.now();
                let take = |&host: &usize| {
                    self.hosts[host].set_peers(&[target(1 - host)], now);
                    (host, self.hosts[host].take_due(now))
                };
                let due: Vec<_> = senders.iter().map(take).filter(|(_, due)| !due.is_empty()).collect();
                for (host, due) in due {
                    let mut round = ProbeRound::new(ID, due);
                    round.sent(base(1 - host), 0, now);
                    if self.echo(ID, host) {
                        let reply = Echo { reply: true, id: ID, sequence: 0 };
                        round.received(base(1 - host), &reply.encode(), now);
                    }
                    self.hosts[host].finish(&round.finish(), now);
                }
                self.second += 1;
            }
        }

        fn seen(&self) -> [Option<bool>; 2] {
            [0, 1].map(|host| self.hosts[host].is_open(base(1 - host)))
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(51), ..ProptestConfig::default() })]

        #[test]
        fn both_call_a_path_open_exactly_if_both_can_always_begin(
            timeouts in prop::array::uniform2(prop::option::of(1..40u64)),
            turn in prop::sample::select(vec![IPIP_TURN, WIREGUARD_TURN]),
            first in 0..2usize,
            head_start in 0..25u64,
        ) {
            let mut pair = Pair::with_turn(turn, timeouts);
            pair.run(head_start, &[first]);
            pair.run(60, &[0, 1]);
            let (mut can_begin, mut is_said) = (true, true);
            for _ in 0..60 {
                can_begin &= pair.can_begin(0) && pair.can_begin(1);
                is_said &= pair.seen() == [Some(true); 2];
                prop_assert!(pair.seen() != [Some(true); 2] || can_begin && is_said);
                pair.run(1, &[0, 1]);
            }
            prop_assert_eq!(is_said, can_begin);
            prop_assert!(can_begin || timeouts.iter().flatten().any(|it| *it < turn.as_secs()));
        }
    }

    #[test]
    fn a_firewall_that_forgets_too_soon_is_found_and_so_is_its_cure() {
        let mut pair = Pair::new([None, Some(5)]);
        pair.run(60, &[0, 1]);
        assert_eq!(pair.seen()[0], Some(false));
        // Probes open the firewall, so an answer after them shows nothing.
        for _ in 0..20 {
            pair.echo(7, 1);
            pair.run(3, &[0, 1]);
        }
        assert_eq!(pair.seen()[0], None);
        pair.timeouts[1] = None;
        pair.run(45, &[0, 1]);
        assert_eq!(pair.seen(), [Some(true); 2]);
        for _ in 0..20 {
            pair.echo(7, 1);
            pair.run(3, &[0, 1]);
        }
        assert_eq!(pair.seen()[0], None, "it has grown old");
    }

    #[test]
    fn an_outage_is_not_taken_for_a_firewall() {
        for length in 1..100 {
            let mut pair = Pair::new([None, None]);
            pair.run(40, &[0, 1]);
            for second in 0..length + 40 {
                pair.is_cut = second < length;
                pair.run(1, &[0, 1]);
                assert!(!pair.seen().contains(&Some(false)), "{second} of {length}");
            }
        }
    }

    #[test]
    fn a_peer_that_sends_none_gets_them_all_the_same() {
        let mut pair = Pair::new([Some((IPIP_TURN + PATIENCE).as_secs()), None]);
        for _ in 0..100 {
            pair.run(1, &[0]);
            assert!(pair.can_begin(1));
        }
    }

    #[test]
    fn a_keepalive_that_has_not_left_is_due_again_at_once() {
        let (mut keepalives, now, peers) = (Keepalives::new(IPIP_TURN), Instant::now(), [target(1)]);
        keepalives.set_peers(&peers, now);
        let mut round = ProbeRound::new(ID, keepalives.take_due(now));
        round.sent(base(1), 0, now);
        round.failed(base(1), "Network is unreachable".to_owned());
        keepalives.finish(&round.finish(), now);
        assert_eq!(keepalives.take_due(now), peers);
        assert_eq!(keepalives.take_due(now), []);
    }
}
