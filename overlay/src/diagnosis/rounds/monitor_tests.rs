#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]
//! Tests the path monitor on simulated networks.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const ROUNDS_PER_MINUTE: u64 = 60 / INTERVAL.as_secs();

/// The percentages of small pings, large pings and UDP echoes that a network loses.
type Loss = [u32; 3];
const HEALTHY: Loss = [0; 3];
const CUT_OFF: Loss = [100; 3];

fn host(n: u8) -> ProbeTarget {
    let subnet = Subnet::new([172, 17, n, 0].into(), 24).unwrap();
    ProbeTarget { subnet, host: subnet, public_ip: [10, 0, 0, n].into(), skip: None }
}

/// A monitor with one peer.
struct Simulation {
    monitor: PathMonitor,
    now: Instant,
    random: StdRng,
    /// The outcome of the expiring pings, if the host can send any.
    expired: Option<bool>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        let mut monitor = PathMonitor::new(false, false);
        monitor.set_peers(host(0).subnet, &[host(1)], now);
        Self { monitor, now, random: StdRng::seed_from_u64(seed), expired: None }
    }

    /// Runs some rounds, and returns the problems that were reported during them.
    fn run(&mut self, [small, large, echoes]: Loss, rounds: u64) -> BTreeSet<Code> {
        let round = |_| {
            let path = self.monitor.take_due(self.now).pop().unwrap();
            self.now += INTERVAL;
            let mut answered =
                |sent: u32, loss| (0..sent).map(|_| u32::from(!self.random.random_ratio(loss, 100))).sum();
            let echoes_sent = if path.needs_echoes { SMALL_PINGS } else { 0 };
            let replies = Replies {
                small: answered(path.pings.small, small),
                large: answered(path.pings.large, large),
                echoes_sent,
                echoes_answered: answered(echoes_sent, echoes),
                expired: if path.needs_expiring_ping() { self.expired } else { None },
            };
            self.monitor.record(path.peer.subnet, replies)[1]
        };
        (0..rounds).filter_map(round).collect()
    }
}

#[test]
fn every_host_probes_at_most_four_hosts_and_is_probed_by_them() {
    let now = Instant::now();
    for size in [1, 2, 3, 4, 5, 6, 200] {
        let mut pairs = BTreeSet::new();
        for own in (0..size).map(host) {
            let mut others: Vec<_> = (0..size).map(host).filter(|other| *other != own).collect();
            others.push(ProbeTarget { skip: Some("ignored".into()), ..host(255) });
            let mut monitor = PathMonitor::new(false, false);
            monitor.set_peers(own.subnet, &others, now);
            let paths = monitor.take_due(now);
            assert_eq!(paths.len(), usize::from(size - 1).min(4));
            pairs.extend(paths.iter().map(|path| (own.subnet, path.peer.subnet)));
        }
        assert!(pairs.iter().all(|(from, to)| pairs.contains(&(*to, *from))), "{size} hosts");
    }
}

#[test]
fn lasting_faults_are_reported_within_a_minute_and_end_with_their_cause() {
    for (loss, code) in [
        (CUT_OFF, Code::PathTunnel),
        ([0, 100, 0], Code::PathLength),
        ([30; 3], Code::PathSustainedLoss),
        ([70; 3], Code::PathSustainedLoss),
    ] {
        let mut late = 0;
        for seed in 0..1000 {
            let mut simulation = Simulation::new(seed);
            simulation.run(HEALTHY, 1);
            late += u32::from(simulation.run(loss, ROUNDS_PER_MINUTE - 1).is_empty());
            assert_eq!(simulation.run(loss, 3 * ROUNDS_PER_MINUTE), [code].into(), "seed {seed}");
            simulation.run(HEALTHY, 3);
            assert_eq!(simulation.monitor.problems(), [], "{code}, seed {seed}");
        }
        // Random loss can spare several rounds.
        assert!(late <= if code == Code::PathSustainedLoss { 20 } else { 0 }, "{loss:?}: {late} were late");
    }
}

#[test]
fn harmless_conditions_are_never_reported() {
    for (what, loss) in [
        ("a busy or stopped daemon", [0, 0, 100]),
        ("a firewall that drops pings", [100, 100, 0]),
        ("a firewall that throttles pings", [60, 100, 0]),
        ("flanneld behind a firewall that drops pings", [100, 100, 50]),
        ("occasional loss", [1; 3]),
    ] {
        assert_eq!(Simulation::new(1).run(loss, 60 * ROUNDS_PER_MINUTE), [].into(), "{what}");
    }
    let mut simulation = Simulation::new(1);
    for _ in 0..100 {
        let problems = [simulation.run(HEALTHY, 1), simulation.run(CUT_OFF, 4)];
        assert!(problems.iter().all(BTreeSet::is_empty), "short stalls must not add up");
    }
}

#[test]
fn without_expiring_pings_only_a_peer_that_has_answered_at_its_address_counts_as_cut_off() {
    let mut simulation = Simulation::new(1);
    assert_eq!(simulation.run(CUT_OFF, ROUNDS_PER_MINUTE), [Code::PathUnmonitored].into());
    simulation.run(HEALTHY, 1);
    let moved = ProbeTarget { public_ip: [10, 0, 0, 99].into(), ..host(1) };
    for (peer, code) in [(host(1), Code::PathTunnel), (moved, Code::PathUnmonitored)] {
        simulation.monitor.set_peers(host(0).subnet, &[peer], simulation.now);
        assert_eq!(simulation.run(CUT_OFF, ROUNDS_PER_MINUTE), [code].into());
    }
    simulation.monitor.set_peers(host(0).subnet, &[], simulation.now);
    assert_eq!(simulation.monitor.problems(), [], "the problem must end with the lease");
}

#[test]
fn firewall_that_has_always_throttled_the_probes_is_only_a_warning() {
    assert_eq!(Simulation::new(1).run([70, 0, 100], 10 * ROUNDS_PER_MINUTE), [Code::PathUnmonitored].into());
}

#[test]
fn peer_that_starts_late_and_answers_only_echoes_is_found() {
    let mut simulation = Simulation::new(1);
    simulation.run(CUT_OFF, 1000);
    simulation.run([100, 100, 0], ROUNDS_PER_MINUTE);
    assert_eq!(simulation.monitor.problems(), []);
}

#[test]
fn a_relayed_path_tolerates_the_usual_loss_of_the_internet() {
    let mut simulation = Simulation::new(1);
    simulation.monitor = PathMonitor::new(true, true);
    simulation.monitor.set_peers(host(0).subnet, &[host(1)], simulation.now);
    assert_eq!(simulation.run([8; 3], 6 * 60 * ROUNDS_PER_MINUTE), [].into());
    assert_eq!(simulation.run([50; 3], ROUNDS_PER_MINUTE), [Code::PathSustainedLoss].into());
}

#[test]
fn idle_host_sends_short_rounds_and_still_reports_every_fault() {
    let faults = [
        (CUT_OFF, Code::PathTunnel, 1),
        ([0, 100, 0], Code::PathLength, 2),
        ([30; 3], Code::PathSustainedLoss, 3),
    ];
    for seed in 0..20 {
        for (loss, code, minutes) in faults {
            let mut simulation = Simulation::new(seed);
            simulation.monitor.is_idle = true;
            assert_eq!(simulation.run(HEALTHY, ROUNDS_PER_MINUTE + seed), [].into());
            assert_eq!(simulation.monitor.paths_to(&[host(1)])[0].pings.small, 1);

            assert_eq!(simulation.run(loss, minutes * ROUNDS_PER_MINUTE), [code].into(), "seed {seed}");
            simulation.run(HEALTHY, ROUNDS_PER_MINUTE);
            assert_eq!(simulation.monitor.problems(), []);
        }
    }
}

#[test]
fn expiring_pings_tell_a_dead_tunnel_from_a_firewall_whatever_came_before() {
    for healthy_rounds in [0, 5] {
        for (expired, code) in [(false, Code::PathTunnel), (true, Code::PathUnmonitored)] {
            let mut simulation = Simulation { expired: Some(expired), ..Simulation::new(1) };
            simulation.run(HEALTHY, healthy_rounds);
            assert_eq!(simulation.run(CUT_OFF, 10 * ROUNDS_PER_MINUTE), [code].into());
        }
    }
}

#[test]
fn every_failure_survives_a_restart_and_ends_with_its_cause() {
    for (loss, code) in
        [(CUT_OFF, Code::PathTunnel), ([0, 100, 0], Code::PathLength), ([50; 3], Code::PathSustainedLoss)]
    {
        let mut before = Simulation::new(1);
        before.run(HEALTHY, 1);
        before.run(loss, ROUNDS_PER_MINUTE);

        let mut after = Simulation::new(2);
        after.monitor.restore(before.monitor.paths_to_save()[0], after.now);
        after.monitor.set_peers(host(0).subnet, &[host(1)], after.now);
        for _ in 0..ROUNDS_PER_MINUTE {
            assert_eq!(after.monitor.problems(), [(host(1), code)]);
            after.run(loss, 1);
        }

        after.run(HEALTHY, 3);
        assert!(!after.monitor.paths_to_save()[0].is_failure());
    }
}

#[test]
fn a_path_that_has_worked_is_suspect_after_a_restart_until_it_answers() {
    let mut before = Simulation::new(1);
    assert_eq!(before.monitor.paths_to_save(), []);
    before.run(HEALTHY, 1);
    before.run(CUT_OFF, 1);

    let mut after = Simulation::new(2);
    after.monitor.restore(before.monitor.paths_to_save()[0], after.now);
    assert_eq!(after.monitor.problems(), []);
    for (loss, rounds, suspects) in [(CUT_OFF, 0, 1), (CUT_OFF, 1, 1), (HEALTHY, 1, 0)] {
        after.run(loss, rounds);
        assert_eq!(after.monitor.silent_paths().len(), suspects, "{loss:?}");
    }
}

#[test]
fn one_silent_round_makes_a_path_suspect_unless_it_has_never_answered() {
    for is_idle in [false, true] {
        let mut simulation = Simulation::new(1);
        simulation.monitor.is_idle = is_idle;
        for (loss, rounds, suspects) in [(CUT_OFF, 1, 0), (HEALTHY, 9, 0), (CUT_OFF, 1, 1), (HEALTHY, 1, 0)] {
            simulation.run(loss, rounds);
            assert_eq!(simulation.monitor.silent_paths().len(), suspects, "{loss:?}");
        }
    }
}
