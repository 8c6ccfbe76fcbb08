//! Reads the files that Compose needs, by following `include`, `extends`, `env_file` and `label_file`.
//!
//! Compose silently skips an optional file that the host lacks. A file that cannot be read or parsed here
//! must therefore never look as if it did not exist.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{json::fields, output::with_causes};
use cli_compose::parse_documents;
use cli_protocol::projects::{Config, paths::normalize};
use serde_json::Value;

use super::{Compose, Resolver, Scope};
use crate::project::{references, references::Include};

/// The maximum size of a file that Compose reads, in bytes.
const MAX_FILE: u64 = 4 << 20;
/// The maximum number of Compose files in a project.
const MAX_COMPOSE_FILES: usize = 1000;

/// The files of a project. Their paths are those in the mirror.
#[derive(Default)]
pub(super) struct Inputs {
    /// The bytes and the decoded text of each file.
    files: BTreeMap<String, (Vec<u8>, String)>,
    directories: BTreeSet<String>,
    /// The errors of the files that cannot be read. They count only if Compose needs the file.
    unreadable: BTreeMap<String, String>,
    /// The files that Compose reads from the host's own file system.
    pub(super) host_files: BTreeSet<String>,
    /// The files that the project refers to whichever profiles are enabled.
    pub(super) unconditional: BTreeSet<String>,
    /// Whether Compose downloads a part of the project.
    pub(super) has_remote_files: bool,
    /// The project's `name`, as it is written.
    pub(super) project_name: Option<String>,
    pub(super) services: BTreeSet<String>,
    pub(super) included_scopes: BTreeSet<Scope>,
}

impl Inputs {
    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.files.get(path).map(|(_, text)| text.as_str())
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.files.values().map(|(_, text)| text.as_str())
    }

    pub(super) fn are_utf8(&self) -> bool {
        self.files.values().all(|(bytes, _)| str::from_utf8(bytes).is_ok())
    }

    /// Returns whether all of the project's files are on this machine.
    pub(super) fn is_complete(&self) -> bool {
        self.host_files.is_empty() && !self.has_remote_files
    }

    pub(super) fn add_to(&self, config: &mut Config) {
        for (path, (bytes, _)) in &self.files {
            if let Ok(text) = str::from_utf8(bytes) {
                config.files.insert(path.clone(), text.to_owned());
            } else {
                config.binary_files.insert(path.clone(), bytes.clone());
            }
        }

        // A directory in place of a file makes Compose fail if it reads that file.
        config.directories = self.directories.iter().chain(self.unreadable.keys()).cloned().collect();
    }

    /// Returns why a file cannot be read, if an error of Compose is about such a file.
    pub(super) fn cause_of(&self, message: &str) -> Option<&String> {
        self.unreadable.iter().rev().find(|(path, _)| message.contains(*path)).map(|(_, cause)| cause)
    }
}

/// A Compose file, and the context in which Compose reads it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Visit {
    path: String,
    /// The directory that the file's paths are relative to.
    base: PathBuf,
    scope: Scope,
    /// Whether the file only has templates for `extends`.
    is_extended: bool,
}

impl<C: Compose> Resolver<'_, C> {
    /// Reads files that the operator has selected, and returns their paths in the mirror.
    pub(super) fn read_selected(&mut self, paths: &[PathBuf]) -> Result<Vec<String>> {
        let mut mirrored = Vec::new();
        for local in paths {
            let path = self.mirror.to_mirror(local);
            self.store(&path, local)?;
            self.allow_parent_paths(&path, &self.mirror.mirrored.clone());
            mirrored.push(path);
        }
        Ok(mirrored)
    }

    /// Takes over the files that another resolver has read, because a pipe can be read only once.
    pub(super) fn keep_files_of(&mut self, other: Self) {
        for (path, contents) in other.inputs.files {
            if let Some(local) = other.mirror.to_local(&path) {
                self.inputs.files.insert(self.mirror.to_mirror(&local), contents);
            }
        }
    }

    /// Reads everything that the top-level files refer to.
    pub(super) async fn read_project(&mut self) -> Result<()> {
        let mut pending = Vec::new();
        for path in self.main_files.clone() {
            for document in self.parse(&path).await? {
                if let Some(name) = document["name"].as_str().filter(|name| !name.is_empty()) {
                    self.inputs.project_name = Some(name.to_owned());
                }
            }
            let (base, scope) = (self.mirror.mirrored.clone(), self.scope.clone());
            pending.push(Visit { path, base, scope, is_extended: false });
        }

        let mut visited = BTreeSet::new();
        while let Some(visit) = pending.pop() {
            if visited.contains(&visit) {
                continue;
            }
            ensure!(visited.len() < MAX_COMPOSE_FILES, "the project has too many Compose files");

            self.read(&visit.path, &visit.base);
            self.inputs.unconditional.insert(visit.path.clone());
            for document in self.parse(&visit.path).await? {
                pending.extend(self.follow(&visit, &document).await?);
            }
            visited.insert(visit);
        }
        Ok(())
    }

    /// Parses a Compose file. A missing one has no documents, and Compose reports it.
    async fn parse(&self, path: &str) -> Result<Vec<Value>> {
        let error = match parse_documents(self.inputs.text(path).unwrap_or_default()) {
            Ok(documents) => return Ok(documents),
            Err(error) => error,
        };
        let local = self.mirror.to_local(path).unwrap_or_default();

        // The operator knows the wording of Compose's syntax errors. Its other errors may come from the files
        // that are now missing.
        let verdict = self.run(self.config(&self.scope, &[path.to_owned()], &["config", "--quiet"])).await;
        if let Err(rejection) = verdict
            && [" yaml: ", "go-yaml"].iter().any(|sign| rejection.to_string().contains(sign))
        {
            return Err(rejection.context(local.display().to_string()));
        }
        bail!("cannot parse {}: {error}", local.display())
    }

    /// Reads the plain files that a document refers to, and returns the Compose files.
    async fn follow(&mut self, visit: &Visit, document: &Value) -> Result<Vec<Visit>> {
        let (always, sometimes): (Vec<_>, Vec<_>) = fields(&document["services"])
            .map(|(_, service)| service)
            .partition(|service| !visit.is_extended && service["profiles"].is_null());
        for path in self.locate(visit, references::plain_files(&always)).await? {
            self.read(&path, &visit.base);
            self.inputs.unconditional.insert(path);
        }
        for path in self.locate(visit, references::plain_files(&sometimes)).await? {
            self.read(&path, &visit.base);
        }

        let mut next = Vec::new();
        for path in self.locate(visit, references::extended_files(document)).await? {
            let base = self.allow_directory_of(&path)?;
            next.push(Visit { path, base, scope: visit.scope.clone(), is_extended: true });
        }

        if !visit.is_extended {
            self.inputs.services.extend(fields(&document["services"]).map(|(name, _)| name.clone()));
            for include in references::includes(document) {
                next.extend(self.include(visit, include).await?);
            }
        }
        Ok(next)
    }

    async fn include(&mut self, visit: &Visit, include: Include) -> Result<Vec<Visit>> {
        let paths = self.locate(visit, include.paths).await?;
        let mut base = visit.base.clone();
        // The first file decides the directory of all.
        for path in paths.iter().rev() {
            base = self.allow_directory_of(path)?;
        }
        if let Some(directory) = self.locate(visit, include.project_directory).await?.pop() {
            // Compose takes the parent of a project directory that does not exist.
            if self.mirror.to_local_within(&directory, &self.roots)?.is_some_and(|local| local.is_dir()) {
                self.inputs.directories.insert(directory.clone());
            }
            base = directory.into();
        }

        let mut env_files = Vec::new();
        if include.env_files.is_empty() {
            let path = format!("{}/.env", base.display());
            let local = self.mirror.to_local_within(&path, &self.roots).unwrap_or_default();
            if let Some(local) = local.filter(|local| local.exists() && !local.is_dir()) {
                self.store(&path, &local)?;
                env_files.push(path);
            }
        } else {
            env_files = self.locate(visit, include.env_files).await?;
        }
        for path in &env_files {
            self.read(path, &base);
            self.inputs.unconditional.insert(path.clone());
        }

        let scope = self.nest(&visit.scope, env_files).await?;
        self.inputs.included_scopes.insert(scope.clone());
        let to_visit = |path| Visit { path, base: base.clone(), scope: scope.clone(), is_extended: false };
        Ok(paths.into_iter().map(to_visit).collect())
    }

    /// Returns the paths at which Compose looks for these files, except for those that it downloads.
    async fn locate(&mut self, visit: &Visit, written: Vec<String>) -> Result<Vec<String>> {
        let interpolated = self.interpolate(&visit.scope, written.clone()).await?;

        let mut paths = Vec::new();
        for (written, path) in written.into_iter().zip(interpolated) {
            if references::is_remote(&path) {
                self.inputs.has_remote_files = true;
            } else if path.starts_with('~') {
                paths.push(path);
            } else if !path.is_empty() && path != "/dev/null" {
                let located = normalize(&visit.base.join(&path)).to_string_lossy().into_owned();
                // A host has had no say in a path that is written out.
                if path == written {
                    self.roots.extend(self.mirror.to_local(&located));
                }
                paths.push(located);
            }
        }
        Ok(paths)
    }

    /// Lets the project refer to the directory of one of its Compose files, and returns that directory.
    fn allow_directory_of(&mut self, path: &str) -> Result<PathBuf> {
        let directory = Path::new(path).parent().unwrap_or(Path::new(path)).to_owned();
        if let Some(local) = self.mirror.to_local_within(path, &self.roots)? {
            // The parent of an allowed directory is not allowed.
            ensure!(!local.is_dir(), "{} is a directory, and not a Compose file", local.display());
            if local.exists() {
                self.roots.extend(local.parent().map(Path::to_owned));
            }
        }
        Ok(directory)
    }

    /// Lets the project refer to the paths outside its directory that a file spells out.
    fn allow_parent_paths(&mut self, path: &str, base: &Path) {
        let parents = references::parent_paths(self.inputs.text(path).unwrap_or_default());
        self.roots
            .extend(parents.filter_map(|parent| self.mirror.to_local(&base.join(parent).to_string_lossy())));
    }

    /// Reads a file that the project refers to. Compose decides whether the project works without it.
    fn read(&mut self, path: &str, base: &Path) {
        match self.try_read(path) {
            Ok(()) => {
                self.inputs.unreadable.remove(path);
                self.allow_parent_paths(path, base);
            }
            Err(error) => drop(self.inputs.unreadable.insert(path.to_owned(), with_causes(&error))),
        }
    }

    fn try_read(&mut self, path: &str) -> Result<()> {
        if self.inputs.files.contains_key(path) {
            return Ok(());
        }
        let Some(local) = self.mirror.to_local_within(path, &self.roots)? else {
            self.inputs.host_files.insert(path.to_owned());
            return Ok(());
        };

        if matches!(local.try_exists(), Ok(false)) {
            return Ok(());
        }
        self.store(path, &local)
    }

    fn store(&mut self, path: &str, local: &Path) -> Result<()> {
        if self.inputs.files.contains_key(path) {
            return Ok(());
        }

        let mut bytes = Vec::new();
        let size = File::open(local).and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes));
        let size = size.with_context(|| format!("cannot read {}", local.display()))?;
        ensure!(size as u64 <= MAX_FILE, "{} is larger than {} MiB", local.display(), MAX_FILE >> 20);

        // Compose cannot read an environment file in UTF-16. It gets malformed bytes unchanged, and the text
        // only shows which files and variables it needs.
        let bytes = weft_common::text::utf8(&bytes);
        let text = weft_common::text::decode_lossy(&bytes).into_owned();
        self.inputs.files.insert(path.to_owned(), (bytes, text));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Shell, *};

    #[test]
    fn only_variables_that_the_files_name_leave_the_machine() {
        let text = "image: app:${TAG:-1}\nenvironment: [TOKEN, PATH=/bin, DOCKER_HOST, HOME, MAIL]";
        let files = [("compose.yaml".to_owned(), (Vec::new(), text.to_owned()))].into();
        let names = ["TAG", "TOKEN", "COMPOSE_PROFILES", "AWS_KEY", "PATH", "DOCKER_HOST", "HOME"];
        let variables = names.map(|name| (name.to_owned(), "secret".to_owned())).into();

        let mut config = Config::default();
        let shell = Shell { directory: PathBuf::new(), variables };
        shell.add_to(&mut config, &Scope::default(), &Inputs { files, ..Inputs::default() });

        assert_eq!(config.variables.keys().collect::<Vec<_>>(), ["COMPOSE_PROFILES", "TAG", "TOKEN"]);
        assert_eq!(config.files.values().collect::<Vec<_>>(), ["DOCKER_HOST=\"secret\"\n"]);
        assert!(config.hidden_variables.contains("MAIL"));
        assert!(!config.arguments.concat().contains("secret"));
    }
}
