//! The names of all hosts' containers. No I/O.
//!
//! This host's containers come from its own list, so they have names while the store is away. The others come from the store's records,
//! and count only with addresses in their host's subnets, and only while that host is a peer.

mod lookup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::containers::{Compose, Container, List, Name, NameKind, Text};
use super::known::{self, HostServices, Known};
use super::private::{NetworkId, PrivateNames};
use super::records::{self, Change, Records};
use crate::types::Subnet;
use crate::wire::lease::LeaseName;

/// Top-level domains that a Compose project of the same name does not hide: `github` in the project `com` would be `github.com` for all.
const PUBLIC_DOMAINS: [&str; 6] = ["com", "edu", "gov", "io", "net", "org"];

#[derive(Debug, Default)]
pub struct Table {
    /// This host's subnets.
    own: Vec<Subnet>,
    /// This host's containers by their IDs, also those outside the overlay.
    clients: BTreeMap<Text, LocalClient>,
    /// Their IDs by their addresses.
    ids: BTreeMap<IpAddr, Text>,
    local: Index,
    private: PrivateNames,
    /// The names of their networks, in lower case.
    networks: BTreeSet<String>,
    /// The addresses in the overlay of those that were given a host name.
    hostnames: BTreeMap<Name, Vec<IpAddr>>,
    /// The Compose services that this host knows of, whether they run or not.
    local_services: BTreeSet<Name>,
    /// All that the store has, this host's too.
    records: Records,
    remote: Index,
    /// Those of all hosts' records, each with how many have it.
    remote_services: BTreeMap<Name, usize>,
    known: Known,
    peers: BTreeSet<Subnet>,
    /// Whether the other hosts' records have been read.
    is_complete: bool,
    /// Counts the changes of records and peers.
    version: u64,
}

/// A container of this host, as far as it decides what a name means.
#[derive(Debug)]
struct LocalClient {
    compose: Option<Compose>,
    asks_overlayd: bool,
    links: BTreeSet<(Name, Name)>,
    /// Its networks in the overlay.
    joined: BTreeSet<NetworkId>,
    /// Its networks outside the overlay.
    private: BTreeSet<NetworkId>,
}

/// The addresses of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Sorted. A service that is down has none.
    pub addresses: Vec<IpAddr>,
    /// Whether it is a name such as `db.shop`, or one that the runtime would have answered, which hides a name of the outside.
    pub is_service: bool,
}

impl LocalClient {
    fn project(&self) -> Option<&Text> {
        self.compose.as_ref().map(|compose| &compose.project)
    }
}

#[derive(Debug, Default)]
struct Index {
    names: BTreeMap<Name, Vec<Target>>,
    /// With the container's name, and its ID.
    reverse: BTreeMap<IpAddr, Vec<(Target, [Name; 2])>>,
    /// By the project, and the host name that a container of it was given.
    hostnames: BTreeMap<(Text, Name), Vec<Target>>,
}

/// One address of one name.
#[derive(Debug, Clone)]
struct Target {
    /// The key of its container's record.
    key: Arc<str>,
    address: IpAddr,
    /// Its host's subnet with that address.
    subnet: Subnet,
    /// Whether its container is ready, or the name is that container's own.
    is_ready: bool,
    is_service: bool,
}

impl Index {
    /// Adds the addresses that the container has in `subnets`.
    fn add(&mut self, key: &str, container: &Container, subnets: &[Subnet]) {
        let subnet_of = |address| subnets.iter().copied().find(|subnet| subnet.contains(address));
        let Some(container) = container.within(|address| subnet_of(address).is_some()) else { return };
        let (key, names): (Arc<str>, _) = (key.into(), container.names_and_id());
        let is_public =
            |project: Name| project.labels().next_back().is_some_and(|it| PUBLIC_DOMAINS.contains(&it));
        let compose =
            container.compose.as_ref().filter(|compose| !compose.project_name().is_some_and(is_public));
        let services = [compose.and_then(Compose::service_name), compose.and_then(Compose::replica_name)];
        for (address, subnet) in container.addresses().filter_map(|it| Some((it, subnet_of(it)?))) {
            let target = Target { key: Arc::clone(&key), address, subnet, is_ready: true, is_service: false };
            for (name, kind) in &names {
                let is_ready = *kind == NameKind::Own || container.health.is_ready();
                let is_service = services.iter().flatten().any(|service| service == name);
                let targets = self.names.entry(name.clone()).or_insert_with(|| Vec::with_capacity(1));
                targets.push(Target { is_ready, is_service, ..target.clone() });
            }
            if let Some(hostname) = hostname_in_project(&container) {
                self.hostnames.entry(hostname).or_default().push(target.clone());
            }
            if let Some(name) = container.own_name() {
                let id = container.id.as_str().parse().unwrap_or_else(|_| name.clone());
                self.reverse
                    .entry(address)
                    .or_insert_with(|| Vec::with_capacity(1))
                    .push((target, [name, id]));
            }
        }
    }

    fn remove(&mut self, key: &str, container: &Container) {
        fn retain<K: Ord, V>(map: &mut BTreeMap<K, Vec<V>>, at: &K, stays: impl Fn(&V) -> bool) {
            let Some(values) = map.get_mut(at) else { return };
            values.retain(stays);
            if values.is_empty() {
                map.remove(at);
            }
        }
        for name in container.names_and_id().keys() {
            retain(&mut self.names, name, |target| *target.key != *key);
        }
        if let Some(hostname) = hostname_in_project(container) {
            retain(&mut self.hostnames, &hostname, |target| *target.key != *key);
        }
        for address in container.addresses() {
            retain(&mut self.reverse, &address, |(target, _)| *target.key != *key);
        }
    }
}

impl Table {
    /// Replaces this host's subnets and containers.
    pub fn set_local(&mut self, subnets: &[Subnet], containers: &[Container]) {
        (self.own, self.local, self.private) = (subnets.to_vec(), Index::default(), PrivateNames::default());
        self.clients.clear();
        self.ids.clear();
        self.hostnames.clear();
        let networks =
            containers.iter().flat_map(|container| &container.networks).filter(|it| !it.addresses.is_empty());
        self.networks = networks.map(|network| network.name.as_str().to_ascii_lowercase()).collect();
        for container in containers {
            self.local.add(container.id.as_str(), container, subnets);
            let outside = container.within(|address| !self.is_own(address));
            let private = outside.map(|outside| self.private.add(&outside));
            let inside = container.within(|address| self.is_own(address));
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

    /// Replaces this host's services.
    pub fn set_services(&mut self, services: BTreeSet<Name>) {
        self.local_services = services;
    }

    /// Takes only the services from the records of before a reboot. Their addresses may be other containers' by now.
    pub(super) fn recall_services(&mut self, records: &Records) {
        for (key, value) in records.iter().filter(|(key, _)| known::is_key(key)) {
            self.apply((key.clone(), Some(value.clone())));
        }
    }

    /// How this host's record of its services has to change, if at all, and the value that it has now.
    pub(super) fn change_of_services(
        &self,
        lease: &LeaseName,
        hostname: &str,
        list: &List,
    ) -> Option<(Change, Option<String>)> {
        let key = known::key(lease);
        let stored = self.records.get(&key).cloned();
        let mut host = stored.as_ref().and_then(|it| HostServices::parse(&key, it)).unwrap_or_default();
        host.hostname = Some(Text::lossy(hostname));
        let wanted = host.next(list, |address| self.is_own(address), &self.known).value();
        (self.is_complete && wanted != stored).then_some(((key, wanted), stored))
    }

    /// Sets the subnets of the hosts that this one sends packets to.
    pub fn set_peers(&mut self, peers: BTreeSet<Subnet>) {
        self.version += u64::from(self.peers != peers);
        self.peers = peers;
    }

    /// Replaces all records.
    pub fn set_records(&mut self, records: &Records) {
        for change in records::changes(&self.records, records) {
            self.apply(change);
        }
        self.version += u64::from(!self.is_complete);
        self.is_complete = true;
    }

    pub fn apply(&mut self, (key, value): Change) {
        self.version += 1;
        let old = self.records.remove(&key);
        for service in old.iter().flat_map(|old| records::services(&key, old)) {
            if let Some(count @ 2..) = self.remote_services.remove(&service) {
                self.remote_services.insert(service, count - 1);
            }
        }
        for (value, is_added) in [(&old, false), (&value, true)] {
            if let Some(host) = value.as_ref().and_then(|value| HostServices::parse(&key, value)) {
                self.known.count(&host, is_added);
            }
        }
        if let Some((_, old)) = old.and_then(|old| records::container(&key, &old)) {
            self.remote.remove(&key, &old);
        }
        let Some(value) = value else { return };
        if let Some((lease, container)) = records::container(&key, &value) {
            self.remote.add(&key, &container, &subnets(&lease));
        }
        for service in records::services(&key, &value) {
            *self.remote_services.entry(service).or_default() += 1;
        }
        self.records.insert(key, value);
    }

    pub fn records(&self) -> &Records {
        &self.records
    }

    pub fn peers(&self) -> &BTreeSet<Subnet> {
        &self.peers
    }

    /// Whether a name that is not here is known to be nowhere.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Grows whenever records or peers change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether this is an address of this host's subnets.
    pub fn is_own(&self, address: IpAddr) -> bool {
        self.own.iter().any(|subnet| subnet.contains(address))
    }

    /// A name of the container with this address that leads to no other: its ID, if others have its name too.
    pub fn name_of(&self, address: IpAddr) -> Option<&Name> {
        let local = self.local.reverse.get(&address).into_iter().flatten();
        let remote = self.remote.reverse.get(&address).into_iter().flatten();
        let all = local.chain(remote.filter(|(target, _)| self.is_peer(target)));
        let (own, [name, id]) = all.min_by_key(|(_, names)| names)?;
        Some(if self.targets(name.as_str()).all(|target| target.key == own.key) { name } else { id })
    }

    fn targets(&self, name: &str) -> impl Iterator<Item = &Target> + use<'_> {
        let local = self.local.names.get(name).into_iter().flatten();
        local.chain(self.remote.names.get(name).into_iter().flatten().filter(|target| self.is_peer(target)))
    }

    /// What a name means to all.
    fn find(&self, name: &str) -> Option<Found> {
        let mut targets: Vec<&Target> = self.targets(name).collect();
        // Without any address a client such as nginx would exit, instead of trying again.
        if targets.iter().any(|target| target.is_ready) {
            targets.retain(|target| target.is_ready);
        }
        let is_service = targets.iter().any(|target| target.is_service);
        if !is_service && self.known.has(name) && !PUBLIC_DOMAINS.contains(&known::project_of(name)) {
            return Some(Found::DOWN);
        }
        let mut addresses: Vec<IpAddr> = targets.iter().map(|target| target.address).collect();
        addresses.sort_unstable();
        addresses.dedup();
        (!addresses.is_empty()).then_some(Found { addresses, is_service })
    }

    fn is_peer(&self, target: &Target) -> bool {
        self.peers.contains(&target.subnet) && !self.is_own(target.address)
    }
}

fn hostname_in_project(container: &Container) -> Option<(Text, Name)> {
    Some((container.compose.as_ref()?.project.clone(), container.local.hostname.clone()?))
}

fn subnets(lease: &LeaseName) -> Vec<Subnet> {
    std::iter::once(lease.subnet).chain(lease.ipv6()).collect()
}
