//! Describes a client's certificate and the cause of a failed handshake, for the table of clients.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::io;
use std::pin::pin;

use aws_lc_rs::digest::{SHA256, digest};
use pki::identity::{CertificateIdentity, Revocation};
use rustls::pki_types::CertificateDer;
use rustls::server::ClientHello;
use rustls::{AlertDescription, CertificateError, Error};
use x509_parser::extensions::ParsedExtension;

use crate::client::clients::{Certificate, PROBE_PROTOCOL, RefusalReason, shorten};

/// The maximum length of a serial number or a key identifier. RFC 5280 allows 20 bytes for the former.
const MAX_NUMBER_BYTES: usize = 32;

/// The facts about a handshake that rustls does not report itself.
#[derive(Debug, Default)]
pub(crate) struct HandshakeNotes {
    /// The client's certificate, if it was refused.
    pub(crate) refused: Option<Certificate>,
    /// Whether the client has offered [`PROBE_PROTOCOL`].
    pub(crate) is_probe: bool,
    /// Whether the client was admitted although its certificate is invalid, because none is required.
    pub(crate) is_tolerated: bool,
}

tokio::task_local! {
    /// The notes of the current handshake. rustls does not tell its callbacks which connection they serve.
    static NOTES: RefCell<HandshakeNotes>;
}

/// Runs a server's handshake, and also returns the notes about it.
pub(crate) async fn with_notes<F: Future>(handshake: F) -> (F::Output, HandshakeNotes) {
    let mut handshake = pin!(NOTES.scope(RefCell::default(), handshake));
    let output = handshake.as_mut().await;
    (output, handshake.take_value().unwrap_or_default().into_inner())
}

/// Passes a refused certificate to [`with_notes`], if that is running.
pub(super) fn note_refused(certificate: &CertificateDer<'_>) {
    let _ = NOTES.try_with(|notes| notes.borrow_mut().refused = summarize(certificate));
}

/// Tells [`with_notes`], if that is running, that the client's certificate proves nothing.
pub(super) fn note_tolerated() {
    let _ = NOTES.try_with(|notes| notes.borrow_mut().is_tolerated = true);
}

/// Tells [`with_notes`], if that is running, whether the client only fetches the member's certificate.
pub(super) fn note_hello(hello: &ClientHello<'_>) {
    let is_probe = hello.alpn().is_some_and(|mut offered| offered.any(|id| id == PROBE_PROTOCOL));
    let _ = NOTES.try_with(|notes| notes.borrow_mut().is_probe = is_probe);
}

/// Extracts the fields that the table of clients shows. Returns `None` if the certificate cannot be parsed.
pub(crate) fn summarize(der: &CertificateDer<'_>) -> Option<Certificate> {
    let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
    let identity = CertificateIdentity::from_der(der).ok();
    let issuer_key_id = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
        _ => None,
    });
    let expires_s = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default();
    let revocations = identity.iter().flat_map(CertificateIdentity::revocations);

    let certificate = Certificate {
        fingerprint: hex(digest(&SHA256, der).as_ref()),
        subject: shorten(&parsed.subject().to_string()),
        common_name: super::common_name(der).as_deref().map(shorten),
        serial: hex(&parsed.serial.to_bytes_be()),
        issuer: shorten(&parsed.issuer().to_string()),
        issuer_key_id: issuer_key_id.map(|id| hex(id.0)),
        expires_ms: expires_s.saturating_mul(1000),
        revoked_by: revocations.map(|revocation: Revocation| revocation.to_string()).collect(),
        is_worker: identity.and_then(|identity| identity.host).is_some_and(|host| host.is_node),
    };
    if !certificate.is_transient() {
        return Some(certificate);
    }

    // Otherwise, each command of `cli` would add an entry to the table.
    let (fingerprint, serial, expires_ms, revoked_by) = Default::default();
    Some(Certificate { fingerprint, serial, expires_ms, revoked_by, ..certificate })
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes.iter().take(MAX_NUMBER_BYTES) {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Classifies a failed handshake. Returns `None` if only the connection below it has failed.
pub(crate) fn refusal_reason(error: &io::Error) -> Option<RefusalReason> {
    use AlertDescription as A;
    use CertificateError as C;

    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::NoCertificatesPresented => RefusalReason::NoCertificate,
        // A CA with the name of a trusted one, but with another key, causes a bad signature.
        Error::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => RefusalReason::UnknownCa,
        Error::InvalidCertificate(
            C::Expired | C::ExpiredContext { .. } | C::NotValidYet | C::NotValidYetContext { .. },
        ) => RefusalReason::Expired,
        Error::InvalidCertificate(C::Revoked) => RefusalReason::Revoked,
        Error::InvalidCertificate(_) => RefusalReason::BadCertificate,
        Error::AlertReceived(
            A::UnknownCA
            | A::BadCertificate
            | A::UnsupportedCertificate
            | A::CertificateExpired
            | A::CertificateRevoked
            | A::CertificateUnknown
            | A::DecryptError,
        ) => RefusalReason::RejectsMember,
        _ => RefusalReason::Other,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;
    use crate::client::clients::TRANSIENT_UNIT;

    #[test]
    fn only_the_certificates_of_single_commands_share_an_entry() {
        let issue = |unit: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
            summarize(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap()
        };

        assert_eq!(issue(TRANSIENT_UNIT), issue(TRANSIENT_UNIT));
        assert_ne!(issue("backups"), issue("backups"));
        assert!(issue(&"x".repeat(5000)).subject.len() < 300);
    }
}
