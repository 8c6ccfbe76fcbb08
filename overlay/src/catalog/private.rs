//! DNS names in private networks, which are this host's container networks outside the overlay. Only the
//! members of a network can resolve its names. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::{Container, Name, Runtime, Text};

/// Identifies a network. It includes the runtime, because Docker and podman may use the same network name.
pub(super) type NetworkId = (Runtime, Text);

#[derive(Debug, Default)]
pub(super) struct PrivateNames(BTreeMap<Name, Vec<(NetworkId, IpAddr)>>);

impl PrivateNames {
    /// Adds a container's names in each of its networks, and returns those networks. `outside` is the
    /// container restricted to its addresses outside the overlay.
    pub(super) fn add(&mut self, outside: &Container) -> BTreeSet<NetworkId> {
        let without_aliases = Container { networks: Vec::new(), ..outside.clone() };
        let others = outside.unqualified_service().into_iter().chain(outside.local.hostname.clone());
        let names: Vec<Name> = without_aliases.names_and_id().into_keys().chain(others).collect();
        let mut networks = BTreeSet::new();
        for network in &outside.networks {
            let id = (outside.runtime, network.name.clone());
            for name in names.iter().chain(&network.aliases) {
                let addresses = network.addresses.iter().map(|address| (id.clone(), *address));
                self.0.entry(name.clone()).or_default().extend(addresses);
            }
            networks.insert(id);
        }
        networks
    }

    /// Returns whether the name exists in any private network.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the addresses of the name in these networks.
    pub(super) fn find(&self, name: &str, networks: &BTreeSet<NetworkId>) -> BTreeSet<IpAddr> {
        let all = self.0.get(name).into_iter().flatten();
        all.filter(|(network, _)| networks.contains(network)).map(|(_, address)| *address).collect()
    }
}
