//! Identifies the host and the key of a certificate, and defines the identifiers by which certificates are
//! revoked.
//!
//! Each host that `cli cluster` manages has a random [`HostId`], which stays the same when its name,
//! addresses or certificates change. Every certificate of the host carries the ID in a subject alternative
//! name (SAN):
//!
//! | URI | Issued to |
//! |---|---|
//! | `weft://host/ID` | a host that runs a store member |
//! | `weft://node/ID?address=192.0.2.7&address=...` | a worker host, whose store access is limited to what overlayd needs |
//!
//! A worker host's URI ends with `prefix=/PATH` if its network's keys are not under flannel's default prefix.
//!
//! A worker host's addresses are not separate IP SANs, because those would make the certificate valid for a
//! store member at these addresses.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use x509_parser::extensions::GeneralName;

use crate::serial::NoRandomness;
use crate::x509;

const SCHEME: &str = "weft://";

/// An error from parsing an identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The input is not a certificate.
    #[error("it is not a readable certificate")]
    Certificate,
    /// The certificate has a `weft://` URI that this release does not recognize. The URI may restrict the
    /// certificate, so it cannot be ignored.
    #[error("it has the identity {0:?}, which this release does not know")]
    Uri(String),
    /// The certificate names several hosts.
    #[error("it has the identities of several hosts")]
    Several,
    /// A string is not a valid host ID, key hash or revocation.
    #[error("{text:?} is not {expected}")]
    Text {
        /// The text.
        text: String,
        /// A description of the expected format.
        expected: &'static str,
    },
}

/// Identifies a host for as long as it is in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId([u8; 16]);

impl HostId {
    /// Generates a unique random ID.
    ///
    /// # Errors
    /// Fails if the operating system's random number generator fails.
    pub fn random() -> Result<HostId, NoRandomness> {
        crate::serial::random_bytes().map(HostId)
    }

    /// Creates an ID from its bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> HostId {
        HostId(bytes)
    }

    /// Returns the bytes of the ID.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

/// The SHA-256 of a public key (of its `SubjectPublicKeyInfo`), which is the same in all certificates for
/// that key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash([u8; 32]);

/// A set of certificates that the store must reject, including matching certificates that are issued later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Revocation {
    /// All certificates of a host.
    Host(HostId),
    /// All certificates for a public key.
    Key(KeyHash),
}

/// The identity that a host's certificates carry in their `weft://` URI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostIdentity {
    /// The ID of the host.
    pub id: HostId,
    /// Whether this is a worker host, which runs no store member and has only the permissions that overlayd
    /// needs.
    pub is_node: bool,
    /// The addresses that a worker host may advertise in its subnet lease. The list is empty for other hosts.
    pub addresses: Vec<IpAddr>,
    /// The prefix of the keys of a worker host's network, unless that is the default one. It must pass
    /// [`is_network_prefix`].
    pub prefix: Option<String>,
}

/// Returns whether a worker certificate can name this prefix: an absolute path without `.`, `..` or a
/// trailing slash, whose characters need no escaping in a URI.
pub fn is_network_prefix(prefix: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
    let is_name = |name: &str| !["", ".", ".."].contains(&name) && name.chars().all(is_plain);
    prefix.strip_prefix('/').is_some_and(|path| path.split('/').all(is_name))
}

impl HostIdentity {
    /// Returns the identity of a host whose permissions are not restricted.
    pub fn unrestricted(id: HostId) -> HostIdentity {
        HostIdentity { id, is_node: false, addresses: Vec::new(), prefix: None }
    }

    /// Returns the URI SAN that encodes this identity.
    pub fn uri(&self) -> String {
        if !self.is_node {
            return format!("{SCHEME}host/{}", self.id);
        }
        let addresses = self.addresses.iter().map(|address| format!("address={address}"));
        let prefix = self.prefix.iter().map(|prefix| format!("prefix={prefix}"));
        let query = addresses.chain(prefix).collect::<Vec<_>>().join("&");
        format!("{SCHEME}node/{}{}{query}", self.id, if query.is_empty() { "" } else { "?" })
    }

    /// Parses the part of the URI after `weft://`.
    fn parse(text: &str) -> Option<HostIdentity> {
        if let Some(id) = text.strip_prefix("host/") {
            return Some(HostIdentity::unrestricted(id.parse().ok()?));
        }
        let text = text.strip_prefix("node/")?;
        let (id, query) = text.split_once('?').unwrap_or((text, ""));
        let mut identity = HostIdentity { is_node: true, ..HostIdentity::unrestricted(id.parse().ok()?) };
        for pair in query.split_terminator('&') {
            match pair.split_once('=')? {
                ("address", address) => identity.addresses.push(address.parse().ok()?),
                ("prefix", prefix) if identity.prefix.is_none() && is_network_prefix(prefix) => {
                    identity.prefix = Some(prefix.to_owned());
                }
                _ => return None,
            }
        }
        Some(identity)
    }
}

/// The key and the host that a certificate belongs to. Parsing it does not verify the certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// The hash of the certificate's public key.
    pub key: KeyHash,
    /// The certificate's host, if it names one.
    pub host: Option<HostIdentity>,
}

impl CertificateIdentity {
    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed, has an unrecognized `weft://` URI, or names several hosts.
    pub fn from_pem(pem: &[u8]) -> Result<Self, IdentityError> {
        Self::from_der(&CertificateDer::from_pem_slice(pem).map_err(|_| IdentityError::Certificate)?)
    }

    /// Reads a DER-encoded certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed, has an unrecognized `weft://` URI, or names several hosts.
    pub fn from_der(der: &[u8]) -> Result<Self, IdentityError> {
        let certificate = x509::certificate(der).map_err(|_| IdentityError::Certificate)?;
        let mut key = [0; 32];
        key.copy_from_slice(digest(&SHA256, certificate.public_key().raw).as_ref());
        let names = certificate.subject_alternative_name().map_err(|_| IdentityError::Certificate)?;
        let mut host = None;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            let GeneralName::URI(uri) = name else { continue };
            let Some(rest) = uri.strip_prefix(SCHEME) else { continue };
            let named = HostIdentity::parse(rest).ok_or_else(|| IdentityError::Uri((*uri).to_owned()))?;
            if host.replace(named).is_some() {
                return Err(IdentityError::Several);
            }
        }
        Ok(CertificateIdentity { key: KeyHash(key), host })
    }

    /// Returns the revocations that would match this certificate: one for its key, and one for its host if it
    /// names one.
    pub fn revocations(&self) -> impl Iterator<Item = Revocation> + use<> {
        let host = self.host.as_ref().map(|host| Revocation::Host(host.id));
        std::iter::once(Revocation::Key(self.key)).chain(host)
    }
}

/// Parses hexadecimal digits. Accepts only lowercase, so that each value has exactly one representation.
fn read_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (hex::encode(bytes) == text).then_some(bytes)
}

fn invalid_text(text: &str, expected: &'static str) -> IdentityError {
    IdentityError::Text { text: text.to_owned(), expected }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for HostId {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        read_hex(text).map(HostId).ok_or_else(|| invalid_text(text, "a host's id (32 digits of 0-9 and a-f)"))
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for KeyHash {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        read_hex(text)
            .map(KeyHash)
            .ok_or_else(|| invalid_text(text, "a key's hash (64 digits of 0-9 and a-f)"))
    }
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Revocation::Host(id) => write!(f, "host-{id}"),
            Revocation::Key(hash) => write!(f, "key-{hash}"),
        }
    }
}

impl FromStr for Revocation {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        match text.split_once('-') {
            Some(("host", id)) => id.parse().map(Revocation::Host),
            Some(("key", hash)) => hash.parse().map(Revocation::Key),
            _ => Err(invalid_text(text, "host-ID or key-HASH")),
        }
    }
}

macro_rules! serde_as_text {
    ($($name:ty),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

serde_as_text!(HostId, KeyHash, Revocation);

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use proptest::prelude::*;
    use time::OffsetDateTime;

    use super::*;
    use crate::cluster::{self, ClusterSpec, EXPIRY};
    use crate::host::Host;
    use crate::key::{Curve, KeySpec, PrivateKey};
    use crate::serial::Serial;

    const KEY: KeySpec = KeySpec::Ecdsa(Curve::P256);
    const ID: HostId = HostId([0xab; 16]);

    /// Issues a certificate for `key` with the identity of `host` and the additional `uris`, and parses its
    /// identity.
    fn issued(
        key: &PrivateKey,
        host: Option<&HostIdentity>,
        uris: &[&str],
    ) -> Result<CertificateIdentity, IdentityError> {
        let now = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
        let spec = ClusterSpec { hosts: Vec::new(), key: KEY, expiry: EXPIRY };
        let (_, ca) = cluster::make_ca(&spec, now).unwrap();
        let (mut request, profile) = match host {
            Some(host) => cluster::leaf_of_host("overlay", &spec, host),
            None => cluster::leaf("overlay", &spec),
        };
        request.hosts.extend(uris.iter().map(|uri| Host::parse(uri).unwrap()));
        let issued = ca.issue(&request, &profile, key, Serial::random().unwrap(), now).unwrap();
        CertificateIdentity::from_pem(issued.cert_pem.as_bytes())
    }

    #[test]
    fn a_certificate_is_revoked_by_its_host_and_by_its_key() {
        let [key, other] = [(); 2].map(|()| PrivateKey::generate(KEY).unwrap());
        let addresses = ["10.0.0.7", "fd00::7"].map(|address| address.parse().unwrap()).into();
        let worker = HostIdentity { id: ID, is_node: true, addresses, prefix: None };
        assert_eq!(worker.uri(), format!("weft://node/{}?address=10.0.0.7&address=fd00::7", "ab".repeat(16)));
        let member = HostIdentity::unrestricted(ID);
        let with_prefix = HostIdentity { prefix: Some("/atomic.io/network".to_owned()), ..worker.clone() };
        let without_addresses = HostIdentity { is_node: true, ..member.clone() };

        let unnamed = issued(&key, None, &["spiffe://cluster/web1"]).unwrap();
        assert_eq!(unnamed.revocations().collect::<Vec<_>>(), [Revocation::Key(unnamed.key)]);
        assert_ne!(issued(&other, None, &[]).unwrap().key, unnamed.key);
        for host in [worker, member, without_addresses, with_prefix] {
            let named = issued(&key, Some(&host), &[]).unwrap();
            let revocations: Vec<_> = named.revocations().collect();
            assert_eq!(revocations, [Revocation::Key(unnamed.key), Revocation::Host(ID)]);
            assert_eq!(named.host, Some(host));
        }
    }

    #[test]
    fn an_identity_that_is_not_understood_is_an_error() {
        let key = PrivateKey::generate(KEY).unwrap();
        let queries = ["role=x", "prefix=", "prefix=/", "prefix=x", "prefix=/x/..", "prefix=/x&prefix=/y"];
        let of_workers = queries.map(|query| format!("weft://node/{ID}?{query}"));
        for uri in [format!("weft://guest/{ID}"), "weft://node/1".into()].into_iter().chain(of_workers) {
            assert_eq!(issued(&key, None, &[&uri]), Err(IdentityError::Uri(uri)));
        }
        let both = [format!("weft://host/{ID}"), format!("weft://node/{ID}")];
        assert_eq!(issued(&key, None, &[&both[0], &both[1]]), Err(IdentityError::Several));
        assert_eq!(CertificateIdentity::from_pem(b"none"), Err(IdentityError::Certificate));
    }

    proptest! {
        #[test]
        fn revocation_has_one_canonical_text_form(
            id in any::<[u8; 16]>(),
            hash in any::<[u8; 32]>(),
            noise in "(host-|key-)?[0-9a-fA-F+é]{30,33}",
        ) {
            for revocation in [Revocation::Host(HostId(id)), Revocation::Key(KeyHash(hash))] {
                let json = serde_json::to_string(&revocation).unwrap();
                prop_assert_eq!(&json, &format!("\"{revocation}\""));
                prop_assert_eq!(serde_json::from_str::<Revocation>(&json).unwrap(), revocation);
            }
            if let Ok(revocation) = noise.parse::<Revocation>() {
                prop_assert_eq!(revocation.to_string(), noise);
            }
        }
    }
}
