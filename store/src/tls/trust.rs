//! Verifies the certificates of clients and peers against the CA file, the CRL file and the revocations in
//! the store.
//!
//! webpki's strict verification runs first. Some certificates that it rejects but etcd accepts are then
//! allowed with a one-time warning.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use pki::identity::CertificateIdentity;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier as _};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use webpki::{CertRevocationList, OwnedCertRevocationList};

use super::clients::note_refused;
use super::revoked::RevocationList;
use super::{common_name, server_name, version_1};
use crate::client::pem::{self, FileError, algorithms};
use crate::client::trust::{
    self, CaExpiries, CertificateRole, FOR_ALL, MARKED_CA, is_marked_ca, lacks_purpose, weakness,
};
use crate::client::{FromFiles, ServerCheck};
use crate::config::Tls;

/// Verifies certificates of the other side.
#[derive(Debug)]
pub(super) struct Trust {
    verifiers: FromFiles<Verifiers>,
    revoked: Arc<RevocationList>,
    owner: CertificateOwner,
    /// If this list is not empty, a certificate must be valid for one of these hosts.
    hosts: Vec<ServerName<'static>>,
    /// A certificate must have one of these common names, if there are any.
    common_names: Vec<String>,
    /// The warnings that were already logged.
    warnings: Mutex<BTreeSet<&'static str>>,
}

/// The warning for a certificate that is its own CA: if its key leaks, it can sign any other certificate.
const OWN_CA: &str = "the peer presents a self-signed certificate that is itself in the CA file, so its key \
    can sign others that are trusted as well; use a separate CA to issue certificates";

/// The kind of remote party whose certificates are verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificateOwner {
    Clients,
    Members,
    /// Members that may also connect with a certificate that has only the `serverAuth` usage.
    LaxMembers,
}

/// The verifiers built from the CA file and the CRL file.
#[derive(Debug, Clone)]
struct Verifiers {
    /// The number of times that the files have been loaded, starting at 1.
    version: usize,
    /// The certificates in the CA file, unmodified.
    listed: Arc<Vec<CertificateDer<'static>>>,
    expiries: CaExpiries,
    roots: Arc<RootCertStore>,
    crls: Arc<Vec<CertRevocationList<'static>>>,
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
}

impl Verifiers {
    fn load(ca: &Path, revoked: Option<&Path>, version: usize) -> Result<Verifiers, FileError> {
        let roots = Arc::new(pem::roots(ca)?);
        let lists = revoked.map(revocation_lists).transpose()?.unwrap_or_default();
        // A CRL lists only revoked certificates, and only those of its own CA.
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), pem::provider())
            .with_crls(lists.clone())
            .allow_unknown_revocation_status();
        let servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), pem::provider())
            .with_crls(lists.clone())
            .allow_unknown_revocation_status();
        // The CA file has already been validated, so blame the CRL file.
        let unusable = |error: rustls::client::VerifierBuilderError| {
            FileError::new(revoked.unwrap_or(ca), error.to_string())
        };
        let parsed: Result<Vec<_>, _> =
            lists.iter().map(|list| OwnedCertRevocationList::from_der(list).map(Into::into)).collect();
        let parsed = parsed
            .map_err(|error| FileError::new(revoked.unwrap_or(ca), format!("not a usable CRL: {error}")))?;
        let listed = pem::certificates(ca)?;
        Ok(Verifiers {
            version,
            expiries: CaExpiries::new(&listed),
            listed: Arc::new(listed),
            roots,
            crls: Arc::new(parsed),
            clients: clients.build().map_err(unusable)?,
            servers: servers.build().map_err(unusable)?,
        })
    }

    /// Returns whether this exact certificate is in the CA file, currently valid and not revoked. etcd
    /// accepts such a self-signed certificate, although strict verifiers do not.
    fn is_in_ca_file(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
        let is_valid = || {
            x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| {
                version_1::is_current(&parsed, now) && !version_1::is_revoked(&parsed, &self.crls)
            })
        };
        self.listed.contains(certificate) && is_valid()
    }

    /// Calls [`trust::verify`] with the loaded CAs and CRLs.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        purposes: &[CertificateRole],
    ) -> Result<(), Error> {
        trust::verify(certificate, intermediates, &self.roots, &self.crls, now, purposes)
    }
}

/// Reads the CRLs in a PEM file, or the single CRL in a DER file.
fn revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, FileError> {
    let bytes = fs::read(path).map_err(|error| FileError::new(path, format!("cannot be read: {error}")))?;
    let bytes = weft_common::text::utf8(&bytes);
    if !bytes.windows(5).any(|part| part == b"-----") {
        // cfssl's gencrl prints base64 without PEM's lines around it, which etcd does not read either.
        let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=\r\n".contains(byte);
        if bytes.starts_with(b"MI") && bytes.iter().all(is_base64) {
            return Err(FileError::new(
                path,
                "this is base64, as gencrl prints it: decode it with `base64 -d`",
            ));
        }
        return Ok(vec![CertificateRevocationListDer::from(bytes)]);
    }
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match lists {
        Ok(lists) if !lists.is_empty() => Ok(lists),
        Ok(_) => Err(FileError::new(path, "no X509 CRL block in this file")),
        Err(error) => Err(FileError::new(path, format!("not valid PEM: {error}"))),
    }
}

fn refused_because(why: String) -> Error {
    CertificateError::Other(OtherError(Arc::from(Box::from(why)))).into()
}

/// Parses a certificate's identity. An unparsable certificate is rejected, because it might be revoked or be
/// a worker certificate.
pub(super) fn identity(certificate: &CertificateDer<'_>) -> Result<CertificateIdentity, Error> {
    CertificateIdentity::from_der(certificate)
        .map_err(|why| refused_because(format!("its certificate is refused: {why}")))
}

impl Trust {
    /// Loads the CA file and the CRL file, and copies the name allowlists from `tls`.
    ///
    /// # Errors
    /// Returns [`FileError`] with the file at fault.
    pub(super) fn open(
        ca: &Path,
        tls: &Tls,
        owner: CertificateOwner,
        revoked: &Arc<RevocationList>,
    ) -> Result<Trust, FileError> {
        let ca = ca.to_owned();
        let crl = tls.crl_file.clone();
        let version = AtomicUsize::new(1);
        let files = [Some(ca.clone()), crl.clone()].into_iter().flatten().collect();
        let load = move || Verifiers::load(&ca, crl.as_deref(), version.fetch_add(1, Ordering::Relaxed));
        let verifiers = FromFiles::open(files, load)?;
        let revoked = Arc::clone(revoked);
        // An invalid host name matches no certificate.
        let name = |host: &String| server_name(host).or_else(|| server_name("no.name.invalid"));
        let hosts = tls.allowed_hostnames.iter().filter_map(name).collect();
        Ok(Trust {
            verifiers,
            revoked,
            owner,
            hosts,
            common_names: tls.allowed_common_names.clone(),
            warnings: Mutex::default(),
        })
    }

    pub(super) fn revoked(&self) -> &Arc<RevocationList> {
        &self.revoked
    }

    /// Reads the files if they have changed. Returns a number above 0 that changes with them.
    pub(super) fn files_version(&self) -> usize {
        self.verifiers.current().version
    }

    /// Checks the store's revocations and the name allowlists, and rejects worker certificates on peer
    /// connections.
    fn check_allowed(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let identity = identity(certificate)?;
        if self.revoked.applies_to(&identity) {
            return Err(CertificateError::Revoked.into());
        }
        if self.owner != CertificateOwner::Clients && identity.host.is_some_and(|host| host.is_node) {
            return Err(refused_because(
                "its certificate is a worker certificate, which cannot act as a member".to_owned(),
            ));
        }
        let name = if self.common_names.is_empty() { None } else { common_name(certificate) };
        if !self.common_names.is_empty() && name.as_ref().is_none_or(|name| !self.common_names.contains(name))
        {
            let why = format!(
                "its certificate has the common name {:?}, and --peer-cert-allowed-cn allows only {}",
                name.unwrap_or_default(),
                self.common_names.join(", ")
            );
            return Err(refused_because(why));
        }
        if self.hosts.is_empty() {
            return Ok(());
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok()) {
            return Ok(());
        }
        Err(CertificateError::NotValidForName.into())
    }

    /// Logs a warning about a tolerated certificate, once for each distinct warning.
    fn warn(&self, warning: &'static str) {
        if self.warnings.lock().insert(warning) {
            tracing::warn!("{warning}");
        }
    }

    /// Accepts a tolerated certificate with a warning.
    fn accept_with(&self, warning: &'static str) -> ClientCertVerified {
        self.warn(warning);
        ClientCertVerified::assertion()
    }

    fn verify_client(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_allowed(certificate)?;
        let trusted = self.verifiers.current();
        if self.owner == CertificateOwner::Clients && version_1::is_v1(certificate) {
            version_1::verify(certificate, &trusted.listed, &trusted.crls, now)?;
            return Ok(self.accept_with(
                "a client presents an X.509 certificate of version 1, which has no key usage extensions; \
                 reissue it with the extended key usage clientAuth",
            ));
        }
        trusted.expiries.check(certificate, intermediates, now)?;
        let verified = trusted.clients.verify_client_cert(certificate, intermediates, now);
        let Err(refusal) = &verified else { return verified };
        let verify = |purposes: &[CertificateRole]| trusted.verify(certificate, intermediates, now, purposes);
        if trusted.is_in_ca_file(certificate, now) {
            return Ok(self.accept_with(OWN_CA));
        }
        let is_lax = self.owner == CertificateOwner::LaxMembers;
        if is_marked_ca(certificate) {
            verify(if is_lax {
                &[CertificateRole::Client, CertificateRole::Server]
            } else {
                &[CertificateRole::Client]
            })?;
            return Ok(self.accept_with(MARKED_CA));
        }
        if lacks_purpose(refusal) && verify(&[CertificateRole::Client]).is_ok() {
            return Ok(self.accept_with(FOR_ALL));
        }
        if is_lax && lacks_purpose(refusal) && verify(&[CertificateRole::Server]).is_ok() {
            return Ok(self.accept_with(
                "a member presents a certificate for servers only, which is accepted without \
                 --peer-client-cert-auth; reissue it for client authentication too",
            ));
        }
        verified
    }
}

impl ClientCertVerifier for Trust {
    /// Sends no hints. They would not follow reloads of the CA file, so clients would withhold certificates
    /// from a CA that was added later.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_client(certificate, intermediates, now).inspect_err(|_| note_refused(certificate))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if version_1::is_v1(certificate) {
            return version_1::verify_handshake(message, certificate, signature, false);
        }
        verify_tls12_signature(message, certificate, signature, &algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if version_1::is_v1(certificate) {
            return version_1::verify_handshake(message, certificate, signature, true);
        }
        verify_tls13_signature(message, certificate, signature, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

impl ServerCheck for Trust {
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.check_allowed(certificate)?;
        let trusted = self.verifiers.current();
        trusted.expiries.check(certificate, intermediates, now)?;
        let verified =
            trusted.servers.verify_server_cert(certificate, intermediates, name, &[], now).map(drop);
        let Err(refusal) = &verified else { return verified };
        let warning =
            if matches!(refusal, Error::InvalidCertificate(_)) && trusted.is_in_ca_file(certificate, now) {
                Some(OWN_CA)
            } else {
                let verify = || trusted.verify(certificate, intermediates, now, &[CertificateRole::Server]);
                weakness(refusal, certificate, verify)?
            };
        let Some(warning) = warning else { return verified };
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        self.warn(warning);
        Ok(())
    }
}
