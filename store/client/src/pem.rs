//! Reads certificates and keys from PEM files, for this client and for the store's listeners.

use std::path::Path;
use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls_pki_types::pem::{Error, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// A file that cannot be used for TLS.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {why}")]
pub struct FileError {
    /// The file.
    pub path: String,
    /// The reason why the file is unusable.
    pub why: String,
}

impl FileError {
    /// Creates an error for the file at `path`.
    pub fn new(path: &Path, why: impl Into<String>) -> FileError {
        FileError { path: path.display().to_string(), why: why.into() }
    }
}

/// Returns the crypto provider for every TLS configuration. It is always passed explicitly, because another
/// crate may have set the process-wide default.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns the supported signature verification algorithms.
pub fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

/// Reads all certificates in a file, at least one.
///
/// # Errors
/// Returns [`FileError`].
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    match found {
        Ok(list) if !list.is_empty() => Ok(list),
        Ok(_) => Err(FileError::new(path, "no CERTIFICATE block in this file")),
        Err(error) => Err(FileError::new(path, format!("not valid PEM: {error}"))),
    }
}

/// Returns the first certificate in a file as base64-encoded DER, for reporting which certificate is in use.
pub fn shown_certificate(path: &Path) -> Option<String> {
    Some(BASE64_STANDARD.encode(certificates(path).ok()?.first()?))
}

/// Returns the expiry of each certificate in a file as a Unix timestamp, or an empty list if the file cannot
/// be read.
pub fn expiries(path: &Path) -> Vec<i64> {
    let end = |der: &CertificateDer<'_>| {
        Some(x509_parser::parse_x509_certificate(der).ok()?.1.validity().not_after.timestamp())
    };
    certificates(path).unwrap_or_default().iter().filter_map(end).collect()
}

/// Reads the CA certificates that the other side's certificate is verified against.
///
/// # Errors
/// Returns [`FileError`].
pub fn roots(path: &Path) -> Result<RootCertStore, FileError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| FileError::new(path, format!("not usable as a CA: {error}")))?;
    }
    Ok(roots)
}

/// Loads the system's CA certificates from `SSL_CERT_FILE` and `SSL_CERT_DIR`, or else from the
/// distribution's trust store.
///
/// # Errors
/// Fails if no certificate is found. The message lists the read errors.
pub fn system_roots() -> Result<RootCertStore, String> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // Some distributions ship certificates that rustls does not accept.
    let (added, _) = roots.add_parsable_certificates(found.certs);
    if added > 0 {
        return Ok(roots);
    }
    let why: Vec<String> = found.errors.iter().map(ToString::to_string).collect();
    Err(if why.is_empty() { "there are none".to_owned() } else { why.join("; ") })
}

/// Reads a private key (PKCS#8, PKCS#1 or SEC1).
///
/// # Errors
/// Returns [`FileError`].
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(|error| {
        let why = match error {
            Error::NoItemsFound => "no usable private key: no PKCS#8, PKCS#1 or SEC1 block".to_owned(),
            other => format!("no usable private key: {other}"),
        };
        FileError::new(path, why)
    })
}

fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let bytes =
        std::fs::read(path).map_err(|error| FileError::new(path, format!("cannot be read: {error}")))?;
    Ok(weft_common::text::utf8(&bytes))
}
