//! The values by which a lease identifies its host: a VTEP MAC address or a WireGuard key.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::error::TypeError;

/// The unicast MAC address of a VXLAN tunnel endpoint (VTEP).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VtepMac([u8; 6]);

impl VtepMac {
    /// Creates a locally administered unicast address from 48 random bits (IEEE 802: bit 1 of the first octet
    /// set, bit 0 clear).
    pub fn locally_administered(random: [u8; 6]) -> Self {
        let mut bytes = random;
        bytes[0] = (bytes[0] | 0x02) & 0xfe;
        Self(bytes)
    }

    /// The six octets in transmission order.
    pub fn octets(self) -> [u8; 6] {
        self.0
    }
}

impl TryFrom<[u8; 6]> for VtepMac {
    type Error = TypeError;

    fn try_from(bytes: [u8; 6]) -> Result<Self, TypeError> {
        let mac = Self(bytes);
        let is_multicast = bytes[0] & 1 == 1;
        if is_multicast || bytes == [0; 6] { Err(TypeError::MacNotUnicast(mac.to_string())) } else { Ok(mac) }
    }
}

impl FromStr for VtepMac {
    type Err = TypeError;

    /// Accepts what Go's `net.ParseMAC` does for 48 bits: `aa:bb:cc:dd:ee:ff`, `aa-bb-...`, `aabb.ccdd.eeff`.
    fn from_str(text: &str) -> Result<Self, TypeError> {
        let bad = || TypeError::Mac(text.to_owned());
        let (separator, digits) = match text.as_bytes().get(2) {
            Some(b':') => (':', 2),
            Some(b'-') => ('-', 2),
            _ => ('.', 4),
        };

        let groups: Vec<&str> = text.split(separator).collect();
        if groups.len() * digits != 12 || groups.iter().any(|g| g.len() != digits || !g.is_ascii()) {
            return Err(bad());
        }

        let mut bytes = [0u8; 6];
        for (i, byte) in bytes.iter_mut().enumerate() {
            let group = groups[i * 2 / digits];
            let pair = &group[i * 2 % digits..][..2];
            if !pair.bytes().all(|b| b.is_ascii_hexdigit()) {
                return Err(bad());
            }
            *byte = u8::from_str_radix(pair, 16).map_err(|_| bad())?;
        }
        VtepMac::try_from(bytes)
    }
}

impl fmt::Display for VtepMac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, byte) in self.0.iter().enumerate() {
            write!(f, "{}{byte:02x}", if n == 0 { "" } else { ":" })?;
        }
        Ok(())
    }
}

/// The public key of a WireGuard device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WireGuardKey(pub [u8; 32]);

impl FromStr for WireGuardKey {
    type Err = TypeError;

    fn from_str(text: &str) -> Result<Self, TypeError> {
        let bytes = BASE64_STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| TypeError::WireGuardKey(text.to_owned()))
    }
}

impl fmt::Display for WireGuardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_STANDARD.encode(self.0))
    }
}

impl fmt::Debug for WireGuardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A host's backend-specific identity in its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostId {
    /// The host is identified only by its address.
    Address,
    Vtep(VtepMac),
    WireGuard(WireGuardKey),
}

impl HostId {
    /// The name of this kind of id, for messages.
    pub fn kind(self) -> &'static str {
        match self {
            Self::Address => "public address",
            Self::Vtep(_) => "VTEP address",
            Self::WireGuard(_) => "WireGuard key",
        }
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Self::Address => Ok(()),
            Self::Vtep(mac) => write!(f, " {mac}"),
            Self::WireGuard(key) => write!(f, " {key}"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn macs_read_as_go_reads_them_and_print_in_lower_case() {
        for text in ["62:3B:27:aa:b8:86", "62-3b-27-AA-b8-86", "623b.27aa.b886"] {
            assert_eq!(text.parse::<VtepMac>().unwrap().to_string(), "62:3b:27:aa:b8:86");
        }
        for bad in [
            "",
            "62:3b",
            "62:3b:27:aa:b8:8g",
            "62:3b:27:aa:b8:8",
            "62:3b:27:aa:b8:86:00",
            "6é2.27aa.b886",
            "+2:3b:27:aa:b8:86",
            "é2:3b:27:aa:b8:86",
        ] {
            assert!(bad.parse::<VtepMac>().is_err(), "{bad}");
        }
        assert!(matches!("ff:ff:ff:ff:ff:ff".parse::<VtepMac>(), Err(TypeError::MacNotUnicast(_))));
    }

    proptest! {
        #[test]
        fn mac_round_trips(mac: [u8; 6]) {
            let mac = VtepMac::locally_administered(mac);
            prop_assert_eq!(mac.to_string().parse::<VtepMac>(), Ok(mac));
            prop_assert_eq!(mac.octets()[0] & 3, 2, "the address must be unicast and locally administered");
        }

        #[test]
        fn parser_never_panics(text in "\\PC{0,24}") {
            let _ = text.parse::<VtepMac>();
        }
    }
}
