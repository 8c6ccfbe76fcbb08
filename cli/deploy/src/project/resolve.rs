//! Lets a host's Compose resolve the project, so that the operator needs no Compose. The host gets temporary
//! copies of the files that Compose reads for that, and of no others.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `selection` | Selects the top-level Compose files and environment files |
//! | `inputs` | Reads those files, and the files that they refer to |
//! | `shell` | Gives Compose the operator's variables in place of the host's |
//! | `notes` | Says what `~`, `${HOME}` and `${PWD}` become |

mod inputs;
mod notes;
mod selection;
mod shell;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use anyhow::{Result, anyhow, ensure};
use cli_common::{
    json::items,
    output::{self, with_causes},
};
use cli_protocol::projects::{Config, MIRROR, Resolved};
use serde_json::{Value, json};

use self::inputs::Inputs;
pub(super) use self::shell::Shell;
use super::{document, paths::Mirror, references};
use crate::args::DeployArgs;

/// The extension field in which Compose interpolates values for us.
const VALUES: &str = "x-weft-values";
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// A way to run `docker compose`.
pub(crate) trait Compose {
    async fn run(&self, config: Config) -> Result<Resolved>;
}

/// The variables that a Compose file sees. An included project has a scope of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    /// The values from the environment files of the enclosing scopes, which take precedence.
    inherited: BTreeMap<String, String>,
    /// The environment files in the mirror. A later one overrides an earlier one.
    env_files: Vec<String>,
}

pub(super) struct Resolver<'a, C> {
    compose: &'a C,
    args: &'a DeployArgs,
    shell: &'a Shell,
    pub(super) mirror: Mirror,
    /// The top-level Compose files in the mirror, in the order in which they are merged.
    main_files: Vec<String>,
    /// The scope of the top-level files.
    scope: Scope,
    inputs: Inputs,
    /// The directories and files that the project may refer to.
    pub(super) roots: BTreeSet<PathBuf>,
}

impl<'a, C: Compose> Resolver<'a, C> {
    /// Reads the project's files, and those that they include.
    pub(super) async fn new(compose: &'a C, args: &'a DeployArgs, shell: &'a Shell) -> Result<Self> {
        let mut resolver = Self::select(compose, args, shell).await?;
        resolver.read_project().await?;
        Ok(resolver)
    }

    fn empty(compose: &'a C, args: &'a DeployArgs, shell: &'a Shell, directory: PathBuf) -> Self {
        Self {
            compose,
            args,
            shell,
            mirror: Mirror::new(directory.clone()),
            main_files: Vec::new(),
            scope: Scope::default(),
            inputs: Inputs::default(),
            roots: [directory].into(),
        }
    }

    /// Returns the project with the services of the enabled profiles, and the variables that have no value.
    pub(super) async fn resolve(&self) -> Result<(Value, BTreeSet<String>)> {
        let resolved = self.run(self.config(&self.scope, &self.main_files, &["config"])).await?;
        Ok((document::parse(&resolved.output)?, resolved.unset_variables))
    }

    /// Returns the project with the services of all profiles, or null if it has no profiles. Their
    /// environments may be incomplete.
    pub(super) async fn resolve_all_profiles(&self) -> Result<Value> {
        if self.inputs.is_complete() && !self.inputs.texts().any(|text| text.contains("profiles")) {
            return Ok(Value::Null);
        }

        // Profiles may exclude each other, for example by using the same container name.
        let command = ["--profile=*", "config", "--no-consistency"];
        if let Ok(resolved) = self.run(self.config(&self.scope, &self.main_files, &command)).await {
            return document::parse(&resolved.output);
        }

        // The files of a service may be missing or invalid as long as its profile is not enabled.
        let reset = |name| format!("  {}: {{env_file: !reset [], label_file: !reset []}}\n", json!(name));
        let resets: Vec<String> = self.inputs.services.iter().map(reset).collect();
        let path = format!("{MIRROR}/without-files.yaml");
        let mut files = self.main_files.clone();
        files.push(path.clone());

        let mut config = self.config(&self.scope, &files, &command);
        config.files.insert(path, format!("services:\n{}", resets.concat()));
        document::parse(&self.run(config).await?.output)
    }

    /// Merges an override file into a resolved project.
    pub(super) async fn merge(&self, escaped: &Value, override_file: String) -> Result<Value> {
        let files = [("project.json", escaped.to_string()), ("override.yaml", override_file)];
        let config = Config {
            files: files.into_iter().map(|(name, text)| (format!("{MIRROR}/{name}"), text)).collect(),
            directory: MIRROR.to_owned(),
            arguments: ["--file=project.json", "--file=override.yaml", "config"].map(str::to_owned).into(),
            hidden_variables: Config::variables_without_value(escaped),
            ..Config::default()
        };
        document::parse(&self.run(config).await?.output)
    }

    /// Returns the values of the variables from which secrets and configs take their contents.
    pub(super) async fn contents(&self, names: &BTreeSet<String>) -> Result<BTreeMap<String, String>> {
        let mut values = self.look_up(&self.scope, names).await?;

        let missing = names.iter().filter(|name| !values.contains_key(*name)).cloned().collect();
        for scope in &self.inputs.included_scopes {
            for (name, value) in self.look_up(scope, &missing).await? {
                ensure!(
                    values.get(&name).is_none_or(|other| *other == value),
                    "a secret or config needs {}, which differs between included projects: rename one",
                    output::name(&name)
                );
                values.insert(name, value);
            }
        }

        for name in names {
            let shown = output::name(name);
            ensure!(values.contains_key(name), "{shown} is not set, and a secret or config needs it");
            ensure!(
                !values[name].contains(char::REPLACEMENT_CHARACTER),
                "{shown} is not UTF-8, so a secret or config would change: put its contents in a file"
            );
        }
        Ok(values)
    }

    /// Returns a scope in which `env_files` supply the variables that `outer` lacks.
    async fn nest(&self, outer: &Scope, env_files: Vec<String>) -> Result<Scope> {
        if env_files.iter().all(|path| outer.env_files.contains(path)) {
            return Ok(outer.clone());
        }

        let texts = env_files.iter().chain(&outer.env_files).filter_map(|path| self.inputs.text(path));
        let mut names: BTreeSet<String> = texts.flat_map(references::words).map(str::to_owned).collect();
        names.retain(|name| shell::is_used(name, &self.inputs));
        // The project has a name only once its files are selected.
        if self.main_files.is_empty() {
            names.remove(PROJECT_NAME);
        }

        let inherited = self.look_up(outer, &names).await?;
        Ok(Scope { inherited, env_files: [env_files, outer.env_files.clone()].concat() })
    }

    /// Returns the values of those of these variables that are set.
    async fn look_up(&self, scope: &Scope, names: &BTreeSet<String>) -> Result<BTreeMap<String, String>> {
        let queries = names.iter().flat_map(|name| [format!("${{{name}+set}}"), format!("${{{name}}}")]);
        let answers = self.interpolate(scope, queries.collect()).await?;

        let set = names.iter().zip(answers.as_chunks().0).filter(|(_, [state, _])| state == "set");
        Ok(set.map(|(name, [_, value])| (name.clone(), value.clone())).collect())
    }

    /// Lets Compose replace the variables in these texts.
    async fn interpolate(&self, scope: &Scope, texts: Vec<String>) -> Result<Vec<String>> {
        if !texts.iter().any(|text| text.contains('$')) {
            return Ok(texts);
        }

        let answer = document::parse(&self.run(self.query(scope, &texts)).await?.output)?;
        let values: Vec<String> =
            items(&answer[VALUES]).filter_map(Value::as_str).map(str::to_owned).collect();
        ensure!(values.len() == texts.len(), "the output of `compose config` is incomplete");
        Ok(values)
    }

    /// Returns a request for a project that consists of these texts.
    fn query(&self, scope: &Scope, texts: &[String]) -> Config {
        let mut query = json!({"services": {"query": {"image": "query"}}, VALUES: texts});
        if self.main_files.is_empty() {
            query["name"] = "query".into();
        } else if let Some(name) = &self.inputs.project_name {
            query["name"] = name.as_str().into();
        }

        let path = format!("{}/.weft-query.json", self.mirror.mirrored.display());
        let mut config = self.config(scope, std::slice::from_ref(&path), &["config"]);
        config.files.insert(path, query.to_string());
        config
    }

    fn config(&self, scope: &Scope, compose_files: &[String], command: &[&str]) -> Config {
        let directory = self.mirror.mirrored.to_string_lossy().into_owned();
        let mut config = Config { directory, ..Config::default() };
        self.inputs.add_to(&mut config);
        self.shell.add_to(&mut config, scope, &self.inputs);

        let arguments = &mut config.arguments;
        arguments.extend(compose_files.iter().map(|path| format!("--file={path}")));
        arguments.extend(self.args.project_name.iter().map(|name| format!("--project-name={name}")));
        arguments.extend(self.args.profile.iter().map(|name| format!("--profile={name}")));
        arguments.extend(command.iter().map(ToString::to_string));
        config
    }

    async fn run(&self, config: Config) -> Result<Resolved> {
        self.compose.run(config).await.map_err(|error| {
            let mut message = with_causes(&error);
            if let Some(cause) = self.inputs.cause_of(&message) {
                return anyhow!("{cause}");
            }

            let mirrored = self.mirror.mirrored.ancestors().take_while(|path| path.starts_with(MIRROR));
            for (mirrored, local) in mirrored.zip(self.mirror.local.ancestors()) {
                message = message.replace(&*mirrored.to_string_lossy(), &local.to_string_lossy());
            }
            anyhow!("{message}")
        })
    }
}
