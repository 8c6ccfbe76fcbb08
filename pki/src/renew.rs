//! Renews a CA certificate, as `cfssl gencert -renewca` does. Certificates that the CA has already signed
//! stay valid.

use std::time::Duration;

use rcgen::{CertificateParams, CustomExtension, IsCa, KeyIdMethod, SerialNumber};
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;

use crate::issue::{Authority, IssueError, check, is_ca, validity};
use crate::key::to_pem;
use crate::profile::{BACKDATE, CaConstraint};
use crate::serial::Serial;
use crate::{name, usage, x509};

/// Renews a CA certificate, even an expired one, and returns it as PEM.
///
/// The new certificate keeps the subject, key, key identifier and other extensions. Its validity period
/// starts now and is as long as the old one, or `min_lifetime` if that is longer. The file names are only
/// used in error messages.
///
/// # Errors
/// Fails like [`Authority::new`], except that the validity period is not checked. Also fails if part of the
/// old certificate cannot be copied.
pub fn renew(
    file: &str,
    cert_pem: &[u8],
    key_file: &str,
    key_pem: &[u8],
    serial: Serial,
    min_lifetime: Duration,
    now: OffsetDateTime,
) -> Result<String, IssueError> {
    let old = Authority::read(file, cert_pem, key_file, key_pem)?;
    let bad = |why: String| IssueError::BadCertificate { file: file.to_owned(), why };
    let cert = x509::certificate(&old.cert).map_err(|e| bad(e.to_string()))?;
    let mut params = CertificateParams::default();
    params.distinguished_name =
        name::copy(cert.subject()).map_err(|why| IssueError::IssuerName { file: file.to_owned(), why })?;
    params.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
    let span = old.not_after - old.not_before;
    (params.not_before, params.not_after) = validity(BACKDATE, span.unsigned_abs().max(min_lifetime), now)?;
    for extension in cert.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => {
                let limit = constraints.path_len_constraint.map(u8::try_from).transpose();
                let max_path_len = limit.map_err(|_| bad("its path length is out of range".to_owned()))?;
                params.is_ca = is_ca(CaConstraint { max_path_len });
            }
            ParsedExtension::KeyUsage(usages) => params.key_usages = usage::key_usages(usages.flags),
            // Certificates that this CA has issued refer to it by this identifier, so it must not change.
            ParsedExtension::SubjectKeyIdentifier(id) => {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
            ParsedExtension::AuthorityKeyIdentifier(_) => {
                params.use_authority_key_identifier_extension = true;
            }
            // kubeadm's CAs, for example, have an alternative name.
            _ => {
                let oid: Vec<u64> = extension
                    .oid
                    .iter()
                    .ok_or_else(|| bad(format!("its extension {} cannot be copied", extension.oid)))?
                    .collect();
                let mut copy = CustomExtension::from_oid_content(&oid, extension.value.to_vec());
                copy.set_criticality(extension.critical);
                params.custom_extensions.push(copy);
            }
        }
    }
    debug_assert!(matches!(params.is_ca, IsCa::Ca(_)), "the renewed certificate must be a CA certificate");
    let renewed = params.self_signed(old.key.pair())?;
    check(renewed.der(), renewed.der(), old.key.public_key())?;
    if x509::certificate(renewed.der()).is_ok_and(|new| new.subject().as_raw() != cert.subject().as_raw()) {
        return Err(IssueError::SelfCheck("the renewed CA's subject differs from the original"));
    }
    Ok(to_pem("CERTIFICATE", renewed.der()))
}
