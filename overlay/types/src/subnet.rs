//! IPv4 and IPv6 networks in CIDR notation.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::address::{Family, number};
use crate::error::TypeError;

/// A network: a base address without host bits, and a prefix length of at most 32 for IPv4 and 128 for IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subnet {
    base: IpAddr,
    len: u8,
}

impl Subnet {
    /// The whole IPv4 address space, 0.0.0.0/0.
    pub const ANY: Subnet = Subnet { base: IpAddr::V4(Ipv4Addr::UNSPECIFIED), len: 0 };

    /// Every address of a family.
    pub fn all(family: Family) -> Self {
        Self { base: family.unspecified(), len: 0 }
    }

    /// The network of prefix length `len` that contains `address`; host bits are masked away. `None` if `len`
    /// is longer than an address.
    pub fn containing(address: IpAddr, len: u8) -> Option<Self> {
        let family = Family::of(address);
        if len > family.bits() {
            return None;
        }

        let base = family.address(number(address) & family.mask(len));
        Some(Self { base, len })
    }

    /// The network with exactly this base; `None` if `base` has host bits set or `len` is longer than an
    /// address.
    pub fn new(base: IpAddr, len: u8) -> Option<Self> {
        Self::containing(base, len).filter(|subnet| subnet.base() == base)
    }

    /// Returns the /32 or /128 network that contains only `address`.
    pub fn host(address: impl Into<IpAddr>) -> Self {
        let base = address.into();
        Self { base, len: Family::of(base).bits() }
    }

    pub fn family(self) -> Family {
        Family::of(self.base)
    }

    /// First address of the network, the one flannel gives to `flannel.1`.
    pub fn base(self) -> IpAddr {
        self.base
    }

    /// Prefix length, 0 to 32 or 128.
    #[allow(clippy::len_without_is_empty, reason = "a prefix length, not a count")]
    pub fn len(self) -> u8 {
        self.len
    }

    /// Last address of the network.
    pub fn last(self) -> IpAddr {
        let family = self.family();
        family.address(number(self.base) | !family.mask(self.len))
    }

    /// The first host address (base + 1), the one the container bridge takes.
    pub fn first_host(self) -> IpAddr {
        self.family().address(number(self.base).wrapping_add(1))
    }

    /// Whether `address` lies in this network.
    pub fn contains(self, address: impl Into<IpAddr>) -> bool {
        Self::containing(address.into(), self.len).is_some_and(|subnet| subnet.base == self.base)
    }

    /// Whether the whole of `other` lies in this network.
    pub fn contains_subnet(self, other: Subnet) -> bool {
        self.len <= other.len && self.contains(other.base())
    }

    /// Whether the two networks have an address in common.
    pub fn overlaps(self, other: Subnet) -> bool {
        self.contains_subnet(other) || other.contains_subnet(self)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base(), self.len)
    }
}

impl FromStr for Subnet {
    type Err = TypeError;

    /// Parses `a.b.c.d/len` or `a:b::/len`. Host bits are cleared, as in the network that Go's `ParseCIDR`
    /// returns.
    fn from_str(text: &str) -> Result<Self, TypeError> {
        let bad = || TypeError::Cidr(text.to_owned());
        let (address, len) = text.split_once('/').ok_or_else(bad)?;
        let address: IpAddr = address.parse().map_err(|_| bad())?;

        let digits = if address.is_ipv4() { 2 } else { 3 };
        if len.is_empty() || len.len() > digits || !len.bytes().all(|b| b.is_ascii_digit()) {
            return Err(bad());
        }
        Subnet::containing(address, len.parse().map_err(|_| bad())?).ok_or_else(bad)
    }
}

impl Serialize for Subnet {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Subnet {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn subnet_parser_masks_host_bits_and_rejects_invalid_text() {
        assert_eq!("10.3.7.9/16".parse::<Subnet>().unwrap().to_string(), "10.3.0.0/16");
        assert_eq!("0.0.0.0/0".parse::<Subnet>().unwrap().last(), Ipv4Addr::BROADCAST);
        for bad in
            ["10.3.0.0", "10.3.0.0/33", "10.3.0/16", "10.3.0.0/", "10.3.0.0/+8", "10.3.0.0/016", "::/129"]
        {
            assert_eq!(bad.parse::<Subnet>(), Err(TypeError::Cidr(bad.into())), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn text_form_round_trips(address: IpAddr, len in 0u8..=128) {
            let len = len.min(Family::of(address).bits());
            let subnet = Subnet::containing(address, len).unwrap();
            prop_assert_eq!(subnet.to_string().parse::<Subnet>(), Ok(subnet));
            prop_assert!(subnet.contains(address) && subnet.contains(subnet.last()));
        }

        #[test]
        fn overlap_is_having_an_address_in_common(a: IpAddr, b: IpAddr, la in 0u8..=32, lb in 0u8..=32) {
            let x = Subnet::containing(a, la).unwrap();
            let y = Subnet::containing(b, lb).unwrap();
            let common = x.base() <= y.last() && y.base() <= x.last();
            prop_assert_eq!(x.overlaps(y), common);
            prop_assert_eq!(y.overlaps(x), common);
        }

        #[test]
        fn parser_never_panics(text in "\\PC{0,24}") {
            let _ = text.parse::<Subnet>();
        }
    }
}
