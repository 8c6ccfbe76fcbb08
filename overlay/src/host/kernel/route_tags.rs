//! The values by which overlayd recognizes its own routes.

use netlink_packet_route::route::RouteProtocol;

/// The protocol number of our routes, which `ip route` shows as `proto 70`. No routing daemon is known to use
/// it.
pub(super) const PROTOCOL: RouteProtocol = RouteProtocol::Other(70);

/// The metric that distinguishes the routes to service addresses from overlayd's other routes.
pub(super) const SERVICE_METRIC: u32 = 7070;
