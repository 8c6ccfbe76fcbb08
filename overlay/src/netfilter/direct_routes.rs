//! Finds the directly routed peers and their MAC addresses, for the
//! [table of `StrictDirectRouting`](super::rules::direct).

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use futures_util::future::join_all;
use overlay_api::wire::mesh::ProbeTarget;
use overlay_types::Family;
use tokio::task::spawn_blocking;

use super::rules::direct::DirectPeers;
use crate::host::kernel::arp;
use crate::host::kernel::neighbours::{self, NeighbourChanges};
use crate::host::kernel::netlink::Netlink;

#[derive(Default)]
pub(super) struct DirectRoutes {
    peers: DirectPeers,
    /// The indexes of the interfaces through which the peers are reached.
    interfaces: Vec<u32>,
    changes: Option<NeighbourChanges>,
}

impl DirectRoutes {
    /// Looks up which of the `targets` share a LAN with this host, whose address on the uplink is `local`.
    pub(super) async fn update(
        &mut self,
        netlink: &Netlink,
        local: IpAddr,
        targets: &[ProbeTarget],
    ) -> anyhow::Result<&DirectPeers> {
        if self.changes.is_none() {
            self.changes = Some(NeighbourChanges::open()?);
        }

        let mut hosts = BTreeMap::new();
        let mut hosts_by_interface = BTreeMap::<u32, Vec<IpAddr>>::new();
        for target in targets {
            let Some(interface) = netlink.onlink_interface(target.public_ip).await? else { continue };
            hosts.insert(target.subnet, target.public_ip);
            hosts_by_interface.entry(interface).or_default().push(target.public_ip);
        }

        // A host that is down keeps its MAC addresses, so that it can return while overlayd is stopped.
        self.peers.macs.retain(|host, _| hosts.values().any(|peer| peer == host));
        self.peers.hosts = hosts;

        // With a second NIC in the LAN, a peer's packets arrive on the uplink even if the route to it uses
        // the other NIC.
        self.interfaces = hosts_by_interface.keys().copied().collect();
        for (interface, hosts) in hosts_by_interface {
            update_macs(&mut self.peers, local, interface, hosts).await?;
        }
        Ok(&self.peers)
    }

    /// Waits until the kernel learns a new MAC address of a peer. This method is cancel safe.
    pub(super) async fn new_neighbour(&self) {
        match &self.changes {
            Some(changes) => {
                changes.wait_for(&self.interfaces, |host, mac| self.peers.is_new(host, mac)).await;
            }
            None => std::future::pending().await,
        }
    }
}

/// Updates the MAC addresses of the `hosts` in the LAN of this host's address `local`.
async fn update_macs(
    peers: &mut DirectPeers,
    local: IpAddr,
    device: u32,
    hosts: Vec<IpAddr>,
) -> io::Result<()> {
    let mut changed =
        spawn_blocking(move || neighbours::resolve(Family::of(local), device, &hosts)).await??;
    changed.retain(|host, mac| peers.is_new(*host, *mac));

    // All of a host's NICs in the LAN answer for its address, and the kernel may have recorded one that does
    // not send.
    let answers = join_all(changed.keys().map(|host| arp::find_owners(local, *host))).await;
    for ((host, mac), owners) in changed.into_iter().zip(answers) {
        let others = owners.unwrap_or_default().into_iter().map(|owner| owner.0);
        peers.macs.insert(host, others.chain([mac]).collect());
    }
    Ok(())
}
