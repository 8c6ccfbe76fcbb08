//! Reports the Compose services that lack replicas, or that have an unintended second copy of their data.
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::{count, english_list, grouped};
use overlay_api::{
    containers::{Name, Runtime},
    dns::known::project_of,
    domains::INGRESS,
    services::{
        Registry,
        availability::{Availability, Failure},
    },
};

use super::{
    domains::up_command,
    inventory::{Entry, Host, Inventory},
};
use crate::problem::{Code, Problems};

pub(super) fn check_availability(inventory: &Inventory, problems: &mut Problems) {
    for (name, replicas) in inventory.availability() {
        if let Some(code) = replicas.problem() {
            problems.add(code, [&name], format!("{name}: {}", describe(inventory, &name, replicas)));
        }
    }
}

/// Returns the deployed services whose missing replicas all belong on hosts that publish nothing, each with
/// those hosts.
pub(super) fn on_silent_hosts(inventory: &Inventory) -> BTreeMap<String, Vec<String>> {
    missing_on(inventory, |name| {
        !inventory.hosts.iter().any(|host| host.name == name && host.published.is_some())
    })
}

/// Like [`on_silent_hosts`], for the hosts whose lists have no Docker container at all.
pub(super) fn on_idle_hosts(inventory: &Inventory) -> BTreeMap<String, Vec<String>> {
    missing_on(inventory, |name| {
        let list = inventory.hosts.iter().filter(|host| host.name == name).find_map(Host::list);
        list.is_some_and(|list| {
            list.restarting.is_empty()
                && list.containers.iter().all(|container| container.runtime != Runtime::Docker)
        })
    })
}

fn missing_on(inventory: &Inventory, is_affected: impl Fn(&str) -> bool) -> BTreeMap<String, Vec<String>> {
    let mut services = BTreeMap::new();
    for (name, replicas) in inventory.availability() {
        let Some(record) = inventory.registry.deployed(name.as_str()) else { continue };
        let unseen = record.replicas.iter().filter(|(host, _)| is_affected(host));

        let unseen_count: u64 = unseen.clone().map(|(_, count)| u64::from(*count)).sum();
        if unseen_count > 0 && unseen_count >= replicas.unavailable() {
            services.insert(name.to_string(), unseen.map(|(host, _)| host.clone()).collect());
        }
    }
    services
}

fn describe(inventory: &Inventory, name: &Name, replicas: Availability) -> String {
    let missing = replicas.wanted().saturating_sub(replicas.existing());
    let causes = [
        (replicas.restarting, "restarting"),
        (replicas.unhealthy, "unhealthy"),
        (replicas.disconnected, "disconnected from the network"),
        (missing, "not reported as running"),
    ];
    let causes: Vec<String> = causes
        .iter()
        .filter(|(number, _)| *number > 0)
        .map(|(number, state)| format!("{number} {state}"))
        .collect();

    let recorded = inventory.registry.deployed(name.as_str()).into_iter();
    let hosts = recorded.flat_map(|record| record.replicas.keys());
    let gone = english_list(hosts.filter(|host| inventory.has_left(host)));
    let is_ingress = project_of(name.as_str()) == INGRESS;

    let fix = if is_ingress && !gone.is_empty() {
        format!(
            "The cluster no longer has {gone}: correct your DNS records, and run {}",
            up_command(inventory)
        )
    } else if is_ingress {
        format!(
            "`cli ps` and `cli logs` show the cause, and {} starts missing replicas",
            up_command(inventory)
        )
    } else if !gone.is_empty() {
        format!("The cluster no longer has {gone}: see `cli help lost-host`")
    } else if replicas.deployed.is_some() {
        "`cli ps` and `cli logs` show the cause, and `cli deploy` starts missing replicas".to_owned()
    } else {
        format!("`docker compose logs` on {} shows the cause", english_list(failing_hosts(inventory, name)))
    };
    format!(
        "{}/{} replicas are available ({}). {fix}",
        replicas.available,
        replicas.wanted(),
        causes.join(", ")
    )
}

fn failing_hosts<'a>(inventory: &'a Inventory, name: &Name) -> Vec<&'a str> {
    let mut hosts = Vec::new();
    for host in &inventory.hosts {
        let Some((list, published)) = host.list().zip(host.published.as_ref()) else { continue };
        let mut unready =
            list.containers.iter().filter(|container| Failure::of(container, published).is_some());
        if list.restarting.contains_key(name)
            || unready.any(|container| container.service_name().as_ref() == Some(name))
        {
            hosts.push(host.name.as_str());
        }
    }
    hosts
}

/// Reports the services that have local data on several hosts, as when `depends_on` has started a second
/// database.
pub(super) fn check_duplicates(registry: &Registry, entries: &[Entry<'_>], problems: &mut Problems) {
    let with_data = entries.iter().filter(|entry| entry.container.has_local_data);
    let services: BTreeMap<Name, BTreeSet<&String>> = grouped(
        with_data.filter_map(|entry| Some((entry.inside.as_ref()?.service_name()?, &entry.host.name))),
    );

    for (name, hosts) in services {
        if hosts.len() > 1 && !is_declared(registry, name.as_str()) {
            let text = format!(
                "{name}: its clients are divided between {}, on {}. Remove the container that has the wrong \
                 data, and start services with `docker compose up --no-deps`. If the replicas are intended, \
                 run `cli service add {name} --no-single`",
                count(hosts.len(), "separate volume"),
                english_list(&hosts)
            );
            problems.add(Code::ServiceDuplicate, [&name], text);
        }
    }
}

/// Returns whether several hosts are meant to run the service, or only one of them receives its traffic.
fn is_declared(registry: &Registry, name: &str) -> bool {
    registry.get(name).is_some_and(|service| service.is_replicated || service.single.is_some())
        || registry.deployed(name).is_some_and(|record| record.replicas.len() > 1)
}
