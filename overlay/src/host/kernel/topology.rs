//! Lists the host's devices with their bridges, qdiscs and tc filters, and the neighbours behind each bridge
//! port. The eBPF fast path uses this topology to decide where it can be attached.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_route::link::{LinkAttribute, LinkLayerType, LinkMessage, LinkXdp, XdpAttached};
use overlay_types::{Family, VtepMac};

use super::decode::{interface, link_state, local_address};
use super::netlink::{Netlink, NetlinkError};
use super::requests::DumpKind;
use super::responses::{any_neighbour, attribute, read_u32};
use super::traffic_control::{Slot, TcHook};

/// The properties of a device that affect a packet's path through the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct LinkInfo {
    pub index: u32,
    pub name: String,
    /// The kind as `ip link` shows it, such as `veth`, `bridge` or `ipip`.
    pub kind: String,
    pub is_ethernet: bool,
    /// The bridge or bond that it is a port of.
    pub master: Option<u32>,
    /// Whether its other end is in another network namespace.
    pub has_peer_in_other_netns: bool,
    pub addresses: Vec<IpAddr>,
    /// Whether the device has a root qdisc that queues packets. Virtual devices have none unless their
    /// traffic is shaped.
    pub has_queue: bool,
    /// Whether the device has the `ingress` qdisc, which cannot coexist with `clsact`.
    pub has_ingress_queue: bool,
    /// Whether the device has the `fq` qdisc, which identifies flows by their sockets.
    pub queues_by_socket: bool,
    /// Whether a tc filter treats outgoing packets by the device on which they have arrived. This is not
    /// determined for the containers' ports.
    pub classifies_by_input: bool,
    pub has_xdp: bool,
    /// The device's GSO limits: the maximum size in bytes, and the maximum number of segments.
    pub gso_limits: [u32; 2],
    pub filters: Vec<(TcHook, Slot)>,
    pub received_packets: u64,
}

impl Netlink {
    /// Lists all devices with their addresses, qdiscs and tc filters.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn topology(&self) -> Result<Vec<LinkInfo>, NetlinkError> {
        let links = self.links().await?;
        let addresses = self.addresses().await?;
        let qdiscs = self.qdiscs().await?;
        let mut devices: Vec<LinkInfo> = links.iter().map(link_info).collect();
        for device in &mut devices {
            let own = addresses.iter().filter(|address| address.header.index == device.index);
            device.addresses = own.filter_map(local_address).map(|(address, _)| address).collect();
            let [ingress, clsact, fq] =
                ["ingress", "clsact", "fq"].map(|kind| qdiscs.contains_key(&(device.index, kind.to_owned())));
            device.has_ingress_queue = ingress;
            device.queues_by_socket = fq;
            if device.kind != "veth" || device.master.is_none() {
                let mut handles = Vec::new();
                for ((index, kind), found) in &qdiscs {
                    if *index == device.index && kind != "ingress" {
                        handles.extend_from_slice(found);
                    }
                }
                device.classifies_by_input = self.classifies_by_input(device.index, handles).await?;
            }
            for hook in
                TcHook::BOTH.into_iter().filter(|hook| clsact || (ingress && *hook == TcHook::Ingress))
            {
                let slots = self.filters(device.index, hook).await?;
                device.filters.extend(slots.into_iter().map(|slot| (hook, slot)));
            }
        }
        Ok(devices)
    }

    /// Lists the neighbours of these bridges, each with its MAC address and the index of the port on which
    /// the bridge learned it.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn bridge_neighbours(
        &self,
        bridges: &[u32],
    ) -> Result<Vec<(IpAddr, [u8; 6], u32)>, NetlinkError> {
        let ours = bridges.to_vec();
        // `struct ndmsg`, `NDA_MASTER` and `NDA_LLADDR`.
        let fdb_entry = move |body: &[u8]| {
            let bridge = read_u32(attribute(body, 12, 9)?, 0)?;
            let mac = <[u8; 6]>::try_from(attribute(body, 12, 2)?).ok()?;
            ours.contains(&bridge).then_some(((bridge, mac), read_u32(body, 4)?))
        };
        let ports: BTreeMap<_, _> =
            self.bulk.list((DumpKind::Fdb, self.family), fdb_entry).await?.into_iter().collect();
        let mut found = Vec::new();
        for (bridge, family) in bridges.iter().flat_map(|bridge| Family::ALL.map(|family| (*bridge, family)))
        {
            let neighbours = self
                .bulk
                .list((DumpKind::Neighbours, family), move |body| any_neighbour(body, bridge))
                .await?;
            let with_port =
                |(mac, ip): (VtepMac, IpAddr)| Some((ip, mac.octets(), *ports.get(&(bridge, mac.octets()))?));
            found.extend(neighbours.into_iter().filter_map(with_port));
        }
        Ok(found)
    }
}

fn link_info(link: &LinkMessage) -> LinkInfo {
    let mut device = LinkInfo {
        index: link.header.index,
        name: interface(link).name,
        kind: link_state(link).kind.name().to_owned(),
        is_ethernet: link.header.link_layer_type == LinkLayerType::Ether,
        // Higher limits apply only to BIG TCP, which does not use the fast path.
        gso_limits: [65_536, 65_535],
        ..LinkInfo::default()
    };
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::Controller(master) => device.master = Some(*master),
            LinkAttribute::LinkNetNsId(_) => device.has_peer_in_other_netns = true,
            // `noop` is the qdisc of a device that has never been up.
            LinkAttribute::Qdisc(name) => device.has_queue = !["noqueue", "noop"].contains(&name.as_str()),
            LinkAttribute::Xdp(xdp) => device.has_xdp = !xdp.contains(&LinkXdp::Attached(XdpAttached::None)),
            LinkAttribute::GsoMaxSize(bytes) | LinkAttribute::GsoIpv4MaxSize(bytes) => {
                device.gso_limits[0] = device.gso_limits[0].min(*bytes);
            }
            LinkAttribute::GsoMaxSegs(segments) => device.gso_limits[1] = *segments,
            LinkAttribute::Stats64(counted) => device.received_packets = counted.rx_packets,
            _ => {}
        }
    }
    device
}
