//! Address families, and conversions of single IP addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub const ALL: [Family; 2] = [Family::V4, Family::V6];

    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the length of an address in bits.
    pub fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    /// Returns the unspecified address, `0.0.0.0` or `::`.
    pub fn unspecified(self) -> IpAddr {
        self.address(0)
    }

    /// Converts a number to an address of this family.
    pub fn address(self, number: u128) -> IpAddr {
        match self {
            // Higher bits are discarded.
            #[allow(clippy::cast_possible_truncation, reason = "numbers of this family have 32 bits")]
            Self::V4 => Ipv4Addr::from(number as u32).into(),
            Self::V6 => Ipv6Addr::from(number).into(),
        }
    }

    pub(crate) fn mask(self, len: u8) -> u128 {
        let all = u128::MAX >> (128 - u32::from(self.bits()));
        let host = all.checked_shr(len.into()).unwrap_or(0);
        all & !host
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// An address as a number.
pub fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

/// Returns `address` as an IPv4 address, for callers that know its family. An IPv6 address yields 0.0.0.0.
pub fn ipv4(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(ip) => ip,
        IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
    }
}

/// Returns `address` as an IPv6 address. An IPv4 address yields `::`.
pub fn ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(_) => Ipv6Addr::UNSPECIFIED,
        IpAddr::V6(ip) => ip,
    }
}

/// The bytes of an address, 4 or 16.
#[derive(Debug, Clone, Copy)]
pub struct Octets([u8; 16], Family);

impl Octets {
    pub fn of(address: IpAddr) -> Self {
        let mut octets = [0; 16];
        match address {
            IpAddr::V4(ip) => octets[..4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => octets = ip.octets(),
        }
        Self(octets, Family::of(address))
    }
}

impl std::ops::Deref for Octets {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0[..usize::from(self.1.bits() / 8)]
    }
}

/// Describes `address`, for example as `a loopback address`, if no host can have it. Returns `None` for a
/// usable address.
pub fn non_host_address_kind(address: IpAddr) -> Option<&'static str> {
    match address {
        a if a.is_unspecified() => Some("the unspecified address"),
        a if a.is_loopback() => Some("a loopback address"),
        a if a.is_multicast() => Some("a multicast address"),
        a if a == Ipv4Addr::BROADCAST => Some("the broadcast address"),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn special_addresses_are_not_host_addresses() {
        for (address, what) in [
            ("0.0.0.0", Some("the unspecified address")),
            ("127.3.2.1", Some("a loopback address")),
            ("224.0.0.1", Some("a multicast address")),
            ("255.255.255.255", Some("the broadcast address")),
            // Used between hosts, and accepted by flannel.
            ("169.254.3.4", None),
            ("240.0.0.1", None),
            ("10.0.0.255", None),
        ] {
            assert_eq!(non_host_address_kind(address.parse().unwrap()), what, "{address}");
        }
    }
}
