//! The domains of deployed services, and what the entry hosts report about them. This module performs no I/O.

mod location;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

pub use self::location::{InvalidLocation, Location};
use crate::text::{Label, Name};

/// The project that `cli ingress up` deploys.
pub const INGRESS: &str = "weft-ingress";
/// The service that terminates TLS, and forwards the requests.
pub const PROXY: &str = "proxy.weft-ingress";

/// A host name in lower case. It is safe in a file name and in Caddy's configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Domain(String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDomain {
    #[error("wildcards are not supported, so list each name")]
    Wildcard,
    #[error("it is an address instead of a domain")]
    Address,
    #[error("a domain may have at most {} labels and {} characters", Domain::MAX_LABELS, Domain::MAX_LEN)]
    TooLong,
    #[error(
        "each label needs 1 to 63 letters, digits or inner hyphens. Write other characters in Punycode (xn--)"
    )]
    Label,
}

/// The entry of `x-domains` in a service such as `web.shop`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub service: Name,
    #[serde(flatten)]
    pub destination: Destination,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    Port(u16),
    Redirect(Domain),
}

impl Target {
    pub fn port(&self) -> Option<u16> {
        match self.destination {
            Destination::Port(port) => Some(port),
            Destination::Redirect(_) => None,
        }
    }
}

/// The targets of each location. During a deployment, a new one has none yet, and a changed one has two.
pub type Routes = BTreeMap<Location, Vec<Target>>;

pub fn domains_of(routes: &Routes) -> BTreeSet<Domain> {
    routes.keys().map(|location| location.domain.clone()).collect()
}

/// Returns the domains that have a path prefix or a redirect.
pub fn extended_domains(routes: &Routes) -> BTreeSet<Domain> {
    let extended = routes.iter().filter(|(location, targets)| {
        location.has_prefix() || targets.iter().any(|target| target.port().is_none())
    });
    extended.map(|(location, _)| location.domain.clone()).collect()
}

/// Returns whether clients may reach an entry host over IPv6 at this address.
pub fn needs_relay(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if !v6.is_unicast_link_local() && !v6.is_loopback())
}

/// The state of an entry host, which is part of its list of containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The [`checksum`] of the host's routes, or `None` while its configuration is incomplete.
    pub routes: Option<u32>,
    /// The reasons why certificates are missing or overdue, for at most [`Self::MAX_PROBLEMS`] domains.
    pub problems: BTreeMap<Domain, Label>,
    /// Whether the host has an address that [needs the relay](needs_relay).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ipv6: bool,
}

impl Report {
    pub const MAX_PROBLEMS: usize = 10;
}

impl Domain {
    pub const MAX_LABELS: usize = 9;
    /// Caddy adds prefixes and suffixes to form file names, which may have 255 bytes.
    const MAX_LEN: usize = 230;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Domain {
    type Err = InvalidDomain;

    fn from_str(text: &str) -> Result<Self, InvalidDomain> {
        let text = text.strip_suffix('.').unwrap_or(text);
        let labels: Vec<&str> = text.split('.').collect();
        let is_valid = |label: &&str| {
            (1..=63).contains(&label.len())
                && label.trim_matches('-') == *label
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };

        if text.contains('*') {
            Err(InvalidDomain::Wildcard)
        } else if !labels.iter().all(is_valid) {
            Err(InvalidDomain::Label)
        } else if text.len() > Self::MAX_LEN || labels.len() > Self::MAX_LABELS {
            Err(InvalidDomain::TooLong)
        } else if labels.last().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit())) {
            Err(InvalidDomain::Address)
        } else {
            Ok(Self(text.to_ascii_lowercase()))
        }
    }
}

impl TryFrom<String> for Domain {
    type Error = InvalidDomain;

    fn try_from(text: String) -> Result<Self, InvalidDomain> {
        text.parse()
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.destination {
            Destination::Port(port) => write!(f, "{}:{port}", self.service),
            Destination::Redirect(domain) => write!(f, "a redirect to {domain}"),
        }
    }
}

/// Returns a checksum that is the same in every release.
pub fn checksum(routes: &Routes) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for (location, targets) in routes {
        for target in targets {
            hasher.update(format!("{location} {target}\n").as_bytes());
        }
    }
    hasher.finalize()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn domain_has_one_spelling_and_no_syntax_of_caddy_or_paths() {
        assert_eq!("Shop.Example.com.".parse::<Domain>().unwrap().as_str(), "shop.example.com");
        for text in ["", "..", "a/b", "{env.KEY}", "a b", "a\n", "-a.com", "bücher.de", "[a].com", "a_b.com"]
        {
            assert_eq!(text.parse::<Domain>(), Err(InvalidDomain::Label), "{text}");
        }
        assert_eq!("*.example.com".parse::<Domain>(), Err(InvalidDomain::Wildcard));
        assert_eq!("192.0.2.1".parse::<Domain>(), Err(InvalidDomain::Address));
        assert_eq!("a.".repeat(10).parse::<Domain>(), Err(InvalidDomain::TooLong));
    }
}
