//! The directories of the keyspace on disk.
//!
//! ```text
//! member/keyspace/INDEX-NUMBER/FIRST-LAST.keys
//! ```
//!
//! A keyspace that came with a snapshot has its own directory, named by the snapshot's raft index; the first keyspace has index 0. It
//! becomes current once the image of the applied state has reached that index. So one rename, of the image's file `current`, replaces
//! both, and a crash before it leaves both unchanged. The number tells apart two arrivals of the same snapshot.
//!
//! `member/state/keyspace` is an empty file that says that there is a v3 keyspace, so that a missing one is noticed.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::open::OpenedArchive;
use super::{DiskArchive, Error, damaged, fail};
use crate::storage::raft_log::disk::OsDisk;

/// Removes a directory with all that is in it. Logs a failure.
pub(super) fn remove(dir: &Path) {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(path = %dir.display(), %error, "cannot remove an old v3 keyspace");
        }
        _ => {}
    }
}

/// The directories of a member's v3 keyspaces.
#[derive(Debug, Clone)]
pub struct KeyspaceDirs {
    dir: PathBuf,
    mark: PathBuf,
}

impl KeyspaceDirs {
    /// In a member's directory.
    pub fn new(member_dir: &Path) -> KeyspaceDirs {
        KeyspaceDirs { dir: member_dir.join("keyspace"), mark: member_dir.join("state").join("keyspace") }
    }

    fn of(&self, index: u64, number: u64) -> PathBuf {
        self.dir.join(format!("{index}-{number}"))
    }

    /// All directories with their indexes.
    fn all(&self) -> Result<Vec<(u64, PathBuf)>, Error> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(fail(&self.dir))?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let path = entry.map_err(fail(&self.dir))?.path();
            let index = path.file_name().and_then(|name| name.to_str()?.split_once('-')?.0.parse().ok());
            found.extend(index.map(|index| (index, path)));
        }
        found.sort();
        Ok(found)
    }

    /// Opens the keyspace that belongs to an applied state at raft index `applied`; `None` if none was ever written. Changes
    /// nothing.
    ///
    /// # Errors
    /// [`Error`] if there was one that cannot be used.
    pub fn open(&self, applied: u64) -> Result<Option<OpenedArchive<OsDisk>>, Error> {
        let mut unusable = None;
        for (index, dir) in self.all()?.into_iter().rev().filter(|(index, _)| *index <= applied) {
            match DiskArchive::open(OsDisk, &dir) {
                Ok(Some(opened)) if opened.summary.index >= index => return Ok(Some(opened)),
                // A snapshot that had not arrived when the member ended.
                Ok(_) => {}
                Err(error) => unusable = unusable.or(Some(error)),
            }
        }
        if self.mark.exists() {
            let missing = || damaged(&self.dir, "missing or empty although this member has been using it");
            return Err(unusable.unwrap_or_else(missing));
        }
        unusable.map_or(Ok(None), Err)
    }

    /// An empty keyspace for a member that has none. [`KeyspaceDirs::prepare`] makes its directory.
    pub fn first(&self) -> DiskArchive {
        DiskArchive::new(OsDisk, &self.of(0, 0))
    }

    /// An empty keyspace for a snapshot of raft index `index`. Its directory goes with it, unless it is to be kept.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn arriving(&self, index: u64) -> Result<DiskArchive, Error> {
        let mut number = 0;
        while self.of(index, number).exists() {
            number += 1;
        }
        let dir = self.of(index, number);
        self.prepare(&dir)?;
        let archive = DiskArchive::new(OsDisk, &dir);
        archive.discard();
        Ok(archive)
    }

    /// Makes the directory of a keyspace, durably.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn prepare(&self, dir: &Path) -> Result<(), Error> {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.map_err(fail(dir))?;
        for parent in [Some(&*self.dir), self.dir.parent()].into_iter().flatten() {
            sync(parent).map_err(fail(parent))?;
        }
        Ok(())
    }

    /// Notes that there is a keyspace, which is durable.
    pub fn mark(&self) {
        let parent = self.mark.parent().unwrap_or(&self.dir);
        if !self.mark.exists()
            && let Err(error) = File::create(&self.mark).and_then(|_| sync(parent))
        {
            tracing::warn!(path = %self.mark.display(), %error, "cannot note that there is a v3 keyspace");
        }
    }

    /// Removes what a start has found beside the keyspace in `dir`.
    pub fn remove_others(&self, dir: &Path) {
        for (_, other) in self.all().unwrap_or_default() {
            if other != dir {
                remove(&other);
            }
        }
    }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
