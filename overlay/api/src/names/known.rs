//! Which names exist, whether or not they have an address now. No I/O.
//!
//! A host's other records expire with it. If its names went too, `db` would lead to another project's database, and
//! `db.shop` to the internet. So each host also has a record without a lease, which has no addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::counts::Counts;
use crate::containers::{Container, List, MOST_SERVICES, Name, Runtime, Text};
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
    /// Containers' names and aliases of one word, and host names as `rabbit.shop`. Each lasts as long as its owner: a service, or else the
    /// container with that name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<Name, Name>,
    /// The runtimes that have told of them. After a boot, a service is not gone just because its runtime has yet to start.
    runtimes: BTreeSet<Runtime>,
}

/// The key of the record of the host with this lease.
pub fn key(lease: &LeaseName) -> String {
    format!("{lease}/{ID}")
}

fn is_key(key: &str) -> bool {
    key.split_once('/').is_some_and(|(lease, id)| id == ID && LeaseName::parse(lease).is_some())
}

/// `shop` of `db.shop`.
pub fn project_of(service: &str) -> &str {
    service.rsplit('.').next().unwrap_or_default()
}

impl HostServices {
    /// `None` for any other record, and for one that fails a check.
    pub fn parse(key: &str, value: &str) -> Option<Self> {
        let host: Self = serde_json::from_str(is_key(key).then_some(value)?).ok()?;
        let is_valid = host.all_services().count().max(host.names.len()) <= MOST_SERVICES
            && !host.all_services().any(is_word);
        is_valid.then_some(host)
    }

    /// The record's value; `None` if the store need not have one.
    pub fn value(&self) -> Option<String> {
        self.all().next().map(|_| serde_json::to_string(self).expect("it has no map and no float"))
    }

    /// The services, and the containers that belong to none.
    pub fn all(&self) -> impl Iterator<Item = &Name> {
        let containers = self.names.iter().filter(|(name, owner)| name == owner && is_word(owner));
        self.all_services().chain(containers.map(|(name, _)| name))
    }

    fn all_services(&self) -> impl Iterator<Item = &Name> {
        self.services.iter().chain(&self.former)
    }

    /// Keeps only these services and containers.
    pub(super) fn retain(&mut self, stays: impl Fn(&Name) -> bool) {
        self.services.retain(&stays);
        self.former.retain(&stays);
        self.names.retain(|_, owner| stays(owner));
    }

    /// What becomes of a host's record, given its list. `is_own` tells its addresses in the overlay.
    #[must_use]
    pub fn next(&self, list: &List, is_own: impl Fn(IpAddr) -> bool, known: &Known) -> Self {
        let inside: Vec<Container> = list.containers.iter().filter_map(|it| it.within(&is_own)).collect();
        let running: BTreeSet<Name> =
            inside.iter().filter_map(|it| it.compose.as_ref()?.service_name()).collect();
        let is_whole = list.unreachable.is_empty() && self.runtimes.is_subset(&list.answered);
        let is_there = |name: &&Name| {
            list.services.contains(*name)
                || running.contains(*name)
                || !is_whole && self.services.contains(*name)
        };
        let (mut services, mut former): (BTreeSet<Name>, BTreeSet<Name>) =
            self.all_services().cloned().partition(|name| is_there(&name));
        // At the limit, services that are known already keep their places.
        let new: Vec<Name> =
            running.difference(&services).take(MOST_SERVICES - services.len()).cloned().collect();
        services.extend(new);
        former.retain(|name| known.projects.has(project_of(name.as_str())));
        let former: BTreeSet<Name> = former.into_iter().take(MOST_SERVICES - services.len()).collect();

        let is_service = |owner: &Name| services.contains(owner) || former.contains(owner);
        let mut names: BTreeMap<Name, Name> = inside.iter().flat_map(lasting_names).collect();
        names.retain(|_, owner| is_word(owner) || is_service(owner));
        let active: BTreeSet<&Name> = names.values().chain(&running).collect();
        // An owner that runs has just the names that it shows, and those of its stopped containers.
        let stays = |(name, owner): &(&Name, &Name)| {
            let is_there =
                if is_word(owner) { !is_whole || list.stopped.contains(*owner) } else { is_service(owner) };
            !names.contains_key(*name)
                && (list.stopped.contains(*name) || is_there && !active.contains(owner))
        };
        let earlier: Vec<_> =
            self.names.iter().filter(stays).map(|it| (it.0.clone(), it.1.clone())).collect();
        let names = names.into_iter().chain(earlier).take(MOST_SERVICES).collect();
        let runtimes = &self.runtimes | &list.answered;
        Self { hostname: self.hostname.clone(), services, former, names, runtimes }
    }
}

fn is_word(name: &Name) -> bool {
    !name.as_str().contains('.')
}

/// A container's part of [`HostServices::names`].
fn lasting_names(container: &Container) -> Vec<(Name, Name)> {
    let owner = match &container.compose {
        Some(compose) => compose.service_name(),
        None => container.own_name().filter(is_word),
    };
    // Nobody tells us whether a container of the CNI plugin is stopped or removed.
    let Some(owner) = owner.filter(|_| !container.is_temporary && container.runtime != Runtime::Cni) else {
        return Vec::new();
    };
    let hostname = container.local.hostname.as_ref().zip(container.compose.as_ref());
    let hostname = hostname.and_then(|(name, compose)| format!("{name}.{}", compose.project).parse().ok());
    let words = container.names().into_keys().filter(is_word);
    words.chain(hostname).map(|name| (name, owner.clone())).collect()
}

/// The names in all hosts' records.
#[derive(Debug, Default)]
pub struct Known {
    services: Counts,
    /// Those with a service that has a container.
    projects: Counts,
    names: Counts,
}

impl Known {
    /// Counts a host's record in, or out.
    pub fn count(&mut self, host: &HostServices, is_added: bool) {
        host.all_services().for_each(|name| self.services.count(name.as_str(), is_added));
        host.services.iter().for_each(|name| self.projects.count(project_of(name.as_str()), is_added));
        host.names.keys().for_each(|name| self.names.count(name.as_str(), is_added));
    }

    /// Whether this is a service, or one of its replicas: `db.shop` or `1.db.shop`.
    pub fn has(&self, name: &str) -> bool {
        let of_replica = name.split_once('.').filter(|(number, _)| number.parse::<u32>().is_ok());
        self.services.has(name) || of_replica.is_some_and(|(_, name)| self.services.has(name))
    }

    pub fn has_any(&self, range: (Bound<&str>, Bound<&str>)) -> bool {
        self.services.has_any(range)
    }

    pub fn has_project(&self, name: &str) -> bool {
        self.projects.has(name)
    }

    /// Whether this is a container's name or alias.
    pub fn has_word(&self, name: &str) -> bool {
        !name.contains('.') && self.names.has(name)
    }

    pub fn has_hostname(&self, name: &str, project: &Text) -> bool {
        self.names.has(&format!("{name}.{project}").to_ascii_lowercase())
    }
}
