//! Parses and verifies externally generated certificate signing requests (PKCS #10, RFC 2986) for
//! [`Authority::sign`](crate::issue::Authority::sign).

use rcgen::DistinguishedName;
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::{self, PemObject};
use x509_parser::extensions::ParsedExtension;

use crate::host::Host;
use crate::key::to_pem;
use crate::request::Subject;
use crate::{name, x509};

/// A signing request whose signature proves that the requester has the key.
#[derive(Debug, Clone)]
pub struct SigningRequest {
    /// Subject alternative names, in the request's order. A caller may replace them.
    pub hosts: Vec<Host>,
    pub(crate) file: String,
    pub(crate) pem: String,
    pub(crate) subject: DistinguishedName,
    pub(crate) key: rcgen::SubjectPublicKeyInfo,
    pub(crate) is_for_ca: bool,
}

/// An error from parsing or verifying a signing request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SigningRequestError {
    /// The file has no request.
    #[error("{file}: no signing request in it (it needs a block -----BEGIN CERTIFICATE REQUEST-----)")]
    Nothing {
        /// The file, as the caller named it.
        file: String,
    },
    /// The request cannot be read.
    #[error("{file}: not a readable signing request: {why}")]
    Damaged {
        /// The file, as the caller named it.
        file: String,
        /// The parser's message.
        why: String,
    },
    /// The request is not signed by the key that it is for.
    #[error(
        "{file}: it is not signed by its own key, or its signature algorithm is not supported: create a new \
         request"
    )]
    Signature {
        /// The file, as the caller named it.
        file: String,
    },
    /// The request contains something that this library cannot write into a certificate.
    #[error("{file}: {what}")]
    Unwritable {
        /// The file, as the caller named it.
        file: String,
        /// A description of the unsupported content.
        what: String,
    },
}

impl SigningRequest {
    /// Replaces those attributes of the requested subject that `subject` has, and keeps the others.
    pub fn override_subject(&mut self, subject: &Subject) {
        for (kind, value) in subject.to_distinguished_name().iter() {
            self.subject.push(kind.clone(), value.clone());
        }
    }

    /// Parses the first request of a PEM file. `file` names the input in error messages.
    ///
    /// Only the subject, the key, the hosts and the CA flag are read. Other requested extensions are ignored,
    /// because the profile determines them, as in cfssl.
    ///
    /// # Errors
    /// Fails if the request is missing, malformed or wrongly signed, or has unsupported content.
    pub fn from_pem(file: &str, pem: &[u8]) -> Result<Self, SigningRequestError> {
        let file_name = || file.to_owned();
        let damaged = |why: String| SigningRequestError::Damaged { file: file_name(), why };
        let unwritable = |what: String| SigningRequestError::Unwritable { file: file_name(), what };
        let der = CertificateSigningRequestDer::from_pem_slice(pem).map_err(|e| match e {
            pem::Error::NoItemsFound => SigningRequestError::Nothing { file: file_name() },
            e => damaged(e.to_string()),
        })?;
        let request = x509::request(&der).map_err(|e| damaged(e.to_string()))?;
        if !x509::proves_possession(&request) {
            return Err(SigningRequestError::Signature { file: file_name() });
        }
        let info = &request.certification_request_info;
        let mut hosts = Vec::new();
        let mut is_for_ca = false;
        for extension in request.requested_extensions().into_iter().flatten() {
            match extension {
                ParsedExtension::SubjectAlternativeName(names) => {
                    for name in &names.general_names {
                        hosts.push(x509::host(name).ok_or_else(|| {
                            unwritable(format!(
                                "the name {name} is not a DNS name, IP address, e-mail address or URI"
                            ))
                        })?);
                    }
                }
                ParsedExtension::BasicConstraints(constraints) => is_for_ca = constraints.ca,
                _ => {}
            }
        }
        Ok(Self {
            hosts,
            file: file_name(),
            pem: to_pem("CERTIFICATE REQUEST", &der),
            subject: name::copy(&info.subject).map_err(|why| unwritable(why.to_owned()))?,
            key: rcgen::SubjectPublicKeyInfo::from_der(info.subject_pki.raw)
                .map_err(|e| unwritable(format!("its key: {e}")))?,
            is_for_ca,
        })
    }
}
