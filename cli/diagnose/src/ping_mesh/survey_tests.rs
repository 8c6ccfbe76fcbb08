//! Tests the probe scheduling of `cli ping-mesh` against simulated hosts that are late, busy, blocked or
//! down.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::convert::Infallible;

use futures_util::FutureExt as _;
use overlay_api::wire::mesh::{ContainerPath, HostState, PathDetails};
use proptest::prelude::*;

use super::*;
use crate::ping_mesh::fixtures::{lease, probe, report, subnet};

#[derive(Debug, Default)]
struct Simulation {
    hosts: u8,
    /// The hosts whose traffic is blocked in both directions.
    blocked: BTreeSet<u8>,
    /// The hosts that are down and never report.
    gone: BTreeSet<u8>,
    /// Stalls, each given as the number of a request and the host that stalls during it.
    pauses: BTreeSet<(usize, u8)>,
    /// How long all hosts wait for the CPU. They stall unless a request allows ten times as much.
    lag_ms: u64,
}

impl Simulation {
    /// Runs a survey. Returns the mesh and, for each request, the largest number of peers that any host
    /// probed.
    fn survey(&self, is_sample: bool, seed: u64) -> (Mesh, Vec<usize>) {
        let leases: Vec<Lease> = (1..=self.hosts).map(lease).collect();
        let mut max_peers_per_request = Vec::new();
        let mut stalled = BTreeSet::new();
        let send_request = async |request: &ProbeRequest, _: &BTreeSet<Subnet>| {
            let step = request.step.as_ref().unwrap();
            let number = max_peers_per_request.len();
            if matches!(step, Step::Attend { .. }) {
                stalled.clear();
            }
            let is_probing = matches!(step, Step::Ring { .. } | Step::Pairs { .. });
            let is_hurried = is_probing && request.timeout_ms < 10 * self.lag_ms;
            let is_stalling = |host: u8| self.pauses.contains(&(number, host)) || is_hurried;
            stalled.extend((1..=self.hosts).filter(|host| is_stalling(*host)));
            let answer = |from: u8| {
                let others = || (1..=self.hosts).filter(move |to| *to != from);
                let peers =
                    step.peers(subnet(from), others().map(subnet)).filter(|_| !self.gone.contains(&from))?;
                let probe = |to: u8| {
                    let is_blocked =
                        self.gone.contains(&to) || self.blocked.contains(&from) || self.blocked.contains(&to);
                    // A stall lets only small packets through, as when a probe endpoint comes up just before
                    // the peer gives up.
                    let longest = if is_blocked {
                        0
                    } else if is_stalling(to) || is_stalling(from) {
                        52
                    } else {
                        1450
                    };
                    let path_details = PathDetails {
                        containers: Some(ContainerPath { longest, ..ContainerPath::default() }),
                        ..PathDetails::default()
                    };
                    Probe { details: Some(path_details), ..probe(to, 3, if is_blocked { 0 } else { 3 }) }
                };
                let (subnet, report) =
                    report(from, others().filter(|to| peers.contains(&subnet(*to))).map(probe).collect());
                let host = Some(HostState { port: 8472, vni: Some(1), mtu: 1450, ..HostState::default() });
                Some((
                    subnet,
                    report.map(|report| ProbeReport {
                        host,
                        lag_ms: Some(self.lag_ms),
                        was_steady: Some(!stalled.contains(&from)),
                        ..report
                    }),
                ))
            };
            let reports: Reports = (1..=self.hosts).filter_map(answer).collect();
            max_peers_per_request
                .push(reports.values().flatten().map(|report| report.probes.len()).max().unwrap_or_default());
            Ok::<_, Infallible>(reports)
        };
        let request = ProbeRequest::to_one(Subnet::ANY);
        let mesh = Survey::new(&leases, &request, send_request)
            .run(is_sample, seed, |_| HostNames::new())
            .now_or_never();
        (mesh.unwrap().unwrap(), max_peers_per_request)
    }
}

#[test]
fn healthy_mesh_is_probed_once_in_small_steps() {
    let (mesh, max_peers) = Simulation { hosts: 100, ..Simulation::default() }.survey(false, 1);
    assert_eq!(
        (mesh.is_complete(), mesh.reached(), max_peers),
        (true, (9900, 9900), vec![16, 16, 16, 16, 16, 16, 3])
    );
}

#[test]
fn busy_hosts_get_more_time_so_that_every_path_is_tested() {
    let busy = Simulation { hosts: 100, lag_ms: 300, ..Simulation::default() };
    let (mesh, max_peers) = busy.survey(false, 1);
    assert_eq!(mesh.reached(), (9900, 9900));
    assert_eq!(max_peers, [16, 16, 16, 16, 16, 16, 3, 16], "only the first step is repeated");

    let (mesh, _) = Simulation { blocked: [7].into(), ..busy }.survey(false, 1);
    assert_eq!(mesh.reached(), (9702, 9900));
    assert_eq!(mesh.paths.values().filter(|path| path.fails()).count(), 198);
}

#[test]
fn sample_covers_every_host_and_grows_around_a_broken_one() {
    let (mesh, max_peers) = Simulation { hosts: 250, ..Simulation::default() }.survey(true, 1);
    assert_eq!((mesh.is_complete(), mesh.reached(), max_peers), (true, (1000, 1000), vec![4]));
    let (mesh, _) = Simulation { hosts: 250, blocked: [7].into(), ..Simulation::default() }.survey(true, 1);
    assert_eq!((mesh.is_broken(), mesh.reached()), (true, (992, 1032)));
}

#[test]
fn late_host_passes_on_retry_and_busy_host_is_not_tested() {
    let with_stalls = |pauses: &[usize]| {
        Simulation { hosts: 4, pauses: pauses.iter().map(|at| (*at, 2)).collect(), ..Simulation::default() }
            .survey(false, 1)
            .0
    };
    assert!(with_stalls(&[0]).is_complete());
    let busy = with_stalls(&[0, 2]);
    assert!(!busy.is_complete() && !busy.is_broken() && busy.min_path_mtus().is_empty());
    assert!(busy.problems()[0].contains("not tested: 192.168.31.2 was too busy"), "{:?}", busy.problems());
}

#[test]
fn path_with_an_unfinished_test_is_retried_and_never_passes() {
    let passing = ContainerPath { longest: 1450, ..ContainerPath::default() };
    let unfinished = ContainerPath { is_fast_path_untested: true, ..passing };
    for (is_port_untested, containers, is_complete) in
        [(false, passing, true), (true, passing, false), (false, unfinished, false)]
    {
        let details =
            PathDetails { is_port_untested, containers: Some(containers), ..PathDetails::default() };
        let reports = [(1, 2), (2, 1)].map(|(from, to)| {
            let (subnet, report) = report(from, vec![Probe { details: Some(details), ..probe(to, 3, 3) }]);
            let host = HostState { mtu: 1450, answers_port_test: Some(true), ..HostState::default() };
            (subnet, report.map(|report| ProbeReport { host: Some(host), ..report }))
        });

        let mesh = Mesh::new(&[lease(1), lease(2)], &reports.into());
        assert_eq!(mesh.is_complete(), is_complete, "{details:?}");
        assert_eq!(mesh.lossy_pairs().is_empty(), is_complete, "{details:?}");
        assert!(!mesh.is_broken(), "{details:?}");
    }
}

proptest! {
    #[test]
    fn path_fails_only_if_blocked_and_always_if_neither_host_stalls(
        hosts in 2..24_u8,
        blocked in prop::collection::btree_set(1..24_u8, 0..3),
        gone in prop::collection::btree_set(1..24_u8, 0..3),
        pauses in prop::collection::btree_set((0..9_usize, 1..24_u8), 0..30),
        is_sample: bool,
        seed in 0..u64::MAX / 2,
    ) {
        let world = Simulation { hosts, blocked, gone, pauses, lag_ms: 0 };
        let (mesh, _) = world.survey(is_sample, seed);
        for (from, to) in (1..=hosts).flat_map(|from| (1..=hosts).map(move |to| (from, to))) {
            let Some(path) = mesh.path(subnet(from), subnet(to)) else { continue };
            let is_closed = world.blocked.contains(&from) || world.blocked.contains(&to);
            let is_there = |host: &u8| !world.gone.contains(host);
            let is_steady = |host: &u8| is_there(host) && world.pauses.iter().all(|(_, paused)| paused != host);
            prop_assert!(!path.fails() || is_closed && [from, to].iter().all(is_there), "{from} {to} {path:?}");
            prop_assert!(path.fails() == is_closed || ![from, to].iter().all(is_steady), "{from} {to} {path:?}");
        }
    }
}
