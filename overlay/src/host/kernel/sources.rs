//! Finds out which source address the kernel gives to packets that name none.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};

use super::decode::{is_main, output_interface};
use super::netlink::{Netlink, NetlinkError, is_made_by_itself};
use crate::types::Family;

impl Netlink {
    /// The addresses that it may choose for packets that leave by this interface. None if no route leads there, or if one in another
    /// table than `main` does: rules choose such a table by the source.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn sources_at(&self, interface: u32) -> Result<BTreeSet<IpAddr>, NetlinkError> {
        let mut routes = self.routes().await?;
        routes.retain(|route| {
            route.header.kind == RouteType::Unicast && output_interface(route) == Some(interface)
        });
        if routes.is_empty() || !routes.iter().all(is_main) {
            return Ok(BTreeSet::new());
        }
        let addresses = self.addresses_of(interface).await?;
        let addresses = addresses.iter().filter_map(|message| Some(self.address(message)?.0));
        // Where a route names none, IPv4 takes that of the gateway's network or else the first, and IPv6 the best of all.
        let candidates = if self.family == Family::V4 { 1 } else { usize::MAX };
        let unnamed = addresses.filter(|address| !is_made_by_itself(*address)).take(candidates);
        Ok(routes.iter().filter_map(source).chain(unnamed).collect())
    }

    /// The one that it chooses for packets to this address, if it has a route there.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn source_towards(&self, address: IpAddr) -> Result<Option<IpAddr>, NetlinkError> {
        Ok(self.way_to(address).await?.as_ref().and_then(source))
    }
}

fn source(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => Some((*ip).into()),
        RouteAttribute::PrefSource(RouteAddress::Inet6(ip)) => Some((*ip).into()),
        _ => None,
    })
}
