//! Gives Compose the operator's variables in place of the host's. Only the variables that the project's
//! files name leave this machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::{Config, MIRROR, paths::normalize};

use super::{Inputs, PROJECT_NAME, Scope};
use crate::{args::DeployArgs, project::references};

/// The variables that the host sets, because they decide where its data is.
const HOST_VARIABLES: [&str; 2] = ["HOME", "PWD"];
/// The variables of Compose that are passed on although no file names them.
const COMPOSE_VARIABLES: [&str; 2] = ["COMPOSE_PROFILES", PROJECT_NAME];
/// The variables that would change how a program runs on the host. Compose gets them in an environment file.
const PROCESS_VARIABLES: [&str; 16] = [
    "COMPOSE_PROGRESS",
    "DOCKER_CERT_PATH",
    "DOCKER_CONFIG",
    "DOCKER_CONTEXT",
    "DOCKER_HOST",
    "DOCKER_TLS",
    "DOCKER_TLS_VERIFY",
    "LD_AUDIT",
    "LD_DEBUG",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "LD_PROFILE",
    "PATH",
    "SSH_AUTH_SOCK",
    "TMPDIR",
    "XDG_RUNTIME_DIR",
];

/// The current directory and the environment of the command. It has no `Debug`, because it holds secrets.
pub(in crate::project) struct Shell {
    pub(in crate::project) directory: PathBuf,
    pub(in crate::project) variables: BTreeMap<String, String>,
}

impl Shell {
    pub(in crate::project) fn current() -> Result<Self> {
        let variables = env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
        let directory = env::current_dir().context("cannot find the current directory")?;
        Ok(Self { directory, variables: variables.collect() })
    }

    /// Returns the value of a variable, unless it is empty.
    pub(super) fn setting(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the directory in which the operator would run Compose.
    pub(super) fn working_directory(&self, args: &DeployArgs) -> PathBuf {
        normalize(&self.directory.join(args.directory.as_deref().unwrap_or(Path::new("."))))
    }

    /// Returns the absolute form of a path that is relative to `base`, or begins with `~`.
    pub(super) fn expand(&self, base: &Path, path: &Path) -> PathBuf {
        match (path.strip_prefix("~"), self.setting("HOME")) {
            (Ok(rest), Some(home)) => normalize(&Path::new(home).join(rest)),
            _ => normalize(&base.join(path)),
        }
    }

    /// Adds the variables and the environment files of a scope to a request.
    pub(super) fn add_to(&self, config: &mut Config, scope: &Scope, inputs: &Inputs) {
        let mut names: BTreeSet<&str> = inputs.texts().flat_map(references::words).collect();
        names.extend(inputs.texts().flat_map(references::dotted_words));
        names.extend(COMPOSE_VARIABLES);
        names.retain(|name| is_used(name, inputs));

        let mut lines = Vec::new();
        for name in names {
            config.hidden_variables.insert(name.to_owned());
            let Some(value) = self.variables.get(name).or(scope.inherited.get(name)) else { continue };

            if PROCESS_VARIABLES.contains(&name) {
                let quoted = value.replace('\\', r"\\").replace('"', "\\\"").replace('$', "$$");
                lines.push(format!("{name}=\"{quoted}\"\n"));
            } else {
                config.variables.insert(name.to_owned(), value.clone());
            }
        }

        // The file comes first so that the others can use its values, and last so that it overrides theirs.
        // Even if it is empty, it keeps Compose from reading a `.env` that is not selected.
        let own = format!("{MIRROR}/shell.env");
        let env_files = [&own].into_iter().chain(&scope.env_files).chain([&own]);
        config.arguments.extend(env_files.map(|path| format!("--env-file={path}")));
        config.files.insert(own, lines.concat());
    }
}

/// Returns whether a variable that the files name takes its value from this machine.
pub(super) fn is_used(name: &str, inputs: &Inputs) -> bool {
    // Many projects set these for their containers, which is no reason to take them away from Compose.
    if PROCESS_VARIABLES.contains(&name) {
        return inputs.texts().any(|text| references::may_read(text, name));
    }
    !HOST_VARIABLES.contains(&name)
}
