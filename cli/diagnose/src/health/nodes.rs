//! The host section of `cli health`: derives each host's problems from the report of its overlayd.
//!
//! Reports are untrusted, because any store client can write one. Their text is therefore quoted, and [`fix`]
//! decides which of their commands are suggested to the operator.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    net::IpAddr,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{
    hosts::Host,
    output::{self, quoted},
    section::{count, english_list, grouped},
};
use overlay_api::{
    runtimes::{Runtime, slices::DOCKER_BRIDGE},
    wire::{
        lease::{Lease, TTL_S},
        mesh::{
            Fault, Fix,
            node_report::{NodeReport, request_key},
        },
    },
};
use overlay_types::site::{describe_location, is_id_address};
use overlay_types::{Family, Subnet};
use serde::Serialize;
use store_client::ClientError;

use super::{
    certificates::{CertificateUse, HOST_PREFIX},
    clocks::{ClockOffset, TOLERATED_S},
    encryption::{EncryptedPaths, failing_handshakes},
    fast_path::FastPathUse,
    isolation, paths,
    query::HostReports,
};
use crate::{
    host_names::{self, HostNames},
    ping_mesh::{fix, requirements::Requirements},
    problem::{Code, Problems, Severity},
    response::exit_reason,
};

/// The number of seconds by which the renewal of a subnet lease may be overdue before it is reported.
const RENEWAL_GRACE_S: u64 = 120;

/// The host section of the health report.
#[derive(Debug, Default, Serialize)]
pub(super) struct HostSection {
    /// The hosts that have a lease, keyed by subnet.
    by_subnet: BTreeMap<Subnet, HostStatus>,
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
    /// Further warnings, mostly from the logs of overlayd.
    pub(super) warnings: Problems,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) encryption: Option<EncryptedPaths>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fast_path: Option<FastPathUse>,
    #[serde(skip)]
    pub(super) silent: Vec<SilentHost>,
}

/// A host that is known to run overlayd, but has sent no report. Problems refer to it by any of these fields.
#[derive(Debug, Clone)]
pub(super) struct SilentHost {
    pub(super) name: String,
    /// The name with the address and the subnet.
    pub(super) long_name: String,
    pub(super) address: IpAddr,
}

impl HostSection {
    pub(super) fn all_problems(&self) -> impl Iterator<Item = &Problems> {
        [&self.problems, &self.warnings]
            .into_iter()
            .chain(self.encryption.as_ref().map(|paths| &paths.problems))
    }
}

#[derive(Debug, Serialize)]
struct HostStatus {
    /// The time since the host last renewed its lease; `None` for a reservation.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_age_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    report: Option<NodeReport>,
}

/// The hosts that were queried, with their reports and display names.
pub(super) struct Hosts<'a> {
    leases: &'a [Lease],
    responses: HostReports,
    names: HostNames,
}

impl<'a> Hosts<'a> {
    /// Resolves the hosts' display names. `roster` is the host list in the store. `known` contains the names
    /// from the source of the leases, such as Kubernetes Node names, which take precedence.
    pub(super) fn new(
        leases: &'a [Lease],
        responses: HostReports,
        roster: &[Host],
        known: &HostNames,
    ) -> Self {
        let mut names = host_names::resolve(leases, roster, |lease| {
            let fresh = responses.fresh.get(&lease.subnet).map(|(report, _)| report);
            fresh.or(responses.previous_report(lease)).map(|report| report.hostname.as_str())
        });
        names.extend(known.clone());
        Self { leases, responses, names }
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = CertificateUse> {
        self.responses.fresh.values().filter_map(|(report, _)| {
            let der = BASE64_STANDARD.decode(report.certificate.as_ref()?).ok()?;
            Some(CertificateUse { by: format!("{HOST_PREFIX}{}", self.name(report)), der })
        })
    }

    pub(super) fn releases(&self) -> Vec<(&str, String)> {
        self.reports().map(|(lease, report)| (&*report.overlayd, self.short_name(lease.subnet))).collect()
    }

    pub(super) fn clocks(&self) -> impl Iterator<Item = ClockOffset> {
        let HostReports { fresh, earlier, running, .. } = &self.responses;
        let reported = fresh
            .values()
            .map(|(report, read_at)| (report, report.time_s.saturating_sub(read_at.unix_timestamp())));
        let queried = running.iter().filter_map(|(subnet, ahead_s)| Some((earlier.get(subnet)?, *ahead_s)));
        reported.chain(queried).map(|(report, ahead_s)| ClockOffset {
            of: format!("{HOST_PREFIX}{}", self.name(report)),
            ahead_s,
        })
    }

    fn name(&self, report: &NodeReport) -> String {
        let name = self.names.get(&report.subnet).unwrap_or(&report.hostname);
        if is_id_address(report.public_ip) {
            return format!("{} (behind NAT)", output::name(name));
        }
        format!("{} ({})", output::name(name), report.public_ip)
    }

    /// Returns the name of a host that has not reported.
    fn holder(&self, lease: &Lease) -> String {
        match self.names.get(&lease.subnet) {
            Some(name) => format!("{name} {} ({})", describe_location(lease.value.public_ip), lease.subnet),
            None => format!("{} ({})", lease.value.public_ip, lease.subnet),
        }
    }

    fn reports(&self) -> impl Iterator<Item = (&Lease, &NodeReport)> {
        self.leases.iter().filter_map(|lease| Some((lease, &self.responses.fresh.get(&lease.subnet)?.0)))
    }

    /// Checks all reports. Hosts with the same problem share a line.
    pub(super) fn evaluate(&self, requirements: &Requirements) -> HostSection {
        let mut host_problems = self.missing_reports();
        host_problems.add_each(self.reports().flat_map(|(lease, report)| {
            problems(lease, report, requirements)
                .into_iter()
                .map(|(code, text)| (self.name(report), code, text))
        }));
        let state = |lease: &Lease| {
            let report = self.responses.fresh.get(&lease.subnet);
            let report = report.map(|(report, _)| NodeReport {
                certificate: None,
                typed_errors: Vec::new(),
                ..report.clone()
            });
            let lease_age_s = lease.ttl_s.map(|left| TTL_S.saturating_sub(left));
            (lease.subnet, HostStatus { lease_age_s, report })
        };
        let named: Vec<_> = self.reports().map(|(_, report)| (self.name(report), report)).collect();
        let encryption_states: Vec<_> =
            named.iter().map(|(name, report)| (name.as_str(), &report.encryption[..])).collect();
        // A host without a bridge has no containers to protect.
        let isolation_states: Vec<_> = named
            .iter()
            .filter(|(_, report)| {
                report.docker0.is_some() || report.isolation.is_some() || requirements.is_kubernetes
            })
            .map(|(name, report)| (name.clone(), isolation::HostState::from_report(report)))
            .collect();
        let running = named.iter().filter(|(_, report)| !report.is_final());
        let fast_paths: Vec<_> =
            running.filter_map(|(name, report)| Some((name.as_str(), report.fast_path.as_ref()?))).collect();
        let (hints, faults): (Vec<_>, Vec<_>) =
            isolation::evaluate(requirements.isolation, &isolation_states)
                .into_iter()
                .chain(self.failing_paths())
                .partition(|finding| finding.1.severity() == Severity::Warning);
        let mut warnings = self.warnings();
        warnings.add_each(hints);
        host_problems.add_each(faults);
        host_problems.add_each(failing_handshakes(&named));
        HostSection {
            by_subnet: self.leases.iter().map(state).collect(),
            problems: host_problems,
            warnings,
            silent: self.silent(),
            fast_path: FastPathUse::evaluate(&fast_paths),
            encryption: EncryptedPaths::evaluate(
                &encryption_states,
                self.leases.len(),
                requirements.is_encrypted,
            ),
        }
    }

    fn silent(&self) -> Vec<SilentHost> {
        let mut silent = Vec::new();
        for lease in self.leases.iter().filter(|lease| !self.responses.fresh.contains_key(&lease.subnet)) {
            // A host that is not in the roster, and has never reported, may run flanneld.
            if self.names.contains_key(&lease.subnet) || self.responses.previous_report(lease).is_some() {
                let address = lease.value.public_ip;
                silent.push(SilentHost {
                    name: self.short_name(lease.subnet),
                    long_name: self.holder(lease),
                    address,
                });
            }
        }
        silent
    }

    fn short_name(&self, subnet: Subnet) -> String {
        self.names.get(&subnet).map_or_else(|| subnet.to_string(), |name| output::name(name).into_owned())
    }

    fn failing_paths(&self) -> Vec<(String, Code, String)> {
        let name = |lease: &Lease| match self.responses.fresh.get(&lease.subnet) {
            Some((report, _)) => self.name(report),
            None => self.holder(lease),
        };
        let names = self.leases.iter().map(|lease| (lease.subnet, name(lease))).collect();
        paths::evaluate(&self.reports().map(|(_, report)| report).collect::<Vec<_>>(), &names)
    }

    /// Returns one line for each distinct warning, with the affected hosts and the age of its latest
    /// occurrence.
    fn warnings(&self) -> Problems {
        let mut hosts_by_warning: BTreeMap<(&str, Code), BTreeMap<String, Option<u64>>> = BTreeMap::new();
        for (_, report) in self.reports() {
            for warning in &report.warnings {
                let code =
                    warning.code.filter(|code| code.severity() == Severity::Warning).unwrap_or(Code::Logged);
                hosts_by_warning
                    .entry((&warning.text, code))
                    .or_default()
                    .insert(self.name(report), warning.age_s);
            }
        }
        let mut warnings = Problems::default();
        for ((text, code), hosts) in hosts_by_warning {
            let age_s = hosts.values().copied().min().flatten();
            let when = age_s.map_or_else(String::new, |age_s| format!(", {age_s} s ago"));
            warnings.add(
                code,
                hosts.keys(),
                format!("{}{when}: {}", english_list(hosts.keys()), quoted(text)),
            );
        }
        warnings
    }

    /// Returns the reason why a host has sent no report, as far as it is known.
    fn why_no_report(&self, lease: &Lease) -> (String, Code) {
        const LIKELY_CAUSES: &str = "overlayd has stopped there, cannot reach the store";
        const IF_RESTARTED: &str = "if it has started again, it cannot reach the store, which a wrong clock \
            or a new address can cause";
        if let Some(ahead_s) = self.responses.running.get(&lease.subnet) {
            let cause = if ahead_s.saturating_abs() >= TOLERATED_S {
                "it cannot reach the store, possibly because a wrong clock makes it reject the certificate"
            } else {
                "it cannot reach the store, is still starting, or needs longer than --total-timeout"
            };
            return (format!("overlayd is running there, but {cause}"), Code::NoReport);
        }
        match self.responses.previous_report(lease).map(exit_reason) {
            Some(Some(end)) => (format!("{end}; {IF_RESTARTED}"), Code::OverlaydStopped),
            Some(None) => (format!("{LIKELY_CAUSES}, or needs longer than --total-timeout"), Code::NoReport),
            None => (format!("{LIKELY_CAUSES}, or is flanneld"), Code::NoReport),
        }
    }

    /// Returns the problems for the hosts that sent no report, grouped by reason.
    fn missing_reports(&self) -> Problems {
        let HostReports { fresh, failures, .. } = &self.responses;
        let is_unresponsive =
            |lease: &&Lease| !fresh.contains_key(&lease.subnet) && !failures.contains_key(&lease.subnet);
        let unit = |lease: &Lease| self.responses.previous_report(lease).map_or("overlayd", NodeReport::unit);
        let unresponsive: BTreeMap<_, Vec<_>> = grouped(
            self.leases
                .iter()
                .filter(is_unresponsive)
                .map(|lease| ((self.why_no_report(lease), unit(lease)), lease)),
        );
        let mut problems = Problems::default();
        for (((why, code), unit), leases) in unresponsive {
            problems.add(
                code,
                leases.iter().map(|lease| self.short_name(lease.subnet)),
                self.describe_unresponsive(&leases, &why, unit),
            );
        }
        problems.add_each(
            failures.iter().map(|(subnet, why)| (self.short_name(*subnet), Code::NoReport, why.to_string())),
        );
        problems
    }

    fn describe_unresponsive(&self, unresponsive: &[&Lease], why: &str, unit: &str) -> String {
        let min_ttl_s = unresponsive.iter().filter_map(|lease| lease.ttl_s).min();
        let expiry_note = min_ttl_s.map_or_else(String::new, |left_s| {
            let until = if left_s < 2 * 3600 {
                format!("{} min", left_s / 60)
            } else {
                format!("{} h", left_s / 3600)
            };
            let lease = if unresponsive.len() == 1 { "its lease" } else { "the first of their leases" };
            format!("; {lease} expires in {until}")
        });
        let names = english_list(unresponsive.iter().map(|lease| self.holder(lease)));
        format!("no report from {names}: {why}; run `systemctl status {unit}` there{expiry_note}")
    }
}

/// Returns the host section to print when the request through the store has failed.
pub(super) fn query_failed(prefix: &str, why: &ClientError) -> HostSection {
    let key = request_key(prefix);
    let mut section = HostSection::default();
    section.problems.add(
        Code::Unread,
        [&key],
        format!("cannot query the hosts through the key {key}: {why}"),
    );
    section
}

/// The advice for applying a Node's new subnet or MTU to its pods.
const RECREATE_PODS: &str =
    "recreate the pods there (`kubectl drain`, then `kubectl uncordon`, and delete those of DaemonSets)";

/// Formats a problem that a host has reported, and adds the advice to recreate the pods where it applies. A
/// Node's bridge keeps its previous podCIDR until the pods are recreated, and that range may now belong to
/// another Node.
fn describe_reported(fault: &Fault, requirements: &Requirements) -> String {
    let message = fix::format_fault(fault, "that host", requirements);
    let has_old_pods = fault.typed_fix == Some(Fix::RecreatePods);
    if requirements.is_kubernetes && has_old_pods { format!("{message}: {RECREATE_PODS}") } else { message }
}

/// Returns the problems of one host, each with its fix.
fn problems(lease: &Lease, report: &NodeReport, requirements: &Requirements) -> Vec<(Code, String)> {
    // The report that overlayd writes on exit has no typed errors.
    let described = report.codes.iter().zip(&report.errors).map(|(code, text)| Fault::new(*code, text, ""));
    let errors = if report.typed_errors.is_empty() { &described.collect() } else { &report.typed_errors };
    // The container section already reports a missing container list.
    let reported = errors.iter().filter(|error| error.code != Code::NamesNoList);
    // A probe reports disabled forwarding too, and the host's settings below show the same fault.
    let faults = report.faults();
    let reported = reported.filter(|error| {
        !faults.contains(&error.code) || error.typed_fix != Some(Fix::EnableForwarding(Family::V4))
    });
    let mut problems: Vec<_> =
        reported.map(|error| (error.code, describe_reported(error, requirements))).collect();
    let subnet = report.subnet;
    problems.extend(
        faults.into_iter().filter_map(|code| Some((code, describe_fault(code, report, requirements)?))),
    );
    if report.is_docker_down {
        let text = "Docker is not running: run `systemctl start docker` there, and `journalctl -u docker` if \
                    that fails";
        problems.push((Code::DockerDown, text.to_owned()));
    }
    if let Some(left_s) = lease.ttl_s.filter(|left_s| left_s + RENEWAL_GRACE_S < report.renew_margin_s) {
        let text = format!(
            "the lease of {subnet} expires in {} min and is not being renewed: run `journalctl -u {}` \
             there to see why",
            left_s / 60,
            report.unit()
        );
        problems.push((Code::LeaseNotRenewed, text));
    }
    problems
}

/// Returns the message for one of [`NodeReport::faults`].
fn describe_fault(code: Code, report: &NodeReport, requirements: &Requirements) -> Option<String> {
    let bridge = report.docker0.as_ref()?;
    let NodeReport { subnet, mtu: wanted, .. } = report;
    Some(match code {
        Code::BridgeAddress => {
            let addresses: Vec<_> = bridge.addresses.iter().map(|address| output::name(address)).collect();
            format!(
                "docker0 has {} instead of {}/{}, so other hosts cannot reach the containers: run \
                 `systemctl restart docker` there; if that does not help, give dockerd the options of `cli \
                 docker-opts`, as Weft's drop-in docker.conf does",
                if addresses.is_empty() { "no address".to_owned() } else { addresses.join(", ") },
                subnet.first_host(),
                subnet.len()
            )
        }
        Code::ContainerMtu => {
            let fix = match Runtime::from_bridge(bridge.name.as_deref().unwrap_or(DOCKER_BRIDGE)) {
                Runtime::Cni if requirements.is_kubernetes => RECREATE_PODS.to_owned(),
                Runtime::Docker if requirements.is_managed => {
                    "run `cli cluster up --restart-docker`, which stops them for a moment".to_owned()
                }
                runtime => runtime.new_mtu_advice(*wanted),
            };
            let mtu = bridge.containers_mtu?;
            format!(
                "containers have an MTU of {mtu} and the overlay has {wanted}, so large datagrams can be \
                 lost: {fix}"
            )
        }
        _ => "ip_forward is 0, so containers cannot reach other hosts: run `sysctl -w \
              net.ipv4.ip_forward=1` there, which lasts until the next boot"
            .to_owned(),
    })
}

/// Prints a summary line for all hosts, followed by the problems, the states of encryption and the fast
/// path, and the warnings.
pub(super) fn print_text(out: &mut dyn Write, section: &HostSection) -> io::Result<()> {
    let HostSection { by_subnet, problems, warnings, encryption, fast_path, .. } = section;
    let reported = by_subnet.values().filter(|node| node.report.is_some()).count();
    problems.print_section(out, &format!("hosts: {reported} of {} report", by_subnet.len()))?;
    encryption.iter().try_for_each(|paths| paths.print_text(out))?;
    fast_path.iter().try_for_each(|section| section.print_text(out))?;
    let warning_count = warnings.causes().count();
    if warning_count > 0 {
        writeln!(out, "logs of overlayd: {}", count(warning_count, "warning"))?;
    }
    warnings.print(out, "  ")
}

#[cfg(test)]
#[path = "nodes_tests.rs"]
mod tests;
