//! Tracks the containers of each host across gaps in their records. This module performs no I/O.
//!
//! A proxy removes the routes of every container that is not listed. But a record also disappears when its v3
//! lease expires, the store is restored from a backup, or `cli watch-containers` restarts. The tracker
//! therefore drops a container at once only on evidence: its host has published a complete and current list
//! without it, denies having it, is unreachable, has rebooted, or has given its address to another container.
//! Otherwise the container is retained for a limited time. Hosts are independent, so a broken one delays no
//! other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_api::containers::discovery::{Prefixes, Version};
use overlay_api::containers::{BootId, Container, Text};
use overlay_types::Subnet;
use tokio::time::Instant;

use super::observation::{HostKey, Observation, ObservedContainer, ObservedHost};
use super::view::{Entry, Standing};

/// How long a container without a record is listed as before. Hosts repair their records within this time.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long such a container is listed if its service has no other. The time is limited, because its address
/// may be reused unnoticed.
pub(super) const MAX_RETENTION: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct Tracker {
    prefixes: Prefixes,
    hosts: BTreeMap<HostKey, TrackedHost>,
}

#[derive(Debug, Default)]
struct TrackedHost {
    name: Option<Text>,
    boot: Option<BootId>,
    /// The newest version that the host has published.
    version: Option<Version>,
    /// The time since which the store has had an earlier version.
    outdated_since: Option<Instant>,
    containers: BTreeMap<Text, Tracked>,
}

#[derive(Debug)]
struct Tracked {
    record: Arc<Container>,
    subnet: Subnet,
    entries: Vec<Arc<Entry>>,
    standing: Standing,
    missing_since: Option<Instant>,
}

impl Tracker {
    pub(super) fn new(prefixes: Prefixes) -> Self {
        Self { prefixes, hosts: BTreeMap::new() }
    }

    pub(super) fn update(&mut self, observation: &Observation, now: Instant) {
        for (key, observed) in observation {
            self.hosts.entry(*key).or_default().update(observed, &self.prefixes, now);
        }
        self.hosts.retain(|key, _| observation.contains_key(key));
    }

    /// Returns the entries of the containers that `may_list` accepts, given their host's subnet.
    pub(super) fn candidates(
        &self,
        may_list: impl Fn(Subnet, &Container) -> bool,
    ) -> Vec<(Arc<Entry>, Standing)> {
        let containers = self.containers().filter(|container| may_list(container.subnet, &container.record));
        containers
            .flat_map(|container| {
                container.entries.iter().map(|entry| (Arc::clone(entry), container.standing))
            })
            .collect()
    }

    fn containers(&self) -> impl Iterator<Item = &Tracked> {
        self.hosts.values().flat_map(|host| host.containers.values())
    }

    /// Returns whether the result can change merely because time passes.
    pub(super) fn has_timers(&self) -> bool {
        self.containers().any(|container| container.missing_since.is_some())
            || self.hosts.values().any(|host| host.outdated_since.is_some())
    }

    /// Returns whether any host has a gap in its records. A new tracker has nothing to fill it with.
    pub(super) fn finds_gap(&self, observation: &Observation) -> bool {
        observation.values().filter(|host| !host.is_unresponsive).any(|host| {
            let lacks_labels =
                host.with_listing().any(|container| !has_all_labels(&container.record, &self.prefixes));
            host.is_incomplete || host.lacks_records() || lacks_labels
        })
    }
}

impl TrackedHost {
    fn update(&mut self, observed: &ObservedHost, prefixes: &Prefixes, now: Instant) {
        if observed.name.is_some() {
            self.name.clone_from(&observed.name);
        }

        if self.boot.zip(observed.boot).is_some_and(|(known, new)| known != new) {
            self.containers.clear();
        }
        self.boot = observed.boot;

        if observed.is_unresponsive {
            // The host may come back with other containers at these addresses, and with a clock that is
            // behind.
            *self = Self { name: self.name.take(), ..Self::default() };
            return;
        }
        let is_current = self.accept_version(observed, now);
        let mut before = std::mem::take(&mut self.containers);
        for container in observed.with_listing().filter(|container| is_current && container.is_usable()) {
            let ObservedContainer { record, subnet, .. } = container;
            if !has_all_labels(record, prefixes) {
                continue;
            }
            let entries = match before.remove(&record.id) {
                Some(known) if known.record == *record => known.entries,
                _ => Entry::all_of(record, *subnet, self.name.as_ref(), prefixes),
            };
            let standing = if record.condition.is_withdrawn { Standing::Drained } else { Standing::Serving };
            let record = Arc::clone(record);
            let tracked = Tracked { record, subnet: *subnet, entries, standing, missing_since: None };
            self.containers.insert(container.record.id.clone(), tracked);
        }
        if !before.is_empty() {
            self.retain_missing(before, observed, is_current, now);
        }
    }

    /// Keeps those of the previously known containers that have no usable record, but may still run.
    fn retain_missing(
        &mut self,
        before: BTreeMap<Text, Tracked>,
        observed: &ObservedHost,
        is_current: bool,
        now: Instant,
    ) {
        let by_id: BTreeMap<_, _> =
            observed.containers.iter().map(|container| (&container.record.id, container)).collect();
        let others = observed.containers.iter().filter(|container| is_current && container.is_usable());
        let others = others.filter(|container| !before.contains_key(&container.record.id));
        let taken: BTreeSet<IpAddr> = others.flat_map(|container| container.record.addresses()).collect();
        let summary = observed.summary.as_ref().filter(|_| is_current && !observed.lacks_records());
        for (id, mut known) in before {
            let found = by_id.get(&id);
            let same = found.filter(|container| container.record.addresses().eq(known.record.addresses()));
            let is_unlisted = found.is_none_or(|container| container.record.listings.is_empty())
                && summary.is_some_and(|summary| summary.complete.contains(&known.record.runtime));
            let is_denied = same.is_some_and(|container| container.is_denied);
            let has_lost_address = is_current && found.is_some() && same.is_none()
                || known.record.addresses().any(|address| taken.contains(&address));
            if is_current && same.is_some_and(|container| container.record.condition.is_withdrawn) {
                known.standing = known.standing.max(Standing::Drained);
            }
            if !is_unlisted && !is_denied && !has_lost_address && known.retain(now) {
                self.containers.insert(id, known);
            }
        }
    }

    /// Records the host's version, and returns whether its records are at least as new as those seen before.
    fn accept_version(&mut self, observed: &ObservedHost, now: Instant) -> bool {
        let new = observed.summary.as_ref().map(|summary| &summary.version);
        let is_outdated = match (new, &self.version) {
            (Some(new), Some(known)) => new.time_ms < known.time_ms,
            // A host record without a summary may come from a backup that predates discovery.
            (None, Some(_)) => observed.name.is_some() || self.outdated_since.is_some(),
            (_, None) => false,
        };
        if is_outdated && now < *self.outdated_since.get_or_insert(now) + GRACE_PERIOD {
            return false;
        }
        self.outdated_since = None;
        if new.zip(self.version.as_ref()).is_some_and(|(new, known)| new.boot != known.boot) {
            self.containers.clear();
        }
        if new.is_some() || is_outdated {
            self.version = new.cloned();
        }
        true
    }
}

impl Tracked {
    /// Ages a container that has no usable record, and returns whether to keep it.
    fn retain(&mut self, now: Instant) -> bool {
        let missing_for = now - *self.missing_since.get_or_insert(now);
        if missing_for >= GRACE_PERIOD {
            self.standing = self.standing.max(Standing::Unconfirmed);
        }
        missing_for < MAX_RETENTION
    }
}

fn has_all_labels(record: &Container, wanted: &Prefixes) -> bool {
    record.listings.iter().all(|listing| listing.prefixes.suffice_for(wanted))
}
