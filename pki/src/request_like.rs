//! Reconstructs cfssl's CSR JSON from an existing certificate, so that an equivalent certificate can be
//! issued.

use serde_json::{Map, Value, json};

use crate::issue::{IssueError, first_certificate};
use crate::key::KeyKind;
use crate::profile::CaConstraint;
use crate::request::{CaOptions, CertRequest};
use crate::x509;

impl CertRequest {
    /// Returns a request with the subject, the hosts and the basic constraints of the first certificate in a
    /// PEM file. `file` names the input in error messages.
    ///
    /// # Errors
    /// Fails if there is no readable certificate, or if a request cannot express its names.
    pub fn from_certificate(file: &str, pem: &[u8]) -> Result<Self, IssueError> {
        let bad = |why: String| IssueError::BadCertificate { file: file.to_owned(), why };
        let der = first_certificate(file, pem)?;
        let cert = x509::certificate(&der).map_err(|error| bad(error.to_string()))?;
        let request = request_like(&der).and_then(|json| Self::parse(file, json.as_bytes()).ok());
        let mut request = request.ok_or_else(|| IssueError::NoRequest { file: file.to_owned() })?;

        let constraints = cert.basic_constraints().map_err(|error| bad(error.to_string()))?;
        if let Some(constraints) = constraints.filter(|constraints| constraints.value.ca) {
            let limit = constraints.value.path_len_constraint.map(u8::try_from).transpose();
            let max_path_len = limit.map_err(|_| bad("its path length is out of range".to_owned()))?;
            request.ca =
                Some(CaOptions { constraint: CaConstraint { max_path_len }, ..CaOptions::default() });
        }
        Ok(request)
    }
}

/// Returns CSR JSON with the subject, subject alternative names and key type of a DER certificate. Returns
/// `None` if the format cannot express them.
pub(crate) fn request_like(der: &[u8]) -> Option<String> {
    let cert = x509::certificate(der).ok()?;
    let mut request = Map::new();
    let mut name = Map::new();
    for attribute in cert.subject().iter_attributes() {
        let text = std::str::from_utf8(attribute.attr_value().data).ok()?;
        let (object, field) = match attribute.attr_type().to_id_string().as_str() {
            "2.5.4.3" => (&mut request, "CN"),
            "2.5.4.5" => (&mut name, "SerialNumber"),
            "2.5.4.6" => (&mut name, "C"),
            "2.5.4.7" => (&mut name, "L"),
            "2.5.4.8" => (&mut name, "ST"),
            "2.5.4.10" => (&mut name, "O"),
            "2.5.4.11" => (&mut name, "OU"),
            "1.2.840.113549.1.9.1" => (&mut name, "E"),
            _ => return None,
        };
        if object.insert(field.to_owned(), text.into()).is_some() {
            return None;
        }
    }
    if !name.is_empty() {
        request.insert("names".to_owned(), vec![Value::Object(name)].into());
    }
    if let Some(names) = cert.subject_alternative_name().ok()? {
        let hosts =
            names.value.general_names.iter().map(|name| Some(Value::from(x509::host(name)?.to_string())));
        request.insert("hosts".to_owned(), hosts.collect::<Option<Vec<Value>>>()?.into());
    }
    let key = match KeyKind::from_spki(cert.public_key()) {
        KeyKind::Rsa { bits } => json!({"algo": "rsa", "size": bits}),
        KeyKind::Ecdsa { bits } => json!({"algo": "ecdsa", "size": bits}),
        KeyKind::Ed25519 => json!({"algo": "ed25519"}),
        KeyKind::Other { .. } => return None,
    };
    request.insert("key".to_owned(), key);
    let text = Value::Object(request).to_string();
    // A certificate from another tool may contain values that the request parser rejects.
    CertRequest::parse("", text.as_bytes()).is_ok().then_some(text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use time::macros::datetime;

    use super::*;
    use crate::issue::self_signed_server;
    use crate::key::PrivateKey;
    use crate::profile::Profile;
    use crate::serial::Serial;

    #[test]
    fn reconstructed_request_equals_the_original() {
        for json in [
            r#"{"CN":"kube-apiserver","hosts":["kubernetes.default","10.0.0.1"],"key":{"algo":"ecdsa","size":384}}"#,
            r#"{"CN":"system:node:web1","names":[{"O":"system:nodes","C":"DE","ST":"B","L":"B","OU":"It's"}],"key":{"algo":"ed25519"}}"#,
        ] {
            let request = CertRequest::parse("", json.as_bytes()).unwrap();
            let key = PrivateKey::generate(request.key).unwrap();
            let now = datetime!(2026-01-01 12:00 UTC);
            let profile = Profile::default();
            let serial = Serial::random().unwrap();
            let issued = self_signed_server(&request, &profile, &key, serial, now).unwrap();
            let der = first_certificate("", issued.cert_pem.as_bytes()).unwrap();
            let reconstructed = request_like(&der).unwrap();
            assert_eq!(CertRequest::parse("", reconstructed.as_bytes()).unwrap(), request, "{reconstructed}");
        }
        assert_eq!(request_like(b"no certificate"), None);
    }
}
