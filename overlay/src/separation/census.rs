//! Which container has which address, on all hosts. Pure.
//!
//! A list may lack containers that run: its writer has ended, a runtime does not answer, or a host's records have expired. Their
//! connections must go on, so they are remembered. A list may also have containers that have ended. On this host the kernel shows that,
//! because their ports are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::{Container, List, Text};
use overlay_api::names::records::HostContainers;
use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

/// How long a container outlasts a complete list that lacks it. A long list comes in several parts.
pub(super) const LINGERS_MS: u64 = 1000;
/// A writer that lives has heard of a container's end after so long. If its list stays the same, only the port was made anew.
const HEARD_MS: u64 = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// With only its addresses in the overlay.
    pub container: Container,
    /// The containers that use its network, as the members of a pod do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guests: Vec<Container>,
    pub is_listed: bool,
    /// Its [station](crate::host::kernel::stations::Station), on this host.
    station: Option<u32>,
    /// Since when a complete list has lacked it.
    #[serde(skip)]
    missing: Option<u64>,
    /// The moment at which its addresses were found to have left that station.
    #[serde(skip)]
    pub doubted: Option<Moment>,
}

impl Entry {
    /// All containers that have its addresses.
    pub(super) fn containers(&self) -> impl Iterator<Item = &Container> {
        std::iter::once(&self.container).chain(&self.guests)
    }

    pub(super) fn has_label(&self) -> bool {
        self.containers().any(|it| it.allow.is_some())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Moment {
    pub ms: u64,
    /// How many lists this host has had.
    pub lists: u64,
}

/// By the first subnets of the hosts, and the containers' IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Census(pub BTreeMap<Subnet, BTreeMap<Text, Entry>>);

impl Census {
    /// Takes what a host says now. One that says nothing has no list.
    pub(super) fn take(&mut self, host: &HostContainers, now_ms: u64) {
        let entries = self.0.entry(host.subnet).or_default();
        for entry in entries.values_mut() {
            entry.is_listed = false;
        }
        let mut taken = BTreeSet::new();
        let listed = host.list.iter().flat_map(|list| &list.containers);
        for container in listed.filter_map(|it| it.within(|address| host.is_in_overlay(address))) {
            taken.extend(container.addresses());
            let old = entries
                .remove(&container.id)
                .filter(|old| old.container.addresses().eq(container.addresses()));
            let (station, doubted) = old.map(|old| (old.station, old.doubted)).unwrap_or_default();
            entries.insert(
                container.id.clone(),
                Entry { container, guests: Vec::new(), is_listed: true, station, missing: None, doubted },
            );
        }
        for (owner, guest) in host.list.iter().flat_map(List::guests) {
            if let Some(entry) = entries.get_mut(&owner.id).filter(|entry| entry.is_listed) {
                entry.guests.push(guest.clone());
            }
        }
        entries.retain(|_, entry| {
            let Entry { container, is_listed, missing, .. } = entry;
            let would_be_listed = host
                .list
                .as_ref()
                .is_some_and(|list| list.left_out == 0 && !list.unreachable.contains(&container.runtime));
            *missing = would_be_listed.then(|| missing.unwrap_or(now_ms)).filter(|_| !*is_listed);
            *is_listed
                || missing.is_none_or(|since| now_ms < since + LINGERS_MS)
                    && !container.addresses().any(|address| taken.contains(&address))
        });
    }

    /// Compares this host's containers with the stations that hold their addresses.
    pub(super) fn compare(
        &mut self,
        own: Subnet,
        holder: impl Fn(IpAddr) -> Option<u32>,
        now: Moment,
        has_writer: impl Fn() -> bool,
    ) {
        self.0.entry(own).or_default().retain(|_, entry| {
            let station = entry.container.addresses().find_map(&holder);
            let is_confirmed =
                |since: Moment| now.lists > since.lists || now.ms >= since.ms + HEARD_MS && has_writer();
            if entry.station.is_none()
                || station.is_some() && entry.is_listed && entry.doubted.is_some_and(is_confirmed)
            {
                entry.station = station;
            }
            entry.doubted = (entry.station != station).then(|| entry.doubted.unwrap_or(now));
            // It may only have restarted, with its label, while no list can say so.
            let stays_closed = entry.has_label() && entry.missing.is_none();
            entry.is_listed || entry.doubted.is_none() || stays_closed
        });
    }

    /// Whether time alone will change something.
    pub(super) fn is_waiting(&self) -> bool {
        self.entries().any(|entry| entry.missing.is_some() || entry.doubted.is_some())
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.values().flat_map(BTreeMap::values)
    }

    /// The entries that a restart could not read from the lists.
    pub(super) fn worth_saving(&self, own: Subnet) -> Self {
        let hosts = self.0.iter().filter(|(host, entries)| {
            **host == own || entries.values().any(|entry| !entry.is_listed && entry.missing.is_none())
        });
        Self(hosts.map(|(host, entries)| (*host, entries.clone())).collect())
    }
}
