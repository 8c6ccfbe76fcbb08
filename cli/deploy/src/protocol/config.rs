//! The request with which a host's Compose resolves the operator's files, and its response.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Config {
    /// The files' contents, by their paths below [`super::MIRROR`].
    pub files: BTreeMap<String, String>,
    /// The working directory, below [`super::MIRROR`].
    pub directory: String,
    /// The arguments of `docker compose`.
    pub arguments: Vec<String>,
    pub variables: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Resolved {
    pub output: String,
    /// The variables that Compose has replaced with an empty string.
    pub unset_variables: BTreeSet<String>,
}
