//! Decides, for all users of the catalog, how far the table's copy of a host's container list can be trusted.
//! This module performs no I/O.
//!
//! A host's record has the boot ID and the generation of its list, and the number of its containers. The host
//! also tells its boot ID in liveness checks, so its reboot is noticed even without the store.

use std::collections::BTreeMap;

use overlay_api::containers::{BootId, ListVersion, Runtime};
use overlay_api::dns::records;
use overlay_api::services::hosts::Host;
use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use super::{Origin, Table};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListState {
    /// The table has all containers of the host.
    Current,
    /// The host does not know all of its containers.
    Incomplete,
    /// Some records of the host's list have not arrived yet.
    Arriving,
    /// The records have expired, were saved before a reboot, or are older than a list that was seen before.
    Stale,
}

/// The versions of one host's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostVersions {
    /// The version that the table's records belong to.
    recorded: ListVersion,
    /// The newest version that is known to exist.
    newest: ListVersion,
    /// Whether the host itself has told the boot ID of `newest`. A record may come from a backup.
    pub(crate) is_verified: bool,
}

pub(crate) type Versions = BTreeMap<Subnet, HostVersions>;

impl Table {
    pub(crate) fn list_state(&self, host: Subnet) -> ListState {
        let is_visible = self.peers.contains(&host) || self.is_own(host.base()) && self.has_list;
        let is_superseded =
            self.versions.get(&host).is_some_and(|versions| versions.recorded != versions.newest);
        let Some(record) = self.hosts().get(&host) else { return ListState::Stale };
        if !is_visible || is_superseded {
            return ListState::Stale;
        }

        let arrived = self.container_counts.get(&record.key).copied().unwrap_or_default();
        if record.containers.is_some_and(|announced| announced != arrived) {
            return ListState::Arriving;
        }
        if record.has_complete_list() { ListState::Current } else { ListState::Incomplete }
    }

    /// Returns whether the table has all running containers of this runtime on `host`.
    pub(crate) fn lists_all_of(&self, host: Subnet, runtime: Runtime) -> bool {
        if self.is_own(host.base()) {
            return self.complete_runtimes.contains(&runtime);
        }
        self.list_state(host) == ListState::Current
            && self.hosts().get(&host).is_some_and(|host| host.lists_all_of(runtime))
    }

    /// Returns the ID of the host's latest known boot.
    pub(crate) fn boot_of(&self, host: Subnet) -> Option<BootId> {
        Some(self.versions.get(&host)?.newest.boot)
    }

    pub(crate) fn own_boot(&self) -> Option<BootId> {
        self.own_boot
    }

    /// Returns whether the host's records are from another boot, so that any container may have any address.
    pub(crate) fn has_rebooted(&self, host: Subnet) -> bool {
        self.versions.get(&host).is_some_and(|versions| versions.recorded.boot != versions.newest.boot)
    }

    /// Records the boot ID that a host has told, and returns whether that is news.
    pub(crate) fn verify_boot(&mut self, host: Subnet, boot: BootId) -> bool {
        let Some(versions) = self.versions.get_mut(&host) else { return false };
        if versions.is_verified && versions.newest.boot == boot {
            return false;
        }

        if versions.newest.boot != boot {
            let is_recorded = versions.recorded.boot == boot;
            versions.newest =
                if is_recorded { versions.recorded } else { ListVersion { boot, generation: 0 } };
        }
        versions.is_verified = true;
        self.version += 1;
        true
    }

    /// Returns whether only liveness checks can keep the host's records up to date.
    pub(crate) fn depends_on_checks(&self, host: Subnet) -> bool {
        self.origin() != Origin::Store
            || self.has_lost_store
            || self.list_state(host) == ListState::Stale
            || self.relocated.values().any(|other| *other == host)
    }

    /// Records whether this host reaches the store, and returns whether that has changed.
    pub(crate) fn set_store_lost(&mut self, is_lost: bool) -> bool {
        if self.has_lost_store == is_lost {
            return false;
        }
        self.has_lost_store = is_lost;
        self.version += 1;
        true
    }

    pub(crate) fn versions(&self) -> &Versions {
        &self.versions
    }

    pub(crate) fn restore_versions(&mut self, versions: Versions) {
        self.versions.extend(versions);
    }

    /// Updates the counts and versions for a record that has been written or deleted.
    pub(super) fn track_list(&mut self, key: &str, existed: bool, value: Option<&str>) {
        if let Some((lease, _)) = key.split_once('/') {
            if !records::is_persistent(key) {
                self.count_container(lease, existed, value.is_some());
            }
            return;
        }

        let Some((host, record)) = value.and_then(|value| Host::parse(key, value)) else { return };
        if let Some(version) = record.version {
            let is_verified = self
                .versions
                .get(&host)
                .is_some_and(|old| old.is_verified && old.newest.boot == version.boot);
            self.versions.insert(host, HostVersions { recorded: version, newest: version, is_verified });
        }
    }

    fn count_container(&mut self, lease: &str, existed: bool, exists: bool) {
        let count = self.container_counts.entry(lease.to_owned()).or_default();
        *count = *count + usize::from(exists) - usize::from(existed);
        if *count == 0 {
            self.container_counts.remove(lease);
        }
    }

    /// Keeps the newer versions that were known `before` all records were replaced. Only such a replacement
    /// can go back in time, because the store may have been restored from a backup.
    pub(super) fn keep_newer_versions(&mut self, before: Versions) {
        for (host, old) in before {
            let Some(versions) = self.versions.get_mut(&host) else { continue };
            let is_newer = if old.newest.boot == versions.newest.boot {
                old.newest.generation > versions.newest.generation
            } else {
                // Boot IDs have no order, so the next liveness check decides.
                old.is_verified
            };

            if is_newer {
                *versions = HostVersions { recorded: versions.recorded, ..old };
            }
        }
    }
}
