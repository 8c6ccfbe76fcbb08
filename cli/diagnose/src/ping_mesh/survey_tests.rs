//! Tests the probe scheduling of `cli ping-mesh` against simulated hosts that are late, busy, blocked or
//! down.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{cell::RefCell, convert::Infallible};

use futures_util::FutureExt as _;
use overlay_api::wire::mesh::{ContainerPath, HostState, PathDetails};
use proptest::prelude::*;

use super::*;
use crate::ping_mesh::{
    fixtures::{lease, probe, report, subnet},
    show,
};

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
    /// The number of the first request that the hosts in `gone` take part in, if they come back.
    return_at: Option<usize>,
    /// For each request that waited for its whole timeout, that timeout and the number of unanswered paths.
    timeouts: RefCell<Vec<(u64, usize)>>,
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
            let is_gone = |host: u8| self.gone.contains(&host) && self.return_at.is_none_or(|at| number < at);
            let answer = |from: u8| {
                let others = || (1..=self.hosts).filter(move |to| *to != from);
                if is_gone(from) {
                    return None;
                }
                let peers = request.peers(subnet(from), others().map(subnet))?;
                let probe = |to: u8| {
                    let is_blocked =
                        is_gone(to) || self.blocked.contains(&from) || self.blocked.contains(&to);
                    // A stall lets only small packets through, as when a probe endpoint comes up just before
                    // the peer gives up.
                    let longest = if is_blocked {
                        0
                    } else if is_stalling(to) || is_stalling(from) {
                        52
                    } else {
                        1450
                    };
                    let is_pinged = is_blocked && matches!(step, Step::Pairs { is_second_try: true, .. });
                    let path_details = PathDetails {
                        answers_ping: is_pinged.then_some(!is_gone(to)),
                        containers: Some(ContainerPath { longest, ..ContainerPath::default() }),
                        ..PathDetails::default()
                    };
                    Probe { details: Some(path_details), ..probe(to, 3, if is_blocked { 0 } else { 3 }) }
                };
                let (subnet, report) =
                    report(from, others().filter(|to| peers.contains(&subnet(*to))).map(probe).collect());
                let host = Some(HostState { port: 8472, vni: 1, mtu: 1450, ..HostState::default() });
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

            let probes = reports.values().flatten().flat_map(|report| &report.probes);
            let unanswered = probes.filter(|probe| probe.received == 0).count();
            if unanswered > 0 {
                self.timeouts.borrow_mut().push((request.timeout_ms, unanswered));
            }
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

fn last_line(mesh: &Mesh) -> String {
    let mut out = Vec::new();
    show::print_text(&mut out, mesh, "").unwrap();
    String::from_utf8(out).unwrap().lines().last().unwrap().to_owned()
}

#[test]
fn dead_host_is_named_after_two_short_timeouts() {
    let details = "100 hosts, 9702 of 9900 paths; no response from 192.168.31.7, 198 not tested";

    // A witness that stalls may miss the reply to its ping.
    for (lag_ms, verdict) in [(0, "broken"), (300, "not fully tested")] {
        let world = Simulation { hosts: 100, gone: [7].into(), lag_ms, ..Simulation::default() };
        let (mut mesh, _) = world.survey(false, 1);
        assert_eq!(*world.timeouts.borrow(), [(0, 2 * STEP_WIDTH), (0, WITNESSES)]);

        // The host may run flanneld behind a strict firewall.
        assert_eq!(last_line(&mesh), format!("mesh is not fully tested: {details}"));

        // An earlier health report shows that it runs overlayd.
        mesh.nodes[6].hostname = Some("host7".to_owned());
        assert_eq!(last_line(&mesh), format!("mesh is {verdict}: {details}"));
    }
}

#[test]
fn blocked_host_costs_one_raised_timeout_and_all_its_paths_fail() {
    let world = Simulation { hosts: 100, blocked: [7].into(), lag_ms: 300, ..Simulation::default() };
    let (mesh, _) = world.survey(false, 1);
    assert_eq!(*world.timeouts.borrow(), [(0, 32), (0, 198 - 32), (300 * TIMEOUT_PER_LAG, 198)]);
    assert_eq!(last_line(&mesh), "mesh is broken: 100 hosts, 9702 of 9900 paths");
}

#[test]
fn skipped_paths_are_probed_if_their_host_comes_back() {
    // The ring has three steps, and the witnesses' attempt has three requests.
    for return_at in 1..6 {
        let world =
            Simulation { hosts: 40, gone: [7].into(), return_at: Some(return_at), ..Simulation::default() };
        assert_eq!(world.survey(false, 1).0.reached(), (1560, 1560), "{return_at}");
    }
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
        return_at in prop::option::weighted(0.3, 0..9_usize),
        is_sample: bool,
        seed in 0..u64::MAX / 2,
    ) {
        let world = Simulation { hosts, blocked, gone, pauses, return_at, ..Simulation::default() };
        let (mesh, _) = world.survey(is_sample, seed);
        for (from, to) in (1..=hosts).flat_map(|from| (1..=hosts).map(move |to| (from, to))) {
            let Some(path) = mesh.path(subnet(from), subnet(to)) else { continue };
            let is_closed = world.blocked.contains(&from) || world.blocked.contains(&to);
            let is_there = |host: &u8| !world.gone.contains(host);
            let is_steady =
                |host: &u8| is_there(host) && world.pauses.iter().all(|(_, paused)| paused != host);
            let has_reported = |host: &u8| is_there(host) || return_at.is_some();
            prop_assert!(
                !path.fails() || is_closed && [from, to].iter().all(has_reported),
                "{from} {to} {path:?}"
            );
            prop_assert!(
                path.fails() == is_closed || ![from, to].iter().all(is_steady),
                "{from} {to} {path:?}"
            );
        }
    }
}
