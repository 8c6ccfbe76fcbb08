//! The labels and ports that a host shares for the discovery API, through which proxies find the containers
//! of all hosts. This module performs no I/O.
//!
//! `cli watch-containers` adds a [`Listing`] to the record of each container that has a label with one of the
//! [`Prefixes`], and a [`Summary`] to the host's record. Labels are never truncated or altered, because a
//! lost one may be the password check. A container whose labels exceed a limit gets no listing.

mod prefixes;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
pub mod traefik;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::prefixes::{InvalidPrefixes, Prefixes};
use super::{Compose, Container, Health, List, Runtime, Text, port_set};
use crate::wire::mesh::reach::Port;

/// The variable in `overlayd.env` that holds the [`Prefixes`].
pub const VARIABLE: &str = "FLANNELD_DISCOVERY";
/// The maximum size of the listings in one container's record, as JSON.
pub const MAX_CONTAINER_BYTES: usize = 32 << 10;
/// The maximum size of one host's listings. It is in addition to the limit of the container list, so that
/// labels never displace a container.
pub const MAX_HOST_BYTES: usize = 2 << 20;
/// The part of [`MAX_HOST_BYTES`] that is reserved for the [`Summary`].
const SUMMARY_BYTES: usize = 8 << 10;
/// The number of omitted containers that a [`Summary`] names.
const MAX_OMITTED_NAMES: usize = 10;

/// Everything that the discovery API shows of a container, except for its addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Listing {
    pub id: Text,
    pub name: Text,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<Compose>,
    /// The creation time in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The result of the container's health check, even while the container is drained.
    pub health: Health,
    /// The prefixes by which `labels` were selected.
    pub prefixes: Prefixes,
    pub labels: BTreeMap<String, String>,
    /// The exposed ports.
    #[serde(with = "port_set")]
    pub ports: BTreeSet<Port>,
}

/// All labels and ports of a container. This type is not serializable, because any label may hold a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    pub created: Option<String>,
    pub health: Health,
    pub labels: BTreeMap<String, String>,
    pub ports: BTreeSet<Port>,
}

/// Describes a host's listings as a whole, so that a reader can tell a stopped container from a lost record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub prefixes: Prefixes,
    pub version: Version,
    /// The runtimes of which all running containers are known.
    pub complete: BTreeSet<Runtime>,
    /// The number of container records that have listings.
    pub records: usize,
    /// The number of containers whose labels exceed a limit.
    pub omitted: usize,
    /// The names of the first few omitted containers.
    pub omitted_names: Vec<Text>,
}

/// Orders the states of one host's listings. A store that was restored from a backup has an earlier version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The kernel's boot ID.
    pub boot: Text,
    /// The time of the last change, in milliseconds since the Unix epoch on the host's clock.
    pub time_ms: u64,
}

impl List {
    /// Adds listings for the containers that have a matching label. `metadata` has the containers by ID.
    ///
    /// The listing of a container that has joined another's network namespace goes into the record of that
    /// other container, which has the addresses.
    #[must_use]
    pub fn with_listings(
        mut self,
        prefixes: &Prefixes,
        metadata: &BTreeMap<Text, Arc<Metadata>>,
        version: Version,
    ) -> Self {
        let all = self.containers.iter().map(|container| (container, container)).chain(self.guests());
        let mut candidates = Vec::new();
        for (owner, container) in all.filter(|(owner, _)| owner.addresses().next().is_some()) {
            if let Some(listing) =
                metadata.get(&container.id).and_then(|metadata| metadata.select(container, prefixes))
            {
                let json = serde_json::to_vec(&listing).expect("a listing is always serializable as JSON");
                candidates.push((json.len() + r#","listings":[]"#.len(), owner.id.clone(), listing));
            }
        }
        // If the host's limit is reached, the containers with the largest labels are omitted.
        candidates.sort();
        let mut host_bytes = SUMMARY_BYTES;
        let mut by_owner: BTreeMap<Text, (usize, Vec<Arc<Listing>>)> = BTreeMap::new();
        let mut omitted = Vec::new();
        for (size, owner, listing) in candidates {
            let (record_bytes, listings) = by_owner.entry(owner).or_default();
            if *record_bytes + size > MAX_CONTAINER_BYTES || host_bytes + size > MAX_HOST_BYTES {
                omitted.push(listing.name);
            } else {
                *record_bytes += size;
                host_bytes += size;
                listings.push(Arc::new(listing));
            }
        }
        for container in &mut self.containers {
            container.listings = by_owner.remove(&container.id).unwrap_or_default().1;
        }
        self.discovery = Some(Box::new(Summary {
            prefixes: prefixes.clone(),
            version,
            complete: self.answered.clone(),
            records: self.with_listing().count(),
            omitted: omitted.len(),
            omitted_names: omitted.into_iter().rev().take(MAX_OMITTED_NAMES).collect(),
        }));
        self
    }

    /// Returns the containers whose records have a listing.
    pub fn with_listing(&self) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(|container| !container.listings.is_empty())
    }
}

impl Metadata {
    fn select(&self, container: &Container, prefixes: &Prefixes) -> Option<Listing> {
        let matching = self.labels.iter().filter(|(key, _)| prefixes.matches(key));
        let labels: BTreeMap<_, _> = matching.map(|(key, value)| (key.clone(), value.clone())).collect();
        // A `compose run` container has the labels of its service, but usually runs another command.
        let is_one_off = container.compose.as_ref().is_some_and(|compose| compose.replica.is_none());
        (!labels.is_empty() && !is_one_off).then(|| Listing {
            id: container.id.clone(),
            name: container.name.as_ref().unwrap_or(&container.id).clone(),
            compose: container.compose.clone(),
            created: self.created.clone(),
            health: self.health,
            prefixes: prefixes.clone(),
            labels,
            ports: self.ports.clone(),
        })
    }
}
