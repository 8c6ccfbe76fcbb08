//! Indexes containers by name and by address, for forward and reverse DNS lookups. The table has one index
//! for local containers and one for remote containers. This module performs no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::containers::{Compose, Container, Name, NameKind, Text};
use overlay_api::dns::counts::Counts;
use overlay_types::Subnet;

use super::PUBLIC_DOMAINS;

#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) names: BTreeMap<Name, Vec<Target>>,
    /// The parent domains of the keys of `names`, with reference counts.
    pub(super) parents: Counts,
    /// The targets by address, each with its container's name and ID.
    pub(super) reverse: BTreeMap<IpAddr, Vec<(Target, [Name; 2])>>,
    /// The targets by Compose project and explicit host name.
    pub(super) hostnames: BTreeMap<(Text, Name), Vec<Target>>,
}

/// A record's claim that a container has an address. A liveness check asks the container's host to confirm
/// it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim {
    /// The record's key, which ends with the container's ID.
    pub(crate) key: String,
    pub(crate) address: IpAddr,
    /// The first subnet of the container's host, which identifies that host.
    pub(crate) host: Subnet,
}

/// One address of one name.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) claim: Arc<Claim>,
    pub(super) address: IpAddr,
    /// The subnet of the container's host that contains `address`.
    pub(super) subnet: Subnet,
    /// Whether this address is preferred: the container is not withdrawn and, for a shared name, is healthy.
    pub(super) is_ready: bool,
    pub(super) is_service: bool,
}

impl Index {
    /// Adds the addresses that the container has in `subnets`.
    pub(super) fn add(&mut self, key: &str, container: &Container, subnets: &[Subnet]) {
        let subnet_of = |address| subnets.iter().copied().find(|subnet| subnet.contains(address));
        let Some(container) = container.filter_addresses(|address| subnet_of(address).is_some()) else {
            return;
        };
        let Some(address) = container.addresses().min() else { return };
        let claim = Arc::new(Claim { key: key.to_owned(), address, host: subnets[0] });
        let is_public =
            |project: Name| project.labels().next_back().is_some_and(|it| PUBLIC_DOMAINS.contains(&it));
        let compose =
            container.compose.as_ref().filter(|compose| !compose.project_name().is_some_and(is_public));
        let services = [compose.and_then(Compose::service_name), compose.and_then(Compose::replica_name)];
        let names = container.names_and_id();
        let is_ready = !container.is_withdrawn;
        for (address, subnet) in container.addresses().filter_map(|it| Some((it, subnet_of(it)?))) {
            let target = Target { claim: Arc::clone(&claim), address, subnet, is_ready, is_service: false };
            for (name, kind) in &names {
                let is_ready = is_ready && (*kind == NameKind::Own || container.health.is_ready());
                let is_service = services.iter().flatten().any(|service| service == name);
                let targets = self.names.entry(name.clone()).or_insert_with(|| {
                    self.parents.update_parents(name.as_str(), true);
                    Vec::with_capacity(1)
                });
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

    pub(super) fn remove(&mut self, key: &str, container: &Container) {
        /// Keeps the values under `at` that satisfy `keep`. Returns whether the last value was removed.
        fn retain<K: Ord, V>(map: &mut BTreeMap<K, Vec<V>>, at: &K, keep: impl Fn(&V) -> bool) -> bool {
            let Some(values) = map.get_mut(at) else { return false };
            values.retain(keep);
            values.is_empty() && map.remove(at).is_some()
        }
        for name in container.names_and_id().keys() {
            if retain(&mut self.names, name, |target| target.claim.key != key) {
                self.parents.update_parents(name.as_str(), false);
            }
        }
        if let Some(hostname) = hostname_in_project(container) {
            retain(&mut self.hostnames, &hostname, |target| target.claim.key != key);
        }
        for address in container.addresses() {
            retain(&mut self.reverse, &address, |(target, _)| target.claim.key != key);
        }
    }
}

fn hostname_in_project(container: &Container) -> Option<(Text, Name)> {
    Some((container.compose.as_ref()?.project.clone(), container.local.hostname.clone()?))
}
