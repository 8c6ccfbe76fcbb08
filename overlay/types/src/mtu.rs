//! MTUs, and the overhead of the tunnel.

use std::fmt;

use crate::error::TypeError;

/// The maximum size of a packet on a link in bytes, excluding the link-layer header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mtu(u16);

/// The overhead of VXLAN over IPv4 in bytes: the outer IPv4, UDP and VXLAN headers, and the inner Ethernet
/// header.
pub const VXLAN_OVERHEAD_BYTES: u16 = 20 + 8 + 8 + 14;
/// The number of bytes by which an IPv6 header exceeds an IPv4 header.
pub const IPV6_EXTRA_HEADER_BYTES: u16 = 40 - 20;
const _: () = assert!(VXLAN_OVERHEAD_BYTES == 50); // flannel subtracts this from the uplink's MTU

impl Mtu {
    /// The minimum for IPv4.
    pub const MIN: Mtu = Mtu(68);
    /// The minimum for IPv6.
    pub const IPV6_MIN: Mtu = Mtu(1280);

    #[inline]
    pub fn get(self) -> u16 {
        self.0
    }

    /// The MTU of a tunnel that adds `headers` bytes to packets, and sends them through a link of this MTU.
    ///
    /// # Errors
    /// Fails if the result is below the IPv4 minimum of 68 bytes.
    pub fn inside(self, headers: u16) -> Result<Mtu, TypeError> {
        Mtu::try_from(u64::from(self.0.saturating_sub(headers)))
    }
}

impl TryFrom<u64> for Mtu {
    type Error = TypeError;

    fn try_from(value: u64) -> Result<Self, TypeError> {
        match u16::try_from(value) {
            Ok(mtu) if mtu >= Self::MIN.0 => Ok(Self(mtu)),
            _ => Err(TypeError::Mtu(value)),
        }
    }
}

impl fmt::Display for Mtu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn vxlan_overhead_matches_flannel() {
        let inner = |outer: u64| Mtu::try_from(outer).unwrap().inside(VXLAN_OVERHEAD_BYTES).map(Mtu::get);
        assert_eq!((inner(1500), inner(9000)), (Ok(1450), Ok(8950)));
        assert!(inner(100).is_err());
    }
}
