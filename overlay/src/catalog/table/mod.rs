//! The in-memory table of the catalog: the names and addresses of the containers on all
//! hosts. This module performs no I/O.
//!
//! Local containers come from this host's container list, so they resolve even while the store is
//! unreachable. Remote containers come from the store's records. A remote address is accepted only if it lies
//! in its host's subnets, and only while that host is a peer.

mod backends;
mod digest;
mod hosts;
mod index;
mod instances;
mod liveness;
mod lookup;
mod scopes;
mod services;
mod stable;
mod upstreams;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::containers::{BootId, Compose, Container, List, Name, Runtime, Text};
use overlay_api::dns::counts::Counts;
use overlay_api::dns::drain::{self, Drain};
use overlay_api::dns::known::{self, HostServices, KnownNames};
use overlay_api::dns::records::{self, Change, Records};
use overlay_api::wire::dns::server_address;
use overlay_api::wire::lease::LeaseName;
use overlay_types::Subnet;

pub(crate) use self::backends::Backends;
pub(crate) use self::digest::Digest;
pub(crate) use self::hosts::{ListState, Versions};
pub(crate) use self::index::Claim;
use self::index::{Index, Target};
pub(crate) use self::instances::{Instance, Liveness};
pub(crate) use self::liveness::Verdict;
use self::lookup::{Precedence, Resolution};
pub(crate) use self::scopes::TASKS;
use self::services::ServiceRecords;
pub(crate) use self::services::{InstalledReplicas, Origin};
pub(crate) use self::upstreams::{Upstream, Upstreams};
use super::ExpectedLabels;
use super::private::{NetworkId, PrivateNames};

/// Top-level domains that a Compose project of the same name must not shadow. Otherwise the service `github`
/// in the project `com` would replace `github.com` for all clients.
const PUBLIC_DOMAINS: [&str; 6] = ["com", "edu", "gov", "io", "net", "org"];

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each flag is an independent fact")]
pub struct Table {
    /// This host's subnets.
    own_subnets: Vec<Subnet>,
    /// The local containers by ID, including those outside the overlay.
    clients: BTreeMap<Text, LocalClient>,
    /// The IDs of the local containers, by address.
    ids: BTreeMap<IpAddr, Text>,
    local: Index,
    private: PrivateNames,
    upstreams: Upstreams,
    pub(crate) expected: ExpectedLabels,
    /// Whether this host has Docker's `weft` network, which is for Compose projects.
    pub(crate) has_named_network: bool,
    /// The names of the local containers' networks, in lower case.
    networks: BTreeSet<String>,
    /// The overlay addresses of the local containers that have an explicit host name, by that name.
    hostnames: BTreeMap<Name, Vec<IpAddr>>,
    /// The Compose services that this host knows of, whether they run or not.
    local_services: BTreeSet<Name>,
    /// The names of the stopped local containers.
    stopped: BTreeSet<Name>,
    /// Whether it is known which containers this host has.
    has_list: bool,
    /// Whether the list of the local containers is lost, or lacks those of a runtime that does not answer.
    pub(crate) is_list_incomplete: bool,
    /// The local runtimes of which all running containers are known.
    complete_runtimes: BTreeSet<Runtime>,
    /// All DNS records in the store, including this host's.
    records: Records,
    /// Stale records: the last known containers of hosts that have no entry in `records` now.
    stale: Records,
    /// The index of the containers in `records` and `stale`.
    remote: Index,
    /// The results of the liveness checks of remote containers.
    verdicts: BTreeMap<Arc<Claim>, Verdict>,
    /// The hosts that have ever answered a liveness check, and whether each still responds.
    answering: BTreeMap<Subnet, bool>,
    own_boot: Option<BootId>,
    versions: Versions,
    /// The number of container records, by the name of their host's lease.
    container_counts: BTreeMap<String, usize>,
    /// The keys of the records whose addresses a liveness check has corrected, each with its host.
    relocated: BTreeMap<String, Subnet>,
    /// Whether this host's latest request to the store has failed.
    has_lost_store: bool,
    /// The Compose services that the hosts' records list.
    remote_services: Counts,
    drains: BTreeMap<Subnet, Drain>,
    /// The names that exist even while they have no address.
    known: KnownNames,
    services: ServiceRecords,
    peers: BTreeSet<Subnet>,
    /// Whether the other hosts' records have been read.
    is_complete: bool,
    /// Counts the changes of records and peers.
    version: u64,
    /// Counts how often all records have been replaced.
    reloads: u64,
}

/// The properties of a local container that affect how its queries are resolved.
#[derive(Debug)]
struct LocalClient {
    compose: Option<Compose>,
    /// Whether the container queries overlayd directly, bypassing its runtime's DNS server.
    asks_overlayd: bool,
    /// The container's links, as `(alias, target container)`.
    links: BTreeSet<(Name, Name)>,
    /// The container's networks in the overlay.
    joined: BTreeSet<NetworkId>,
    /// The container's networks outside the overlay.
    private: BTreeSet<NetworkId>,
}

impl LocalClient {
    fn project(&self) -> Option<&Text> {
        self.compose.as_ref().map(|compose| &compose.project)
    }
}

impl Table {
    /// Replaces this host's subnets and containers.
    pub fn set_local(&mut self, subnets: &[Subnet], containers: &[Container]) {
        self.own_subnets = subnets.to_vec();
        self.local = Index::default();
        self.private = PrivateNames::default();
        self.clients.clear();
        self.ids.clear();
        self.hostnames.clear();
        let networks = containers
            .iter()
            .flat_map(|container| &container.networks)
            .filter(|network| !network.addresses.is_empty());
        self.networks = networks.map(|network| network.name.as_str().to_ascii_lowercase()).collect();
        for container in containers {
            self.local.add(container.id.as_str(), container, subnets);
            let outside = container.filter_addresses(|address| !self.is_own(address));
            let private = outside.map(|outside| self.private.add(&outside));
            let inside = container.filter_addresses(|address| self.is_own(address));
            if let Some((inside, hostname)) = inside.as_ref().zip(container.local.hostname.clone()) {
                self.hostnames.entry(hostname).or_default().extend(inside.addresses());
            }
            let joined = inside.into_iter().flat_map(|inside| inside.networks);
            let client = LocalClient {
                joined: joined.map(|network| (container.runtime, network.name)).collect(),
                links: container.local.links.clone(),
                asks_overlayd: container.asks_overlayd,
                private: private.unwrap_or_default(),
                compose: container.compose.clone(),
            };
            self.clients.insert(container.id.clone(), client);
            self.ids.extend(container.addresses().map(|address| (address, container.id.clone())));
        }
    }

    /// Records the services and the stopped containers from this host's list. They exist even if nothing is
    /// running.
    pub fn set_existing_names(&mut self, list: &List) {
        self.local_services.clone_from(&list.services);
        self.stopped.clone_from(&list.stopped);
        self.has_list = true;
        self.own_boot = list.version.map(|version| version.boot);

        self.complete_runtimes.clear();
        if list.left_out == 0 && list.unreachable.is_empty() {
            self.complete_runtimes.extend(&list.answered);
        }
    }

    /// Loads records that were saved before a reboot. Container records are marked as stale, because their
    /// addresses may belong to other containers by now.
    pub(crate) fn restore_as_stale(&mut self, records: Records) {
        let (persistent, others): (Records, Records) =
            records.into_iter().partition(|(key, _)| records::is_persistent(key));
        for (key, value) in persistent {
            self.apply((key, Some(value)));
        }
        self.add_stale(others);
    }

    /// Returns the `cli drain` request for the host with these subnets.
    pub(crate) fn drain(&self, subnets: &[Subnet]) -> Option<Drain> {
        self.drains.get(subnets.first()?).cloned()
    }

    pub(crate) fn server_address(&self) -> Option<IpAddr> {
        self.own_subnets.first().copied().map(server_address)
    }

    /// Returns the change that this host's services record needs, if any, and the record's current value.
    pub(crate) fn change_of_services(
        &self,
        lease: &LeaseName,
        hostname: &str,
        list: &List,
    ) -> Option<(Change, Option<String>)> {
        let key = known::key(lease);
        let stored = self.records.get(&key).cloned();
        let mut host = stored.as_ref().and_then(|value| HostServices::parse(&key, value)).unwrap_or_default();
        host.hostname = Some(Text::lossy(hostname));
        let wanted = host.updated(list, |address| self.is_own(address), &self.known).value();
        (self.is_complete && wanted != stored).then_some(((key, wanted), stored))
    }

    /// Sets the subnets of the hosts that this one sends packets to.
    pub fn set_peers(&mut self, peers: BTreeSet<Subnet>) {
        self.version += u64::from(self.peers != peers);
        let has_left = |key: &&String| {
            let lease = key.split('/').next().and_then(LeaseName::parse);
            lease.is_none_or(|lease| !peers.contains(&lease.subnet))
        };
        let departed: Vec<String> = self.stale.keys().filter(has_left).cloned().collect();
        for key in departed {
            self.remove_stale(&key);
        }
        self.answering.retain(|host, _| peers.contains(host));
        self.versions.retain(|host, _| peers.contains(host));
        self.peers = peers;
    }

    /// Replaces all records.
    pub fn set_records(&mut self, records: &Records) {
        self.take_records(records.clone());
    }

    /// Replaces all records without copying them. Deletions come first, as in [`records::changes`].
    pub fn take_records(&mut self, records: Records) {
        let versions = self.versions.clone();
        self.relocated.clear();

        let deleted = self.records.keys().filter(|key| !records.contains_key(*key));
        self.apply_all(deleted.map(|key| (key.clone(), None)).collect());
        for (key, value) in records {
            if self.records.get(&key) != Some(&value) {
                self.apply((key, Some(value)));
            }
        }

        self.keep_newer_versions(versions);
        self.mark_as_complete();
        self.reloads += 1;
    }

    pub(crate) fn mark_as_complete(&mut self) {
        self.version += u64::from(!self.is_complete);
        self.is_complete = true;
    }

    /// Applies one put or deletion from the store, and updates the indexes.
    pub fn apply(&mut self, (key, value): Change) {
        self.version += 1;
        let old = self.records.remove(&key);
        self.relocated.remove(&key);
        self.track_list(&key, old.is_some(), value.as_deref());
        self.services.apply(&key, old.as_deref(), value.as_deref());
        for (value, is_added) in [(&old, false), (&value, true)] {
            let Some(value) = value else { continue };
            records::services(&key, value)
                .for_each(|service| self.remote_services.update(service.as_str(), is_added));
            if let Some(host) = HostServices::parse(&key, value) {
                self.known.update(&host, is_added);
            }
        }
        if let Some(host) = drain::host_of(&key) {
            self.drains.remove(&host.subnet);
            self.drains.extend(value.as_ref().map(|value| (host.subnet, Drain::parse(value))));
        }
        if let Some((_, old)) = old.and_then(|old| records::container(&key, &old)) {
            self.remote.remove(&key, &old);
        }
        let Some(value) = value else { return };
        // A new record replaces its stale copy, and a host's own record replaces all of that host's stale
        // records. The range ends at `0`, which follows `/` in ASCII.
        let candidates = self.stale.range(key.clone()..format!("{key}0")).map(|(key, _)| key);
        let is_replaced = |old: &&String| **old == key || old[key.len()..].starts_with('/');
        let replaced: Vec<String> = candidates.filter(is_replaced).cloned().collect();
        for key in replaced {
            self.remove_stale(&key);
        }
        if let Some((lease, container)) = records::container(&key, &value) {
            self.add_remote(&key, &container, &lease);
        }
        self.records.insert(key, value);
    }

    pub fn records(&self) -> &Records {
        &self.records
    }

    /// Returns whether a current or stale record has the label `weft.allow`.
    pub(crate) fn has_labelled_record(&self) -> bool {
        !self.remote.labelled.is_empty()
    }

    pub fn peers(&self) -> &BTreeSet<Subnet> {
        &self.peers
    }

    /// Returns whether the other hosts' records have been loaded, so that a missing name is known not to
    /// exist.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns a counter that increases whenever records or peers change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns a counter that increases whenever the records may have returned to an earlier state, as after
    /// a restore.
    pub(crate) fn reloads(&self) -> u64 {
        self.reloads
    }

    /// Returns whether the address is in one of this host's subnets.
    pub fn is_own(&self, address: IpAddr) -> bool {
        self.own_subnets.iter().any(|subnet| subnet.contains(address))
    }

    fn targets(&self, name: &str) -> impl Iterator<Item = &Target> + use<'_> {
        let local = self.local.names.get(name).into_iter().flatten();
        local.chain(self.remote.names.get(name).into_iter().flatten().filter(|target| self.is_peer(target)))
    }

    fn is_peer(&self, target: &Target) -> bool {
        self.peers.contains(&target.subnet) && !self.is_own(target.address)
    }
}

fn subnets(lease: &LeaseName) -> Vec<Subnet> {
    std::iter::once(lease.subnet).chain(lease.ipv6()).collect()
}
