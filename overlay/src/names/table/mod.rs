//! The names of all hosts' containers. No I/O.
//!
//! This host's containers come from its own list, so they have names while the store is away. The others come from the store's records,
//! and count only with addresses in their host's subnets, and only while that host is a peer.

mod alive;
mod index;
mod lookup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::containers::{Compose, Container, List, Name, Text};
use overlay_api::names::counts::Counts;
use overlay_api::names::drain::{self, Drain};
use overlay_api::names::known::{self, HostServices, Known};
use overlay_api::names::records::{self, Change, Records};
use overlay_api::wire::dns::server_address;
use overlay_api::wire::lease::LeaseName;
use overlay_types::Subnet;

pub(super) use self::alive::Verdict;
pub(super) use self::index::Claim;
use self::index::{Index, Target};
use super::private::{NetworkId, PrivateNames};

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
    /// The names of its containers that do not run.
    stopped: BTreeSet<Name>,
    /// Whether it is known which containers this host has.
    has_list: bool,
    /// All that the store has, this host's too.
    records: Records,
    /// The last records of containers whose hosts have none now.
    lapsed: Records,
    /// The containers of both.
    remote: Index,
    verdicts: BTreeMap<Arc<Claim>, Verdict>,
    /// The hosts that have ever answered a question about a container, each with whether it still does.
    answering: BTreeMap<Subnet, bool>,
    /// Those of all hosts' records.
    remote_services: Counts,
    drains: BTreeMap<Subnet, Drain>,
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
    /// Sorted. A name whose containers are down has none.
    pub addresses: Vec<IpAddr>,
    /// Whether it is a name such as `db.shop`, or one that the runtime would have answered, which hides a name of the outside.
    pub is_service: bool,
}

impl LocalClient {
    fn project(&self) -> Option<&Text> {
        self.compose.as_ref().map(|compose| &compose.project)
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

    /// Takes from this host's list what is there without running.
    pub fn set_present(&mut self, list: &List) {
        (self.local_services, self.stopped, self.has_list) =
            (list.services.clone(), list.stopped.clone(), true);
    }

    /// Takes the records of before a reboot. Their addresses may be other containers' by now, so they have lapsed.
    pub(super) fn recall(&mut self, records: Records) {
        let (lasting, others): (Records, Records) =
            records.into_iter().partition(|(key, _)| records::is_lasting(key));
        for (key, value) in lasting {
            self.apply((key, Some(value)));
        }
        self.add_lapsed(others);
    }

    /// What `cli drain` has asked of the host with these subnets.
    pub(super) fn drain(&self, subnets: &[Subnet]) -> Option<Drain> {
        self.drains.get(subnets.first()?).cloned()
    }

    pub(super) fn server_address(&self) -> Option<IpAddr> {
        self.own.first().copied().map(server_address)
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
        let has_left = |key: &&String| {
            let lease = key.split('/').next().and_then(LeaseName::parse);
            lease.is_none_or(|lease| !peers.contains(&lease.subnet))
        };
        let left: Vec<String> = self.lapsed.keys().filter(has_left).cloned().collect();
        for key in left {
            self.drop_lapsed(&key);
        }
        self.answering.retain(|host, _| peers.contains(host));
        self.peers = peers;
    }

    /// Replaces all records.
    pub fn set_records(&mut self, records: &Records) {
        self.take_records(records.clone());
    }

    /// The same without a copy of them. Deletions come first, as in [`records::changes`].
    pub fn take_records(&mut self, records: Records) {
        let deleted = self.records.keys().filter(|key| !records.contains_key(*key));
        self.apply_all(deleted.map(|key| (key.clone(), None)).collect());
        for (key, value) in records {
            if self.records.get(&key) != Some(&value) {
                self.apply((key, Some(value)));
            }
        }
        self.version += u64::from(!self.is_complete);
        self.is_complete = true;
    }

    pub fn apply(&mut self, (key, value): Change) {
        self.version += 1;
        let old = self.records.remove(&key);
        for (value, is_added) in [(&old, false), (&value, true)] {
            let Some(value) = value else { continue };
            records::services(&key, value).for_each(|it| self.remote_services.count(it.as_str(), is_added));
            if let Some(host) = HostServices::parse(&key, value) {
                self.known.count(&host, is_added);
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
        // The record itself, or all of a host that is back. `0` follows the slash.
        let near = self.lapsed.range(key.clone()..format!("{key}0")).map(|(key, _)| key);
        let is_replaced = |old: &&String| **old == key || old[key.len()..].starts_with('/');
        let replaced: Vec<String> = near.filter(is_replaced).cloned().collect();
        for key in replaced {
            self.drop_lapsed(&key);
        }
        if let Some((lease, container)) = records::container(&key, &value) {
            // This is later news than a denial.
            let its = self.verdicts.iter_mut().filter(|(claim, _)| claim.key == key);
            its.filter(|(_, it)| **it == Verdict::Denied).for_each(|(_, it)| *it = Verdict::Unknown);
            self.remote.add(&key, &container, &subnets(&lease));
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
        let all = local.chain(remote.filter(|(target, _)| self.is_peer(target) && self.is_usable(target)));
        let (own, [name, id]) = all.min_by_key(|(_, names)| names)?;
        Some(if self.targets(name.as_str()).all(|it| it.claim == own.claim || !self.is_present(it)) {
            name
        } else {
            id
        })
    }

    fn targets(&self, name: &str) -> impl Iterator<Item = &Target> + use<'_> {
        let local = self.local.names.get(name).into_iter().flatten();
        local.chain(self.remote.names.get(name).into_iter().flatten().filter(|target| self.is_peer(target)))
    }

    /// What a name means to all.
    fn find(&self, name: &str) -> Option<Found> {
        let targets: Vec<&Target> = self.targets(name).filter(|target| self.is_present(target)).collect();
        let is_service = targets.iter().any(|target| target.is_service);
        if !is_service && self.known.has(name) && !PUBLIC_DOMAINS.contains(&known::project_of(name)) {
            return Some(Found::DOWN);
        }
        let exists = !targets.is_empty() || self.known.has_word(name);
        // Such a container has hidden the outside's name from its neighbours, and still does.
        let is_service = is_service || targets.is_empty() && self.stopped.contains(name);
        exists.then(|| Found { addresses: self.best(targets), is_service })
    }

    /// Whether a name exists that ends with a dot and this one.
    pub(super) fn has_names_below(&self, name: &str) -> bool {
        self.local.parents.has(name) || self.remote.parents.has(name) || self.known.has_project(name)
    }

    fn is_peer(&self, target: &Target) -> bool {
        self.peers.contains(&target.subnet) && !self.is_own(target.address)
    }
}

fn subnets(lease: &LeaseName) -> Vec<Subnet> {
    std::iter::once(lease.subnet).chain(lease.ipv6()).collect()
}
