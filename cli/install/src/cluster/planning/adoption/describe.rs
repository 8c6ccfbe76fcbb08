//! Formats the first part of an adoption's plan, and its warnings.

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

use super::{AdoptedHost, Adoption, PlannedSwitch, settings::enforces_policies, subnet_env_after_switch};
use crate::cluster::planning::{layout::Layout, plan::VERSION};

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
                    "its member keeps listening at {}, where clients need no certificate. If none needs \
                     that, remove it from {} afterwards",
                    to_line(url),
                    files::STORE_ENV
                ));
            }
        }
        findings
    }

    /// Returns the lines of the plan. `layout` is the cluster after the switches.
    pub(crate) fn describe(&self, layout: &Layout) -> String {
        if self.hosts.is_empty() {
            return String::new();
        }

        let mut text =
            "  back up the store. Keep its members and keys, the CA, the network config and the hosts' \
            subnets\n"
                .to_owned();
        for host in &self.hosts {
            for line in describe_host(host) {
                let _ = writeln!(text, "  {}: {line}", host.candidate.name());
            }
        }

        let switches = |service| self.hosts.iter().any(|host| host.switch(service).is_some());
        if switches(Service::Store) {
            text += if layout.store.members.len() < 3 {
                "  restart the members one at a time. The store has fewer than three, and pauses meanwhile\n"
            } else {
                "  restart the members one at a time, so that the store keeps its quorum\n"
            };
        }
        if switches(Service::Overlayd) {
            text += "  restart overlayd on one host at a time. Containers keep running";
            text += if self.may_pause_traffic(layout) {
                ". Where overlayd itself forwards or encrypts their packets, they pause for some seconds\n"
            } else {
                ", and stay connected\n"
            };
        }
        let _ = writeln!(
            text,
            "  the earlier certificates stay valid. The old units stay in place, and {DIR} gets copies of \
             the replaced settings and keys: `cli help adoption` says how to return to them"
        );
        text
    }

    /// Returns whether some host may forward packets in a process that stops with the old unit.
    fn may_pause_traffic(&self, layout: &Layout) -> bool {
        let config = layout.store.network.as_deref().unwrap_or_default();
        let is_udp = NetworkConfig::parse(config).is_ok_and(|config| config.backend.lease_type() == "udp");
        is_udp
            || Protection::in_text(config).contains(&Protection::Encryption)
            || self.hosts.iter().any(|host| !host.candidate.machine.facts.has_vxlan)
    }
}

fn describe_host(host: &AdoptedHost) -> Vec<String> {
    let machine = &host.candidate.machine;
    let mut lines = Vec::new();
    if machine.needs_binaries() {
        let replaces = if machine.facts.weft.sums.is_empty() { "" } else { ", in place of those in /usr" };
        lines.push(format!("install the binaries and units of Weft {VERSION}{replaces}"));
    }

    for switch in &host.switches {
        lines.extend(describe_switch(host, switch));
    }
    if host.switch(Service::Store).is_some() && !host.record.server_names.is_empty() {
        lines.push(format!(
            "keep {} in its member's certificate",
            to_line(&host.record.server_names.join(", "))
        ));
    }
    if host.switch(Service::Overlayd).is_some() {
        lines.extend(describe_docker(host));
    }
    lines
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

/// Returns the lines that say why the plan restarts Docker.
pub(crate) fn docker_restart_reason(layout: &Layout) -> String {
    let mut text = String::new();
    for target in layout.targets.iter().filter(|target| target.work.docker.restart) {
        let reason = if target.is_outside_overlay() {
            "every host of the cluster is in the overlay, and Docker takes its subnet only when it starts"
        } else if target.work.docker.settings.is_some() {
            "`cli deploy` needs DNS and the network weft, which takes half of docker0's addresses"
        } else {
            "it does not run with the network's current settings"
        };
        let _ = writeln!(text, "  {}: Docker restarts because {reason}", target.host.name);
    }
    text
}
