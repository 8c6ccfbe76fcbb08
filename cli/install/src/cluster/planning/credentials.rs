//! Interprets the certificates found on a machine: whether the cluster's CA signed them, which host they
//! identify, and whether their permissions are restricted. This module performs no I/O.

use std::collections::BTreeSet;

use cli_common::hosts::Entry;
use cli_protocol::cluster::files;
use pki::{
    identity::{CertificateIdentity, HostId, KeyHash, Revocation},
    inspect::Certificate,
};
use time::OffsetDateTime;

use super::inspected::{self, InspectedHost};

/// The CAs that a cluster trusts: normally one, and two during a CA rotation.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrustedCas {
    /// The PEM bundle, which is empty if there is no cluster yet.
    pub(crate) pem: String,
    certificates: Vec<Certificate>,
}

impl TrustedCas {
    pub(crate) fn new(pem: &str) -> Self {
        Self { pem: pem.to_owned(), certificates: certificates(pem) }
    }

    pub(crate) fn count(&self) -> usize {
        self.certificates.len()
    }

    /// Returns the CA that signs new certificates.
    pub(crate) fn first(&self) -> Option<&Certificate> {
        self.certificates.first()
    }

    /// Returns whether one of these CAs has signed the first certificate in `pem`.
    pub(super) fn has_signed(&self, pem: &str) -> bool {
        let first = certificates(pem).into_iter().next();
        first.is_some_and(|first| self.certificates.iter().any(|ca| first.signed_by(ca)))
    }

    /// Returns whether a machine belongs to the cluster of these CAs, based on its certificate, or on its
    /// `ca.pem` if it has no certificate yet.
    pub(crate) fn covers(&self, machine: &InspectedHost) -> bool {
        let own = files::CERTIFICATES.iter().find_map(|name| machine.file(&files::certificate(name)[0]));
        own.or(machine.file(files::CA)).is_some_and(|pem| self.has_signed(pem))
    }
}

/// Parses the certificates in `pem`. Expiry does not matter here, so the reference time is arbitrary.
pub(crate) fn certificates(pem: &str) -> Vec<Certificate> {
    inspected::certificates(pem, OffsetDateTime::UNIX_EPOCH)
}

/// A certificate of a machine.
#[derive(Debug, Clone)]
struct Credential {
    name: &'static str,
    identity: CertificateIdentity,
    /// Whether the cluster's CA has signed it.
    is_trusted: bool,
}

/// All certificates of a machine.
#[derive(Debug, Clone, Default)]
pub(crate) struct Credentials(Vec<Credential>);

impl Credentials {
    pub(crate) fn new(machine: &InspectedHost, trusted: &TrustedCas) -> Self {
        let read = |name| {
            let pem = machine.file(&files::certificate(name)[0])?;
            let identity = CertificateIdentity::from_pem(pem.as_bytes()).ok()?;
            Some(Credential { name, identity, is_trusted: trusted.has_signed(pem) })
        };
        Self(files::CERTIFICATES.into_iter().filter_map(read).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn trusted(&self) -> impl Iterator<Item = &Credential> {
        self.0.iter().filter(|credential| credential.is_trusted)
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.trusted().next().is_some()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.trusted().any(|credential| credential.name == name)
    }

    /// Returns the host id in the trusted certificates. Ids signed by another cluster's CA are ignored.
    pub(crate) fn id(&self) -> Option<HostId> {
        self.trusted().find_map(|credential| Some(credential.identity.host.as_ref()?.id))
    }

    /// Returns whether the certificate `name` is trusted, and has this host id.
    pub(crate) fn identifies(&self, name: &str, id: HostId) -> bool {
        let has_id =
            |credential: &Credential| credential.identity.host.as_ref().is_some_and(|host| host.id == id);
        self.trusted().any(|credential| credential.name == name && has_id(credential))
    }

    /// Returns whether a trusted certificate has no host id, which means that release 0.1.0 issued it.
    pub(crate) fn lacks_id(&self) -> bool {
        self.trusted().any(|credential| credential.identity.host.is_none())
    }

    pub(crate) fn keys(&self) -> BTreeSet<KeyHash> {
        self.0.iter().map(|credential| credential.identity.key).collect()
    }

    /// Returns whether the machine has a worker certificate, which has only the store permissions that
    /// overlayd needs.
    pub(crate) fn is_restricted(&self) -> bool {
        self.0.iter().any(|credential| credential.identity.host.as_ref().is_some_and(|host| host.is_node))
    }

    pub(crate) fn belong_to(&self, entry: &Entry) -> bool {
        self.id() == Some(entry.id) || !self.keys().is_disjoint(&entry.keys)
    }

    /// Returns the revocations that would lock this machine out. Any one is enough.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = Revocation> {
        self.keys().into_iter().map(Revocation::Key).chain(self.id().map(Revocation::Host))
    }

    /// Returns whether the certificate `name` can be kept for a host with this id and role.
    pub(crate) fn is_reusable(&self, name: &str, id: HostId, is_store: bool) -> bool {
        self.trusted().any(|credential| {
            credential.name == name
                && credential
                    .identity
                    .host
                    .as_ref()
                    .is_none_or(|host| host.id == id && !(host.is_node && is_store))
        })
    }
}
