//! The zone, address, port and upstream limit of overlayd's DNS server. The flag parser, the firewall rules
//! and the server share these definitions.

use std::net::IpAddr;

use overlay_types::Subnet;

/// The domain of all container names. It is a subdomain of `internal`, because Google Cloud uses `internal`
/// itself.
pub const ZONE: &str = "weft.internal";
/// The standard DNS port.
pub const PORT: u16 = 53;
/// The empty file beside `subnet.env` that exists once a client has looked up the replicas of a service, as
/// in `tasks.web`. Such a client bypasses the load balancer, and may cache the address of a drained replica.
pub const REPLICA_LOOKUPS_FILE: &str = "replica-lookups";
/// The maximum number of upstream DNS servers, as in resolv.conf(5).
pub(crate) const MAX_SERVERS: usize = 3;

/// Returns the DNS server address of the host with this subnet, which is the address of its container bridge.
pub fn server_address(subnet: Subnet) -> IpAddr {
    subnet.first_host()
}
