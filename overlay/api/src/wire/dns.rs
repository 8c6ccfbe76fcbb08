//! Where overlayd answers DNS queries, and how many servers it forwards to. Flags, packet filter rules and the server share these.

use std::net::IpAddr;

use overlay_types::Subnet;

/// The port of DNS.
pub const PORT: u16 = 53;
/// How many name servers are asked, as in resolv.conf(5).
pub(crate) const MOST_SERVERS: usize = 3;

/// Where the host with this subnet answers queries: at the address of its containers' bridge.
pub fn server_address(subnet: Subnet) -> IpAddr {
    subnet.first_host()
}
