//! Verifies X.509 version 1 client certificates, which `openssl x509 -req` creates when it is given no
//! extensions.
//!
//! webpki rejects them. They have no key usage extensions, so the store accepts them only from clients, and
//! only if a CA in the CA file has signed them [directly](verify).

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use webpki::{CertRevocationList, RawPublicKeyEntity};
use x509_parser::asn1_rs::{FromDer, Sequence};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use crate::client::pem::algorithms;

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// Parses a certificate, and returns `None` unless it is version 1.
fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed).filter(|parsed| parsed.version() == X509Version::V1)
}

/// Returns whether a certificate is version 1.
pub(super) fn is_v1(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_some()
}

/// Returns whether `now` is within the certificate's validity period.
pub(super) fn is_current(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let valid = certificate.validity();
    i64::try_from(now.as_secs())
        .is_ok_and(|now_s| (valid.not_before.timestamp()..=valid.not_after.timestamp()).contains(&now_s))
}

/// The content of the first DER sequence in these bytes.
fn content(der: &[u8]) -> Option<&[u8]> {
    let (rest, _) = Sequence::from_der(der).ok()?;
    let whole = &der[..der.len() - rest.len()];
    // A DER length is one byte, or a byte that counts the length bytes that follow.
    let header =
        2 + whole.get(1).map_or(0, |&first| if first < 0x80 { 0 } else { usize::from(first & 0x7f) });
    whole.get(header..)
}

/// Checks that one of these CAs has signed a certificate, and none has revoked it.
///
/// # Errors
/// Fails if the certificate is malformed, has an unknown issuer, is outside its validity period, or is
/// revoked.
pub(super) fn verify(
    certificate: &CertificateDer<'_>,
    authorities: &[CertificateDer<'_>],
    revoked: &[CertRevocationList<'_>],
    now: UnixTime,
) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let signed = parsed.tbs_certificate.as_ref();
    // Extract the signature algorithm's identifier, which follows the signed part, in the raw form that
    // webpki uses.
    let after_signed = content(certificate).and_then(|content| content.get(signed.len()..));
    let algorithm = after_signed.and_then(content).ok_or(CertificateError::BadEncoding)?;
    let has_signed = |authority: &CertificateDer<'_>| {
        let Ok((_, authority)) = x509_parser::parse_x509_certificate(authority) else { return false };
        if authority.subject().as_raw() != parsed.issuer().as_raw() || !is_current(&authority, now) {
            return false;
        }
        let known = algorithms().all.iter().copied();
        let matching = known.filter(|known| known.signature_alg_id().as_ref() == algorithm);
        is_signed(authority.public_key().raw, matching, signed, &parsed.signature_value.data)
    };
    if !authorities.iter().any(has_signed) {
        return Err(CertificateError::UnknownIssuer);
    }
    if !is_current(&parsed, now) {
        let is_early =
            u64::try_from(parsed.validity().not_before.timestamp()).is_ok_and(|start| now.as_secs() < start);
        return Err(if is_early { CertificateError::NotValidYet } else { CertificateError::Expired });
    }
    if is_revoked(&parsed, revoked) {
        return Err(CertificateError::Revoked);
    }
    Ok(())
}

/// Returns whether a CRL of the certificate's issuer lists it.
pub(super) fn is_revoked(certificate: &X509Certificate<'_>, lists: &[CertRevocationList<'_>]) -> bool {
    let issuer = content(certificate.issuer().as_raw());
    let mut lists = lists.iter().filter(|list| Some(list.issuer()) == issuer);
    // Fail closed: a CRL that cannot be searched is treated as revoking the certificate.
    lists.any(|list| !matches!(list.find_serial(certificate.raw_serial()), Ok(None)))
}

/// Returns whether `signature` is valid for `key` under one of `algorithms`.
fn is_signed(
    key: &[u8],
    mut algorithms: impl Iterator<Item = Algorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(key);
    let Ok(key) = RawPublicKeyEntity::try_from(&key) else { return false };
    algorithms.any(|algorithm| key.verify_signature(algorithm, message, signature).is_ok())
}

/// Verifies the handshake signature, which proves that the client holds the key of its version 1 certificate.
///
/// # Errors
/// Fails if the certificate is malformed or the signature is invalid.
pub(super) fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let parsed = parse(certificate).ok_or(CertificateError::BadEncoding)?;
    let key = parsed.public_key().raw;
    if is_tls13 {
        let key = SubjectPublicKeyInfoDer::from(key);
        return verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms());
    }
    let mapping = algorithms().mapping;
    let matching = mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
    let matching = matching.flat_map(|(_, algorithms)| algorithms.iter().copied());
    if is_signed(key, matching, message, signature.signature()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    Err(CertificateError::BadSignature.into())
}
