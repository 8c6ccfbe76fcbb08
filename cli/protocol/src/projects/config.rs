//! The request with which a host's Compose resolves the operator's files, and its response.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::json::fields;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Config {
    /// The files' contents, by their paths below [`super::MIRROR`].
    pub files: BTreeMap<String, String>,
    /// The contents of the files that are not UTF-8.
    pub binary_files: BTreeMap<String, Vec<u8>>,
    /// The directories that must exist even if they have no file.
    pub directories: BTreeSet<String>,
    /// The working directory, below [`super::MIRROR`].
    pub directory: String,
    /// The arguments of `docker compose`.
    pub arguments: Vec<String>,
    pub variables: BTreeMap<String, String>,
    /// The variables that Compose must not inherit from the host or from `sudo`.
    pub hidden_variables: BTreeSet<String>,
    /// The paths on the host to check for [`Resolved::missing_files`].
    pub host_files: BTreeSet<String>,
}

impl Config {
    /// Returns the variables that a resolved project leaves unset. Compose fills them in from its environment
    /// whenever it reads that project again.
    pub fn variables_without_value(document: &Value) -> BTreeSet<String> {
        let services = fields(&document["services"]).map(|(_, service)| service);
        let variables = services
            .flat_map(|service| fields(&service["environment"]).chain(fields(&service["build"]["args"])));
        variables.filter(|(_, value)| value.is_null()).map(|(name, _)| name.clone()).collect()
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Resolved {
    pub output: String,
    /// The variables that Compose has replaced with an empty string.
    pub unset_variables: BTreeSet<String>,
    /// Those of [`Config::host_files`] that do not exist.
    pub missing_files: BTreeSet<String>,
}

impl Resolved {
    /// The comment that the agent puts before the output of Compose 2, which omits other defaults than later
    /// versions do.
    pub const COMPOSE_2: &str = "# Compose 2\n";
}
