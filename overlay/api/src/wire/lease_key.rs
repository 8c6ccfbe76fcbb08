//! Parses and formats the key of a subnet lease, `<prefix>/subnets/<name>`. The name is the host's subnet. A
//! dual-stack host appends its IPv6 subnet, and an IPv6-only host uses a placeholder for the IPv4 subnet:
//!
//! ```text
//! 172.17.71.0-24
//! 172.17.71.0-24&fd00:0:0:5::-64
//! 0.0.0.0-0&fd00:0:0:5::-64
//! ```
//!
//! Any text after the `&` is kept verbatim, and the subnet before it is treated as leased, so that a future
//! flannel key format cannot make a host's subnet look free.
//!
//! Unlike in flannel, a key is a lease only if its whole name has this form and the address has no host bits.
//! flannel searches for the pattern anywhere in the name, and so treats `x172.17.1.0-24y` as a lease.
//! overlayd avoids leasing such a subnet (see [`claimed`]).

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use overlay_types::{Family, Subnet};
use regex::Regex;

/// The placeholder for the IPv4 subnet in an IPv6-only lease name.
const NO_IPV4: &str = "0.0.0.0-0";

/// The last part of a lease's key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseName {
    /// The host's IPv4 subnet, or its IPv6 subnet if it is IPv6-only.
    pub subnet: Subnet,
    /// The suffix after the subnet: `&` and the IPv6 subnet for a dual-stack host, and otherwise empty.
    pub rest: String,
}

impl LeaseName {
    /// Creates the name for a host with `subnet` and an optional additional IPv6 subnet.
    pub fn new(subnet: Subnet, ipv6: Option<Subnet>) -> Self {
        Self { subnet, rest: ipv6.map_or_default(|ipv6| format!("&{}", subnet_key(ipv6))) }
    }

    /// Parses a full key or its last component. Returns `None` if it is not a valid lease name.
    pub fn parse(key: &str) -> Option<Self> {
        let name = key.rsplit('/').next()?;
        let (ipv4, rest) = name.split_at(name.find('&').unwrap_or(name.len()));
        let subnet = parse_canonical(ipv4).filter(|subnet| subnet.family() == Family::V4)?;
        let name = Self { subnet, rest: rest.to_owned() };
        Some(name.ipv6().filter(|_| ipv4 == NO_IPV4).map_or(name, Self::from))
    }

    /// The IPv6 subnet of a dual-stack host.
    pub fn ipv6(&self) -> Option<Subnet> {
        parse_canonical(self.rest.strip_prefix('&')?).filter(|subnet| subnet.family() == Family::V6)
    }

    /// Returns a name that identifies the IPv6 part of a dual-stack lease: the IPv6 subnet, with the IPv4
    /// subnet as the suffix.
    pub fn ipv6_name(&self) -> Option<Self> {
        Some(Self { subnet: self.ipv6()?, rest: format!("&{}", subnet_key(self.subnet)) })
    }
}

impl From<Subnet> for LeaseName {
    /// The name of a lease for one family.
    fn from(subnet: Subnet) -> Self {
        Self { subnet, rest: String::new() }
    }
}

impl fmt::Display for LeaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.subnet.family() == Family::V6 {
            write!(f, "{NO_IPV4}&")?;
        }
        write!(f, "{}{}", subnet_key(self.subnet), self.rest)
    }
}

/// Formats a subnet as it appears in a key, such as `172.17.71.0-24`.
pub fn subnet_key(subnet: Subnet) -> String {
    format!("{}-{}", subnet.base(), subnet.len())
}

/// Parses exactly the format that [`subnet_key`] writes.
fn parse_canonical(text: &str) -> Option<Subnet> {
    let (base, len) = text.rsplit_once('-')?;
    let subnet = Subnet::new(base.parse().ok()?, len.parse().ok()?)?;
    (subnet_key(subnet) == text).then_some(subnet)
}

/// The full key of a lease below flannel's key prefix.
pub fn lease_key(prefix: &str, name: impl Into<LeaseName>) -> String {
    format!("{}/{}", leases_dir(prefix), name.into())
}

/// The directory that holds all leases below flannel's key prefix.
pub fn leases_dir(prefix: &str) -> String {
    format!("{}/subnets", prefix.trim_end_matches('/'))
}

/// Returns the subnet in a lease key or another per-host key, if there is one. `key` may be a full key or its
/// last component.
pub fn parse_subnet_key(key: &str) -> Option<Subnet> {
    LeaseName::parse(key).map(|name| name.subnet).or_else(|| parse_canonical(key.rsplit('/').next()?))
}

/// Returns the subnet that flannel would read from `key`, even if it is not a valid lease name. flannel hosts
/// may route that subnet elsewhere.
pub fn claimed(key: &str) -> Option<Subnet> {
    static PATTERN: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(\d+\.\d+\.\d+\.\d+)-(\d+)").expect("the pattern is valid"));
    let found = PATTERN.captures(key.rsplit('/').next()?)?;
    Subnet::containing(found[1].parse::<Ipv4Addr>().ok()?.into(), found[2].parse().ok()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_whole_canonical_names_are_leases() {
        let lease = "/coreos.com/network/subnets/172.17.71.0-24";
        assert_eq!(parse_subnet_key(lease), Some("172.17.71.0/24".parse().unwrap()));
        for invalid in [
            "README",
            "172.17.71.0-33",
            "172.17.71.5-24",
            "x172.17.71.0-24",
            "172.17.71.0-024",
            "172.17.71.0-+24",
            "172.17.71.0-24x&fd00::-64",
            "fd00::-64",
            "",
        ] {
            assert_eq!(LeaseName::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_dual_stack_host_has_leased_its_ipv4_subnet() {
        let subnet: Subnet = "172.17.71.0/24".parse().unwrap();
        for name in ["172.17.71.0-24&fd00:0:0:5::-64", "172.17.71.0-24&something=new"] {
            let key = format!("/n/subnets/{name}");
            let read = LeaseName::parse(&key).unwrap();
            assert_eq!((read.subnet, read.to_string().as_str()), (subnet, name));
            assert_eq!(lease_key("/n", read), key);
            assert_eq!(parse_subnet_key(&key), Some(subnet));
        }
    }

    #[test]
    fn ipv6_only_name_has_an_ipv4_placeholder() {
        let subnet: Subnet = "fd00:17:0:36::/64".parse().unwrap();
        let name = LeaseName::parse("/n/subnets/0.0.0.0-0&fd00:17:0:36::-64").unwrap();
        assert_eq!(
            (name.clone(), name.to_string()),
            (subnet.into(), "0.0.0.0-0&fd00:17:0:36::-64".to_owned())
        );
        assert_eq!(LeaseName::parse("0.0.0.0-0").unwrap().subnet, Subnet::ANY);
        let dual_stack = LeaseName::new("172.17.71.0/24".parse().unwrap(), Some(subnet));
        assert_eq!(
            (dual_stack.to_string().as_str(), dual_stack.ipv6()),
            ("172.17.71.0-24&fd00:17:0:36::-64", Some(subnet))
        );
        assert_eq!(dual_stack.ipv6_name().unwrap().subnet, subnet);
        assert_eq!(parse_subnet_key(&format!("/mesh/nodes/{}", subnet_key(subnet))), Some(subnet));
    }

    #[test]
    fn key_that_flannel_treats_as_a_lease_claims_its_subnet() {
        for (key, subnet) in [
            ("/n/subnets/x172.17.71.0-24y", Some("172.17.71.0/24")),
            ("/n/subnets/172.17.71.5-24", Some("172.17.71.0/24")),
            ("/n/172.17.71.0-24/README", None),
            ("172.17.71.0-33", None),
            ("999.17.71.0-24", None),
        ] {
            assert_eq!(claimed(key), subnet.map(|subnet| subnet.parse().unwrap()), "{key}");
        }
    }

    proptest! {
        #[test]
        fn keys_round_trip(a: u32, len in 0u8..=32, rest in "(&[a-f0-9:]{0,20}-[0-9]{1,3})?") {
            let name = LeaseName { subnet: Subnet::containing(Ipv4Addr::from(a).into(), len).unwrap(), rest };
            prop_assert_eq!(LeaseName::parse(&lease_key("/coreos.com/network/", name.clone())), Some(name));
        }

        #[test]
        fn arbitrary_input_never_panics(text in "\\PC{0,60}") {
            let _ = (LeaseName::parse(&text), claimed(&text));
        }
    }
}
