//! Netlink operations on container bridges: finds the bridge that serves a subnet, reports its addresses and
//! its containers' MTU, creates an empty bridge, and attaches a device to a bridge.

use std::net::IpAddr;

use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkMessage};
use overlay_api::wire::mesh::node_report::ContainerBridge;
use overlay_types::{Subnet, VtepMac};
use rtnetlink::{LinkBridge, LinkUnspec};

use super::decode::{interface, link_state, local_address};
use super::host::kind;
use super::netlink::{Netlink, NetlinkError, failed, is_ipv6_link_local};

/// A bridge of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    pub mac: [u8; 6],
    pub addresses: Vec<IpAddr>,
}

impl Bridge {
    /// Finds the bridge of the containers in `subnet`, which is the bridge that has the subnet's first host
    /// address.
    pub fn for_subnet(bridges: &[Self], subnet: Subnet) -> Option<&Self> {
        bridges.iter().find(|bridge| bridge.addresses.contains(&subnet.first_host()))
    }
}

impl Netlink {
    /// Lists all bridges with their addresses, except link-local ones.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn bridges(&self) -> Result<Vec<Bridge>, NetlinkError> {
        let links = self.links().await?;
        let mut bridges: Vec<Bridge> = links.iter().filter_map(bridge).collect();
        let addresses = self.addresses().await?;
        for message in &addresses {
            let bridge = bridges.iter_mut().find(|bridge| bridge.index == message.header.index);
            if let Some((bridge, (address, _))) = bridge.zip(self.address(message))
                && !is_ipv6_link_local(address)
            {
                bridge.addresses.push(address);
            }
        }
        Ok(bridges)
    }

    /// Returns the host's own addresses, and the networks of the bridges whose ports all belong to
    /// containers, for both address families.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn local_networks(&self) -> Result<Vec<Subnet>, NetlinkError> {
        let links = self.links().await?;
        let has_only_containers = |bridge: &u32| {
            links
                .iter()
                .filter(|link| is_port_of(link, *bridge))
                .all(|port| kind(port) == Some(&InfoKind::Veth))
        };
        let bridges: Vec<u32> =
            links.iter().filter_map(bridge).map(|bridge| bridge.index).filter(has_only_containers).collect();
        let addresses = self.addresses().await?;
        let network = |message: &AddressMessage| {
            let (address, len) = local_address(message)?;
            // Every link has the same link-local network.
            let is_container_network =
                bridges.contains(&message.header.index) && !is_ipv6_link_local(address);
            if is_container_network { Subnet::containing(address, len) } else { Some(Subnet::host(address)) }
        };
        Ok(addresses.iter().filter_map(network).collect())
    }

    /// Returns the addresses of the bridge `name` and the largest MTU of its containers, or `None` if there
    /// is no such bridge.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn container_bridge(&self, name: &str) -> Result<Option<ContainerBridge>, NetlinkError> {
        let links = self.links().await?;
        let Some(bridge) = links.iter().map(interface).find(|link| link.name == name) else {
            return Ok(None);
        };
        let ports = links.iter().filter(|link| is_port_of(link, bridge.index)).map(interface);
        let containers_mtu = ports.map(|port| port.mtu).max();
        let addresses = self.addresses_of(bridge.index).await?;
        let addresses = addresses
            .iter()
            .filter_map(|message| self.address(message))
            .map(|(ip, len)| format!("{ip}/{len}"));
        Ok(Some(ContainerBridge { name: None, addresses: addresses.collect(), containers_mtu }))
    }

    /// Ensures that the bridge `name` exists and has the first host address of `subnet`. It is not meant for
    /// containers, so it is recreated if it lacks that address.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn ensure_empty_bridge(&self, name: &str, subnet: Subnet) -> Result<(), NetlinkError> {
        let address = subnet.first_host();
        match self.bridges().await?.iter().find(|bridge| bridge.name == name) {
            Some(bridge) if bridge.addresses.contains(&address) => return Ok(()),
            Some(_) => self.delete_link(name).await?,
            None => {}
        }
        let bridge = LinkBridge::new(name).up().build();
        self.handle
            .link()
            .add(bridge)
            .execute()
            .await
            .map_err(failed(format!("{name}: create the bridge")))?;
        let gone =
            || NetlinkError::Other { what: name.to_owned(), why: "the device no longer exists".to_owned() };
        let index = self.link(name).await?.ok_or_else(gone)?.index;
        let adding = self.handle.address().add_ip(index, address, subnet.len());
        adding.execute().await.map_err(failed(format!("{name}: add the address {address}")))
    }

    /// Gives the device `name` this MAC address, attaches it to the bridge, and brings it up. Returns the
    /// updated bridge, because a bridge without an explicit MAC address inherits that of its first port.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn attach(&self, name: &str, mac: [u8; 6], bridge: Bridge) -> Result<Bridge, NetlinkError> {
        let gone = |name: &str| NetlinkError::Other {
            what: name.to_owned(),
            why: "the device no longer exists".to_owned(),
        };
        let link = self.link(name).await?.ok_or_else(|| gone(name))?;
        // A bridge inherits the lowest MTU and the lowest MAC address of its ports. Set both before attaching
        // our port, so that it changes neither.
        let own = LinkUnspec::new_with_ifindex(link.index).mtu(bridge.mtu).address(mac.to_vec()).build();
        let port = LinkUnspec::new_with_ifindex(link.index).controller(bridge.index).up().build();
        for change in [own, port] {
            let what = format!("{name}: make it a port of {}", bridge.name);
            self.handle.link().change(change).execute().await.map_err(failed(what))?;
        }
        let mac = self.link(&bridge.name).await?.and_then(|link| link.mac);
        let mac = mac.ok_or_else(|| gone(&bridge.name))?.octets();
        Ok(Bridge { mac, ..bridge })
    }
}

/// Returns whether `link` is a port of the bridge with this index. The probe endpoints of `cli ping-mesh` are
/// excluded, because they are not containers.
fn is_port_of(link: &LinkMessage, bridge: u32) -> bool {
    link.attributes.contains(&LinkAttribute::Controller(bridge)) && !interface(link).name.starts_with("mesh.")
}

fn bridge(link: &LinkMessage) -> Option<Bridge> {
    if kind(link) != Some(&InfoKind::Bridge) {
        return None;
    }
    // A bridge without ports may have no MAC address.
    let mac = link_state(link).mac.map_or([0; 6], VtepMac::octets);
    let interface = interface(link);
    Some(Bridge {
        index: interface.index,
        name: interface.name,
        mtu: interface.mtu,
        mac,
        addresses: Vec::new(),
    })
}
