//! Finds the bridge behind which a subnet's containers are, and attaches a device to it; says how dockerd's bridge is.

use std::net::IpAddr;

use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkMessage};
use overlay_api::wire::mesh::node_report::Containers;
use overlay_types::{Subnet, VtepMac};
use rtnetlink::{LinkBridge, LinkUnspec};

use super::decode::{interface, link_state, local_address};
use super::host::kind;
use super::netlink::{Netlink, NetlinkError, failed, is_made_by_itself};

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
    /// The one behind which the containers of `subnet` are: it has the subnet's first address.
    pub fn of_containers(bridges: &[Self], subnet: Subnet) -> Option<&Self> {
        bridges.iter().find(|bridge| bridge.addresses.contains(&subnet.first_host()))
    }
}

impl Netlink {
    /// All bridges.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn bridges(&self) -> Result<Vec<Bridge>, NetlinkError> {
        let links = self.links().await?;
        let mut bridges: Vec<Bridge> = links.iter().filter_map(bridge).collect();
        let addresses = self.addresses().await?;
        for message in &addresses {
            let bridge = bridges.iter_mut().find(|bridge| bridge.index == message.header.index);
            if let Some((bridge, (address, _))) = bridge.zip(self.address(message))
                && !is_made_by_itself(address)
            {
                bridge.addresses.push(address);
            }
        }
        Ok(bridges)
    }

    /// The host's own addresses, and the networks of the bridges that have only containers behind them, in both families.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn local_networks(&self) -> Result<Vec<Subnet>, NetlinkError> {
        let links = self.links().await?;
        let has_only_containers = |bridge: &u32| {
            links
                .iter()
                .filter(|link| is_port_of(link, *bridge))
                .all(|port| kind(port) == Some(&InfoKind::Veth))
        };
        let bridges: Vec<u32> =
            links.iter().filter_map(bridge).map(|it| it.index).filter(has_only_containers).collect();
        let addresses = self.addresses().await?;
        let network = |message: &AddressMessage| {
            let (address, len) = local_address(message)?;
            // Every link has the same link-local network.
            let is_of_containers = bridges.contains(&message.header.index) && !is_made_by_itself(address);
            if is_of_containers { Subnet::containing(address, len) } else { Some(Subnet::host(address)) }
        };
        Ok(addresses.iter().filter_map(network).collect())
    }

    /// The bridge `name` and its containers, if there is one.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn containers(&self, name: &str) -> Result<Option<Containers>, NetlinkError> {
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
        Ok(Some(Containers { name: None, addresses: addresses.collect(), containers_mtu }))
    }

    /// Makes a bridge for no containers that has the first address of `subnet`, in place of one with another address.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn keep_empty_bridge(&self, name: &str, subnet: Subnet) -> Result<(), NetlinkError> {
        let address = subnet.first_host();
        match self.bridges().await?.iter().find(|bridge| bridge.name == name) {
            Some(bridge) if bridge.addresses == [address] => return Ok(()),
            Some(_) => self.delete_link(name).await?,
            None => {}
        }
        let bridge = LinkBridge::new(name).up().build();
        self.handle.link().add(bridge).execute().await.map_err(failed(format!("{name}: make it")))?;
        let gone = || NetlinkError::Other { what: name.to_owned(), why: "it has gone".to_owned() };
        let index = self.link(name).await?.ok_or_else(gone)?.index;
        let adding = self.handle.address().add(index, address, subnet.len());
        adding.execute().await.map_err(failed(format!("{name}: give it {address}")))
    }

    /// Makes the device `name` a port of the bridge, with this hardware address, and brings it up. Returns the bridge
    /// as it is then: its hardware address changes with its first port if nobody has set it.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn attach(&self, name: &str, mac: [u8; 6], bridge: Bridge) -> Result<Bridge, NetlinkError> {
        let gone = |name: &str| NetlinkError::Other { what: name.to_owned(), why: "it has gone".to_owned() };
        let link = self.link(name).await?.ok_or_else(|| gone(name))?;
        // The bridge takes the least MTU and the least address of its ports: neither may change by ours.
        let own = LinkUnspec::new_with_index(link.index).mtu(bridge.mtu).address(mac.to_vec()).build();
        let port = LinkUnspec::new_with_index(link.index).controller(bridge.index).up().build();
        for change in [own, port] {
            let what = format!("{name}: make it a port of {}", bridge.name);
            self.handle.link().change(change).execute().await.map_err(failed(what))?;
        }
        let mac = self.link(&bridge.name).await?.and_then(|link| link.mac);
        let mac = mac.ok_or_else(|| gone(&bridge.name))?.octets();
        Ok(Bridge { mac, ..bridge })
    }
}

/// Whether it is a port of the bridge with this index, and a container's: the stand-ins of `cli ping-mesh` are none.
fn is_port_of(link: &LinkMessage, bridge: u32) -> bool {
    link.attributes.contains(&LinkAttribute::Controller(bridge)) && !interface(link).name.starts_with("mesh.")
}

fn bridge(link: &LinkMessage) -> Option<Bridge> {
    if kind(link) != Some(&InfoKind::Bridge) {
        return None;
    }
    // Without ports it may have none.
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
