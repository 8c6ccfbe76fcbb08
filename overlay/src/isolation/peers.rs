//! Copies the other hosts' containers from the catalog into the [`Inventory`]. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::containers::{BootId, Text};
use overlay_api::dns::records::{self, HostContainers, Records};
use overlay_types::Subnet;

use super::inventory::Inventory;
use crate::catalog::table::{ListState, Table};

/// The boot to which the inventory's containers of each host belong.
pub(super) type Boots = BTreeMap<Subnet, BootId>;

pub(super) fn known_boots(table: &Table) -> Boots {
    table.peers().iter().filter_map(|host| Some((*host, table.boot_of(*host)?))).collect()
}

/// A copy of what the catalog knows, which can be parsed without holding the catalog's lock.
pub(super) struct PeerLists {
    records: Records,
    states: BTreeMap<Subnet, ListState>,
    /// The containers that the hosts with stale lists have confirmed.
    confirmed: Vec<HostContainers>,
    boots: Boots,
    is_complete: bool,
}

impl PeerLists {
    pub(super) fn read(table: &Table) -> Self {
        let peers = || table.peers().iter().copied();
        let states: BTreeMap<_, _> = peers().map(|host| (host, table.list_state(host))).collect();
        let stale = peers().filter(|host| states[host] == ListState::Stale);

        Self {
            records: table.records().clone(),
            confirmed: stale.filter_map(|host| table.confirmed_list(host)).collect(),
            states,
            boots: known_boots(table),
            is_complete: table.is_complete(),
        }
    }

    /// Updates the containers of all hosts but `own`.
    pub(super) fn merge_into(self, inventory: &mut Inventory, boots: &mut Boots, own: Subnet, now_ms: u64) {
        inventory.0.retain(|host, _| {
            let has_left = self.is_complete && !self.states.contains_key(host);
            let has_rebooted = boots.get(host).zip(self.boots.get(host)).is_some_and(|(old, new)| old != new);
            *host == own || !has_left && !has_rebooted
        });
        *boots = self.boots;

        let mut published = records::hosts(&self.records);
        published
            .retain(|host| self.states.get(&host.subnet).is_some_and(|state| *state != ListState::Stale));

        // When IPv6 is enabled, a host briefly has two records, of which the later one counts.
        let listed: BTreeMap<_, _> =
            published.into_iter().chain(self.confirmed).map(|host| (host.subnet, host)).collect();
        let all: BTreeSet<Subnet> = inventory.0.keys().chain(listed.keys()).copied().collect();

        for subnet in all.into_iter().filter(|subnet| *subnet != own) {
            let without_list = HostContainers { subnet, ipv6: None, hostname: Text::lossy(""), list: None };
            let host = listed.get(&subnet).unwrap_or(&without_list);
            if matches!(self.states.get(&subnet), Some(ListState::Current | ListState::Incomplete)) {
                inventory.update_host(host, now_ms);
            } else {
                inventory.update_part_of_host(host, now_ms);
            }
        }
    }
}
