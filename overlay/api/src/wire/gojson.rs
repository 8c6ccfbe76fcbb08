//! Reads JSON objects by the rules of Go's `encoding/json`, as flannel does: a key matches exactly or else
//! case-insensitively, unknown keys are ignored, `null` leaves the default, and a value of the wrong type is
//! an error.

use std::net::{Ipv4Addr, Ipv6Addr};

use serde_json::{Map, Value};

/// An error in a JSON text. `field` is the documented name, which may differ in case from the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The text is not JSON at all.
    #[error("invalid JSON: {0}")]
    Syntax(String),
    /// The text is JSON, but not an object.
    #[error("expected a JSON object, found {0}")]
    NotObject(&'static str),
    /// A field has the wrong type or an impossible value.
    #[error("{field}: expected {want}, found {found}")]
    Field { field: &'static str, want: &'static str, found: String },
}

/// Parses `text` as an object. A leading byte-order mark, left over from a file that was stored verbatim, is
/// skipped.
pub fn object(text: &str) -> Result<Map<String, Value>, JsonError> {
    match serde_json::from_str(&weft_common::text::decode_lossy(text.as_bytes()))
        .map_err(|e| JsonError::Syntax(e.to_string()))?
    {
        Value::Object(map) => Ok(map),
        other => Err(JsonError::NotObject(kind(&other))),
    }
}

/// A JSON type's name for messages.
pub(crate) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

/// The value under `name`, preferring the exact spelling; `None` when absent or `null`.
pub fn field<'a>(map: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    map.get(name)
        .or_else(|| map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value))
        .filter(|value| !value.is_null())
}

fn typed<T>(
    map: &Map<String, Value>,
    field_name: &'static str,
    want: &'static str,
    read: impl Fn(&Value) -> Option<T>,
) -> Result<Option<T>, JsonError> {
    field(map, field_name)
        .map(|value| {
            // Never print an array or object: after a misplaced brace it may contain a secret.
            let found = || {
                if value.is_array() || value.is_object() { kind(value).to_owned() } else { value.to_string() }
            };
            read(value).ok_or_else(|| JsonError::Field { field: field_name, want, found: found() })
        })
        .transpose()
}

pub(crate) fn string(map: &Map<String, Value>, name: &'static str) -> Result<Option<String>, JsonError> {
    typed(map, name, "a string", |v| v.as_str().map(str::to_owned))
}

pub(crate) fn ipv4(map: &Map<String, Value>, name: &'static str) -> Result<Option<Ipv4Addr>, JsonError> {
    typed(map, name, "an IPv4 address in a string", |v| v.as_str()?.parse().ok())
}

pub(crate) fn ipv6(map: &Map<String, Value>, name: &'static str) -> Result<Option<Ipv6Addr>, JsonError> {
    typed(map, name, "an IPv6 address in a string", |v| v.as_str()?.parse().ok())
}

pub(crate) fn unsigned(map: &Map<String, Value>, name: &'static str) -> Result<Option<u64>, JsonError> {
    typed(map, name, "a whole number, not negative", Value::as_u64)
}

pub(crate) fn boolean(map: &Map<String, Value>, name: &'static str) -> Result<Option<bool>, JsonError> {
    typed(map, name, "true or false", Value::as_bool)
}
