//! Selects the top-level files in the same order as Compose: first the environment files, then the Compose
//! files, which those may name, and last the `.env` beside the first Compose file.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use cli_compose::{Files, literal_variable};
use cli_protocol::projects::paths::normalize;

use super::{Compose, Resolver, Shell};
use crate::args::DeployArgs;

/// The value of one of Compose's own variables.
enum Setting {
    /// The operator has written the value out.
    Literal(String),
    /// A host has computed the value.
    Interpolated(String),
}

impl Setting {
    fn value(&self) -> &str {
        let (Self::Literal(value) | Self::Interpolated(value)) = self;
        value
    }
}

impl<'a, C: Compose> Resolver<'a, C> {
    /// Returns a resolver that has read only the top-level files.
    pub(super) async fn select(compose: &'a C, args: &'a DeployArgs, shell: &'a Shell) -> Result<Self> {
        let working = shell.working_directory(args);
        ensure!(working.is_dir(), "{} is not a directory: to name a file, use --file", working.display());

        let chosen = chosen_env_files(args, shell)?;
        let mut env_files = chosen.clone().unwrap_or_default();
        let mut selector = Self::empty(compose, args, shell, working.clone());
        let files = if args.file.is_empty() {
            if chosen.is_none() {
                env_files = default_env_file(&working);
            }
            selector.scope.env_files = selector.read_selected(&env_files)?;
            selector.discover().await?
        } else {
            let locate =
                |path: &PathBuf| if path == Path::new("-") { path.clone() } else { working.join(path) };
            Files::given(&args.file.iter().map(locate).collect::<Vec<_>>())?
        };
        ensure!(files.are_on_disk(), "a project cannot be deployed from a pipe: name its files");

        let main_files: Vec<PathBuf> = files.inputs().map(|file| normalize(&file.path)).collect();
        let directory = main_files.first().and_then(|first| first.parent());
        let directory = directory.context("the project has no services")?;

        let mut resolver = Self::empty(compose, args, shell, directory.to_owned());
        resolver.keep_files_of(selector);
        resolver.scope.env_files = resolver.read_selected(&env_files)?;
        if chosen.is_none() {
            let beside_first = resolver.read_selected(&default_env_file(directory))?;
            if env_files.is_empty() {
                resolver.scope.env_files = beside_first;
            } else {
                resolver.scope = resolver.nest(&resolver.scope, beside_first).await?;
            }
        }
        resolver.main_files = resolver.read_selected(&main_files)?;
        Ok(resolver)
    }

    /// Returns the files that Compose reads without `--file`.
    async fn discover(&self) -> Result<Files> {
        let working = &self.mirror.local;
        let list = self.setting("COMPOSE_FILE").await?;
        if list.value().is_empty() {
            // A directory that the operator has named must have the project itself.
            let levels = if self.args.directory.is_some() { 1 } else { usize::MAX };
            let nearest = working.ancestors().take(levels).find(|directory| Files::has_default(directory));
            return Files::with_default_names(nearest.unwrap_or(working));
        }

        let separator = self.setting("COMPOSE_PATH_SEPARATOR").await?;
        let is_literal = matches!((&list, &separator), (Setting::Literal(_), Setting::Literal(_)));
        let separator = if separator.value().is_empty() { ":" } else { separator.value() };

        let mut paths = Vec::new();
        for entry in list.value().split(separator) {
            let path = self.mirror.to_local(entry).unwrap_or_else(|| normalize(&working.join(entry)));
            ensure!(
                is_literal || path.starts_with(working),
                "COMPOSE_FILE contains a variable, and leads out of {}: write its value out, or use --file",
                working.display()
            );
            paths.push(path);
        }
        Files::given(&paths).context("a file in COMPOSE_FILE cannot be read")
    }

    /// Returns one of Compose's own variables, which is empty if it is not set.
    async fn setting(&self, name: &str) -> Result<Setting> {
        if let Some(value) = self.shell.setting(name) {
            return Ok(Setting::Literal(value.to_owned()));
        }

        let texts = self.scope.env_files.iter().rev().filter_map(|path| self.inputs.text(path));
        let mut mentions = texts.filter(|text| text.contains(name));
        match mentions.find_map(|text| literal_variable(text, name).transpose()) {
            None => Ok(Setting::Literal(String::new())),
            Some(Ok(value)) => Ok(Setting::Literal(value)),
            Some(Err(_)) => {
                let values = self.interpolate(&self.scope, vec![format!("${{{name}}}")]).await?;
                Ok(Setting::Interpolated(values.concat()))
            }
        }
    }
}

/// Returns the environment files that replace `.env`, or `None` if that file applies.
fn chosen_env_files(args: &DeployArgs, shell: &Shell) -> Result<Option<Vec<PathBuf>>> {
    let (origin, paths): (_, Vec<PathBuf>) = if !args.env_file.is_empty() {
        ("--env-file", args.env_file.iter().map(|path| shell.expand(&shell.directory, path)).collect())
    } else if let Some(list) = shell.setting("COMPOSE_ENV_FILES") {
        let working = shell.working_directory(args);
        let entries = list.split(',').filter(|entry| !entry.is_empty());
        ("COMPOSE_ENV_FILES:", entries.map(|entry| shell.expand(&working, Path::new(entry))).collect())
    } else {
        return match shell.setting("COMPOSE_DISABLE_ENV_FILE").map(str::to_lowercase).as_deref() {
            None | Some("0" | "f" | "false") => Ok(None),
            Some("1" | "t" | "true") => Ok(Some(Vec::new())),
            Some(_) => bail!("COMPOSE_DISABLE_ENV_FILE must be true or false"),
        };
    };

    for path in &paths {
        ensure!(path.exists() && !path.is_dir(), "{origin} {} is not a file", path.display());
    }
    Ok(Some(paths))
}

/// Returns a directory's `.env`, if it has one. Some password managers provide it as a named pipe.
fn default_env_file(directory: &Path) -> Vec<PathBuf> {
    let path = directory.join(".env");
    if path.exists() && !path.is_dir() { vec![path] } else { Vec::new() }
}
