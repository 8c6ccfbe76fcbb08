//! Recognizes the mesh VPNs that often run beside the overlay, and exempts addresses from their routes. This
//! module performs no I/O.

use std::net::IpAddr;

use overlay_types::{Family, Subnet};
use serde::{Deserialize, Serialize};

/// A VPN whose policy routing takes precedence over the main routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vpn {
    Tailscale,
    NetBird,
}

impl Vpn {
    pub const ALL: [Self; 2] = [Self::Tailscale, Self::NetBird];

    /// Recognizes a VPN by the default name of its interface.
    pub fn from_interface(name: &str) -> Option<Self> {
        match name.trim_end_matches(|last: char| last.is_ascii_digit()) {
            "tailscale" => Some(Self::Tailscale),
            "wt" => Some(Self::NetBird),
            _ => None,
        }
    }

    /// Returns the VPN that captures the packets to `address`, which the kernel routes through `interface`.
    /// The VPN's own addresses belong there.
    pub fn capturing(address: IpAddr, interface: &str) -> Option<Self> {
        let is_vpn_address = match address {
            IpAddr::V4(_) => is_shared_address(address),
            IpAddr::V6(address) => address.segments().starts_with(&[0xfd7a, 0x115c, 0xa1e0]),
        };
        if is_vpn_address { None } else { Self::from_interface(interface) }
    }

    /// Returns the firewall mark of the VPN's own encrypted datagrams.
    pub fn mark(self) -> u32 {
        match self {
            Self::Tailscale => 0x8_0000,
            Self::NetBird => 0x1_bd00,
        }
    }

    /// Says that the VPN's routes capture the packets to `destination`.
    pub fn describe_capture(self, destination: impl std::fmt::Display) -> String {
        format!("an exit node or an accepted route of {self:?} captures the packets to {destination}")
    }
}

/// Returns whether `address` is in 100.64.0.0/10, which carrier-grade NAT and both VPNs use.
pub fn is_shared_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if matches!(address.octets(), [100, 64..128, ..]))
}

/// Returns whether the internet routes packets to this address.
pub fn is_public(address: impl Into<IpAddr>) -> bool {
    let address = address.into();
    let is_local = match address {
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    };
    !(is_local || address.is_loopback() || is_shared_address(address))
}

/// Returns the command that routes `destination` by the main table. The rules of both VPNs have priorities
/// from 100 on.
pub fn bypass_command(destination: Subnet) -> String {
    let ip = if destination.family() == Family::V6 { "ip -6" } else { "ip" };
    format!("{ip} rule add to {destination} lookup main priority 99")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vpn_does_not_capture_its_own_addresses() {
        assert_eq!(Vpn::capturing([100, 100, 0, 1].into(), "tailscale0"), None);
        assert_eq!(Vpn::capturing([100, 128, 0, 1].into(), "tailscale0"), Some(Vpn::Tailscale));
        assert_eq!(Vpn::capturing([10, 0, 0, 1].into(), "wt0"), Some(Vpn::NetBird));
        assert_eq!(Vpn::capturing([10, 0, 0, 1].into(), "eth1"), None);
    }
}
