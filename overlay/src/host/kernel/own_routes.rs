//! Manages the routes that overlayd installs outside its overlay device, such as direct routes through the
//! uplink to other hosts' subnets. They are tagged with the routing protocol number [`PROTOCOL`], so that
//! overlayd recognizes them even after a restart.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use netlink_packet_route::link::{LinkFlags, LinkMessage};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteScope, RouteType};
use nix::errno::Errno;
use overlay_types::{Family, Subnet};

use super::decode::{is_main, output_interface, route, route_to};
use super::netlink::{Netlink, NetlinkError, failed};
use super::route_tags::{PROTOCOL, SERVICE_METRIC};
use super::state::Route;

/// A route that overlayd installs and tags with its protocol number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnRoute {
    /// A route to a peer's `subnet` with the gateway `host`. `onlink` means that `host` is reached through
    /// `device` although it is in none of the device's networks.
    ToPeer { subnet: Subnet, host: IpAddr, device: u32, onlink: bool },
    /// A `local` route, which delivers packets for this address to the host although no device has the
    /// address.
    Local(IpAddr),
    /// A route that matches no packet and only reserves the network. See [`Route::reserving`].
    Reserving { network: Subnet, device: u32 },
    /// An `unreachable` route of the lowest priority. It rejects packets for the network that would otherwise
    /// follow the default route.
    Guard(Subnet),
    /// A route that silently drops packets. It takes precedence over a guard, but not over a device's route
    /// to the same subnet.
    Blackhole(Subnet),
}

impl fmt::Display for OwnRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ToPeer { subnet, host, .. } => write!(f, "the route to {subnet} through {host}"),
            Self::Local(address) => write!(f, "the address {address}"),
            Self::Reserving { network, .. } => write!(f, "the route that keeps {network} free"),
            Self::Guard(network) => write!(f, "the route that refuses packets for {network}"),
            Self::Blackhole(subnet) => write!(f, "the blackhole route for {subnet}"),
        }
    }
}

impl OwnRoute {
    fn message(&self) -> RouteMessage {
        let route = |to| route_to(to).protocol(PROTOCOL);
        match *self {
            Self::ToPeer { subnet, host, device, onlink } => {
                let mut message = route(subnet).output_interface(device).build();
                message.attributes.push(RouteAttribute::Gateway(host.into()));
                if onlink {
                    message.header.flags |= RouteFlags::OnLink;
                }
                message
            }
            Self::Local(address) => route(Subnet::host(address))
                .table_id(LOCAL_TABLE)
                .kind(RouteType::Local)
                .scope(RouteScope::Host)
                .output_interface(LOOPBACK)
                .build(),
            Self::Reserving { network, device } => {
                let mut message = route(network).scope(RouteScope::Link).output_interface(device).build();
                message.header.tos = Route::reserving(network).tos;
                message
            }
            Self::Guard(network) => route(network).kind(RouteType::Unreachable).priority(u32::MAX).build(),
            Self::Blackhole(subnet) => {
                route(subnet).kind(RouteType::BlackHole).priority(u32::MAX - 1).build()
            }
        }
    }

    /// Decodes a route. Returns `None` if overlayd did not install it, or if [`service_routes`] manages it.
    pub(super) fn from_message(message: &RouteMessage) -> Option<Self> {
        if message.header.protocol != PROTOCOL
            || message.attributes.contains(&RouteAttribute::Priority(SERVICE_METRIC))
        {
            return None;
        }
        let found = route(message)?;
        if message.header.kind == RouteType::Unreachable {
            return Some(Self::Guard(found.to));
        }
        if message.header.kind == RouteType::BlackHole {
            return Some(Self::Blackhole(found.to));
        }
        let device = output_interface(message)?;
        if message.header.kind == RouteType::Local {
            return Some(Self::Local(found.to.base()));
        }
        Some(match found.gateway {
            Some(host) => Self::ToPeer { subnet: found.to, host, device, onlink: found.onlink },
            None => Self::Reserving { network: found.to, device },
        })
    }
}

/// Returns whether the route has the default metric and TOS, so that a new route to the same subnet without a
/// metric replaces it.
fn has_default_metric(route: &Route, message: &RouteMessage) -> bool {
    let default = if route.to.family() == Family::V4 { 0 } else { 1024 };
    let differs = |attribute: &RouteAttribute| {
        matches!(
            attribute,
            RouteAttribute::Priority(metric) if *metric != default
        )
    };
    route.tos == 0 && !message.attributes.iter().any(differs)
}

fn rejected_routes_error(refused: Vec<(String, Errno)>) -> NetlinkError {
    NetlinkError::Entries { device: "routes".to_owned(), refused }
}

/// The table of this host's own addresses.
const LOCAL_TABLE: u32 = 255;

/// The index of `lo` in every network namespace.
const LOOPBACK: u32 = 1;

impl Netlink {
    /// Returns whether the host can receive packets for `address`: either a device that is up and has a
    /// carrier has the address, or no device has it and one of our routes makes it local. A TUN or TAP has a
    /// carrier only while a process has it open.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn receives_at(&self, address: IpAddr) -> Result<bool, NetlinkError> {
        let holders = self.assignments(address).await?;
        if holders.is_empty() {
            // A lookup would find the bridge's anycast route to the same IPv6 address first.
            let routes = self.for_family(Family::of(address)).routes().await?;
            return Ok(routes
                .iter()
                .any(|route| OwnRoute::from_message(route) == Some(OwnRoute::Local(address))));
        }
        let is_holder =
            |link: &&LinkMessage| holders.iter().any(|holder| holder.header.index == link.header.index);
        let links = self.links().await?;
        Ok(links
            .iter()
            .filter(is_holder)
            .any(|link| link.header.flags.contains(LinkFlags::Up | LinkFlags::LowerUp)))
    }

    /// Installs the `wanted` routes, and removes all other overlayd routes inside `networks`. Routes that
    /// `is_flannel_route` identifies as left over from flanneld are replaced or removed as well. Returns the
    /// number of changes.
    ///
    /// # Errors
    /// Lists the changes that the kernel rejected. The others are applied.
    pub async fn reconcile_routes(
        &self,
        networks: &[Subnet],
        wanted: &BTreeSet<OwnRoute>,
        is_flannel_route: impl Fn(&Route) -> bool,
    ) -> Result<usize, NetlinkError> {
        let to_peers = wanted.iter().filter_map(|route| match route {
            OwnRoute::ToPeer { subnet, .. } => Some(*subnet),
            _ => None,
        });
        let to_peers: BTreeSet<Subnet> = to_peers.collect();
        // Such a flanneld route is not deleted: ours replaces it atomically, so that there is no moment
        // without a route.
        let is_replaced = |route: &Route, message: &RouteMessage| {
            to_peers.contains(&route.to) && has_default_metric(route, message)
        };
        let mut found = BTreeSet::new();
        let mut applied = 0;
        let mut refused = Vec::new();
        for message in self.routes().await? {
            if let Some(own) = OwnRoute::from_message(&message) {
                let is_in_networks =
                    |route: Route| networks.iter().any(|network| network.contains_subnet(route.to));
                let is_stale = route(&message).is_some_and(is_in_networks) && !wanted.contains(&own);
                if !is_stale {
                    found.insert(own);
                    continue;
                }
            } else if !is_main(&message)
                || !route(&message)
                    .is_some_and(|route| is_flannel_route(&route) && !is_replaced(&route, &message))
            {
                continue;
            }
            applied += 1;
            let what =
                route(&message).map_or_else(String::new, |route| format!("remove the route to {}", route.to));
            match self.handle.route().del(message).execute().await.map_err(failed(what.clone())) {
                Err(error) if error.errno() != Some(Errno::ESRCH) => {
                    refused.push((what, error.errno().unwrap_or(Errno::EIO)));
                }
                _ => {}
            }
        }
        let missing: BTreeSet<OwnRoute> = wanted.difference(&found).copied().collect();
        match self.add_routes(&missing).await {
            Ok(()) => {}
            Err(NetlinkError::Entries { refused: more, .. }) => refused.extend(more),
            Err(error) => return Err(error),
        }
        if refused.is_empty() { Ok(applied + missing.len()) } else { Err(rejected_routes_error(refused)) }
    }

    /// Removes overlayd's routes inside `network`, except those to the peers, which flanneld has too.
    ///
    /// # Errors
    /// Lists the changes that the kernel rejected.
    pub(crate) async fn keep_only_peer_routes(&self, network: Subnet) -> Result<(), NetlinkError> {
        let routes = self.routes().await?;
        let own = routes.iter().filter_map(OwnRoute::from_message);
        let to_peers = own.filter(|route| matches!(route, OwnRoute::ToPeer { .. })).collect();
        self.reconcile_routes(&[network], &to_peers, |_| false).await.map(drop)
    }

    /// Adds or replaces these routes.
    ///
    /// # Errors
    /// Lists the routes that the kernel rejected. The others are installed.
    pub async fn add_routes(&self, routes: &BTreeSet<OwnRoute>) -> Result<(), NetlinkError> {
        let mut refused = Vec::new();
        for route in routes {
            let request = self.handle.route().replace(route.message()).execute().await;
            if let Err(error) = request.map_err(failed(route.to_string())) {
                refused.push((format!("set {route}"), error.errno().unwrap_or(Errno::EIO)));
            }
        }
        if refused.is_empty() { Ok(()) } else { Err(rejected_routes_error(refused)) }
    }

    /// Returns the gateway of the default route, if it has one.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub(crate) async fn default_gateway(&self) -> Result<Option<IpAddr>, NetlinkError> {
        // A lookup is cheaper than a list of all routes. These addresses are reserved for documentation.
        let unrouted = match self.family {
            Family::V4 => IpAddr::from([203, 0, 113, 255]),
            Family::V6 => IpAddr::from([0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1]),
        };
        Ok(self.lookup_route(unrouted).await?.and_then(|message| route(&message)?.gateway))
    }

    /// Returns the output interface if `address` is on-link, that is, reachable without a gateway.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn onlink_interface(&self, address: IpAddr) -> Result<Option<u32>, NetlinkError> {
        let response = self.lookup_route(address).await?;
        Ok(response
            .filter(|message| route(message).is_some_and(|route| route.gateway.is_none()))
            .as_ref()
            .and_then(output_interface))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use netlink_packet_route::route::RouteProtocol;

    use super::*;

    #[test]
    fn routes_round_trip_through_netlink_messages() {
        let subnet: Subnet = "172.17.5.0/24".parse().unwrap();
        let host = [10, 0, 0, 5].into();
        for route in [
            OwnRoute::ToPeer { subnet, host, device: 3, onlink: false },
            OwnRoute::ToPeer { subnet, host, device: 3, onlink: true },
            OwnRoute::Local(subnet.base()),
            OwnRoute::Reserving { network: subnet, device: 3 },
            OwnRoute::Guard(subnet),
            OwnRoute::Blackhole(subnet),
        ] {
            assert_eq!(OwnRoute::from_message(&route.message()), Some(route));
        }
        let mut foreign = OwnRoute::Local(host).message();
        foreign.header.protocol = RouteProtocol::Boot;
        assert_eq!(OwnRoute::from_message(&foreign), None);
    }
}
