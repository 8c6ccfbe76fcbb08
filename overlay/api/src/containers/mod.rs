//! The list of one host's containers and their DNS names, which overlayd uses for DNS and network isolation.
//!
//! Access to a container runtime's socket is equivalent to root, so overlayd never has it. Instead,
//! `cli watch-containers` reads the socket and maintains a [`List`] in a [`mod@file`]. Anyone who can start a
//! container controls the strings in that list, so they are validated on every read ([`Text`], [`Name`]).
//!
//! Only [`mod@file`] does I/O.

pub mod allow;
mod condition;
pub mod crashes;
pub mod discovery;
pub mod engine;
pub mod file;
pub mod health_check;
pub mod inspect;
mod mounts;
mod port_set;
#[cfg(test)]
mod tests;
mod version;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::condition::Condition;
use self::discovery::{Listing, Summary};
pub use self::version::{BootId, ListVersion};
use crate::backups::Statuses;
use crate::domains::Report;
pub use crate::text::{Label, Name, Text};
use crate::wire::mesh::reach::Port;

/// The systemd unit that writes the list.
pub const UNIT: &str = "weft-containers.service";

/// A container that mounts this file as its `/etc/resolv.conf` uses overlayd as its only DNS server.
pub const RESOLV_CONF: &str = "/etc/weft/resolv.conf";

/// The name of the Docker or podman network whose containers are in the overlay.
pub const NETWORK: &str = "weft";
/// The file that shows that a host supports the label [`INTERNAL`].
pub const INTERNAL_MARKER: &str = "/etc/weft/supports-internal-networks";

/// The label that says who may connect to a container.
pub const ALLOW: &str = "weft.allow";
/// The label that lists the logical networks of a container, which [`ALLOW`] can select.
pub const NETWORKS: &str = "weft.networks";
/// The label that denies a container all egress, as an internal Docker network does.
pub const INTERNAL: &str = "weft.internal";
/// The label that makes overlayd forward a container's queries to the servers in its own `dns` setting.
pub const OWN_DNS: &str = "weft.dns";
/// The label in which `cli deploy` records a container's revision.
pub const REVISION: &str = "weft.revision";
/// The label in which `cli deploy` records the name of a container's image.
pub const IMAGE: &str = "weft.image";

/// The maximum number of containers in one host's list.
pub const MAX_CONTAINERS: usize = 2000;
/// The maximum number of networks per container.
pub(crate) const MAX_NETWORKS: usize = 16;
/// The maximum number of addresses per container and network.
pub(crate) const MAX_ADDRESSES: usize = 4;
/// The maximum number of aliases per container and network.
pub(crate) const MAX_ALIASES: usize = 32;
/// The maximum number of links per container. Compose creates three for each linked replica.
pub(crate) const MAX_LINKS: usize = 128;
/// The maximum number of services in one host's list.
pub(crate) const MAX_SERVICES: usize = 500;
/// The maximum size of a list as JSON, without the labels for the discovery API.
pub(crate) const MAX_LIST_BYTES: usize = 4 << 20;
/// The maximum size of a list with those labels.
pub(crate) const MAX_FILE_BYTES: usize = MAX_LIST_BYTES + discovery::MAX_HOST_BYTES;

/// All running containers of a host. Fields that a later version adds are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent fields of a stored record")]
pub struct List {
    pub containers: Vec<Container>,
    /// `None` if the writer could not read the host's boot ID or uptime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<ListVersion>,
    /// The runtimes that are installed but do not answer. Their containers may be missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<Runtime>,
    /// How many containers are not in the list because of its limits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub left_out: usize,
    /// Whether Docker assigns all addresses of the network `weft`, instead of only the first half.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_wide_range: bool,
    /// The Compose services, such as `db.shop`, that a container on this host belongs to or depends on,
    /// whether or not they are running. Within the project, the short name `db` always refers to the service,
    /// never to another container.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<Name>,
    /// The names of the containers that exist but are not running.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped: BTreeSet<Name>,
    /// For each Compose service, the number of containers that have exited and wait for their runtime to
    /// restart them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub restarting: BTreeMap<Name, u32>,
    /// The PID of each container's init process, by container ID. The PIDs are not published in the store.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pids: BTreeMap<Text, u32>,
    /// The summary of the containers' listings, if the host shares labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery: Option<Box<Summary>>,
    /// The runtimes that have listed their services and containers. A runtime that has not started yet is
    /// neither here nor in `unreachable`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub answered: BTreeSet<Runtime>,
    /// Whether a container in any state has the [`INTERNAL`] label. It may start, and send packets, before it
    /// is listed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_internal: bool,
    /// Whether a container in any state has the [`ALLOW`] label. It may start, and accept connections, before
    /// it is listed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_protected: bool,
    /// Whether a container in any state has the [`OWN_DNS`] label.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_own_dns: bool,
    /// The state of the routes and certificates, if this is an entry host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Box<Report>>,
    /// The state of the projects' scheduled backups.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backups: Statuses,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent fields of a stored record")]
pub struct Container {
    /// The ID as the runtime displays it. Docker and podman use 12 digits.
    pub id: Text,
    pub runtime: Runtime,
    /// The name as the runtime displays it, which need not be a valid [`Name`]. Some runtimes pass no name to
    /// a CNI plugin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Text>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<Compose>,
    #[serde(flatten)]
    pub condition: Condition,
    /// Whether a proxy may still send requests for the previous owner of the container's address. Network
    /// isolation then admits only the container's own project.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_reused_address: bool,
    /// Whether the container is meant to run only once, so that its names need not be remembered after it
    /// exits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_temporary: bool,
    /// Whether the runtime has restarted the container because of its restart policy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_crashed: bool,
    /// Whether the container has [crashed repeatedly](crashes), and has not run for long since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_crashing: bool,
    /// Whether the container can write to a volume that exists only on its host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_local_data: bool,
    /// Whether the container has mounted [`RESOLV_CONF`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub asks_overlayd: bool,
    /// The value of the container's [`ALLOW`] label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Label>,
    /// The value of the container's [`NETWORKS`] label, which [`allow::networks`] interprets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_of: Option<Label>,
    /// Whether the container has the [`INTERNAL`] label.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_internal: bool,
    /// The key of a label that looks like a misspelling of [`ALLOW`], if the container lacks that label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misspelt_label: Option<Text>,
    /// The key of a label that begins with `weft.`, but has no meaning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_label: Option<Text>,
    /// Whether the container has mounted the discovery API's socket or its directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uses_discovery: bool,
    /// The keys of the labels that the container tests in a Traefik constraint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraint_keys: Vec<Label>,
    /// Whether the container has the label `traefik.enable=true`, even if that label is not shared.
    #[serde(default, skip_serializing_if = "is_default")]
    pub enables_traefik: bool,
    /// The ID or name of the container whose network namespace this container shares, as in a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_of: Option<Text>,
    /// Additional names that the runtime's embedded DNS server knows for the container.
    #[serde(flatten)]
    pub local: LocalNames,
    /// The container's networks, including those outside the overlay. The list is empty if the container
    /// shares another container's network namespace.
    #[serde(default)]
    pub networks: Vec<Network>,
    /// The ports that the runtime publishes for the container on all of its host's addresses. Of a large
    /// range, only the first ports are included.
    #[serde(default, with = "port_set", skip_serializing_if = "BTreeSet::is_empty")]
    pub host_ports: BTreeSet<Port>,
    /// The entries in the discovery API for this container, and for those that share its network namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listings: Vec<Arc<Listing>>,
}

/// Names that are valid only on the container's host. overlayd resolves them for containers that bypass their
/// runtime's DNS server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LocalNames {
    /// The container's hostname, unless it equals the ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<Name>,
    /// The container's links, as pairs of an alias and the target container's name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub links: BTreeSet<(Name, Name)>,
    /// The container's own names to which its health check may connect.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checked_names: BTreeMap<Name, health_check::OwnName>,
    /// The servers in the container's `dns` setting, if it has the [`OWN_DNS`] label.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_servers: Vec<IpAddr>,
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

/// A container's Compose project, service and replica number, from its labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Compose {
    pub project: Text,
    pub service: Text,
    /// The replica number, starting at 1 on each host. It is `None` for a `compose run` container, which is
    /// not part of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<u32>,
}

/// The outcome of the container's own health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Starting,
    Healthy,
    /// Also used for paused containers.
    Unhealthy,
    #[default]
    #[serde(other)]
    Unchecked,
}

/// A container's attachment to one network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Network {
    pub name: Text,
    /// The container's addresses. The list is empty for the `host` and `none` networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The user-defined aliases. Those that runtimes add themselves (the container's name and ID, and the
    /// Compose service) are excluded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<Name>,
}

/// Whether a name belongs to one container or to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NameKind {
    /// The container's name, or its replica name. It resolves whatever the container's health, so that the
    /// members of a database can find each other before they are ready.
    Own,
    /// A service or an alias. It resolves to the containers that are ready ([`Health::is_ready`]).
    Shared,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidList {
    #[error("it has more than {0} {1}")]
    TooMany(usize, &'static str),
    /// The JSON is invalid. serde's message is omitted, because it may quote the input.
    #[error("it is not a valid container list (line {line}, column {column})")]
    Malformed { line: usize, column: usize },
}

impl List {
    /// Creates a list that is truncated to the limits and sorted, so that the runtime's order does not
    /// matter.
    pub fn new(mut containers: Vec<Container>, unreachable: Vec<Runtime>) -> Self {
        let total = containers.len();
        containers.iter_mut().for_each(Container::truncate_to_limits);

        // A container that is left out is not isolated, so those with a label get their places first.
        containers.sort();
        containers.sort_by_key(|container| container.allow.is_none() && !container.is_internal);
        containers.truncate(MAX_CONTAINERS);

        // Leave room for the other fields.
        let mut remaining_bytes = MAX_LIST_BYTES - 1024;
        containers.retain(|container| {
            let size = serde_json::to_vec(container).map_or(usize::MAX, |text| text.len() + 1);
            if size > remaining_bytes {
                return false;
            }
            remaining_bytes -= size;
            true
        });

        containers.sort();
        Self { left_out: total - containers.len(), containers, unreachable, ..Self::default() }
    }

    /// Sets the services, up to the list's limits.
    #[must_use]
    pub fn with_services(mut self, services: impl IntoIterator<Item = Name>) -> Self {
        self.services = services.into_iter().take(MAX_SERVICES).collect();
        if self.to_json().len() > MAX_LIST_BYTES {
            self.services.clear();
        }
        self
    }

    /// Sets the names of stopped containers, up to the list's limits. Auto-generated names are dropped first.
    #[must_use]
    pub fn with_stopped(mut self, names: impl IntoIterator<Item = Name>) -> Self {
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|name| looks_generated(name.as_str()));
        self.stopped = names.into_iter().take(MAX_CONTAINERS).collect();
        if self.to_json().len() > MAX_LIST_BYTES {
            self.stopped.clear();
        }
        self
    }

    /// Counts the restarting containers, given the service of each, up to the list's limits.
    #[must_use]
    pub fn with_restarting(mut self, services: impl IntoIterator<Item = Name>) -> Self {
        for service in services.into_iter().take(MAX_SERVICES) {
            *self.restarting.entry(service).or_default() += 1;
        }
        if !self.restarting.is_empty() && self.to_json().len() > MAX_LIST_BYTES {
            self.restarting.clear();
        }
        self
    }

    /// Sets the PIDs, if they fit into the list.
    #[must_use]
    pub fn with_pids(mut self, pids: impl IntoIterator<Item = (Text, u32)>) -> Self {
        self.pids = pids.into_iter().collect();
        if self.to_json().len() > MAX_LIST_BYTES {
            self.pids.clear();
        }
        self
    }

    /// Parses the output of [`List::to_json`].
    ///
    /// # Errors
    /// Fails if the JSON is not a valid list or exceeds a limit.
    pub fn parse(json: &[u8]) -> Result<Self, InvalidList> {
        at_most(json.len(), MAX_FILE_BYTES, "bytes")?;
        let list: Self = serde_json::from_slice(json)
            .map_err(|error| InvalidList::Malformed { line: error.line(), column: error.column() })?;

        at_most(list.containers.len(), MAX_CONTAINERS, "containers")?;
        at_most(list.services.len(), MAX_SERVICES, "services")?;
        at_most(list.stopped.len(), MAX_CONTAINERS, "stopped containers")?;
        list.containers.iter().try_for_each(Container::check_limits)?;
        Ok(list)
    }

    /// Returns an `(owner, guest)` pair for each guest, which is a container that has joined the network
    /// namespace of another container.
    pub fn guests(&self) -> Vec<(&Container, &Container)> {
        /// The maximum length of a chain of references. A guest may refer to another guest.
        const MAX_DEPTH: usize = 8;

        let guests: Vec<_> =
            self.containers.iter().filter(|container| container.network_of.is_some()).collect();
        if guests.is_empty() {
            return Vec::new();
        }

        let mut by_name = BTreeMap::new();
        for container in &self.containers {
            for name in container.name.iter().chain([&container.id]) {
                by_name.insert((container.runtime, name), container);
            }
        }

        let mut pairs = Vec::new();
        for guest in guests {
            let chain = std::iter::successors(Some(guest), |container| {
                by_name.get(&(container.runtime, container.network_of.as_ref()?)).copied()
            });
            if let Some(owner) = chain.take(MAX_DEPTH).find(|container| container.network_of.is_none()) {
                pairs.push((owner, guest));
            }
        }
        pairs
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a container list is always serializable as JSON")
    }
}

impl Container {
    /// Creates a container with default values for all other fields.
    pub fn new(id: Text, runtime: Runtime, name: Option<Text>, networks: Vec<Network>) -> Self {
        Self {
            id,
            runtime,
            name,
            compose: None,
            condition: Condition::default(),
            has_reused_address: false,
            is_temporary: false,
            has_crashed: false,
            keeps_crashing: false,
            has_local_data: false,
            asks_overlayd: false,
            allow: None,
            member_of: None,
            is_internal: false,
            misspelt_label: None,
            unknown_label: None,
            uses_discovery: false,
            constraint_keys: Vec::new(),
            enables_traefik: false,
            network_of: None,
            local: LocalNames::default(),
            networks,
            host_ports: BTreeSet::new(),
            listings: Vec::new(),
        }
    }

    pub fn withdraw(&mut self) {
        self.condition.is_withdrawn = true;
    }

    /// Returns a copy with only the addresses that match `is_wanted`, and only the networks that have such an
    /// address. Returns `None` if no address matches.
    pub fn filter_addresses(&self, is_wanted: impl Fn(IpAddr) -> bool) -> Option<Self> {
        let mut filtered = self.clone();
        filtered.networks.retain_mut(|network| {
            network.addresses.retain(|address| is_wanted(*address));
            !network.addresses.is_empty()
        });
        if filtered.networks.is_empty() { None } else { Some(filtered) }
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.networks.iter().flat_map(|network| network.addresses.iter().copied())
    }

    /// Returns the name that interchangeable containers share: that of the Compose service, or else the
    /// container's own.
    pub fn application(&self) -> Option<Name> {
        self.service_name().or_else(|| self.own_name())
    }

    /// The name for a reverse lookup: the container's, or else its ID.
    pub fn own_name(&self) -> Option<Name> {
        self.name.iter().chain([&self.id]).find_map(|text| text.as_str().parse().ok())
    }

    /// Returns the name of the Compose service of which the container is a replica, such as `db.shop`.
    pub fn service_name(&self) -> Option<Name> {
        self.compose.as_ref()?.service_name()
    }

    /// Returns the unqualified Compose service name, such as `db`. Docker and podman resolve it for clients
    /// of any project.
    pub fn unqualified_service(&self) -> Option<Name> {
        self.compose.as_ref().filter(|compose| compose.replica.is_some())?.service.as_str().parse().ok()
    }

    /// Returns all of the container's names in the zone: its own (`shop-db-1`, `1.db.shop`) and the shared
    /// ones (`db.shop` and its aliases).
    pub fn names(&self) -> BTreeMap<Name, NameKind> {
        let aliases = self.networks.iter().flat_map(|network| network.aliases.iter().cloned());
        let shared = aliases.chain(self.service_name());
        let own = self.own_name().into_iter().chain(self.compose.as_ref().and_then(Compose::replica_name));

        // The own names come last, so that a name of both kinds counts as the container's own.
        shared.map(|name| (name, NameKind::Shared)).chain(own.map(|name| (name, NameKind::Own))).collect()
    }

    /// Returns [`Self::names`] plus the container's ID. The ID is the default hostname, which some
    /// applications advertise to their peers.
    pub fn names_and_id(&self) -> BTreeMap<Name, NameKind> {
        let mut names = self.names();
        if let Ok(id) = self.id.as_str().parse() {
            names.insert(id, NameKind::Own);
        }
        names
    }

    /// # Errors
    /// Fails if the container has too many links, networks, addresses or aliases.
    pub fn check_limits(&self) -> Result<(), InvalidList> {
        at_most(self.local.links.len(), MAX_LINKS, "links for a container")?;
        at_most(self.networks.len(), MAX_NETWORKS, "networks for a container")?;
        self.networks.iter().try_for_each(|network| {
            at_most(network.addresses.len(), MAX_ADDRESSES, "addresses for a container in a network")?;
            at_most(network.aliases.len(), MAX_ALIASES, "aliases for a container in a network")
        })
    }

    fn truncate_to_limits(&mut self) {
        while self.local.links.len() > MAX_LINKS {
            self.local.links.pop_last();
        }

        self.networks.sort();
        self.networks.truncate(MAX_NETWORKS);
        for network in &mut self.networks {
            network.addresses.truncate(MAX_ADDRESSES);
            network.aliases.sort();
            network.aliases.dedup();
            network.aliases.truncate(MAX_ALIASES);
        }
    }
}

impl Compose {
    /// Returns the project's domain, such as `shop`, in which the project's containers look up short names
    /// such as `db`.
    pub fn project_name(&self) -> Option<Name> {
        self.project.as_str().parse().ok()
    }

    /// Returns the name that all replicas on all hosts share, such as `db.shop`.
    pub fn service_name(&self) -> Option<Name> {
        // A `compose run` container has no replica number, and is not part of the service.
        self.replica?;
        format!("{}.{}", self.service, self.project).parse().ok()
    }

    /// Returns the name of this replica, such as `1.db.shop`.
    pub fn replica_name(&self) -> Option<Name> {
        format!("{}.{}.{}", self.replica?, self.service, self.project).parse().ok()
    }
}

impl Health {
    /// Returns whether shared names resolve to a container in this state.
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

/// Returns whether `name` looks auto-generated, like `boring_wozniak`. This is a heuristic, because runtimes
/// do not report whether they generated a name.
fn looks_generated(name: &str) -> bool {
    let is_word = |word: &str| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_lowercase());
    name.split_once('_').is_some_and(|(first, second)| is_word(first) && is_word(second) && second.len() > 2)
}

fn at_most(count: usize, max: usize, what: &'static str) -> Result<(), InvalidList> {
    if count > max { Err(InvalidList::TooMany(max, what)) } else { Ok(()) }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
