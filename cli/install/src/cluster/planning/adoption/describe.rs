//! Formats the steps of an adoption, and its warnings.

use std::fmt::Write as _;

use cli_common::output::to_line;
use cli_protocol::cluster::{
    adoption::{DIR, KUBECONFIG, flags},
    dockerd::{self, Setup},
    files,
    wire::Service,
};
use cli_ssh::finding::Finding;
use overlay_api::{config::network::NetworkConfig, protection::Protection};

use super::{
    AdoptedHost, Adoption, PlannedSwitch, Step, settings::enforces_policies, subnet_env_after_switch,
};
use crate::cluster::planning::{layout::Layout, releases::VERSION};

impl Adoption {
    pub(super) fn warnings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for AdoptedHost { candidate, .. } in &self.hosts {
            let mut warn = |text: String| findings.push(Finding::warning("rights", candidate.name(), text));
            if let Some(path) =
                candidate.installation.daemons.iter().find_map(|daemon| daemon.ca_key.as_ref())
            {
                warn(format!("root there can issue certificates with {path}: delete it after the adoption"));
            }

            let urls = candidate.daemon(Service::Store).and_then(|member| member.flag("listen-client-urls"));
            for url in urls.unwrap_or_default().split(',').filter(|url| url.starts_with("http://")) {
                warn(format!(
                    "its member keeps listening at {}, where clients need no certificate. `cli cluster up` \
                     closes that port once nobody has used it for eight days",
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
    Backup,
    /// The lines about the target with this index.
    Host(usize),
    Restarts,
    Afterwards,
}

/// Formats the plan.
pub(crate) fn describe(steps: &[Step<'_>], layout: &Layout) -> String {
    let mut lines: Vec<(Topic, String)> = steps.iter().flat_map(|step| step.describe(layout)).collect();
    lines.sort_by_key(|(topic, _)| *topic);
    // All switches of a service have the same line about their order.
    lines.dedup();

    let mut text = String::new();
    for (_, line) in lines {
        let _ = writeln!(text, "  {line}");
    }
    text
}

impl Step<'_> {
    fn describe(&self, layout: &Layout) -> Vec<(Topic, String)> {
        let about = |host: &AdoptedHost, line: String| {
            let index = layout.targets.iter().position(|target| target.id == host.id);
            (Topic::Host(index.unwrap_or_default()), format!("{}: {line}", host.candidate.name()))
        };

        match self {
            Self::BackUp(_) => {
                let line = "back up the store. Keep its members and keys, the CA, the network config and the \
                    hosts' subnets";
                vec![(Topic::Backup, line.to_owned())]
            }
            Self::Prepare(hosts) => {
                hosts.iter().filter_map(|host| Some(about(host, describe_installation(host)?))).collect()
            }
            Self::Switch { host, switch, .. } => {
                let lines = describe_switch(host, switch).into_iter().map(|line| about(host, line));
                lines.chain([(Topic::Restarts, describe_restarts(switch.daemon.service, layout))]).collect()
            }
            Self::Record(_) => {
                let line = format!(
                    "the earlier certificates stay valid. The old units stay in place, and {DIR} gets copies \
                     of the replaced settings and keys: `cli help adoption` says how to return to them"
                );
                vec![(Topic::Afterwards, line)]
            }
            Self::PlanRemainingWork(joining) => {
                let mut text = "then plan and do the remaining work of `cli cluster up`, such as DNS and \
                    daily backups\n"
                    .to_owned();
                text.extend(joining.iter().map(|(name, docker)| docker.describe(name)));
                text.lines().map(|line| (Topic::Afterwards, line.trim().to_owned())).collect()
            }
        }
    }
}

fn describe_installation(host: &AdoptedHost) -> Option<String> {
    let machine = &host.candidate.machine;
    let replaces = if machine.facts.weft.sums.is_empty() { "" } else { ", in place of those in /usr" };
    machine.needs_binaries().then(|| format!("install the binaries and units of Weft {VERSION}{replaces}"))
}

fn describe_restarts(service: Service, layout: &Layout) -> String {
    let text = match service {
        Service::Store if layout.store.members.len() < 3 => {
            "restart the members one at a time. The store has fewer than three, and pauses meanwhile"
        }
        Service::Store => "restart the members one at a time, so that the store keeps its quorum",
        Service::Overlayd if may_pause_traffic(layout) => {
            "restart overlayd on one host at a time. Containers keep running. Where overlayd itself forwards \
             or encrypts their packets, they pause for some seconds"
        }
        Service::Overlayd => {
            "restart overlayd on one host at a time. Containers keep running, and stay connected"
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
        lines.push(format!("replace {}.service ({files}) with {}.service", unit.name, service.name()));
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
        lines.push(format!("move the member's data from {dir} to {}", files::DATA));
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
        lines.push(format!("its own keys and certificates in /etc/weft/ssl: {}", certificates.join(", ")));
    }

    let names = &host.record.server_names;
    if service == Service::Overlayd {
        lines.extend(describe_docker(host));
    } else if !names.is_empty() {
        lines.push(format!("keep {} in its member's certificate", to_line(&names.join(", "))));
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
