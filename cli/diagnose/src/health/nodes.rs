//! The host section of `cli health`: derives each host's problems from the report of its overlayd.
//!
//! Reports are untrusted, because any store client can write one. Their text is therefore quoted, and [`fix`]
//! decides which of their commands are suggested to the operator.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{
    hosts::Host,
    output::{self, quoted},
    section::{count, grouped, several},
};
use overlay_api::{
    runtimes::{Runtime, slices::DOCKER_BRIDGE},
    wire::{
        lease::{Lease, TTL_S},
        mesh::node_report::{NodeReport, request_key},
    },
};
use overlay_types::Subnet;
use serde::Serialize;
use store_client::ClientError;

use super::{
    ask::Answers,
    certificates::{CertificateUse, HOST},
    clocks::ClockOffset,
    encryption::EncryptedPaths,
    separation,
};
use crate::{
    answer::end_in_words,
    host_names::{self, HostNames},
    ping_mesh::cure::{self, Needs},
    problem::{Code, Problems, Severity},
};

/// The number of seconds by which a lease renewal may be overdue before it is reported.
const LATE_S: u64 = 120;

/// The host section of the health report.
#[derive(Debug, Default, Serialize)]
pub(super) struct Nodes {
    /// The hosts that have a lease, keyed by subnet.
    by_subnet: BTreeMap<Subnet, NodeState>,
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
    /// Further warnings, mostly from the logs of overlayd.
    warnings: Problems,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) encryption: Option<EncryptedPaths>,
}

impl Nodes {
    pub(super) fn all_problems(&self) -> impl Iterator<Item = &Problems> {
        [&self.problems, &self.warnings]
            .into_iter()
            .chain(self.encryption.as_ref().map(|paths| &paths.problems))
    }
}

#[derive(Debug, Serialize)]
struct NodeState {
    /// The time since the host last renewed its lease; `None` for a reservation.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_age_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    report: Option<NodeReport>,
}

/// The hosts that were queried, with their reports and display names.
pub(super) struct Hosts<'a> {
    leases: &'a [Lease],
    answers: Answers,
    names: HostNames,
}

impl<'a> Hosts<'a> {
    /// Resolves the hosts' display names. `listed` is the cluster's inventory. `known` contains the names
    /// from the source of the leases, which take precedence.
    pub(super) fn new(leases: &'a [Lease], answers: Answers, listed: &[Host], known: &HostNames) -> Self {
        let mut names = host_names::of(leases, listed, |lease| {
            let fresh = answers.fresh.get(&lease.subnet).map(|(report, _)| report);
            fresh.or(answers.earlier_of(lease)).map(|report| report.hostname.as_str())
        });
        names.extend(known.clone());
        Self { leases, answers, names }
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = CertificateUse> {
        self.answers.fresh.values().filter_map(|(report, _)| {
            let der = BASE64_STANDARD.decode(report.certificate.as_ref()?).ok()?;
            Some(CertificateUse { by: format!("{HOST}{}", self.name(report)), der })
        })
    }

    pub(super) fn clocks(&self) -> impl Iterator<Item = ClockOffset> {
        self.answers.fresh.values().map(|(report, read)| ClockOffset {
            of: format!("{HOST}{}", self.name(report)),
            ahead_s: report.time_s.saturating_sub(read.unix_timestamp()),
        })
    }

    fn name(&self, report: &NodeReport) -> String {
        let name = self.names.get(&report.subnet).unwrap_or(&report.hostname);
        format!("{} ({})", output::name(name), report.public_ip)
    }

    fn reports(&self) -> impl Iterator<Item = (&Lease, &NodeReport)> {
        self.leases.iter().filter_map(|lease| Some((lease, &self.answers.fresh.get(&lease.subnet)?.0)))
    }

    /// Checks all reports. Hosts with the same problem share a line.
    pub(super) fn judge(&self, needs: &Needs) -> Nodes {
        let mut found = self.no_reports();
        found.add_each(self.reports().flat_map(|(lease, report)| {
            problems(lease, report, needs).into_iter().map(|(code, text)| (self.name(report), code, text))
        }));
        let state = |lease: &Lease| {
            let report = self.answers.fresh.get(&lease.subnet);
            let report = report.map(|(report, _)| NodeReport { certificate: None, ..report.clone() });
            let lease_age_s = lease.ttl_s.map(|left| TTL_S.saturating_sub(left));
            (lease.subnet, NodeState { lease_age_s, report })
        };
        let named: Vec<_> = self.reports().map(|(_, report)| (self.name(report), report)).collect();
        let keys: Vec<_> =
            named.iter().map(|(name, report)| (name.as_str(), &report.encryption[..])).collect();
        let separating: Vec<_> =
            named.iter().map(|(name, report)| (name.clone(), report.separation)).collect();
        let (hints, faults): (Vec<_>, Vec<_>) = separation::judge(needs.separation, &separating)
            .into_iter()
            .partition(|it| it.1.severity() == Severity::Warning);
        let mut warnings = self.warnings();
        warnings.add_each(hints);
        found.add_each(faults);
        Nodes {
            by_subnet: self.leases.iter().map(state).collect(),
            problems: found,
            warnings,
            encryption: EncryptedPaths::of(&keys, self.leases.len(), needs.is_encrypted),
        }
    }

    /// Returns one line for each distinct warning, with the affected hosts and the age of its latest
    /// occurrence.
    fn warnings(&self) -> Problems {
        let mut found: BTreeMap<(&str, Code), BTreeMap<String, Option<u64>>> = BTreeMap::new();
        for (_, report) in self.reports() {
            for warning in &report.warnings {
                let code =
                    warning.code.filter(|code| code.severity() == Severity::Warning).unwrap_or(Code::Logged);
                found.entry((&warning.text, code)).or_default().insert(self.name(report), warning.age_s);
            }
        }
        let mut warnings = Problems::default();
        for ((text, code), hosts) in found {
            let age_s = hosts.values().copied().min().flatten();
            let when = age_s.map_or_else(String::new, |age_s| format!(", {age_s} s ago"));
            warnings.add(code, hosts.keys(), format!("{}{when}: {}", several(hosts.keys()), quoted(text)));
        }
        warnings
    }

    /// Returns the problems for the hosts that sent no report, grouped by reason.
    fn no_reports(&self) -> Problems {
        const SILENT: &str = "overlayd has stopped there, cannot reach the store";
        let Answers { fresh, unseen, .. } = &self.answers;
        let why = |lease| match self.answers.earlier_of(lease).map(end_in_words) {
            Some(Some(end)) => (end, Code::OverlaydStopped),
            Some(None) => (format!("{SILENT}, or needs longer than --total-timeout"), Code::NoReport),
            None => (format!("{SILENT}, or is a flanneld or an earlier release"), Code::NoReport),
        };
        let is_silent = |it: &&Lease| !fresh.contains_key(&it.subnet) && !unseen.contains_key(&it.subnet);
        let silent: BTreeMap<_, Vec<_>> =
            grouped(self.leases.iter().filter(is_silent).map(|it| (why(it), it)));
        let mut problems = Problems::default();
        let name = |subnet: &Subnet| {
            self.names.get(subnet).map_or_else(|| subnet.to_string(), |name| output::name(name).into_owned())
        };
        for ((why, code), leases) in silent {
            problems.add(code, leases.iter().map(|lease| name(&lease.subnet)), self.no_report(&leases, &why));
        }
        problems.add_each(unseen.iter().map(|(subnet, why)| (name(subnet), Code::NoReport, why.to_string())));
        problems
    }

    fn no_report(&self, silent: &[&Lease], why: &str) -> String {
        let name = |lease: &&Lease| {
            let name = self.names.get(&lease.subnet).map_or_else(String::new, |name| format!("{name} at "));
            format!("{name}{} ({})", lease.value.public_ip, lease.subnet)
        };
        let first = silent.iter().filter_map(|lease| lease.ttl_s).min();
        let end = first.map_or_else(String::new, |left_s| {
            let until = if left_s < 2 * 3600 {
                format!("{} min", left_s / 60)
            } else {
                format!("{} h", left_s / 3600)
            };
            let lease = if silent.len() == 1 { "its lease" } else { "the first of their leases" };
            format!("; {lease} expires in {until}")
        });
        let names = several(silent.iter().map(name));
        format!("no report from {names}: {why}; run `systemctl status overlayd` there{end}")
    }
}

/// Returns the host section for the case that the request through the store failed.
pub(super) fn not_asked(prefix: &str, why: &ClientError) -> Nodes {
    let (key, mut nodes) = (request_key(prefix), Nodes::default());
    nodes.problems.add(Code::Unread, [&key], format!("cannot ask the hosts through the key {key}: {why}"));
    nodes
}

/// The advice for applying a Node's new subnet or MTU to its pods.
const NEW_PODS: &str =
    "recreate the pods there (`kubectl drain`, then `kubectl uncordon`, and delete those of DaemonSets)";

/// Formats a problem that a host has reported, and adds the advice to recreate the pods where it applies. A
/// Node's bridge keeps its previous podCIDR until the pods are recreated, and that range may now belong to
/// another Node.
fn complaint(text: &str, needs: &Needs) -> String {
    let complaint = cure::complaint(text, "that host", needs);
    let has_old_pods = text.contains("the lease ") && text.ends_with("the network of interface cni0");
    if needs.is_kubernetes && has_old_pods { format!("{complaint}: {NEW_PODS}") } else { complaint }
}

/// Returns the problems of one host, each with its fix.
fn problems(lease: &Lease, report: &NodeReport, needs: &Needs) -> Vec<(Code, String)> {
    let codes = report.codes.iter().copied().chain(std::iter::repeat(Code::Other));
    // The container section already reports a missing container list.
    let complaints = codes.zip(&report.complaints).filter(|(code, _)| *code != Code::NamesNoList);
    let mut problems: Vec<_> = complaints.map(|(code, text)| (code, complaint(text, needs))).collect();
    let subnet = report.subnet;
    problems.extend(report.faults().into_iter().filter_map(|code| Some((code, fault(code, report, needs)?))));
    if let Some(left_s) = lease.ttl_s.filter(|left_s| left_s + LATE_S < report.renew_margin_s) {
        let text = format!(
            "the lease of {subnet} expires in {} min and is not being renewed: run `journalctl -u overlayd` there to see why",
            left_s / 60
        );
        problems.push((Code::LeaseNotRenewed, text));
    }
    problems
}

/// Returns the message for one of [`NodeReport::faults`].
fn fault(code: Code, report: &NodeReport, needs: &Needs) -> Option<String> {
    let (bridge, NodeReport { subnet, mtu: wanted, .. }) = (report.docker0.as_ref()?, report);
    Some(match code {
        Code::BridgeAddress => {
            let has: Vec<_> = bridge.addresses.iter().map(|address| output::name(address)).collect();
            format!(
                "docker0 has {} instead of {}/{}, so other hosts cannot reach the containers: run `systemctl restart docker` there; \
                 if that does not help, give dockerd the options of `cli docker-opts`, as /usr/share/weft/docker.conf does",
                if has.is_empty() { "no address".to_owned() } else { has.join(", ") },
                subnet.first_host(),
                subnet.len()
            )
        }
        Code::ContainerMtu => {
            let cure = match Runtime::of_bridge(bridge.name.as_deref().unwrap_or(DOCKER_BRIDGE)) {
                Runtime::Cni if needs.is_kubernetes => NEW_PODS.to_owned(),
                runtime => runtime.new_mtu(*wanted),
            };
            let mtu = bridge.containers_mtu?;
            format!("containers have an MTU of {mtu} and the overlay has {wanted}, so large datagrams can be lost: {cure}")
        }
        _ => "ip_forward is 0, so containers cannot reach other hosts: run `sysctl -w net.ipv4.ip_forward=1` there, which lasts until \
              the next boot"
            .to_owned(),
    })
}

/// Prints a summary line for all hosts, followed by the problems, the encryption status and the warnings.
pub(super) fn print_text(out: &mut dyn Write, nodes: &Nodes) -> io::Result<()> {
    let Nodes { by_subnet, problems, warnings, encryption } = nodes;
    let reported = by_subnet.values().filter(|node| node.report.is_some()).count();
    problems.print_section(out, &format!("hosts: {reported} of {} report", by_subnet.len()))?;
    encryption.iter().try_for_each(|paths| paths.print_text(out))?;
    if !warnings.is_empty() {
        writeln!(out, "logs of overlayd: {}", count(warnings.lines().len(), "warning"))?;
    }
    warnings.print(out, "  ")
}

#[cfg(test)]
#[path = "nodes_tests.rs"]
mod tests;
