//! Keeps the files of trials. A trial needs no project's lock, so that it keeps no other command waiting. It
//! locks its own directory instead, and any agent deletes a directory that nobody has locked.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt as _, symlink},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::ROOT;
use nix::fcntl::{Flock, FlockArg};

use crate::{
    host::projects::{
        directory::{create_private, entries},
        volumes::reserved::STAGING_PREFIX,
    },
    runtime_api::docker::{Docker, filter},
};

/// The directory of all trials in [`ROOT`]. No project can have this name.
const TRIALS: &str = ".trials";
/// The symbolic link to a trial's directory on another disk.
const EXTENSION: &str = "extension";

/// A private directory. Once this is dropped, [`sweep`] deletes it, and the container of the same name.
pub(super) struct Scratch {
    pub(super) name: String,
    pub(super) path: PathBuf,
    _lock: Flock<File>,
}

fn lock(path: &Path, how: FlockArg) -> Result<Flock<File>> {
    Ok(Flock::lock(File::open(path)?, how).map_err(|(_, why)| why)?)
}

fn create_directory(path: &Path) -> Result<()> {
    DirBuilder::new().mode(0o700).create(path).with_context(|| path.display().to_string())
}

impl Scratch {
    pub(super) fn create() -> Result<Self> {
        Self::create_in(&Path::new(ROOT).join(TRIALS))
    }

    fn create_in(trials: &Path) -> Result<Self> {
        create_private(trials)?;
        // A new directory must not pass for an abandoned one.
        let _turn = lock(trials, FlockArg::LockExclusive)?;

        let name = format!("weft-trial-{:016x}", rand::random::<u64>());
        let path = trials.join(&name);
        create_directory(&path)?;
        Ok(Self { _lock: lock(&path, FlockArg::LockExclusive)?, name, path })
    }

    /// Creates a directory in `parent` that is deleted together with this one.
    pub(super) fn extend_to(&self, parent: &Path) -> Result<PathBuf> {
        let extension = parent.join(format!("{STAGING_PREFIX}{}", self.name));
        symlink(&extension, self.path.join(EXTENSION))?;
        create_directory(&extension)?;
        Ok(extension)
    }

    fn abandoned(trials: &Path) -> Vec<Self> {
        let Ok(_turn) = lock(trials, FlockArg::LockExclusive) else { return Vec::new() };
        let claim = |path: PathBuf| {
            let name = path.file_name()?.to_str()?.to_owned();
            Some(Self { _lock: lock(&path, FlockArg::LockExclusiveNonblock).ok()?, name, path })
        };
        entries(trials).filter_map(claim).collect()
    }

    fn delete_files(&self) -> Result<()> {
        if let Ok(extension) = fs::read_link(self.path.join(EXTENSION))
            && extension.exists()
        {
            fs::remove_dir_all(extension)?;
        }
        Ok(fs::remove_dir_all(&self.path)?)
    }

    async fn delete(&self, docker: &Docker<'_>) -> Result<()> {
        let label = format!("com.docker.compose.project={}", self.name);
        for container in docker.containers(&format!("all=1&{}", filter("label", &label))).await? {
            docker.delete(&format!("containers/{}?force=1&v=1", container.id.as_str())).await?;
        }
        self.delete_files()
    }
}

/// Deletes the containers and the files of all trials that have ended, or whose agent has died.
pub(in crate::host::projects) async fn sweep(docker: &Docker<'_>) {
    for scratch in Scratch::abandoned(&Path::new(ROOT).join(TRIALS)) {
        // The next sweep tries again.
        let _ = scratch.delete(docker).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ended_trial_is_deleted_and_with_its_extension() -> Result<()> {
        let root = tempfile::tempdir()?;
        let trials = root.path().join(TRIALS);
        let (running, ended) = (Scratch::create_in(&trials)?, Scratch::create_in(&trials)?);
        let kept = running.extend_to(root.path())?;
        let deleted = ended.extend_to(root.path())?;
        fs::write(deleted.join("table"), "rows")?;

        drop(ended);
        Scratch::abandoned(&trials).iter().try_for_each(Scratch::delete_files)?;
        assert_eq!(entries(&trials).collect::<Vec<_>>(), [running.path.as_path()]);
        assert!(kept.exists());
        assert!(!deleted.exists());
        Ok(())
    }
}
