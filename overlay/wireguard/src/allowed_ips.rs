//! WireGuard's cryptokey routing table: maps an address to the peer with the longest matching prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_types::{Subnet, WireGuardKey};

#[derive(Default)]
pub(crate) struct AllowedIps {
    owners: BTreeMap<Subnet, WireGuardKey>,
    by_peer: BTreeMap<WireGuardKey, BTreeSet<Subnet>>,
    /// The prefix lengths that have been used. An overlay network has one for each address family.
    lengths: BTreeSet<u8>,
}

impl AllowedIps {
    /// Assigns a subnet to a peer, and takes it from its previous owner.
    pub(crate) fn insert(&mut self, subnet: Subnet, peer: WireGuardKey) {
        if let Some(previous) = self.owners.insert(subnet, peer) {
            self.by_peer.entry(previous).or_default().remove(&subnet);
        }
        self.by_peer.entry(peer).or_default().insert(subnet);
        self.lengths.insert(subnet.len());
    }

    pub(crate) fn remove_peer(&mut self, peer: &WireGuardKey) {
        for subnet in self.by_peer.remove(peer).unwrap_or_default() {
            self.owners.remove(&subnet);
        }
    }

    pub(crate) fn owner(&self, address: IpAddr) -> Option<&WireGuardKey> {
        self.lengths.iter().rev().find_map(|length| self.owners.get(&Subnet::containing(address, *length)?))
    }

    pub(crate) fn of_peer(&self, peer: &WireGuardKey) -> Vec<Subnet> {
        self.by_peer.get(peer).into_iter().flatten().copied().collect()
    }
}
