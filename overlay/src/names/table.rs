//! The names of all hosts' containers. No I/O.
//!
//! This host's containers come from its own list, so they have names while the store is away. The others come from the store's records,
//! and count only with addresses in their host's subnets, and only while that host is a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use super::below;
use super::private::{NetworkId, PrivateNames};
use super::records::{self, Change, Records};
use crate::containers::{Compose, Container, Name, NameKind, Text};
use crate::types::Subnet;
use crate::wire::lease::LeaseName;

/// Top-level domains that a Compose project of the same name does not hide: `github` in the project `com` would be `github.com` for all.
const PUBLIC_DOMAINS: [&str; 6] = ["com", "edu", "gov", "io", "net", "org"];

/// How many services that are gone are remembered for one container.
const MOST_FORMER_SERVICES: usize = 256;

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
    /// The addresses in the overlay of those that were given a host name.
    hostnames: BTreeMap<Name, Vec<IpAddr>>,
    /// The Compose services that this host knows of, whether they run or not.
    local_services: BTreeSet<Name>,
    /// All that the store has, this host's too.
    records: Records,
    remote: Index,
    /// Those of all hosts' records, each with how many have it.
    remote_services: BTreeMap<Name, usize>,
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
    /// The services of its project that have lost a container while it ran.
    former_services: BTreeSet<Name>,
}

/// The addresses of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Sorted, and at least one.
    pub addresses: Vec<IpAddr>,
    /// Whether it is a name such as `db.shop`, or one that the runtime would have answered, which hides a name of the outside.
    pub is_service: bool,
}

impl LocalClient {
    fn project(&self) -> Option<&Text> {
        self.compose.as_ref().map(|compose| &compose.project)
    }
}

impl Found {
    /// For a name that hides one of the outside; `None` without addresses.
    fn hiding(addresses: impl IntoIterator<Item = IpAddr>) -> Option<Self> {
        let addresses = Vec::from_iter(BTreeSet::from_iter(addresses));
        (!addresses.is_empty()).then_some(Self { addresses, is_service: true })
    }
}

#[derive(Debug, Default)]
struct Index {
    names: BTreeMap<Name, Vec<Target>>,
    reverse: BTreeMap<IpAddr, Vec<(Target, Name)>>,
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
            if let Some(name) = container.own_name() {
                self.reverse.entry(address).or_insert_with(|| Vec::with_capacity(1)).push((target, name));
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
        for address in container.addresses() {
            retain(&mut self.reverse, &address, |(target, _)| *target.key != *key);
        }
    }
}

impl Table {
    /// Replaces this host's subnets and containers.
    pub fn set_local(&mut self, subnets: &[Subnet], containers: &[Container]) {
        (self.own, self.local, self.private) = (subnets.to_vec(), Index::default(), PrivateNames::default());
        let mut before = std::mem::take(&mut self.clients);
        self.ids.clear();
        self.hostnames.clear();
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
                former_services: before
                    .remove(&container.id)
                    .map(|it| it.former_services)
                    .unwrap_or_default(),
            };
            self.clients.insert(container.id.clone(), client);
            self.ids.extend(container.addresses().map(|address| (address, container.id.clone())));
        }
        for gone in before.into_values().filter_map(|client| client.compose) {
            self.remember(&gone);
        }
    }

    /// Replaces this host's services.
    pub fn set_services(&mut self, services: BTreeSet<Name>) {
        self.local_services = services;
    }

    /// Notes for the containers of its project that there was such a service.
    fn remember(&mut self, gone: &Compose) {
        let Some(service) = gone.service_name() else { return };
        for client in self.clients.values_mut() {
            let is_in_project = client.project() == Some(&gone.project);
            if is_in_project && client.former_services.len() < MOST_FORMER_SERVICES {
                client.former_services.insert(service.clone());
            }
        }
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
        if let Some((_, old)) = old.and_then(|old| records::container(&key, &old)) {
            self.remote.remove(&key, &old);
            if let Some(compose) = &old.compose {
                self.remember(compose);
            }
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

    /// Whether this is the host, or a container with an address in the overlay.
    fn is_in_overlay(&self, client: IpAddr) -> bool {
        self.is_own(client) || self.client(client).is_some_and(|client| !client.joined.is_empty())
    }

    fn client(&self, address: IpAddr) -> Option<&LocalClient> {
        self.clients.get(self.ids.get(&address)?)
    }

    /// What `name` means to whoever has the address `client`: a service of its own Compose project, or else what it means to all. While
    /// that service does not run it means nothing, lest the client log in to another application's database.
    pub fn lookup(&self, name: &str, client: IpAddr) -> Option<Found> {
        let client = self.client(client);
        let Some(project) = client.and_then(|client| client.compose.as_ref()?.project_name()) else {
            return self.find(name);
        };
        let service = format!("{name}.{project}");
        let is_service = self.local_services.contains(service.as_str())
            || self.remote_services.contains_key(service.as_str())
            || client.is_some_and(|client| client.former_services.contains(service.as_str()));
        let in_project = self.find(&service).filter(|found| found.is_service || !name.contains('.'));
        if in_project.is_some() || is_service { in_project } else { self.find(name) }
    }

    /// What `name` means without the zone. A container that asks overlayd alone also gets what its runtime would have answered: its links,
    /// and `NAME.NETWORK`.
    pub fn lookup_short(&self, name: &str, client: IpAddr) -> Option<Found> {
        let Some(own) = self.client(client).filter(|own| own.asks_overlayd) else {
            return self.lookup_near(name, client);
        };
        let linked = own.links.iter().filter(|(alias, _)| alias.as_str() == name);
        let linked = linked.filter_map(|(_, container)| self.lookup_near(container.as_str(), client));
        let before = |(_, network): &NetworkId| below(name, &network.as_str().to_ascii_lowercase());
        let in_network = || {
            let joined = own.joined.iter().filter_map(|network| self.lookup(before(network)?, client));
            let private = own.private.iter().filter_map(|network| {
                Some(self.private.find(before(network)?, &BTreeSet::from([network.clone()])))
            });
            Found::hiding(joined.flat_map(|found| found.addresses).chain(private.flatten()))
        };
        Found::hiding(linked.flat_map(|found| found.addresses))
            .or_else(|| self.lookup_near(name, client))
            .or_else(in_network)
    }

    /// After the project's services, a neighbour in a private network and the host names of the project come before the strangers in the
    /// overlay.
    fn lookup_near(&self, name: &str, client: IpAddr) -> Option<Found> {
        // dockerd sends us the queries of all its networks. Those that have not joined the overlay keep their own meaning of `db`.
        let is_in_overlay = self.is_in_overlay(client);
        let found = self.lookup(name, client).filter(|_| is_in_overlay);
        if found.as_ref().is_some_and(|found| found.is_service) {
            return found;
        }
        let Some(own) = self.client(client).filter(|own| is_in_overlay || own.asks_overlayd) else {
            return found;
        };
        let named = self.hostnames.get(name).into_iter().flatten().copied().filter(|address| {
            own.asks_overlayd
                && self.are_neighbours(client, *address)
                && self.client(*address).is_some_and(|other| other.project() == own.project())
        });
        Found::hiding(self.private.find(name, &own.private)).or_else(|| Found::hiding(named)).or(found)
    }

    /// Whether two containers of this host are in one network of the overlay.
    pub fn are_neighbours(&self, one: IpAddr, other: IpAddr) -> bool {
        self.client(one)
            .zip(self.client(other))
            .is_some_and(|(one, other)| !one.joined.is_disjoint(&other.joined))
    }

    /// Whether this is neither the host nor a container in its list.
    pub fn is_unknown(&self, client: IpAddr) -> bool {
        let is_host = self.own.iter().any(|subnet| [subnet.base(), subnet.first_host()].contains(&client));
        !is_host && !self.ids.contains_key(&client)
    }

    /// Whether `client` may be a container that has only just started, and its place in the list decides what `name` means: by its project,
    /// or by an address in the overlay beside the one that it asks from.
    pub fn depends_on_unknown_client(&self, name: &str, client: IpAddr) -> bool {
        if !self.is_unknown(client) {
            return false;
        }
        if !self.is_own(client) && self.find(name).is_some() || self.private.has(name) {
            return true;
        }
        // The slash follows the dot.
        let (from, to) = (format!("{name}."), format!("{name}/"));
        let range = (Bound::Included(from.as_str()), Bound::Excluded(to.as_str()));
        let longer =
            [&self.local, &self.remote].into_iter().flat_map(|index| index.names.range::<str, _>(range));
        longer.flat_map(|(_, targets)| targets).any(|target| target.is_service)
            || self.local_services.range::<str, _>(range).next().is_some()
            || self.remote_services.range::<str, _>(range).next().is_some()
    }

    /// The name of the container with this address.
    pub fn name_of(&self, address: IpAddr) -> Option<&Name> {
        let local = self.local.reverse.get(&address).into_iter().flatten();
        let remote = self.remote.reverse.get(&address).into_iter().flatten();
        local.chain(remote.filter(|(target, _)| self.is_peer(target))).map(|(_, name)| name).min()
    }

    fn find(&self, name: &str) -> Option<Found> {
        let local = self.local.names.get(name).into_iter().flatten();
        let remote = self.remote.names.get(name).into_iter().flatten().filter(|target| self.is_peer(target));
        let mut targets: Vec<&Target> = local.chain(remote).collect();
        // Without any address a client such as nginx would exit, instead of trying again.
        if targets.iter().any(|target| target.is_ready) {
            targets.retain(|target| target.is_ready);
        }
        let mut addresses: Vec<IpAddr> = targets.iter().map(|target| target.address).collect();
        addresses.sort_unstable();
        addresses.dedup();
        let is_service = targets.iter().any(|target| target.is_service);
        (!addresses.is_empty()).then_some(Found { addresses, is_service })
    }

    fn is_peer(&self, target: &Target) -> bool {
        self.peers.contains(&target.subnet) && !self.is_own(target.address)
    }
}

fn subnets(lease: &LeaseName) -> Vec<Subnet> {
    std::iter::once(lease.subnet).chain(lease.ipv6()).collect()
}
