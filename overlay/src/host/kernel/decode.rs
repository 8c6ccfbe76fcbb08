//! Converts rtnetlink messages into the types of [`super::state`] and [`crate::host::underlay::iface`]. This
//! module performs no I/O.

use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoIpTunnel, InfoTun, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, TunType,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage};
use overlay_types::{Family, Subnet, VtepMac};
use rtnetlink::RouteMessageBuilder;

use super::state::{KindState, LinkState, Route, TapState, VxlanState};
use crate::host::underlay::iface::Interface;

pub(super) fn interface(link: &LinkMessage) -> Interface {
    let mut interface =
        Interface { index: link.header.index, name: String::new(), mtu: 0, addresses: Vec::new() };
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::IfName(name) => interface.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => interface.mtu = *mtu,
            _ => {}
        }
    }
    interface
}

pub(super) fn link_state(link: &LinkMessage) -> LinkState {
    let mut state = LinkState {
        index: link.header.index,
        kind: KindState::Other("device".to_owned()),
        mac: None,
        mtu: 0,
        up: link.header.flags.contains(LinkFlags::Up),
        promiscuous: false,
    };
    let mut queue_length = 0;
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::Mtu(mtu) => state.mtu = *mtu,
            LinkAttribute::TxQueueLen(length) => queue_length = *length,
            LinkAttribute::Promiscuity(count) => state.promiscuous = *count > 0,
            LinkAttribute::Address(bytes) => {
                let bytes = <[u8; 6]>::try_from(bytes.as_slice()).ok();
                state.mac = bytes.and_then(|b| VtepMac::try_from(b).ok());
            }
            LinkAttribute::LinkInfo(infos) => {
                // The kind comes before its options.
                for info in infos {
                    match info {
                        LinkInfo::Kind(kind) => state.kind = KindState::Other(kind.to_string()),
                        LinkInfo::Data(InfoData::Vxlan(options)) => {
                            state.kind = KindState::Vxlan(vxlan_state(options));
                        }
                        LinkInfo::Data(InfoData::Tun(options)) => state.kind = tun_state(options),
                        LinkInfo::Data(InfoData::IpTunnel(options)) if state.kind.name() == "ipip" => {
                            state.kind = KindState::IpIp(options.iter().find_map(|option| match option {
                                InfoIpTunnel::Local(ip) if !ip.is_unspecified() => Some(IpAddr::from(*ip)),
                                _ => None,
                            }));
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    if let KindState::Tap(tap) = &mut state.kind {
        tap.queue_length = queue_length;
    }
    state
}

/// Decodes the options of a TUN or TAP device, which kernels report since 4.17.
fn tun_state(options: &[InfoTun]) -> KindState {
    let mut tap = TapState::default();
    let mut is_tap = false;
    for option in options {
        match *option {
            InfoTun::Type(kind) => is_tap = kind == TunType::Tap,
            InfoTun::VnetHdr(is_on) => tap.vnet_hdr = is_on,
            InfoTun::Persist(is_on) => tap.persist = is_on,
            InfoTun::MultiQueue(is_on) => tap.multi_queue = is_on,
            InfoTun::NumQueues(count) | InfoTun::NumDisabledQueues(count) => {
                tap.queues = tap.queues.saturating_add(count);
            }
            _ => {}
        }
    }
    if is_tap { KindState::Tap(tap) } else { KindState::Other("tun".to_owned()) }
}

fn vxlan_state(options: &[InfoVxlan]) -> VxlanState {
    let mut state = VxlanState::default();
    for option in options {
        match option {
            InfoVxlan::Id(vni) => state.vni = *vni,
            InfoVxlan::Port(port) => state.port = *port,
            InfoVxlan::Link(index) => state.parent = *index,
            InfoVxlan::Local(ip) => state.local = Some((*ip).into()),
            InfoVxlan::Local6(ip) => state.local = Some((*ip).into()),
            InfoVxlan::Group(ip) => state.group = Some((*ip).into()),
            InfoVxlan::Group6(ip) => state.group = Some((*ip).into()),
            InfoVxlan::Gbp => state.gbp = true,
            InfoVxlan::Learning(on) => state.learning = *on,
            InfoVxlan::L2Miss(on) => state.l2miss = *on,
            InfoVxlan::CollectMetadata(on) => state.external = *on,
            _ => {}
        }
    }
    state
}

/// Returns the local address in a message, and its prefix length.
pub(super) fn local_address(message: &AddressMessage) -> Option<(IpAddr, u8)> {
    let find = |want_local: bool| {
        message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Local(ip) if want_local => Some(*ip),
            AddressAttribute::Address(ip) if !want_local => Some(*ip),
            _ => None,
        })
    };
    find(true).or_else(|| find(false)).map(|ip| (ip, message.header.prefix_len))
}

/// Works like [`local_address`], but skips IPv6 addresses that are temporary (the host rotates them daily) or
/// have failed duplicate address detection.
pub(super) fn stable_address(message: &AddressMessage) -> Option<(IpAddr, u8)> {
    // For IPv6, the `Secondary` bit means `IFA_F_TEMPORARY`.
    let unstable = AddressHeaderFlags::Secondary | AddressHeaderFlags::DadFailed;
    local_address(message).filter(|(ip, _)| ip.is_ipv4() || !message.header.flags.intersects(unstable))
}

/// Returns whether the route is in the main routing table.
pub(super) fn is_main(route: &RouteMessage) -> bool {
    let table = route.attributes.iter().find_map(|a| match a {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    table.unwrap_or(route.header.table.into()) == u32::from(RouteHeader::RT_TABLE_MAIN)
}

/// Starts building a unicast route to `network` in the main table.
pub(super) fn route_to(network: Subnet) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static().destination_prefix(network.base(), network.len())
}

pub(super) fn output_interface(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        RouteAttribute::MultiPath(hops) => hops.first().map(|hop| hop.interface_index),
        _ => None,
    })
}

pub(super) fn route(message: &RouteMessage) -> Option<Route> {
    let ip = |address: &RouteAddress| match address {
        RouteAddress::Inet(ip) => Some(IpAddr::from(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::from(*ip)),
        _ => None,
    };
    let family = if message.header.address_family == AddressFamily::Inet6 { Family::V6 } else { Family::V4 };
    let mut to = family.unspecified();
    let mut gateway = None;
    let mut next_hop = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => to = ip(address)?,
            RouteAttribute::Gateway(address) => gateway = ip(address),
            RouteAttribute::NhId(id) => next_hop = Some(*id),
            _ => {}
        }
    }
    let onlink = message.header.flags.contains(RouteFlags::OnLink);
    let to = Subnet::new(to, message.header.destination_prefix_length)?;
    let tos = message.header.tos;
    Some(Route { to, gateway, onlink, next_hop, tos })
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::link::InfoKind;

    use super::*;

    fn tun(options: &[InfoTun]) -> KindState {
        let mut link = LinkMessage::default();
        link.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Tun),
            LinkInfo::Data(InfoData::Tun(options.to_vec())),
        ]));
        link_state(&link).kind
    }

    #[test]
    fn tap_devices_are_distinguished_from_tun_devices() {
        let tap = tun(&[
            InfoTun::Type(TunType::Tap),
            InfoTun::Pi(false),
            InfoTun::VnetHdr(true),
            InfoTun::Persist(true),
            InfoTun::MultiQueue(true),
            InfoTun::NumQueues(2),
            InfoTun::NumDisabledQueues(1),
        ]);
        assert_eq!(
            tap,
            KindState::Tap(TapState {
                multi_queue: true,
                persist: true,
                vnet_hdr: true,
                queues: 3,
                ..TapState::default()
            })
        );
        assert_eq!(tun(&[InfoTun::Type(TunType::Tap)]), KindState::Tap(TapState::default()));
        assert_eq!(
            tun(&[InfoTun::Type(TunType::Tun), InfoTun::MultiQueue(true)]),
            KindState::Other("tun".into())
        );
        assert_eq!(tun(&[]), KindState::Other("tun".into()));
    }
}
