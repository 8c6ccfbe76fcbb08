//! A project's directory on a host, which only root can enter.
//!
//! | Path | Contents |
//! |---|---|
//! | `history.json` | The current and the previous release |
//! | `drains.json` | The containers that the agent has drained |
//! | `suspended.json`, `staging.json` | The stopped containers and the new data, during a backup, restore or move |
//! | `replaced.json` | The old copies that the last restore has kept |
//! | `revisions/SERVICE@REVISION/` | A definition: `compose.json`, and the variables for its secrets |
//! | `files/HASH/content` | A copy of one of the operator's files or directories |
//! | `builds/` | The inputs of the builds of the running command |
//! | `dumps/HASH/` | A restored dump that its service has yet to read |
//! | `backups/` | The archives from before deployments, until they are uploaded |
//! | `blocks/` | The encrypted blocks of the last uploads |
//! | `images.json` | The images and the build cache that deployments have added to Docker |
//! | `received.json` | The state in which files that containers can write to were received |
//! | `data/` | The writable directories, which are never deleted |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Component, Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_protocol::projects::{
    ARCHIVE_ENTRY, BUILDS, Definition, FILES, ROOT, project_dir,
    release::{History, Revision, require_known_format},
};
use nix::fcntl::Flock;
use overlay_api::containers::Name;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use time::OffsetDateTime;
use weft_common::file::{Writers, replace};

use crate::host::try_lock;

const HISTORY: &str = "history.json";
const REVISIONS: &str = "revisions";
const COMPOSE_FILE: &str = "compose.json";
const VARIABLES: &str = "variables.json";
/// How long to wait for the agent of an interrupted command, which finishes its request and ends its drains.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Directory {
    project: Name,
    path: PathBuf,
    _lock: Flock<File>,
}

/// A definition as Compose reads it.
pub(super) struct SavedDefinition {
    pub(super) file: PathBuf,
    pub(super) variables: BTreeMap<String, String>,
}

impl SavedDefinition {
    pub(super) fn load(project_dir: &Path, service: &str, revision: &Revision) -> Result<Self> {
        let directory = revision_dir(project_dir, service, revision)?;
        let variables = read(&directory.join(VARIABLES))
            .with_context(|| format!("this host does not have that release of {service}"))?;
        Ok(Self { file: directory.join(COMPOSE_FILE), variables })
    }
}

fn revision_dir(project_dir: &Path, service: &str, revision: &Revision) -> Result<PathBuf> {
    let name = format!("{service}@{revision}");
    ensure!(!name.contains('/'), "{name} is not a valid revision");
    Ok(project_dir.join(REVISIONS).join(name))
}

pub(super) fn create_private(path: &Path) -> Result<()> {
    if path.starts_with(ROOT) {
        fs::create_dir_all(ROOT).context(ROOT)?;
        // The operator may have created the directory in order to restore data into it.
        fs::set_permissions(ROOT, Permissions::from_mode(0o700)).context(ROOT)?;
    }
    fs::create_dir_all(path).with_context(|| path.display().to_string())
}

/// Creates an anonymous file on a disk. `/tmp` may be in memory.
pub(super) fn transfer_file() -> Result<File> {
    create_private(Path::new(ROOT))?;
    tempfile::tempfile_in(ROOT).context(ROOT)
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// See [`Directory::read`].
fn read_record<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    if !path.exists() {
        return Ok(T::default());
    }
    read(path).with_context(|| format!("{} is unreadable: restore it, or delete it", path.display()))
}

/// Reads the history in a project's directory. That needs no lock, because the file is replaced as a whole.
pub(super) fn read_history(project_dir: &Path) -> Result<History> {
    #[derive(Default, serde::Deserialize)]
    #[serde(default)]
    struct Header {
        format: u32,
    }

    // A later format may not parse, and must not be mistaken for a damaged file.
    let path = project_dir.join(HISTORY);
    require_known_format(read_record::<Header>(&path)?.format)?;
    read_record(&path)
}

fn write(path: &Path, value: &impl Serialize) -> Result<()> {
    create_private(path.parent().context("the path has no directory")?)?;
    let written = replace(path, &serde_json::to_vec(value)?, Writers::One, 0o600, File::sync_all);
    written.map(drop).with_context(|| path.display().to_string())
}

pub(super) fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

impl Directory {
    /// Takes the project's lock. The kernel releases it when the agent ends, so it cannot be left behind.
    pub(super) async fn lock(project: Name, holder: &str) -> Result<Self> {
        let path = format!("/run/weft-project-{project}.lock");
        let Some(mut lock) = try_lock(Path::new(&path), LOCK_TIMEOUT).await.context(path.clone())? else {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let (process, holder) = text.split_once(' ').unwrap_or((&text, ""));
            let holder = if holder.is_empty() { "an unknown operator" } else { holder };
            let since = OffsetDateTime::from(fs::metadata(&path)?.modified()?);
            return Err(anyhow!(
                "another command is changing {project}: that of {holder}, since {} {:02}:{:02} UTC. Wait for \
                 it, or end the process {process} on this host if its machine has gone offline",
                since.date(),
                since.hour(),
                since.minute()
            ));
        };

        // The contents only serve the message above, so a full `/run` is no reason to fail.
        let _ = lock.set_len(0).and_then(|()| write!(lock, "{} {holder}", std::process::id()));
        Ok(Self { path: project_dir(&project).into(), project, _lock: lock })
    }

    /// Returns the project `shop` in a test's directory.
    #[cfg(test)]
    #[allow(clippy::unwrap_used, reason = "tests")]
    pub(super) fn at(path: PathBuf) -> Self {
        let lock = Flock::lock(tempfile::tempfile().unwrap(), nix::fcntl::FlockArg::LockExclusive).unwrap();
        Self { project: "shop".parse().unwrap(), path, _lock: lock }
    }

    pub(super) fn project(&self) -> &Name {
        &self.project
    }

    /// Reads one of the project's records. A missing file is empty, but a damaged one is an error: with an
    /// empty history, the next deployment would delete the release that a rollback needs.
    pub(super) fn read<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T> {
        read_record(&self.path.join(name))
    }

    pub(super) fn write(&self, name: &str, value: &impl Serialize) -> Result<()> {
        write(&self.path.join(name), value)
    }

    pub(super) fn delete(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        if !path.exists() {
            return Ok(());
        }
        fs::remove_file(&path)
            .and_then(|()| File::open(&self.path)?.sync_all())
            .with_context(|| path.display().to_string())
    }

    pub(super) fn history(&self) -> Result<History> {
        read_history(&self.path)
    }

    pub(super) fn save_history(&self, history: &History) -> Result<()> {
        // This agent has dropped the fields that it does not know.
        require_known_format(history.format)?;
        self.write(HISTORY, history)
    }

    fn revision_dir(&self, service: &str, revision: &Revision) -> Result<PathBuf> {
        revision_dir(&self.path, service, revision)
    }

    pub(super) fn revisions(&self) -> BTreeSet<(String, Revision)> {
        let complete = entries(&self.path.join(REVISIONS)).filter(|path| path.join(COMPOSE_FILE).exists());
        let parse = |path: PathBuf| {
            let (service, revision) = path.file_name()?.to_str()?.split_once('@')?;
            Some((service.to_owned(), revision.to_owned().into()))
        };
        complete.filter_map(parse).collect()
    }

    pub(super) fn save_definition(
        &self,
        service: &str,
        revision: &Revision,
        definition: &Definition,
    ) -> Result<SavedDefinition> {
        let directory = self.revision_dir(service, revision)?;
        write(&directory.join(VARIABLES), &definition.variables)?;
        write(&directory.join(COMPOSE_FILE), &definition.document)?;
        self.definition(service, revision)
    }

    pub(super) fn definition(&self, service: &str, revision: &Revision) -> Result<SavedDefinition> {
        SavedDefinition::load(&self.path, service, revision)
    }

    /// Returns the settings of a service in one of its revisions, or null if that revision is not saved.
    pub(super) fn settings(&self, service: &str, revision: &Revision) -> Value {
        let document = self.definition(service, revision).ok().and_then(|saved| read::<Value>(&saved.file));
        document.map_or_default(|document| document["services"][service].clone())
    }

    /// Saves a definition that is needed only until [`Self::end_builds`].
    pub(super) fn save_temporary(&self, definition: Definition) -> Result<SavedDefinition> {
        let file = self.path.join(BUILDS).join(COMPOSE_FILE);
        write(&file, &definition.document)?;
        Ok(SavedDefinition { file, variables: definition.variables })
    }

    /// Deletes the inputs of builds. A build context may contain the secrets of services on other hosts.
    pub(super) fn end_builds(&self) -> Result<()> {
        let path = self.path.join(BUILDS);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| path.display().to_string()),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn require_inside(&self, path: &Path) -> Result<()> {
        let is_inside =
            path.starts_with(&self.path) && path.components().all(|part| part != Component::ParentDir);
        ensure!(is_inside, "{} is outside the project's directory", path.display());
        Ok(())
    }

    /// Creates the parent directory of a path in the project's directory, and returns it.
    pub(super) fn create_parent<'a>(&self, path: &'a Path) -> Result<&'a Path> {
        self.require_inside(path)?;
        let parent = path.parent().context("the path has no directory")?;
        create_private(parent)?;
        Ok(parent)
    }

    pub(super) fn copies(&self) -> impl Iterator<Item = PathBuf> + use<> {
        entries(&self.path.join(FILES)).map(|directory| directory.join(ARCHIVE_ENTRY))
    }

    /// Deletes all revisions except `keep`. Returns the text of the remaining definitions.
    pub(super) fn clean_revisions(&self, keep: &BTreeSet<(String, Revision)>) -> Result<String> {
        let kept: Vec<PathBuf> = keep
            .iter()
            .map(|(service, revision)| self.revision_dir(service, revision))
            .collect::<Result<_>>()?;
        let mut definitions = String::new();
        for directory in entries(&self.path.join(REVISIONS)) {
            if kept.contains(&directory) {
                definitions += &fs::read_to_string(directory.join(COMPOSE_FILE))?;
            } else {
                fs::remove_dir_all(&directory)?;
            }
        }
        Ok(definitions)
    }
}
