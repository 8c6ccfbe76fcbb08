//! Tests the eBPF fast path between this host's probe endpoint (an emulated container) and those of its
//! peers. It decides which echoes to send next, and evaluates the replies. The caller sends them, and pauses
//! between rounds.
//!
//! A burst is a series of identical echoes. They form one flow, so the first takes the slow path and the rest
//! take the fast path. If those get no reply, control echoes that take the slow path ([`TtlChooser`]) are
//! sent alongside. The fast path is blamed only if all controls are answered, because a lossy link loses both
//! kinds. The peer only has to reply.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::frames::DEFAULT_TTL;

/// The upper six bytes of the IDs of burst echoes and of control echoes. The lower two bytes select the port.
const BURST_ID_PREFIX: u64 = u64::from_be_bytes(*b"short\0\0\0");
const CONTROL_ID_PREFIX: u64 = u64::from_be_bytes(*b"usual\0\0\0");
const PORT_BITS: u64 = 0xffff;
/// This many replies prove that the fast path works. Two may have taken the slow path: the first, and the
/// revalidation a second later.
const REQUIRED_REPLIES: u32 = 3;
/// How many controls are sent. A link with random loss then looks like a broken fast path less than once in
/// 10,000 times.
const CONTROLS: u32 = 10;

/// Chooses the TTL of the probe endpoint's echoes. The fast path treats a changed TTL as a new flow. So
/// echoes with a varying TTL all take the slow path through the firewall, like the first packet of a
/// container's flow.
#[derive(Debug, Default)]
pub(crate) struct TtlChooser(u8);

impl TtlChooser {
    /// Returns the TTL for the next echo request or reply with this ID.
    pub(crate) fn next_ttl(&mut self, id: u64) -> u8 {
        if id & !PORT_BITS == BURST_ID_PREFIX {
            return DEFAULT_TTL;
        }
        self.0 = self.0.checked_add(1).unwrap_or(0).max(DEFAULT_TTL + 1);
        self.0
    }
}

/// The numbers of replies from one peer.
#[derive(Debug, Default)]
struct Answers {
    burst: u32,
    control: u32,
    /// Whether a full-size echo was too big for the path.
    needs_small_echoes: bool,
}

/// The state of the test for one request.
#[derive(Debug)]
pub(crate) struct BurstTest {
    burst_id: u64,
    control_id: u64,
    rounds: u32,
    peers: BTreeMap<IpAddr, Answers>,
}

impl BurstTest {
    /// Creates the test for the request `id` and the remote endpoints that reply over the slow path.
    pub(crate) fn new(id: u64, remotes: impl IntoIterator<Item = IpAddr>) -> Self {
        let peers = remotes.into_iter().map(|remote| (remote, Answers::default())).collect();
        // Choose ports that differ from each other, and from that of the request's other echoes.
        let [burst_id, control_id] =
            [BURST_ID_PREFIX | (id ^ 0x1000) & PORT_BITS, CONTROL_ID_PREFIX | (id ^ 0x2000) & PORT_BITS];
        Self { burst_id, control_id, rounds: 0, peers }
    }

    /// Returns the destination and ID of each echo in the next round. The list is empty when all have been
    /// sent.
    pub(crate) fn send(&mut self) -> Vec<(IpAddr, u64)> {
        self.rounds = self.rounds.saturating_add(1);
        // The burst's echo goes first, so that it is overdue by the time the control is answered.
        let ids = match self.rounds.saturating_sub(REQUIRED_REPLIES) {
            0 => &[self.burst_id][..],
            1..=CONTROLS => &[self.burst_id, self.control_id],
            _ => &[],
        };
        let open = self.peers.iter().filter(|(_, answers)| answers.burst < REQUIRED_REPLIES);
        open.flat_map(|(remote, _)| ids.iter().map(|id| (*remote, *id))).collect()
    }

    /// Returns whether the echoes so far suffice on a healthy path, and the next round is the first with
    /// controls.
    pub(crate) fn are_controls_next(&self) -> bool {
        self.rounds == REQUIRED_REPLIES
    }

    /// Records a reply with this ID from `remote`.
    pub(crate) fn received(&mut self, remote: IpAddr, id: u64) {
        if let Some(answers) = self.peers.get_mut(&remote) {
            answers.burst = answers.burst.saturating_add(u32::from(id == self.burst_id));
            answers.control = answers.control.saturating_add(u32::from(id == self.control_id));
        }
    }

    /// Records an ICMP "packet too big" error. Containers adapt to it, so the test continues with small
    /// echoes.
    pub(crate) fn packet_too_big(&mut self, remote: IpAddr) {
        if let Some(answers) = self.peers.get_mut(&remote) {
            answers.needs_small_echoes = true;
        }
    }

    pub(crate) fn needs_small_echoes(&self, remote: IpAddr) -> bool {
        self.peers.get(&remote).is_some_and(|answers| answers.needs_small_echoes)
    }

    /// Returns whether the result is final for every peer.
    pub(crate) fn is_complete(&self) -> bool {
        self.peers.values().all(|answers| answers.burst >= REQUIRED_REPLIES || answers.control >= CONTROLS)
    }

    /// Returns whether the fast path works for each remote endpoint, omitting inconclusive results.
    pub(crate) fn finish(self) -> BTreeMap<IpAddr, bool> {
        let verdict = |answers: &Answers| match answers.burst {
            REQUIRED_REPLIES.. => Some(true),
            // Not even the first echo was answered, so something other than the fast path blocks this flow.
            0 => None,
            _ => (answers.control >= CONTROLS).then_some(false),
        };
        self.peers.iter().filter_map(|(remote, answers)| Some((*remote, verdict(answers)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(172, 17, 6, 254));

    /// Runs a test in which `pass` decides whether an echo is answered, given its index and whether its TTL
    /// was seen before. Returns the verdict and the number of echoes sent.
    fn run(pass: impl Fn(u32, bool) -> bool) -> (Option<bool>, u32) {
        let mut bursts = BurstTest::new(7, [PEER]);
        let mut ttl_chooser = TtlChooser::default();
        let mut flows = BTreeSet::new();
        let mut sent = 0;
        for _ in 0..100 {
            for (remote, id) in bursts.send() {
                if pass(sent, !flows.insert(ttl_chooser.next_ttl(id))) {
                    bursts.received(remote, id);
                }
                sent += 1;
            }
        }
        (bursts.finish().get(&PEER).copied(), sent)
    }

    #[test]
    fn working_fast_path_takes_three_echoes() {
        assert_eq!(run(|_, _| true), (Some(true), 3));
    }

    #[test]
    fn fast_path_is_blamed_only_if_the_slow_path_loses_nothing() {
        assert_eq!(run(|_, is_known| !is_known), (Some(false), 23));
        assert_eq!(
            run(|n, is_known| !is_known || n == 11).0,
            Some(false),
            "one revalidated echo must not hide a broken fast path"
        );
        assert_eq!(run(|n, _| n == 0).0, None, "a peer that stops replying must be inconclusive");
        assert_eq!(run(|n, _| n % 3 == 0).0, Some(true), "a lossy link must not be blamed on the fast path");
        assert_eq!(
            run(|n, is_known| !is_known && n != 0).0,
            None,
            "a flow that is lost entirely must be inconclusive"
        );
    }

    #[test]
    fn ordinary_echoes_never_reuse_the_previous_ttl_or_the_burst_ttl() {
        let mut ttl_chooser = TtlChooser::default();
        let all: Vec<u8> = (0..1000).map(|_| ttl_chooser.next_ttl(7)).collect();
        assert!(all.windows(2).all(|two| two[0] != two[1] && two[0] > DEFAULT_TTL), "{all:?}");
    }
}
