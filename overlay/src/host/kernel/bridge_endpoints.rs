//! Discovers which containers and IP addresses are behind the ports of the container bridges, and enables
//! bridge netfilter (`br_netfilter`) on those bridges. Network isolation and the load balancer need both.
//!
//! The attribute numbers are from `linux/if_link.h` and `linux/if_addr.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use netlink_sys::Socket;
use nix::libc::NETLINK_ROUTE;
use nix::libc::{EACCES, EINVAL, ENODEV};
use overlay_types::{Family, Subnet};

use super::bulk::{REQUEST_ACK, REQUEST_DUMP, query};
use super::netlink::is_ipv6_link_local;
use super::nftables::batch::{attribute, nested, text};
use super::nftables::expression::Expression;
use super::nftables::table::try_rule;
use super::nftables::{self, IPV4};
use super::responses::{self, address, read_u32};
use super::sysctl;

/// `RTM_NEWLINK`, `RTM_GETLINK` and `RTM_GETADDR`, each with its netlink flags.
const CHANGE_LINK: [u16; 2] = [16, REQUEST_ACK];
const LINKS: [u16; 2] = [18, REQUEST_DUMP];
const ADDRESSES: [u16; 2] = [22, REQUEST_DUMP];
/// `IFLA_LINKINFO`, and `IFLA_INFO_DATA` in it.
const SETTINGS: [u16; 2] = [18, 2];
/// `IFLA_INFO_SLAVE_DATA` in `IFLA_LINKINFO`, and `IFLA_BRPORT_MODE` in it.
const HAIRPIN_MODE: [u16; 2] = [5, 4];

/// The network namespace of a container or pod that is attached to a bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BridgeEndpoint {
    /// The interface index of the endpoint's first port. It is not reused for later endpoints.
    pub id: u32,
    /// The names of the endpoint's ports on the overlay's bridges.
    pub ports: Vec<String>,
    /// The interface indexes of those ports.
    pub port_indexes: Vec<u32>,
    /// The endpoint's ports on all bridges, each with the MAC address on the container's side. Its packets
    /// may leave through any of them. A later endpoint may reuse a port name (podman) or a MAC address
    /// (Docker), but not both.
    pub attachments: Vec<(String, [u8; 6])>,
    /// The endpoint's addresses on bridges outside the overlay.
    pub other_addresses: Vec<IpAddr>,
}

/// A snapshot of the endpoints on the overlay's bridges, which are the bridges with an address in this host's
/// subnets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BridgeEndpoints {
    /// The endpoints by IP address. Contains only addresses in this host's subnets.
    pub by_address: BTreeMap<IpAddr, BridgeEndpoint>,
    /// The addresses that several endpoints have on the overlay's bridges, each with a port of each endpoint.
    pub duplicates: BTreeMap<IpAddr, Vec<String>>,
    /// All ports of the overlay's bridges.
    pub ports: BTreeSet<String>,
    /// The host's own addresses.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The address families for which each of the overlay's bridges has its `nf_call_*` option turned off, by
    /// interface index.
    unfiltered: BTreeMap<u32, Vec<Family>>,
    /// The interface indexes of the ports in hairpin mode.
    hairpin_ports: BTreeSet<u32>,
}

/// The attributes of a host device that endpoint discovery needs.
struct Link {
    index: u32,
    name: String,
    /// The interface index of the bridge of which the device is a port.
    bridge: Option<u32>,
    /// The ID of the network namespace that holds the device's veth peer.
    namespace: Option<u32>,
    /// The interface index of the veth peer in `namespace`.
    peer: Option<u32>,
    /// For a bridge, the families for which its `nf_call_*` option is off.
    unfiltered: Vec<Family>,
    /// For a bridge port, whether it is in hairpin mode.
    is_hairpin: bool,
}

/// Returns `IFLA_BR_NF_CALL_IPTABLES` or `IFLA_BR_NF_CALL_IP6TABLES`.
fn nf_call_attribute(family: Family) -> u16 {
    if family == Family::V4 { 36 } else { 37 }
}

impl BridgeEndpoints {
    /// Reads the endpoints that have addresses in the subnets `own`. If two endpoints have the same address,
    /// the one that had it in the snapshot `before` keeps it.
    ///
    /// # Errors
    /// Fails if a netlink request fails. Querying other namespaces requires Linux 4.20.
    pub(crate) fn read(own: &[Subnet], before: &Self) -> io::Result<Self> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        socket.set_netlink_strict_chk(true)?;
        let is_own = |address: &IpAddr| own.iter().any(|subnet| subnet.contains(*address));
        let mut links = query(&socket, LINKS, 0, &[0; 12], |body| parse_link(body, own))?;
        links.sort_by_key(|link| link.index);
        let host_addresses = addresses(&socket, None)?;
        let overlay_bridges: BTreeSet<u32> =
            host_addresses.iter().filter(|assigned| is_own(&assigned.1)).map(|assigned| assigned.0).collect();
        let mut snapshot = Self {
            host_addresses: host_addresses.iter().map(|assigned| assigned.1).collect(),
            ..Self::default()
        };
        let mut endpoints: BTreeMap<u32, BridgeEndpoint> = BTreeMap::new();
        // Both collections identify a port by its container end: `(namespace ID, interface index)`.
        let mut non_overlay_ends = BTreeSet::new();
        let mut all_ports = BTreeMap::new();
        let mut overlay_ports = BTreeMap::new();
        for Link { index, name, bridge, namespace, peer, unfiltered, is_hairpin } in links {
            snapshot.hairpin_ports.extend(is_hairpin.then_some(index));
            if overlay_bridges.contains(&index) && !unfiltered.is_empty() {
                snapshot.unfiltered.insert(index, unfiltered);
            }
            let Some(is_ours) = bridge.map(|bridge| overlay_bridges.contains(&bridge)) else { continue };
            snapshot.ports.extend(is_ours.then(|| name.clone()));
            let Some(endpoint) = namespace.map(|namespace| endpoints.entry(namespace).or_default()) else {
                continue;
            };
            non_overlay_ends.extend(namespace.zip(peer).filter(|_| !is_ours));
            if is_ours && endpoint.ports.is_empty() {
                endpoint.id = index;
            }
            endpoint.ports.extend(is_ours.then(|| name.clone()));
            endpoint.port_indexes.extend(is_ours.then_some(index));
            if is_ours {
                overlay_ports.extend(namespace.zip(peer).map(|end| (end, name.clone())));
            }
            all_ports.extend(namespace.zip(peer).map(|end| (end, name)));
        }
        for (namespace, mut endpoint) in
            endpoints.into_iter().filter(|(_, endpoint)| !endpoint.ports.is_empty())
        {
            let devices = empty_if_inaccessible(mac_addresses(&socket, namespace))?;
            endpoint.attachments = devices
                .into_iter()
                .filter_map(|(index, mac)| Some((all_ports.remove(&(namespace, index))?, mac)))
                .collect();
            if endpoint.attachments.is_empty() {
                continue;
            }
            let inside = empty_if_inaccessible(addresses(&socket, Some(namespace)))?;
            let others = inside.iter().filter(|assigned| {
                non_overlay_ends.contains(&(namespace, assigned.0)) && !is_ipv6_link_local(assigned.1)
            });
            endpoint.other_addresses = others.map(|assigned| assigned.1).collect();
            // An address on another device, such as a nested Docker's bridge, conflicts with nothing.
            let attached = inside.iter().filter(|assigned| is_own(&assigned.1));
            let ports: BTreeMap<IpAddr, &String> = attached
                .filter_map(|(index, address)| Some((*address, overlay_ports.get(&(namespace, *index))?)))
                .collect();
            for (address, port) in ports {
                snapshot.duplicates.entry(address).or_default().push(port.clone());
            }
            for address in inside.into_iter().map(|assigned| assigned.1).filter(is_own) {
                let rank =
                    |endpoint: &BridgeEndpoint| (before.holder(address) == Some(endpoint.id), endpoint.id);
                if snapshot.by_address.get(&address).is_none_or(|other| rank(other) < rank(&endpoint)) {
                    snapshot.by_address.insert(address, endpoint.clone());
                }
            }
        }
        snapshot.duplicates.retain(|_, ports| ports.len() > 1);
        Ok(snapshot)
    }

    /// Returns the ID of the endpoint that has `address`.
    pub(crate) fn holder(&self, address: IpAddr) -> Option<u32> {
        Some(self.by_address.get(&address)?.id)
    }

    /// Returns whether netfilter sees the packets between the ports of the overlay's bridges.
    pub(crate) fn are_filtered(&self) -> bool {
        let is_on = |family: &Family| sysctl::bridges_call_filter(*family).1 == Some(true);
        has_bridge_filter() && self.unfiltered.values().flatten().all(is_on)
    }

    /// Makes the overlay's bridges pass bridged packets to netfilter, without affecting the host's other
    /// bridges. Requires the module `br_netfilter`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub(crate) fn enable_bridge_netfilter(&self) -> io::Result<()> {
        self.unfiltered.iter().try_for_each(|(index, families)| {
            let on: Vec<Vec<u8>> =
                families.iter().map(|family| attribute(nf_call_attribute(*family), &[1])).collect();
            change_link(*index, &[text(1, "bridge"), nested(SETTINGS[1], &on)])
        })
    }

    /// Lets the bridge send a packet from the endpoint with this address back to that endpoint.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub(crate) fn enable_hairpin(&self, address: IpAddr) -> io::Result<()> {
        let ports = self.by_address.get(&address).into_iter().flat_map(|endpoint| &endpoint.port_indexes);
        ports.filter(|port| !self.hairpin_ports.contains(port)).try_for_each(|port| {
            change_link(*port, &[nested(HAIRPIN_MODE[0], &[attribute(HAIRPIN_MODE[1], &[1])])])
        })
    }
}

/// Returns the addresses of the host, and of all network namespaces that one of its devices leads to, each
/// with its namespace's ID. The host's own namespace has none.
///
/// # Errors
/// Fails if a netlink request fails.
pub(super) fn addresses_by_namespace() -> io::Result<Vec<(IpAddr, Option<u32>)>> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.set_netlink_strict_chk(true)?;
    let others = query(&socket, LINKS, 0, &[0; 12], |body| parse_link(body, &[])?.namespace)?;
    let others: BTreeSet<u32> = others.into_iter().collect();

    let mut found = Vec::new();
    for namespace in others.into_iter().map(Some).chain([None]) {
        let inside = empty_if_inaccessible(addresses(&socket, namespace))?;
        // Every namespace has the loopback addresses, but only the host's own use of them reaches its
        // conntrack.
        let is_visible = |address: &IpAddr| namespace.is_none() || !address.is_loopback();
        let inside = inside.into_iter().map(|(_, address)| address).filter(is_visible);
        found.extend(inside.map(|address| (address, namespace)));
    }
    Ok(found)
}

/// Returns whether the host has a device with this interface index.
///
/// # Errors
/// Fails if the netlink request fails.
pub(crate) fn has_device(index: u32) -> io::Result<bool> {
    let link = [&index.to_ne_bytes()[..], &[0; 8]].concat();
    match query(&Socket::new(NETLINK_ROUTE)?, [LINKS[0], REQUEST_ACK], 0, &link, |_| Some(())) {
        Err(error) if error.raw_os_error() == Some(ENODEV) => Ok(false),
        outcome => outcome.map(|_| true),
    }
}

/// Sets the `IFLA_LINKINFO` attributes of a device, unless it has just been deleted.
fn change_link(index: u32, settings: &[Vec<u8>]) -> io::Result<()> {
    let link = [&index.to_ne_bytes()[..], &[0; 8], &nested(SETTINGS[0], settings)].concat();
    match query(&Socket::new(NETLINK_ROUTE)?, CHANGE_LINK, 0, &link, |_| Some(())) {
        Err(error) if error.raw_os_error() != Some(ENODEV) => Err(error),
        _ => Ok(()),
    }
}

/// Returns `IFLA_LINKINFO` of a link message, if the device is a bridge.
fn bridge_info(body: &[u8]) -> Option<&[u8]> {
    let info = responses::attribute(body, 16, SETTINGS[0])?;
    (responses::attribute(info, 0, 1)? == b"bridge\0").then_some(info)
}

/// Parses a link message. The attributes are `IFLA_IFNAME` (3), `IFLA_LINK` (5), `IFLA_MASTER` (10) and
/// `IFLA_LINK_NETNSID` (37), after the 16 bytes of `struct ifinfomsg`.
fn parse_link(body: &[u8], own: &[Subnet]) -> Option<Link> {
    let field = |kind| responses::attribute(body, 16, kind);
    let settings = bridge_info(body).and_then(|info| responses::attribute(info, 0, SETTINGS[1]));
    let is_off = |family: &Family| {
        settings.and_then(|settings| responses::attribute(settings, 0, nf_call_attribute(*family)))
            == Some(&[0])
    };
    let mode = field(SETTINGS[0]).and_then(|info| {
        HAIRPIN_MODE.into_iter().try_fold(info, |outer, kind| responses::attribute(outer, 0, kind))
    });
    Some(Link {
        index: read_u32(body, 4)?,
        name: nftables::text(field(3)?),
        bridge: field(10).and_then(|value| read_u32(value, 0)),
        namespace: field(37).and_then(|value| read_u32(value, 0)),
        peer: field(5).and_then(|value| read_u32(value, 0)),
        unfiltered: own.iter().map(|subnet| subnet.family()).filter(is_off).collect(),
        is_hairpin: mode == Some(&[1]),
    })
}

/// Treats a network namespace as empty if it was just deleted, or belongs to an unrelated user namespace. Any
/// other error says nothing about the namespace, and must not unbind its addresses.
fn empty_if_inaccessible<T>(dump: io::Result<Vec<T>>) -> io::Result<Vec<T>> {
    match dump {
        Err(error) if matches!(error.raw_os_error(), Some(EINVAL | EACCES)) => Ok(Vec::new()),
        dump => dump,
    }
}

/// Returns the interface index and MAC address of each device in another namespace.
fn mac_addresses(socket: &Socket, namespace: u32) -> io::Result<Vec<(u32, [u8; 6])>> {
    // Attribute 46 is `IFLA_TARGET_NETNSID`, and attribute 1 is `IFLA_ADDRESS`.
    let request = [&[0; 12], &attribute(46, &namespace.to_ne_bytes())[..]].concat();
    query(socket, LINKS, 0, &request, |body| {
        Some((read_u32(body, 4)?, responses::attribute(body, 16, 1)?.try_into().ok()?))
    })
}

/// Returns the IP addresses in `namespace`, or in the current namespace for `None`, each with its interface
/// index.
fn addresses(socket: &Socket, namespace: Option<u32>) -> io::Result<Vec<(u32, IpAddr)>> {
    // Attribute 10 is `IFA_TARGET_NETNSID`.
    let target = namespace.map_or_default(|id| attribute(10, &id.to_ne_bytes()));
    query(socket, ADDRESSES, 0, &[&[0; 4], &target[..]].concat(), |body| {
        // If `IFA_LOCAL` is present, `IFA_ADDRESS` is the address of the remote end.
        let own = responses::attribute(body, 8, 2).or(responses::attribute(body, 8, 1))?;
        Some((read_u32(body, 4)?, address(own)?))
    })
}

/// Returns whether `br_netfilter` is loaded.
pub(crate) fn has_bridge_filter() -> bool {
    sysctl::bridges_call_filter(Family::V4).1.is_some()
}

/// Makes the kernel load `br_netfilter`, by briefly adding a rule with a `physdev` match.
///
/// By default the module filters all bridges, and Docker's rules would then cut off other programs' virtual
/// machines. So the global setting is turned off, unless `filter_all_bridges` is set.
///
/// # Errors
/// Fails if the kernel rejects a change. Use [`has_bridge_filter`] to check whether the module was loaded.
pub(crate) fn load_bridge_filter(filter_all_bridges: bool) -> io::Result<()> {
    try_rule(IPV4, &[Expression::IsBridged])?;
    if filter_all_bridges { Ok(()) } else { sysctl::disable_global_bridge_netfilter() }
}
