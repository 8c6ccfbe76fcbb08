//! Reads and writes the JSON with which cfssl returns a certificate, its request and its key.
//!
//! The JSON has two forms. `cfssl gencert` prints a bare object, and cfssl's API wraps that object in
//! `{"success": ..., "result": {...}, "errors": [...]}`. `cfssljson` (`cli pki json` in Weft) converts either
//! form into files. Source: `cli.PrintCert` and `cmd/cfssljson` of cfssl.

use serde_json::{Map, Value};

/// The PEM-encoded certificate, CSR and private key in cfssl's JSON output.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The certificate.
    pub cert: Option<String>,
    /// The signing request.
    pub csr: Option<String>,
    /// The private key.
    pub key: Option<String>,
}

/// An error from parsing an [`Envelope`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The input is empty.
    #[error(
        "{file}: empty, because the command that should have written it has failed: see its error message"
    )]
    Empty {
        /// The input, as the caller named it.
        file: String,
    },
    /// The input is not JSON, or not an object.
    #[error("{file}: not the JSON that gencert prints: {why}")]
    Syntax {
        /// The input, as the caller named it.
        file: String,
        /// The parser's message.
        why: String,
    },
    /// The API response reports that the request failed.
    #[error("{file}: the request failed: {}", .messages.join("; "))]
    Failed {
        /// The input, as the caller named it.
        file: String,
        /// The error messages in the response.
        messages: Vec<String>,
    },
    /// A field is not PEM text.
    #[error("{file}: {field}: expected PEM text with -----BEGIN {label}-----")]
    NotPem {
        /// The input, as the caller named it.
        file: String,
        /// The field.
        field: &'static str,
        /// The expected PEM label.
        label: &'static str,
    },
    /// The input has a field of another cfssl command.
    #[error("{file}: {field}: not supported; only cert, csr and key can be written")]
    Unsupported {
        /// The input, as the caller named it.
        file: String,
        /// The field.
        field: &'static str,
    },
    /// The input has no certificate, key or request.
    #[error("{file}: it has no cert, csr or key")]
    Nothing {
        /// The input, as the caller named it.
        file: String,
    },
}

/// Each of these tuples holds the field name in the bare form, the field name in the API form, and the PEM
/// label.
const CERT: (&str, &str, &str) = ("cert", "certificate", "CERTIFICATE");
const CSR: (&str, &str, &str) = ("csr", "certificate_request", "CERTIFICATE REQUEST");
const KEY: (&str, &str, &str) = ("key", "private_key", "PRIVATE KEY");

impl Envelope {
    /// Returns the line that `cfssl gencert` prints: one JSON object and a newline.
    pub fn to_json(&self) -> String {
        let fields = [("cert", &self.cert), ("csr", &self.csr), ("key", &self.key)];
        let present = fields.into_iter().filter_map(|(name, text)| Some((name, text.as_deref()?)));
        // Displaying a Value cannot fail, unlike serializing. Its fields are sorted by name, which is cfssl's
        // order too.
        let object: Map<String, Value> = present.map(|(name, text)| (name.to_owned(), text.into())).collect();
        format!("{}\n", Value::Object(object))
    }

    /// Parses the bare form or the API form. `file` names the input in error messages.
    ///
    /// # Errors
    /// Fails if the input is invalid, or if it is an API response that reports a failure. In that case the
    /// error contains the response's messages.
    pub fn parse(file: &str, json: &[u8]) -> Result<Self, ApiError> {
        let file_name = || file.to_owned();
        if json.iter().all(u8::is_ascii_whitespace) {
            return Err(ApiError::Empty { file: file_name() });
        }
        let syntax = |why: String| ApiError::Syntax { file: file_name(), why };
        let value: Value = serde_json::from_slice(json).map_err(|e| syntax(e.to_string()))?;
        let Value::Object(outer) = value else { return Err(syntax("not an object {...}".to_owned())) };
        let fields = match outer.get("success") {
            None => &outer,
            Some(Value::Bool(true)) => match outer.get("result") {
                Some(Value::Object(result)) => result,
                _ => return Err(syntax("no object \"result\" in it".to_owned())),
            },
            Some(_) => return Err(ApiError::Failed { file: file_name(), messages: messages(&outer) }),
        };
        for field in ["encrypted_key", "ocspResponse", "bundle", "result"] {
            if fields.contains_key(field) {
                return Err(ApiError::Unsupported { file: file_name(), field });
            }
        }
        let envelope = Self {
            cert: pem_field(file, fields, CERT)?,
            csr: pem_field(file, fields, CSR)?,
            key: pem_field(file, fields, KEY)?,
        };
        if envelope == Self::default() { Err(ApiError::Nothing { file: file_name() }) } else { Ok(envelope) }
    }
}

fn pem_field(
    file: &str,
    fields: &Map<String, Value>,
    (bare, api, label): (&'static str, &'static str, &'static str),
) -> Result<Option<String>, ApiError> {
    let (field, value) = match (fields.get(bare), fields.get(api)) {
        (Some(value), _) => (bare, value),
        (None, Some(value)) => (api, value),
        (None, None) => return Ok(None),
    };
    let end_of_label = format!("{label}-----");
    match value {
        Value::String(text) if text.is_empty() => Ok(None),
        Value::Null => Ok(None),
        // Match only the end of the label, which may also be RSA PRIVATE KEY, EC PRIVATE KEY or NEW
        // CERTIFICATE REQUEST.
        Value::String(text) if text.starts_with("-----BEGIN ") && text.contains(&end_of_label) => {
            Ok(Some(text.clone()))
        }
        _ => Err(ApiError::NotPem { file: file.to_owned(), field, label }),
    }
}

fn messages(outer: &Map<String, Value>) -> Vec<String> {
    let list = outer.get("errors").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let texts: Vec<String> =
        list.iter().filter_map(|e| e.get("message")?.as_str()).map(str::to_owned).collect();
    if texts.is_empty() { vec!["no message in it".to_owned()] } else { texts }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    const CERT_PEM: &str = "-----BEGIN CERTIFICATE-----\nMA==\n-----END CERTIFICATE-----\n";
    const CSR_PEM: &str = "-----BEGIN CERTIFICATE REQUEST-----\nMA==\n-----END CERTIFICATE REQUEST-----\n";
    const KEY_PEM: &str = "-----BEGIN RSA PRIVATE KEY-----\nMA==\n-----END RSA PRIVATE KEY-----\n";

    fn full() -> Envelope {
        Envelope { cert: Some(CERT_PEM.into()), csr: Some(CSR_PEM.into()), key: Some(KEY_PEM.into()) }
    }

    #[test]
    fn envelope_matches_cfssl_output_and_round_trips() {
        let json = full().to_json();
        assert_eq!(
            json,
            "{\"cert\":\"-----BEGIN CERTIFICATE-----\\nMA==\\n-----END CERTIFICATE-----\\n\",\
             \"csr\":\"-----BEGIN CERTIFICATE REQUEST-----\\nMA==\\n-----END CERTIFICATE REQUEST-----\\n\",\
             \"key\":\"-----BEGIN RSA PRIVATE KEY-----\\nMA==\\n-----END RSA PRIVATE KEY-----\\n\"}\n"
        );
        assert_eq!(Envelope::parse("-", json.as_bytes()), Ok(full()));
        let no_key = Envelope { key: None, ..full() };
        assert!(!no_key.to_json().contains("key\""));
        assert_eq!(Envelope::parse("-", no_key.to_json().as_bytes()), Ok(no_key));
    }

    #[test]
    fn api_response_form_is_parsed() {
        let json = serde_json::json!({
            "success": true, "errors": [], "messages": [],
            "result": {
                "certificate": CERT_PEM, "certificate_request": CSR_PEM, "private_key": KEY_PEM,
                "sums": {"certificate": {"md5": "", "sha-1": ""}},
            },
        });
        assert_eq!(Envelope::parse("-", json.to_string().as_bytes()), Ok(full()));
    }

    #[test]
    fn each_invalid_input_has_its_own_error() {
        let file = || "-".to_owned();
        let messages = |m: &str| ApiError::Failed { file: file(), messages: vec![m.into()] };
        let not_pem = |field, label| ApiError::NotPem { file: file(), field, label };
        for (json, want) in [
            (" \n", ApiError::Empty { file: file() }),
            ("{}", ApiError::Nothing { file: file() }),
            (r#"{"cert": ""}"#, ApiError::Nothing { file: file() }),
            (r#"{"success": false, "errors": [{"code": 1, "message": "bad"}]}"#, messages("bad")),
            (r#"{"success": false}"#, messages("no message in it")),
            (r#"{"cert": 5}"#, not_pem("cert", "CERTIFICATE")),
            (r#"{"private_key": "secret"}"#, not_pem("private_key", "PRIVATE KEY")),
            (r#"{"bundle": "x"}"#, ApiError::Unsupported { file: file(), field: "bundle" }),
        ] {
            assert_eq!(Envelope::parse("-", json.as_bytes()), Err(want), "{json}");
        }
        for json in ["nonsense", "[]", r#"{"success": true}"#] {
            assert!(matches!(Envelope::parse("-", json.as_bytes()), Err(ApiError::Syntax { .. })), "{json}");
        }
    }
}
