//! Plans the rules of `--open-ports`, which let only the cluster's hosts reach its ports. This module
//! performs no I/O.

use std::{collections::BTreeSet, fmt::Write as _, net::Ipv4Addr};

use cli_common::{hosts::Host, section::grouped};
use cli_protocol::cluster::{
    ports::{PEER, format_source},
    wire::{AllowRule, Firewall, Port},
};
use cli_ssh::finding::Finding;
use overlay_types::{Family, Subnet};

use super::{
    address,
    layout::Layout,
    maintenance, ports,
    target::{Hosts, PerHost, Target},
};

/// The changes to the hosts' firewalls.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) added: PerHost<Vec<AllowRule>>,
    /// The rules that an earlier command has added, and that no host needs any more.
    pub(super) stale: PerHost<Vec<AllowRule>>,
    /// The commands to run instead, if the cluster does not use `--open-ports`.
    pub(super) warnings: Vec<Finding>,
}

/// Plans the changes. `networks` are the container networks, and `metrics` the hosts that begin to serve
/// metrics.
pub(super) fn plan(layout: &Layout, networks: &[Subnet], metrics: &Hosts) -> Changes {
    let mut changes = Changes::default();
    for target in &layout.targets {
        let Some(firewall) = target.machine.facts.firewall else { continue };
        let opened = &target.machine.facts.opened;
        let wanted = wanted_rules(layout, target, networks, metrics.contains(&target.id));
        let mut missing: Vec<AllowRule> =
            wanted.iter().copied().filter(|rule| !opened.contains(rule)).collect();

        if layout.roster.choices.opens_ports {
            // Somebody may have deleted a rule that is recorded as open.
            let added = if target.machine.firewall_to_open.is_some() { wanted.clone() } else { missing };
            // A host that was not reached may send from an address that the roster does not have.
            let knows_all_sources = layout.targets.len() == layout.roster.hosts.len();
            let is_stale =
                |rule: &AllowRule| knows_all_sources && is_maintained(*rule) && !wanted.contains(rule);
            let stale = opened.iter().copied().filter(is_stale).collect();
            changes.added.insert(target.id, added);
            changes.stale.insert(target.id, stale);
            continue;
        }

        missing.retain(|rule| rule.port().is_none_or(|port| !opened.contains(&AllowRule::Port(port))));
        if !missing.is_empty() {
            let command = ports::allow_command(firewall, &missing);
            let text = format!("its firewall may block traffic. Add --open-ports, or run there: {command}");
            changes.warnings.push(Finding::warning("ports", &target.host.name, text));
        }
    }
    changes.added.retain(|_, rules| !rules.is_empty());
    changes.stale.retain(|_, rules| !rules.is_empty());
    changes
}

/// Returns whether a rule is removed when no host needs it. A TCP port that is open for all sources stays so,
/// because Prometheus or other clients of the store may use it.
fn is_maintained(rule: AllowRule) -> bool {
    matches!(rule, AllowRule::PortFrom(..) | AllowRule::Port(Port::Udp(_)))
}

/// Returns the rules that a host needs. The cluster's ports come last, so that a successful probe of them
/// implies that all rules are in place.
fn wanted_rules(layout: &Layout, target: &Target, networks: &[Subnet], metrics: bool) -> Vec<AllowRule> {
    let Target { host, machine, .. } = target;
    let opened = &machine.facts.opened;
    let mut rules = Vec::new();
    if machine.firewall_to_open.is_some() || host.site.is_some() && layout.roster.choices.opens_ports {
        rules.extend(networks.iter().copied().map(AllowRule::Network));
    } else {
        rules.extend(layout.change.as_ref().and_then(|change| change.added_ipv6).map(AllowRule::Network));
    }
    if metrics {
        let ports = maintenance::metrics_ports(host, machine);
        rules.extend(ports.into_iter().map(|port| AllowRule::Port(Port::Tcp(port))));
    }
    // No probe finds the closed port of a site's first host, and its tunnel holds that port when a second one
    // joins.
    let is_untested = host.site.is_some() && layout.roster.choices.opens_ports;
    if machine.firewall_to_open.is_none() && !is_untested && !opened.iter().copied().any(is_maintained) {
        return rules;
    }

    for port in ports::required(host, machine) {
        let is_udp = matches!(port, Port::Udp(_));
        if !is_udp && machine.firewall_to_open.is_none() && opened.contains(&AllowRule::Port(port)) {
            continue;
        }
        let senders = senders(layout, target, port);
        rules.extend(ports::rules_for(host, port, senders.iter()).into_iter().collect::<BTreeSet<_>>());

        // VXLAN carries IPv6 between IPv6 addresses, which change with the network's prefix.
        if is_udp && networks.len() > 1 && !machine.tunnel_ports.is_encrypted {
            rules.extend(Subnet::new(Family::V6.unspecified(), 0).map(|any| AllowRule::PortFrom(port, any)));
        }
    }
    rules
}

/// Returns the hosts that connect to a port of `target`, once for each of their source addresses.
fn senders(layout: &Layout, target: &Target, port: Port) -> Vec<Host> {
    let mut senders = Vec::new();
    for entry in layout.roster.hosts.iter().filter(|entry| entry.host.is_store || port != PEER) {
        let host = &entry.host;
        // A store host behind 1:1 NAT reaches its own member through its public address.
        if entry.id == target.id && !(host.is_store && host.public.is_some()) {
            continue;
        }
        senders.push(host.clone());

        let others = layout.target(entry.id).map_or_default(other_sources);
        senders.extend(others.into_iter().map(|address| Host { address, ..host.clone() }));
    }
    senders
}

/// Returns the first address of a host's interface, which the kernel prefers, and the tunnel's address, which
/// the operator may have chosen.
fn other_sources(Target { host, machine, .. }: &Target) -> Vec<Ipv4Addr> {
    let facts = &machine.facts;
    let interface = address::find_address(facts, host.address).map(|own| &own.interface);
    let first = address::external_addresses(facts).find(|other| Some(&other.interface) == interface);
    let chosen = if super::tunnel::is_operator_managed(host, facts) { facts.tunnel.advertised } else { None };
    first.map(|first| first.ip).into_iter().chain(chosen).collect()
}

/// Returns the lines of the plan about these rules of a host's firewall. `verb` says what happens to them.
pub(super) fn describe(Target { host, machine, .. }: &Target, verb: &str, rules: &[AllowRule]) -> String {
    let (firewall, network) = match machine.facts.firewall {
        Some(Firewall::Ufw) => ("ufw", "let the probes of `cli ping-mesh` through ufw"),
        Some(Firewall::Firewalld) => ("firewalld", "put the containers' addresses into the trusted zone"),
        None => return String::new(),
    };

    let mut text = String::new();
    let by_port = grouped(rules.iter().filter_map(|rule| match *rule {
        AllowRule::Port(port) => Some((port, "all sources".to_owned())),
        AllowRule::PortFrom(port, source) => Some((port, format_source(source))),
        AllowRule::Network(_) => None,
    }));
    let by_sources =
        grouped(by_port.into_iter().map(|(port, sources): (Port, Vec<String>)| (sources.join(", "), port)));
    for (sources, ports) in by_sources {
        let ports: Vec<Port> = ports;
        let _ =
            writeln!(text, "  {}: {verb} {} in {firewall}, for {sources}", host.name, ports::list(&ports));
    }
    if rules.iter().any(|rule| rule.port().is_none()) {
        let _ = writeln!(text, "  {}: {network}", host.name);
    }
    text
}
