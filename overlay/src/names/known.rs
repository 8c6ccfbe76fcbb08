//! Which Compose services exist, whether or not they have an address now. No I/O.
//!
//! A host's other records expire with it. If its services went too, `db` would lead to another project's database, and
//! `db.shop` to the internet. So each host also has a record without a lease, which only lists services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::containers::{List, MOST_SERVICES, Name, Runtime, Text};
use crate::wire::lease::LeaseName;

/// What the record's key has in place of a container's ID, none of which has a `+`. The store lets nodes write this key
/// without a lease.
const ID: &str = "+services";

/// The services that have run in the overlay on one host, each as `db.shop`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostServices {
    pub hostname: Option<Text>,
    /// Those that still have a container there, in any state.
    services: BTreeSet<Name>,
    /// Those that have none. They stay while any host has a container of their project, which may ask for them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    former: BTreeSet<Name>,
    /// The runtimes that have told of them. After a boot, a service is not gone just because its runtime has yet to start.
    runtimes: BTreeSet<Runtime>,
}

/// The key of the record of the host with this lease.
pub(super) fn key(lease: &LeaseName) -> String {
    format!("{lease}/{ID}")
}

pub(super) fn is_key(key: &str) -> bool {
    key.split_once('/').is_some_and(|(lease, id)| id == ID && LeaseName::parse(lease).is_some())
}

/// `shop` of `db.shop`.
pub fn project_of(service: &str) -> &str {
    service.rsplit('.').next().unwrap_or_default()
}

impl HostServices {
    /// `None` for any other record, and for one that fails a check.
    pub(super) fn parse(key: &str, value: &str) -> Option<Self> {
        let host: Self = serde_json::from_str(is_key(key).then_some(value)?).ok()?;
        let is_valid =
            host.all().count() <= MOST_SERVICES && host.all().all(|name| name.labels().count() > 1);
        is_valid.then_some(host)
    }

    /// The record's value; `None` if the store need not have one.
    pub(super) fn value(&self) -> Option<String> {
        self.all().next().map(|_| serde_json::to_string(self).expect("it has no map and no float"))
    }

    pub fn all(&self) -> impl Iterator<Item = &Name> {
        self.services.iter().chain(&self.former)
    }

    /// Keeps only these services.
    pub(super) fn retain(&mut self, stays: impl Fn(&Name) -> bool) {
        self.services.retain(&stays);
        self.former.retain(&stays);
    }

    /// What becomes of a host's record, given its list. `is_own` tells its addresses in the overlay.
    pub(super) fn next(&self, list: &List, is_own: impl Fn(IpAddr) -> bool, known: &Known) -> Self {
        let inside = list.containers.iter().filter(|container| container.addresses().any(&is_own));
        let running: BTreeSet<Name> = inside.filter_map(|it| it.compose.as_ref()?.service_name()).collect();
        let is_whole = list.unreachable.is_empty() && self.runtimes.is_subset(&list.answered);
        let is_there = |name: &&Name| {
            list.services.contains(*name)
                || running.contains(*name)
                || !is_whole && self.services.contains(*name)
        };
        let (mut services, mut former): (BTreeSet<Name>, BTreeSet<Name>) =
            self.all().cloned().partition(|name| is_there(&name));
        // At the limit, services that are known already keep their places.
        let new: Vec<Name> =
            running.difference(&services).take(MOST_SERVICES - services.len()).cloned().collect();
        services.extend(new);
        former.retain(|name| known.projects.contains_key(project_of(name.as_str())));
        let former = former.into_iter().take(MOST_SERVICES - services.len()).collect();
        Self { hostname: self.hostname.clone(), services, former, runtimes: &self.runtimes | &list.answered }
    }
}

/// The services in all hosts' records.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// Each with the number of records that have it.
    services: BTreeMap<String, usize>,
    /// Each with the number of its services that have a container.
    projects: BTreeMap<String, usize>,
}

impl Known {
    /// Counts a host's record in, or out.
    pub(super) fn count(&mut self, host: &HostServices, is_added: bool) {
        let count = |counts: &mut BTreeMap<String, usize>, name: &str| {
            let before = counts.remove(name).unwrap_or(0);
            let now = if is_added { before + 1 } else { before.saturating_sub(1) };
            counts.extend((now > 0).then(|| (name.to_owned(), now)));
        };
        host.all().for_each(|name| count(&mut self.services, name.as_str()));
        host.services.iter().for_each(|name| count(&mut self.projects, project_of(name.as_str())));
    }

    /// Whether this is a service, or one of its replicas: `db.shop` or `1.db.shop`.
    pub(super) fn has(&self, name: &str) -> bool {
        let of_replica = name.split_once('.').filter(|(number, _)| number.parse::<u32>().is_ok());
        self.services.contains_key(name)
            || of_replica.is_some_and(|(_, name)| self.services.contains_key(name))
    }

    pub(super) fn has_any(&self, range: (Bound<&str>, Bound<&str>)) -> bool {
        self.services.range::<str, _>(range).next().is_some()
    }
}
