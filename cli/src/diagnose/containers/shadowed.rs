//! Finds short names that lead to another container than their users will expect. Pure.
//!
//! In the network `weft`, the DNS of Docker or podman answers before overlayd. It knows only its own host, and takes the name of a
//! Compose service for that of the container, whichever project asks.

use std::collections::{BTreeMap, BTreeSet};

use overlay::containers::{Container, Name};
use overlay::names::ZONE;

use super::inventory::{Entry, Host, is_in};
use crate::diagnose::health::section::several;

/// The containers that one runtime's DNS knows in the overlay, and so its clients.
type Neighbours<'a> = Vec<(&'a Entry<'a>, &'a Container)>;

/// A line for each such name on each host.
pub(super) fn shadowed<'a>(entries: &'a [Entry<'a>]) -> Vec<(String, &'a Host)> {
    let mut all = BTreeSet::new();
    let mut networks: BTreeMap<_, Neighbours<'a>> = BTreeMap::new();
    for entry in entries {
        let Some(inside) = &entry.inside else { continue };
        all.extend(inside.names().into_keys());
        if is_in(inside, "weft") {
            networks.entry((entry.host.subnet, inside.runtime)).or_default().push((entry, inside));
        }
    }
    networks.values().flat_map(|neighbours| among(neighbours, &all)).collect()
}

fn among<'a>(neighbours: &Neighbours<'a>, all: &BTreeSet<Name>) -> Vec<(String, &'a Host)> {
    let mut holders: BTreeMap<Name, Neighbours<'a>> = BTreeMap::new();
    for &(entry, inside) in neighbours {
        for name in inside.names().into_keys().chain(service(inside)) {
            holders.entry(name).or_default().push((entry, inside));
        }
    }
    let projects: BTreeSet<Option<Name>> = neighbours.iter().map(|(_, inside)| project(inside)).collect();
    let mut lines = BTreeMap::new();
    for (name, holders) in holders.iter().filter(|(name, _)| name.labels().count() == 1) {
        for asker in &projects {
            let own = asker
                .as_ref()
                .map(|asker| format!("{name}.{asker}"))
                .filter(|own| all.contains(own.as_str()));
            let is_wrong = |holder: &Container| {
                let is_of_asker = asker.is_some() && project(holder) == *asker;
                // Without a service of its own, the asker means the name that all hosts know.
                !is_of_asker && (own.is_some() || all.contains(name) && !holder.names().contains_key(name))
            };
            let wrong: Vec<&Entry<'a>> =
                holders.iter().filter(|(_, it)| is_wrong(it)).map(|(entry, _)| *entry).collect();
            let Some(first) = wrong.first() else { continue };
            let wrong = several(wrong.iter().map(|entry| entry.name()));
            let line = match asker.as_ref().zip(own) {
                Some((asker, own)) => {
                    format!("{name} can lead the project {asker} to {wrong}: write {own} for its own service")
                }
                None => format!(
                    "{name} can lead to {wrong} in the network weft: write {name}.{ZONE} for the container of that name"
                ),
            };
            lines.insert(line, first.host);
        }
    }
    lines.into_iter().collect()
}

fn project(container: &Container) -> Option<Name> {
    container.compose.as_ref()?.project_name()
}

fn service(container: &Container) -> Option<Name> {
    container.compose.as_ref().filter(|compose| compose.replica.is_some())?.service.as_str().parse().ok()
}
