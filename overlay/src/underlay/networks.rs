//! Decides which subnets the overlay must leave to this host, because the host reaches something else there. No I/O:
//! [`crate::net::host`] reads what the host reaches.
//!
//! The kernel sends a packet along the most specific route. So a subnet of the overlay hides whatever this host has
//! reached by a route that is less specific, or as specific. What is more specific is still reached.
//!
//! | what the host reaches | a new subnet for this host | the subnet it has already | another host's subnet |
//! |---|---|---|---|
//! | the network of an interface | must not overlap it | may contain it: containers' networks are there | must not overlap it |
//! | a network by a route | must not overlap it | may contain it | may contain it |
//! | a member of the store | must not contain it | must not contain it | must not contain it |
//! | its subnet of another overlay network | must not overlap it | must not overlap it | must not overlap it |
//! | another host's subnet of another overlay network | must not overlap it | may contain it | must not overlap it |
//!
//! The addresses of the overlay's other hosts are protected by [`crate::lease`].
//!
//! An interface may also be in a network that covers the whole overlay network and more, such as 10.0.0.0/8. A new subnet
//! is refused there. But a cluster that runs like this goes on: a host keeps its subnet, or takes one that was reserved
//! for it, and reaches the others, unless the subnet contains an address that is known to be in use.
//!
//! These do not count: a route that covers the whole overlay network and more (the default route, an aggregate towards
//! a router), because the overlay was placed inside it; the devices of flannel networks, but for the subnets of those that are served; and the bridge that the
//! container runtime will give our subnet, while it still has its own address.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use crate::runtimes::is_runtime_bridge;
use crate::runtimes::slices::has_size_of_slice;
use crate::types::{Peer, Subnet};

/// Something that this host reaches without the overlay.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reached {
    pub network: Subnet,
    /// The interface that leads there.
    pub interface: String,
    pub by: ReachedBy,
}

/// How this host reaches a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReachedBy {
    /// The interface has an address in it.
    Address {
        /// Whether the interface is a bridge that has the network's first address, as containers' gateways do.
        is_gateway: bool,
    },
    /// By a route: via this next hop, or straight through the interface.
    Route(Option<IpAddr>),
    /// It is the address of a member of the store.
    Store,
    /// Another overlay network of this host has its subnet there.
    Overlay,
    /// It is another host's subnet in another overlay network of this host.
    OverlayPeer,
    /// It is the address of this host, or of a router, in the network of the interface.
    Host,
}

impl fmt::Display for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { network, interface, by } = self;
        match by {
            ReachedBy::Address { .. } => write!(f, "{network}, the network of interface {interface}"),
            ReachedBy::Route(Some(gateway)) => write!(f, "{network}, which this host reaches via {gateway}"),
            ReachedBy::Route(None) => write!(f, "{network}, which this host reaches through {interface}"),
            ReachedBy::Store => write!(f, "{}, an address of the store", network.base()),
            ReachedBy::Overlay => write!(
                f,
                "{}, in this host's subnet of another overlay network ({interface})",
                network.base()
            ),
            ReachedBy::OverlayPeer => {
                write!(f, "{network}, another host's subnet in another overlay network ({interface})")
            }
            ReachedBy::Host => {
                write!(f, "{}, an address in the network of interface {interface}", network.base())
            }
        }
    }
}

impl Reached {
    fn is_runtime_bridge(&self) -> bool {
        is_runtime_bridge(&self.interface)
    }
}

/// Whether an interface belongs to a flannel network: ours, or another one.
pub fn is_overlay_device(name: &str) -> bool {
    name.starts_with("flannel") || name.starts_with("weft.")
}

/// What this host reaches inside the overlay network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetworks {
    inside: Vec<Reached>,
    /// Interfaces' networks that are larger than the overlay's, and cover it.
    covering: Vec<Reached>,
    /// The addresses at which an interface reaches everybody.
    broadcast: BTreeMap<IpAddr, String>,
    /// Other hosts' subnets in other overlay networks. There may be thousands; they do not overlap each other.
    elsewhere: BTreeMap<Subnet, Reached>,
}

impl HostNetworks {
    /// Keeps what matters to the overlay `network`.
    pub fn new(network: Subnet, reached: impl IntoIterator<Item = Reached>) -> Self {
        let reached: Vec<Reached> = reached.into_iter().collect();
        let everybody = |r: &Reached| {
            let is_shared = matches!(r.by, ReachedBy::Address { .. }) && r.network.len() <= 30;
            is_shared.then(|| (r.network.last(), r.interface.clone()))
        };
        let broadcast = reached.iter().filter_map(everybody).collect();
        let matters = |r: &Reached| {
            let is_in_overlay = is_overlay_device(&r.interface)
                && !matches!(r.by, ReachedBy::Overlay | ReachedBy::OverlayPeer)
                || r.by == ReachedBy::Store && r.is_runtime_bridge();
            r.network.overlaps(network) && !is_in_overlay
        };
        let reached = reached.into_iter().filter(matters);
        let (elsewhere, reached): (BTreeSet<Reached>, _) =
            reached.partition(|r| r.by == ReachedBy::OverlayPeer);
        let elsewhere = elsewhere.into_iter().map(|r| (r.network, r)).collect();
        let covers = |r: &Reached| r.network != network && r.network.contains_subnet(network);
        let is_address = |r: &Reached| matches!(r.by, ReachedBy::Address { .. });
        let covering: Vec<Reached> = reached
            .iter()
            .filter(|r| covers(r) && is_address(r) && !r.is_runtime_bridge())
            .cloned()
            .collect();
        let in_covering = |r: &Reached| covering.iter().any(|c| c.interface == r.interface);
        let routers = reached.iter().filter_map(|r| match r.by {
            ReachedBy::Route(Some(gateway)) if network.contains(gateway) => Some(Reached {
                network: Subnet::host(gateway),
                interface: r.interface.clone(),
                by: ReachedBy::Host,
            }),
            _ => None,
        });
        let hosts =
            reached.iter().filter(|r| r.by == ReachedBy::Host).cloned().chain(routers).filter(in_covering);
        let networks = |r: &&Reached| match r.by {
            ReachedBy::Address { .. } => !covering.contains(r),
            ReachedBy::Route(_) => !covers(r),
            ReachedBy::Overlay => true,
            ReachedBy::Store | ReachedBy::OverlayPeer | ReachedBy::Host => false,
        };
        let networks: Vec<&Reached> = reached.iter().filter(networks).collect();
        // A member of the store in one of these networks is as safe as the network.
        let is_alone = |r: &&Reached| {
            let holds = |n: &Reached| n.network.contains_subnet(r.network) && !n.is_runtime_bridge();
            r.by == ReachedBy::Store && !networks.iter().any(|n| holds(n))
        };
        let members = reached.iter().filter(is_alone).cloned();
        let inside: BTreeSet<Reached> =
            networks.iter().copied().cloned().chain(members).chain(hosts).collect();
        Self { inside: inside.into_iter().collect(), covering, broadcast, elsewhere }
    }

    /// Other hosts' subnets in other overlay networks of this host, which a new subnet must not overlap either.
    pub fn elsewhere(&self) -> impl Iterator<Item = Subnet> {
        self.elsewhere.keys().copied()
    }

    fn is_elsewhere(&self, subnet: Subnet) -> Option<&Reached> {
        let nearest = [self.elsewhere.range(..=subnet).next_back(), self.elsewhere.range(subnet..).next()];
        nearest.into_iter().flatten().map(|(_, reached)| reached).find(|r| r.network.overlaps(subnet))
    }

    /// What a new subnet for this host must not overlap.
    pub fn taken(&self) -> impl Iterator<Item = &Reached> {
        self.covering.iter().chain(self.inside.iter().filter(|r| !r.is_runtime_bridge()))
    }

    /// The address of a member of the store inside the overlay network to which only a route leads that covers all of that.
    pub fn lone_member(&self) -> Option<IpAddr> {
        self.inside.iter().find(|r| r.by == ReachedBy::Store).map(|r| r.network.base())
    }

    /// One that has addresses of the overlay network outside `own`, this host's subnet.
    pub fn inside_besides(&self, own: Subnet) -> Option<&Reached> {
        self.taken().find(|reached| !own.contains_subnet(reached.network))
    }

    /// The subnet that this host had before `own`, if the container runtime's bridge still has it: containers are there until the runtime
    /// is restarted.
    pub fn former(&self, own: Subnet) -> Option<Subnet> {
        // Its first network, without our options, is of another size, and masqueraded by the runtime.
        let is_ours = |network: &Subnet| network.len() == own.len() || has_size_of_slice(*network, own.len());
        let ours = self.of_runtime_bridges().filter(is_ours);
        ours.filter_map(|network| Subnet::containing(network.base(), own.len())).find(|subnet| *subnet != own)
    }

    /// Whether the runtimes' bridges have [slices](crate::runtimes::slices) of the subnet `own`.
    pub fn is_divided(&self, own: Subnet) -> bool {
        self.of_runtime_bridges()
            .any(|network| own.contains_subnet(network) && has_size_of_slice(network, own.len()))
    }

    fn of_runtime_bridges(&self) -> impl Iterator<Item = Subnet> {
        self.inside.iter().filter(|r| r.is_runtime_bridge()).map(|r| r.network)
    }

    /// The interfaces' networks that cover the whole overlay network and more.
    pub fn covering(&self) -> &[Reached] {
        &self.covering
    }

    /// Says what the overlay `network` overlaps outside `own`, this host's subnet. Where subnets `are_assigned`, as in Kubernetes, the
    /// network config alone cannot move the pods.
    pub fn overlaps(&self, network: Subnet, own: Subnet, are_assigned: bool) -> Vec<String> {
        const NAMED: usize = 3;
        let (effect, cure) = if are_assigned {
            (
                "pods may get these addresses too. If flanneld has left that route to a deleted Node, remove it with `ip route del`",
                "Otherwise give the cluster a pod network that no host uses",
            )
        } else {
            ("no subnets are leased there", "Write a Network that no host uses to the network config")
        };
        let covered = if are_assigned { "Give the cluster a pod network that no host uses" } else { cure };
        let inside = self.covering.iter().map(|covering| {
            format!(
                "the overlay network {network} lies inside {covering}: machines there that have the address of a container cannot be \
                 reached. {covered}"
            )
        });
        let others = self.taken().filter(|r| !own.contains_subnet(r.network) && !self.covering.contains(r));
        let others: Vec<String> = others.take(NAMED + 1).map(ToString::to_string).collect();
        let overlapping = (!others.is_empty()).then(|| {
            let more = if others.len() > NAMED { ", and others" } else { "" };
            let named = others[..others.len().min(NAMED)].join("; ");
            format!("the overlay network {network} overlaps {named}{more}: {effect}. {cure}")
        });
        inside.chain(overlapping).collect()
    }

    /// What this host no longer reaches if it has the subnet `own`, and a container bridge in it.
    pub fn hidden_by_own(&self, own: Subnet) -> Option<&Reached> {
        self.inside.iter().filter(|r| !r.is_runtime_bridge()).find(|r| match r.by {
            ReachedBy::Address { is_gateway } => {
                r.network.contains_subnet(own) && !(is_gateway && r.network == own)
            }
            ReachedBy::Route(gateway) => {
                // Containers may be attached by a route instead of a bridge.
                r.network.contains_subnet(own) && !(gateway.is_none() && r.network == own)
            }
            ReachedBy::Store | ReachedBy::Overlay | ReachedBy::OverlayPeer | ReachedBy::Host => {
                own.contains(r.network.base())
            }
        })
    }

    /// Whether containers are attached in the subnet `own`: to a bridge that has its first address, to smaller networks, or by routes.
    pub fn has_containers(&self, own: Subnet) -> bool {
        self.inside.iter().any(|r| {
            let is_theirs = match r.by {
                ReachedBy::Address { is_gateway } => is_gateway || r.network != own,
                ReachedBy::Route(gateway) => gateway.is_none(),
                ReachedBy::Store | ReachedBy::Overlay | ReachedBy::OverlayPeer | ReachedBy::Host => false,
            };
            is_theirs && own.contains_subnet(r.network)
        })
    }

    /// What this host no longer reaches if it has a route to the subnet of another host.
    pub fn hidden_by_peer(&self, subnet: Subnet, peer: &Peer) -> Option<&Reached> {
        let inside = self.inside.iter().find(|r| match r.by {
            // Before its first restart with our options docker0 has a network of its own, which may be large enough to
            // cover the overlay's.
            ReachedBy::Address { .. } if r.is_runtime_bridge() => subnet.contains_subnet(r.network),
            ReachedBy::Address { .. } => r.network.overlaps(subnet),
            // Routes via the other host are what flannel's backend `host-gw` leaves behind.
            ReachedBy::Route(gateway) => r.network.contains_subnet(subnet) && gateway != Some(peer.public_ip),
            ReachedBy::Store | ReachedBy::Overlay | ReachedBy::OverlayPeer | ReachedBy::Host => {
                subnet.contains(r.network.base())
            }
        });
        inside.or_else(|| self.is_elsewhere(subnet))
    }

    /// The routes of this host into a part of another host's subnet: the kernel prefers them to the overlay's.
    pub fn detours<'a>(&'a self, peers: &'a BTreeMap<Subnet, Peer>) -> impl Iterator<Item = &'a Reached> {
        self.inside.iter().filter(|r| {
            let ReachedBy::Route(gateway) = r.by else { return false };
            // Subnets of peers do not overlap.
            let nearest = peers.range(..=r.network).next_back();
            nearest.is_some_and(|(subnet, peer)| {
                subnet.contains_subnet(r.network) && gateway != Some(peer.public_ip)
            })
        })
    }

    /// Why a route to this peer would do harm to this host, if it would.
    pub fn harm_by(&self, subnet: Subnet, peer: &Peer) -> Option<String> {
        if let Some(interface) = self.broadcast.get(&peer.public_ip) {
            let ip = peer.public_ip;
            return Some(format!("has the PublicIP {ip}, the broadcast address of interface {interface}"));
        }
        self.hidden_by_peer(subnet, peer).map(|reached| format!("overlaps {reached}"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "networks_tests.rs"]
mod tests;
