//! Finds the problems of service addresses, which `cli service` and `cli health` print. This module performs
//! no I/O.

use std::collections::BTreeMap;

use cli_common::section::english_list;
use overlay_api::services::{Registry, Service, hosts::Host, ports::PortMapping};
use overlay_types::Family;

use super::{
    Cluster,
    status::{self, State, Status},
};
use crate::problem::{Code, Problems};

fn is_in_use(registry: &Registry) -> bool {
    !registry.projects.is_empty() || registry.assigned().next().is_some()
}

pub(super) fn check(cluster: &Cluster<'_>, registry: &Registry) -> Problems {
    let mut problems = Problems::default();
    if !is_in_use(registry) {
        return problems;
    }
    problems.add_each(registry.assigned().flat_map(|(name, service)| {
        let addresses =
            service.addresses.iter().filter_map(|address| cluster.pool.conflict(*address)).map(|conflict| {
                format!(
                    "the service address is at risk, because {conflict}. Undo that, or remove the service \
                     and add it again to give it a new address"
                )
            });
        let ports = service.published.iter().filter_map(|mapping| {
            let (port, purpose) = (mapping.host, cluster.purpose_of(mapping.host)?);
            Some(format!(
                "the hosts need the published port {port} for {purpose}: close it with --unpublish {port}"
            ))
        });
        let bindings = service.published.iter().filter_map(|mapping| binding_obstacle(cluster, *mapping));
        addresses.chain(ports).chain(bindings).map(move |text| (name.to_string(), Code::ServiceAddress, text))
    }));
    check_shared_ports(registry, &mut problems);
    check_allocation(cluster, registry, &mut problems);
    problems.add_each(status::all(cluster.inventory, registry).iter().filter_map(|service| {
        Some((service.name.to_string(), Code::ServiceInstance, describe_inactive(service)?))
    }));
    problems
}

/// Returns a note about the hosts on which service addresses may not work. `cli health` reports these hosts
/// anyway.
pub(super) fn notes(cluster: &Cluster<'_>, registry: &Registry) -> Vec<String> {
    let silent = cluster.inventory.hosts.iter().filter(|host| host.published.is_none());
    let names: Vec<&String> = silent.map(|host| &host.name).collect();
    let text =
        "overlayd is down or runs without DNS, so service addresses are not updated there. See `cli health`";
    Vec::from_iter(
        (is_in_use(registry) && !names.is_empty()).then(|| format!("{}: {text}", english_list(names))),
    )
}

/// Returns the reason why a port cannot be published on the addresses that it names.
pub(super) fn binding_obstacle(cluster: &Cluster<'_>, mapping: PortMapping) -> Option<String> {
    let family = mapping.bound_to?.family();
    if cluster.families.contains(&family) {
        return None;
    }
    Some(format!("{mapping} needs {family} in the overlay network: enable it, or name another address"))
}

/// Returns notes on who can and cannot reach the service's published ports.
pub(super) fn port_notes(cluster: &Cluster<'_>, service: &Service) -> Vec<String> {
    let mut notes = Vec::new();
    if !service.published.is_empty() {
        notes.push(
            "published ports bypass ufw and the INPUT chain, as Docker's do. `cli help services` shows how \
             to restrict them"
                .to_owned(),
        );
    }

    if service.published.iter().any(|mapping| mapping.bound_to.is_none()) {
        for family in Family::ALL.into_iter().filter(|family| !cluster.families.contains(family)) {
            notes.push(format!(
                "{family} clients cannot reach the published ports, because the overlay network has no \
                 {family}. See `cli help services`, or use `ports` in the Compose file"
            ));
        }
    }

    for network in service.published.iter().filter_map(|mapping| mapping.bound_to) {
        if !cluster.inventory.hosts.iter().any(|host| network.contains(host.address)) {
            notes.push(format!(
                "no host advertises an address in {network}. The port is open only where a host has one"
            ));
        }
    }
    notes
}

/// Reports the ports that are published twice. `cli` refuses that, but the stored registry may have been
/// written by a release that did not.
fn check_shared_ports(registry: &Registry, problems: &mut Problems) {
    let mut owners = BTreeMap::new();
    for (name, service) in registry.assigned() {
        for mapping in &service.published {
            let port = mapping.host;
            let Some((other, other_mapping)) = owners.insert(port, (name, mapping)) else { continue };

            let text = format!(
                "its published port {mapping} conflicts with {other_mapping} of {other}, so only one of them \
                 works: run `cli service add SERVICE --unpublish {port}` for the service that should give it \
                 up"
            );
            problems.add(Code::ServiceAddress, [name], text);
        }
    }
}

/// Reports the services that should have an address, and that overlayd cannot give one.
fn check_allocation(cluster: &Cluster<'_>, registry: &Registry, problems: &mut Problems) {
    let mut due = status::replicas(cluster.inventory);
    due.retain(|name, _| registry.is_due(name.as_str()));
    let mut trial = registry.clone();
    for name in due.keys() {
        cluster.pool.add(&mut trial, name);
    }
    let may_write = |host: &Host| host.balancer.as_ref().is_some_and(|balancer| !balancer.is_read_only);
    if let Err(error) = cluster.pool.allocate(&mut trial) {
        problems.add(Code::ServiceAddress, [&error.service], error.to_string());
    } else if !cluster.inventory.service_hosts.values().any(may_write) {
        let text = "no service address was allocated, because only worker hosts run overlayd: run `cli \
                    service add` for the project again";
        problems.add_each(due.keys().map(|name| (name.to_string(), Code::ServiceAddress, text.to_owned())));
    }
}

/// Describes the instances of a single-instance service that run but receive no traffic.
fn describe_inactive(service: &Status<'_>) -> Option<String> {
    let (inactive, active): (Vec<_>, Vec<_>) =
        service.replicas.iter().partition(|replica| replica.is_inactive());
    let switch = format!("`cli service add {} --instance {}`", service.name, inactive.first()?);
    let others = english_list(inactive.iter().map(|replica| match replica.state {
        State::Superseded => format!("{replica} (superseded, so it lacks any later writes)"),
        _ => replica.to_string(),
    }));
    Some(match (active.first(), service.active_host) {
        (Some(active), _) => format!(
            "a second instance is running. All traffic goes to {active}, and none to {others}. Check which \
             one has the right data. Then remove the extra container, or switch to it with {switch}"
        ),
        (None, _) if service.is_host_removed => format!(
            "the host of the active instance has been removed, and no traffic goes to {others}. Once that \
             has the right data, switch to it with {switch}"
        ),
        (None, Some(host)) => format!(
            "the active instance on {host} is not reported as running, and no traffic goes to {others}. \
             Start the active instance, or switch now with {switch}"
        ),
        (None, None) => {
            format!("no instance is active yet, so no traffic goes to {others}. Choose one with {switch}")
        }
    })
}
