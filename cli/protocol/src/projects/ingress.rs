//! The settings of `cli ingress`, which every entry host keeps. This module performs no I/O.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use overlay_api::domains::Domain;
use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use super::Secret;

/// The directory with Caddy's files on an entry host. They never move, so they do not count as a project's
/// data.
pub const DIRECTORY: &str = "/srv/weft/weft-ingress/caddy";
/// The subdirectory with the settings, keys and routes. The containers see it as `/config`, and cannot write
/// to it.
pub const CONFIG: &str = "config";
/// The subdirectory with the certificates, which the containers see as `/data`.
pub const DATA: &str = "data";
/// The ports that the proxy has on its host.
pub const PORTS: [&str; 2] = ["80/tcp", "443/tcp"];
/// The service that obtains and renews the certificates.
pub const ISSUER: &str = "issuer";
/// The service that accepts IPv6 clients in the host's network, and passes their requests to the proxy.
pub const RELAY: &str = "ipv6";
/// The label that marks a proxy as knowing path prefixes and redirects, and its value. Only its presence
/// counts, but another value would replace the proxies.
pub const PROXY_LABEL: (&str, &str) = ("weft-ingress.revision", "2");
/// The issuer's configuration file, in [`CONFIG`].
pub const ISSUER_FILE: &str = "issuer.json";

/// Returns the path of the relay's configuration, given that of the proxy's.
pub fn relay_file(proxy_file: &str) -> String {
    proxy_file.replace("/proxy-", "/relay-")
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The copy with the highest generation counts, because a host may have missed a change.
    pub generation: u64,
    pub authority: Authority,
    /// The authority that the proxies may still use, while a change is unfinished.
    pub previous: Option<Authority>,
    #[serde(default)]
    pub options: Options,
}

/// The operator's choices apart from the CA. Release 0.6.0 has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The last `--image`.
    pub image: Option<String>,
    /// The operator's certificates. The first one that covers a domain counts.
    pub certificates: Vec<OwnCertificate>,
    /// The networks of the proxies whose `X-Forwarded-For` counts.
    pub trusted_proxies: Networks,
}

pub type Networks = BTreeSet<Subnet>;

/// Parses `none`, or addresses and networks that commas or whitespace separate.
pub fn parse_proxies(text: &str) -> Result<Networks> {
    let mut networks = Networks::new();
    if text == "none" {
        return Ok(networks);
    }

    for word in text.split(',').flat_map(str::split_whitespace) {
        let host_len = if word.contains(':') { 128 } else { 32 };
        let network = word.parse::<Subnet>().or_else(|_| format!("{word}/{host_len}").parse());
        let network =
            network.ok().with_context(|| format!("{word} is no address, or network like 192.0.2.0/24"))?;
        ensure!(network.len() > 0, "{word} would let every client forge its address: list only your proxies");
        networks.insert(network);
    }

    // An empty variable must not clear the list.
    ensure!(!networks.is_empty(), "the list is empty: to trust no proxy, write none");
    Ok(networks)
}

/// A certificate that the operator provides, in PEM format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnCertificate {
    /// Its DNS names in lower case, which may begin with `*.`.
    pub names: BTreeSet<String>,
    pub chain: String,
    pub key: Secret,
}

impl OwnCertificate {
    pub fn covers(&self, name: &str) -> bool {
        let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        self.names.contains(name) || wildcard.is_some_and(|wildcard| self.names.contains(&wildcard))
    }
}

impl Options {
    pub fn certificate_for(&self, domain: &Domain) -> Option<&OwnCertificate> {
        self.certificates.iter().find(|certificate| certificate.covers(domain.as_str()))
    }

    /// Adds a certificate, and drops those whose names are then all covered by newer ones.
    pub fn add_certificate(&mut self, new: OwnCertificate) {
        let mut kept = vec![new];
        for old in self.certificates.drain(..) {
            if old.names.iter().any(|name| !kept.iter().any(|newer| newer.covers(name))) {
                kept.push(old);
            }
        }
        self.certificates = kept;
    }

    /// Returns the domains whose certificates the issuer must order.
    pub fn ordered(&self, mut domains: BTreeSet<Domain>) -> BTreeSet<Domain> {
        domains.retain(|domain| self.certificate_for(domain).is_none());
        domains
    }
}

/// The source of the certificates, with the key that all entry hosts share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Authority {
    Acme { server: AcmeServer, key: Secret, thumbprint: String },
    Internal { root: String, key: Secret },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeServer {
    /// The URL of the ACME directory.
    pub url: String,
    /// The PEM certificates that verify the server, in place of the system's.
    pub roots: Option<String>,
    pub email: Option<String>,
}

impl Settings {
    /// Returns the authority with which the proxies have last been deployed.
    pub fn in_use(&self) -> &Authority {
        self.previous.as_ref().unwrap_or(&self.authority)
    }
}

impl Authority {
    pub fn server(&self) -> Option<&AcmeServer> {
        match self {
            Self::Acme { server, .. } => Some(server),
            Self::Internal { .. } => None,
        }
    }
}

/// The state of a domain on one entry host. Each text completes a sentence about the domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Ready,
    /// The order has neither succeeded nor failed.
    Pending,
    /// The certificate is still valid, but should have been renewed.
    Overdue(String),
    Failed(String),
}

impl Status {
    /// Returns the status of a domain whose request through the proxy has failed.
    pub fn unreachable(why: &str) -> Self {
        Self::Failed(format!("does not reach a replica ({why}): see `cli logs weft-ingress`"))
    }

    pub fn problem(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::Pending => Some("has no valid certificate yet: see `cli logs issuer.weft-ingress`"),
            Self::Overdue(text) | Self::Failed(text) => Some(text),
        }
    }

    pub fn works(&self) -> bool {
        matches!(self, Self::Ready | Self::Overdue(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusted_proxies_are_never_everyone() -> Result<()> {
        let networks = parse_proxies("192.0.2.1, 198.51.100.0/24\n2001:db8::1")?;
        let shown: Vec<String> = networks.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["192.0.2.1/32", "198.51.100.0/24", "2001:db8::1/128"]);
        assert!(parse_proxies("none")?.is_empty());

        for text in ["", "0.0.0.0/0", "::/0", "cdn.example.com", "192.0.2.0/33"] {
            assert!(parse_proxies(text).is_err(), "{text}");
        }
        Ok(())
    }
}
