//! Finds short DNS names that can resolve to a different container than the client expects. This module
//! performs no I/O.
//!
//! There are two causes:
//!
//! - In the `weft` network, the embedded DNS server of Docker or podman responds before overlayd, unless the
//!   client has mounted Weft's `resolv.conf`. That server knows only its own host, and resolves the name of a
//!   Compose service regardless of the client's project.
//! - overlayd takes the client's project into account, but it knows the services of a host with an older
//!   release only while that host is up.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::several;
use overlay_api::{
    containers::{Container, Name, RESOLV_CONF},
    names::ZONE,
};

use super::inventory::{Entry, Host, Inventory, is_in};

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
        if is_in(inside, "weft") {
            networks.entry((entry.host.subnet, inside.runtime)).or_default().push((entry, inside));
        }
    }
    let forgotten = all.iter().filter(|name| !services.contains_key(*name)).cloned().collect();
    all.extend(services.keys().cloned());
    networks
        .values()
        .flat_map(|neighbours| among(neighbours, &all))
        .chain(while_away(entries, &forgotten))
        .collect()
}

/// Returns notes about services that are shadowed while their host is down. This applies to a service in
/// `unpersisted` if it runs only on other hosts than the client, and a container outside its project has the
/// same short name.
fn while_away<'a>(entries: &[Entry<'a>], forgotten: &BTreeSet<Name>) -> Vec<(String, &'a Host)> {
    let mut words: BTreeMap<Name, BTreeSet<Option<Name>>> = BTreeMap::new();
    let (mut askers, mut at_hand) = (BTreeMap::<Name, BTreeMap<_, &Host>>::new(), BTreeSet::new());
    for (host, inside) in entries.iter().filter_map(|entry| Some((entry.host, entry.inside.as_ref()?))) {
        for name in inside.names().into_keys() {
            at_hand.insert((host.subnet, name.clone()));
            words.entry(name).or_default().insert(project(inside));
        }
        if let Some(project) = project(inside) {
            askers.entry(project).or_default().insert(host.subnet, host);
        }
    }
    let mut lines = Vec::new();
    for own in forgotten {
        let Some((word, project)) = own.as_str().split_once('.') else { continue };
        let is_stranger = |holder: &Option<Name>| holder.as_ref().is_none_or(|it| it.as_str() != project);
        if !words.get(word).is_some_and(|holders| holders.iter().any(is_stranger)) {
            continue;
        }
        for host in askers.get(project).into_iter().flat_map(BTreeMap::values) {
            let is_listed = host.list().is_some_and(|list| list.services.contains(own));
            if !is_listed && !at_hand.contains(&(host.subnet, own.clone())) {
                let line = format!(
                    "while the host of {own} is down, {word} can resolve to another container for the project {project}: use {own}"
                );
                lines.push((line, *host));
            }
        }
    }
    lines
}

/// Returns notes about the names that one runtime's embedded DNS server shadows. `all` contains every name in
/// the cluster.
fn among<'a>(neighbours: &Neighbours<'a>, all: &BTreeSet<Name>) -> Vec<(String, &'a Host)> {
    let mut holders: BTreeMap<Name, Neighbours<'a>> = BTreeMap::new();
    for &(entry, inside) in neighbours {
        for name in inside.names().into_keys().chain(inside.bare_service()) {
            holders.entry(name).or_default().push((entry, inside));
        }
    }
    let askers = neighbours.iter().filter(|(_, inside)| !inside.asks_overlayd);
    let projects: BTreeSet<Option<Name>> = askers.map(|(_, inside)| project(inside)).collect();
    let mut lines = BTreeMap::new();
    for (name, holders) in holders.iter().filter(|(name, _)| name.labels().count() == 1) {
        for asker in &projects {
            let own = asker
                .as_ref()
                .map(|asker| format!("{name}.{asker}"))
                .filter(|own| all.contains(own.as_str()));
            let is_wrong = |holder: &Container| {
                let is_of_asker = asker.is_some() && project(holder) == *asker;
                // If the client's project has no such service, the client means the cluster-wide name.
                !is_of_asker && (own.is_some() || all.contains(name) && !holder.names().contains_key(name))
            };
            let wrong: Vec<&Entry<'a>> =
                holders.iter().filter(|(_, it)| is_wrong(it)).map(|(entry, _)| *entry).collect();
            let Some(first) = wrong.first() else { continue };
            let wrong = several(wrong.iter().map(|entry| entry.name()));
            let line = match asker.as_ref().zip(own) {
                Some((asker, own)) => {
                    format!(
                        "{name} can resolve to {wrong} for the project {asker}: use {own} for its own service"
                    )
                }
                None => format!(
                    "{name} can resolve to {wrong} in the network weft: use {name}.{ZONE} for the container of that name"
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
