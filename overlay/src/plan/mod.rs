//! Compares the overlay's device with what the leases ask for and lists the changes to make. No I/O: two states in, an
//! ordered list of changes out. After all changes are applied, a second comparison finds none.
//!
//! Each peer gets what flannel v0.10 makes: a permanent neighbour (subnet base to VTEP MAC), a permanent FDB entry
//! (VTEP MAC to underlay address) and an onlink route (subnet via subnet base). The route is added last, because with a
//! route and no neighbour the kernel would send ARP requests for the gateway.
//!
//! The kernel compares each new route with all that name their next hop in the same way, so the time for them grows with
//! the square of their number: 15 ms for 1,000, more than a second for 10,000. Therefore routes beyond [`PLAIN_ROUTES`]
//! refer to a next hop object, which `ip route` shows as `nhid` besides what it shows of the others.
//!
//! The device is the kernel's VXLAN device, or a TAP whose frames our own data path carries. A TAP has no FDB entries:
//! the data path's forwarding table maps MACs to underlay addresses.
//!
//! Departures from flannel v0.10, which only adds entries when it sees an event: entries without a lease are removed
//! whenever they are found, and a changed MTU or MAC or a device that was taken down or deleted is restored. Entries
//! that flannel would not have made (a route via another gateway, an entry that is not permanent) belong to others and
//! are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use crate::types::{Family, Mtu, Subnet, Vni, VtepMac, VxlanPeer, number};

/// How many routes to peers are exactly flannel's; those beyond refer to a next hop object.
pub const PLAIN_ROUTES: usize = 1000;

/// How many packets wait in a TAP's queue: the kernel's default.
const QUEUE_LENGTH: u32 = 1000;

/// The device as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSpec {
    /// Device name, `flannel.<VNI>`.
    pub name: String,
    /// What kind of device it is.
    pub kind: KindSpec,
    pub mtu: Mtu,
    /// Without meaning for kinds that have no hardware address.
    pub mac: VtepMac,
}

/// The kind of device wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KindSpec {
    Vxlan(VxlanSpec),
    /// A persistent TAP of several queues, read and written by our own data path.
    Tap,
    /// The kernel's WireGuard device, or a TUN behind which a program does the same.
    WireGuard,
    /// The kernel's device for IP in IP, with the source address of outer packets.
    IpIp(IpAddr),
    /// A TUN that a process reads and writes, and that goes with it.
    Tun,
}

impl KindSpec {
    /// Whether it carries Ethernet frames, and needs neighbours.
    pub fn has_mac(&self) -> bool {
        matches!(self, Self::Vxlan(_) | Self::Tap)
    }

    /// Whether the device finds out by itself which host a packet is for, so that one route leads to all.
    fn finds_hosts(&self) -> bool {
        matches!(self, Self::WireGuard | Self::Tun)
    }
}

/// The options wanted of a VXLAN device.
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
    /// Whether the device learns from what it receives.
    pub learning: bool,
    /// Whether others say where packets go ([`crate::datapath::kernel::tunnel`]).
    pub external: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    pub link: LinkSpec,
    /// Its one address, with the longest prefix; `None` before there is a lease.
    pub address: Option<IpAddr>,
    /// The overlay network, which the host's other programs are to leave free; `None` before it is known.
    pub network: Option<Subnet>,
    /// The peers; VTEP addresses and bases must be as [`crate::lease::peers::Judgement`] has them, without clashes.
    pub peers: BTreeMap<Subnet, VxlanPeer>,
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
    /// Whether others say where packets go.
    pub external: bool,
    /// Whether it reports unknown destinations.
    pub l2miss: bool,
}

/// The options of a TAP as the kernel reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TapState {
    /// Whether it takes more than one queue. Fixed when it is made.
    pub multi_queue: bool,
    /// Whether it stays when no process has it open.
    pub persist: bool,
    /// Whether frames carry a virtio-net header. Set by the process that opened a queue last.
    pub vnet_hdr: bool,
    /// How many queues processes have open.
    pub queues: u32,
    /// How many packets wait in each (`txqueuelen`). With 0 the device drops whatever the host sends.
    pub queue_length: u32,
}

/// The kind of a device, with the options of those we know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KindState {
    Vxlan(VxlanState),
    Tap(TapState),
    /// IP in IP, with the source address of outer packets.
    IpIp(Option<IpAddr>),
    /// Any other, by its name.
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
    /// Hardware address, if it is a unicast one.
    pub mac: Option<VtepMac>,
    pub mtu: u32,
    pub up: bool,
    /// Whether somebody wants to see all of its packets, as tcpdump does.
    pub promiscuous: bool,
}

/// A route of the main table through our device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub to: Subnet,
    pub gateway: Option<IpAddr>,
    /// Whether the next hop counts as reachable although no route leads to it.
    pub onlink: bool,
    /// Number of the object that holds the next hop, if one does.
    pub next_hop: Option<u32>,
    /// The type of service that packets must have to take it; 0 for any.
    pub tos: u8,
    pub tunnel: Option<RouteTunnel>,
}

/// The tunnel that a route names (`encap ip6`).
///
/// An `external` device notes the path's MTU in a packet's route, by which the host then tells the sender. A packet loses its route when a
/// program names its tunnel. Outer packets of IPv4 are cut on the way then, but those of IPv6 would vanish. So their routes name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteTunnel {
    pub vni: u64,
    pub from: Ipv6Addr,
    pub to: Ipv6Addr,
}

impl RouteTunnel {
    /// The one that the route to a peer needs.
    fn to_peer(link: &LinkSpec, peer: &VxlanPeer) -> Option<Self> {
        match (&link.kind, peer.public_ip) {
            (
                KindSpec::Vxlan(VxlanSpec { external: true, vni, local: IpAddr::V6(from), .. }),
                IpAddr::V6(to),
            ) => Some(Self { vni: vni.get().into(), from: *from, to }),
            _ => None,
        }
    }
}

/// No packet has this type of service, as routes look at it: until Linux 6.18 they compare four of its bits, and later the code point 63,
/// which nobody uses.
const OF_NO_PACKET: u8 = 63 << 2;

impl Route {
    /// The route flannel makes to a peer's subnet.
    pub fn to_peer(to: Subnet) -> Self {
        Self { to, gateway: Some(to.base()), onlink: true, next_hop: None, tos: 0, tunnel: None }
    }

    /// A route that no packet takes. It keeps `network` free: dockerd gives its own networks no addresses to which the host has a route with
    /// the scope "link", which those to peers do not have.
    pub fn reserving(network: Subnet) -> Self {
        Self { to: network, gateway: None, onlink: false, next_hop: None, tos: OF_NO_PACKET, tunnel: None }
    }

    /// Whether there can be such a route. The kernel has none for IPv6, and dockerd takes no IPv6 network by itself.
    pub fn can_reserve(network: Subnet) -> bool {
        network.family() == Family::V4
    }

    /// The route to all hosts of `network`, through a device that finds out which one has an address.
    pub fn to_all(network: Subnet) -> Self {
        Self { tos: 0, ..Self::reserving(network) }
    }

    /// The route to the address by which [`Self::to_peer`] leads.
    pub fn to_gateway(to: Subnet) -> Self {
        Self::to_all(Subnet::host(to.base()))
    }

    /// Whether it is a route that [`Self::reserving`] makes.
    pub fn is_reserving(&self) -> bool {
        *self == Self::reserving(self.to)
    }

    /// The same by a next hop object, whose number is the subnet's base address.
    pub fn by_next_hop(to: Subnet) -> Self {
        Self { next_hop: Some(own_next_hop(to)), ..Self::to_peer(to) }
    }

    /// Whether packets take this route as they take flannel's.
    pub fn is_to_peer(&self) -> bool {
        Self { next_hop: None, tunnel: None, ..*self } == Self::to_peer(self.to)
    }

    /// Whether the next hop object is one that we make, and remove together with the route.
    pub fn has_own_next_hop(&self) -> bool {
        self.next_hop == Some(own_next_hop(self.to))
    }
}

/// The object's number has no room for an IPv6 address, and those routes do without.
fn own_next_hop(to: Subnet) -> u32 {
    u32::try_from(number(to.base())).unwrap_or_default()
}

/// How everything is. The sets hold what belongs to our device only.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The device of our name.
    pub link: Option<LinkState>,
    /// The addresses of the overlay's family with prefix length. Those that every IPv6 device gives itself are left out.
    pub addresses: BTreeSet<(IpAddr, u8)>,
    /// Routes of the main table.
    pub routes: BTreeSet<Route>,
    /// Permanent neighbours.
    pub neighbours: BTreeMap<IpAddr, VtepMac>,
    /// Permanent FDB entries of the device itself. The kernel keeps one destination for each unicast address.
    pub fdb: BTreeMap<VtepMac, IpAddr>,
    /// Numbers of the next hop objects that we have made.
    pub next_hops: BTreeSet<u32>,
    /// Whether the kernel has next hop objects.
    pub has_next_hops: bool,
}

impl Observed {
    /// Takes note of a change to an entry that was made. Changes to the device itself are not noted: it must be observed
    /// again.
    pub fn note(&mut self, change: &Change) {
        match change {
            Change::SetNeighbour(ip, mac) => drop(self.neighbours.insert(*ip, *mac)),
            Change::RemoveNeighbour(ip) => drop(self.neighbours.remove(ip)),
            Change::SetFdb(mac, ip) => drop(self.fdb.insert(*mac, *ip)),
            Change::RemoveFdb(mac, _) => drop(self.fdb.remove(mac)),
            Change::SetRoute(route) => {
                if route.tunnel.is_some() {
                    let first = Route { tunnel: None, ..*route };
                    let replaced = self
                        .routes
                        .range(first..)
                        .next()
                        .filter(|old| old.to == route.to && old.is_to_peer());
                    replaced.copied().map(|old| self.routes.remove(&old));
                }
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

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Delete the device of our name, for the reason given.
    DeleteLink(String),
    /// Create the device: a VXLAN device with its MAC and MTU; a TAP gets those in steps of their own.
    CreateLink,
    SetMac(VtepMac),
    SetMtu(Mtu),
    /// Set how many packets wait in its queue.
    SetQueueLength(u32),
    RemoveAddress(IpAddr, u8),
    /// Add the address, with the longest prefix.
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
    /// Whether it is one to the device itself, and not to what hangs on it.
    pub fn is_to_device(&self) -> bool {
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
            Self::RemoveRoute(route) if route.is_reserving() => write!(f, "reserve {} no longer", route.to),
            Self::RemoveRoute(route) => write!(f, "remove the route to {}", route.to),
            Self::SetNeighbour(ip, mac) => write!(f, "set the neighbour {ip} at {mac}"),
            Self::SetFdb(mac, ip) => write!(f, "set the FDB entry {mac} at {ip}"),
            Self::SetRoute(route) if route.is_reserving() => {
                write!(f, "reserve {}, so that dockerd takes other networks", route.to)
            }
            Self::SetRoute(route) => write!(f, "set the route to {}", route.to),
            Self::RemoveNeighbour(ip) => write!(f, "remove the neighbour {ip}"),
            Self::RemoveFdb(mac, ip) => write!(f, "remove the FDB entry {mac} at {ip}"),
        }
    }
}

/// Why an existing device cannot be used, in flannel's words; `None` if it can.
///
/// As in flannel a port counts only if the configuration names one. Learning is compared as well (flannel keeps a
/// device that learns, and with it a way to poison the FDB). Of a TAP only what is fixed when it is made counts; the
/// rest is set whenever it is opened.
pub fn incompatibility(spec: &LinkSpec, state: &LinkState) -> Option<String> {
    match (&spec.kind, &state.kind) {
        (KindSpec::Vxlan(spec), KindState::Vxlan(state)) => vxlan_incompatibility(spec, state),
        (KindSpec::Vxlan(_), other) => Some(differs("link type", &"vxlan", &other.name())),
        (KindSpec::Tap, KindState::Tap(tap)) if tap.multi_queue => None,
        (KindSpec::Tap, KindState::Tap(_)) => Some(differs("multi_queue", &true, &false)),
        (KindSpec::Tap, other) => Some(differs("link type", &"tap", &other.name())),
        (KindSpec::WireGuard, other) => (!matches!(other.name(), "wireguard" | "tun"))
            .then(|| differs("link type", &"wireguard", &other.name())),
        (KindSpec::Tun, other) => {
            (other.name() != "tun").then(|| differs("link type", &"tun", &other.name()))
        }
        (KindSpec::IpIp(local), KindState::IpIp(have)) => (have != &Some(*local)).then(|| {
            let have = have.map_or_else(|| "none".to_owned(), |ip| ip.to_string());
            differs("local", local, &have)
        }),
        (KindSpec::IpIp(_), other) => Some(differs("link type", &"ipip", &other.name())),
    }
}

fn differs(what: &str, want: &dyn std::fmt::Display, have: &dyn std::fmt::Display) -> String {
    format!("{what}: {want} vs {have}")
}

fn vxlan_incompatibility(spec: &VxlanSpec, vxlan: &VxlanState) -> Option<String> {
    if vxlan.external != spec.external {
        return Some(differs("external", &spec.external, &vxlan.external));
    }
    // Such a device has its VNI elsewhere, and here none, so that other releases and flannel do not take it for theirs.
    if !spec.external && vxlan.vni != spec.vni.get() {
        return Some(differs("vni", &spec.vni, &vxlan.vni));
    }
    if vxlan.parent != spec.parent {
        return Some(differs("vtep (external) interface", &spec.parent, &vxlan.parent));
    }
    if vxlan.local != Some(spec.local) {
        let have = vxlan.local.map_or_else(|| "none".to_owned(), |ip| ip.to_string());
        return Some(differs("vtep (external) IP", &spec.local, &have));
    }
    if let Some(group) = vxlan.group {
        return Some(differs("group address", &"none", &group));
    }
    if vxlan.l2miss {
        return Some(differs("l2miss", &false, &true));
    }
    if let Some(port) = spec.port.filter(|port| *port != vxlan.port) {
        return Some(differs("port", &port, &vxlan.port));
    }
    if vxlan.gbp != spec.gbp {
        return Some(differs("gbp", &spec.gbp, &vxlan.gbp));
    }
    if vxlan.learning != spec.learning {
        return Some(differs("learning", &spec.learning, &vxlan.learning));
    }
    None
}

/// The changes that turn `observed` into `desired`, in the order in which they must be made.
pub fn plan(desired: &Desired, observed: &Observed) -> Vec<Change> {
    let mut changes = Vec::new();
    let bare = Observed { has_next_hops: observed.has_next_hops, ..Observed::default() };
    let incompatible = observed.link.as_ref().and_then(|link| incompatibility(&desired.link, link));
    // With the device the kernel deletes all its addresses, routes and entries.
    let (link, observed) = match (&observed.link, incompatible) {
        (Some(link), None) => (Some(link), observed),
        (Some(_), Some(why)) => {
            changes.push(Change::DeleteLink(why));
            (None, &bare)
        }
        (None, _) => (None, &bare),
    };
    device(desired, link, observed, &mut changes);
    entries(desired, observed, &mut changes);
    changes
}

/// The same for peers that are new, where everything was right without them. Takes no longer with thousands of others.
pub fn additions(link: &LinkSpec, new: &BTreeMap<Subnet, VxlanPeer>, observed: &Observed) -> Vec<Change> {
    let neighbours = new.iter().map(|(subnet, peer)| (subnet.base(), peer.mac));
    let wrong = neighbours.filter(|(ip, mac)| observed.neighbours.get(ip) != Some(mac));
    let mut changes: Vec<Change> = wrong.map(|(ip, mac)| Change::SetNeighbour(ip, mac)).collect();
    if matches!(link.kind, KindSpec::Vxlan(_)) {
        let fdb: BTreeMap<VtepMac, IpAddr> = new.values().map(|peer| (peer.mac, peer.public_ip)).collect();
        let wrong = fdb.into_iter().filter(|(mac, ip)| observed.fdb.get(mac) != Some(ip));
        changes.extend(wrong.map(|(mac, ip)| Change::SetFdb(mac, ip)));
    }
    let is_plain = |route: &&Route| route.is_to_peer() && route.next_hop.is_none();
    let mut plain = observed.routes.iter().filter(is_plain).take(PLAIN_ROUTES).count();
    changes.extend(new.iter().map(|peer| missing_route(link, peer, &mut plain, observed)));
    changes
}

fn device(desired: &Desired, link: Option<&LinkState>, observed: &Observed, changes: &mut Vec<Change>) {
    match link {
        None => {
            changes.push(Change::CreateLink);
            if desired.link.kind == KindSpec::Tap {
                changes.extend([Change::SetMac(desired.link.mac), Change::SetMtu(desired.link.mtu)]);
            }
        }
        Some(link) => {
            if desired.link.kind.has_mac() && link.mac != Some(desired.link.mac) {
                changes.push(Change::SetMac(desired.link.mac));
            }
            if link.mtu != u32::from(desired.link.mtu.get()) {
                changes.push(Change::SetMtu(desired.link.mtu));
            }
            if matches!(&link.kind, KindState::Tap(tap) if tap.queue_length == 0) {
                changes.push(Change::SetQueueLength(QUEUE_LENGTH));
            }
        }
    }
    let Some(address) = desired.address else { return };
    let wanted = (address, Subnet::host(address).len());
    let stale = observed.addresses.iter().filter(|have| **have != wanted);
    changes.extend(stale.map(|(ip, len)| Change::RemoveAddress(*ip, *len)));
    if !observed.addresses.contains(&wanted) {
        changes.push(Change::AddAddress(address));
    }
    if !link.is_some_and(|link| link.up) {
        changes.push(Change::SetUp);
    }
}

fn entries(desired: &Desired, observed: &Observed, changes: &mut Vec<Change>) {
    let peers = &desired.peers;
    let neighbours: BTreeMap<IpAddr, VtepMac> = peers.iter().map(|(s, p)| (s.base(), p.mac)).collect();
    let fdb: BTreeMap<VtepMac, IpAddr> = match desired.link.kind {
        KindSpec::Vxlan(_) => peers.values().map(|p| (p.mac, p.public_ip)).collect(),
        _ => BTreeMap::new(),
    };

    // Left when a flanneld, or somebody by hand, has replaced or removed the route.
    let used: BTreeSet<u32> = observed.routes.iter().filter_map(|r| r.next_hop).collect();
    changes.extend(observed.next_hops.difference(&used).map(|id| Change::RemoveNextHop(*id)));

    // Routes to former peers go first, so that no packet is sent to them.
    let (routes, stale): (Vec<&Route>, Vec<&Route>) =
        observed.routes.iter().filter(|r| r.is_to_peer()).partition(|r| peers.contains_key(&r.to));
    changes.extend(stale.into_iter().map(|r| Change::RemoveRoute(*r)));

    let (wrong, stale_neighbours) = differences(&neighbours, &observed.neighbours);
    changes.extend(wrong.into_iter().map(|(ip, mac)| Change::SetNeighbour(*ip, *mac)));
    let (wrong, stale_fdb) = differences(&fdb, &observed.fdb);
    changes.extend(wrong.into_iter().map(|(mac, ip)| Change::SetFdb(*mac, *ip)));
    let mut plain = routes.iter().filter(|r| r.next_hop.is_none()).count();
    let routes: BTreeSet<_> = routes.into_iter().map(|r| (r.to, r.tunnel)).collect();
    let link = &desired.link;
    let missing =
        peers.iter().filter(|(to, peer)| !routes.contains(&(**to, RouteTunnel::to_peer(link, peer))));
    changes.extend(missing.map(|peer| missing_route(link, peer, &mut plain, observed)));

    changes.extend(stale_neighbours.into_iter().map(|(ip, _)| Change::RemoveNeighbour(*ip)));
    changes.extend(stale_fdb.into_iter().map(|(mac, ip)| Change::RemoveFdb(*mac, *ip)));

    let finds_hosts = desired.link.kind.finds_hosts();
    let is_useful = |network: &Subnet| finds_hosts || Route::can_reserve(*network);
    let Some(network) = desired.network.filter(is_useful) else { return };
    let whole = if finds_hosts { Route::to_all(network) } else { Route::reserving(network) };
    let is_alike = |route: &&Route| route.is_reserving() || finds_hosts && **route == Route::to_all(route.to);
    let found: Vec<&Route> = observed.routes.iter().filter(is_alike).collect();
    if !found.contains(&&whole) {
        changes.push(Change::SetRoute(whole));
    }
    changes
        .extend(found.into_iter().filter(|route| **route != whole).map(|route| Change::RemoveRoute(*route)));
}

/// Makes a route to a new peer. `plain` counts those that name their next hop themselves.
fn missing_route(
    link: &LinkSpec,
    (to, peer): (&Subnet, &VxlanPeer),
    plain: &mut usize,
    observed: &Observed,
) -> Change {
    let tunnel = RouteTunnel::to_peer(link, peer);
    let is_plain = *plain < PLAIN_ROUTES || !observed.has_next_hops || tunnel.is_some();
    *plain += usize::from(is_plain);
    Change::SetRoute(if is_plain { Route { tunnel, ..Route::to_peer(*to) } } else { Route::by_next_hop(*to) })
}

type EntryList<'a, K, V> = Vec<(&'a K, &'a V)>;

/// The entries of `wanted` that are missing or other in `found`, and those of `found` that nobody wants. Both are walked side by
/// side: there may be thousands, of which one has changed.
fn differences<'a, K: Ord, V: PartialEq>(
    wanted: &'a BTreeMap<K, V>,
    found: &'a BTreeMap<K, V>,
) -> (EntryList<'a, K, V>, EntryList<'a, K, V>) {
    let (mut wrong, mut stale) = (Vec::new(), Vec::new());
    let mut found = found.iter().peekable();
    for (key, value) in wanted {
        while let Some(other) = found.next_if(|(other, _)| *other < key) {
            stale.push(other);
        }
        if found.next_if(|(other, _)| *other == key).is_none_or(|(_, found)| found != value) {
            wrong.push((key, value));
        }
    }
    stale.extend(found);
    (wrong, stale)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
