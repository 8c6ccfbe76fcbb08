//! Combines the leases and probe reports of `cli ping-mesh` into a [`Mesh`], which has one result for each
//! path. A path is an ordered pair of hosts.
//!
//! This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
    net::IpAddr,
};

use cli_common::{hosts::Host, output, section::tally};
use overlay_api::wire::{
    lease::Lease,
    mesh::{
        HostState, PathDetails, Probe, Rtt,
        node_report::{ENDED, NodeReport, unit_name},
    },
};
use overlay_types::{Family, Subnet};

use super::{
    Reports,
    path_fault::{PathFault, PathSide, first_fault},
    requirements::Requirements,
    silence::is_answered,
};
use crate::{
    host_names::HostNames,
    network_state::{describe_missing_lease, hosts_without_lease},
    problem::Problems,
    response::{NoResponse, exit_reason},
};

/// A host in the mesh, which is the holder of a subnet lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MeshHost {
    /// The subnet that identifies the host in requests and reports. In a dual-stack network this is the IPv4
    /// subnet, even in [`Mesh::ipv6`].
    pub(super) id: Subnet,
    pub(super) subnet: Subnet,
    pub(super) public_ip: IpAddr,
    /// The display name: the host's name, or else its public address, followed by the subnet if several
    /// leases share the address.
    pub(super) name: String,
    /// Whether `name` is a host name rather than an address.
    pub(super) is_named: bool,
    /// The host name from the probe report, or from the last health report if the host does not respond.
    pub(super) hostname: Option<String>,
    /// The systemd unit that runs overlayd.
    pub(super) unit: String,
    /// The reason why the host's report is missing, if it is.
    pub(super) no_report: Option<NoResponse>,
    /// The state that the host has reported. `None` if there is no report, or if the host has rejected the
    /// request.
    pub(super) host: Option<HostState>,
}

/// The result of probing the path from one host to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathResult {
    /// At least one probe was answered, and nothing else is known to be wrong.
    Reached { sent: u32, received: u32, rtt: Option<Rtt> },
    /// Probes between the hosts were answered, but containers' packets are lost.
    ContainersBlocked { sent: u32, received: u32, rtt: Option<Rtt>, fault: PathFault },
    /// No probe was answered.
    Unreachable { sent: u32, why: Option<String>, fault: Option<PathFault> },
    /// The sender did not know the receiver's lease.
    NotProbed,
    /// The sender has not reported.
    NoReport,
    /// Probes were lost, but the loss is inconclusive.
    NotTested { sent: u32, received: u32, reason: Inconclusive },
}

/// The reason why lost probes do not prove a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Inconclusive {
    /// The receiver has never reported. `is_down` is set if it does not respond to a ping either.
    Absent { is_down: bool },
    /// One of the two hosts stalled or missed a step.
    Busy { is_sender: bool },
    /// The two attempts had different results.
    Differs,
    /// The test of the tunnel's port or of the fast path had no result.
    Unfinished,
}

impl Inconclusive {
    /// Returns whether the cause is usually a brief delay, so that another run is likely to have a result.
    pub(super) fn is_transient(self) -> bool {
        match self {
            Self::Busy { .. } | Self::Differs => true,
            Self::Absent { .. } | Self::Unfinished => false,
        }
    }
}

/// A set of paths, each given by the [IDs](MeshHost::id) of its sender and receiver.
pub(super) type Pairs = BTreeSet<(Subnet, Subnet)>;

impl PathResult {
    /// Returns whether the path works without any loss.
    pub(super) fn is_healthy(&self) -> bool {
        matches!(self, Self::Reached { sent, received, .. } if received >= sent)
    }

    /// Returns whether the sender has reported that probes were lost or not sent.
    pub(super) fn has_losses(&self) -> bool {
        !self.is_healthy() && *self != Self::NoReport
    }

    /// Returns the numbers of probes sent and answered.
    pub(super) fn counts(&self) -> (u32, u32) {
        match *self {
            Self::Reached { sent, received, .. }
            | Self::ContainersBlocked { sent, received, .. }
            | Self::NotTested { sent, received, .. } => (sent, received),
            Self::Unreachable { sent, .. } => (sent, 0),
            Self::NotProbed | Self::NoReport => (0, 0),
        }
    }

    pub(super) fn fails(&self) -> bool {
        matches!(self, Self::ContainersBlocked { .. } | Self::Unreachable { .. } | Self::NotProbed)
    }

    /// Returns the size of the largest packet that passes, if larger ones are lost and the size was
    /// determined.
    pub(super) fn path_mtu(&self) -> Option<u16> {
        if let PathFault::PathMtu { longest: longest @ 1.., .. } = self.fault()? {
            Some(longest)
        } else {
            None
        }
    }

    /// Returns the fault, if it is known.
    pub(super) fn fault(&self) -> Option<PathFault> {
        match self {
            Self::ContainersBlocked { fault, .. } => Some(*fault),
            Self::Unreachable { fault, .. } => *fault,
            Self::Reached { .. } | Self::NotProbed | Self::NoReport | Self::NotTested { .. } => None,
        }
    }
}

/// The results of all probed paths between the hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Mesh {
    pub(super) nodes: Vec<MeshHost>,
    /// The index of each host in `nodes`, keyed by its ID.
    index_by_id: BTreeMap<Subnet, usize>,
    /// The results, keyed by the indexes of the sender and the receiver.
    pub(super) paths: BTreeMap<(usize, usize), PathResult>,
    /// Whether only a sample of the paths was probed.
    pub(super) is_sample: bool,
    /// The mesh of the IPv6 subnets in a dual-stack network. It is shown only where it differs from IPv4.
    pub(super) ipv6: Option<Box<Mesh>>,
    /// The paths on which packets were seen encrypted.
    pub(super) encrypted: Pairs,
    /// The paths that rely on keepalives to stay open while idle, and for which this has not been verified.
    pub(super) untested_when_idle: Pairs,
    /// The hosts whose own TCP connections are dropped or redirected, so that they cannot test TCP.
    pub(super) untested_tcp: BTreeSet<Subnet>,
    /// The ID of the relay of each path between two sites.
    pub(super) relays: BTreeMap<(Subnet, Subnet), Subnet>,
    /// The requirements of the network config.
    pub(super) requirements: Requirements,
    /// Suggested changes to the network config that would fix paths.
    pub(super) fixes: Problems,
    /// A message for each host that should have a lease but has none, keyed by its address or name.
    pub(super) missing: BTreeMap<String, String>,
}

impl Mesh {
    /// Builds a mesh whose hosts have no names.
    #[cfg(test)]
    pub(super) fn new(leases: &[Lease], reports: &Reports) -> Self {
        Self::from_reports(leases, reports, &HostNames::new(), None)
    }

    /// Builds the mesh, with the hosts sorted by public address and then by subnet. Every loss is treated as
    /// real until [`Self::mark_inconclusive`] is called.
    pub(super) fn from_reports(
        leases: &[Lease],
        reports: &Reports,
        names: &HostNames,
        sample: Option<&Pairs>,
    ) -> Self {
        let primary_leases = leases.iter().map(|lease| (lease.subnet, lease.clone()));
        let mut mesh = Self::for_family(primary_leases.collect(), reports, names, sample);
        let ipv6_leases: BTreeMap<Subnet, Lease> =
            leases.iter().filter_map(|lease| Some((lease.subnet, lease.ipv6_lease()?))).collect();
        if !ipv6_leases.is_empty() {
            mesh.add_ipv6(Self::for_family(Vec::from_iter(ipv6_leases), reports, names, sample));
        }
        mesh
    }

    /// Attaches the IPv6 mesh, and marks the paths that carry only IPv4 as broken. Faults that a host reports
    /// for both families are kept only once.
    fn add_ipv6(&mut self, mut ipv6: Self) {
        for ((from, to), path) in &mut self.paths {
            let from = &self.nodes[*from];
            let to = &self.nodes[*to];
            if let PathResult::Reached { sent, received, rtt } = *path
                && let Some(
                    ipv6_result @ (PathResult::ContainersBlocked { .. } | PathResult::Unreachable { .. }),
                ) = ipv6.path(from.id, to.id)
            {
                // Where one device carries both families, its port is closed for both.
                let shared = from
                    .host
                    .as_ref()
                    .map(|host| PathFault::RepliesOnly { encapsulation: host.encapsulation() });
                let fault = ipv6_result.fault().filter(|fault| Some(*fault) == shared);
                *path = PathResult::ContainersBlocked {
                    sent,
                    received,
                    rtt,
                    fault: fault.unwrap_or(PathFault::Ipv6),
                };
            }
        }
        for ipv6_node in &mut ipv6.nodes {
            let Some(node) = self.node(ipv6_node.id) else { continue };
            // Use the same display name in both families.
            ipv6_node.name.clone_from(&node.name);
            if let Some((ipv4_state, ipv6_state)) = node.host.as_ref().zip(ipv6_node.host.as_mut()) {
                ipv6_state.faults.retain(|fault| !ipv4_state.faults.contains(fault));
                let why = ipv4_state.unprobed.as_ref().map(discriminant);
                ipv6_state.unprobed.take_if(|ipv6_reason| why == Some(discriminant(ipv6_reason)));
            }
        }
        self.encrypted.retain(|ids| ipv6.path(ids.0, ids.1).is_none() || ipv6.encrypted.contains(ids));
        self.untested_when_idle.extend(&ipv6.untested_when_idle);
        self.untested_tcp.extend(&ipv6.untested_tcp);
        self.ipv6 = Some(Box::new(ipv6));
    }

    /// Returns this mesh, followed by the IPv6 mesh in a dual-stack network.
    pub(super) fn families(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.ipv6.as_deref())
    }

    /// Returns the hosts of both families.
    pub(super) fn all_nodes(&self) -> impl Iterator<Item = &MeshHost> {
        self.families().flat_map(|mesh| &mesh.nodes)
    }

    /// Builds the mesh of one IP family. Each entry of `leases` is paired with the ID of its host.
    fn for_family(
        mut leases: Vec<(Subnet, Lease)>,
        reports: &Reports,
        names: &HostNames,
        sample: Option<&Pairs>,
    ) -> Self {
        leases.sort_by_key(|(_, lease)| (lease.value.public_ip, lease.subnet));
        leases.dedup_by_key(|(id, _)| *id);
        let leases_per_address = tally(leases.iter().map(|(_, lease)| lease.value.public_ip));
        let nodes: Vec<MeshHost> = leases
            .iter()
            .map(|(id, lease)| mesh_host(*id, lease, reports, &leases_per_address, names))
            .collect();
        let index_by_id: BTreeMap<Subnet, usize> = nodes.iter().map(|node| node.id).zip(0..).collect();
        let ends: Vec<(usize, usize)> = match sample {
            Some(pairs) => pairs
                .iter()
                .filter_map(|(from, to)| Some((*index_by_id.get(from)?, *index_by_id.get(to)?)))
                .collect(),
            None => (0..nodes.len())
                .flat_map(|from| (0..nodes.len()).filter(move |to| *to != from).map(move |to| (from, to)))
                .collect(),
        };
        let mut mesh = Self { nodes, index_by_id, is_sample: sample.is_some(), ..Self::default() };
        for ends in ends {
            let from = &mesh.nodes[ends.0];
            let to = &mesh.nodes[ends.1];
            let path = path(from, to, reports);
            let probe = find_probe(reports, from, to);
            if probe.is_some_and(|probe| is_encrypted(from, probe)) {
                mesh.encrypted.insert((from.id, to.id));
            }
            let details = probe.and_then(|probe| probe.details).unwrap_or_default();
            if matches!(path, PathResult::Reached { .. } | PathResult::NoReport)
                && is_untested_when_idle(from, to, details)
            {
                mesh.untested_when_idle.insert((from.id, to.id));
            }
            if is_tcp_untested(from, details) {
                mesh.untested_tcp.insert(from.id);
            }
            mesh.relays.extend(details.via.map(|relay| ((from.id, to.id), relay)));
            mesh.paths.insert(ends, path);
        }
        // If all paths work, a reported fault matters only if it affects individual containers, or a host
        // whose container traffic could not be probed.
        if mesh.pairs().all(|(_, _, path)| matches!(path, PathResult::Reached { .. })) {
            for host in mesh.nodes.iter_mut().filter_map(|node| node.host.as_mut()) {
                let is_unprobed = host.unprobed.is_some();
                host.faults.retain(|fault| fault.concerns_some || is_unprobed);
            }
        }
        mesh.drop_unneeded_guesses();
        mesh
    }

    pub(super) fn node(&self, id: Subnet) -> Option<&MeshHost> {
        Some(&self.nodes[*self.index_by_id.get(&id)?])
    }

    /// Returns the host that relays the packets of a path.
    pub(super) fn relay(&self, from: &MeshHost, to: &MeshHost) -> Option<&MeshHost> {
        self.node(*self.relays.get(&(from.id, to.id))?)
    }

    pub(super) fn path(&self, from: Subnet, to: Subnet) -> Option<&PathResult> {
        self.paths.get(&(*self.index_by_id.get(&from)?, *self.index_by_id.get(&to)?))
    }

    /// Returns the unordered pairs of hosts between which probes were lost or not sent.
    pub(super) fn lossy_pairs(&self) -> Pairs {
        let pairs = self.pairs().filter(|(.., path)| path.has_losses());
        pairs.map(|(from, to, _)| (from.id.min(to.id), from.id.max(to.id))).collect()
    }

    /// Marks a failed path as not tested if `reason_for` returns a reason for it.
    pub(super) fn mark_inconclusive(
        &mut self,
        reason_for: impl Fn(Subnet, Subnet, &PathResult) -> Option<Inconclusive>,
    ) {
        for ((from, to), path) in self.paths.iter_mut().filter(|(_, path)| path.fails()) {
            let from = self.nodes[*from].id;
            let to = self.nodes[*to].id;
            let Some(reason) = reason_for(from, to, path) else { continue };
            let (sent, received) = path.counts();
            *path = PathResult::NotTested { sent, received, reason };
            if let Some(ipv6) = &mut self.ipv6
                && let Some((from, to)) = ipv6.index_by_id.get(&from).zip(ipv6.index_by_id.get(&to))
            {
                ipv6.paths.insert((*from, *to), path.clone());
            }
        }
        self.drop_unneeded_guesses();
        self.ipv6.iter_mut().for_each(|ipv6| ipv6.drop_unneeded_guesses());
    }

    /// Adds the names and exit reasons of unresponsive hosts, from the `last` health reports that are still
    /// in the store.
    pub(super) fn add_last_reports(&mut self, last: &[NodeReport]) {
        for node in self.nodes.iter_mut().filter(|node| node.no_report == Some(NoResponse::NoReport)) {
            let is_of_node =
                |report: &&NodeReport| (report.subnet, report.public_ip) == (node.subnet, node.public_ip);
            let Some(report) = last.iter().find(is_of_node) else { continue };
            node.hostname = Some(report.hostname.clone());
            node.no_report = Some(exit_reason(report).map_or(NoResponse::NoReport, NoResponse::Exited));
        }
        let has_failed = |report: &NodeReport| report.errors.iter().any(|why| why.starts_with(ENDED));
        for report @ NodeReport { public_ip, hostname, .. } in last {
            // A host that has restarted may have a different subnet or address.
            if has_failed(report) && !self.has_node(*public_ip, hostname) {
                let name = output::name(hostname);
                let reason = exit_reason(report).unwrap_or_default();
                self.missing.insert(
                    public_ip.to_string(),
                    format!("{name} at {public_ip} has no lease any more: {reason}"),
                );
            }
        }
    }

    /// Returns whether a host in the mesh has this address or this name.
    fn has_node(&self, address: IpAddr, name: &str) -> bool {
        self.nodes.iter().any(|node| node.public_ip == address || node.hostname.as_deref() == Some(name))
    }

    /// Marks the hosts in `roster` (the host list in the store) that have no lease as missing. A reason that
    /// a host has reported itself is kept.
    pub(super) fn add_absent(&mut self, roster: &[Host]) {
        let advertised = self.nodes.iter().map(|node| node.public_ip).collect();
        let reported = self.nodes.iter().filter_map(|node| node.hostname.clone()).collect();
        for host in hosts_without_lease(roster, &advertised, &reported) {
            self.missing.entry(host.reached_at().to_string()).or_insert_with(|| describe_missing_lease(host));
        }
    }

    /// Drops the faults that a host only suspects, unless the host has a broken path for which neither end
    /// has found a definite cause.
    fn drop_unneeded_guesses(&mut self) {
        let has_definite_cause = |node: &MeshHost| node.reported_faults().any(|fault| !fault.is_guess);
        let unexplained = self
            .pairs()
            .filter(|(from, to, path)| {
                path.fault().is_some_and(PathFault::may_be_caused_by_host)
                    && !has_definite_cause(from)
                    && !has_definite_cause(to)
            })
            .flat_map(|(from, to, _)| [from.subnet, to.subnet]);
        let unexplained: BTreeSet<Subnet> = unexplained.collect();
        for node in self.nodes.iter_mut().filter(|node| !unexplained.contains(&node.subnet)) {
            node.host.iter_mut().for_each(|host| host.faults.retain(|fault| !fault.is_guess));
        }
    }

    /// Returns whether there are at least two hosts, every host reaches every other, and no host has found
    /// anything that blocks container traffic. Partial loss is tolerated, and so are hosts with flannel,
    /// which never report.
    pub(super) fn is_complete(&self) -> bool {
        self.nodes.len() > 1
            && self.passes().all(|passes| passes)
            && !self.all_nodes().any(|node| node.blocks_some_containers() || node.has_lost_overlayd())
            && self.missing.is_empty()
    }

    /// Returns whether a fault was observed. A mesh that is neither complete nor broken is "not fully
    /// tested".
    pub(super) fn is_broken(&self) -> bool {
        self.paths.values().any(PathResult::fails)
            || self.all_nodes().any(|node| node.has_exited() || node.has_definite_fault())
            || self.nodes.iter().any(|node| self.is_down(node))
            || !self.missing.is_empty()
    }

    /// Returns the hosts that have neither reported nor answered a probe.
    pub(super) fn absent_hosts(&self) -> impl Iterator<Item = &MeshHost> {
        self.nodes
            .iter()
            .filter(|node| self.is_absent(node, |reason| matches!(reason, Inconclusive::Absent { .. })))
    }

    /// Returns whether a host that is known to run overlayd does not even answer a ping on the underlay. A
    /// host with flanneld never reports, so its silence may only mean that its firewall drops pings and
    /// probes.
    pub(super) fn is_down(&self, node: &MeshHost) -> bool {
        node.has_lost_overlayd()
            && self.is_absent(node, |reason| reason == Inconclusive::Absent { is_down: true })
    }

    /// Returns whether a host has not reported, and every probe of it is inconclusive for an accepted reason.
    fn is_absent(&self, node: &MeshHost, accepts: fn(Inconclusive) -> bool) -> bool {
        if node.no_report.is_none() {
            return false;
        }

        let incoming = self.nodes.iter().filter_map(|from| self.path(from.id, node.id));
        let mut reported = incoming.filter(|path| **path != PathResult::NoReport).peekable();
        reported.peek().is_some()
            && reported.all(
                |path| matches!(path, PathResult::NotTested { received: 0, reason, .. } if accepts(*reason)),
            )
    }

    /// Returns each path as its sender, receiver and result.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&MeshHost, &MeshHost, &PathResult)> {
        self.paths.iter().map(|((from, to), path)| (&self.nodes[*from], &self.nodes[*to], path))
    }

    /// Returns, for each path, whether packets pass. If the sender has not reported, the reverse path
    /// decides, because an answered echo has travelled in both directions.
    fn passes(&self) -> impl Iterator<Item = bool> {
        let is_reached = |ends| matches!(self.paths.get(&ends), Some(PathResult::Reached { .. }));
        self.paths.iter().map(move |(&(from, to), path)| {
            is_reached((from, to)) || *path == PathResult::NoReport && is_reached((to, from))
        })
    }

    /// Returns the number of working paths and the total. The total is the size of the sample, or else
    /// includes the paths of missing hosts.
    pub(super) fn reached(&self) -> (usize, usize) {
        let reached = self.passes().filter(|passes| *passes).count();
        let all = self.nodes.len() + self.missing.len();
        (reached, if self.is_sample { self.paths.len() } else { all * all.saturating_sub(1) })
    }

    /// Returns the smallest path MTU between containers, for each IP family in which full-size packets are
    /// lost.
    pub(super) fn min_path_mtus(&self) -> Vec<(Family, u16)> {
        let mtus = self.pairs().filter_map(|(from, _, path)| Some((from.subnet.family(), path.path_mtu()?)));
        let own = mtus.min_by_key(|(_, longest)| *longest);
        own.into_iter().chain(self.ipv6.iter().flat_map(|ipv6| ipv6.min_path_mtus())).collect()
    }
}

fn mesh_host(
    id: Subnet,
    lease: &Lease,
    reports: &Reports,
    leases_per_address: &BTreeMap<IpAddr, usize>,
    names: &HostNames,
) -> MeshHost {
    let report = reports.get(&id).map_or(Err(&NoResponse::NoReport), Result::as_ref);
    let public_ip = lease.value.lost_address().unwrap_or(lease.value.public_ip);
    let name = match (leases_per_address.get(&lease.value.public_ip), report) {
        // Include the host name, because the operator cannot find the host by an address that it has lost.
        (_, Ok(report)) if lease.value.has_no_address() => {
            format!("{} ({public_ip})", output::name(&report.hostname))
        }
        (Some(2..), _) => format!("{public_ip} ({})", lease.subnet),
        _ => public_ip.to_string(),
    };
    let host = report
        .ok()
        .and_then(|report| if id == lease.subnet { report.host.clone() } else { report.ipv6_host.clone() });
    MeshHost {
        id,
        subnet: lease.subnet,
        public_ip,
        name: names.get(&id).cloned().unwrap_or(name),
        is_named: names.contains_key(&id),
        hostname: report.ok().map(|report| report.hostname.clone()),
        unit: unit_name(report.ok().and_then(|report| report.unit.as_deref())).to_owned(),
        no_report: report.err().cloned(),
        host,
    }
}

/// Determines the result of one path from the reports of both hosts.
fn path(from: &MeshHost, to: &MeshHost, reports: &Reports) -> PathResult {
    let Some(probe) = find_probe(reports, from, to) else {
        return if from.no_report.is_some() { PathResult::NoReport } else { PathResult::NotProbed };
    };
    let back = find_probe(reports, to, from);
    let side = PathSide::new(from.host.as_ref(), Some(probe));
    let other_side = PathSide::new(to.host.as_ref(), back);
    let fault = side.and_then(|side| first_fault(probe, side, other_side));
    let Probe { sent, received, rtt_us, error, details, .. } = probe;
    let sent = *sent;
    let received = *received;
    let rtt = *rtt_us;
    // A host that ignores the sender's lease cannot reply, regardless of the network between the two.
    if let Some(why) =
        back.filter(|back| back.sent == 0 && sent > 0 && received == 0).and_then(|b| b.error.as_ref())
    {
        let why = format!("{} sends nothing to {}: {why}", to.name, from.subnet);
        return PathResult::Unreachable { sent, why: Some(why), fault: Some(PathFault::Tunnel) };
    }
    let container_path =
        details.and_then(|details| details.containers).filter(|containers| containers.longest > 0);
    match (fault, container_path) {
        (Some(fault), _) if fault.hosts_reach_each_other() => {
            PathResult::ContainersBlocked { sent, received, rtt, fault }
        }
        (None, _) if side.zip(other_side).is_some_and(|(side, other)| side.has_unfinished_test(other)) => {
            PathResult::NotTested { sent, received, reason: Inconclusive::Unfinished }
        }
        (None, _) if received > 0 => PathResult::Reached { sent, received, rtt },
        // overlayd itself does not answer, but containers do.
        (None, Some(containers)) => {
            let rtt = containers.rtt_us.map(|us| Rtt { min: us, median: us, max: us });
            PathResult::Reached { sent: 1, received: 1, rtt }
        }
        (fault, _) => PathResult::Unreachable { sent, why: error.clone(), fault },
    }
}

/// Returns whether probes were answered while WireGuard carried packets in both directions, and the sender's
/// firewall rules kept them from bypassing the tunnel.
fn is_encrypted(from: &MeshHost, probe: &Probe) -> bool {
    let details = probe.details.unwrap_or_default();
    let encryption = from.host.as_ref().and_then(|host| host.encryption);
    details.is_encrypted
        && is_answered(probe)
        && encryption.is_some_and(|encryption| encryption.is_tunnel_only)
}

/// Returns whether only keepalives can show that the path stays open while idle, and they have not done so
/// yet. This applies to IP-in-IP, and to WireGuard behind a closed port.
fn is_untested_when_idle(from: &MeshHost, to: &MeshHost, details: PathDetails) -> bool {
    let has_no_ports = [from, to].iter().filter_map(|node| node.host.as_ref()).any(|host| host.is_ip_in_ip);
    let is_held_open =
        |host: &HostState| host.answers_port_test == Some(true) && host.has_wireguard_keepalives();
    let is_closed = details.is_port_open == Some(false) && to.host.as_ref().is_some_and(is_held_open);
    (has_no_ports || is_closed) && details.is_open_when_idle.is_none()
}

/// Returns whether the sender has discarded its TCP test. It runs one on every path that carries full-size
/// packets.
fn is_tcp_untested(from: &MeshHost, details: PathDetails) -> bool {
    let Some((host, containers)) = from.host.as_ref().zip(details.containers) else { return false };
    containers.longest >= host.mtu && containers.carries_tcp.is_none()
}

/// Finds the probe from `from` to `to`. The probes in a report are sorted by subnet.
fn find_probe<'r>(reports: &'r Reports, from: &MeshHost, to: &MeshHost) -> Option<&'r Probe> {
    let report = reports.get(&from.id)?.as_ref().ok()?;
    let probes = if from.id == from.subnet { &report.probes } else { &report.ipv6 };
    probes.get(probes.binary_search_by_key(&to.subnet, |probe| probe.subnet).ok()?)
}

#[cfg(test)]
#[path = "matrix_tests.rs"]
mod tests;
