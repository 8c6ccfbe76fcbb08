//! Tracks which DNS names exist in the cluster, even while they have no address. This module performs no I/O.
//!
//! A host's container records expire when the host goes down. If its names were forgotten too, `db` could
//! resolve to another project's database, and `db.shop` would be forwarded to the internet. Each host
//! therefore also has a persistent record, without a v3 lease, that lists its names but no addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::counts::Counts;
use crate::containers::{Container, List, MAX_SERVICES, Name, NameKind, Runtime, Text};
use crate::wire::lease::LeaseName;

/// The last component of the record's key. It cannot collide with a container ID, which never contains `+`.
/// The store lets worker hosts write this key without a v3 lease.
const ID: &str = "+services";

/// A host's persistent record of the services (such as `db.shop`) and containers that have run in the overlay
/// on that host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostServices {
    pub hostname: Option<Text>,
    /// The services that still have a container on the host, in any state.
    services: BTreeSet<Name>,
    /// The services that no longer have a container on the host. They are kept while any host has a container
    /// of their project, which may look them up.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    former: BTreeSet<Name>,
    /// Maps single-label container names and aliases, and hostnames such as `rabbit.shop`, to their owner.
    /// The owner is a service, or else a container. A name is kept as long as its owner exists.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<Name, Name>,
    /// The aliases and container names of each service, including those with dots. Unlike `names`, this can
    /// hold a name that several projects use.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    project_names: BTreeMap<Name, BTreeMap<Name, NameKind>>,
    /// The runtimes that have reported to this record. After a boot, services are kept until all of these
    /// runtimes have responded again.
    runtimes: BTreeSet<Runtime>,
}

/// Returns the record's key for the host with this subnet lease.
pub fn key(lease: &LeaseName) -> String {
    format!("{lease}/{ID}")
}

fn is_key(key: &str) -> bool {
    key.split_once('/').is_some_and(|(lease, id)| id == ID && LeaseName::parse(lease).is_some())
}

/// Returns the project of a service name: `shop` for `db.shop`.
pub fn project_of(service: &str) -> &str {
    service.rsplit('.').next().unwrap_or_default()
}

impl HostServices {
    /// Parses a record. Returns `None` for another kind of key or an invalid value.
    pub fn parse(key: &str, value: &str) -> Option<Self> {
        let host: Self = serde_json::from_str(is_key(key).then_some(value)?).ok()?;
        let is_valid =
            host.all_services().count().max(host.names.len()).max(host.all_project_names().count())
                <= MAX_SERVICES
                && !host.all_services().any(is_single_label);
        is_valid.then_some(host)
    }

    /// Serializes the record. Returns `None` if it is empty, so that no key is needed.
    pub fn value(&self) -> Option<String> {
        self.all()
            .next()
            .map(|_| serde_json::to_string(self).expect("a services record is always serializable as JSON"))
    }

    /// Returns the services, and the containers that belong to no service.
    pub fn all(&self) -> impl Iterator<Item = &Name> {
        let containers = self.names.iter().filter(|(name, owner)| name == owner && is_single_label(owner));
        self.all_services().chain(containers.map(|(name, _)| name))
    }

    /// Returns whether the host may still have a container of this service, even a stopped one.
    pub fn has_service(&self, name: &str) -> bool {
        self.services.contains(name)
    }

    fn all_services(&self) -> impl Iterator<Item = &Name> {
        self.services.iter().chain(&self.former)
    }

    /// Returns each entry of `project_names` as a service, a name and its kind.
    fn all_project_names(&self) -> impl Iterator<Item = (&Name, &Name, NameKind)> {
        self.project_names
            .iter()
            .flat_map(|(service, names)| names.iter().map(move |(name, kind)| (service, name, *kind)))
    }

    /// Returns the current names of the services that run in `containers`, and the last names of the others.
    fn updated_project_names(
        &self,
        containers: &[Container],
        is_service: impl Fn(&Name) -> bool,
    ) -> BTreeMap<Name, BTreeMap<Name, NameKind>> {
        let mut all = BTreeMap::<Name, BTreeMap<Name, NameKind>>::new();
        for container in containers {
            if let Some(service) = container.service_name() {
                let aliases = container.networks.iter().flat_map(|network| network.aliases.iter().cloned());
                let own = container.own_name().map(|name| (name, NameKind::Own));
                all.entry(service)
                    .or_default()
                    .extend(aliases.map(|alias| (alias, NameKind::Shared)).chain(own));
            }
        }
        for (service, names) in &self.project_names {
            all.entry(service.clone()).or_insert_with(|| names.clone());
        }

        let mut remaining = MAX_SERVICES;
        all.retain(|service, names| {
            if !is_service(service) || names.len() > remaining {
                return false;
            }
            remaining -= names.len();
            true
        });
        all
    }

    /// Keeps only the services and containers for which `keep` returns `true`.
    pub(crate) fn retain(&mut self, keep: impl Fn(&Name) -> bool) {
        self.services.retain(&keep);
        self.former.retain(&keep);
        self.names.retain(|_, owner| keep(owner));
        self.project_names.retain(|service, _| keep(service));
    }

    /// Returns the record updated from the host's current container `list`. `is_own` tests whether an address
    /// is in the host's overlay subnets.
    #[must_use]
    pub fn updated(&self, list: &List, is_own: impl Fn(IpAddr) -> bool, known: &KnownNames) -> Self {
        let in_overlay: Vec<Container> =
            list.containers.iter().filter_map(|container| container.filter_addresses(&is_own)).collect();
        let running: BTreeSet<Name> =
            in_overlay.iter().filter_map(|container| container.compose.as_ref()?.service_name()).collect();
        let is_complete = list.unreachable.is_empty() && self.runtimes.is_subset(&list.answered);
        let exists = |name: &&Name| {
            list.services.contains(*name)
                || running.contains(*name)
                || !is_complete && self.services.contains(*name)
        };
        let (mut services, mut former): (BTreeSet<Name>, BTreeSet<Name>) =
            self.all_services().cloned().partition(|name| exists(&name));
        // At the limit, known services take precedence over new ones.
        let new: Vec<Name> =
            running.difference(&services).take(MAX_SERVICES - services.len()).cloned().collect();
        services.extend(new);
        former.retain(|name| known.projects.has(project_of(name.as_str())));
        let former: BTreeSet<Name> = former.into_iter().take(MAX_SERVICES - services.len()).collect();

        let is_service = |owner: &Name| services.contains(owner) || former.contains(owner);
        let mut names: BTreeMap<Name, Name> = in_overlay.iter().flat_map(persistent_names).collect();
        names.retain(|_, owner| is_single_label(owner) || is_service(owner));
        let active: BTreeSet<&Name> = names.values().chain(&running).collect();
        // A running owner keeps only its current names and the names of its stopped containers.
        let stays = |(name, owner): &(&Name, &Name)| {
            let exists = if is_single_label(owner) {
                !is_complete || list.stopped.contains(*owner)
            } else {
                is_service(owner)
            };
            !names.contains_key(*name) && (list.stopped.contains(*name) || exists && !active.contains(owner))
        };
        let retained: Vec<_> =
            self.names.iter().filter(stays).map(|entry| (entry.0.clone(), entry.1.clone())).collect();
        let names = names.into_iter().chain(retained).take(MAX_SERVICES).collect();
        let project_names = self.updated_project_names(&in_overlay, is_service);
        let runtimes = &self.runtimes | &list.answered;
        Self { hostname: self.hostname.clone(), services, former, names, project_names, runtimes }
    }
}

fn is_single_label(name: &Name) -> bool {
    !name.as_str().contains('.')
}

/// Returns the `(name, owner)` entries that a container contributes to [`HostServices::names`].
fn persistent_names(container: &Container) -> Vec<(Name, Name)> {
    let owner = match &container.compose {
        Some(compose) => compose.service_name(),
        None => container.own_name().filter(is_single_label),
    };
    // CNI containers are excluded, because the plugin cannot tell a stopped container from a removed one.
    let Some(owner) = owner.filter(|_| !container.is_temporary && container.runtime != Runtime::Cni) else {
        return Vec::new();
    };
    let hostname = container.local.hostname.as_ref().zip(container.compose.as_ref());
    let hostname = hostname.and_then(|(name, compose)| format!("{name}.{}", compose.project).parse().ok());
    let short_names = container.names().into_keys().filter(is_single_label);
    short_names.chain(hostname).map(|name| (name, owner.clone())).collect()
}

/// An index of the names in all hosts' persistent records.
#[derive(Debug, Default)]
pub struct KnownNames {
    services: Counts,
    /// The projects that have a service with a container.
    projects: Counts,
    names: Counts,
    /// The services that use each alias or container name, with one entry for each host.
    owners: BTreeMap<Name, Vec<(Name, NameKind)>>,
}

impl KnownNames {
    /// Adds a host's record to the index if `is_added` is set, and otherwise removes it.
    pub fn update(&mut self, host: &HostServices, is_added: bool) {
        host.all_services().for_each(|name| self.services.update(name.as_str(), is_added));
        host.services.iter().for_each(|name| self.projects.update(project_of(name.as_str()), is_added));
        host.names.keys().for_each(|name| self.names.update(name.as_str(), is_added));
        for (service, name, kind) in host.all_project_names() {
            let owner = (service.clone(), kind);
            let owners = self.owners.entry(name.clone()).or_insert_with(|| Vec::with_capacity(1));
            if is_added {
                owners.push(owner);
            } else if let Some(at) = owners.iter().position(|known| *known == owner) {
                owners.swap_remove(at);
            }
            if owners.is_empty() {
                self.owners.remove(name);
            }
        }
    }

    /// Returns the services that use this alias or container name. A service may occur more than once.
    pub fn owners(&self, name: &str) -> impl Iterator<Item = &(Name, NameKind)> + use<'_> {
        self.owners.get(name).into_iter().flatten()
    }

    /// Whether this is a service, or one of its replicas: `db.shop` or `1.db.shop`.
    pub fn has(&self, name: &str) -> bool {
        let replica_parts = name.split_once('.').filter(|(number, _)| number.parse::<u32>().is_ok());
        self.services.has(name) || replica_parts.is_some_and(|(_, name)| self.services.has(name))
    }

    /// Returns the services and host names in this range, such as `db.shop` and `rabbit.shop`.
    pub fn qualified_names_in(
        &self,
        range: (Bound<&str>, Bound<&str>),
    ) -> impl Iterator<Item = &str> + use<'_> {
        let hostnames = self.names.range(range).filter(|name| name.contains('.'));
        self.services.range(range).chain(hostnames)
    }

    pub fn has_project(&self, name: &str) -> bool {
        self.projects.has(name)
    }

    /// Whether this is a container's name or alias.
    pub fn has_short_name(&self, name: &str) -> bool {
        !name.contains('.') && self.names.has(name)
    }

    pub fn has_hostname(&self, name: &str, project: &Text) -> bool {
        self.names.has(&format!("{name}.{project}").to_ascii_lowercase())
    }
}
