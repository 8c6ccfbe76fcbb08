//! Describes a certificate in the JSON of `cfssl certinfo`. Source: cfssl's `certinfo` package.

use serde::Serialize;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Name;

use crate::host::Host;
use crate::issue::{IssueError, first_certificate, rfc3339};
use crate::key::to_pem;
use crate::x509;

/// A certificate, with cfssl's fields in cfssl's order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CertInfo {
    subject: NameAttributes,
    issuer: NameAttributes,
    /// The serial number in decimal, although the rest of this crate prints it in hexadecimal.
    serial_number: String,
    /// DNS names, then IP addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sans: Vec<String>,
    not_before: String,
    not_after: String,
    sigalg: String,
    authority_key_id: String,
    subject_key_id: String,
    pem: String,
}

/// The attributes of a name; several values of one attribute are joined with commas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
struct NameAttributes {
    #[serde(skip_serializing_if = "String::is_empty")]
    common_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    serial_number: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    country: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    organization: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    organizational_unit: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    locality: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    province: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    street_address: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    postal_code: String,
    /// Every value, in the certificate's order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    names: Vec<String>,
}

impl CertInfo {
    /// Parses the first certificate of a PEM file. `file` names the input in error messages.
    ///
    /// # Errors
    /// Fails if the file contains no certificate, or if the certificate cannot be parsed.
    pub fn from_pem(file: &str, pem: &[u8]) -> Result<Self, IssueError> {
        let der = first_certificate(file, pem)?;
        let cert = x509::certificate(&der)
            .map_err(|e| IssueError::BadCertificate { file: file.to_owned(), why: e.to_string() })?;
        let (authority_key_id, subject_key_id) = key_ids(&cert);
        Ok(Self {
            subject: name_attributes(cert.subject()),
            issuer: name_attributes(cert.issuer()),
            serial_number: cert.serial.to_string(),
            sans: hosts(&cert),
            not_before: rfc3339(cert.validity().not_before.to_datetime()),
            not_after: rfc3339(cert.validity().not_after.to_datetime()),
            sigalg: signature_name(&cert.signature_algorithm.algorithm.to_id_string()).to_owned(),
            authority_key_id,
            subject_key_id,
            pem: to_pem("CERTIFICATE", &der),
        })
    }
}

fn name_attributes(name: &X509Name<'_>) -> NameAttributes {
    let mut attributes = NameAttributes::default();
    for attribute in name.iter_attributes() {
        let value = attribute.attr_value();
        let value = String::from_utf8_lossy(value.data).into_owned();
        let field = match attribute.attr_type().to_id_string().as_str() {
            "2.5.4.3" => Some(&mut attributes.common_name),
            "2.5.4.5" => Some(&mut attributes.serial_number),
            "2.5.4.6" => Some(&mut attributes.country),
            "2.5.4.7" => Some(&mut attributes.locality),
            "2.5.4.8" => Some(&mut attributes.province),
            "2.5.4.9" => Some(&mut attributes.street_address),
            "2.5.4.10" => Some(&mut attributes.organization),
            "2.5.4.11" => Some(&mut attributes.organizational_unit),
            "2.5.4.17" => Some(&mut attributes.postal_code),
            _ => None,
        };
        if let Some(field) = field {
            if !field.is_empty() {
                field.push(',');
            }
            field.push_str(&value);
        }
        attributes.names.push(value);
    }
    attributes
}

fn hosts(cert: &X509Certificate<'_>) -> Vec<String> {
    let names = cert.subject_alternative_name().ok().flatten();
    let names = names.map_or(&[][..], |names| &names.value.general_names);
    let mut hosts = Vec::new();
    let mut addresses = Vec::new();
    for name in names.iter().filter_map(x509::host) {
        match name {
            Host::Dns(name) => hosts.push(name),
            Host::Ip(ip) => addresses.push(ip.to_string()),
            Host::Email(_) | Host::Uri(_) => {}
        }
    }
    hosts.append(&mut addresses);
    hosts
}

/// Returns the authority key identifier and the subject key identifier. A missing identifier is an empty
/// string.
fn key_ids(cert: &X509Certificate<'_>) -> (String, String) {
    let mut ids = <(String, String)>::default();
    for extension in cert.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                ids.0 = id.key_identifier.as_ref().map_or_default(|id| colon_hex(id.0));
            }
            ParsedExtension::SubjectKeyIdentifier(id) => ids.1 = colon_hex(id.0),
            _ => {}
        }
    }
    ids
}

fn colon_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":")
}

/// Returns the name that Go and cfssl use for a signature algorithm.
fn signature_name(oid: &str) -> &str {
    match oid {
        "1.2.840.113549.1.1.5" => "SHA1WithRSA",
        "1.2.840.113549.1.1.11" => "SHA256WithRSA",
        "1.2.840.113549.1.1.12" => "SHA384WithRSA",
        "1.2.840.113549.1.1.13" => "SHA512WithRSA",
        "1.2.840.10045.4.1" => "ECDSAWithSHA1",
        "1.2.840.10045.4.3.2" => "ECDSAWithSHA256",
        "1.2.840.10045.4.3.3" => "ECDSAWithSHA384",
        "1.2.840.10045.4.3.4" => "ECDSAWithSHA512",
        "1.3.101.112" => "Ed25519",
        _ => "Unknown Signature",
    }
}
