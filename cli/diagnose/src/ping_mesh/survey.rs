//! Schedules the probes of `cli ping-mesh`, and decides which losses prove a fault. The caller delivers the
//! requests to the hosts.
//!
//! The hosts are arranged in a ring, and each step probes peers at a greater distance. Pairs with losses are
//! then probed again. A path is reported as failed only if both attempts fail, and both hosts ran without
//! stalling during the second. Any other loss is "not tested", because a late or busy host loses probes even
//! in a healthy network.
//!
//! If hosts report that they had to wait for the CPU, later steps get more time, and the pairs that have lost
//! probes so far repeat their first attempt.
//!
//! A [silent](super::silence) host would make every step last for its whole timeout, so the ring skips it
//! from then on. If it reports, its remaining paths are probed together. If not, only a few witnesses probe
//! it again.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::tally;
use overlay_api::wire::{
    lease::Lease,
    mesh::{
        MAX_DURATION, Probe, ProbeReport, ProbeRequest,
        step::{Step, neighbours, ring},
    },
};
use overlay_types::Subnet;

use super::{
    Reports,
    matrix::{Inconclusive, Mesh, Pairs, PathResult},
    path_fault::PathFault,
    silence::silent_hosts,
};
use crate::host_names::HostNames;

/// The number of peers on each side in the ring that a host probes in one step.
const STEP_WIDTH: usize = 8;
/// The number of peers on each side that a host probes when sampling.
const SAMPLE_WIDTH: usize = 2;
/// The maximum number of hosts with losses that probe additional peers when sampling.
const MAX_SUSPECTS: usize = 8;
/// The number of hosts that probe a silent host again if it has not reported.
const WITNESSES: usize = 4;
/// The maximum number of pairs in one request. The size matters because every host reads the request.
const MAX_PAIRS: usize = 2000;
/// A step's timeout is at least this multiple of the longest lag, because its tests need several round trips.
const TIMEOUT_PER_LAG: u64 = 16;
/// The limit of that timeout. A broken path makes each of its steps take this long.
const MAX_RAISED_TIMEOUT_MS: u64 = 8000;

/// The participation of the sender and the receiver of each path in the second attempt.
type ParticipationByPath = BTreeMap<(Subnet, Subnet), [Participation; 2]>;

/// The state of one probe run across all its steps.
pub(super) struct Survey<'a, Ask> {
    leases: &'a [Lease],
    request: &'a ProbeRequest,
    /// The timeout of the next step.
    timeout_ms: u64,
    /// The callback that sends a request and returns the reports of the given hosts.
    send_request: Ask,
    /// Each host's state and its latest probe of each peer.
    reports: Reports,
    /// The hosts that have failed to respond, and are no longer waited for.
    unresponsive: BTreeSet<Subnet>,
    /// The hosts that have responded to any request.
    responded: BTreeSet<Subnet>,
    /// The session number of the next second attempt.
    session: u64,
    /// The hosts that have made a second attempt.
    retried: BTreeSet<Subnet>,
    /// The sampled paths, or `None` if all paths are probed.
    sample: Option<Pairs>,
}

impl<'a, E, Ask: AsyncFnMut(&ProbeRequest, &BTreeSet<Subnet>) -> Result<Reports, E>> Survey<'a, Ask> {
    pub(super) fn new(leases: &'a [Lease], request: &'a ProbeRequest, send_request: Ask) -> Self {
        Self {
            leases,
            request,
            timeout_ms: request.timeout_ms,
            send_request,
            reports: Reports::new(),
            unresponsive: BTreeSet::new(),
            responded: BTreeSet::new(),
            session: 0,
            retried: BTreeSet::new(),
            sample: None,
        }
    }

    /// Runs all steps and returns the mesh. `names` derives the hosts' display names from their reports.
    pub(super) async fn run(
        mut self,
        is_sample: bool,
        seed: u64,
        names: impl Fn(&Reports) -> HostNames,
    ) -> Result<Mesh, E> {
        let hosts: BTreeSet<Subnet> = self.leases.iter().map(|lease| lease.subnet).collect();
        let ring = ring(seed, hosts.iter().copied());
        let is_sample = is_sample && ring.len() > 2 * SAMPLE_WIDTH + 1;
        let max_distance = if is_sample { SAMPLE_WIDTH } else { ring.len() / 2 };
        self.session = seed;

        for nearest in (1..=max_distance).step_by(STEP_WIDTH) {
            let farthest = max_distance.min(nearest + STEP_WIDTH - 1);
            let skipped = self.silent_hosts();
            let request =
                ProbeRequest { skipped, ..self.request_for(Step::Ring { seed, nearest, farthest }) };
            self.probe(&request, &hosts).await?;
        }
        self.await_late_hosts_again();

        if is_sample {
            self.sample = Some(pairs_around(&ring, 0..ring.len(), 1, SAMPLE_WIDTH));
            self.probe_suspects(&ring).await?;
        }
        let absent = self.confirm_absent_hosts().await?;
        let lossy_pairs = |mesh: &Mesh| {
            let mut pairs = mesh.lossy_pairs();
            pairs.retain(|(a, b)| !absent.contains_key(a) && !absent.contains_key(b));
            pairs
        };

        self.complete_first_attempt(lossy_pairs(&self.mesh(&HostNames::new()))).await?;

        let first_attempt = self.mesh(&HostNames::new());
        let participation = self.try_all_again(&lossy_pairs(&first_attempt), None).await?;

        let mut mesh = self.mesh(&names(&self.reports));
        mesh.mark_inconclusive(|from, to, path| {
            // The sender ignores the receiver's lease, which is certain without any probe.
            if matches!(path, PathResult::Unreachable { sent: 0, .. }) {
                return None;
            }
            if let Some(reason) = absent.get(&to) {
                return Some(*reason);
            }
            inconclusive_reason(first_attempt.path(from, to), path, participation.get(&(from, to)).copied())
        });
        Ok(mesh)
    }

    fn silent_hosts(&self) -> BTreeSet<Subnet> {
        silent_hosts(self.reports.values().flatten())
    }

    /// Gives another chance to the hosts that have missed a request, but have responded to another.
    fn await_late_hosts_again(&mut self) {
        self.unresponsive = &self.unresponsive - &self.responded;
    }

    /// Makes witnesses probe the silent hosts that have never responded. Returns those that still show no
    /// sign of life, each with the reason why the paths to it are not tested.
    async fn confirm_absent_hosts(&mut self) -> Result<BTreeMap<Subnet, Inconclusive>, E> {
        let silent = self.silent_hosts();
        let suspects = &silent - &self.responded;
        if suspects.is_empty() {
            return Ok(BTreeMap::new());
        }

        let mesh = self.mesh(&HostNames::new());
        let mut pairs = Pairs::new();
        for suspect in suspects {
            let has_probed =
                |host: &Subnet| mesh.path(*host, suspect).is_some_and(|path| path.counts().0 > 0);
            let mut witnesses: Vec<Subnet> = self.responded.iter().copied().filter(has_probed).collect();
            // A host that is silent itself may reach nobody.
            witnesses.sort_by_key(|witness| silent.contains(witness));
            pairs.extend(witnesses.into_iter().take(WITNESSES).map(|witness| (witness, suspect)));
        }

        // A raised timeout is for tests with many round trips, and one reply is enough here.
        let participation = self.try_all_again(&pairs, Some(self.request.timeout_ms)).await?;
        self.await_late_hosts_again();
        // A witness must still report the cause if it has losses on another path.
        self.retried.clear();

        let mesh = self.mesh(&HostNames::new());
        let mut absent = BTreeMap::new();
        for host in &self.silent_hosts() - &self.responded {
            let paths = || pairs.iter().filter(|(_, suspect)| *suspect == host);
            let answers_no_ping = paths()
                .all(|(from, to)| mesh.path(*from, *to).and_then(PathResult::fault) == Some(PathFault::Down));
            let has_steady_witness = paths().any(|path| participation[path][0] == Participation::Steady);
            absent.insert(host, Inconclusive::Absent { is_down: answers_no_ping && has_steady_witness });
        }
        Ok(absent)
    }

    fn mesh(&self, names: &HostNames) -> Mesh {
        Mesh::from_reports(self.leases, &self.reports, names, self.sample.as_ref())
    }

    /// Extends the sample by making the hosts with the most losses probe more peers.
    async fn probe_suspects(&mut self, ring: &[Subnet]) -> Result<(), E> {
        let lossy = self.mesh(&HostNames::new()).lossy_pairs();
        let losses = tally(lossy.iter().flat_map(|(a, b)| [*a, *b]));
        let is_worse = |(host, other): &(Subnet, Subnet)| {
            losses[host] >= losses[other] && !self.unresponsive.contains(host)
        };
        let suspects = lossy.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).filter(is_worse);
        let suspects: BTreeSet<Subnet> = suspects.map(|(host, _)| host).collect();
        let indexes = (0..ring.len()).filter(|at| suspects.contains(&ring[*at])).take(MAX_SUSPECTS);
        let more = pairs_around(ring, indexes, SAMPLE_WIDTH + 1, SAMPLE_WIDTH + STEP_WIDTH);
        let pairs: Vec<_> = more.iter().copied().filter(|(a, b)| a < b).collect();
        self.sample.get_or_insert_default().extend(more);
        self.probe_pairs(pairs).await
    }

    /// Probes those of the `lossy` pairs that were skipped, or that may have lacked time. This is far cheaper
    /// than a second attempt, in which the hosts search for the cause of each loss.
    async fn complete_first_attempt(&mut self, lossy: Pairs) -> Result<(), E> {
        let mesh = self.mesh(&HostNames::new());
        let was_skipped = |(a, b): &(Subnet, Subnet)| {
            [mesh.path(*a, *b), mesh.path(*b, *a)].contains(&Some(&PathResult::NotProbed))
        };
        let (skipped, mut probed): (Pairs, Pairs) = lossy.into_iter().partition(was_skipped);
        for pairs in self.spread(&skipped) {
            self.probe_pairs(pairs).await?;
        }

        if self.timeout_ms > self.request.timeout_ms {
            let silent = self.silent_hosts();
            probed.retain(|(a, b)| !silent.contains(a) && !silent.contains(b));
            for pairs in self.spread(&probed) {
                self.probe_pairs(pairs).await?;
            }
        }
        Ok(())
    }

    /// Makes a first attempt on these pairs.
    async fn probe_pairs(&mut self, pairs: Vec<(Subnet, Subnet)>) -> Result<(), E> {
        let hosts = hosts_of(&pairs);
        let silent = self.silent_hosts();
        let expects_no_reply = pairs.iter().all(|(a, b)| silent.contains(a) || silent.contains(b));

        let mut request = self.request_for(Step::Pairs { pairs, is_second_try: false });
        if expects_no_reply {
            // The step will last for its whole timeout. Only the second attempt needs the raised one.
            request.timeout_ms = self.request.timeout_ms;
        }
        self.probe(&request, &hosts).await.map(drop)
    }

    /// Deals the pairs into steps, so that one step does not get all pairs of a host.
    fn spread(&self, pairs: &Pairs) -> Vec<Vec<(Subnet, Subnet)>> {
        let max_pairs = MAX_PAIRS.min(STEP_WIDTH * self.leases.len().max(1));
        let steps = pairs.len().div_ceil(max_pairs);
        (0..steps).map(|step| pairs.iter().copied().skip(step).step_by(steps).collect()).collect()
    }

    /// Makes a second attempt on these pairs, in as many steps as they need. `timeout_ms` overrides the
    /// current timeout.
    async fn try_all_again(
        &mut self,
        pairs: &Pairs,
        timeout_ms: Option<u64>,
    ) -> Result<ParticipationByPath, E> {
        let mut by_path = BTreeMap::new();
        for pairs in self.spread(pairs) {
            let participation = self.try_again(&pairs, timeout_ms.unwrap_or(self.timeout_ms)).await?;
            let paths = pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]);
            by_path.extend(paths.map(|(a, b)| ((a, b), [participation[&a], participation[&b]])));
        }
        Ok(by_path)
    }

    /// Probes `pairs` a second time, and returns how reliably each host took part. The requests before and
    /// after the probes establish whether a host stalled in between.
    async fn try_again(
        &mut self,
        pairs: &[(Subnet, Subnet)],
        timeout_ms: u64,
    ) -> Result<BTreeMap<Subnet, Participation>, E> {
        let session = self.session;
        self.session += 1;

        let hosts = hosts_of(pairs);
        // These two requests send no probes, so their reports need no time for any.
        let brief = |step| ProbeRequest {
            count: 1,
            timeout_ms: 0,
            containers: false,
            step: Some(step),
            ..self.request.clone()
        };
        let [attend, release] =
            [Step::Attend { session, hosts: hosts.clone() }, Step::Release { session, hosts: hosts.clone() }]
                .map(brief);
        let retry = ProbeRequest {
            timeout_ms,
            ..self.request_for(Step::Pairs { pairs: pairs.to_vec(), is_second_try: true })
        };

        let attending = self.send(&attend, &hosts).await?;
        let probing = self.probe(&retry, &hosts).await?;
        let released = self.send(&release, &hosts).await?;
        let participation = |host: &Subnet| match (attending.get(host), released.get(host)) {
            (Some(Ok(_)), Some(Ok(report))) if probing.contains(host) && report.was_steady == Some(true) => {
                Participation::Steady
            }
            _ if matches!(self.reports.get(host), Some(Ok(_))) => Participation::Busy,
            _ => Participation::Absent,
        };
        Ok(hosts.iter().map(|host| (*host, participation(host))).collect())
    }

    /// Sends a request, and waits for those of `hosts` that have been responsive so far.
    async fn send(&mut self, request: &ProbeRequest, hosts: &BTreeSet<Subnet>) -> Result<Reports, E> {
        let awaited = hosts - &self.unresponsive;
        let answers =
            if awaited.is_empty() { Reports::new() } else { (self.send_request)(request, &awaited).await? };
        self.unresponsive.extend(awaited.iter().filter(|host| !matches!(answers.get(host), Some(Ok(_)))));
        self.responded.extend(answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(host, _)| *host));
        Ok(answers)
    }

    /// Raises the timeout for a host with this lag, unless the hosts would reject such a long request.
    fn slow_down(&mut self, lag_ms: u64) {
        let timeout_ms = lag_ms.saturating_mul(TIMEOUT_PER_LAG).min(MAX_RAISED_TIMEOUT_MS);
        let slower = ProbeRequest { timeout_ms, ..self.request.clone() };
        if slower.duration() <= MAX_DURATION {
            self.timeout_ms = self.timeout_ms.max(timeout_ms);
        }
    }

    fn request_for(&self, step: Step) -> ProbeRequest {
        ProbeRequest { step: Some(step), timeout_ms: self.timeout_ms, ..self.request.clone() }
    }

    /// Runs one step and merges its reports. Returns the hosts that have reported.
    async fn probe(
        &mut self,
        request: &ProbeRequest,
        hosts: &BTreeSet<Subnet>,
    ) -> Result<BTreeSet<Subnet>, E> {
        let mut reported = BTreeSet::new();
        for (host, answer) in self.send(request, hosts).await? {
            let new = match answer {
                Ok(new) => new,
                Err(why) => {
                    self.reports.entry(host).or_insert(Err(why));
                    continue;
                }
            };
            self.slow_down(new.lag_ms.unwrap_or(0));
            let is_second_try = matches!(request.step, Some(Step::Pairs { is_second_try: true, .. }));
            let replaces_state = is_second_try && self.retried.insert(host);
            let known = self.reports.remove(&host).and_then(Result::ok);
            self.reports.insert(host, Ok(merge(known, new, replaces_state)));
            reported.insert(host);
        }
        Ok(reported)
    }
}

/// Merges a `new` report into the `known` one, keeping the latest probe of each peer.
///
/// The host's state comes from its first report, or from its first report of a second attempt
/// (`replaces_state`). Other reports only add faults.
fn merge(known: Option<ProbeReport>, new: ProbeReport, replaces_state: bool) -> ProbeReport {
    let mut merged = known.unwrap_or_else(|| new.clone());
    let families = [
        (&mut merged.probes, &mut merged.host, new.probes, new.host),
        (&mut merged.ipv6, &mut merged.ipv6_host, new.ipv6, new.ipv6_host),
    ];
    for (probes, state, new_probes, new_state) in families {
        let latest: BTreeMap<Subnet, Probe> =
            probes.drain(..).chain(new_probes).map(|probe| (probe.subnet, probe)).collect();
        probes.extend(latest.into_values());
        match (state.as_mut(), new_state) {
            (Some(state), Some(mut new)) if !replaces_state => {
                new.faults.retain(|fault| !state.faults.contains(fault));
                state.faults.extend(new.faults);
            }
            (_, new) => *state = new,
        }
    }
    merged
}

/// Returns the paths in both directions between the hosts at `indexes` and their ring neighbours at distances
/// `nearest` to `farthest`.
fn pairs_around(
    ring: &[Subnet],
    indexes: impl Iterator<Item = usize>,
    nearest: usize,
    farthest: usize,
) -> Pairs {
    indexes
        .flat_map(|at| {
            neighbours(ring, at, nearest, farthest).flat_map(move |peer| [(ring[at], peer), (peer, ring[at])])
        })
        .collect()
}

fn hosts_of(pairs: &[(Subnet, Subnet)]) -> BTreeSet<Subnet> {
    pairs.iter().flat_map(|(a, b)| [*a, *b]).collect()
}

/// How reliably a host took part in the second attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Participation {
    /// The host ran throughout without stalling.
    Steady,
    /// The host stalled or missed a request.
    Busy,
    /// The host has never reported.
    Absent,
}

/// Returns the reason why a path's failure is inconclusive, or `None` if it is confirmed. `first` is the
/// result of the first attempt, and `ends` is the participation of the sender and the receiver in the second.
fn inconclusive_reason(
    first: Option<&PathResult>,
    path: &PathResult,
    ends: Option<[Participation; 2]>,
) -> Option<Inconclusive> {
    let Some(ends @ [from, to]) = ends else { return Some(Inconclusive::Differs) };
    let agrees = match (first.and_then(PathResult::fault), path.fault()) {
        (Some(PathFault::PathMtu { longest: before, .. }), Some(PathFault::PathMtu { longest, .. })) => {
            before == longest || before.min(longest) == 0
        }
        // A late peer can cause other kinds of loss, so the first attempt must also have shown an MTU fault.
        (_, Some(PathFault::PathMtu { .. })) => false,
        _ => first.is_some_and(PathResult::fails),
    };
    match () {
        () if to == Participation::Absent => {
            Some(Inconclusive::Absent { is_down: path.fault() == Some(PathFault::Down) })
        }
        () if ends.contains(&Participation::Busy) => {
            Some(Inconclusive::Busy { is_sender: from == Participation::Busy })
        }
        () => (!agrees).then_some(Inconclusive::Differs),
    }
}

#[cfg(test)]
#[path = "survey_tests.rs"]
mod tests;
