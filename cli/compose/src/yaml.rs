//! Reads a Compose file without Compose, and rejects the features that only Compose can resolve. This module
//! performs no I/O.

use anyhow::{Result, bail, ensure};
use cli_common::output::name;
use serde_json::Value;
use weft_common::yaml::{LocalTag, Stream};

use super::{syntax, view::scalar, written::entries};

/// The number of mappings around a service's setting: the document, `services` and the service.
const SETTING_DEPTH: usize = 3;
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

/// Returns the file's documents, unless only Compose can resolve them.
pub(super) fn documents(text: &str) -> Result<Vec<Value>> {
    let Stream { documents, local_tags } = syntax::parse(text)?;

    // Tags change how files are merged.
    if let Some(tag) = local_tags.iter().find(|tag| !is_unrelated(tag)) {
        bail!("it has the tag !{} near line {}", name(&tag.name), tag.line);
    }
    for document in &documents {
        ensure!(document["include"].is_null(), "it includes other files");
        for (service, settings) in entries(&document["services"]) {
            ensure!(settings["extends"].is_null(), "{} extends another service", name(&service));
        }
    }
    Ok(documents)
}

fn is_unrelated(tag: &LocalTag) -> bool {
    tag.depth == SETTING_DEPTH && tag.key.as_deref().is_some_and(|key| UNRELATED_SETTINGS.contains(&key))
}

/// Returns the file format version, which Compose omits from its output.
pub(super) fn version(text: &str) -> Option<String> {
    let documents = syntax::parse_documents(text).ok()?;
    documents.iter().rev().find_map(|document| scalar(&document["version"]))
}
