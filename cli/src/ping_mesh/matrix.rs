//! Combines leases and reports into a matrix of paths, and finds the problems in it. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
    net::IpAddr,
};

use overlay::{
    mesh::{HostState, Probe, ProbeReport, Rtt, Unprobed},
    node_report::{ENDED, NodeReport},
    types::{Family, Subnet},
    wire::lease::Lease,
};

use crate::{cluster::Host, output};

use super::{
    Reports,
    way::{PathFault, PathSide, first_fault},
    words::{EARLIER_RELEASE, NO_REPORT, end_in_words, fault_in_words, in_parentheses, some},
};

/// A node: the holder of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MeshNode {
    pub(super) subnet: Subnet,
    /// The place of a dual-stack host among the nodes of [`Mesh::ipv6`].
    pub(super) ipv6: Option<usize>,
    pub(super) public_ip: IpAddr,
    /// The name to print: the public address, and the subnet too if several leases have the same address.
    pub(super) name: String,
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

    /// What there is to say about it, if it leads `from` one node `to` another.
    fn trouble(&self, from: &MeshNode, to: &MeshNode) -> Option<String> {
        Some(match self {
            Self::NoReport => return None,
            Self::Reached { sent, received, .. } if received >= sent => return None,
            Self::Reached { sent, received, .. } => {
                let or_not = if to.no_report.is_some() {
                    ", or its kernel answers only a few in a second"
                } else {
                    ""
                };
                format!("{} of {sent} probes lost{or_not}", sent - received)
            }
            Self::Cut { fault, .. } => fault_in_words(*fault, from, to),
            Self::Unreachable { sent: 0, why, .. } => {
                format!("unreachable: not probed{}", in_parentheses(why.as_ref()))
            }
            Self::Unreachable { sent, why, fault } => {
                let fault =
                    fault.map(|fault| fault_in_words(fault, from, to)).filter(|words| !words.is_empty());
                let fault = fault.map_or_else(String::new, |words| format!("; {words}"));
                format!("unreachable: none of {sent} probes answered{}{fault}", in_parentheses(why.as_ref()))
            }
            Self::NotProbed => {
                format!("not probed: overlayd on {} does not know the lease of {}", from.name, to.subnet)
            }
        })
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
    /// What to do where long packets are lost.
    pub(super) length_cure: Option<String>,
    /// Hosts that should have a lease and have none, by their addresses, with a line for each.
    pub(super) missing: BTreeMap<IpAddr, String>,
}

impl Mesh {
    /// The mesh with its nodes in the order of their public addresses, then of their subnets.
    pub(super) fn new(leases: &[Lease], reports: &Reports) -> Self {
        let mut mesh = Self::of_one_family(leases, reports);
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
        let ipv6 = Self::of_one_family(&halves.values().cloned().collect::<Vec<_>>(), &reports);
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
                    *path = Some(PathResult::Cut { sent, received, rtt, fault: PathFault::Ipv6 });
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
        self.ipv6 = Some(Box::new(ipv6));
    }

    /// The nodes of a dual-stack network in its second family.
    fn ipv6_nodes(&self) -> impl Iterator<Item = &MeshNode> {
        self.ipv6.iter().flat_map(|ipv6| &ipv6.nodes)
    }

    fn of_one_family(leases: &[Lease], reports: &Reports) -> Self {
        let mut leases: Vec<&Lease> = leases.iter().collect();
        leases.sort_by_key(|lease| (lease.value.public_ip, lease.subnet));
        leases.dedup_by_key(|lease| lease.subnet);
        let mut holders: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for lease in &leases {
            *holders.entry(lease.value.public_ip).or_default() += 1;
        }
        let mut nodes: Vec<MeshNode> = leases.iter().map(|lease| node(lease, reports, &holders)).collect();
        leave_out_earlier_stand_ins(&mut nodes);
        let paths = nodes
            .iter()
            .map(|from| {
                nodes.iter().map(|to| (from.subnet != to.subnet).then(|| path(from, to, reports))).collect()
            })
            .collect();
        let mut mesh = Self { nodes, paths, ipv6: None, length_cure: None, missing: BTreeMap::new() };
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

    /// One line for each problem: nodes without a report, what nodes have found out about themselves, then broken paths
    /// and lost probes.
    pub(super) fn problems(&self) -> Vec<String> {
        let broken = self.broken().into_iter().map(|(_, _, line)| line);
        self.problems_of_nodes().into_iter().chain(broken).collect()
    }

    /// The same for a large mesh: of all paths that are broken at one node, the first has a line. One node that nobody reaches would have
    /// hundreds.
    pub(super) fn problems_in_short(&self) -> Vec<String> {
        let broken = self.broken();
        let mut counts: BTreeMap<Subnet, usize> = BTreeMap::new();
        for node in broken.iter().flat_map(|(from, to, _)| [from, to]) {
            *counts.entry(node.subnet).or_default() += 1;
        }
        let mut by_node: Vec<(&MeshNode, String, usize)> = Vec::new();
        for (from, to, line) in broken {
            let node = if counts[&to.subnet] > counts[&from.subnet] { to } else { from };
            match by_node.iter_mut().find(|(known, ..)| known.subnet == node.subnet) {
                Some((_, _, more)) => *more += 1,
                None => by_node.push((node, line, 0)),
            }
        }
        let line = |(node, line, more): (&MeshNode, String, usize)| match more {
            0 => line,
            more => format!("{line}; and {more} more paths from or to {}", node.name),
        };
        self.problems_of_nodes().into_iter().chain(by_node.into_iter().map(line)).collect()
    }

    fn problems_of_nodes(&self) -> Vec<String> {
        let unreported = self.nodes.iter().filter_map(|node| {
            let why = node.no_report.as_ref()?;
            let name = node.whole_name();
            Some(match &node.hostname {
                Some(hostname) => format!("{} at {name}: {why}", output::name(hostname)),
                None => format!("{name}: {why}"),
            })
        });
        let faults = self.nodes.iter().chain(self.ipv6_nodes()).flat_map(MeshNode::faults);
        let missing = self.missing.values().cloned();
        missing.chain(unreported).chain(faults).chain(self.length_cure.clone()).collect()
    }

    /// Broken paths and lost probes, a line for each.
    fn broken(&self) -> Vec<(&MeshNode, &MeshNode, String)> {
        let broken = self.pairs().filter_map(|(from, to, path)| {
            let mut what = path.trouble(from, to)?;
            if let (Some(PathFault::Ipv6), Some(mesh), Some((a, b))) =
                (path.fault(), &self.ipv6, from.ipv6.zip(to.ipv6))
                && let Some(why) = mesh.paths[a][b].as_ref()?.trouble(&mesh.nodes[a], &mesh.nodes[b])
            {
                what = format!("{what}: {why}");
            }
            Some((from, to, format!("{} -> {}: {what}", from.name, to.name)))
        });
        broken.collect()
    }

    /// Why containers' packets were not probed where they were not, one line for each reason. These are no problems.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes: BTreeMap<(&str, String), Vec<&str>> = BTreeMap::new();
        let nodes = self.nodes.iter().map(|node| ("", node));
        let of_ipv6 = self.ipv6_nodes().filter(|node| node.host.is_some()).map(|node| ("IPv6 ", node));
        for (family, node) in nodes.chain(of_ipv6).filter(|(_, node)| node.no_report.is_none()) {
            if let Some(why) = node.unprobed() {
                notes.entry((family, why)).or_default().push(&node.name);
            }
        }
        let unprobed = notes.into_iter().map(|((family, why), names)| {
            format!("no container's {family}packets probed at {}: {why}", some(&names))
        });
        self.encryption().into_iter().chain(unprobed).collect()
    }

    /// Whether packets are encrypted, and how old the keys are.
    fn encryption(&self) -> Option<String> {
        let hosts = || self.nodes.iter().filter_map(|node| Some((node, node.host.as_ref()?)));
        let keys: Vec<_> = hosts().filter_map(|(_, host)| host.encryption).collect();
        let oldest = keys.iter().map(|keys| keys.oldest_handshake_s).max()?;
        let open: Vec<&str> = hosts()
            .filter(|(_, host)| host.encryption.is_none())
            .map(|(node, _)| node.name.as_str())
            .collect();
        Some(match open.as_slice() {
            [] if keys.iter().all(|keys| keys.peers == 0) => {
                "the network is encrypted, but no two hosts have agreed on keys".to_owned()
            }
            [] => {
                format!("packets between the hosts are encrypted, with keys that are at most {oldest} s old")
            }
            open => format!("packets are encrypted, but not those of {}: restart overlayd there", some(open)),
        })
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

fn node(lease: &Lease, reports: &Reports, holders: &BTreeMap<IpAddr, usize>) -> MeshNode {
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
        name,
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

fn probe_of<'r>(report: &'r ProbeReport, to: &MeshNode) -> Option<&'r Probe> {
    report.probes.iter().find(|probe| probe.subnet == to.subnet)
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use overlay::{
        mesh::{Crossing, PathDetails},
        node_report::STOPPED,
        types::VtepMac,
        wire::lease::{Ipv6Half, LeaseValue},
    };
    use proptest::prelude::*;

    use super::*;

    pub(in super::super) fn lease(number: u8) -> Lease {
        Lease {
            subnet: subnet(number),
            rest: String::new(),
            value: LeaseValue::vxlan(ip(number), VtepMac::locally_administered([0, 0, 0, 0, 0, number])),
            ttl_s: Some(86_400),
            modified_index: u64::from(number),
            created_index: u64::from(number),
        }
    }

    pub(in super::super) fn subnet(number: u8) -> Subnet {
        format!("172.17.{number}.0/24").parse().unwrap()
    }

    pub(in super::super) fn ip(number: u8) -> IpAddr {
        [192, 168, 31, number].into()
    }

    pub(in super::super) fn probe(to: u8, sent: u32, received: u32) -> Probe {
        let rtt_us = (received > 0).then_some(Rtt { min: 200, median: 300 + u64::from(to), max: 900 });
        Probe { subnet: subnet(to), public_ip: ip(to), sent, received, rtt_us, error: None, way: None }
    }

    pub(in super::super) fn report(from: u8, probes: Vec<Probe>) -> (Subnet, Result<ProbeReport, String>) {
        let report = ProbeReport {
            version: 1,
            subnet: subnet(from),
            public_ip: ip(from),
            hostname: format!("host{from}"),
            probes,
            host: None,
            ipv6: Vec::new(),
            ipv6_host: None,
        };
        (subnet(from), Ok(report))
    }

    #[test]
    fn keys_have_an_age_only_where_hosts_have_agreed_on_some() {
        for (peers, words) in [(1, "at most 7 s old"), (0, "no two hosts have agreed on keys")] {
            let host = serde_json::json!({"port": 1, "mtu": 1420, "encryption": {"peers": peers, "oldest_handshake_s": 7}});
            let (subnet, told) = report(1, vec![probe(2, 3, 0)]);
            let told = told.map(|told| ProbeReport { host: serde_json::from_value(host).unwrap(), ..told });
            let notes = Mesh::new(&[lease(1), lease(2)], &[(subnet, told)].into()).notes();
            assert!(notes[0].ends_with(words), "{notes:?}");
        }
    }

    #[test]
    fn a_path_without_ipv6_is_not_whole_in_a_dual_stack_network() {
        let second = |number: u8| format!("fd00:17:0:{number}::/64").parse().unwrap();
        let leases = [63, 66].map(|n| {
            let Lease { value, .. } = lease(n);
            let half = Ipv6Half { public_ip: format!("fd99::{n}").parse().ok(), backend_data: None };
            let value = LeaseValue { ipv6: Some(half), ..value };
            Lease { rest: format!("&fd00:17:0:{n}::-64"), value, ..lease(n) }
        });
        for (received, is_complete) in [(3, true), (0, false)] {
            let reports = [(63, 66), (66, 63)].map(|(from, to)| {
                let (subnet, report) = report(from, vec![probe(to, 3, 3)]);
                let ipv6 = vec![Probe { subnet: second(to), ..probe(to, 3, received) }];
                (subnet, report.map(|report| ProbeReport { ipv6, ..report }))
            });
            assert_eq!(Mesh::new(&leases, &reports.into()).is_complete(), is_complete);
        }
    }

    #[test]
    fn a_whole_mesh_is_complete() {
        let leases = [lease(66), lease(63)];
        let reports = [report(63, vec![probe(66, 3, 3)]), report(66, vec![probe(63, 3, 3)])].into();
        let mesh = Mesh::new(&leases, &reports);
        assert!(mesh.is_complete());
        assert_eq!(mesh.problems(), [""; 0]);
        assert_eq!(
            mesh.nodes.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(),
            ["192.168.31.63", "192.168.31.66"]
        );
        assert_eq!(mesh.nodes[0].hostname.as_deref(), Some("host63"));
        assert!(mesh.paths[0][0].is_none() && mesh.paths[1][1].is_none());
        assert_eq!(mesh.reached(), (2, 2));
    }

    #[test]
    fn loss_is_told_but_does_not_break() {
        let reports = [report(1, vec![probe(2, 3, 2)]), report(2, vec![probe(1, 3, 3)])].into();
        let mesh = Mesh::new(&[lease(1), lease(2)], &reports);
        assert!(mesh.is_complete());
        assert_eq!(mesh.problems(), ["192.168.31.1 -> 192.168.31.2: 1 of 3 probes lost"]);
    }

    #[test]
    fn one_direction_broken_is_named_as_such() {
        let mut vain = probe(2, 3, 0);
        vain.error = Some("No route to host".to_owned());
        let reports = [report(1, vec![vain]), report(2, vec![probe(1, 3, 3)])].into();
        let mesh = Mesh::new(&[lease(1), lease(2)], &reports);
        assert!(!mesh.is_complete());
        assert_eq!(
            mesh.problems(),
            ["192.168.31.1 -> 192.168.31.2: unreachable: none of 3 probes answered (\"No route to host\")"]
        );
        assert_eq!(mesh.reached(), (1, 2));
    }

    #[test]
    fn a_host_that_leaves_out_a_lease_is_named_and_no_firewall() {
        let left_out = Probe { error: Some("overlaps 172.17.1.0/24 of eth1".to_owned()), ..probe(1, 0, 0) };
        let reports = [report(1, vec![probe(2, 3, 0)]), report(2, vec![left_out])].into();
        let mesh = Mesh::new(&[lease(1), lease(2)], &reports);
        assert_eq!(
            mesh.problems(),
            [
                "192.168.31.1 -> 192.168.31.2: unreachable: none of 3 probes answered (\"192.168.31.2 sends nothing to \
                 172.17.1.0/24: overlaps 172.17.1.0/24 of eth1\")",
                "192.168.31.2 -> 192.168.31.1: unreachable: not probed (\"overlaps 172.17.1.0/24 of eth1\")"
            ]
        );
    }

    #[test]
    fn silence_and_unreadable_reports_and_unknown_leases_are_told_apart() {
        let reports =
            [report(1, vec![probe(2, 3, 3)]), (subnet(2), Err("its report cannot be read: x".to_owned()))]
                .into();
        let mesh = Mesh::new(&[lease(1), lease(2), lease(3)], &reports);
        assert!(!mesh.is_complete());
        let problems = mesh.problems();
        assert_eq!(problems.len(), 3, "{problems:?}");
        assert_eq!(problems[0], "192.168.31.2 (172.17.2.0/24): its report cannot be read: x");
        assert!(problems[1].starts_with("192.168.31.3 (172.17.3.0/24): no report: overlayd is down"));
        assert_eq!(
            problems[2],
            "192.168.31.1 -> 192.168.31.3: not probed: overlayd on 192.168.31.1 does not know the lease of 172.17.3.0/24"
        );
    }

    #[test]
    fn hosts_that_are_gone_are_named_with_the_reason_that_they_gave() {
        let last = |number: u8, complaint: &str| NodeReport {
            subnet: subnet(number),
            public_ip: ip(number),
            hostname: format!("web{number}"),
            overlayd: "0.1.0".to_owned(),
            time_s: 0,
            interface: "eth0".to_owned(),
            address: ip(number),
            mtu: 1450,
            ip_forward: Some(true),
            docker0: None,
            complaints: vec![complaint.to_owned()],
            renew_margin_s: 3600,
            certificate: None,
        };
        // With a flannel, which is reached and never says anything.
        let reports = [report(1, vec![probe(2, 3, 3)])].into();
        let mut pair = Mesh::new(&[lease(1), lease(2)], &reports);
        assert!(pair.is_complete() && pair.problems().len() == 1);
        pair.add_last_reports(&[last(2, "x")]);
        assert!(!pair.is_complete());

        let reports = [report(1, vec![probe(2, 3, 3), probe(3, 3, 3), probe(4, 3, 3)])].into();
        let mut mesh = Mesh::new(&[lease(1), lease(2), lease(3), lease(4)], &reports);
        let other = NodeReport { public_ip: ip(9), ..last(4, STOPPED) };
        let failed = |number| last(number, "overlayd has ended there: eth0 is \"gone\"");
        // 6 was stopped and removed on purpose, and 7 has the name of a host that answers.
        let renamed = NodeReport { hostname: "host1".to_owned(), ..failed(7) };
        mesh.add_last_reports(&[last(2, STOPPED), last(3, "x"), other, failed(5), last(6, STOPPED), renamed]);
        let rest = "no report: overlayd is down there or cannot reach the store, or it is a flanneld";
        assert_eq!(
            mesh.problems(),
            [
                "web5 at 192.168.31.5 has no lease any more: overlayd has ended there: \"eth0 is 'gone'\""
                    .to_owned(),
                "web2 at 192.168.31.2 (172.17.2.0/24): no report: overlayd was stopped there".to_owned(),
                format!("web3 at 192.168.31.3 (172.17.3.0/24): {rest}"),
                format!("192.168.31.4 (172.17.4.0/24): {rest}"),
            ]
        );
    }

    #[test]
    fn a_host_of_the_cluster_without_a_lease_is_missed() {
        let host = |number: u8| Host {
            public: None,
            name: format!("host{number}"),
            address: [192, 168, 31, number].into(),
            is_store: true,
            ssh: String::new(),
        };
        let reports = [report(1, vec![probe(2, 3, 3)]), report(2, vec![probe(1, 3, 3)])].into();
        let mut mesh = Mesh::new(&[lease(1), lease(2)], &reports);
        // The second one is known by another address.
        mesh.add_absent(&[host(1), Host { address: host(9).address, ..host(2) }]);
        assert!(mesh.is_complete());
        mesh.add_absent(&[host(1), host(2), host(3)]);
        assert!(!mesh.is_complete());
        assert_eq!(mesh.reached(), (2, 6));
        assert!(
            mesh.problems()[0].starts_with("host3 at 192.168.31.3 has no lease"),
            "{:?}",
            mesh.problems()
        );
    }

    #[test]
    fn what_a_node_guesses_is_told_where_nothing_else_explains_a_broken_path() {
        let reported = |from: u8, faults: &[(&str, bool)]| {
            let cut = |to| Probe {
                way: Some(PathDetails {
                    heard: 3,
                    containers: Some(Crossing::default()),
                    ..PathDetails::default()
                }),
                ..probe(to, 3, 3)
            };
            let (subnet, told) = report(from, (1..=3).filter(|to| *to != from).map(cut).collect());
            let fault = |(what, is_guess): &(&str, bool)| overlay::mesh::Fault {
                what: (*what).to_owned(),
                cure: "do it".to_owned(),
                concerns_some: false,
                is_guess: *is_guess,
            };
            let host = HostState {
                port: 8472,
                is_ip_in_ip: false,
                vni: Some(1),
                encryption: None,
                mtu: 1450,
                unprobed: None,
                drops_echoes: false,
                cuts_off: false,
                faults: faults.iter().map(fault).collect(),
            };
            (subnet, told.map(|told| ProbeReport { host: Some(host), ..told }))
        };
        let told = |third: &[(&str, bool)]| {
            let reports = [reported(1, &[("perhaps", true)]), reported(2, &[]), reported(3, third)].into();
            Mesh::new(&[lease(1), lease(2), lease(3)], &reports).problems().join("\n")
        };
        let text = told(&[]);
        assert!(
            text.starts_with("192.168.31.1 (172.17.1.0/24): \"perhaps; to fix that, do it\"\n"),
            "{text}"
        );
        // The third explains its own paths, and not that between the others.
        let text = told(&[("certainly", false)]);
        assert!(text.contains("perhaps") && text.contains("certainly"), "{text}");

        let both = [reported(1, &[("perhaps", true)]), reported(3, &[("certainly", false)])].into();
        let text = Mesh::new(&[lease(1), lease(3)], &both).problems().join("\n");
        assert!(!text.contains("perhaps") && text.contains("certainly"), "{text}");
    }

    #[test]
    fn fewer_than_two_nodes_are_no_mesh() {
        assert!(!Mesh::new(&[], &Reports::new()).is_complete());
        let reports = [report(1, vec![])].into();
        assert!(!Mesh::new(&[lease(1)], &reports).is_complete());
    }

    #[test]
    fn while_hosts_are_updated_their_containers_are_not_said_to_be_cut_off() {
        let way = PathDetails { heard: 3, containers: Some(Crossing::default()), ..PathDetails::default() };
        let reported = |from, to, vni| {
            let (subnet, told) = report(from, vec![Probe { way: Some(way), ..probe(to, 3, 3) }]);
            let (unprobed, faults) = (None, vec![]);
            let host = HostState {
                port: 8472,
                is_ip_in_ip: false,
                vni,
                encryption: None,
                mtu: 1450,
                unprobed,
                drops_echoes: false,
                cuts_off: false,
                faults,
            };
            (subnet, told.map(|told| ProbeReport { host: Some(host), ..told }))
        };
        let mesh = |first, second| {
            let reports = [reported(1, 2, first), reported(2, 1, second)].into();
            Mesh::new(&[lease(1), lease(2)], &reports)
        };
        let updating = mesh(None, Some(1));
        assert!(updating.is_complete(), "{:?}", updating.problems());
        assert_eq!(
            updating.notes(),
            ["no container's packets probed at 192.168.31.1: overlayd there is of an earlier release"]
        );
        for vni in [None, Some(1)] {
            assert!(!mesh(vni, vni).is_complete(), "of one release they answer each other");
        }
    }

    #[test]
    fn packets_that_are_no_udp_have_no_port() {
        use overlay::types::Wrapping;
        let mesh = Mesh::new(&[lease(1), lease(2)], &Reports::new());
        for (wrapping, words) in [
            (Wrapping::IpInIp, "packets of IP protocol 4 are lost from 192.168.31.1 to 192.168.31.2;"),
            (
                Wrapping::Bare,
                "packets with containers' addresses are lost from 192.168.31.1 to 192.168.31.2;",
            ),
        ] {
            let fault = PathFault::Port { wrapping, is_back: false, no_ping: false };
            let said = crate::ping_mesh::words::fault_in_words(fault, &mesh.nodes[0], &mesh.nodes[1]);
            assert!(said.starts_with(words), "{said}");
        }
    }

    #[test]
    fn two_leases_of_one_address_are_told_apart() {
        let mut second = lease(2);
        second.value.public_ip = ip(1);
        let mesh = Mesh::new(&[lease(1), second], &Reports::new());
        assert_eq!(mesh.nodes[0].name, "192.168.31.1 (172.17.1.0/24)");
        assert_eq!(mesh.nodes[1].name, "192.168.31.1 (172.17.2.0/24)");
    }

    proptest! {
        /// Complete exactly when every ordered pair was reached; every pair that was not is named in a problem.
        #[test]
        fn the_verdict_is_the_sum_of_its_pairs(
            answers in proptest::collection::vec(proptest::collection::vec(proptest::option::of(0u32..=3), 4), 4),
            reporting in proptest::collection::vec(any::<bool>(), 4),
        ) {
            let leases: Vec<_> = (0..4u8).map(|n| lease(n + 1)).collect();
            let mut reports = Reports::new();
            for from in 0..4u8 {
                let probes = (0..4u8).filter(|to| *to != from).filter_map(|to| {
                    let received = answers[usize::from(from)][usize::from(to)]?;
                    Some(probe(to + 1, 3, received))
                });
                if reporting[usize::from(from)] {
                    reports.extend([report(from + 1, probes.collect())]);
                }
            }
            let mesh = Mesh::new(&leases, &reports);
            let mut all = true;
            for from in 0..4usize {
                for to in (0..4usize).filter(|to| *to != from) {
                    let reached = reporting[from] && answers[from][to].is_some_and(|received| received > 0);
                    all &= reached;
                    let (a, b) = (mesh.nodes[from].name.clone(), mesh.nodes[to].name.clone());
                    let named = mesh.problems().iter().any(|p| {
                        p.starts_with(&format!("{a} -> {b}: un")) || p.starts_with(&format!("{a} -> {b}: not"))
                            || p.starts_with(&format!("{a} ("))
                    });
                    prop_assert_eq!(!reached, named);
                }
            }
            prop_assert_eq!(mesh.is_complete(), all);
        }
    }
}
