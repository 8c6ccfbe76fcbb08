//! Iterates over parts of a JSON document that may be missing.

use serde_json::Value;

/// Returns the items of an array, or none if `value` is not an array.
pub fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the fields of an object, or none if `value` is not an object.
pub fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
