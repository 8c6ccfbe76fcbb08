//! Builds the problem list that `cli ping-mesh` prints below the matrix: the faults of hosts and paths, and
//! their fixes. This module performs no I/O.

use cli_common::{output, section::tally};

use super::{
    config::StoredConfig,
    matrix::{Inconclusive, Mesh, MeshHost, PathResult},
    messages::{describe_fault, in_parentheses},
    path_fault::PathFault,
};
use crate::problem::{Code, Problems};

/// If more hosts than this have the same fault, they share one line.
const MAX_SEPARATE_HOSTS: usize = 3;

impl PathResult {
    fn code(&self) -> Code {
        match self {
            Self::Reached { .. } => Code::PathLoss,
            Self::NotTested { .. } | Self::NoReport => Code::PathNotTested,
            Self::NotProbed | Self::Unreachable { sent: 0, .. } => Code::LeaseIgnored,
            Self::ContainersBlocked { .. } | Self::Unreachable { .. } => {
                self.fault().map_or(Code::PathTunnel, PathFault::code)
            }
        }
    }

    /// Describes a path from `from` to `to` that [has losses](Self::has_losses).
    fn describe(&self, from: &MeshHost, to: &MeshHost) -> String {
        match self {
            Self::NoReport => String::new(),
            Self::Reached { sent, received, .. } => {
                let caveat =
                    if to.no_report.is_some() { ", or its kernel rate-limits the replies" } else { "" };
                format!("{} of {sent} probes lost{caveat}", sent.saturating_sub(*received))
            }
            Self::ContainersBlocked { fault, .. } => describe_fault(*fault, from, to),
            Self::Unreachable { sent: 0, why, .. } => {
                format!("unreachable: not probed{}", in_parentheses(why.as_ref()))
            }
            Self::Unreachable { sent, why, fault } => {
                let fault =
                    fault.map(|fault| describe_fault(fault, from, to)).filter(|message| !message.is_empty());
                let fault = fault.map_or_else(String::new, |message| format!("; {message}"));
                format!("unreachable: none of {sent} probes answered{}{fault}", in_parentheses(why.as_ref()))
            }
            Self::NotTested { reason, .. } => match *reason {
                Inconclusive::Absent { is_down } => {
                    let ping = if is_down { ", nor a ping on the underlay" } else { "" };
                    format!("not tested: {} has not taken part, and answers no probe{ping}", to.name)
                }
                Inconclusive::Busy { is_sender } => {
                    let busy = if is_sender { &from.name } else { &to.name };
                    format!("not tested: {busy} was too busy to take part")
                }
                Inconclusive::Unfinished => {
                    "not tested: the test of the tunnel's port or of the fast path did not finish in time"
                        .to_owned()
                }
                Inconclusive::Differs => "not tested: two tries had different results".to_owned(),
            },
            Self::NotProbed => {
                format!("not probed: overlayd on {} does not know the lease of {}", from.name, to.subnet)
            }
        }
    }
}

impl Mesh {
    #[cfg(test)]
    pub(super) fn problems(&self) -> Vec<String> {
        self.all_problems(false).lines()
    }

    /// Returns all problems: hosts without a report, then the faults that hosts have reported, then the
    /// paths.
    ///
    /// If `is_short` is set, only the first path for each host and code gets a line, because one unreachable
    /// host would otherwise produce hundreds.
    pub(super) fn all_problems(&self, is_short: bool) -> Problems {
        let mut problems = self.host_problems();
        let broken = || self.pairs().filter(|(.., path)| path.has_losses());
        let counts = tally(broken().flat_map(|(from, to, _)| [from.subnet, to.subnet]));
        // Attribute each path to the end that has more broken paths (its "hub").
        let has_more = |to: &MeshHost, from: &MeshHost| counts[&to.subnet] > counts[&from.subnet];
        let with_hubs =
            || broken().map(|(from, to, path)| (from, to, path, if has_more(to, from) { to } else { from }));
        let mut paths_per_hub =
            tally(with_hubs().filter(|_| is_short).map(|(.., path, hub)| (hub.subnet, path.code())));
        for (from, to, path, hub) in with_hubs() {
            let more = match paths_per_hub.remove(&(hub.subnet, path.code())) {
                None if is_short => continue,
                None | Some(..2) => String::new(),
                Some(all) => format!("; and {} more paths from or to {}", all - 1, hub.name),
            };
            let name = format!("{} -> {}", from.name, to.name);
            let what = self.describe_path(from, to, path);
            problems.add(path.code(), [&name], format!("{name}: {what}{more}"));
        }
        problems
    }

    fn host_problems(&self) -> Problems {
        let mut problems = Problems::default();
        for (host, line) in &self.missing {
            problems.add(Code::NoLease, [host], line.clone());
        }
        problems.add_each(self.nodes.iter().filter_map(|node| {
            let hostname = node.hostname.as_ref().filter(|_| !node.is_named);
            let hostname = hostname.map_or_default(|hostname| format!("{} at ", output::name(hostname)));
            let code = if node.has_exited() { Code::OverlaydStopped } else { Code::NoReport };
            Some((hostname + &node.full_name(), code, node.no_report.as_ref()?.to_string()))
        }));
        let counts =
            tally(self.all_nodes().flat_map(MeshHost::reported_faults).map(|fault| fault.what.as_str()));
        problems.add_each(self.all_nodes().flat_map(|node| {
            node.faults(&self.requirements, |fault| counts[fault.what.as_str()] > MAX_SEPARATE_HOSTS)
        }));
        problems.append(self.fixes.clone());
        problems
    }

    /// Describes a path, and appends the IPv6 fault if the path carries only IPv4.
    fn describe_path(&self, from: &MeshHost, to: &MeshHost, path: &PathResult) -> String {
        let what = path.describe(from, to);
        let ipv6 = self.ipv6.as_ref().filter(|_| path.fault() == Some(PathFault::Ipv6));
        let why = ipv6.and_then(|mesh| {
            Some(mesh.path(from.id, to.id)?.describe(mesh.node(from.id)?, mesh.node(to.id)?))
        });
        why.map_or_else(|| what.clone(), |why| format!("{what}: {why}"))
    }

    /// Adds suggestions for changes to the network config that would fix paths.
    pub(super) fn add_fixes(&mut self, config: &StoredConfig) {
        let any_fault = |predicate: fn(PathFault, &MeshHost) -> bool| {
            let mut pairs = self.families().flat_map(Self::pairs);
            pairs.any(|(_, to, path)| path.fault().is_some_and(|fault| predicate(fault, to)))
        };
        let is_in_other_lan = any_fault(|fault, _| fault == PathFault::OtherLan);
        let is_closed =
            any_fault(|fault, to| matches!(fault, PathFault::RepliesOnly { .. }) && !to.has_definite_fault());
        // Suggest a new interval only once all hosts use the configured one. Until then, a note lists the
        // hosts to restart.
        let is_applied = !self.nodes.iter().any(|node| node.has_keepalive_mismatch(&self.requirements));
        let fixes = [
            (Code::PathLength, config.mtu_advice(&self.min_path_mtus())),
            (Code::PathUnderlay, is_in_other_lan.then(|| config.tunnel_advice())),
            (
                Code::PathUnderlay,
                config
                    .keepalive_advice()
                    .filter(|_| is_closed && is_applied && self.requirements.is_encrypted),
            ),
        ];
        for (code, fix) in fixes.into_iter().filter_map(|(code, fix)| Some((code, fix?))) {
            self.fixes.add(code, ["the network config"], fix);
        }
    }
}
