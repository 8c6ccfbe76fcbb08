//! The containers of one host, and their names.
//!
//! Access to a runtime's socket equals root, so overlayd never has it. `cli watch-containers` reads the socket, and keeps a
//! [`List`] in a [`mod@file`]. Whoever starts a container chooses the text in that list, so it is validated on every read
//! ([`Text`], [`Name`]).
//!
//! Only [`mod@file`] does I/O.

pub mod allow;
pub mod engine;
pub mod file;
#[cfg(test)]
mod tests;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use self::text::{Label, Name, Text};

/// The systemd unit that writes the list.
pub const UNIT: &str = "weft-containers.service";

/// The file that makes a container ask overlayd alone, if it is mounted as its `/etc/resolv.conf`.
pub const RESOLV_CONF: &str = "/etc/weft/resolv.conf";

/// The label that says who may connect to a container.
pub const ALLOW: &str = "weft.allow";

/// Containers in the list of one host.
pub const MOST_CONTAINERS: usize = 2000;
/// Networks of one container.
pub(crate) const MOST_NETWORKS: usize = 16;
/// Addresses of one container in one network.
pub(crate) const MOST_ADDRESSES: usize = 4;
/// Aliases of one container in one network.
pub(crate) const MOST_ALIASES: usize = 32;
/// Links of one container. Compose makes three for each linked replica.
pub(crate) const MOST_LINKS: usize = 128;
/// Services in the list of one host.
pub(crate) const MOST_SERVICES: usize = 500;
/// The size of a list as text.
pub(crate) const MOST_BYTES: usize = 4 << 20;

/// All running containers of a host. Fields that a later version adds are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    pub containers: Vec<Container>,
    /// The runtimes that are installed but do not answer. Their containers may be missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<Runtime>,
    /// How many containers are not in the list because of its limits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub left_out: usize,
    /// The Compose services, as `db.shop`, that have a container here or that one depends on, whether they run or not. Their projects
    /// mean them by `db`, and never another container.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<Name>,
    /// The names of the containers that exist and do not run.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped: BTreeSet<Name>,
    /// The runtimes that have listed their services. One that has not started yet is neither here nor `unreachable`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub answered: BTreeSet<Runtime>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Container {
    /// As the runtime shows it: Docker's and podman's have 12 digits.
    pub id: Text,
    pub runtime: Runtime,
    /// As the runtime shows it, which need not be a valid [`Name`]. A runtime may not give a CNI plugin any name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Text>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<Compose>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub health: Health,
    /// Whether it is drained, or about to stop. Its names then prefer any other container.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_withdrawn: bool,
    /// Whether it is meant to run once, so that its names need not outlast it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_temporary: bool,
    /// Whether it has mounted [`RESOLV_CONF`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub asks_overlayd: bool,
    /// Its label [`ALLOW`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Label>,
    /// The ID or name of the container whose network namespace it uses, as the members of a pod do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_of: Option<Text>,
    /// What else the runtime's own DNS server knows of it.
    #[serde(flatten)]
    pub local: LocalNames,
    /// Includes networks outside the overlay. Empty for a container that shares another's network namespace.
    #[serde(default)]
    pub networks: Vec<Network>,
}

/// Names that count only on the container's host. overlayd answers them for containers that do not ask their runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LocalNames {
    /// Its host name, unless that is its ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<Name>,
    /// Its own aliases for other containers, each with that container's name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub links: BTreeSet<(Name, Name)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    Docker,
    Podman,
    /// Any runtime that has called our CNI plugin.
    Cni,
    /// A runtime that only a later version knows.
    #[serde(other)]
    Other,
}

/// What Compose's labels say.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Compose {
    pub project: Text,
    pub service: Text,
    /// Counts from 1 on each host. `None` for a container of `compose run`, which is not part of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<u32>,
}

/// The outcome of the container's own health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Starting,
    Healthy,
    /// Includes a paused container, and one that is withdrawn: hosts of release 0.2.0 know no other way.
    Unhealthy,
    #[default]
    #[serde(other)]
    Unchecked,
}

/// A container's attachment to one network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Network {
    pub name: Text,
    /// Empty in the networks `host` and `none`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// Excludes the aliases that runtimes add themselves: the container's name and ID, and the Compose service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<Name>,
}

/// Whether a name belongs to one container or to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameKind {
    /// The container's name, or its replica name. It resolves whatever the container's health, so that the members of a
    /// database can find each other before they are ready.
    Own,
    /// A service or an alias. It resolves to the containers that are ready ([`Health::is_ready`]).
    Shared,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidList {
    #[error("it has more than {0} {1}")]
    TooMany(usize, &'static str),
    /// Without serde's message, which may quote the input.
    #[error("it is no list of containers (line {line}, column {column})")]
    Malformed { line: usize, column: usize },
}

impl List {
    /// A list within the limits, in an order that does not depend on the runtime's.
    pub fn new(mut containers: Vec<Container>, unreachable: Vec<Runtime>) -> Self {
        let all = containers.len();
        containers.iter_mut().for_each(Container::cut_to_limits);
        containers.sort();
        containers.truncate(MOST_CONTAINERS);
        // Leave room for the other fields.
        let mut room = MOST_BYTES - 1024;
        containers.retain(|container| {
            let size = serde_json::to_vec(container).map_or(usize::MAX, |text| text.len() + 1);
            room.checked_sub(size).inspect(|left| room = *left).is_some()
        });
        Self { left_out: all - containers.len(), containers, unreachable, ..Self::default() }
    }

    /// The list with as many of these services as its limits allow.
    #[must_use]
    pub fn with_services(mut self, services: impl IntoIterator<Item = Name>) -> Self {
        self.services = services.into_iter().take(MOST_SERVICES).collect();
        if self.to_json().len() > MOST_BYTES {
            self.services.clear();
        }
        self
    }

    /// The same for the names of stopped containers.
    #[must_use]
    pub fn with_stopped(mut self, names: impl IntoIterator<Item = Name>) -> Self {
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|name| looks_generated(name.as_str()));
        self.stopped = names.into_iter().take(MOST_CONTAINERS).collect();
        if self.to_json().len() > MOST_BYTES {
            self.stopped.clear();
        }
        self
    }

    /// Reads what [`List::to_json`] has written.
    ///
    /// # Errors
    /// When it is no such list, or exceeds a limit.
    pub fn parse(json: &[u8]) -> Result<Self, InvalidList> {
        at_most(json.len(), MOST_BYTES, "bytes")?;
        let list: Self = serde_json::from_slice(json)
            .map_err(|error| InvalidList::Malformed { line: error.line(), column: error.column() })?;
        at_most(list.containers.len(), MOST_CONTAINERS, "containers")?;
        at_most(list.services.len(), MOST_SERVICES, "services")?;
        at_most(list.stopped.len(), MOST_CONTAINERS, "stopped containers")?;
        list.containers.iter().try_for_each(Container::check_limits)?;
        Ok(list)
    }

    /// The containers that use another's network namespace, each after the one that owns it.
    pub fn guests(&self) -> Vec<(&Container, &Container)> {
        /// A guest may name another guest.
        const MOST_STEPS: usize = 8;
        let guests: Vec<_> = self.containers.iter().filter(|it| it.network_of.is_some()).collect();
        let all = self.containers.iter().filter(|_| !guests.is_empty());
        let by_name: BTreeMap<_, _> = all
            .flat_map(|it| it.name.iter().chain([&it.id]).map(move |name| ((it.runtime, name), it)))
            .collect();
        let owner = |guest| {
            std::iter::successors(Some::<&Container>(guest), |it| {
                by_name.get(&(it.runtime, it.network_of.as_ref()?)).copied()
            })
            .take(MOST_STEPS)
            .find(|it| it.network_of.is_none())
        };
        guests.iter().filter_map(|guest| Some((owner(*guest)?, *guest))).collect()
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("it has no map and no float")
    }
}

impl Container {
    /// One of which nothing else is known.
    pub fn new(id: Text, runtime: Runtime, name: Option<Text>, networks: Vec<Network>) -> Self {
        Self {
            id,
            runtime,
            name,
            compose: None,
            health: Health::Unchecked,
            is_withdrawn: false,
            is_temporary: false,
            asks_overlayd: false,
            allow: None,
            network_of: None,
            local: LocalNames::default(),
            networks,
        }
    }

    pub fn withdraw(&mut self) {
        (self.is_withdrawn, self.health) = (true, Health::Unhealthy);
    }

    /// The container with only the wanted addresses, and only the networks that have one. `None` if it has no wanted
    /// address.
    pub fn within(&self, is_wanted: impl Fn(IpAddr) -> bool) -> Option<Self> {
        let mut inside = self.clone();
        inside.networks.retain_mut(|network| {
            network.addresses.retain(|address| is_wanted(*address));
            !network.addresses.is_empty()
        });
        (!inside.networks.is_empty()).then_some(inside)
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.networks.iter().flat_map(|network| network.addresses.iter().copied())
    }

    /// The name for a reverse lookup: the container's, or else its ID.
    pub fn own_name(&self) -> Option<Name> {
        self.name.iter().chain([&self.id]).find_map(|text| text.as_str().parse().ok())
    }

    /// The name that Docker and podman give it for its Compose service, whichever project asks: `db`.
    pub fn bare_service(&self) -> Option<Name> {
        self.compose.as_ref().filter(|compose| compose.replica.is_some())?.service.as_str().parse().ok()
    }

    /// All its names in the zone: its own (`shop-db-1`, `1.db.shop`), and those that it shares (`db.shop`, its aliases).
    pub fn names(&self) -> BTreeMap<Name, NameKind> {
        let aliases = self.networks.iter().flat_map(|network| network.aliases.iter().cloned());
        let shared = aliases.chain(self.compose.as_ref().and_then(Compose::service_name));
        let own = self.own_name().into_iter().chain(self.compose.as_ref().and_then(Compose::replica_name));
        shared.map(|name| (name, NameKind::Shared)).chain(own.map(|name| (name, NameKind::Own))).collect()
    }

    /// Those, and its ID, which is its host name unless it was given another. Some programs tell that to their peers.
    pub fn names_and_id(&self) -> BTreeMap<Name, NameKind> {
        let mut names = self.names();
        names.extend(self.id.as_str().parse().ok().map(|id| (id, NameKind::Own)));
        names
    }

    /// # Errors
    /// When it has too many links, networks, addresses or aliases.
    pub fn check_limits(&self) -> Result<(), InvalidList> {
        at_most(self.local.links.len(), MOST_LINKS, "links for a container")?;
        at_most(self.networks.len(), MOST_NETWORKS, "networks for a container")?;
        self.networks.iter().try_for_each(|network| {
            at_most(network.addresses.len(), MOST_ADDRESSES, "addresses for a container in a network")?;
            at_most(network.aliases.len(), MOST_ALIASES, "aliases for a container in a network")
        })
    }

    fn cut_to_limits(&mut self) {
        self.local.links = std::mem::take(&mut self.local.links).into_iter().take(MOST_LINKS).collect();
        self.networks.sort();
        self.networks.truncate(MOST_NETWORKS);
        for network in &mut self.networks {
            network.addresses.truncate(MOST_ADDRESSES);
            network.aliases.sort();
            network.aliases.dedup();
            network.aliases.truncate(MOST_ALIASES);
        }
    }
}

impl Compose {
    /// `shop`: where the project's containers find `db`.
    pub fn project_name(&self) -> Option<Name> {
        self.project.as_str().parse().ok()
    }

    /// `db.shop`, for all replicas on all hosts.
    pub fn service_name(&self) -> Option<Name> {
        self.replica?;
        format!("{}.{}", self.service, self.project).parse().ok()
    }

    /// `1.db.shop`.
    pub fn replica_name(&self) -> Option<Name> {
        format!("{}.{}.{}", self.replica?, self.service, self.project).parse().ok()
    }
}

impl Health {
    /// Whether shared names lead to the container.
    pub fn is_ready(self) -> bool {
        matches!(self, Self::Healthy | Self::Unchecked)
    }
}

impl fmt::Display for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Docker => "Docker",
            Self::Podman => "podman",
            Self::Cni => "CNI",
            Self::Other => "another runtime",
        })
    }
}

/// Whether it is a name such as `boring_wozniak`, which runtimes make up. They do not say whether they have.
fn looks_generated(name: &str) -> bool {
    let is_word = |word: &str| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_lowercase());
    name.split_once('_').is_some_and(|(first, second)| is_word(first) && is_word(second) && second.len() > 2)
}

fn at_most(count: usize, most: usize, what: &'static str) -> Result<(), InvalidList> {
    if count > most { Err(InvalidList::TooMany(most, what)) } else { Ok(()) }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
