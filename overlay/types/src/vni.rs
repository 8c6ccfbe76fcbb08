//! The identifier that separates VXLAN networks.

use std::fmt;

use crate::error::TypeError;

/// A VXLAN network identifier, 24 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vni(u32);

impl Vni {
    /// flannel's default VNI.
    pub const DEFAULT: Vni = Vni(1);

    /// The identifier as a number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Creates a VNI from three octets in network byte order. Any 24-bit value is valid.
    #[inline]
    pub fn from_octets([a, b, c]: [u8; 3]) -> Self {
        Self(u32::from_be_bytes([0, a, b, c]))
    }
}

impl TryFrom<u64> for Vni {
    type Error = TypeError;

    fn try_from(value: u64) -> Result<Self, TypeError> {
        match u32::try_from(value) {
            Ok(vni) if vni < 1 << 24 => Ok(Self(vni)),
            _ => Err(TypeError::Vni(value)),
        }
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
