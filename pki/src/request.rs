//! Parses cfssl's CSR JSON (`ca-csr.json`, `server-csr.json`), which specifies the subject, hosts and key
//! type of a certificate.
//!
//! The format is defined by cfssl's `csr` package. Unlike cfssl, this module rejects repeated subject
//! attributes, the `OID` map of a name, custom extensions, and hosts that no verifier can match (see
//! [`crate::host`]).

use std::time::Duration;

use rcgen::{DistinguishedName, DnType, DnValue};

use crate::host::Host;
use crate::input::{self, InputError, InputObject, KnownFields, Notes, Problem};
use crate::key::{Curve, KeySpec, RsaSize};
use crate::profile::{self, BACKDATE, CaConstraint};

/// The default validity period of a CA: five years, as in cfssl.
pub const CA_EXPIRY: Duration = Duration::from_hours(43_800);

/// A validated certificate request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertRequest {
    /// The subject's name.
    pub subject: Subject,
    /// Subject alternative names, in the request's order.
    pub hosts: Vec<Host>,
    /// The type of key to generate.
    pub key: KeySpec,
    /// The `ca` section, which only the request of a CA may have.
    pub ca: Option<CaOptions>,
}

/// The `ca` section of a CA's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaOptions {
    /// The length of the validity period, from not-before to not-after.
    pub expiry: Duration,
    /// How long before the time of signing the validity period starts.
    pub backdate: Duration,
    /// Basic constraints.
    pub constraint: CaConstraint,
}

impl Default for CaOptions {
    fn default() -> Self {
        Self { expiry: CA_EXPIRY, backdate: BACKDATE, constraint: CaConstraint { max_path_len: None } }
    }
}

/// The attributes of a subject, at most one of each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subject {
    /// The country (`C`).
    pub country: Option<String>,
    /// The state or province (`ST`).
    pub state: Option<String>,
    /// The locality (`L`).
    pub locality: Option<String>,
    /// The organization (`O`).
    pub organization: Option<String>,
    /// The organizational unit (`OU`).
    pub organizational_unit: Option<String>,
    /// The common name (`CN`).
    pub common_name: Option<String>,
    /// The `serialNumber` attribute of the name, which is unrelated to the certificate's serial number.
    pub serial_number: Option<String>,
    /// The e-mail address (`emailAddress`).
    pub email: Option<String>,
}

/// serialNumber, RFC 4519 section 2.31.
const OID_SERIAL_NUMBER: &[u64] = &[2, 5, 4, 5];
/// emailAddress, PKCS #9 (RFC 2985 section 5.2.1).
const OID_EMAIL: &[u64] = &[1, 2, 840, 113_549, 1, 9, 1];

impl Subject {
    /// Creates a subject that has only a common name.
    pub fn common_name(name: &str) -> Self {
        Self { common_name: Some(name.to_owned()), ..Self::default() }
    }

    /// Whether there are no attributes.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Converts the subject to a distinguished name, with the attribute order and string types that Go, and
    /// therefore cfssl, uses.
    pub(crate) fn to_distinguished_name(&self) -> DistinguishedName {
        let mut name = DistinguishedName::new();
        for (ty, value) in [
            (DnType::CountryName, &self.country),
            (DnType::StateOrProvinceName, &self.state),
            (DnType::LocalityName, &self.locality),
            (DnType::OrganizationName, &self.organization),
            (DnType::OrganizationalUnitName, &self.organizational_unit),
            (DnType::CommonName, &self.common_name),
            (DnType::CustomDnType(OID_SERIAL_NUMBER.to_vec()), &self.serial_number),
        ] {
            if let Some(value) = value {
                name.push(ty, directory_string(value));
            }
        }
        if let Some(email) = &self.email {
            // IA5String (RFC 2985). The parser accepts only ASCII, but a caller can set any value.
            let value = email
                .as_str()
                .try_into()
                .map_or_else(|_| DnValue::Utf8String(email.clone()), DnValue::Ia5String);
            name.push(DnType::CustomDnType(OID_EMAIL.to_vec()), value);
        }
        name
    }
}

/// Encodes `value` as a `PrintableString` if possible, and otherwise as a `UTF8String`. A question mark also
/// forces `UTF8String`: it is legal in a `PrintableString`, but rcgen's DER writer panics on it
/// ([`UNWRITABLE`]).
fn directory_string(value: &str) -> DnValue {
    match value.try_into() {
        Ok(printable) if !value.as_bytes().contains(&UNWRITABLE) => DnValue::PrintableString(printable),
        _ => DnValue::Utf8String(value.to_owned()),
    }
}

/// The character of a `PrintableString` (X.680, section 41.4) on which yasna 0.6 panics.
pub(crate) const UNWRITABLE: u8 = b'?';

const FIELDS: KnownFields = KnownFields {
    known: &["CN", "hosts", "key", "names", "ca", "serialnumber"],
    without_effect: &[],
    unsupported: &[(&["extensions", "delegation_enabled", "crl_url"], "")],
};
const KEY_FIELDS: KnownFields = KnownFields::only(&["algo", "size"]);
const NAME_FIELDS: KnownFields = KnownFields {
    known: &["C", "ST", "L", "O", "OU", "E", "SerialNumber"],
    without_effect: &[],
    unsupported: &[(&["OID"], "")],
};
const CA_FIELDS: KnownFields = KnownFields::only(&["expiry", "pathlen", "pathlenzero", "backdate"]);

impl CertRequest {
    /// Parses CSR JSON. `file` names the input in error messages.
    ///
    /// # Errors
    /// Fails if a field is invalid, unknown or not supported. The error names the file and the field.
    pub fn parse(file: &str, json: &[u8]) -> Result<Self, InputError> {
        Self::parse_and_count(file, json).map(|(request, _)| request)
    }

    /// Parses like [`CertRequest::parse`], and also returns the number of empty strings that were dropped
    /// from `hosts`. They may come from an unset variable.
    ///
    /// The count is 0 if the list has no other hosts, because `[""]` is a common way to silence cfssl's
    /// warning for client certificates.
    ///
    /// # Errors
    /// See [`CertRequest::parse`].
    pub fn parse_and_count(file: &str, json: &[u8]) -> Result<(Self, usize), InputError> {
        let (request, empty, notes) = Self::parse_with_notes(file, json)?;
        input::deny_notes(((request, empty), notes))
    }

    /// Parses like [`CertRequest::parse_and_count`], but accepts unknown fields, as cfssl does. It returns a
    /// warning for each of them, which the caller should print.
    ///
    /// # Errors
    /// Fails if a field is invalid or not supported. The error names the file and the field.
    pub fn parse_with_notes(file: &str, json: &[u8]) -> Result<(Self, usize, Vec<InputError>), InputError> {
        let value = input::parse(file, json)?;
        let notes = Notes::default();
        let root = InputObject::root(file, &value, &FIELDS, &notes)?;
        let subject = subject(&root)?;
        let hosts = root.hosts("hosts")?;
        let empty = if hosts.is_empty() { 0 } else { root.strings("hosts")?.len() - hosts.len() };
        let key = match root.object("key", &KEY_FIELDS)? {
            Some(object) => key(&object)?,
            // The default of cfssl's NewKeyRequest.
            None => KeySpec::Ecdsa(Curve::P256),
        };
        let ca = root.object("ca", &CA_FIELDS)?.map(|object| ca(&object)).transpose()?;
        Ok((Self { subject, hosts, key, ca }, empty, notes.take()))
    }

    /// Checks that the request has no `ca` section, which only the request of a CA may have.
    ///
    /// # Errors
    /// Fails if there is a `ca` section. The error names `file`.
    pub fn require_no_ca(&self, file: &str) -> Result<(), InputError> {
        if self.ca.is_none() {
            return Ok(());
        }
        Err(InputError::Field { file: file.to_owned(), field: "ca".into(), problem: Problem::OnlyForCa })
    }

    /// Checks that the request has a subject. A CA needs one, because its subject becomes the issuer name of
    /// the certificates that it signs.
    ///
    /// # Errors
    /// Fails if the subject is empty. The error names `file`.
    pub fn require_subject(&self, file: &str) -> Result<(), InputError> {
        if !self.subject.is_empty() {
            return Ok(());
        }
        Err(InputError::Field { file: file.to_owned(), field: "CN".into(), problem: Problem::EmptySubject })
    }
}

fn subject(root: &InputObject<'_>) -> Result<Subject, InputError> {
    let mut subject = Subject::default();
    set_attribute(&mut subject.common_name, root, "CN")?;
    for name in root.objects("names", &NAME_FIELDS)? {
        set_attribute(&mut subject.country, &name, "C")?;
        set_attribute(&mut subject.state, &name, "ST")?;
        set_attribute(&mut subject.locality, &name, "L")?;
        set_attribute(&mut subject.organization, &name, "O")?;
        set_attribute(&mut subject.organizational_unit, &name, "OU")?;
        set_attribute(&mut subject.serial_number, &name, "SerialNumber")?;
        set_attribute(&mut subject.email, &name, "E")?;
        if let Some(text) = &subject.email
            && !matches!(Host::parse(text), Ok(Host::Email(_)))
        {
            return Err(name.error("E", Problem::BadEmail { text: text.clone() }));
        }
    }
    set_attribute(&mut subject.serial_number, root, "serialnumber")?;
    Ok(subject)
}

fn set_attribute(slot: &mut Option<String>, object: &InputObject<'_>, field: &str) -> Result<(), InputError> {
    let Some(value) = object.string(field)? else { return Ok(()) };
    if value.chars().any(char::is_control) {
        return Err(object.error(field, Problem::Control));
    }
    match slot.replace(value.to_owned()) {
        // rcgen writes one value for each attribute; cfssl would write both.
        Some(_) => Err(object.error(field, Problem::SecondValue)),
        None => Ok(()),
    }
}

fn key(object: &InputObject<'_>) -> Result<KeySpec, InputError> {
    // As in cfssl, the algorithm defaults to ECDSA and the size to 256 bits. RSA therefore needs an explicit
    // size.
    let algorithm = object.string("algo")?.unwrap_or("ecdsa");
    let size = match object.number("size")? {
        0 if algorithm == "rsa" => {
            return Err(object.error("size", Problem::Missing { hint: "write 2048, 3072 or 4096" }));
        }
        0 => 256,
        size => size,
    };
    KeySpec::new(algorithm, size).map_err(|problem| {
        let field = if matches!(problem, Problem::KeyAlgorithm { .. }) { "algo" } else { "size" };
        object.error(field, problem)
    })
}

impl KeySpec {
    /// Creates a key specification from cfssl's `algo` and `size`. Ed25519 has only one size, which is
    /// written as 0 or 256.
    ///
    /// # Errors
    /// Returns [`Problem::KeyAlgorithm`] or [`Problem::KeySize`].
    pub fn new(algorithm: &str, size: u64) -> Result<Self, Problem> {
        let size_error = |algorithm, sizes| Problem::KeySize { algorithm, size, sizes };
        Ok(match (algorithm, size) {
            ("rsa", 2048) => Self::Rsa(RsaSize::Bits2048),
            ("rsa", 3072) => Self::Rsa(RsaSize::Bits3072),
            ("rsa", 4096) => Self::Rsa(RsaSize::Bits4096),
            ("ecdsa", 256) => Self::Ecdsa(Curve::P256),
            ("ecdsa", 384) => Self::Ecdsa(Curve::P384),
            ("ecdsa", 521) => Self::Ecdsa(Curve::P521),
            ("ed25519", 0 | 256) => Self::Ed25519,
            ("rsa", _) => return Err(size_error("rsa", "2048, 3072 or 4096")),
            ("ecdsa", _) => return Err(size_error("ecdsa", "256, 384 or 521")),
            ("ed25519", _) => return Err(size_error("ed25519", "256, or leave out the size")),
            _ => return Err(Problem::KeyAlgorithm { algorithm: algorithm.to_owned() }),
        })
    }
}

fn ca(object: &InputObject<'_>) -> Result<CaOptions, InputError> {
    let (expiry, backdate) = profile::validity(object, Some(CA_EXPIRY))?;
    let max_path_len = profile::path_length(object, "pathlen", "pathlenzero")?;
    Ok(CaOptions { expiry, backdate, constraint: CaConstraint { max_path_len } })
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
