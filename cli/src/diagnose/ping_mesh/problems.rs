//! The lines below the matrix: what is wrong at which host and on which path, and what mends it. Pure.

use std::collections::BTreeMap;

use overlay::types::Subnet;

use super::{
    config::StoredConfig,
    matrix::{Mesh, MeshNode, PathResult},
    way::PathFault,
    words::{fault_in_words, in_parentheses},
};
use crate::common::output;

impl PathResult {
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
}

impl Mesh {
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
            Some(match node.hostname.as_ref().filter(|_| !node.is_named) {
                Some(hostname) => format!("{} at {name}: {why}", output::name(hostname)),
                None => format!("{name}: {why}"),
            })
        });
        let faults = self.nodes.iter().chain(self.ipv6_nodes()).flat_map(|node| node.faults(&self.needs));
        let missing = self.missing.values().cloned();
        missing.chain(unreported).chain(faults).chain(self.cures.clone()).collect()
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

    /// Adds the changes of the network config that would mend paths.
    pub(super) fn add_cures(&mut self, config: &StoredConfig) {
        let has = |wanted: fn(PathFault, &MeshNode) -> bool| {
            let mut pairs = self.pairs().chain(self.ipv6.iter().flat_map(|ipv6| ipv6.pairs()));
            pairs.any(|(_, to, path)| path.fault().is_some_and(|fault| wanted(fault, to)))
        };
        let is_far = has(|fault, _| fault == PathFault::OtherLan);
        let is_closed =
            has(|fault, to| matches!(fault, PathFault::OnlyAnswers { .. }) && !to.has_found_a_fault());
        // What the config asks for comes first, and a note says where to restart.
        let is_applied = !self.nodes.iter().any(|node| node.has_other_keepalives(&self.needs));
        let cures = [
            config.shorter_packets(&self.longest()),
            is_far.then(|| config.tunnel()),
            config.keepalive().filter(|_| is_closed && is_applied && self.needs.is_encrypted),
        ];
        self.cures = cures.into_iter().flatten().collect();
    }
}
