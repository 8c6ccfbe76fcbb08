//! Lists the host's devices with their bridges, queues and filters.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_route::link::{LinkAttribute, LinkLayerType, LinkMessage, LinkXdp, XdpAttached};
use overlay_types::{Family, VtepMac};

use super::answers::{any_neighbour, attribute, number};
use super::decode::{interface, link_state, local_address};
use super::netlink::{Netlink, NetlinkError};
use super::requests::List;
use super::traffic_control::{Side, Slot};

/// A device, as far as it bears on the way of a packet through the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct LinkInfo {
    pub index: u32,
    pub name: String,
    /// As `ip link` calls it: `veth`, `bridge`, `ipip`...
    pub kind: String,
    pub is_ethernet: bool,
    /// The bridge or bond that it is a port of.
    pub master: Option<u32>,
    /// Whether its other end is in another network namespace.
    pub leads_elsewhere: bool,
    pub addresses: Vec<IpAddr>,
    /// Whether packets wait in a queue before they leave. Virtual devices have none unless somebody shapes their traffic.
    pub has_queue: bool,
    /// Whether it has the queueing discipline `ingress`, which leaves no room for `clsact`.
    pub has_ingress_queue: bool,
    /// Whether it has the queueing discipline `fq`, which tells flows apart by their sockets.
    pub queues_by_socket: bool,
    pub has_xdp: bool,
    /// The most bytes and segments that it takes in one piece (GSO).
    pub largest: [u32; 2],
    pub filters: Vec<(Side, Slot)>,
    pub received_packets: u64,
}

impl Netlink {
    /// All devices.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn wiring(&self) -> Result<Vec<LinkInfo>, NetlinkError> {
        let links = self.links().await?;
        let addresses = self.addresses().await?;
        let queues = self.queues().await?;
        let mut devices: Vec<LinkInfo> = links.iter().map(wired).collect();
        for device in &mut devices {
            let own = addresses.iter().filter(|address| address.header.index == device.index);
            device.addresses = own.filter_map(local_address).map(|(address, _)| address).collect();
            let [ingress, clsact, fq] =
                ["ingress", "clsact", "fq"].map(|kind| queues.contains(&(device.index, kind.to_owned())));
            (device.has_ingress_queue, device.queues_by_socket) = (ingress, fq);
            for side in Side::BOTH.into_iter().filter(|side| clsact || (ingress && *side == Side::Arriving)) {
                let slots = self.filters(device.index, side).await?;
                device.filters.extend(slots.into_iter().map(|slot| (side, slot)));
            }
        }
        Ok(devices)
    }

    /// The neighbours of these bridges, each with its hardware address and the port that the bridge has seen that at.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn behind_bridges(&self, bridges: &[u32]) -> Result<Vec<(IpAddr, [u8; 6], u32)>, NetlinkError> {
        let ours = bridges.to_vec();
        // `struct ndmsg`, `NDA_MASTER` and `NDA_LLADDR`.
        let station = move |body: &[u8]| {
            let bridge = number(attribute(body, 12, 9)?, 0)?;
            let mac = <[u8; 6]>::try_from(attribute(body, 12, 2)?).ok()?;
            ours.contains(&bridge).then_some(((bridge, mac), number(body, 4)?))
        };
        let ports: BTreeMap<_, _> =
            self.bulk.list((List::Fdb, self.family), station).await?.into_iter().collect();
        let mut found = Vec::new();
        for (bridge, family) in bridges.iter().flat_map(|bridge| Family::ALL.map(|family| (*bridge, family)))
        {
            let neighbours =
                self.bulk.list((List::Neighbours, family), move |body| any_neighbour(body, bridge)).await?;
            let behind =
                |(mac, ip): (VtepMac, IpAddr)| Some((ip, mac.octets(), *ports.get(&(bridge, mac.octets()))?));
            found.extend(neighbours.into_iter().filter_map(behind));
        }
        Ok(found)
    }
}

fn wired(link: &LinkMessage) -> LinkInfo {
    let mut device = LinkInfo {
        index: link.header.index,
        name: interface(link).name,
        kind: link_state(link).kind.name().to_owned(),
        is_ethernet: link.header.link_layer_type == LinkLayerType::Ether,
        // More is only for BIG TCP, which takes no shortcut.
        largest: [65_536, 65_535],
        ..LinkInfo::default()
    };
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::Controller(master) => device.master = Some(*master),
            LinkAttribute::LinkNetNsId(_) => device.leads_elsewhere = true,
            // The second is that of a device that has never been up.
            LinkAttribute::Qdisc(name) => device.has_queue = !["noqueue", "noop"].contains(&name.as_str()),
            LinkAttribute::Xdp(xdp) => device.has_xdp = !xdp.contains(&LinkXdp::Attached(XdpAttached::None)),
            LinkAttribute::GsoMaxSize(bytes) | LinkAttribute::GsoIpv4MaxSize(bytes) => {
                device.largest[0] = device.largest[0].min(*bytes);
            }
            LinkAttribute::GsoMaxSegs(segments) => device.largest[1] = *segments,
            LinkAttribute::Stats64(counted) => device.received_packets = counted.rx_packets,
            _ => {}
        }
    }
    device
}
