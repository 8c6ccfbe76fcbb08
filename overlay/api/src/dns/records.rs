//! The format of the DNS records through which hosts publish their containers in the store. This module
//! performs no I/O.
//!
//! | key below `PREFIX/names/` | value |
//! |---|---|
//! | `LEASE` | the host's name, the version and completeness of its list, and its Compose services |
//! | `LEASE/ID` | a [`Container`] |
//! | `LEASE/+services` | [the names that exist on the host](super::known) |
//! | `LEASE/+drain` | [the containers that `cli drain` has drained](super::drain) |
//!
//! The last two keys are persistent, whereas the others expire when the host goes down. `LEASE` is the name
//! of the host's key below `PREFIX/subnets/`, so it determines which addresses the host may publish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use crate::backups::Statuses;
use crate::containers::discovery::Summary;
use crate::containers::{Container, List, ListVersion, MAX_SERVICES, Name, Runtime, Text};
use crate::domains::Report;
use crate::wire::lease::LeaseName;

/// Values by their keys below [`dir`].
pub type Records = BTreeMap<String, String>;

/// A key below [`dir`] and its new value; `None` if it is deleted.
pub type Change = (String, Option<String>);

/// Returns the key prefix of all DNS records.
pub fn dir(prefix: &str) -> String {
    format!("{}/names/", prefix.trim_end_matches('/'))
}

/// A host that publishes its containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostContainers {
    pub subnet: Subnet,
    /// The host's IPv6 subnet in a dual-stack network.
    pub ipv6: Option<Subnet>,
    pub hostname: Text,
    /// The host's containers, including those outside the overlay. It is `None` while no process maintains
    /// the list on that host.
    pub list: Option<List>,
}

impl HostContainers {
    /// Returns whether `address` is in one of the host's overlay subnets, and so is reachable from other
    /// hosts.
    pub fn is_in_overlay(&self, address: IpAddr) -> bool {
        self.subnet.contains(address) || self.ipv6.is_some_and(|subnet| subnet.contains(address))
    }
}

#[derive(Serialize, Deserialize)]
struct HostRecord {
    hostname: Text,
    has_list: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<ListVersion>,
    /// The number of container records in this version, which may take several transactions to arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    containers: Option<usize>,
    #[serde(default)]
    unreachable: Vec<Runtime>,
    #[serde(default)]
    left_out: usize,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_wide_range: bool,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    services: BTreeSet<Name>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    answered: BTreeSet<Runtime>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    restarting: BTreeMap<Name, u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    discovery: Option<Box<Summary>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ingress: Option<Box<Report>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    backups: Statuses,
}

/// Returns the records that the host with this subnet lease should publish.
pub fn for_host(lease: &LeaseName, hostname: &str, list: Option<&List>) -> Records {
    fn json(value: &impl Serialize) -> String {
        serde_json::to_string(value).expect("a DNS record is always serializable as JSON")
    }
    // The labels of containers outside the overlay never leave their host.
    let is_own =
        |address| lease.ipv6().into_iter().chain([lease.subnet]).any(|subnet| subnet.contains(address));
    let is_in_overlay = |container: &Container| container.addresses().any(is_own);
    let container_json = |container: &Container| {
        let mut record = container.clone();
        if !is_in_overlay(container) {
            record.listings.clear();
        }
        if record.condition.is_cooling_down {
            for listing in record.listings.iter_mut().map(Arc::make_mut) {
                listing.health = record.condition.with_cooldown(listing.health);
            }
        }
        json(&record)
    };
    let summary = |list: &List| {
        let records = list.with_listing().filter(|container| is_in_overlay(container)).count();
        Some(Box::new(Summary { records, ..*list.discovery.clone()? }))
    };

    let containers = list.iter().flat_map(|list| &list.containers);
    let mut records: Records = containers
        .map(|container| (format!("{lease}/{}", container.id), container_json(container)))
        .collect();

    let version = list.and_then(|list| list.version);
    let host = HostRecord {
        hostname: Text::lossy(hostname),
        has_list: list.is_some(),
        version,
        containers: version.map(|_| records.len()),
        unreachable: list.map_or_default(|list| list.unreachable.clone()),
        left_out: list.map_or(0, |list| list.left_out),
        has_wide_range: list.is_some_and(|list| list.has_wide_range),
        services: list.map_or_default(|list| list.services.clone()),
        restarting: list.map_or_default(|list| list.restarting.clone()),
        answered: list.map_or_default(|list| list.answered.clone()),
        discovery: list.and_then(summary),
        ingress: list.and_then(|list| list.ingress.clone()),
        backups: list.map_or_default(|list| list.backups.clone()),
    };
    records.insert(lease.to_string(), json(&host));
    records
}

/// Returns whether the record with this key is persistent, that is, has no v3 lease. Container IDs never
/// contain `+`.
pub fn is_persistent(key: &str) -> bool {
    key.contains("/+")
}

/// Returns the non-persistent records that the host with this subnet lease has published.
pub fn published_by(lease: &LeaseName, records: &Records) -> Records {
    let lease = lease.to_string();
    // `0` is the next ASCII character after `/`, so the range covers all keys below the lease name.
    let candidates = records.range(lease.clone()..format!("{lease}0"));
    let own =
        candidates.filter(|(key, _)| key.split('/').next() == Some(lease.as_str()) && !is_persistent(key));
    own.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the changes that turn `stored` into `wanted`. Deletions come first, so that an address never has
/// its old and its new name at once.
pub fn changes(stored: &Records, wanted: &Records) -> Vec<Change> {
    let deleted = stored.keys().filter(|key| !wanted.contains_key(*key)).map(|key| (key.clone(), None));
    let written = wanted.iter().filter(|(key, value)| stored.get(*key) != Some(value));
    deleted.chain(written.map(|(key, value)| (key.clone(), Some(value.clone())))).collect()
}

/// Parses a container record, and returns the name of its host's subnet lease and the container. Returns
/// `None` for an invalid record or a different kind of record.
pub fn container(key: &str, value: &str) -> Option<(LeaseName, Container)> {
    let (lease, id) = key.split_once('/')?;
    let container: Container = serde_json::from_str(value).ok()?;
    let is_valid = container.id.as_str() == id && container.check_limits().is_ok();
    is_valid.then_some((LeaseName::parse(lease)?, container))
}

/// Returns the Compose services in a host record, or nothing for another kind of record.
pub fn services(key: &str, value: &str) -> impl Iterator<Item = Name> + use<> {
    let host = LeaseName::parse(key).and_then(|_| serde_json::from_str::<HostRecord>(value).ok());
    host.into_iter().flat_map(|host| host.services).take(MAX_SERVICES)
}

/// Parses a host record. The returned host has no containers, because they have their own records.
pub fn host(key: &str, value: &str) -> Option<(LeaseName, HostContainers)> {
    let lease = Some(key).filter(|key| !key.contains('/')).and_then(LeaseName::parse)?;
    let HostRecord {
        hostname,
        has_list,
        version,
        containers: _,
        unreachable,
        left_out,
        has_wide_range,
        services,
        answered,
        restarting,
        discovery,
        ingress,
        backups,
    } = serde_json::from_str(value).ok()?;
    let list = has_list.then_some(List {
        version,
        unreachable,
        left_out,
        has_wide_range,
        services,
        restarting,
        discovery,
        answered,
        ingress,
        backups,
        ..List::default()
    });
    let host = HostContainers { subnet: lease.subnet, ipv6: lease.ipv6(), hostname, list };
    Some((lease, host))
}

/// Returns all hosts with their containers, sorted by subnet. Invalid records are skipped.
pub fn hosts(records: &Records) -> Vec<HostContainers> {
    let mut hosts: BTreeMap<_, _> = records.iter().filter_map(|(key, value)| host(key, value)).collect();
    for (lease, container) in records.iter().filter_map(|(key, value)| container(key, value)) {
        if let Some(list) = hosts.get_mut(&lease).and_then(|host| host.list.as_mut()) {
            list.containers.push(container);
        }
    }
    hosts.into_values().collect()
}
