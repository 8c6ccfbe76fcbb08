//! Finds and reads a project's files. Compose cannot do this for us, because it would include the override
//! file of an earlier run.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use anyhow::{Context as _, Result, ensure};
use weft_common::text;

use super::{HEADER, OUTPUT, dotenv};

/// The default file names, in Compose's order of precedence.
const MAIN_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
pub(super) const COMPOSE_FILE: &str = "COMPOSE_FILE";
/// The environment variables that make Compose ignore `.env`.
pub(super) const ENV_FILE_VARIABLES: [&str; 2] = ["COMPOSE_ENV_FILES", "COMPOSE_DISABLE_ENV_FILE"];

/// What has selected the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Arguments,
    Variable,
    DefaultNames,
}

pub struct File {
    pub path: PathBuf,
    pub text: String,
}

pub struct Files {
    /// The directory in which the user runs Compose.
    pub directory: PathBuf,
    pub(super) origin: Origin,
    pub(super) all: Vec<File>,
}

impl File {
    fn read(path: PathBuf) -> Result<Self> {
        let text = match &path {
            path if path == Path::new("-") => read_stdin().context("standard input")?,
            path if path.ends_with(OUTPUT) => read_optional(path)?,
            path => text::read(path).with_context(|| path.display().to_string())?,
        };
        Ok(Self { path, text })
    }

    /// An empty file is not an input, because the shell may have truncated it for our output.
    fn is_input(&self) -> bool {
        !self.text.trim().is_empty() && !self.text.starts_with(HEADER)
    }
}

impl Files {
    /// Reads these files.
    pub fn given(paths: &[PathBuf]) -> Result<Self> {
        let parent = paths[0].parent().filter(|parent| !parent.as_os_str().is_empty());
        Self::read(parent.unwrap_or(Path::new(".")), Origin::Arguments, paths.to_vec())
    }

    /// Returns the files that Compose reads when it runs in `directory` without `--file`.
    pub(super) fn discover(directory: &Path) -> Result<Self> {
        ensure!(directory.is_dir(), "{} is not a directory: to name a file, use --file", directory.display());
        for variable in ENV_FILE_VARIABLES {
            ensure!(
                environment(variable).is_none(),
                "{variable} is set, so the project's files are not known: name them with --file"
            );
        }
        // Compose accepts malformed bytes in this file.
        let env_file = text::decode_lossy(&read_optional_bytes(&directory.join(".env"))?).into_owned();
        if let Some(list) = setting(&env_file, COMPOSE_FILE)? {
            let paths = list.split(&separator(&env_file)?).map(|path| directory.join(path)).collect();
            return Self::read(directory, Origin::Variable, paths)
                .context("a file in COMPOSE_FILE cannot be read");
        }
        Self::with_default_names(directory)
    }

    /// Returns whether a directory has a Compose file with one of the default names.
    pub fn has_default(directory: &Path) -> bool {
        first_existing(directory, MAIN_FILES).is_some()
    }

    /// Reads the directory's Compose file and its override file.
    pub fn with_default_names(directory: &Path) -> Result<Self> {
        let main = first_existing(directory, MAIN_FILES).with_context(|| {
            format!(
                "there is no {}: specify the project's file with --file",
                directory.join(MAIN_FILES[0]).display()
            )
        })?;
        let paths = [main].into_iter().chain(first_existing(directory, OVERRIDE_FILES)).collect();
        Self::read(directory, Origin::DefaultNames, paths)
    }

    fn read(directory: &Path, origin: Origin, paths: Vec<PathBuf>) -> Result<Self> {
        let all = paths.into_iter().map(File::read).collect::<Result<_>>()?;
        Ok(Self { directory: directory.to_owned(), origin, all })
    }

    /// Returns the files that the user has written.
    pub fn inputs(&self) -> impl Iterator<Item = &File> {
        self.all.iter().filter(|file| file.is_input())
    }

    /// Returns whether Compose can read the files again, which it cannot do with a pipe.
    pub fn are_on_disk(&self) -> bool {
        let is_descriptor =
            |path: &Path| ["-", "/dev/stdin", "/dev/fd"].iter().any(|prefix| path.starts_with(prefix));
        self.inputs().all(|file| file.path.is_file() && !is_descriptor(&file.path))
    }

    /// Returns the user's override file, which Compose merges only by default.
    fn default_override(&self) -> Option<PathBuf> {
        let file = File::read(first_existing(&self.directory, OVERRIDE_FILES)?).ok()?;
        file.is_input().then_some(file.path)
    }

    /// Returns the user's override file if it is not among these files.
    pub(super) fn omitted_override(&self) -> Option<PathBuf> {
        let is_listed = |path: &PathBuf| {
            self.all.iter().any(|file| file.path.canonicalize().ok() == path.canonicalize().ok())
        };
        self.default_override().filter(|path| self.are_on_disk() && !is_listed(path))
    }

    /// Returns a note if the user's override file is omitted, or may be omitted by the user's next command.
    pub(super) fn override_note(&self, is_installed: bool) -> Option<String> {
        if let Some(path) = self.omitted_override() {
            return Some(format!(
                "{} was not read, and Compose ignores it too, unless --file or {COMPOSE_FILE} names it",
                path.display()
            ));
        }
        let path = self.default_override().filter(|_| !is_installed && self.origin != Origin::Variable)?;
        Some(format!("name {} too when you pass the files to Compose, or use --write", path.display()))
    }
}

fn first_existing(directory: &Path, names: [&str; 4]) -> Option<PathBuf> {
    names.into_iter().map(|name| directory.join(name)).find(|path| path.exists())
}

/// Reads a file, and treats a missing one as empty. A Python virtual environment is often a directory named
/// `.env`, which Compose ignores.
fn read_optional_bytes(path: &Path) -> Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {
            Ok(Vec::new())
        }
        read => read.with_context(|| path.display().to_string()),
    }
}

/// Reads an optional file that may be written back, and must therefore be decoded without loss.
pub(super) fn read_optional(path: &Path) -> Result<String> {
    text::decode(&read_optional_bytes(path)?).with_context(|| format!("cannot read {}", path.display()))
}

fn read_stdin() -> Result<String> {
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(text::decode(&bytes)?)
}

pub(super) fn environment(variable: &str) -> Option<String> {
    env::var(variable).ok().filter(|value| !["", "0", "false"].contains(&value.as_str()))
}

fn setting(env_file: &str, variable: &str) -> Result<Option<String>> {
    match environment(variable) {
        Some(value) => Ok(Some(value)),
        None => Ok(dotenv::get(env_file, variable)?.filter(|value| !value.is_empty())),
    }
}

/// Returns the separator of the paths in `COMPOSE_FILE`.
pub(super) fn separator(env_file: &str) -> Result<String> {
    Ok(setting(env_file, "COMPOSE_PATH_SEPARATOR")?.unwrap_or_else(|| ":".to_owned()))
}
