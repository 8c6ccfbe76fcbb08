//! Lets a host's Compose resolve the project, so that the operator needs no Compose. The host gets temporary copies
//! of the files that Compose reads for that, and of no others.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    path::{Path, PathBuf, absolute},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_common::{json::items, output::with_causes};
use cli_compose::{Files, parse_documents};
use serde_json::{Value, json};

use super::{
    document,
    paths::{Mirror, normalize},
    references::{self, Kind},
};
use crate::{
    args::DeployArgs,
    protocol::{Config, MIRROR, Resolved},
};

/// The maximum size of a file that Compose reads, in bytes.
const MAX_FILE: u64 = 4 << 20;
/// The extension field in which Compose interpolates values for us.
const VALUES: &str = "x-weft-values";

/// A way to run `docker compose`.
pub(crate) trait Compose {
    async fn run(&self, config: Config) -> Result<Resolved>;
}

pub(super) struct Resolver<'a, C> {
    compose: &'a C,
    args: &'a DeployArgs,
    pub(super) mirror: Mirror,
    /// The top-level Compose files, in the order in which they are merged.
    main_files: Vec<PathBuf>,
    env_files: Vec<PathBuf>,
    /// The contents of all files that Compose reads.
    texts: BTreeMap<PathBuf, String>,
    /// The directories and files that the project may refer to.
    pub(super) roots: BTreeSet<PathBuf>,
}

impl<'a, C: Compose> Resolver<'a, C> {
    /// Reads the project's files, and those that they include.
    pub(super) async fn new(compose: &'a C, args: &'a DeployArgs) -> Result<Self> {
        let files = if args.file.is_empty() {
            Files::discover(args.directory.as_deref().unwrap_or(Path::new(".")))?
        } else {
            Files::given(&args.file)?
        };
        ensure!(files.are_on_disk(), "a project cannot be deployed from a pipe: name its files");

        let local = |path: &Path| anyhow::Ok(normalize(&absolute(path)?));
        let main_files: Vec<PathBuf> = files.inputs().map(|file| local(&file.path)).collect::<Result<_>>()?;
        let directory = main_files.first().and_then(|first| first.parent());
        let directory = directory.context("the project has no services")?.to_owned();

        let mut env_files: Vec<PathBuf> =
            args.env_file.iter().map(|path| local(path)).collect::<Result<_>>()?;
        if let Some(missing) = env_files.iter().find(|path| !path.is_file()) {
            return Err(anyhow!("--env-file {} is not a file", missing.display()));
        }
        if env_files.is_empty() {
            env_files = vec![directory.join(".env"), local(&files.directory)?.join(".env")];
            env_files.dedup();
            env_files.retain(|path| path.is_file());
        }

        let mut resolver = Self {
            compose,
            args,
            mirror: Mirror::new(directory.clone()),
            main_files,
            env_files,
            texts: BTreeMap::new(),
            roots: [directory].into(),
        };
        resolver.read_all().await?;
        Ok(resolver)
    }

    async fn read_all(&mut self) -> Result<()> {
        for path in self.env_files.clone() {
            self.read(&path, &self.mirror.local.clone())?;
        }

        // The paths in an override file are relative to the first file, and those in an included file to itself.
        let mut pending: Vec<(PathBuf, PathBuf)> =
            self.main_files.iter().map(|path| (path.clone(), self.mirror.local.clone())).collect();
        while let Some((path, base)) = pending.pop() {
            let Some(text) = self.read(&path, &base)? else { continue };
            // Compose reports invalid YAML better than we can.
            let found: Vec<_> = parse_documents(&text).iter().flatten().flat_map(references::files).collect();

            for (kind, written) in found {
                let Some(path) = self.locate(&written, &base).await? else { continue };
                if kind == Kind::Plain {
                    self.read(&path, &base)?;
                    continue;
                }

                let directory = path.parent().unwrap_or(&path).to_owned();
                self.read(&directory.join(".env"), &directory)?;
                self.roots.insert(directory.clone());
                pending.push((path, directory));
            }
        }
        Ok(())
    }

    /// Reads a file. Returns `None` if it is missing, which Compose may accept, or if it has been read before.
    fn read(&mut self, path: &Path, base: &Path) -> Result<Option<String>> {
        if self.texts.contains_key(path) || !path.is_file() {
            return Ok(None);
        }

        let shown = || path.display().to_string();
        let size = fs::metadata(path).with_context(shown)?.len();
        ensure!(size <= MAX_FILE, "{} is larger than {} MiB", shown(), MAX_FILE >> 20);
        let text = match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(anyhow!("save it as UTF-8")),
            read => Ok(read?),
        };
        let text = text.with_context(|| format!("cannot read {}", shown()))?;

        self.roots.extend(references::parent_paths(&text).map(|parent| normalize(&base.join(parent))));
        self.texts.insert(path.to_owned(), text.clone());
        Ok(Some(text))
    }

    /// Returns the local file that a path in a Compose file means, or `None` for a path of the host.
    async fn locate(&self, written: &str, base: &Path) -> Result<Option<PathBuf>> {
        let mut path = written.to_owned();
        if written.contains('$') {
            path = self.interpolate(&[path]).await?.pop().unwrap_or_default();
        }
        if path.starts_with('~') {
            return Ok(None);
        }
        if !path.starts_with('/') {
            path = format!("{}/{path}", self.mirror.to_mirror(base));
        }
        self.mirror.to_local_within(&path, &self.roots)
    }

    /// Lets Compose replace the variables in these texts.
    pub(super) async fn interpolate(&self, texts: &[String]) -> Result<Vec<String>> {
        let query = json!({"services": {"query": {"image": "query"}}, VALUES: texts});
        let path = format!("{}/.weft-query.json", self.mirror.mirrored.display());
        let mut config = self.config(std::slice::from_ref(&path), &["config"]);
        config.files.insert(path, query.to_string());

        let answer = document::parse(&self.run(config).await?.output)?;
        Ok(items(&answer[VALUES]).map(|value| value.as_str().unwrap_or_default().to_owned()).collect())
    }

    /// Returns the resolved project with the services of the enabled profiles, and the variables that have no value.
    pub(super) async fn resolve(&self) -> Result<(Value, BTreeSet<String>)> {
        let resolved = self.run(self.config(&self.main_paths(), &["config"])).await?;
        Ok((document::parse(&resolved.output)?, resolved.unset_variables))
    }

    /// Returns the project with the services of all profiles, or null if it has no profiles.
    pub(super) async fn resolve_all_profiles(&self) -> Result<Value> {
        if !self.texts.values().any(|text| text.contains("profiles")) {
            return Ok(Value::Null);
        }
        let config = self.config(&self.main_paths(), &["--profile=*", "config"]);
        document::parse(&self.run(config).await?.output)
    }

    /// Merges an override file into a resolved project.
    pub(super) async fn merge(&self, escaped: &Value, override_file: String) -> Result<Value> {
        let files = [("project.json", escaped.to_string()), ("override.yaml", override_file)];
        let config = Config {
            files: files.into_iter().map(|(name, text)| (format!("{MIRROR}/{name}"), text)).collect(),
            directory: MIRROR.to_owned(),
            arguments: ["--file=project.json", "--file=override.yaml", "config"].map(str::to_owned).into(),
            variables: BTreeMap::new(),
        };
        document::parse(&self.run(config).await?.output)
    }

    fn main_paths(&self) -> Vec<String> {
        self.main_files.iter().map(|path| self.mirror.to_mirror(path)).collect()
    }

    fn config(&self, compose_files: &[String], command: &[&str]) -> Config {
        let mut arguments: Vec<String> = compose_files.iter().map(|path| format!("--file={path}")).collect();
        arguments
            .extend(self.env_files.iter().map(|path| format!("--env-file={}", self.mirror.to_mirror(path))));
        arguments.extend(self.args.project_name.iter().map(|name| format!("--project-name={name}")));
        arguments.extend(self.args.profile.iter().map(|name| format!("--profile={name}")));
        arguments.extend(command.iter().map(ToString::to_string));

        let words: BTreeSet<&str> = self.texts.values().flat_map(|text| references::words(text)).collect();
        let variables =
            env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));

        Config {
            files: self
                .texts
                .iter()
                .map(|(path, text)| (self.mirror.to_mirror(path), text.clone()))
                .collect(),
            directory: self.mirror.mirrored.to_string_lossy().into_owned(),
            arguments,
            variables: variables.filter(|(name, _)| references::is_passed_on(name, &words)).collect(),
        }
    }

    async fn run(&self, config: Config) -> Result<Resolved> {
        self.compose.run(config).await.map_err(|error| {
            let (mirrored, local) =
                (self.mirror.mirrored.to_string_lossy(), self.mirror.local.to_string_lossy());
            anyhow!("{}", with_causes(&error).replace(&*mirrored, &local))
        })
    }
}
