//! Describes hosts behind NAT, which can open connections but cannot accept them.
//!
//! Leases, certificates and reports identify a host by its public address. A host behind NAT has none of its
//! own, and hosts at other sites may have its private address. It therefore advertises an *ID address*, which
//! is unique in the cluster, and to which no packet is sent.

use std::net::{IpAddr, Ipv4Addr};

/// The first half of every ID address. It is in the reserved 240.0.0.0/4, which is valid in a lease.
const ID_PREFIX: [u8; 2] = [253, 77];
/// The range of ID addresses, for messages.
pub const ID_RANGE: &str = "253.77.0.0/16";
/// The interval in seconds of the keepalives that hold a NAT mapping open.
pub const KEEPALIVE_S: u16 = 25;

/// A LAN behind NAT, whose hosts reach each other directly. This is the hash of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site(u64);

impl Site {
    pub fn new(name: &str) -> Self {
        Self(hash(name))
    }
}

/// The location of a host behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BehindNat {
    pub site: Site,
    /// The address at which the other hosts of the site reach the host.
    pub address: IpAddr,
}

pub fn is_id_address(address: impl Into<IpAddr>) -> bool {
    matches!(address.into(), IpAddr::V4(address) if address.octets().starts_with(&ID_PREFIX))
}

/// Returns the first free ID address for a host with this name.
pub fn id_address(name: &str, taken: &[Ipv4Addr]) -> Ipv4Addr {
    let address = |offset: u16| {
        let [.., high, low] = hash(name).wrapping_add(offset.into()).to_be_bytes();
        Ipv4Addr::new(ID_PREFIX[0], ID_PREFIX[1], high, low)
    };
    (0..=u16::MAX).map(address).find(|address| !taken.contains(address)).unwrap_or(address(0))
}

/// Says where the host with this public address is, for a message that begins with its name.
pub fn describe_location(public_ip: IpAddr) -> String {
    if is_id_address(public_ip) { "behind NAT".to_owned() } else { format!("at {public_ip}") }
}

/// FNV-1a. It must never change, because inventories omit the ID addresses that are derived from it.
fn hash(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_addresses_are_stable_and_avoid_those_in_use() {
        let first = id_address("a", &[]);
        assert_eq!(first, Ipv4Addr::new(253, 77, 0xec, 0x8c));
        assert_eq!(id_address("a", &[first]), Ipv4Addr::new(253, 77, 0xec, 0x8d));
    }
}
