//! Tests the outcomes of [`Recorder`] for the sequences of events that real packets produce only by chance.

use overlay_types::{Family, Vni};

use super::*;
use crate::diagnosis::flows::causes::Evidence;

fn tuple(client_port: u16) -> Tuple {
    let client = ([10, 0, 1, 2], client_port).into();
    Tuple { protocol: Protocol::Tcp, client, destination: ([10, 0, 2, 2], 80).into() }
}

fn entry(tuple: Tuple, stage: Stage) -> Tracked {
    Tracked { tuple, server: tuple.destination, source: tuple.client.ip(), stage }
}

struct Host {
    recorder: Recorder,
    now: Instant,
    finished: Vec<Observation>,
}

impl Host {
    fn new() -> Self {
        let recorder = Recorder::new(vec!["10.0.0.0/16".parse().unwrap()]);
        Self { recorder, now: Instant::now(), finished: Vec::new() }
    }

    fn sample(&mut self, Tuple { client, destination, .. }: Tuple) {
        let ip = Some([client.ip(), destination.ip()]);
        let ports = [client.port(), destination.port()];
        let packet = Some(TracedPacket { is_outgoing: false, family: Family::V4, ip, protocol: 6, ports });
        let table = table::name(Vni::DEFAULT);
        let rule = RuleId { family: "inet", table, chain: table::SAMPLE.to_owned(), handle: Some(1) };
        self.recorder.add_trace(TraceEvent { id: 1, packet, rule, is_dropped: false }, self.now);
    }

    fn pass_firewall(&mut self, is_dropped: bool) {
        let rule = RuleId { family: "ip", table: "filter".into(), chain: "FORWARD".into(), handle: None };
        self.recorder.add_trace(TraceEvent { id: 1, packet: None, rule, is_dropped }, self.now);
    }

    /// Lets `time` pass, and returns the outcomes if each entry is then at `stage`.
    fn outcomes_after(&mut self, time: Duration, stage: Option<Stage>) -> Vec<Outcome> {
        self.now += time;
        for tuple in self.recorder.awaiting_reply() {
            self.recorder.add_lookup(tuple, stage.map(|stage| entry(tuple, stage)), self.now);
        }

        let evidence = Evidence::default();
        self.finished.extend(self.recorder.settle(|flow, symptom| evidence.explain(flow, symptom), self.now));
        let all = self.finished.iter().cloned().chain(self.recorder.provisional());
        all.map(|observation| observation.outcome).collect()
    }
}

#[test]
fn connection_counts_once_and_a_late_reply_corrects_its_outcome() {
    let mut host = Host::new();
    host.sample(tuple(40_000));
    host.pass_firewall(true);
    assert!(matches!(host.outcomes_after(Duration::ZERO, None)[..], [Outcome::Dropped { .. }]));

    // The retransmission passes.
    host.sample(tuple(40_000));
    host.pass_firewall(false);
    host.recorder.add_change(Change::Created(entry(tuple(40_000), Stage::Unanswered)), host.now);
    assert_eq!(host.outcomes_after(Duration::ZERO, Some(Stage::Unanswered)), [Outcome::Connecting]);
    assert_eq!(host.outcomes_after(REPLY_TIMEOUT, Some(Stage::Unanswered)), [Outcome::Unanswered]);
    assert_eq!(host.outcomes_after(REPLY_TIMEOUT, Some(Stage::Open)), [Outcome::Connected]);
    assert_eq!(host.outcomes_after(RETENTION, None), [Outcome::Connected]);
    assert_eq!(host.recorder.missed(0), 0);
}

#[test]
fn lost_events_of_conntrack_lead_to_no_cause() {
    for (stage, outcome) in [(Some(Stage::Closed), Outcome::Connected), (None, Outcome::Failed)] {
        let mut host = Host::new();
        host.sample(tuple(40_000));
        assert_eq!(host.outcomes_after(REPLY_TIMEOUT, stage), [outcome]);
    }
}

#[test]
fn flood_leaves_room_for_traced_connections_and_counts_as_missed() {
    let mut host = Host::new();
    for port in 40_000..50_000 {
        host.recorder.add_change(Change::Created(entry(tuple(port), Stage::Unanswered)), host.now);
    }
    host.sample(tuple(30_000));

    let recorded = host.outcomes_after(RETENTION, Some(Stage::Unanswered)).len();
    assert_eq!(recorded, MAX_ATTEMPTS / 2 + 1);
    assert_eq!(host.recorder.missed(10_000), 10_001 - u64::try_from(recorded).unwrap());
    assert!(host.recorder.attempts.is_empty());
    assert!(host.recorder.traced.is_empty());
}
