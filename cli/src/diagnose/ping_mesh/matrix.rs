//! Combines leases and reports into a matrix of paths. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
    net::IpAddr,
};

use overlay::{
    api::wire::{
        lease::Lease,
        mesh::{
            HostState, Probe, ProbeReport, Rtt, Unprobed,
            node_report::{ENDED, NodeReport},
        },
    },
    types::{Family, Subnet},
};

use crate::{common::output, diagnose::host_names::HostNames, hosts::Host};

use super::{
    Reports,
    cure::Needs,
    silence::{EARLIER_RELEASE, NO_REPORT, end_in_words},
    way::{PathFault, PathSide, first_fault},
};

/// A node: the holder of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MeshNode {
    pub(super) subnet: Subnet,
    /// The place of a dual-stack host among the nodes of [`Mesh::ipv6`].
    pub(super) ipv6: Option<usize>,
    pub(super) public_ip: IpAddr,
    /// The name to print: the host's own, or else the public address, with the subnet if several leases have the same address.
    pub(super) name: String,
    /// Whether that is the host's own.
    pub(super) is_named: bool,
    /// From the node's report, or the last one of a node that does not answer.
    pub(super) hostname: Option<String>,
    /// Why there is no report of this node.
    pub(super) no_report: Option<String>,
    /// The host's state; `None` without a report, or with one of an earlier release.
    pub(super) host: Option<HostState>,
}

/// How well one node reaches another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathResult {
    /// At least one probe was answered, and nothing else is known to be wrong.
    Reached { sent: u32, received: u32, rtt: Option<Rtt> },
    /// Probes between the hosts were answered, but containers' packets are lost.
    Cut { sent: u32, received: u32, rtt: Option<Rtt>, fault: PathFault },
    /// No probe was answered.
    Unreachable { sent: u32, why: Option<String>, fault: Option<PathFault> },
    /// The probing node did not know the other's lease.
    NotProbed,
    /// The probing node has not reported.
    NoReport,
}

impl PathResult {
    /// Whether there is nothing to say about it.
    pub(super) fn is_sound(&self) -> bool {
        matches!(self, Self::Reached { sent, received, .. } if received >= sent)
    }

    /// What does not work, as far as that is known.
    pub(super) fn fault(&self) -> Option<PathFault> {
        match self {
            Self::Cut { fault, .. } => Some(*fault),
            Self::Unreachable { fault, .. } => *fault,
            Self::Reached { .. } | Self::NotProbed | Self::NoReport => None,
        }
    }
}

/// The whole mesh. `paths[from][to]` is `None` on the diagonal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mesh {
    pub(super) nodes: Vec<MeshNode>,
    pub(super) paths: Vec<Vec<Option<PathResult>>>,
    /// The same for the IPv6 subnets of a dual-stack network. Only where it differs is it shown.
    pub(super) ipv6: Option<Box<Mesh>>,
    /// The paths on which packets were seen encrypted, from one place among the nodes to another.
    pub(super) encrypted: BTreeSet<(usize, usize)>,
    /// The paths of which nobody has seen whether they can be begun after a silence, and which rely on keepalives for that.
    pub(super) unseen_when_idle: BTreeSet<(usize, usize)>,
    /// What the network config asks for.
    pub(super) needs: Needs,
    /// The changes to it that would mend paths.
    pub(super) cures: Vec<String>,
    /// Hosts that should have a lease and have none, by their addresses, with a line for each.
    pub(super) missing: BTreeMap<IpAddr, String>,
}

impl Mesh {
    /// The mesh of hosts without names.
    #[cfg(test)]
    pub(super) fn new(leases: &[Lease], reports: &Reports) -> Self {
        Self::named(leases, reports, &HostNames::new())
    }

    /// The mesh with its nodes in the order of their public addresses, then of their subnets.
    pub(super) fn named(leases: &[Lease], reports: &Reports, names: &HostNames) -> Self {
        let mut mesh = Self::of_one_family(leases, reports, names);
        let halves: BTreeMap<Subnet, Lease> =
            leases.iter().filter_map(|lease| Some((lease.subnet, lease.of_ipv6()?))).collect();
        if halves.is_empty() {
            return mesh;
        }
        let of_ipv6 = |(subnet, half): (&Subnet, &Lease)| {
            let report = reports.get(subnet)?.clone();
            let half_of = |whole: ProbeReport| ProbeReport {
                probes: whole.ipv6.clone(),
                host: whole.ipv6_host.clone(),
                ..whole
            };
            Some((half.subnet, report.map(half_of)))
        };
        let reports = halves.iter().filter_map(of_ipv6).collect();
        let names =
            halves.iter().filter_map(|(subnet, half)| Some((half.subnet, names.get(subnet)?.clone())));
        let ipv6 =
            Self::of_one_family(&halves.values().cloned().collect::<Vec<_>>(), &reports, &names.collect());
        let places: BTreeMap<Subnet, usize> = ipv6.nodes.iter().map(|node| node.subnet).zip(0..).collect();
        for node in &mut mesh.nodes {
            node.ipv6 = halves.get(&node.subnet).map(|half| places[&half.subnet]);
        }
        mesh.add_ipv6(ipv6);
        mesh
    }

    /// Marks paths that carry only IPv4 as broken. What a host says of both families is kept once.
    fn add_ipv6(&mut self, mut ipv6: Self) {
        for (node, row) in self.nodes.iter().zip(&mut self.paths) {
            let Some(from) = node.ipv6 else { continue };
            for (to, path) in self.nodes.iter().zip(row) {
                let by_ipv6 = to.ipv6.and_then(|to| ipv6.paths[from][to].as_ref());
                if let Some(PathResult::Reached { sent, received, rtt }) = *path
                    && let Some(PathResult::Cut { .. } | PathResult::Unreachable { .. }) = by_ipv6
                {
                    // Where one device carries both families, its port is closed for both.
                    let shared =
                        node.host.as_ref().map(|host| PathFault::OnlyAnswers { wrapping: host.wrapping() });
                    let fault = by_ipv6.and_then(PathResult::fault).filter(|fault| Some(*fault) == shared);
                    *path = Some(PathResult::Cut {
                        sent,
                        received,
                        rtt,
                        fault: fault.unwrap_or(PathFault::Ipv6),
                    });
                }
            }
            // People know a host by one name.
            ipv6.nodes[from].name.clone_from(&node.name);
            if let Some((first, second)) = node.host.as_ref().zip(ipv6.nodes[from].host.as_mut()) {
                second.faults.retain(|fault| !first.faults.contains(fault));
                let why = first.unprobed.as_ref().map(discriminant);
                second.unprobed.take_if(|also| why == Some(discriminant(also)));
            }
        }
        self.encrypted.retain(|(from, to)| {
            let by_ipv6 = self.nodes[*from].ipv6.zip(self.nodes[*to].ipv6);
            by_ipv6.is_none_or(|path| ipv6.encrypted.contains(&path))
        });
        let in_ipv4: BTreeMap<usize, usize> =
            self.nodes.iter().zip(0..).filter_map(|(node, place)| Some((node.ipv6?, place))).collect();
        let unseen = ipv6.unseen_when_idle.iter();
        self.unseen_when_idle
            .extend(unseen.filter_map(|(from, to)| Some((*in_ipv4.get(from)?, *in_ipv4.get(to)?))));
        self.ipv6 = Some(Box::new(ipv6));
    }

    /// The nodes of a dual-stack network in its second family.
    pub(super) fn ipv6_nodes(&self) -> impl Iterator<Item = &MeshNode> {
        self.ipv6.iter().flat_map(|ipv6| &ipv6.nodes)
    }

    fn of_one_family(leases: &[Lease], reports: &Reports, names: &HostNames) -> Self {
        let mut leases: Vec<&Lease> = leases.iter().collect();
        leases.sort_by_key(|lease| (lease.value.public_ip, lease.subnet));
        leases.dedup_by_key(|lease| lease.subnet);
        let mut holders: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for lease in &leases {
            *holders.entry(lease.value.public_ip).or_default() += 1;
        }
        let mut nodes: Vec<MeshNode> =
            leases.iter().map(|lease| node(lease, reports, &holders, names)).collect();
        leave_out_earlier_stand_ins(&mut nodes);
        let paths = nodes
            .iter()
            .map(|from| {
                nodes.iter().map(|to| (from.subnet != to.subnet).then(|| path(from, to, reports))).collect()
            })
            .collect();
        let places = (0..nodes.len()).flat_map(|from| (0..nodes.len()).map(move |to| (from, to)));
        let paths_with = |has: fn(&MeshNode, &MeshNode, &Reports) -> bool| {
            places
                .clone()
                .filter(|(from, to)| from != to && has(&nodes[*from], &nodes[*to], reports))
                .collect()
        };
        let (encrypted, unseen_when_idle) = (paths_with(is_encrypted), paths_with(is_unseen_when_idle));
        let (needs, cures, missing) = (Needs::default(), Vec::new(), BTreeMap::new());
        let mut mesh = Self { nodes, paths, ipv6: None, encrypted, unseen_when_idle, needs, cures, missing };
        mesh.unseen_when_idle.retain(|(from, to)| {
            matches!(mesh.paths[*from][*to], Some(PathResult::Reached { .. } | PathResult::NoReport))
        });
        // Where every probe passes, only rules against single containers can be in the way, or what is at hosts whose containers
        // could not be probed.
        if mesh.pairs().all(|(_, _, path)| matches!(path, PathResult::Reached { .. })) {
            for host in mesh.nodes.iter_mut().filter_map(|node| node.host.as_mut()) {
                let is_unprobed = host.unprobed.is_some();
                host.faults.retain(|fault| fault.concerns_some || is_unprobed);
            }
        }
        mesh.leave_out_guesses();
        mesh
    }

    /// Adds what the hosts that do not answer have said `last`, as long as the store has it: their names, and why their overlayd has ended.
    pub(super) fn add_last_reports(&mut self, last: &[NodeReport]) {
        for node in self.nodes.iter_mut().filter(|node| node.no_report.as_deref() == Some(NO_REPORT)) {
            let is_of_node =
                |report: &&NodeReport| (report.subnet, report.public_ip) == (node.subnet, node.public_ip);
            let Some(report) = last.iter().find(is_of_node) else { continue };
            node.hostname = Some(report.hostname.clone());
            if let Some(end) = end_in_words(report) {
                node.no_report = Some(format!("no report: {end}"));
            }
        }
        // One that has started again may have another subnet or address.
        let is_here = |report: &NodeReport| {
            self.nodes.iter().any(|node| {
                node.public_ip == report.public_ip || node.hostname.as_ref() == Some(&report.hostname)
            })
        };
        let has_failed = |report: &NodeReport| report.complaints.iter().any(|why| why.starts_with(ENDED));
        let missing = last.iter().filter(|report| has_failed(report) && !is_here(report));
        self.missing = missing
            .map(|report| {
                let (name, end) = (output::name(&report.hostname), end_in_words(report).unwrap_or_default());
                (report.public_ip, format!("{name} at {} has no lease any more: {end}", report.public_ip))
            })
            .collect();
    }

    /// Adds the hosts that are `listed` as those of the cluster and have no lease, unless they have said why.
    pub(super) fn add_absent(&mut self, listed: &[Host]) {
        let is_here = |host: &&Host| {
            self.nodes.iter().any(|node| {
                node.public_ip == IpAddr::from(host.address) || node.hostname.as_ref() == Some(&host.name)
            })
        };
        for Host { name, address, .. } in listed.iter().filter(|host| !is_here(host)) {
            self.missing.entry((*address).into()).or_insert_with(|| {
                format!(
                    "{name} at {address} has no lease, so no container there is reached: run `cli cluster up`, which starts overlayd there, or \
                     `cli cluster remove {name}` if the host is gone for good"
                )
            });
        }
    }

    /// Leaves out what a node only guesses, unless one of its paths is broken and neither end of that has found the reason.
    fn leave_out_guesses(&mut self) {
        let knows = |node: &MeshNode| {
            node.host.as_ref().is_some_and(|host| host.faults.iter().any(|fault| !fault.is_guess))
        };
        let unexplained = self
            .pairs()
            .filter(|(from, to, path)| {
                path.fault().is_some_and(PathFault::may_have_a_reason_at_a_host) && !knows(from) && !knows(to)
            })
            .flat_map(|(from, to, _)| [from.subnet, to.subnet]);
        let unexplained: BTreeSet<Subnet> = unexplained.collect();
        for node in self.nodes.iter_mut().filter(|node| !unexplained.contains(&node.subnet)) {
            node.host.iter_mut().for_each(|host| host.faults.retain(|fault| !fault.is_guess));
        }
    }

    /// Whether there are two nodes or more, every node reaches every other, and none has found something that keeps
    /// containers' packets from passing. Lost probes alone do not matter, nor hosts with flannel, which never report.
    pub(super) fn is_complete(&self) -> bool {
        self.nodes.len() > 1
            && self.passes().all(|passes| passes)
            && !self.nodes.iter().any(|node| node.is_cut_off_in_part() || node.has_lost_overlayd())
            && !self.ipv6_nodes().any(MeshNode::is_cut_off_in_part)
            && self.missing.is_empty()
    }

    /// Whether nothing was seen to be wrong, but for nodes that do not report.
    pub(super) fn lacks_only_reports(&self) -> bool {
        self.pairs().all(|(_, _, path)| matches!(path, PathResult::Reached { .. } | PathResult::NoReport))
            && !self.nodes.iter().any(MeshNode::has_lost_overlayd)
            && !self.nodes.iter().chain(self.ipv6_nodes()).any(MeshNode::is_cut_off_in_part)
            && self.missing.is_empty()
    }

    /// Every ordered pair of nodes with its path.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&MeshNode, &MeshNode, &PathResult)> {
        self.nodes.iter().zip(&self.paths).flat_map(move |(from, row)| {
            self.nodes.iter().zip(row).filter_map(move |(to, path)| Some((from, to, path.as_ref()?)))
        })
    }

    /// Whether packets pass, for every ordered pair of nodes. An answered echo has gone both ways, which tells it for a node without a report.
    fn passes(&self) -> impl Iterator<Item = bool> {
        let is_reached = |path: &Option<PathResult>| matches!(path, Some(PathResult::Reached { .. }));
        self.paths.iter().enumerate().flat_map(move |(from, row)| {
            row.iter().enumerate().filter(|(_, path)| path.is_some()).map(move |(to, path)| {
                is_reached(path) || *path == Some(PathResult::NoReport) && is_reached(&self.paths[to][from])
            })
        })
    }

    /// The number of ordered pairs that reach each other, and the number of all, with those of missing hosts.
    pub(super) fn reached(&self) -> (usize, usize) {
        let reached = self.passes().filter(|passes| *passes).count();
        let all = self.nodes.len() + self.missing.len();
        (reached, all * all.saturating_sub(1))
    }

    /// The length of the longest packet that all hosts' containers can send each other, for each family where that is too short.
    pub(super) fn longest(&self) -> Vec<(Family, u16)> {
        let lengths = self.pairs().filter_map(|(from, _, path)| match path {
            PathResult::Cut { fault: PathFault::Length { longest, .. }, .. } => {
                Some((from.subnet.family(), *longest))
            }
            _ => None,
        });
        let own = lengths.min_by_key(|(_, longest)| *longest);
        own.into_iter().chain(self.ipv6.iter().flat_map(|ipv6| ipv6.longest())).collect()
    }
}

fn node(lease: &Lease, reports: &Reports, holders: &BTreeMap<IpAddr, usize>, names: &HostNames) -> MeshNode {
    let report = reports.get(&lease.subnet);
    let public_ip = lease.value.lost_address().unwrap_or(lease.value.public_ip);
    let name = match (holders.get(&lease.value.public_ip), report) {
        // People may not find it by an address that it has no more.
        (_, Some(Ok(report))) if lease.value.has_no_address() => {
            format!("{} ({public_ip})", output::name(&report.hostname))
        }
        (Some(2..), _) => format!("{public_ip} ({})", lease.subnet),
        _ => public_ip.to_string(),
    };
    let no_report = match report {
        Some(Ok(_)) => None,
        Some(Err(why)) => Some(why.clone()),
        None => Some(NO_REPORT.to_owned()),
    };
    let report = report.and_then(|report| report.as_ref().ok());
    let hostname = report.map(|report| report.hostname.clone());
    MeshNode {
        subnet: lease.subnet,
        ipv6: None,
        public_ip,
        name: names.get(&lease.subnet).cloned().unwrap_or(name),
        is_named: names.contains_key(&lease.subnet),
        hostname,
        no_report,
        host: report.and_then(|r| r.host.clone()),
    }
}

/// The stand-ins for containers of an earlier release, which tells no VNI, and those of later ones do not answer each other. That
/// says nothing about containers, so where there are both, the earlier ones count as not there.
fn leave_out_earlier_stand_ins(nodes: &mut [MeshNode]) {
    let is_later = |node: &MeshNode| node.host.as_ref().is_some_and(|host| host.vni.is_some());
    if !nodes.iter().any(is_later) {
        return;
    }
    for host in nodes.iter_mut().filter_map(|node| node.host.as_mut()).filter(|host| host.vni.is_none()) {
        let error = EARLIER_RELEASE.to_owned();
        host.unprobed.get_or_insert(Unprobed::Failed { error });
    }
}

fn path(from: &MeshNode, to: &MeshNode, reports: &Reports) -> PathResult {
    let Some(Ok(report)) = reports.get(&from.subnet) else { return PathResult::NoReport };
    let Some(probe) = probe_of(report, to) else { return PathResult::NotProbed };
    let back = reports.get(&to.subnet).and_then(|report| probe_of(report.as_ref().ok()?, from));
    let side = PathSide::new(from.host.as_ref(), Some(probe));
    let fault = side.and_then(|side| first_fault(probe, side, PathSide::new(to.host.as_ref(), back)));
    let Probe { sent, received, rtt_us, error, way, .. } = probe;
    let (sent, received, rtt) = (*sent, *received, *rtt_us);
    // Echoes to a host that leaves out our lease get no answer, whatever is between the two.
    if let Some(why) =
        back.filter(|back| back.sent == 0 && sent > 0 && received == 0).and_then(|b| b.error.as_ref())
    {
        let why = format!("{} sends nothing to {}: {why}", to.name, from.subnet);
        return PathResult::Unreachable { sent, why: Some(why), fault: Some(PathFault::Tunnel) };
    }
    let crossing = way.and_then(|way| way.containers).filter(|containers| containers.longest > 0);
    match (fault, crossing) {
        (Some(fault), _) if fault.is_behind_tunnel() => PathResult::Cut { sent, received, rtt, fault },
        (None, _) if received > 0 => PathResult::Reached { sent, received, rtt },
        // overlayd itself does not answer, but containers do.
        (None, Some(containers)) => {
            let rtt = containers.rtt_us.map(|us| Rtt { min: us, median: us, max: us });
            PathResult::Reached { sent: 1, received: 1, rtt }
        }
        (fault, _) => PathResult::Unreachable { sent, why: error.clone(), fault },
    }
}

/// Whether probes were answered while WireGuard carried packets both ways, and the sender's packet filter left them no other way.
fn is_encrypted(from: &MeshNode, to: &MeshNode, reports: &Reports) -> bool {
    let keys = from.host.as_ref().and_then(|host| host.encryption);
    let probe = keys.and_then(|_| probe_of(reports.get(&from.subnet)?.as_ref().ok()?, to));
    let is_seen = |probe: &Probe| {
        let way = probe.way.unwrap_or_default();
        way.is_encrypted && (probe.received > 0 || way.containers.is_some_and(|it| it.longest > 0))
    };
    keys.is_some_and(|keys| keys.is_tunnel_only == Some(true)) && probe.is_some_and(is_seen)
}

/// Whether only keepalives can show that the path is open, with IP in IP or behind a closed port, and have not done so yet.
fn is_unseen_when_idle(from: &MeshNode, to: &MeshNode, reports: &Reports) -> bool {
    let way = reports
        .get(&from.subnet)
        .and_then(|report| probe_of(report.as_ref().ok()?, to)?.way)
        .unwrap_or_default();
    let has_no_ports = [from, to].iter().filter_map(|node| node.host.as_ref()).any(|host| host.is_ip_in_ip);
    let is_held_open =
        |host: &HostState| host.answers_port_test == Some(true) && host.has_wireguard_keepalives();
    let is_closed = way.is_port_open == Some(false) && to.host.as_ref().is_some_and(is_held_open);
    (has_no_ports || is_closed) && way.is_open_when_idle.is_none()
}

fn probe_of<'r>(report: &'r ProbeReport, to: &MeshNode) -> Option<&'r Probe> {
    report.probes.iter().find(|probe| probe.subnet == to.subnet)
}

#[cfg(test)]
#[path = "matrix_tests.rs"]
mod tests;
