//! Parses the YAML that Compose reads and prints. This module performs no I/O.
//!
//! Compose's parser descends from libyaml, which accepts much that the specification forbids. A strict
//! parser covers the valid YAML that libyaml rejects, such as a block scalar that begins with a tab.

use std::{collections::BTreeMap, panic::catch_unwind};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use libyaml_safer::{EventData, ScalarStyle};
use serde_json::{Map, Value};
use yaml_rust2::{parser::Event, scanner::TScalarStyle};

const BINARY_TAG: &str = "tag:yaml.org,2002:binary";
const MAX_DEPTH: usize = 100;
/// The maximum size of a file's values after its aliases are expanded, in bytes.
const MAX_SIZE: usize = 64 << 20;

/// Decodes a file that is in UTF-8, or in UTF-16 with a byte order mark. Each invalid byte becomes U+FFFD,
/// as it does when Compose sends a value to Docker.
pub fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => decode_utf8(bytes),
    }
}

fn decode_utf8(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

/// Returns the file's documents, with their anchors and merge keys resolved. Compose's tags are ignored.
/// Only integers in their shortest decimal form become numbers, so no value changes its spelling.
pub fn parse_documents(text: &str) -> Result<Vec<Value>> {
    let mut text = text.trim_start_matches('\u{feff}').to_owned();
    // libyaml-safer panics if a block scalar ends without a line break.
    if !text.ends_with('\n') {
        text.push('\n');
    }

    // It also panics if a comma follows a tag.
    let Ok(parsed) = catch_unwind(|| parse_with_libyaml(&text)) else { return parse_strictly(&text) };
    parsed.or_else(|error| parse_strictly(&text).or(Err(error)))
}

fn parse_with_libyaml(text: &str) -> Result<Vec<Value>> {
    let mut parser = libyaml_safer::Parser::new();
    parser.set_input(text.as_bytes());

    let mut builder = Builder::default();
    loop {
        match parser.parse()?.data {
            EventData::StreamEnd => return Ok(builder.documents),
            EventData::Alias { anchor } => builder.alias(&anchor)?,
            EventData::Scalar { anchor, tag, value, style, .. } => {
                builder.scalar(anchor, tag.as_deref(), value, style == ScalarStyle::Plain)?;
            }
            EventData::SequenceStart { anchor, .. } | EventData::MappingStart { anchor, .. } => {
                builder.open(anchor)?;
            }
            EventData::SequenceEnd => builder.close(Value::Array)?,
            EventData::MappingEnd => builder.close(mapping)?,
            _ => {}
        }
    }
}

fn parse_strictly(text: &str) -> Result<Vec<Value>> {
    let mut parser = yaml_rust2::parser::Parser::new_from_str(text);
    let anchor = |id: usize| if id == 0 { None } else { Some(id.to_string()) };

    let mut builder = Builder::default();
    loop {
        match parser.next_token()?.0 {
            Event::StreamEnd => return Ok(builder.documents),
            Event::Alias(id) => builder.alias(&id.to_string())?,
            Event::Scalar(value, style, id, tag) => {
                let tag = tag.map(|tag| tag.handle + tag.suffix.as_str());
                builder.scalar(anchor(id), tag.as_deref(), value, style == TScalarStyle::Plain)?;
            }
            Event::SequenceStart(id, _) | Event::MappingStart(id, _) => builder.open(anchor(id))?,
            Event::SequenceEnd => builder.close(Value::Array)?,
            Event::MappingEnd => builder.close(mapping)?,
            _ => {}
        }
    }
}

/// Assembles documents from the events of either parser.
#[derive(Default)]
struct Builder {
    documents: Vec<Value>,
    /// The anchor and the items of each collection that has not ended yet.
    open: Vec<(Option<String>, Vec<Value>)>,
    anchors: BTreeMap<String, Value>,
    copied_bytes: usize,
}

impl Builder {
    fn scalar(
        &mut self,
        anchor: Option<String>,
        tag: Option<&str>,
        text: String,
        is_plain: bool,
    ) -> Result<()> {
        let value = if tag == Some(BINARY_TAG) {
            // Compose prints a value that is not UTF-8 in this form, which hides its `$` from being doubled.
            let bytes = BASE64_STANDARD.decode(text.split_whitespace().collect::<String>())?;
            decode_utf8(&bytes).replace('$', "$$").into()
        } else if is_plain && tag.is_none() {
            plain_scalar(text)
        } else {
            text.into()
        };
        self.add(anchor, value);
        Ok(())
    }

    fn alias(&mut self, anchor: &str) -> Result<()> {
        let value = self.anchors.get(anchor).context("an alias has no anchor")?;
        self.copied_bytes += size(value, self.open.len())?;
        ensure!(self.copied_bytes <= MAX_SIZE, "its aliases expand to more than {} MiB", MAX_SIZE >> 20);

        self.add(None, value.clone());
        Ok(())
    }

    fn open(&mut self, anchor: Option<String>) -> Result<()> {
        ensure!(self.open.len() < MAX_DEPTH, "it is nested too deeply");
        self.open.push((anchor, Vec::new()));
        Ok(())
    }

    fn close(&mut self, collect: fn(Vec<Value>) -> Value) -> Result<()> {
        let (anchor, items) = self.open.pop().context("a collection ends twice")?;
        self.add(anchor, collect(items));
        Ok(())
    }

    fn add(&mut self, anchor: Option<String>, value: Value) {
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            Some((_, items)) => items.push(value),
            None => self.documents.push(value),
        }
    }
}

/// Estimates the bytes that a value takes in memory. Fails if it is nested too deeply below `depth`.
fn size(value: &Value, depth: usize) -> Result<usize> {
    ensure!(depth <= MAX_DEPTH, "it is nested too deeply");
    let contents: Result<usize> = match value {
        Value::String(text) => Ok(text.len()),
        Value::Array(items) => items.iter().map(|item| size(item, depth + 1)).sum(),
        Value::Object(fields) => {
            fields.iter().map(|(key, item)| Ok(key.len() + size(item, depth + 1)?)).sum()
        }
        _ => Ok(0),
    };
    Ok(size_of::<Value>() + contents?)
}

fn plain_scalar(text: String) -> Value {
    match (text.as_str(), text.parse::<i64>()) {
        ("" | "~" | "null", _) => Value::Null,
        ("true", _) => true.into(),
        ("false", _) => false.into(),
        (_, Ok(number)) if number.to_string() == text => number.into(),
        _ => text.into(),
    }
}

/// Builds a mapping from alternating keys and values.
fn mapping(items: Vec<Value>) -> Value {
    let mut fields = Map::new();
    let mut merged = Vec::new();
    let mut items = items.into_iter();
    while let (Some(key), Some(value)) = (items.next(), items.next()) {
        let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
        match value {
            Value::Array(several) if key == "<<" => merged.extend(several),
            Value::Object(_) if key == "<<" => merged.push(value),
            _ => drop(fields.insert(key, value)),
        }
    }

    for (key, value) in merged.iter().filter_map(Value::as_object).flatten() {
        fields.entry(key).or_insert_with(|| value.clone());
    }
    fields.into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn everything_that_compose_reads_or_prints_keeps_its_value() {
        for (text, expected) in [
            ("a:\tb", json!("b")),
            ("a:\n  b: [\n    c\n  ]", json!({"b": ["c"]})),
            (
                "a: [++5, 0x-1F, +-1, 0.5, -1, '1', null]",
                json!(["++5", "0x-1F", "+-1", "0.5", -1, "1", null]),
            ),
            ("a: |-\n  \tb\n  c", json!("\tb\nc")),
            ("a: |-\n  b", json!("b")),
            ("a: !!binary Y2Fm6SQ=", json!("caf\u{fffd}$$")),
            ("x: &x {b: 1, c: 1}\na: !override {c: 2, <<: [*x]}", json!({"b": 1, "c": 2})),
        ] {
            assert_eq!(parse_documents(text).unwrap()[0]["a"], expected, "{text}");
        }
    }

    #[test]
    fn truncated_or_damaged_file_causes_no_panic() {
        let text = "%YAML 1.1\n---\na: &b !c [d, \"\\u00e9\\\n\", 'é', !e f, {? g: *b}]\nh: >2-\n   i\n# j\n";
        for (position, _) in text.char_indices() {
            let (start, end) = text.split_at(position);
            let _ = parse_documents(start);
            for letter in "\0\t\r\n !\"#%&'*,-:<>?[\\]{|}\u{85}".chars() {
                let _ = parse_documents(&format!("{start}{letter}{end}"));
            }
        }
    }

    #[test]
    fn expansion_is_bounded() {
        let doubling = format!("- &a {}\n{}", "x".repeat(1 << 16), "- &a [*a, *a]\n".repeat(40));
        assert!(parse_with_libyaml(&doubling).is_err());
        assert!(parse_documents(&"- ".repeat(1000)).is_err());
    }
}
