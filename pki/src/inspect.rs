//! Parses certificates, private keys and signing requests into summaries for display, as in
//! `cli pki inspect`.

use rustls_pki_types::pem::{PemObject, SectionKind};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};

use crate::host::Host;
use crate::issue::rfc3339;
use crate::key::{KeyError, KeyKind, PrivateKey};
use crate::request_like::request_like;
use crate::usage;
use crate::x509;

/// The parsed contents of one PEM block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Item {
    /// A certificate.
    Certificate(Box<Certificate>),
    /// A private key.
    PrivateKey(Key),
    /// A signing request.
    Request(Request),
}

/// The contents of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Certificate {
    /// The subject's name.
    pub subject: String,
    /// The issuer's name.
    pub issuer: String,
    /// The serial number in hexadecimal.
    pub serial: String,
    /// Subject alternative names, each with a type prefix such as `DNS:`.
    pub names: Vec<String>,
    /// Key usages and extended key usages, by cfssl's names.
    pub usages: Vec<String>,
    /// Whether it is a CA certificate.
    pub ca: bool,
    /// How many CAs may follow below this one, if that is limited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_length: Option<u32>,
    /// The start of the validity period, in RFC 3339 format.
    pub not_before: String,
    /// The end of the validity period, in RFC 3339 format.
    pub not_after: String,
    /// The number of full days until `not_after`. It is negative for an expired certificate.
    pub days_left: i64,
    /// Whether it is valid at the given time.
    pub status: Status,
    /// Algorithm and size of the key.
    pub key: String,
    /// The algorithm of the issuer's signature.
    pub signature: String,
    /// Whether it is signed by its own key.
    pub self_signed: bool,
    /// The public key, to compare with others.
    #[serde(skip)]
    public_key: Vec<u8>,
    #[serde(skip)]
    der: Vec<u8>,
}

/// Whether a certificate is valid now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The certificate is within its validity period.
    Valid,
    /// The certificate has expired.
    Expired,
    /// The certificate is not valid yet.
    NotYetValid,
}

/// A private key, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Key {
    /// Algorithm and size.
    pub key: String,
    #[serde(skip)]
    public_key: Vec<u8>,
}

/// The contents of a signing request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Request {
    /// The subject's name.
    pub subject: String,
    /// Subject alternative names, each with a type prefix such as `DNS:`.
    pub names: Vec<String>,
    /// Algorithm and size of the key.
    pub key: String,
    /// Whether its signature is valid, which proves that the requester has the private key.
    pub signature_valid: bool,
    #[serde(skip)]
    public_key: Vec<u8>,
}

/// An error from inspecting a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InspectError {
    /// The file has no certificate, key or request.
    #[error("{file}: no certificate, private key or signing request in it")]
    Nothing {
        /// The file, as the caller named it.
        file: String,
    },
    /// A PEM block is damaged.
    #[error("{file}: item {number}: {why}")]
    Damaged {
        /// The file, as the caller named it.
        file: String,
        /// The 1-based index of the block.
        number: usize,
        /// The parser's message.
        why: String,
    },
    /// A private key cannot be read.
    #[error(transparent)]
    Key(#[from] KeyError),
}

impl Certificate {
    /// Returns cfssl CSR JSON that requests an equivalent certificate, or `None` if that format cannot
    /// express this certificate.
    pub fn request(&self) -> Option<String> {
        request_like(&self.der)
    }

    /// Returns the subject key identifier in hexadecimal, by which the certificates of a CA refer to it.
    pub fn key_id(&self) -> Option<String> {
        let certificate = x509::certificate(&self.der).ok()?;
        certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(hex::encode(id.0)),
            _ => None,
        })
    }

    /// Whether `key` is this certificate's private key.
    pub fn belongs_to(&self, key: &Key) -> bool {
        self.public_key == key.public_key
    }

    /// Returns whether the subject of `issuer` matches this certificate's issuer name and its key verifies
    /// the signature.
    pub fn signed_by(&self, issuer: &Certificate) -> bool {
        match (x509::certificate(&self.der), x509::certificate(&issuer.der)) {
            (Ok(cert), Ok(issuer)) => x509::signed_by(&cert, &issuer),
            _ => false,
        }
    }
}

impl Request {
    /// Whether `key` is the private key of this request.
    pub fn belongs_to(&self, key: &Key) -> bool {
        self.public_key == key.public_key
    }
}

/// Parses all blocks of a PEM file, or a single DER certificate. `file` names the input in error messages.
///
/// # Errors
/// Fails if the input contains no certificate, key or request, or if a block is malformed.
pub fn parse(file: &str, bytes: &[u8], now: OffsetDateTime) -> Result<Vec<Item>, InspectError> {
    let damaged = |number, why| InspectError::Damaged { file: file.to_owned(), number, why };
    // A DER certificate begins with 0x30, the tag of a SEQUENCE.
    if bytes.first() == Some(&0x30)
        && let Ok(cert) = certificate(bytes, now)
    {
        return Ok(vec![Item::Certificate(Box::new(cert))]);
    }
    let mut items = Vec::new();
    for (index, section) in <(SectionKind, Vec<u8>)>::pem_slice_iter(bytes).enumerate() {
        let number = index + 1;
        let (kind, der) = section.map_err(|e| damaged(number, e.to_string()))?;
        match kind {
            SectionKind::Certificate => {
                let cert = certificate(&CertificateDer::from(der), now)
                    .map_err(|e| damaged(number, e.to_string()))?;
                items.push(Item::Certificate(Box::new(cert)));
            }
            SectionKind::Csr => {
                items.push(Item::Request(request(&der).map_err(|e| damaged(number, e.to_string()))?));
            }
            kind => {
                if let Some(der) = PrivateKeyDer::from_pem(kind, der) {
                    let key = PrivateKey::from_der(file, &der)?;
                    let public_key = key.public_key().to_vec();
                    items.push(Item::PrivateKey(Key { key: key.kind().to_string(), public_key }));
                }
            }
        }
    }
    if items.is_empty() {
        // The PEM reader skips encrypted keys. Report an encrypted key instead of claiming that the file
        // contains nothing.
        if let Err(error @ KeyError::Encrypted { .. }) = PrivateKey::from_pem(file, bytes) {
            return Err(error.into());
        }
        return Err(InspectError::Nothing { file: file.to_owned() });
    }
    Ok(items)
}

fn certificate(der: &[u8], now: OffsetDateTime) -> Result<Certificate, X509Error> {
    let cert = x509::certificate(der)?;
    let not_before = cert.validity().not_before.to_datetime();
    let not_after = cert.validity().not_after.to_datetime();
    let constraints = cert.basic_constraints()?.map(|c| c.value);
    let status = if now < not_before {
        Status::NotYetValid
    } else if now > not_after {
        Status::Expired
    } else {
        Status::Valid
    };
    Ok(Certificate {
        subject: cert.subject().to_string(),
        issuer: cert.issuer().to_string(),
        serial: hex::encode(cert.raw_serial()),
        names: cert
            .subject_alternative_name()?
            .map_or_default(|san| san.value.general_names.iter().map(general_name).collect()),
        usages: usages(&cert)?,
        ca: constraints.is_some_and(|c| c.ca),
        path_length: constraints.and_then(|c| c.path_len_constraint),
        not_before: rfc3339(not_before),
        not_after: rfc3339(not_after),
        days_left: (not_after - now).whole_seconds().div_euclid(86_400),
        status,
        key: KeyKind::from_spki(cert.public_key()).to_string(),
        signature: signature_name(&cert.signature_algorithm.algorithm.to_id_string()),
        self_signed: x509::signed_by(&cert, &cert),
        public_key: cert.public_key().subject_public_key.data.to_vec(),
        der: der.to_vec(),
    })
}

fn request(der: &[u8]) -> Result<Request, X509Error> {
    let csr = x509::request(der)?;
    let info = &csr.certification_request_info;
    let mut names = Vec::new();
    for extension in csr.requested_extensions().into_iter().flatten() {
        if let ParsedExtension::SubjectAlternativeName(san) = extension {
            names.extend(san.general_names.iter().map(general_name));
        }
    }
    Ok(Request {
        subject: info.subject.to_string(),
        names,
        key: KeyKind::from_spki(&info.subject_pki).to_string(),
        signature_valid: x509::proves_possession(&csr),
        public_key: info.subject_pki.subject_public_key.data.to_vec(),
    })
}

fn usages(cert: &X509Certificate<'_>) -> Result<Vec<String>, X509Error> {
    let mut names = Vec::new();
    if let Some(key_usage) = cert.key_usage()? {
        let bits = (0..16).filter(|bit| key_usage.value.flags & (1 << bit) != 0);
        names.extend(bits.map(|bit| match usage::key_usage_name(bit) {
            Some(name) => name.to_owned(),
            None => format!("key usage bit {bit}"),
        }));
    }
    if let Some(extended) = cert.extended_key_usage()? {
        let extended = extended.value;
        let known = [
            (extended.any, "any"),
            (extended.server_auth, "server auth"),
            (extended.client_auth, "client auth"),
            (extended.code_signing, "code signing"),
            (extended.email_protection, "email protection"),
            (extended.time_stamping, "timestamping"),
            (extended.ocsp_signing, "ocsp signing"),
        ];
        names.extend(known.iter().filter(|(set, _)| *set).map(|(_, name)| (*name).to_owned()));
        names.extend(extended.other.iter().map(|oid| usage::extended_name(&oid.to_id_string())));
    }
    Ok(names)
}

fn general_name(name: &GeneralName<'_>) -> String {
    match (x509::host(name), name) {
        (Some(Host::Dns(name)), _) => format!("DNS:{name}"),
        (Some(Host::Email(name)), _) => format!("email:{name}"),
        (Some(Host::Uri(name)), _) => format!("URI:{name}"),
        (Some(Host::Ip(ip)), _) => format!("IP:{ip}"),
        (None, GeneralName::IPAddress(octets)) => format!("IP:({} bytes, damaged)", octets.len()),
        (None, other) => other.to_string(),
    }
}

fn signature_name(oid: &str) -> String {
    match oid {
        "1.2.840.113549.1.1.5" => "RSA with SHA-1",
        "1.2.840.113549.1.1.11" => "RSA with SHA-256",
        "1.2.840.113549.1.1.12" => "RSA with SHA-384",
        "1.2.840.113549.1.1.13" => "RSA with SHA-512",
        "1.2.840.10045.4.3.2" => "ECDSA with SHA-256",
        "1.2.840.10045.4.3.3" => "ECDSA with SHA-384",
        "1.2.840.10045.4.3.4" => "ECDSA with SHA-512",
        "1.3.101.112" => "Ed25519",
        other => other,
    }
    .to_owned()
}
