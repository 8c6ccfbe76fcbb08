//! Decides which hosts probe which, step by step, and which losses count. The caller carries the requests.
//!
//! A path fails only if it fails in two tries, and both hosts were there without a pause during the second. Any other loss is "not
//! tested": a late host, or a busy one, loses probes in a sound network.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::tally;
use overlay_api::wire::{
    lease::Lease,
    mesh::{
        Probe, ProbeReport, ProbeRequest,
        step::{Step, neighbours, ring},
    },
};
use overlay_types::Subnet;

use super::{
    Reports,
    matrix::{Doubt, Mesh, Pairs, PathResult},
    way::PathFault,
};
use crate::host_names::HostNames;

/// In one step a host probes so many hosts before it in the ring, and as many after it. In a sample that is `SAMPLE`.
const WIDTH: usize = 8;
const SAMPLE: usize = 2;
/// How many hosts of a sample get a closer look.
const SUSPECTS: usize = 8;
/// The most pairs in one request, which every host reads.
const MOST_PAIRS: usize = 2000;

pub(super) struct Survey<'a, Ask> {
    leases: &'a [Lease],
    request: &'a ProbeRequest,
    /// Sends a request, and returns the reports of these hosts.
    ask: Ask,
    /// Each host's state and its latest probe of each peer.
    reports: Reports,
    /// The hosts that are not waited for any more.
    silent: BTreeSet<Subnet>,
    /// The hosts that have made a second try.
    examined: BTreeSet<Subnet>,
    /// The paths of a sample.
    sample: Option<Pairs>,
}

impl<'a, E, Ask: AsyncFnMut(&ProbeRequest, &BTreeSet<Subnet>) -> Result<Reports, E>> Survey<'a, Ask> {
    pub(super) fn new(leases: &'a [Lease], request: &'a ProbeRequest, ask: Ask) -> Self {
        let (silent, examined) = Default::default();
        Self { leases, request, ask, reports: Reports::new(), silent, examined, sample: None }
    }

    /// `names` says what the hosts are called, given their reports.
    pub(super) async fn run(
        mut self,
        is_sample: bool,
        seed: u64,
        names: impl Fn(&Reports) -> HostNames,
    ) -> Result<Mesh, E> {
        let hosts: BTreeSet<Subnet> = self.leases.iter().map(|lease| lease.subnet).collect();
        let ring = ring(seed, hosts.iter().copied());
        let is_sample = is_sample && ring.len() > 2 * SAMPLE + 1;
        let end = if is_sample { SAMPLE } else { ring.len() / 2 };
        for nearest in (1..=end).step_by(WIDTH) {
            self.probe(Step::Ring { seed, nearest, farthest: end.min(nearest + WIDTH - 1) }, &hosts).await?;
        }
        // One that has missed a step gets another chance.
        self.silent.retain(|host| !matches!(self.reports.get(host), Some(Ok(_))));
        if is_sample {
            self.sample = Some(pairs_around(&ring, 0..ring.len(), 1, SAMPLE));
            self.look_closer(&ring).await?;
        }
        let first = self.mesh(&HostNames::new());
        let mut doubts = BTreeMap::new();
        let pairs = Vec::from_iter(first.doubtful());
        for (session, pairs) in (seed..).zip(pairs.chunks(MOST_PAIRS.min(WIDTH * hosts.len().max(1)))) {
            let presence = self.try_again(session, pairs).await?;
            let paths = pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]);
            doubts.extend(paths.map(|(a, b)| ((a, b), [presence[&a], presence[&b]])));
        }
        let mut mesh = self.mesh(&names(&self.reports));
        mesh.set_aside(|from, to, path| doubt(first.path(from, to), path, doubts.get(&(from, to)).copied()));
        Ok(mesh)
    }

    fn mesh(&self, names: &HostNames) -> Mesh {
        Mesh::of(self.leases, &self.reports, names, self.sample.as_ref())
    }

    /// Has the hosts with the most losses probe more peers.
    async fn look_closer(&mut self, ring: &[Subnet]) -> Result<(), E> {
        let doubtful = self.mesh(&HostNames::new()).doubtful();
        let losses = tally(doubtful.iter().flat_map(|(a, b)| [*a, *b]));
        let is_worse =
            |(host, other): &(Subnet, Subnet)| losses[host] >= losses[other] && !self.silent.contains(host);
        let suspects = doubtful.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).filter(is_worse);
        let suspects: BTreeSet<Subnet> = suspects.map(|(host, _)| host).collect();
        let places = (0..ring.len()).filter(|at| suspects.contains(&ring[*at])).take(SUSPECTS);
        let more = pairs_around(ring, places, SAMPLE + 1, SAMPLE + WIDTH);
        let pairs: Vec<_> = more.iter().copied().filter(|(a, b)| a < b).collect();
        let hosts = hosts_of(&pairs);
        self.sample.get_or_insert_default().extend(more);
        self.probe(Step::Pairs { pairs, is_second_try: false }, &hosts).await.map(drop)
    }

    async fn try_again(
        &mut self,
        session: u64,
        pairs: &[(Subnet, Subnet)],
    ) -> Result<BTreeMap<Subnet, Presence>, E> {
        let hosts = hosts_of(pairs);
        // Earlier releases probe at every request. This keeps that short.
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
        let attending = self.send(&attend, &hosts).await?;
        let probing = self.probe(Step::Pairs { pairs: pairs.to_vec(), is_second_try: true }, &hosts).await?;
        let released = self.send(&release, &hosts).await?;
        let presence = |host: &Subnet| match (attending.get(host), released.get(host)) {
            (Some(Ok(_)), Some(Ok(report))) if probing.contains(host) => match report.was_steady {
                Some(true) => Presence::Steady,
                Some(false) => Presence::Busy,
                None => Presence::Unwatched,
            },
            _ if matches!(self.reports.get(host), Some(Ok(_))) => Presence::Busy,
            _ => Presence::Absent,
        };
        Ok(hosts.iter().map(|host| (*host, presence(host))).collect())
    }

    /// Waits for those of these hosts that have answered so far.
    async fn send(&mut self, request: &ProbeRequest, hosts: &BTreeSet<Subnet>) -> Result<Reports, E> {
        let awaited = hosts - &self.silent;
        let answers = if awaited.is_empty() { Reports::new() } else { (self.ask)(request, &awaited).await? };
        self.silent.extend(awaited.iter().filter(|host| !matches!(answers.get(host), Some(Ok(_)))));
        Ok(answers)
    }

    /// Returns the hosts that have reported.
    async fn probe(&mut self, step: Step, hosts: &BTreeSet<Subnet>) -> Result<BTreeSet<Subnet>, E> {
        let request = ProbeRequest { step: Some(step.clone()), ..self.request.clone() };
        let ipv4_of: BTreeMap<Subnet, Subnet> =
            self.leases.iter().filter_map(|it| Some((it.name().ipv6()?, it.subnet))).collect();
        let mut reported = BTreeSet::new();
        for (host, answer) in self.send(&request, hosts).await? {
            let mut new = match answer {
                Ok(new) => new,
                Err(why) => {
                    self.reports.entry(host).or_insert(Err(why));
                    continue;
                }
            };
            if let Step::Pairs { .. } = step {
                // An earlier release also probes hosts that take no part.
                let Some(peers) = step.peers(host, std::iter::empty()) else { continue };
                new.probes.retain(|probe| peers.contains(&probe.subnet));
                new.ipv6.retain(|probe| ipv4_of.get(&probe.subnet).is_some_and(|peer| peers.contains(peer)));
            }
            let is_second_try = matches!(step, Step::Pairs { is_second_try: true, .. });
            let replaces_state = is_second_try && self.examined.insert(host);
            let known = self.reports.remove(&host).and_then(Result::ok);
            self.reports.insert(host, Ok(merge(known, new, replaces_state)));
            reported.insert(host);
        }
        Ok(reported)
    }
}

/// Takes the `new` probes. The host's state comes from its first report, or its first of a second try; later faults are added.
fn merge(known: Option<ProbeReport>, new: ProbeReport, replaces_state: bool) -> ProbeReport {
    let mut all = known.unwrap_or_else(|| new.clone());
    let families = [
        (&mut all.probes, &mut all.host, new.probes, new.host),
        (&mut all.ipv6, &mut all.ipv6_host, new.ipv6, new.ipv6_host),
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
    all
}

/// Both directions between the hosts at these `places` and their neighbours.
fn pairs_around(
    ring: &[Subnet],
    places: impl Iterator<Item = usize>,
    nearest: usize,
    farthest: usize,
) -> Pairs {
    places
        .flat_map(|at| {
            neighbours(ring, at, nearest, farthest).flat_map(move |peer| [(ring[at], peer), (peer, ring[at])])
        })
        .collect()
}

fn hosts_of(pairs: &[(Subnet, Subnet)]) -> BTreeSet<Subnet> {
    pairs.iter().flat_map(|(a, b)| [*a, *b]).collect()
}

/// What is known of a host during a second try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Steady,
    /// It has reported before and after, but its release does not say whether its stand-in was there between.
    Unwatched,
    Busy,
    Absent,
}

/// Why the loss on a path does not count, given its `first` try and the presence of its sender and receiver in the second.
fn doubt(first: Option<&PathResult>, path: &PathResult, ends: Option<[Presence; 2]>) -> Option<Doubt> {
    // The sender has left out that lease, which takes no probe to know.
    if matches!(path, PathResult::Unreachable { sent: 0, .. }) {
        return None;
    }
    let Some(ends @ [from, to]) = ends else { return Some(Doubt::Differs) };
    let needs_stand_ins = matches!(
        path.fault(),
        Some(PathFault::Forwarding { .. } | PathFault::Length { .. } | PathFault::Shortcut { .. })
    );
    let agrees = match (first.and_then(PathResult::fault), path.fault()) {
        (Some(PathFault::Length { longest: before, .. }), Some(PathFault::Length { longest, .. })) => {
            before == longest || before.min(longest) == 0
        }
        // A late peer causes other losses, so the first try must have shown this one.
        (_, Some(PathFault::Length { .. })) => false,
        _ => first.is_some_and(PathResult::fails),
    };
    match () {
        () if to == Presence::Absent => {
            Some(Doubt::Absent { is_down: path.fault() == Some(PathFault::Down) })
        }
        () if ends.contains(&Presence::Busy) => Some(Doubt::Busy { is_sender: from == Presence::Busy }),
        () if needs_stand_ins && ends.contains(&Presence::Unwatched) => Some(Doubt::EarlierRelease),
        () => (!agrees).then_some(Doubt::Differs),
    }
}

#[cfg(test)]
#[path = "survey_tests.rs"]
mod tests;
