//! Manages the routes to the ranges of service addresses. No packet should follow them, because DNAT comes
//! first. But the host's own connections need a route and a source address before they reach netfilter.

use std::collections::BTreeSet;

use netlink_packet_route::route::{RouteMessage, RouteScope};
use overlay_types::Subnet;
use rtnetlink::packet_core::Parseable as _;

use super::decode::{output_interface, route, route_to};
use super::netlink::{Netlink, NetlinkError, failed};
use super::requests::DumpKind;
use super::responses::is_service_route;
use super::route_tags::{PROTOCOL, SERVICE_METRIC};

impl Netlink {
    /// Routes each `wanted` range to the device with that index, and removes the other service routes inside
    /// `network`.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub(crate) async fn reconcile_service_routes(
        &self,
        network: Subnet,
        wanted: &BTreeSet<(Subnet, u32)>,
    ) -> Result<(), NetlinkError> {
        let read = move |body: &[u8]| {
            let message = is_service_route(body).then(|| RouteMessage::parse(body))?.ok()?;
            Some((route(&message)?.to, output_interface(&message)?))
                .filter(|found| network.contains_subnet(found.0))
        };
        let found = BTreeSet::from_iter(self.bulk.list((DumpKind::Routes, network.family()), read).await?);
        let message = |range, device| {
            route_to(range)
                .protocol(PROTOCOL)
                .scope(RouteScope::Link)
                .priority(SERVICE_METRIC)
                .output_interface(device)
                .build()
        };
        for &(range, device) in wanted.difference(&found) {
            let request = self.handle.route().replace(message(range, device));
            request.execute().await.map_err(failed(format!("set the route to {range}")))?;
        }
        for (range, device) in found.into_iter().filter(|old| wanted.iter().all(|new| new.0 != old.0)) {
            let request = self.handle.route().del(message(range, device));
            request.execute().await.map_err(failed(format!("remove the route to {range}")))?;
        }
        Ok(())
    }
}
