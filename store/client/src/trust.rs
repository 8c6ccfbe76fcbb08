//! Lenient certificate verification, for compatibility with existing etcd clusters.
//!
//! Go accepts two kinds of leaf certificate that webpki rejects: those marked as a CA (`CA:TRUE`, the default
//! of `openssl req -x509`), and those with `anyExtendedKeyUsage`. This module accepts both.
//!
//! webpki still checks everything else: signatures, the chain, validity periods, name constraints and
//! revocation. It ignores the expiry of the trusted CAs themselves, which [`CaExpiries`] checks as Go does.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm,
    UnixTime,
};
use webpki::{
    CertRevocationList, EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, RevocationCheckDepth, RevocationOptionsBuilder, UnknownStatusPolicy,
};
use x509_parser::extensions::ParsedExtension;
use x509_parser::time::ASN1Time;

use super::pem;
use super::verifier::ServerCheck;

/// The warning for a leaf certificate that is marked as a CA.
pub const MARKED_CA: &str = "the peer presents a certificate that is marked as a CA (CA:TRUE), so its key \
                             may sign others that are trusted as well; reissue it with \
                             basicConstraints=CA:FALSE";
/// The warning for a certificate with `anyExtendedKeyUsage`.
pub const FOR_ALL: &str = "the peer presents a certificate for any purpose; reissue it with the extended key \
                           usages serverAuth and clientAuth alone";

/// The role in which a certificate is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateRole {
    /// Client authentication (`clientAuth`).
    Client,
    /// Server authentication (`serverAuth`).
    Server,
}

impl CertificateRole {
    /// Returns the OID of the extended key usage (RFC 5280 section 4.2.1.12).
    const fn id(self) -> KeyPurposeId<'static> {
        match self {
            CertificateRole::Server => KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 1]),
            CertificateRole::Client => KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 2]),
        }
    }
}

/// The OID of `anyExtendedKeyUsage`.
const ANY: KeyPurposeId<'static> = KeyPurposeId::new(&[0x55, 0x1d, 0x25, 0]);

/// Accepts a certificate that lists one of these usages, `anyExtendedKeyUsage`, or no extended key usage at
/// all.
struct UsageValidator<'a>(&'a [CertificateRole]);

impl ExtendedKeyUsageValidator for UsageValidator<'_> {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let mut present = Vec::new();
        for id in usages {
            let id = id?;
            if id == ANY || self.0.iter().any(|purpose| purpose.id() == id) {
                return Ok(());
            }
            present.push(id.to_decoded_oid());
        }
        if present.is_empty() {
            return Ok(());
        }
        let required = KeyUsage::client_auth();
        Err(webpki::Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present }))
    }
}

/// A copy of a `CA:TRUE` certificate with that flag cleared, so that webpki accepts it as a leaf.
#[derive(Debug)]
struct PatchedCertificate<'a> {
    der: CertificateDer<'static>,
    /// The original `tbsCertificate`, which the issuer signed.
    signed: &'a [u8],
    /// The byte range of `tbsCertificate` in the certificate.
    signed_range: Range<usize>,
}

impl<'a> PatchedCertificate<'a> {
    /// Returns `None` if the certificate is not marked as a CA.
    fn clear_ca_flag(certificate: &'a CertificateDer<'_>) -> Option<PatchedCertificate<'a>> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let range_of = |part: &[u8]| {
            let start = part.as_ptr().addr() - certificate.as_ptr().addr();
            start..start + part.len()
        };
        let constraints = parsed.extensions().iter().find(|extension| {
            matches!(
                extension.parsed_extension(),
                ParsedExtension::BasicConstraints(constraints) if constraints.ca
            )
        })?;
        // SEQUENCE { BOOLEAN TRUE, ... }
        let [0x30, _, 1, 1, 0xff, ..] = constraints.value else { return None };
        let mut changed = certificate.to_vec();
        changed[range_of(constraints.value).start + 4] = 0;
        let signed_range = range_of(parsed.tbs_certificate.as_ref());
        Some(PatchedCertificate {
            der: changed.into(),
            signed: &certificate[signed_range.clone()],
            signed_range,
        })
    }
}

/// Verifies the signature of a [`PatchedCertificate`] against its original bytes. Other signatures are
/// verified normally.
#[derive(Debug)]
struct OriginalBytesVerifier<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    patched: Option<&'a PatchedCertificate<'a>>,
}

impl SignatureVerificationAlgorithm for OriginalBytesVerifier<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let patched = self.patched.filter(|patched| patched.der[patched.signed_range.clone()] == *message);
        self.algorithm.verify_signature(key, patched.map_or(message, |patched| patched.signed), signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Returns whether a certificate is marked as a CA.
pub fn is_marked_ca(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| parsed.is_ca())
}

/// Verifies a certificate for one of `purposes`, allowing `CA:TRUE` and `anyExtendedKeyUsage`. A certificate
/// that no CRL in `revoked` covers is treated as not revoked.
///
/// # Errors
/// Returns the reason why the certificate is invalid.
pub fn verify(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    revoked: &[CertRevocationList<'_>],
    now: UnixTime,
    purposes: &[CertificateRole],
) -> Result<(), Error> {
    let patched = PatchedCertificate::clear_ca_flag(certificate);
    let patched = patched.as_ref();
    let verifiers = pem::algorithms().all.iter();
    let verifiers: Vec<OriginalBytesVerifier<'_>> =
        verifiers.map(|&algorithm| OriginalBytesVerifier { algorithm, patched }).collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        verifiers.iter().map(|algorithm| algorithm as _).collect();
    let lists: Vec<&CertRevocationList<'_>> = revoked.iter().collect();
    let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
        options.with_depth(RevocationCheckDepth::Chain).with_status_policy(UnknownStatusPolicy::Allow).build()
    });
    let leaf = patched.map_or(certificate, |patched| &patched.der);
    let parsed = EndEntityCert::try_from(leaf).map_err(to_rustls_error)?;
    let purposes = UsageValidator(purposes);
    let path =
        parsed.verify_for_usage(&algorithms, &roots.roots, intermediates, now, purposes, revocation, None);
    path.map(drop).map_err(to_rustls_error)
}

/// A certificate is valid only by a trusted CA that has expired.
#[derive(Debug, thiserror::Error)]
#[error(
    "the CA {subject}, which signed the certificate, has expired ({not_after}); renew it with \
     `cli cluster renew` or `cli pki gencert -renewca`, and replace the CA file"
)]
pub(super) struct ExpiredCa {
    subject: String,
    not_after: ASN1Time,
}

#[derive(Debug, Clone)]
struct TrustedCa {
    certificate: CertificateDer<'static>,
    subject: String,
    not_after: ASN1Time,
}

/// The expiry times of the CAs in a CA file.
#[derive(Debug, Clone, Default)]
pub struct CaExpiries(Arc<[TrustedCa]>);

impl CaExpiries {
    /// Reads the expiry times of these CAs.
    pub fn new(authorities: &[CertificateDer<'static>]) -> CaExpiries {
        let parse = |certificate: &CertificateDer<'static>| {
            let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
            let (subject, not_after) = (parsed.subject().to_string(), parsed.validity().not_after);
            Some(TrustedCa { certificate: certificate.clone(), subject, not_after })
        };
        CaExpiries(authorities.iter().filter_map(parse).collect())
    }

    /// Checks that a certificate does not depend on an expired CA. This verifies nothing else.
    ///
    /// # Errors
    /// Returns a certificate error that names the CA and the fix.
    pub fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let has_expired = |ca: &TrustedCa| ca.not_after.timestamp() < now.as_secs().cast_signed();
        let has_signed = |ca: &TrustedCa| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates([ca.certificate.clone()]);
            let purposes = [CertificateRole::Client, CertificateRole::Server];
            verify(certificate, intermediates, &roots, &[], now, &purposes).is_ok()
        };

        let Some(expired) = self.0.iter().find(|ca| has_expired(ca) && has_signed(ca)) else { return Ok(()) };
        // The file may also have the renewed certificate of that CA.
        if self.0.iter().any(|ca| !has_expired(ca) && has_signed(ca)) {
            return Ok(());
        }
        let why = ExpiredCa { subject: expired.subject.clone(), not_after: expired.not_after };
        Err(CertificateError::Other(OtherError(Arc::new(why))).into())
    }
}

/// Converts a webpki error into the rustls error, which determines the alert that the peer receives.
fn to_rustls_error(error: webpki::Error) -> Error {
    use webpki::Error as E;
    let converted = match error {
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        E::CertRevoked => CertificateError::Revoked,
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    converted.into()
}

/// Returns whether a certificate was rejected only for its extended key usage.
pub fn lacks_purpose(refusal: &Error) -> bool {
    use CertificateError::{InvalidPurpose, InvalidPurposeContext};
    matches!(refusal, Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }))
}

/// Returns the warning for a server certificate that webpki rejected but [`verify`] accepts, or `None` if the
/// rejection stands.
///
/// # Errors
/// Fails if a certificate is marked as a CA and is also invalid for another reason.
pub fn weakness(
    refusal: &Error,
    certificate: &CertificateDer<'_>,
    verify: impl FnOnce() -> Result<(), Error>,
) -> Result<Option<&'static str>, Error> {
    if matches!(refusal, Error::InvalidCertificate(_)) && is_marked_ca(certificate) {
        return verify().map(|()| Some(MARKED_CA));
    }
    Ok((lacks_purpose(refusal) && verify().is_ok()).then_some(FOR_ALL))
}

/// An intermediate CA in the server's chain lacks the `serverAuth` usage.
#[derive(Debug, thiserror::Error)]
#[error(
    "the CA {subject}, which signed the server's certificate, is not meant for servers: its extended key \
     usages lack \"server auth\"; reissue that CA's certificate with this usage, or without extended key \
     usages"
)]
pub(super) struct CaNotForServers {
    subject: String,
}

impl CaNotForServers {
    /// Finds such an intermediate CA, provided that the leaf certificate itself is valid for servers.
    fn find(
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Option<CaNotForServers> {
        let subject_without_server_auth = |certificate: &CertificateDer<'_>| {
            let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
            let usages = parsed.extended_key_usage().ok()??.value;
            (!usages.any && !usages.server_auth).then(|| parsed.subject().to_string())
        };
        if subject_without_server_auth(certificate).is_some() {
            return None;
        }
        intermediates.iter().find_map(subject_without_server_auth).map(|subject| CaNotForServers { subject })
    }
}

/// Verifies server certificates strictly first, and falls back to the lenient rules with a one-time warning.
#[derive(Debug)]
pub(super) struct ServerTrust {
    roots: Arc<RootCertStore>,
    expiries: CaExpiries,
    strict: Arc<WebPkiServerVerifier>,
    has_warned: AtomicBool,
}

impl ServerTrust {
    /// Creates a verifier that accepts certificates that chain to one of `roots`.
    pub(super) fn new(
        roots: RootCertStore,
        expiries: CaExpiries,
    ) -> Result<ServerTrust, rustls::client::VerifierBuilderError> {
        let roots = Arc::new(roots);
        let strict =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), pem::provider()).build()?;
        Ok(ServerTrust { roots, expiries, strict, has_warned: AtomicBool::new(false) })
    }
}

impl ServerCheck for ServerTrust {
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.expiries.check(certificate, intermediates, now)?;
        let verified = self.strict.verify_server_cert(certificate, intermediates, name, &[], now).map(drop);
        let Err(refusal) = &verified else { return verified };
        let verify = || verify(certificate, intermediates, &self.roots, &[], now, &[CertificateRole::Server]);
        let Some(warning) = weakness(refusal, certificate, verify)? else {
            let at_fault =
                CaNotForServers::find(certificate, intermediates).filter(|_| lacks_purpose(refusal));
            return match at_fault {
                Some(ca) => Err(CertificateError::Other(OtherError(Arc::new(ca))).into()),
                None => verified,
            };
        };
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}
