//! Data types for the overlay device with its routes, neighbours and FDB entries: the desired state
//! ([`LinkSpec`]), the state in the kernel ([`Observed`]), and the operations that change it ([`Change`]).
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use overlay_types::{Family, Mtu, Subnet, Vni, VtepMac, number};

/// The desired state of the device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSpec {
    /// The device's name, such as `flannel.<VNI>`.
    pub name: String,
    /// The device's kind, with the options for that kind.
    pub kind: KindSpec,
    pub mtu: Mtu,
    /// Ignored for kinds without a MAC address.
    pub mac: VtepMac,
}

/// The desired kind of device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KindSpec {
    Vxlan(VxlanSpec),
    /// A persistent multi-queue TAP, for the user-space data path.
    Tap,
    /// The kernel's WireGuard device, or the TUN of a user-space WireGuard.
    WireGuard,
    /// The kernel's device for IP in IP, with the source address of outer packets.
    IpIp(IpAddr),
    /// A TUN that exists as long as the process that opened it.
    Tun,
}

impl KindSpec {
    /// Whether it carries Ethernet frames, and needs neighbours.
    pub fn has_mac(&self) -> bool {
        matches!(self, Self::Vxlan(_) | Self::Tap)
    }

    /// Whether the device picks the peer for each packet itself, so that one route covers the whole network.
    pub(crate) fn selects_peer_itself(&self) -> bool {
        matches!(self, Self::WireGuard | Self::Tun)
    }
}

/// The desired options of a VXLAN device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VxlanSpec {
    pub vni: Vni,
    /// UDP port; `None` leaves it to the kernel.
    pub port: Option<u16>,
    /// Interface index of the underlay.
    pub parent: u32,
    /// Source address of outer packets.
    pub local: IpAddr,
    pub gbp: bool,
    /// Whether the device learns FDB entries from received packets.
    pub learning: bool,
}

/// The options of a VXLAN device as the kernel reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "these are the kernel's options")]
pub struct VxlanState {
    pub vni: u32,
    pub port: u16,
    /// Interface index of the underlay, 0 if none.
    pub parent: u32,
    /// Source address of outer packets.
    pub local: Option<IpAddr>,
    /// Multicast group or default remote.
    pub group: Option<IpAddr>,
    pub gbp: bool,
    pub learning: bool,
    /// Whether it is an `external` device, whose destinations come from packet metadata.
    pub external: bool,
    /// Whether it sends netlink notifications for unknown destination MAC addresses.
    pub l2miss: bool,
}

/// The options of a TAP as the kernel reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TapState {
    /// Whether it supports more than one queue. Fixed at creation.
    pub multi_queue: bool,
    /// Whether it stays when no process has it open.
    pub persist: bool,
    /// Whether frames carry a virtio-net header. Set by the process that opened a queue last.
    pub vnet_hdr: bool,
    /// How many queues processes have open.
    pub queues: u32,
    /// The `txqueuelen`. With 0 the device drops everything that the host sends.
    pub queue_length: u32,
}

/// The kind of an existing device, with its options if overlayd uses that kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KindState {
    Vxlan(VxlanState),
    Tap(TapState),
    /// IP in IP, with the source address of outer packets.
    IpIp(Option<IpAddr>),
    /// Any other kind, with the kernel's name for it.
    Other(String),
}

impl KindState {
    pub fn name(&self) -> &str {
        match self {
            Self::Vxlan(_) => "vxlan",
            Self::Tap(_) => "tap",
            Self::IpIp(_) => "ipip",
            Self::Other(name) => name,
        }
    }
}

/// A device as the kernel reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkState {
    pub index: u32,
    pub kind: KindState,
    /// MAC address, if it is a unicast one.
    pub mac: Option<VtepMac>,
    pub mtu: u32,
    pub up: bool,
    /// Whether it is in promiscuous mode, as under tcpdump.
    pub promiscuous: bool,
}

/// A route of the main table through our device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub to: Subnet,
    pub gateway: Option<IpAddr>,
    /// Whether the gateway is treated as directly reachable although no route covers it.
    pub onlink: bool,
    /// The id of its nexthop object, if it has one.
    pub next_hop: Option<u32>,
    /// The type of service (TOS) that a packet must have to match the route, or 0 to match all packets.
    pub tos: u8,
}

/// A type of service that matches no packet. Before Linux 6.18 routes compare only four of its bits; since
/// then it is DSCP 63, which nobody uses.
const UNMATCHED_TOS: u8 = 63 << 2;

impl Route {
    /// Returns the route that flannel installs for a peer's subnet.
    pub fn to_peer(to: Subnet) -> Self {
        Self { to, gateway: Some(to.base()), onlink: true, next_hop: None, tos: 0 }
    }

    /// Returns a route that matches no packet and only reserves `network`. dockerd avoids addresses to which
    /// the host has a route of scope `link`, and the routes to peers have another scope.
    pub fn reserving(network: Subnet) -> Self {
        Self { to: network, gateway: None, onlink: false, next_hop: None, tos: UNMATCHED_TOS }
    }

    /// Whether `network` can be reserved. IPv6 has no such routes, and dockerd does not pick IPv6 networks by
    /// itself.
    pub fn can_reserve(network: Subnet) -> bool {
        network.family() == Family::V4
    }

    /// The route to the whole `network`, for a device that picks the peer itself.
    pub fn to_network(network: Subnet) -> Self {
        Self { tos: 0, ..Self::reserving(network) }
    }

    /// The host route to the gateway of [`Self::to_peer`].
    pub fn to_gateway(to: Subnet) -> Self {
        Self::to_network(Subnet::host(to.base()))
    }

    /// Returns whether this route has the form of [`Self::reserving`].
    pub fn is_reserving(&self) -> bool {
        *self == Self::reserving(self.to)
    }

    /// Returns a route like [`Self::to_peer`] that uses a nexthop object whose ID is the subnet's base
    /// address.
    pub fn with_next_hop(to: Subnet) -> Self {
        Self { next_hop: Some(own_next_hop(to)), ..Self::to_peer(to) }
    }

    /// Whether it forwards like flannel's route to a peer.
    pub fn is_to_peer(&self) -> bool {
        Self { next_hop: None, ..*self } == Self::to_peer(self.to)
    }

    /// Whether its nexthop object is ours, and so is removed with the route.
    pub fn has_own_next_hop(&self) -> bool {
        self.next_hop == Some(own_next_hop(self.to))
    }
}

/// Returns the nexthop ID for a subnet, which is its base address. An IPv6 address does not fit, so IPv6
/// routes use no nexthop objects.
fn own_next_hop(to: Subnet) -> u32 {
    u32::try_from(number(to.base())).unwrap_or_default()
}

/// The kernel's current state, as far as it belongs to our device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The device with our name.
    pub link: Option<LinkState>,
    /// The device's addresses in the overlay's family, with prefix lengths. IPv6 link-local addresses are
    /// omitted.
    pub addresses: BTreeSet<(IpAddr, u8)>,
    /// Routes of the main table.
    pub routes: BTreeSet<Route>,
    /// Permanent neighbours.
    pub neighbours: BTreeMap<IpAddr, VtepMac>,
    /// Permanent FDB entries of the device itself. The kernel keeps one destination for each unicast address.
    pub fdb: BTreeMap<VtepMac, IpAddr>,
    /// The IDs of the nexthop objects that overlayd has created.
    pub next_hops: BTreeSet<u32>,
    /// Whether the kernel supports nexthop objects.
    pub has_next_hops: bool,
}

impl Observed {
    /// Records an applied change to an entry. Changes to the device itself are not recorded: it must be read
    /// again.
    pub fn record(&mut self, change: &Change) {
        match change {
            Change::SetNeighbour(ip, mac) => drop(self.neighbours.insert(*ip, *mac)),
            Change::RemoveNeighbour(ip) => drop(self.neighbours.remove(ip)),
            Change::SetFdb(mac, ip) => drop(self.fdb.insert(*mac, *ip)),
            Change::RemoveFdb(mac, _) => drop(self.fdb.remove(mac)),
            Change::SetRoute(route) => {
                self.routes.insert(*route);
                self.next_hops.extend(route.next_hop);
            }
            Change::RemoveRoute(route) => {
                self.routes.remove(route);
                route.next_hop.map(|id| self.next_hops.remove(&id));
            }
            Change::RemoveNextHop(id) => drop(self.next_hops.remove(id)),
            _ => {}
        }
    }
}

/// One operation on the overlay device or on its routes, neighbours and FDB entries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Delete the existing device that has our device's name. The string is the reason.
    DeleteLink(String),
    /// Create the device. A VXLAN device gets its MAC and MTU at once, a TAP in separate changes.
    CreateLink,
    SetMac(VtepMac),
    SetMtu(Mtu),
    /// Set the `txqueuelen`.
    SetQueueLength(u32),
    RemoveAddress(IpAddr, u8),
    /// Add the address, as a /32 or /128.
    AddAddress(IpAddr),
    SetUp,
    /// Remove a next hop object that no route uses.
    RemoveNextHop(u32),
    /// Remove a route, and its next hop object if it is one of ours.
    RemoveRoute(Route),
    /// Create or replace a permanent neighbour.
    SetNeighbour(IpAddr, VtepMac),
    /// Create or replace a permanent FDB entry.
    SetFdb(VtepMac, IpAddr),
    /// Create or replace the route to a peer's subnet.
    SetRoute(Route),
    RemoveNeighbour(IpAddr),
    RemoveFdb(VtepMac, IpAddr),
}

impl Change {
    /// Whether it changes the device itself, rather than its routes and entries.
    pub fn is_device_change(&self) -> bool {
        matches!(
            self,
            Self::DeleteLink(_)
                | Self::CreateLink
                | Self::SetMac(_)
                | Self::SetMtu(_)
                | Self::SetQueueLength(_)
                | Self::RemoveAddress(..)
                | Self::AddAddress(_)
                | Self::SetUp
        )
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeleteLink(why) => write!(f, "delete the device ({why})"),
            Self::CreateLink => write!(f, "create the device"),
            Self::SetMac(mac) => write!(f, "set the MAC address {mac}"),
            Self::SetMtu(mtu) => write!(f, "set the MTU {mtu}"),
            Self::SetQueueLength(length) => write!(f, "set the txqueuelen {length}"),
            Self::RemoveAddress(ip, len) => write!(f, "remove the address {ip}/{len}"),
            Self::AddAddress(ip) => write!(f, "add the address {}", Subnet::host(*ip)),
            Self::SetUp => write!(f, "bring it up"),
            Self::RemoveNextHop(id) => write!(f, "remove the next hop object {id}"),
            Self::RemoveRoute(route) if route.is_reserving() => {
                write!(f, "remove the reservation of {}", route.to)
            }
            Self::RemoveRoute(route) => write!(f, "remove the route to {}", route.to),
            Self::SetNeighbour(ip, mac) => write!(f, "set the neighbour {ip} at {mac}"),
            Self::SetFdb(mac, ip) => write!(f, "set the FDB entry {mac} at {ip}"),
            Self::SetRoute(route) if route.is_reserving() => {
                write!(f, "reserve {}, so that dockerd chooses other networks", route.to)
            }
            Self::SetRoute(route) => write!(f, "set the route to {}", route.to),
            Self::RemoveNeighbour(ip) => write!(f, "remove the neighbour {ip}"),
            Self::RemoveFdb(mac, ip) => write!(f, "remove the FDB entry {mac} at {ip}"),
        }
    }
}
