//! Reads a Compose file without Compose, and rejects the features that only Compose can resolve. This module
//! performs no I/O.

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::output::name;
use serde_json::{Map, Value};
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::{Yaml, YamlLoader};

use super::project::{entries, scalar};

/// The settings of a service on which `!reset` and `!override` cannot affect its networks.
const UNRELATED_SETTINGS: [&str; 10] = [
    "build",
    "command",
    "depends_on",
    "deploy",
    "entrypoint",
    "env_file",
    "environment",
    "healthcheck",
    "image",
    "ports",
];

/// Returns the file's documents, with their anchors and merge keys resolved. Tags are ignored.
fn parse_documents(text: &str) -> Result<Vec<Value>> {
    let documents = YamlLoader::load_from_str(text.trim_start_matches('\u{feff}'));
    Ok(documents.context("it is not strictly valid YAML")?.iter().map(to_json).collect())
}

/// Returns the file's documents, unless only Compose can resolve them.
pub(super) fn documents(text: &str) -> Result<Vec<Value>> {
    let documents = parse_documents(text)?;
    check_tags(text.trim_start_matches('\u{feff}'))?;
    for document in &documents {
        ensure!(document["include"].is_null(), "it includes other files");
        for (service, settings) in entries(&document["services"]) {
            ensure!(settings["extends"].is_null(), "{} extends another service", name(&service));
        }
    }
    Ok(documents)
}

/// Rejects tags that change how files are merged. The loader would ignore them.
fn check_tags(text: &str) -> Result<()> {
    let mut parser = Parser::new_from_str(text);
    let mut depth = 0;
    let mut is_unrelated = false;
    loop {
        let (event, position) = parser.next_token()?;
        if let Event::Scalar(.., Some(tag))
        | Event::SequenceStart(_, Some(tag))
        | Event::MappingStart(_, Some(tag)) = &event
            && tag.handle == "!"
            && !is_unrelated
        {
            bail!("it has the tag !{} near line {}", name(&tag.suffix), position.line());
        }
        is_unrelated = false;
        match event {
            Event::StreamEnd => return Ok(()),
            Event::MappingStart(..) => depth += 1,
            Event::MappingEnd => depth -= 1,
            Event::Scalar(key, ..) => is_unrelated = depth == 3 && UNRELATED_SETTINGS.contains(&key.as_str()),
            _ => {}
        }
    }
}

fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => text.as_str().into(),
        Yaml::Integer(number) => (*number).into(),
        Yaml::Boolean(value) => (*value).into(),
        Yaml::Array(items) => items.iter().map(to_json).collect(),
        Yaml::Hash(own) => {
            let mut all: Map<String, Value> = own
                .iter()
                .filter_map(|(key, value)| Some((scalar(&to_json(key))?, to_json(value))))
                .collect();
            let merged = match all.remove("<<") {
                Some(Value::Array(several)) => several,
                one => Vec::from_iter(one),
            };
            for (key, value) in merged.iter().flat_map(entries) {
                all.entry(key).or_insert(value);
            }
            all.into()
        }
        _ => Value::Null,
    }
}

/// Returns the file format version, which Compose omits from its output.
pub(super) fn version(text: &str) -> Option<String> {
    let documents = YamlLoader::load_from_str(text.trim_start_matches('\u{feff}')).ok()?;
    documents.iter().rev().find_map(|document| scalar(&to_json(&document["version"])))
}
