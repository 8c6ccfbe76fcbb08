//! Formats the steps of an adoption, and its warnings.

use std::{collections::BTreeSet, fmt::Write as _};

use cli_common::output::to_line;
use cli_protocol::cluster::{
    adoption::{DIR, Daemon, KUBECONFIG, flags},
    dockerd::{self, Setup},
    files,
    wire::Service,
};
use cli_ssh::finding::Finding;
use overlay_api::{config::network::NetworkConfig, protection::Protection};

use super::{
    AdoptedHost, Adoption, PlannedSwitch, Step, settings::enforces_policies, subnet_env_after_switch,
};
use crate::cluster::planning::{access::REQUIRE_CERTIFICATES, layout::Layout, releases::VERSION};

impl Adoption {
    pub(super) fn warnings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for host @ AdoptedHost { candidate, .. } in &self.hosts {
            let mut warn = |text: String| findings.push(Finding::warning("rights", candidate.name(), text));
            let settings = host.switch(Service::Store).map_or("", |switch| switch.settings.as_str());
            if files::variable(settings, REQUIRE_CERTIFICATES) == Some("false") {
                warn(
                    "its member keeps admitting clients without a certificate. `cli cluster up` ends that \
                     once nobody relies on it"
                        .to_owned(),
                );
            }

            let lists = ["listen-client-urls", "listen-client-http-urls"]
                .map(|flag| candidate.daemon(Service::Store).and_then(|member| member.flag(flag)));
            let urls = lists.into_iter().flatten().flat_map(|urls| urls.split(','));
            for url in urls.filter(|url| url.starts_with("http://")) {
                warn(format!(
                    "its member keeps listening at {}, where clients need no certificate. `cli cluster up` \
                     closes that port once nobody uses it",
                    to_line(url)
                ));
            }
        }
        findings
    }
}

/// The parts of the text, in the order in which they are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    Beforehand,
    Members,
    Overlay,
    Afterwards,
}

/// A line of the plan, with the host that it is about.
type Line<'a> = (Topic, Option<&'a str>, String);

/// Formats the plan. A line that applies to several hosts appears once.
pub(crate) fn describe(steps: &[Step<'_>], layout: &Layout) -> String {
    let mut lines: Vec<(Topic, BTreeSet<&str>, String)> = Vec::new();
    for (topic, host, text) in steps.iter().flat_map(|step| step.describe(layout)) {
        match lines.iter().position(|(other_topic, _, other)| *other_topic == topic && *other == text) {
            Some(same) => lines[same].1.extend(host),
            None => lines.push((topic, host.into_iter().collect(), text)),
        }
    }
    lines.sort_by_key(|(topic, hosts, _)| (*topic, hosts.is_empty()));

    let mut text = String::new();
    for (_, hosts, line) in lines {
        let names = Vec::from_iter(hosts).join(", ");
        let _ = writeln!(text, "  {names}{}{line}", if names.is_empty() { "" } else { ": " });
    }
    text
}

/// Names the machines that are connected to the members.
fn describe_clients(hosts: &[AdoptedHost]) -> Option<String> {
    let mut names = BTreeSet::new();
    for AdoptedHost { candidate, .. } in hosts {
        for address in candidate.daemon(Service::Store).into_iter().flat_map(|member| &member.clients) {
            let mut all = hosts.iter().map(|host| &host.candidate);
            let host = if address.is_loopback() {
                Some(candidate)
            } else {
                all.find(|host| host.has_address(*address))
            };
            names.insert(host.map_or_else(|| address.to_string(), |host| host.name().to_owned()));
        }
    }
    if names.is_empty() {
        return None;
    }
    let names = Vec::from_iter(names).join(", ");
    Some(format!("clients are connected from {names}. They keep their URLs and certificates"))
}

fn switch_lines<'a>(host: &'a AdoptedHost, switch: &PlannedSwitch, layout: &Layout) -> Vec<Line<'a>> {
    let topic = if switch.daemon.service == Service::Store { Topic::Members } else { Topic::Overlay };
    let lines =
        describe_switch(host, switch).into_iter().map(|line| (topic, Some(host.candidate.name()), line));
    lines.chain([(topic, None, describe_restarts(&switch.daemon, layout))]).collect()
}

impl Step<'_> {
    fn describe(&self, layout: &Layout) -> Vec<Line<'_>> {
        match self {
            Self::BackUp(_) => {
                let line = "back up the store. Keep its members and keys, the CA, the network config and the \
                    hosts' subnets";
                vec![(Topic::Beforehand, None, line.to_owned())]
            }
            Self::Prepare(hosts) => {
                let installations = hosts.iter().filter_map(|host| {
                    Some((Topic::Beforehand, Some(host.candidate.name()), describe_installation(host)?))
                });
                installations
                    .chain(describe_clients(hosts).map(|line| (Topic::Beforehand, None, line)))
                    .collect()
            }
            Self::Switch { host, switch, .. } => switch_lines(host, switch, layout),
            Self::Cutover(members) => {
                members.iter().flat_map(|&(host, switch)| switch_lines(host, switch, layout)).collect()
            }
            Self::Record(_) => {
                let line = format!(
                    "the earlier certificates stay valid. The old units stay in place, and {DIR} gets copies \
                     of the replaced settings and keys: `cli cluster adopt --undo` returns to them"
                );
                vec![(Topic::Afterwards, None, line)]
            }
            Self::PlanRemainingWork(joining) => {
                let mut text = "then plan and do the remaining work of `cli cluster up`, such as DNS and \
                    daily backups\n"
                    .to_owned();
                text.extend(joining.iter().map(|(name, docker)| docker.describe(name)));
                text.lines().map(|line| (Topic::Afterwards, None, line.trim().to_owned())).collect()
            }
        }
    }
}

fn describe_installation(host: &AdoptedHost) -> Option<String> {
    let machine = &host.candidate.machine;
    let replaces = if machine.facts.weft.sums.is_empty() { "" } else { ", in place of those in /usr" };
    machine.needs_binaries().then(|| format!("install the binaries and units of Weft {VERSION}{replaces}"))
}

fn describe_restarts(daemon: &Daemon, layout: &Layout) -> String {
    let text = match daemon.service {
        Service::Store if daemon.is_foreign => {
            "rehearse the conversion. Then stop all members, convert the newest data, and start the store. \
             Reads and writes pause meanwhile. If the store does not start, etcd runs again"
        }
        Service::Store if layout.store.members.len() < 3 => {
            "restart the members one at a time. The store has fewer than three, and pauses meanwhile"
        }
        Service::Store => "restart the members one at a time, so that the store keeps its quorum",
        Service::Overlayd if may_pause_traffic(layout) => {
            "change the overlay on one host at a time. Containers keep running. Where its daemon forwards \
             or encrypts their packets, they pause for some seconds"
        }
        Service::Overlayd => {
            "change the overlay on one host at a time. Containers keep running, and stay connected"
        }
    };
    text.to_owned()
}

/// Returns whether some host may forward packets in a process that stops with the old unit.
fn may_pause_traffic(layout: &Layout) -> bool {
    let config = layout.store.network.as_deref().unwrap_or_default();
    let is_udp = NetworkConfig::parse(config).is_ok_and(|config| config.backend.lease_type() == "udp");
    is_udp
        || Protection::in_text(config).contains(&Protection::Encryption)
        || layout.targets.iter().any(|target| !target.machine.facts.has_vxlan)
}

fn describe_switch(host: &AdoptedHost, switch: &PlannedSwitch) -> Vec<String> {
    let PlannedSwitch { daemon, settings, certificates } = switch;
    let machine = &host.candidate.machine;
    let service = daemon.service;
    let env_file = files::env_file(service);
    let mut lines = Vec::new();

    if let Some(unit) = &daemon.own_unit {
        let files = unit.files.join(", ");
        let program = format!("{} {}", daemon.name(), daemon.version);
        lines.push(format!(
            "replace {}.service ({program}, {files}) with {}.service",
            unit.name,
            service.name()
        ));
        let kept = daemon.flags.keys().filter(|flag| flags::is_kept(service, flag));
        let kept: Vec<String> = kept.map(|flag| format!("--{flag}")).collect();
        if !kept.is_empty() {
            lines.push(format!("carry over {} to {env_file}", kept.join(", ")));
        }
    }
    if enforces_policies(daemon) {
        lines.push("keep enforcing NetworkPolicies, and leave Weft's DNS off".to_owned());
    }
    if let Some(path) = daemon.kubeconfig_to_copy() {
        lines.push(format!("copy the current context of {} to {KUBECONFIG}", to_line(path)));
    }
    if let (Service::Store, Some(dir)) = (service, &daemon.state_dir) {
        let verb = if daemon.is_foreign { "convert a copy of" } else { "move" };
        lines.push(format!("{verb} the member's data from {dir} to {}", files::DATA));
    }

    let mut replaced = Vec::new();
    if machine.file(env_file).is_some_and(|old| old != settings) {
        replaced.push(env_file.to_owned());
    }
    if service == Service::Store && machine.file(files::CLI_ENV).is_some() {
        replaced.push(files::CLI_ENV.to_owned());
    }
    let pairs = certificates.iter().map(|name| files::certificate(name));
    replaced.extend(pairs.filter(|[certificate, _]| machine.file(certificate).is_some()).flatten());
    if !replaced.is_empty() {
        lines.push(format!("replace {}", replaced.join(", ")));
    }

    if !certificates.is_empty() {
        lines.push(format!("give {} its own keys and certificates in /etc/weft/ssl", service.name()));
    }

    if service == Service::Overlayd {
        lines.extend(describe_docker(host));
    } else if !host.record.server_names.is_empty() {
        lines.push("keep all names and addresses in the member's certificate".to_owned());
    }
    lines
}

fn describe_docker(host: &AdoptedHost) -> Option<String> {
    let machine = &host.candidate.machine;
    let installation = &host.candidate.installation;
    let docker = installation.released(machine.facts.docker.as_ref()?);
    let is_configured =
        machine.file(dockerd::DROP_IN).is_some() && installation.docker_subnet_files.is_empty();
    if is_configured
        || !matches!(Setup::determine(&docker, &subnet_env_after_switch(machine)), Setup::DropIns(_))
    {
        return None;
    }

    let mut line =
        "add drop-ins to docker.service, which give it the subnet from its next start on".to_owned();
    if !installation.docker_subnet_files.is_empty() {
        let _ = write!(line, ". It stops reading {}", installation.docker_subnet_files.join(" and "));
    }
    Some(line)
}
