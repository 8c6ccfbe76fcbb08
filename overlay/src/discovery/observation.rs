//! Extracts from the catalog what the discovery API needs to know about each host. This module performs no
//! I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_api::containers::discovery::Summary;
use overlay_api::containers::{BootId, Container, List, Text};
use overlay_api::dns::records;
use overlay_types::Subnet;

use crate::catalog::LocalList;
use crate::catalog::table::{ListState, Liveness, Table};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostKey {
    Local,
    /// A peer, identified by its first subnet.
    Peer(Subnet),
}

pub(super) type Observation = BTreeMap<HostKey, ObservedHost>;

#[derive(Debug, Default)]
pub(super) struct ObservedHost {
    pub(super) name: Option<Text>,
    /// The summary is missing if the host shares no labels, has no container list, or has no record.
    pub(super) summary: Option<Summary>,
    /// Whether the host reports that it does not know all of its containers.
    pub(super) is_incomplete: bool,
    is_arriving: bool,
    pub(super) is_unresponsive: bool,
    pub(super) boot: Option<BootId>,
    /// All of the host's containers in the overlay, including those without listings.
    pub(super) containers: Vec<ObservedContainer>,
}

#[derive(Debug)]
pub(super) struct ObservedContainer {
    pub(super) record: Arc<Container>,
    /// The first subnet of the container's host.
    pub(super) subnet: Subnet,
    pub(super) liveness: Liveness,
    pub(super) is_checked: bool,
    pub(super) is_denied: bool,
}

/// Returns the state of this host and its peers, or `None` while the table is still being loaded.
pub(super) fn observe(table: &Table, local: &LocalList, hostname: &Text) -> Option<Observation> {
    let list = match local {
        _ if !table.is_complete() => return None,
        LocalList::Pending => return None,
        LocalList::Missing => None,
        LocalList::Present(list) => Some(list),
    };
    let peers = table.peers().iter().filter(|subnet| !table.is_own(subnet.first_host()));
    let mut hosts: Observation =
        peers.map(|subnet| (HostKey::Peer(*subnet), ObservedHost::default())).collect();
    for (_, record) in table.records().iter().filter_map(|(key, value)| records::host(key, value)) {
        if let Some(host) = hosts.get_mut(&HostKey::Peer(record.subnet)) {
            *host = ObservedHost::new(record.hostname, record.list.as_ref());
        }
    }
    for (key, host) in &mut hosts {
        if let HostKey::Peer(subnet) = *key {
            host.is_unresponsive = table.is_answering(subnet) == Some(false);
            host.is_arriving = table.list_state(subnet) == ListState::Arriving;
            host.boot = table.boot_of(subnet);
        }
    }
    let mut own = ObservedHost::new(hostname.clone(), list);
    match own.summary.as_mut().zip(list) {
        Some((summary, list)) => {
            let is_in_overlay =
                |container: &&Container| container.addresses().any(|address| table.is_own(address));
            summary.records = list.with_listing().filter(is_in_overlay).count();
        }
        None => own.is_incomplete = true,
    }
    hosts.insert(HostKey::Local, own);
    for instance in table.instances() {
        let key = if instance.is_local { HostKey::Local } else { HostKey::Peer(instance.host) };
        hosts.entry(key).or_default().containers.push(ObservedContainer {
            record: Arc::clone(instance.container),
            subnet: instance.host,
            liveness: instance.liveness,
            is_checked: instance.is_checked,
            is_denied: instance.is_denied,
        });
    }
    Some(hosts)
}

/// Returns whether the container belongs to a single-instance service, and is not its active instance.
pub(super) fn is_standby(table: &Table, host: Subnet, container: &Container) -> bool {
    container.service_name().is_some_and(|name| {
        table.is_single(name.as_str()) && !table.is_active_instance(name.as_str(), host, container)
    })
}

impl ObservedHost {
    fn new(name: Text, list: Option<&List>) -> Self {
        let summary = list.and_then(|list| list.discovery.as_deref().cloned());
        let is_unknown =
            |runtime| summary.as_ref().is_some_and(|summary| !summary.complete.contains(runtime));
        let is_incomplete = list.is_none_or(|list| list.unreachable.iter().any(is_unknown));
        Self { name: Some(name), summary, is_incomplete, ..Self::default() }
    }

    pub(super) fn with_listing(&self) -> impl Iterator<Item = &ObservedContainer> {
        self.containers.iter().filter(|container| !container.record.listings.is_empty())
    }

    /// Returns whether records are missing that the summary announces. A host needs several transactions to
    /// publish many containers.
    pub(super) fn lacks_records(&self) -> bool {
        // Adding listings to existing records does not change the number of records, so count them too.
        self.is_arriving
            || self.summary.as_ref().is_some_and(|summary| self.with_listing().count() < summary.records)
    }
}

impl ObservedContainer {
    /// Returns whether the record is current or confirmed, and its host has not denied it.
    pub(super) fn is_usable(&self) -> bool {
        self.liveness == Liveness::Alive
    }
}
