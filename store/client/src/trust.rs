//! Certificates that Go takes and webpki refuses, so an etcd may have some: those that say of themselves that they are a CA
//! (`CA:TRUE`), as `openssl req -x509` makes them when it is given no extensions, and those for any purpose.
//!
//! webpki checks everything else: who has signed them and in what chain, the times, the names that a CA is limited to, and revocation.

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

use super::pem;
use super::verifier::ServerCheck;

/// What to say about a certificate that is marked as a CA.
pub const MARKED_CA: &str = "the other side shows a certificate that is marked as a CA (CA:TRUE), so its key may sign others that are \
                             trusted as well; reissue it with basicConstraints=CA:FALSE";
/// What to say about one for any purpose.
pub const FOR_ALL: &str = "the other side shows a certificate for any purpose; reissue it with the extended key usages serverAuth and \
                           clientAuth alone";

/// What a certificate is shown for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateRole {
    /// By a client.
    Client,
    /// By a server.
    Server,
}

// Its name in an earlier release. A type alias would not do for `use Purpose::Client`.
pub use CertificateRole as Purpose;

impl CertificateRole {
    /// What a certificate names (RFC 5280 section 4.2.1.12).
    const fn id(self) -> KeyPurposeId<'static> {
        match self {
            CertificateRole::Server => KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 1]),
            CertificateRole::Client => KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 2]),
        }
    }
}

/// That of every purpose, `anyExtendedKeyUsage`.
const ANY: KeyPurposeId<'static> = KeyPurposeId::new(&[0x55, 0x1d, 0x25, 0]);

/// One of them will do, and so will a certificate that names none.
struct Purposes<'a>(&'a [CertificateRole]);

impl ExtendedKeyUsageValidator for Purposes<'_> {
    fn validate(&self, named: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let mut present = Vec::new();
        for id in named {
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

/// A certificate that says that it is a CA, changed to say that it is none.
#[derive(Debug)]
struct Unmarked<'a> {
    changed: CertificateDer<'static>,
    /// What its CA has signed.
    signed: &'a [u8],
    /// Where the signed part is in the certificate.
    place: Range<usize>,
}

impl<'a> Unmarked<'a> {
    /// `None` if the certificate does not say so.
    fn of(certificate: &'a CertificateDer<'_>) -> Option<Unmarked<'a>> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let place_of = |part: &[u8]| {
            let start = part.as_ptr().addr() - certificate.as_ptr().addr();
            start..start + part.len()
        };
        let constraints = parsed.extensions().iter().find(|extension| {
            matches!(extension.parsed_extension(), ParsedExtension::BasicConstraints(constraints) if constraints.ca)
        })?;
        // SEQUENCE { BOOLEAN TRUE, ... }
        let [0x30, _, 1, 1, 0xff, ..] = constraints.value else { return None };
        let mut changed = certificate.to_vec();
        changed[place_of(constraints.value).start + 4] = 0;
        let place = place_of(parsed.tbs_certificate.as_ref());
        Some(Unmarked { changed: changed.into(), signed: &certificate[place.clone()], place })
    }
}

/// Verifies the signature of an unmarked certificate over what was signed, and others as they are.
#[derive(Debug)]
struct AsSigned<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    unmarked: Option<&'a Unmarked<'a>>,
}

impl SignatureVerificationAlgorithm for AsSigned<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let unmarked = self.unmarked.filter(|unmarked| unmarked.changed[unmarked.place.clone()] == *message);
        self.algorithm.verify_signature(key, unmarked.map_or(message, |unmarked| unmarked.signed), signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Whether a certificate says that it is a CA.
pub fn is_marked_ca(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| parsed.is_ca())
}

/// Verifies a certificate for one of these purposes. It may say that it is a CA, and that it is for any purpose. Whom `revoked` does
/// not mention is not revoked.
///
/// # Errors
/// What is wrong with it.
pub fn verify(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    revoked: &[CertRevocationList<'_>],
    now: UnixTime,
    purposes: &[CertificateRole],
) -> Result<(), Error> {
    let unmarked = Unmarked::of(certificate);
    let unmarked = unmarked.as_ref();
    let known = pem::algorithms().all.iter();
    let known: Vec<AsSigned<'_>> = known.map(|&algorithm| AsSigned { algorithm, unmarked }).collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        known.iter().map(|algorithm| algorithm as _).collect();
    let lists: Vec<&CertRevocationList<'_>> = revoked.iter().collect();
    let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
        options
            .with_depth(RevocationCheckDepth::EndEntity)
            .with_status_policy(UnknownStatusPolicy::Allow)
            .build()
    });
    let shown = unmarked.map_or(certificate, |unmarked| &unmarked.changed);
    let parsed = EndEntityCert::try_from(shown).map_err(refusal)?;
    let purposes = Purposes(purposes);
    let path =
        parsed.verify_for_usage(&algorithms, &roots.roots, intermediates, now, purposes, revocation, None);
    path.map(drop).map_err(refusal)
}

/// The error by which rustls knows one of webpki's, and tells the other side.
fn refusal(error: webpki::Error) -> Error {
    use webpki::Error as E;
    let known = match error {
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        E::CertRevoked => CertificateError::Revoked,
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    known.into()
}

/// Whether a certificate was refused for its purpose alone.
pub fn lacks_purpose(refusal: &Error) -> bool {
    use CertificateError::{InvalidPurpose, InvalidPurposeContext};
    matches!(refusal, Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }))
}

/// What to say about a server's certificate that webpki has refused and [`verify`] takes; `None` if it does not.
///
/// # Errors
/// What is wrong with a certificate that is marked as a CA, apart from that.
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

/// A CA between the server's certificate and the root is the one that is not meant for servers.
#[derive(Debug, thiserror::Error)]
#[error(
    "the CA {subject}, which signed the server's certificate, is not meant for servers: its extended key usages lack \"server auth\"; \
     make that CA's certificate anew, with it or without such usages"
)]
pub(super) struct CaNotForServers {
    subject: String,
}

impl CaNotForServers {
    /// Looks for it where the server's own certificate is good for servers.
    fn find(
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Option<CaNotForServers> {
        let unfit = |certificate: &CertificateDer<'_>| {
            let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
            let usages = parsed.extended_key_usage().ok()??.value;
            (!usages.any && !usages.server_auth).then(|| parsed.subject().to_string())
        };
        if unfit(certificate).is_some() {
            return None;
        }
        intermediates.iter().find_map(unfit).map(|subject| CaNotForServers { subject })
    }
}

/// Verifies servers for a client.
#[derive(Debug)]
pub(super) struct ServerTrust {
    roots: Arc<RootCertStore>,
    strict: Arc<WebPkiServerVerifier>,
    has_warned: AtomicBool,
}

impl ServerTrust {
    /// Servers are those with a certificate that one of these CAs has signed, maybe through others.
    pub(super) fn new(roots: RootCertStore) -> Result<ServerTrust, rustls::client::VerifierBuilderError> {
        let roots = Arc::new(roots);
        let strict =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), pem::provider()).build()?;
        Ok(ServerTrust { roots, strict, has_warned: AtomicBool::new(false) })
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
