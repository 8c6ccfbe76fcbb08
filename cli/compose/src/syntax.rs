//! Gives the scalars in the YAML that Compose reads and prints their values. This module performs no I/O.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::Value;
use weft_common::yaml::{self, Scalar, Stream, YamlError};

const BINARY_TAG: &str = "tag:yaml.org,2002:binary";

/// Returns the file's documents, with their anchors and merge keys resolved. Compose's tags are ignored.
/// Only integers in their shortest decimal form become numbers, so no value changes its spelling.
pub fn parse_documents(text: &str) -> Result<Vec<Value>, YamlError> {
    Ok(parse(text)?.documents)
}

pub(super) fn parse(text: &str) -> Result<Stream, YamlError> {
    yaml::parse(text, value)
}

fn value(Scalar { text, tag, is_plain }: Scalar<'_>) -> Result<Value, &'static str> {
    if tag == Some(BINARY_TAG) {
        return binary_value(text);
    }
    if !is_plain || tag.is_some() {
        return Ok(text.into());
    }
    Ok(match (text, text.parse::<i64>()) {
        ("" | "~" | "null", _) => Value::Null,
        ("true", _) => true.into(),
        ("false", _) => false.into(),
        (_, Ok(number)) if number.to_string() == text => number.into(),
        _ => text.into(),
    })
}

/// Decodes the form in which Compose prints a value that is not UTF-8. Each invalid byte becomes U+FFFD, as
/// it does when Compose sends the value to Docker.
fn binary_value(base64: &str) -> Result<Value, &'static str> {
    let bytes = BASE64_STANDARD.decode(base64.split_whitespace().collect::<String>());
    let bytes = bytes.map_err(|_| "the binary value is not valid base64")?;

    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    // Compose doubles each `$` that it prints, but this form hides them from that step.
    Ok(text.replace('$', "$$").into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn everything_that_compose_reads_or_prints_keeps_its_value() {
        for (text, expected) in [
            (
                "a: [++5, 0x-1F, +-1, 0.5, -1, '1', null]",
                json!(["++5", "0x-1F", "+-1", "0.5", -1, "1", null]),
            ),
            ("a: |-\n  \tb\n  c", json!("\tb\nc")),
            ("a: |\n\n  \tb\n", json!("\n\tb\n")),
            ("a: |-\n  b", json!("b")),
            ("a: !!binary Y2Fm6SQ=", json!("caf\u{fffd}$$")),
            ("x: &x {b: 1, c: 1}\na: !override {c: 2, <<: [*x]}", json!({"b": 1, "c": 2})),
        ] {
            assert_eq!(parse_documents(text).unwrap()[0]["a"], expected, "{text}");
        }
    }
}
