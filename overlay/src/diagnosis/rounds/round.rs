//! Tracks one round of host-to-host echo probes: which were sent, which were answered, and their round-trip
//! times. The caller passes in the current time and sends the packets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use overlay_api::wire::mesh::{ECHO_BYTES, Echo, NO_ANSWER, Probe, ProbeTarget, Rtt};
use overlay_types::{Family, number};

#[derive(Debug, Default)]
struct ProbeTally {
    sent: u32,
    waiting: BTreeMap<u32, Instant>,
    rtts_us: Vec<u64>,
    error: Option<String>,
}

/// The probes sent and the replies received for one request.
#[derive(Debug)]
pub struct ProbeRound {
    id: u64,
    targets: Vec<ProbeTarget>,
    tallies: BTreeMap<IpAddr, ProbeTally>,
}

impl ProbeRound {
    /// Starts a round over `targets`.
    pub fn new(id: u64, targets: Vec<ProbeTarget>) -> Self {
        let reachable = targets.iter().filter(|t| t.skip.is_none());
        let tallies = reachable.map(|t| (t.subnet.base(), ProbeTally::default())).collect();
        Self { id, targets, tallies }
    }

    /// Returns the addresses to send to, in order.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.tallies.keys().copied().collect()
    }

    /// Returns the address of the container bridge of the host whose overlay address is `host`. A refusal
    /// from the bridge counts as a reply from the host.
    pub fn bridge_of(host: IpAddr) -> IpAddr {
        Family::of(host).address(number(host) + 1)
    }

    /// Returns the datagram of probe `sequence`.
    pub fn echo(&self, sequence: u32) -> [u8; ECHO_BYTES] {
        Echo { reply: false, id: self.id, sequence }.encode()
    }

    /// Records that probe `sequence` is sent to `to`. Call this before sending, because the reply may arrive
    /// before the send call returns.
    pub fn sent(&mut self, to: IpAddr, sequence: u32, now: Instant) {
        if let Some(tally) = self.tallies.get_mut(&to) {
            tally.sent += 1;
            tally.waiting.insert(sequence, now);
        }
    }

    /// Records that a probe to `to` could not be sent.
    pub fn failed(&mut self, to: IpAddr, why: String) {
        if let Some(tally) = self.tallies.get_mut(&to) {
            tally.error.get_or_insert(why);
        }
    }

    /// Records a datagram from `from`. Returns whether it is the first reply to one of this round's probes.
    pub fn received(&mut self, from: IpAddr, datagram: &[u8], now: Instant) -> bool {
        self.answered(from, Echo::decode(datagram).filter(|echo| echo.reply), now)
    }

    /// Records an ICMP port unreachable error for a datagram sent to `to`. It proves that both directions
    /// work, so it counts as a reply. Returns whether it is the first reply to that probe.
    pub fn refused(&mut self, to: IpAddr, datagram: &[u8], now: Instant) -> bool {
        let before = self.tallies.range(..to).next_back().map(|(host, _)| *host);
        let host = before.filter(|host| Self::bridge_of(*host) == to).unwrap_or(to);
        self.answered(host, Echo::decode(datagram).filter(|echo| !echo.reply), now)
    }

    fn answered(&mut self, from: IpAddr, echo: Option<Echo>, now: Instant) -> bool {
        let Some(echo) = echo.filter(|echo| echo.id == self.id) else { return false };
        let Some(tally) = self.tallies.get_mut(&from) else { return false };
        // Remove the probe, so that a duplicate reply is not counted.
        let Some(sent) = tally.waiting.remove(&echo.sequence) else { return false };
        tally.rtts_us.push(u64::try_from((now - sent).as_micros()).unwrap_or(u64::MAX));
        true
    }

    /// Returns whether every probe has been answered.
    pub fn is_complete(&self) -> bool {
        self.tallies.values().all(|t| t.waiting.is_empty())
    }

    /// Returns the result for every target, sorted by subnet.
    pub fn finish(self) -> Vec<Probe> {
        let Self { targets, mut tallies, .. } = self;
        let result = |target: &ProbeTarget| match &target.skip {
            Some(why) => probe(target, ProbeTally { error: Some(why.clone()), ..ProbeTally::default() }),
            None => probe(target, tallies.remove(&target.subnet.base()).unwrap_or_default()),
        };
        let mut probes: Vec<Probe> = targets.iter().map(result).collect();
        probes.sort_by_key(|p| p.subnet);
        probes
    }
}

fn probe(target: &ProbeTarget, mut tally: ProbeTally) -> Probe {
    tally.rtts_us.sort_unstable();
    let rtts = &tally.rtts_us;
    let rtt_us = match (rtts.first(), rtts.get(rtts.len() / 2), rtts.last()) {
        (Some(min), Some(median), Some(max)) => Some(Rtt { min: *min, median: *median, max: *max }),
        _ => None,
    };
    let no_answer = || rtt_us.is_none().then(|| NO_ANSWER.to_owned());
    Probe {
        subnet: target.subnet,
        public_ip: target.public_ip,
        sent: tally.sent,
        received: u32::try_from(rtts.len()).unwrap_or(u32::MAX),
        rtt_us,
        error: tally.error.or_else(no_answer),
        details: None,
    }
}

/// Returns whether the kernel has accepted all echo requests of the probe.
pub(super) fn was_sent(probe: &Probe) -> bool {
    probe.error.as_deref().is_none_or(|error| error == NO_ANSWER)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]
mod tests {
    use std::time::Duration;

    use overlay_types::Subnet;

    use super::*;

    fn target(n: u8) -> ProbeTarget {
        ProbeTarget {
            subnet: Subnet::new([172, 17, n, 0].into(), 24).unwrap(),
            host: Subnet::ANY,
            public_ip: [10, 0, 0, n].into(),
            skip: None,
        }
    }

    fn reply(id: u64, sequence: u32) -> [u8; ECHO_BYTES] {
        Echo { reply: true, id, sequence }.encode()
    }

    #[test]
    fn a_round_counts_each_answer_once() {
        let start = Instant::now();
        let at = |us| start + Duration::from_micros(us);
        let mut round = ProbeRound::new(
            7,
            vec![target(9), target(5), ProbeTarget { skip: Some("odd".into()), ..target(6) }],
        );
        let five = IpAddr::from([172, 17, 5, 0]);
        let nine = IpAddr::from([172, 17, 9, 0]);
        assert_eq!(round.addresses(), [five, nine]);
        for sequence in 0..3 {
            round.sent(five, sequence, start);
            round.sent(nine, sequence, start);
        }
        round.failed(nine, "network is unreachable".into());
        assert!(round.received(five, &reply(7, 0), at(300)));
        assert!(!round.received(five, &reply(7, 0), at(301)), "a duplicate must be ignored");
        assert!(!round.received(five, &reply(8, 1), at(301)), "another round's reply must be ignored");
        assert!(!round.received(five, &reply(7, 9), at(301)), "a reply to an unsent probe must be ignored");
        assert!(!round.received(five, &round.echo(1), at(301)), "a request must not count as a reply");
        assert!(
            !round.received([10, 0, 0, 1].into(), &reply(7, 1), at(301)),
            "an unknown sender must be ignored"
        );
        assert!(!round.refused(five, &reply(7, 2), at(100)), "a refused reply must be ignored");
        let last = Echo { reply: false, id: 7, sequence: 2 }.encode();
        assert!(
            !round.refused([172, 17, 5, 2].into(), &last, at(100)),
            "a container's refusal must be ignored"
        );
        assert!(round.refused([172, 17, 5, 1].into(), &last, at(100)), "the bridge's refusal must count");
        assert!(!round.refused(five, &last, at(100)), "an answered probe must not count again");
        assert!(!round.is_complete());
        let probes = round.finish();
        assert_eq!(probes.iter().map(|p| (p.sent, p.received)).collect::<Vec<_>>(), [(3, 2), (0, 0), (3, 0)]);
        assert_eq!(probes[0].rtt_us, Some(Rtt { min: 100, median: 300, max: 300 }));
        let errors: Vec<_> = probes.iter().map(|p| p.error.as_deref()).collect();
        assert_eq!(errors, [None, Some("odd"), Some("network is unreachable")]);
    }
}
