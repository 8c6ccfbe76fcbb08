//! Copies the distinguished name of an existing certificate or signing request into a new certificate. The
//! copy must be exact, because verifiers compare a certificate's issuer with the CA's subject byte for byte.

use rcgen::{DistinguishedName, DnType, DnValue};
use x509_parser::asn1_rs::Tag;
use x509_parser::x509::X509Name;

use crate::request::UNWRITABLE;

/// Checks that `name` is usable as an issuer name: it is not empty, and rcgen can write it unchanged.
///
/// # Errors
/// Returns the reason why the name is unusable.
pub(crate) fn check(name: &X509Name<'_>) -> Result<(), &'static str> {
    check_attributes(name)?;
    if name.iter_rdn().next().is_none() { Err("its subject is empty") } else { Ok(()) }
}

/// Checks that rcgen can write the name unchanged. It writes one value for each attribute.
fn check_attributes(name: &X509Name<'_>) -> Result<(), &'static str> {
    let mut seen = Vec::new();
    for rdn in name.iter_rdn() {
        let unwritable = rdn.iter().any(|attribute| {
            let value = attribute.attr_value();
            value.tag() == Tag::PrintableString && value.data.contains(&UNWRITABLE)
        });
        if unwritable {
            return Err("its subject has a question mark in a PrintableString, which is not supported");
        }
        let mut attributes = rdn.iter();
        match (attributes.next(), attributes.next()) {
            (Some(one), None) if !seen.contains(&one.attr_type()) => seen.push(one.attr_type()),
            (Some(_), None) => {
                return Err("its subject has the same attribute twice, which is not supported");
            }
            _ => return Err("its subject has several attributes in one RDN, which is not supported"),
        }
    }
    Ok(())
}

/// Converts `name`, which may be empty, to rcgen's representation.
///
/// # Errors
/// Returns the reason why rcgen cannot write the name unchanged.
pub(crate) fn copy(name: &X509Name<'_>) -> Result<DistinguishedName, &'static str> {
    check_attributes(name)?;
    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let value = attribute.attr_value();
        let text = std::str::from_utf8(value.data).ok();
        let value = text.and_then(|text| match value.tag() {
            Tag::PrintableString => text.try_into().ok().map(DnValue::PrintableString),
            Tag::Utf8String => Some(DnValue::Utf8String(text.to_owned())),
            Tag::Ia5String => text.try_into().ok().map(DnValue::Ia5String),
            _ => None,
        });
        let kind = attribute.attr_type().iter().map(|numbers| DnType::from_oid(&numbers.collect::<Vec<_>>()));
        let (Some(kind), Some(value)) = (kind, value) else {
            return Err("its subject has text in an old encoding, which is not supported");
        };
        copy.push(kind, value);
    }
    Ok(copy)
}
