//! Parses YAML into JSON values: Compose files, kubeconfigs, manifests and the store's configuration file.
//! This module performs no I/O.
//!
//! These files are written for Go's parser, which descends from libyaml, and accepts much that the
//! specification forbids. A strict parser covers the valid YAML that Compose reads or prints, but that
//! libyaml rejects. See `docs/adr/0021-two-yaml-parsers.md`.

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use libyaml_safer::{EventData, ScalarStyle};
use serde_json::{Map, Value};
use yaml_rust2::parser::{Event, Tag};
use yaml_rust2::scanner::TScalarStyle;

const MAX_DEPTH: usize = 100;
/// The maximum size of the values that anchors and aliases copy. A few lines could otherwise exhaust the
/// memory.
const MAX_COPIED_BYTES: usize = 64 << 20;

/// The reason why a text cannot be parsed. It quotes no value, because that may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum YamlError {
    #[error("it is not valid YAML: {0}")]
    Syntax(String),
    #[error("it is nested more than {MAX_DEPTH} deep")]
    TooDeep,
    #[error("its YAML aliases repeat more than {} MiB: use fewer", MAX_COPIED_BYTES >> 20)]
    TooLarge,
}

/// A scalar as the file spells it.
#[derive(Debug, Clone, Copy)]
pub struct Scalar<'a> {
    pub text: &'a str,
    /// The full name of the tag, such as `tag:yaml.org,2002:binary` or `!reset`.
    pub tag: Option<&'a str>,
    /// Whether the scalar is neither quoted nor a block.
    pub is_plain: bool,
}

/// Returns the value of a scalar, or says why it is invalid.
pub type Convert = fn(Scalar<'_>) -> Result<Value, &'static str>;

/// A tag that the application defines, such as Compose's `!reset`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalTag {
    /// The name without its `!`.
    pub name: String,
    pub line: u64,
    /// The number of collections around the tagged node.
    pub depth: usize,
    /// The key whose value the tagged node is.
    pub key: Option<String>,
}

/// The contents of a YAML file.
#[derive(Debug, Default)]
pub struct Stream {
    /// The documents, with their aliases and merge keys resolved.
    pub documents: Vec<Value>,
    pub local_tags: Vec<LocalTag>,
}

/// Returns the documents of a text, with the nulls, booleans and integers of YAML's core schema. A fraction
/// remains a string, so that a version such as `1.10` keeps its spelling.
///
/// # Errors
/// Fails if the YAML is invalid, is nested too deeply, or expands to too much data.
pub fn documents(text: &str) -> Result<Vec<Value>, YamlError> {
    Ok(parse(text, |scalar| Ok(core_value(scalar)))?.documents)
}

/// Parses a text, and lets `convert` give each scalar its value.
///
/// # Errors
/// Fails like [`documents`], or if `convert` fails.
pub fn parse(text: &str, convert: Convert) -> Result<Stream, YamlError> {
    // libyaml-safer panics if a block scalar ends without a line break.
    let mut text = text.to_owned();
    if !text.ends_with('\n') {
        text.push('\n');
    }

    match catch_unwind(|| parse_with_libyaml(&text, convert)) {
        Ok(Err(error @ YamlError::Syntax(_))) => parse_strictly(&text, convert).or(Err(error)),
        Ok(parsed) => parsed,
        // It also panics if a comma follows a tag.
        Err(_) => parse_strictly(&text, convert),
    }
}

fn parse_with_libyaml(text: &str, convert: Convert) -> Result<Stream, YamlError> {
    let mut parser = libyaml_safer::Parser::new();
    parser.set_input(text.as_bytes());

    let mut builder = Builder::default();
    loop {
        let event = parser.parse().map_err(|error| libyaml_error(&error))?;
        builder.line = event.start_mark.line + 1;
        match event.data {
            EventData::StreamEnd => return Ok(builder.stream),
            EventData::Alias { anchor } => builder.alias(&anchor)?,
            EventData::Scalar { anchor, tag, value, style, .. } => {
                let is_plain = style == ScalarStyle::Plain;
                builder.scalar(anchor, Scalar { text: &value, tag: tag.as_deref(), is_plain }, convert)?;
            }
            EventData::SequenceStart { anchor, tag, .. } => builder.open(anchor, tag.as_deref(), false)?,
            EventData::MappingStart { anchor, tag, .. } => builder.open(anchor, tag.as_deref(), true)?,
            EventData::SequenceEnd | EventData::MappingEnd => builder.close()?,
            _ => {}
        }
    }
}

fn libyaml_error(error: &libyaml_safer::Error) -> YamlError {
    let position = error.problem_mark().map_or_default(|mark| format!("{mark}: "));
    let context = error.context().zip(error.context_mark());
    let context = context.map_or_default(|(context, mark)| format!(" {context} at {mark}"));
    YamlError::Syntax(format!("{position}{}{context}", error.problem()))
}

fn parse_strictly(text: &str, convert: Convert) -> Result<Stream, YamlError> {
    let mut parser = yaml_rust2::parser::Parser::new_from_str(text);
    let anchor = |id: usize| if id == 0 { None } else { Some(id.to_string()) };
    let name = |tag: Option<Tag>| tag.map(|tag| tag.handle + tag.suffix.as_str());

    let mut builder = Builder::default();
    loop {
        let (event, marker) = parser.next_token().map_err(|error| YamlError::Syntax(error.to_string()))?;
        builder.line = marker.line() as u64;
        match event {
            Event::StreamEnd => return Ok(builder.stream),
            Event::Alias(id) => builder.alias(&id.to_string())?,
            Event::Scalar(value, style, id, tag) => {
                let tag = name(tag);
                let is_plain = style == TScalarStyle::Plain;
                builder.scalar(
                    anchor(id),
                    Scalar { text: &value, tag: tag.as_deref(), is_plain },
                    convert,
                )?;
            }
            Event::SequenceStart(id, tag) => builder.open(anchor(id), name(tag).as_deref(), false)?,
            Event::MappingStart(id, tag) => builder.open(anchor(id), name(tag).as_deref(), true)?,
            Event::SequenceEnd | Event::MappingEnd => builder.close()?,
            _ => {}
        }
    }
}

fn core_value(Scalar { text, tag, is_plain }: Scalar<'_>) -> Value {
    if !is_plain || tag == Some("tag:yaml.org,2002:str") {
        return text.into();
    }

    let integer = match text.split_at_checked(2) {
        Some(("0x", digits)) => i64::from_str_radix(digits, 16),
        Some(("0o", digits)) => i64::from_str_radix(digits, 8),
        _ => text.parse(),
    };
    match text {
        "" | "~" | "null" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => integer.map_or_else(|_| text.into(), Value::from),
    }
}

/// Assembles documents from the events of either parser.
#[derive(Default)]
struct Builder {
    stream: Stream,
    /// The line of the current event.
    line: u64,
    /// The collections that have not ended yet, beginning with the outermost.
    open: Vec<Collection>,
    anchored: BTreeMap<String, Value>,
    copied_bytes: usize,
}

struct Collection {
    anchor: Option<String>,
    is_mapping: bool,
    /// The items of a sequence, or the alternating keys and values of a mapping.
    items: Vec<Value>,
}

impl Builder {
    fn scalar(
        &mut self,
        anchor: Option<String>,
        scalar: Scalar<'_>,
        convert: Convert,
    ) -> Result<(), YamlError> {
        self.note_tag(scalar.tag);
        let value = convert(scalar).map_err(|why| self.invalid(why))?;
        self.add(anchor, value)
    }

    fn alias(&mut self, anchor: &str) -> Result<(), YamlError> {
        let Some(value) = self.anchored.get(anchor).cloned() else {
            let is_open = self.open.iter().any(|open| open.anchor.as_deref() == Some(anchor));
            let why = if is_open { "the alias is inside its own anchor" } else { "the alias has no anchor" };
            return Err(self.invalid(why));
        };
        self.count_copy(&value)?;
        self.add(None, value)
    }

    fn open(&mut self, anchor: Option<String>, tag: Option<&str>, is_mapping: bool) -> Result<(), YamlError> {
        if self.open.len() == MAX_DEPTH {
            return Err(YamlError::TooDeep);
        }
        self.note_tag(tag);
        self.open.push(Collection { anchor, is_mapping, items: Vec::new() });
        Ok(())
    }

    fn close(&mut self) -> Result<(), YamlError> {
        let Some(Collection { anchor, is_mapping, items }) = self.open.pop() else { return Ok(()) };
        self.add(anchor, if is_mapping { mapping(items) } else { items.into() })
    }

    fn add(&mut self, anchor: Option<String>, value: Value) -> Result<(), YamlError> {
        if let Some(anchor) = anchor {
            self.count_copy(&value)?;
            self.anchored.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            Some(open) => open.items.push(value),
            None => self.stream.documents.push(value),
        }
        Ok(())
    }

    fn note_tag(&mut self, tag: Option<&str>) {
        let Some(name) = tag.and_then(|tag| tag.strip_prefix('!')).filter(|name| !name.is_empty()) else {
            return;
        };
        let awaiting_value = self.open.last().filter(|open| open.is_mapping && open.items.len() % 2 == 1);
        let key = awaiting_value.and_then(|open| open.items.last()?.as_str()).map(str::to_owned);
        let tag = LocalTag { name: name.to_owned(), line: self.line, depth: self.open.len(), key };
        self.stream.local_tags.push(tag);
    }

    fn invalid(&self, why: &str) -> YamlError {
        YamlError::Syntax(format!("line {}: {why}", self.line))
    }

    fn count_copy(&mut self, value: &Value) -> Result<(), YamlError> {
        self.copied_bytes += size(value, self.open.len())?;
        if self.copied_bytes > MAX_COPIED_BYTES {
            return Err(YamlError::TooLarge);
        }
        Ok(())
    }
}

/// Estimates the bytes that a value takes in memory. Fails if it is nested too deeply below `depth`.
fn size(value: &Value, depth: usize) -> Result<usize, YamlError> {
    if depth > MAX_DEPTH {
        return Err(YamlError::TooDeep);
    }
    let contents: Result<usize, YamlError> = match value {
        Value::String(text) => Ok(text.len()),
        Value::Array(items) => items.iter().map(|item| size(item, depth + 1)).sum(),
        Value::Object(fields) => {
            fields.iter().map(|(key, item)| Ok(key.len() + size(item, depth + 1)?)).sum()
        }
        _ => Ok(0),
    };
    Ok(size_of::<Value>() + contents?)
}

/// Builds a mapping from alternating keys and values. The last value of a repeated key wins. `<<` adds the
/// keys of other mappings, of which the first that has a key wins.
fn mapping(items: Vec<Value>) -> Value {
    let mut fields = Map::new();
    let mut merged = Vec::new();
    let mut items = items.into_iter();
    while let (Some(key), Some(value)) = (items.next(), items.next()) {
        let key = match key {
            Value::String(text) => text,
            // Nested keys would double their escapes at each level.
            Value::Array(_) | Value::Object(_) => continue,
            scalar => scalar.to_string(),
        };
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
    fn what_gos_parser_accepts_keeps_its_value() {
        for (text, expected) in [
            ("a:\tb", json!("b")),
            ("a:\n  b: [\n    c\n  ]", json!({"b": ["c"]})),
            ("a:\n  b: [\nc]", json!({"b": ["c"]})),
            ("a:\n  b: \"c\nd\"", json!({"b": "c d"})),
            ("# One\n\t# Two\na: b", json!("b")),
            ("a: [tar, -cf, -]# b", json!(["tar", "-cf", "-"])),
            ("a: [\n\tb\n]", json!(["b"])),
            ("x: &x.y b\na: *x.y", json!("b")),
            ("x: &x b\n---\ny: &y c\na: [*x, *y]", json!(["b", "c"])),
            ("a: b\r\na: c\r\n", json!("c")),
            ("a: [True, 0x10, +1, 1.10, '1', !!str 1, ~]", json!([true, 16, 1, "1.10", "1", "1", null])),
            (
                "{x: &x {b: 1, c: 1}, y: &y {c: 2, d: &d 2}, a: {b: *d, <<: [*x, *y]}}",
                json!({"b": 2, "c": 1, "d": 2}),
            ),
            ("x: &x {b: 1}\na: {<<: *x}", json!({"b": 1})),
        ] {
            assert_eq!(documents(text).unwrap().pop().unwrap()["a"], expected, "{text}");
        }
    }

    #[test]
    fn errors_name_their_cause() {
        let aliases = |copies: usize| {
            let line = |at: usize| format!("- &a{at} [{}]\n", format!("*a{},", at - 1).repeat(copies));
            format!("- &a0 x\n{}", (1..110).map(line).collect::<String>())
        };
        for (text, cause) in [
            ("a: b\nc: d: e".to_owned(), "not valid YAML: line 2 column 5"),
            ("a: *b".to_owned(), "line 1: the alias has no anchor"),
            ("a: &a [*a]".to_owned(), "inside its own anchor"),
            ("- ".repeat(1000), "nested more than 100 deep"),
            (aliases(1), "nested more than 100 deep"),
            (aliases(9), "repeat more than 64 MiB"),
            (format!("- &a {}\n{}", "x".repeat(1 << 16), "- &a [*a, *a]\n".repeat(40)), "64 MiB"),
        ] {
            let error = documents(&text).unwrap_err().to_string();
            assert!(error.contains(cause), "{cause}: {error}");
        }
    }

    #[test]
    fn truncated_or_damaged_file_causes_no_panic() {
        let text = "%YAML 1.1\n---\na: &b !c [d, \"\\u00e9\\\n\", 'é', !e f, {? g: *b}]\nh: >2-\n   i\n# j\n";
        for (position, _) in text.char_indices() {
            let (start, end) = text.split_at(position);
            let _ = documents(start);
            for letter in "\0\t\r\n !\"#%&'*,-:<>?[\\]{|}\u{85}".chars() {
                let _ = documents(&format!("{start}{letter}{end}"));
            }
        }
    }
}
