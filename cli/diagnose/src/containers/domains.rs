//! Reports the domains that an entry host cannot serve. This module performs no I/O.

use cli_common::section::english_list;
use overlay_api::domains::{INGRESS, PROXY, Report, checksum};

use super::inventory::{Host, Inventory};
use crate::problem::{Code, Problems};

pub(super) fn check(inventory: &Inventory, problems: &mut Problems) {
    let routes = inventory.registry.routes();
    let entry_hosts: Vec<&String> = inventory.registry.entry_hosts().collect();
    if !routes.is_empty() {
        // The check of the replicas passes over a service that was stopped on purpose.
        let is_stopped =
            |name: &str| inventory.registry.deployed(name).is_some_and(|record| record.is_stopped);
        let domains = english_list(routes.keys());

        if entry_hosts.is_empty() {
            let text = format!("no host serves {domains}: run `cli ingress up HOST`");
            problems.add(Code::DomainRoute, routes.keys(), text);
        } else if is_stopped(PROXY) {
            let text = format!("no host serves {domains}: run `cli start {INGRESS}`");
            problems.add(Code::DomainRoute, routes.keys(), text);
        } else if is_stopped(&format!("issuer.{INGRESS}")) {
            let text = format!(
                "no certificate is renewed, because the issuer is stopped: run `cli start {INGRESS}`"
            );
            problems.add(Code::DomainCertificate, routes.keys(), text);
        }
    }

    let mut found = Vec::new();
    for host in inventory.hosts.iter().filter(|host| entry_hosts.contains(&&host.name)) {
        // Other checks report a host without a list.
        let Some(list) = host.list() else { continue };
        let report = list.ingress.clone().unwrap_or_default();
        if report.routes != Some(checksum(&routes)) {
            let text = format!("the proxy's routes or settings are outdated: run {}", up_command(inventory));
            found.push((host.name.clone(), Code::DomainRoute, text));
        }
        if report.has_ipv6 && lacks_relay(inventory, &host.name) {
            let text = format!(
                "the host has a new IPv6 address, whose visitors are refused or lose their addresses: \
                 run {}",
                up_command(inventory)
            );
            found.push((host.name.clone(), Code::DomainRoute, text));
        }
        for (domain, problem) in report.problems.iter().take(Report::MAX_PROBLEMS) {
            found.push((
                host.name.clone(),
                Code::DomainCertificate,
                format!("{domain} {}", problem.as_str()),
            ));
        }
    }
    problems.add_each(found);
}

/// Returns whether `cli ingress up` would add the relay for IPv6 clients to a host. It adds none if Docker
/// binds the ports of any proxy to one address.
fn lacks_relay(inventory: &Inventory, host: &String) -> bool {
    let containers = inventory.hosts.iter().filter_map(Host::list).flat_map(|list| &list.containers);
    let mut proxies =
        containers.filter(|container| container.service_name().is_some_and(|name| name.as_str() == PROXY));

    let relay = inventory.registry.deployed(&format!("ipv6.{INGRESS}"));
    proxies.all(|proxy| !proxy.host_ports.is_empty())
        && relay.is_none_or(|relay| !relay.replicas.contains_key(host))
}

/// Returns the command that repairs the entry hosts. It needs the CA if none of them has the settings.
pub(super) fn up_command(inventory: &Inventory) -> &'static str {
    let staying: Vec<&String> =
        inventory.registry.entry_hosts().filter(|name| !inventory.has_left(name)).collect();
    let lacks_settings = |name: &&String| {
        let list = inventory.hosts.iter().filter(|host| host.name == **name).find_map(Host::list);
        list.is_some_and(|list| list.ingress.is_none())
    };

    if staying.is_empty() {
        "`cli ingress up HOST --ca CA`"
    } else if staying.iter().all(lacks_settings) {
        "`cli ingress up --ca CA`"
    } else {
        "`cli ingress up`"
    }
}
