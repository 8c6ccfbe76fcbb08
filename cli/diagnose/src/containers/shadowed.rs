//! Finds short DNS names that can resolve to a different container than the client expects. This module
//! performs no I/O.
//!
//! There are two causes:
//!
//! - In the `weft` network, the embedded DNS server of Docker or podman responds before overlayd, unless the
//!   client has mounted Weft's `resolv.conf`. That server knows only its own host, and resolves the name of a
//!   Compose service regardless of the client's project.
//! - overlayd takes the client's project into account.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::english_list;
use overlay_api::{
    containers::{Container, Name, RESOLV_CONF},
    dns::ZONE,
};

use super::inventory::{Entry, Host, Inventory, is_attached_to};

/// The overlay containers that one runtime's embedded DNS server knows. They are also the clients of that
/// server.
type Neighbours<'a> = Vec<(&'a Entry<'a>, &'a Container)>;

/// Returns a note for each shadowed name on each host.
pub(super) fn shadowed<'a>(inventory: &Inventory, entries: &'a [Entry<'a>]) -> Vec<(String, &'a Host)> {
    let Inventory { hosts, services, .. } = inventory;
    let mut all: BTreeSet<Name> =
        hosts.iter().filter_map(Host::list).flat_map(|list| list.services.clone()).collect();
    let mut networks: BTreeMap<_, Neighbours<'a>> = BTreeMap::new();
    for entry in entries {
        let Some(inside) = &entry.inside else { continue };
        all.extend(inside.names().into_keys());
        if is_attached_to(inside, "weft") {
            networks.entry((entry.host.subnet, inside.runtime)).or_default().push((entry, inside));
        }
    }
    let unpersisted = all.iter().filter(|name| !services.contains_key(*name)).cloned().collect();
    all.extend(services.keys().cloned());
    networks
        .values()
        .flat_map(|neighbours| shadowed_by_runtime(neighbours, &all))
        .chain(shadowed_during_outage(entries, &unpersisted))
        .collect()
}

/// Returns notes about services that are shadowed while their host is down. This applies to a service in
/// `unpersisted` if it runs only on other hosts than the client, and a container outside its project has the
/// same short name.
fn shadowed_during_outage<'a>(
    entries: &[Entry<'a>],
    unpersisted: &BTreeSet<Name>,
) -> Vec<(String, &'a Host)> {
    let mut projects_by_name: BTreeMap<Name, BTreeSet<Option<Name>>> = BTreeMap::new();
    let mut hosts_by_project = BTreeMap::<Name, BTreeMap<_, &Host>>::new();
    let mut local_names = BTreeSet::new();
    for (host, inside) in entries.iter().filter_map(|entry| Some((entry.host, entry.inside.as_ref()?))) {
        for name in inside.names().into_keys() {
            local_names.insert((host.subnet, name.clone()));
            projects_by_name.entry(name).or_default().insert(project(inside));
        }
        if let Some(project) = project(inside) {
            hosts_by_project.entry(project).or_default().insert(host.subnet, host);
        }
    }
    let mut lines = Vec::new();
    for qualified_name in unpersisted {
        let Some((short_name, project)) = qualified_name.as_str().split_once('.') else { continue };
        let is_outside_project =
            |holder: &Option<Name>| holder.as_ref().is_none_or(|holder| holder.as_str() != project);
        if !projects_by_name.get(short_name).is_some_and(|holders| holders.iter().any(is_outside_project)) {
            continue;
        }
        for host in hosts_by_project.get(project).into_iter().flat_map(BTreeMap::values) {
            let is_listed = host.list().is_some_and(|list| list.services.contains(qualified_name));
            if !is_listed && !local_names.contains(&(host.subnet, qualified_name.clone())) {
                let line = format!(
                    "while the host of {qualified_name} is down, {short_name} can resolve to another \
                     container for the project {project}: use {qualified_name}"
                );
                lines.push((line, *host));
            }
        }
    }
    lines
}

/// Returns notes about the names that one runtime's embedded DNS server shadows. `all` contains every name in
/// the cluster.
fn shadowed_by_runtime<'a>(neighbours: &Neighbours<'a>, all: &BTreeSet<Name>) -> Vec<(String, &'a Host)> {
    let mut holders: BTreeMap<Name, Neighbours<'a>> = BTreeMap::new();
    for &(entry, inside) in neighbours {
        for name in inside.names().into_keys().chain(inside.unqualified_service()) {
            holders.entry(name).or_default().push((entry, inside));
        }
    }
    let clients = neighbours.iter().filter(|(_, inside)| !inside.asks_overlayd);
    let projects: BTreeSet<Option<Name>> = clients.map(|(_, inside)| project(inside)).collect();
    let mut lines = BTreeMap::new();
    for (name, holders) in holders.iter().filter(|(name, _)| name.labels().count() == 1) {
        for client_project in &projects {
            let qualified_name = client_project
                .as_ref()
                .map(|client_project| format!("{name}.{client_project}"))
                .filter(|qualified_name| all.contains(qualified_name.as_str()));
            let is_wrong = |holder: &Container| {
                let is_same_project = client_project.is_some() && project(holder) == *client_project;
                // If the client's project has no such service, the client means the cluster-wide name.
                !is_same_project
                    && (qualified_name.is_some() || all.contains(name) && !holder.names().contains_key(name))
            };
            let wrong: Vec<&Entry<'a>> =
                holders.iter().filter(|(_, holder)| is_wrong(holder)).map(|(entry, _)| *entry).collect();
            let Some(first) = wrong.first() else { continue };
            let wrong = english_list(wrong.iter().map(|entry| entry.name()));
            let line = match client_project.as_ref().zip(qualified_name) {
                Some((client_project, qualified_name)) => {
                    format!(
                        "{name} can resolve to {wrong} for the project {client_project}: use \
                         {qualified_name} for its own service"
                    )
                }
                None => format!(
                    "{name} can resolve to {wrong} in the weft network: use {name}.{ZONE} for the container \
                     of that name"
                ),
            };
            lines.insert(
                format!("{line}, or give the clients the volume {RESOLV_CONF}:/etc/resolv.conf:ro"),
                first.host,
            );
        }
    }
    lines.into_iter().collect()
}

fn project(container: &Container) -> Option<Name> {
    container.compose.as_ref()?.project_name()
}
