//! The error of all parsers in this crate.

/// Why a value was refused. The text names the value; callers add which flag, file or key it came from.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TypeError {
    /// The text is not `a.b.c.d/len`. The message is Go's, which flannel's users know from its log.
    #[error("invalid CIDR address: {0}")]
    Cidr(String),
    /// A VNI has 24 bits (RFC 7348 section 5).
    #[error("VNI {0} is out of range (0 to 16777215)")]
    Vni(u64),
    /// The text is not a 48-bit MAC address.
    #[error("address {0}: invalid MAC address")]
    Mac(String),
    /// A multicast or all-zero MAC address cannot be a VTEP's.
    #[error("MAC address {0} is not a unicast address")]
    MacNotUnicast(String),
    /// The MTU is below the IPv4 minimum of 68 bytes (RFC 791) or above 65535.
    #[error("MTU {0} is out of range (68 to 65535)")]
    Mtu(u64),
    /// Not 32 bytes in base64.
    #[error("{0:?} is not a WireGuard key")]
    WireGuardKey(String),
    #[error("unknown data path {0:?}: must be kernel, rust or auto")]
    Datapath(String),
}
