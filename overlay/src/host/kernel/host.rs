//! Reads the host's own network configuration, without the overlay: its interfaces, their networks, and its
//! routes. Also removes and restores routes when an overlay route shadows one of those networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteNextHopFlags, RouteProtocol, RouteScope, RouteType,
};
use overlay_api::host_networks::{ReachableNetwork, ReachedBy, is_overlay_device};
use overlay_types::{Family, Subnet};

use super::decode::{interface, is_main, output_interface, route, route_to, stable_address};
use super::netlink::{Netlink, NetlinkError, failed};
use super::route_tags;
use super::state::{Change, Route};
use crate::host::underlay::endpoint::HostInterfaces;
use crate::host::underlay::iface::Interface;

impl Netlink {
    /// Reads the host's state, including the addresses of both families. `can_reach` is the value of
    /// `-iface-can-reach`. Only the routes that overlap `network` are returned, because a router may have a
    /// million.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn host_state(
        &self,
        can_reach: Option<IpAddr>,
        network: Option<Subnet>,
    ) -> Result<HostInterfaces, NetlinkError> {
        let links = self.links().await?;
        let addresses = self.addresses().await?;
        let overlay = links.iter().map(interface).filter(|i| is_overlay_device(&i.name)).map(|i| i.index);
        let routes = self.routes_except(overlay.collect()).await?;
        let mut state =
            HostInterfaces { interfaces: links.iter().map(interface).collect(), ..HostInterfaces::default() };
        let mut bridges = Vec::new();
        for link in &links {
            let index = link.header.index;
            let flags = link.header.flags;
            if flags.contains(LinkFlags::Up) {
                state.up.insert(index);
            }
            if flags.contains(LinkFlags::LowerUp) {
                state.carrier.insert(index);
            }
            match kind(link) {
                Some(InfoKind::Dummy) => drop(state.address_only.insert(index)),
                Some(InfoKind::Bridge) => bridges.push(index),
                _ if flags.contains(LinkFlags::Loopback) => drop(state.address_only.insert(index)),
                _ => {}
            }
        }
        for message in &addresses {
            let index = message.header.index;
            let Some(interface) = state.interfaces.iter_mut().find(|i| i.index == index) else { continue };
            let Some((address, len)) = stable_address(message) else { continue };
            interface.addresses.push(address);
            if address.is_ipv6() && message.header.flags.contains(AddressHeaderFlags::Deprecated) {
                state.deprecated.insert(address);
            }
            if Family::of(address) != self.family {
                continue;
            }
            let name = interface.name.clone();
            state.networks.push(ReachableNetwork {
                network: Subnet::host(address),
                interface: name,
                by: ReachedBy::Host,
            });
            for network in connected(message, address, len) {
                let is_gateway = bridges.contains(&index) && address == network.first_host();
                let by = ReachedBy::Address { is_gateway };
                state.networks.push(ReachableNetwork { network, interface: interface.name.clone(), by });
            }
        }
        for interface in &mut state.interfaces {
            interface.addresses.sort_by_key(|address| state.deprecated.contains(address));
        }
        let names: BTreeMap<u32, &str> =
            state.interfaces.iter().map(|i| (i.index, i.name.as_str())).collect();
        if let Some(network) = network {
            for message in &routes {
                let list = if is_main(message) { &mut state.networks } else { &mut state.policy_routes };
                list.extend(reached_by_route(message, network, &names));
            }
        }
        let defaults = routes.iter().filter(|r| is_unicast(r) && r.header.destination_prefix_length == 0);
        if let Some(default) = defaults.clone().next() {
            state.default = live_interfaces(default).first().copied().or_else(|| output_interface(default));
            state.source = preferred_source(default);
        }
        state.uplinks = defaults.flat_map(live_interfaces).collect();
        if let Some(address) = can_reach {
            state.reach = self.interface_towards(address).await?;
        }
        Ok(state)
    }

    /// Removes an earlier run's routes to those peer subnets for which `harmful` returns true. Returns
    /// the subnets with their devices.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn withdraw_routes(
        &self,
        state: &HostInterfaces,
        harmful: impl Fn(Subnet) -> bool,
    ) -> Result<Vec<(Interface, Subnet)>, NetlinkError> {
        let overlay_device =
            |index: u32| state.interfaces.iter().find(|i| i.index == index && is_overlay_device(&i.name));
        let mut withdrawn = Vec::new();
        for message in self.routes().await?.iter().filter(|message| is_main(message)) {
            let device = output_interface(message).and_then(overlay_device);
            let harmful = route(message).filter(|route| route.is_to_peer() && harmful(route.to));
            if let Some((device, route)) = device.zip(harmful) {
                self.apply_entries(&device.name, device.index, &[Change::RemoveRoute(route)]).await?;
                withdrawn.push((device.clone(), route.to));
            }
        }
        Ok(withdrawn)
    }

    /// Restores the route to a peer's subnet.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn restore_peer_route(&self, device: &Interface, subnet: Subnet) -> Result<(), NetlinkError> {
        let change = Change::SetRoute(Route::to_peer(subnet));
        self.apply_entries(&device.name, device.index, &[change]).await
    }

    /// Restores the connected route to an interface's network, and returns whether it was missing. The kernel
    /// creates that route together with the address, but flannel replaces it if a peer has the same subnet.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn restore_connected_route(
        &self,
        state: &HostInterfaces,
        network: Subnet,
    ) -> Result<bool, NetlinkError> {
        let is_connected =
            |r: &&ReachableNetwork| r.network == network && matches!(r.by, ReachedBy::Address { .. });
        let connected = state.networks.iter().filter(is_connected);
        let found = connected.into_iter().find_map(|r| {
            let interface = state.interfaces.iter().find(|i| i.name == r.interface)?;
            let address = interface.addresses.iter().find(|address| network.contains(**address))?;
            state.up.contains(&interface.index).then_some((interface.index, *address))
        });
        let Some((index, address)) = found else { return Ok(false) };
        let is_route_to_network =
            |message: &RouteMessage| is_unicast(message) && route(message).is_some_and(|r| r.to == network);
        if self.routes().await?.iter().any(is_route_to_network) {
            return Ok(false);
        }
        let mut message = route_to(network)
            .output_interface(index)
            .protocol(RouteProtocol::Kernel)
            .scope(RouteScope::Link)
            .build();
        message.attributes.push(RouteAttribute::PrefSource(address.into()));
        let request = self.handle.route().add(message).execute().await;
        request.map_err(failed(format!("restore the route to {network}")))?;
        Ok(true)
    }
}

pub(super) fn kind(link: &LinkMessage) -> Option<&InfoKind> {
    let infos = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    });
    infos?.iter().find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    })
}

/// Returns the output interfaces of a route. For a multipath route, skips the next hops that are down.
fn live_interfaces(route: &RouteMessage) -> Vec<u32> {
    let down = RouteNextHopFlags::Dead | RouteNextHopFlags::LinkDown;
    let hops = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::MultiPath(hops) => Some(hops),
        _ => None,
    });
    match hops {
        Some(hops) => {
            hops.iter().filter(|hop| !hop.flags.intersects(down)).map(|hop| hop.interface_index).collect()
        }
        None => output_interface(route).into_iter().collect(),
    }
}

fn preferred_source(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
        RouteAttribute::PrefSource(RouteAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
        _ => None,
    })
}

/// Returns the directly connected network of an address, or both ends for a point-to-point link.
fn connected(message: &AddressMessage, local: IpAddr, len: u8) -> Vec<Subnet> {
    let remote = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Address(ip) if *ip != local => Some(*ip),
        _ => None,
    });
    match remote {
        Some(remote) => {
            [Some(Subnet::host(local)), Subnet::containing(remote, len)].into_iter().flatten().collect()
        }
        None => Subnet::containing(local, len).into_iter().collect(),
    }
}

/// Returns whether this is a unicast route in the main table. Blackhole and prohibit routes forward nothing,
/// and other tables apply to only some packets.
fn is_unicast(message: &RouteMessage) -> bool {
    is_main(message) && message.header.kind == RouteType::Unicast
}

/// Returns the destination of a unicast route if it overlaps `network`. Skips the kernel's connected routes,
/// which the addresses already cover, and overlayd's own routes.
fn reached_by_route(
    message: &RouteMessage,
    network: Subnet,
    names: &BTreeMap<u32, &str>,
) -> Option<ReachableNetwork> {
    if message.header.kind != RouteType::Unicast
        || [RouteProtocol::Kernel, route_tags::PROTOCOL].contains(&message.header.protocol)
    {
        return None;
    }
    let Route { to, gateway, .. } = route(message)?;
    let interface = output_interface(message).and_then(|index| names.get(&index).copied()).unwrap_or("?");
    (to.overlaps(network) && !is_overlay_device(interface)).then(|| ReachableNetwork {
        network: to,
        interface: interface.to_owned(),
        by: ReachedBy::Route(gateway),
    })
}
