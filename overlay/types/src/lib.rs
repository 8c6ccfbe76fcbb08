//! The validated value types of the overlay network: subnets, VNIs, VTEP MAC addresses, MTUs and peers.
//!
//! Flags, JSON and netlink messages are parsed into these types where they enter the program, so that other
//! code need not check the values again.

#![forbid(unsafe_code)]

mod address;
mod datapath_choice;
mod device_name;
mod error;
mod host_id;
mod mtu;
mod peer;
pub mod site;
pub mod sockets;
mod subnet;
mod vni;
pub mod vxlan;

pub use self::address::{Family, Octets, ipv4, ipv6, non_host_address_kind, number};
pub use self::datapath_choice::DatapathChoice;
pub use self::device_name::DeviceName;
pub use self::error::TypeError;
pub use self::host_id::{HostId, VtepMac, WireGuardKey};
pub use self::mtu::{IPV6_EXTRA_HEADER_BYTES, Mtu, VXLAN_OVERHEAD_BYTES};
pub use self::peer::{Encapsulation, Peer, Routing, VxlanPeer};
pub use self::subnet::Subnet;
pub use self::vni::Vni;
