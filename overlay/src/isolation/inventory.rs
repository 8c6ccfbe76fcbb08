//! Tracks which container has which address on all hosts, as input for the isolation rules. This module
//! performs no I/O.
//!
//! Each host's container list, which `cli watch-containers` writes, can be wrong in two ways:
//!
//! - It may omit running containers, because its writer has exited, a runtime does not respond, or the host's
//!   records have expired. Their connections must keep working, so the inventory remembers them.
//! - It may include containers that have exited. On this host that can be detected, because their bridge
//!   ports have disappeared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::{Container, List, Text};
use overlay_api::dns::records::HostContainers;
use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

/// How long a container is kept after a complete list has omitted it. A list without a version does not say
/// whether all of its parts have arrived.
pub(super) const GRACE_PERIOD_MS: u64 = 1000;
/// The time within which a running list writer notices that a container has exited. If the list is still
/// unchanged by then, only the container's bridge port was recreated.
const LIST_UPDATE_MS: u64 = 1000;
/// How long the cooldown of a reused address is enforced at most. Its host ends it earlier, but cannot
/// publish that while the store is down.
pub(super) const MAX_COOLDOWN_MS: u64 = crate::catalog::COOLDOWN_MS + 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The container, restricted to its overlay addresses.
    pub container: Container,
    /// The containers that share this container's network namespace, as the members of a pod do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guests: Vec<Container>,
    pub is_listed: bool,
    /// For a local container, the ID of its
    /// [bridge endpoint](crate::host::kernel::bridge_endpoints::BridgeEndpoint).
    #[serde(rename = "station")]
    endpoint: Option<u32>,
    /// The time since which a complete list has omitted the container.
    #[serde(skip)]
    missing: Option<u64>,
    /// The moment at which the container's addresses were found to have left that endpoint. While this is
    /// set, the addresses may belong to another container.
    #[serde(skip)]
    pub doubted: Option<Moment>,
    /// The time since which the container's record has shown a reused address.
    #[serde(skip)]
    reused: Option<u64>,
}

impl Entry {
    /// Returns all containers that share this entry's addresses.
    pub(super) fn containers(&self) -> impl Iterator<Item = &Container> {
        std::iter::once(&self.container).chain(&self.guests)
    }

    pub(super) fn is_internal(&self) -> bool {
        self.containers().any(|container| container.is_internal)
    }

    pub(super) fn has_label(&self) -> bool {
        self.containers().any(|container| container.allow.is_some())
    }
}

/// A point in time, measured both in milliseconds and in updates of the local container list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Moment {
    pub ms: u64,
    /// The number of local container lists received so far.
    pub lists: u64,
}

/// The containers of all hosts, keyed by the host's first subnet and then by container ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inventory(pub BTreeMap<Subnet, BTreeMap<Text, Entry>>);

impl Inventory {
    /// Merges a host's current container list. For a host that publishes nothing, `host.list` is `None`.
    pub(super) fn update_host(&mut self, host: &HostContainers, now_ms: u64) {
        self.merge(host, host.list.as_ref(), now_ms);
    }

    /// Merges a part of a host's list, which says nothing about the containers that it lacks.
    pub(super) fn update_part_of_host(&mut self, host: &HostContainers, now_ms: u64) {
        self.merge(host, None, now_ms);
    }

    fn merge(&mut self, host: &HostContainers, whole_list: Option<&List>, now_ms: u64) {
        let entries = self.0.entry(host.subnet).or_default();
        for entry in entries.values_mut() {
            entry.is_listed = false;
        }
        let mut taken = BTreeSet::new();
        let listed = host.list.iter().flat_map(|list| &list.containers);
        for mut container in
            listed.filter_map(|container| container.filter_addresses(|address| host.is_in_overlay(address)))
        {
            taken.extend(container.addresses());
            let old = entries
                .remove(&container.id)
                .filter(|old| old.container.addresses().eq(container.addresses()));
            let (endpoint, doubted, reused) =
                old.map_or_default(|old| (old.endpoint, old.doubted, old.reused));
            let reused = container.has_reused_address.then(|| reused.unwrap_or(now_ms));
            container.has_reused_address = reused.is_some_and(|since| now_ms < since + MAX_COOLDOWN_MS);
            entries.insert(
                container.id.clone(),
                Entry {
                    container,
                    guests: Vec::new(),
                    is_listed: true,
                    endpoint,
                    missing: None,
                    doubted,
                    reused,
                },
            );
        }
        for (owner, guest) in host.list.iter().flat_map(List::guests) {
            if let Some(entry) = entries.get_mut(&owner.id).filter(|entry| entry.is_listed) {
                entry.guests.push(guest.clone());
            }
        }
        entries.retain(|_, entry| {
            let Entry { container, is_listed, missing, .. } = entry;
            let would_be_listed = whole_list
                .is_some_and(|list| list.left_out == 0 && !list.unreachable.contains(&container.runtime));
            *missing = would_be_listed.then(|| missing.unwrap_or(now_ms)).filter(|_| !*is_listed);
            *is_listed
                || missing.is_none_or(|since| now_ms < since + GRACE_PERIOD_MS)
                    && !container.addresses().any(|address| taken.contains(&address))
        });
    }

    /// Checks the local containers against the kernel's state, and sets or clears `doubted`. `holder` returns
    /// the ID of the bridge endpoint that has an address.
    pub(super) fn verify_local(
        &mut self,
        own: Subnet,
        holder: impl Fn(IpAddr) -> Option<u32>,
        now: Moment,
        has_writer: impl Fn() -> bool,
    ) {
        self.0.entry(own).or_default().retain(|_, entry| {
            let current_endpoint = entry.container.addresses().find_map(&holder);
            let is_confirmed = |since: Moment| {
                now.lists > since.lists || now.ms >= since.ms + LIST_UPDATE_MS && has_writer()
            };
            if entry.endpoint.is_none()
                || current_endpoint.is_some() && entry.is_listed && entry.doubted.is_some_and(is_confirmed)
            {
                entry.endpoint = current_endpoint;
            }
            entry.doubted = (entry.endpoint != current_endpoint).then(|| entry.doubted.unwrap_or(now));
            // Keep a labelled container protected: it may only have restarted while no list is available to
            // report that.
            let stays_closed = entry.has_label() && entry.missing.is_none();
            entry.is_listed || entry.doubted.is_none() || stays_closed
        });
    }

    /// Returns whether an entry may change just because time passes.
    pub(super) fn has_pending_timeout(&self) -> bool {
        self.entries().any(|entry| {
            entry.missing.is_some()
                || entry.doubted.is_some()
                || entry.is_listed && entry.container.has_reused_address
        })
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.values().flat_map(BTreeMap::values)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn inventory_of_release_0_3_0_loads_completely() {
        let text = include_str!("../../../tests/formats/0.3.0/overlayd.separation.json");
        let inventory: Inventory = serde_json::from_str(text).unwrap();
        assert_eq!(json!(inventory), text.parse::<Value>().unwrap());
        let entries: Vec<_> = inventory.entries().collect();
        let [cache, worker, mq] = entries[..] else { panic!("{entries:?}") };
        assert!(cache.has_label() && cache.guests.len() == 1 && cache.endpoint.is_some());
        assert!(worker.is_listed && !mq.is_listed);
    }
}
