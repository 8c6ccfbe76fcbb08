//! Manages the checkpoint's files. This module syncs sled's files, which sled 0.34 does not do itself
//! (docs/adr/0002), and tracks which of several databases is the current checkpoint.
//!
//! ```text
//! member/state/current     the number of the current checkpoint and a checksum; replaced by rename
//! member/state/image-7/    checkpoint 7: a sled database that is no longer written to
//! member/state/changes-7   the deltas since checkpoint 7 was written
//! ```
//!
//! A new checkpoint is written next to the old one, and then `current` is switched atomically. Files that
//! `current` does not refer to are removed at the latest by the next successful start.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use super::StateError;
use super::checksum::{add_checksum, verify_checksum};
use crate::storage::damage::ADVICE;
use crate::storage::raft_log::disk::{Disk as _, OsDisk};

/// The file name suffix of an unfinished snapshot of sled's index.
const UNFINISHED_SUFFIX: &str = ".generating";
const CURRENT: &str = "current";
const CURRENT_NEW: &str = "current.new";
/// The temporary file with which `check_space` tests whether space can be allocated.
const SPACE_PROBE: &str = "room";
const CHECKPOINT_PREFIX: &str = "image-";
const CHANGES_PREFIX: &str = "changes-";
/// The files that sled 0.34 creates in its directory, apart from the snapshots of its index.
const SLED_FILES: [&str; 3] = ["db", "conf", "blobs"];

/// The directory of a sled database.
pub(super) struct SledDir {
    dir: PathBuf,
}

impl SledDir {
    /// Prepares `dir` before sled opens it. Removes any unfinished index snapshot left by a crash, which sled
    /// would mistake for the newest one and report as corrupt at every start. Then syncs the files, because
    /// sled will rely on data that a killed process may not have synced.
    ///
    /// # Errors
    /// Returns [`StateError::File`].
    pub(super) fn prepare(dir: &Path) -> Result<SledDir, StateError> {
        let files = SledDir { dir: dir.to_owned() };
        if dir.exists() {
            for path in entries(dir)? {
                let name = name_of(&path);
                if name.starts_with("snap.") && name.ends_with(UNFINISHED_SUFFIX) {
                    fs::remove_file(&path).map_err(file_error(&path))?;
                }
            }
            files.sync()?;
        }
        Ok(files)
    }

    /// Syncs all files that sled has written.
    ///
    /// # Errors
    /// Returns [`StateError::File`].
    pub(super) fn sync(&self) -> Result<(), StateError> {
        sync_tree(&self.dir)
    }
}

/// Returns the directory of checkpoint `number`.
pub(super) fn checkpoint_dir(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{CHECKPOINT_PREFIX}{number}"))
}

/// Returns the total size in bytes of all files in a database's directory.
///
/// # Errors
/// Returns [`StateError::File`].
pub(super) fn size(dir: &Path) -> Result<u64, StateError> {
    let mut bytes = 0;
    for path in entries(dir)? {
        bytes += if path.is_dir() {
            size(&path)?
        } else {
            // sled may have removed the file in the meantime.
            path.metadata().map_or(0, |metadata| metadata.len())
        };
    }
    Ok(bytes)
}

/// Returns the path of the changes file of checkpoint `number`.
pub(super) fn changes_file(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{CHANGES_PREFIX}{number}"))
}

/// Returns the number of the current checkpoint, or `None` if no checkpoint was ever completed.
///
/// Syncs the directory first: a killed process may not have synced its rename of `current`, and the caller
/// may reset the Raft log based on the result.
///
/// # Errors
/// Returns [`StateError`] if the file is unreadable or damaged, or is missing although a checkpoint has been
/// in use.
pub(super) fn current(dir: &Path) -> Result<Option<u64>, StateError> {
    sync_file(dir)?;
    let path = dir.join(CURRENT);
    let checksummed = match fs::read(&path) {
        Ok(checksummed) => checksummed,
        Err(error) if error.kind() == ErrorKind::NotFound => return check_unused(dir).map(|()| None),
        Err(error) => return Err(file_error(&path)(error)),
    };
    let number =
        verify_checksum(&checksummed).and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
    number.map(Some).ok_or_else(|| StateError::Damaged {
        dir: path.display().to_string(),
        what: format!("it is corrupt and does not name a checkpoint. {ADVICE}"),
    })
}

/// Removes the file `current`, so that the directory has no current checkpoint.
pub(super) fn unset_current(dir: &Path) -> Result<(), StateError> {
    let path = dir.join(CURRENT);
    fs::remove_file(&path).map_err(file_error(&path))?;
    sync_file(dir)
}

/// Checks that no checkpoint in `dir` was ever current. A non-empty changes file proves that one was.
fn check_unused(dir: &Path) -> Result<(), StateError> {
    for (number, path) in list_checkpoints(dir)? {
        if path == changes_file(dir, number) && path.metadata().map_err(file_error(&path))?.len() > 0 {
            return Err(missing_current(dir, &format!("{CHECKPOINT_PREFIX}{number} has been in use")));
        }
    }
    Ok(())
}

/// Returns the error for a missing `current` file. `why` gives the evidence that the file existed.
pub(super) fn missing_current(dir: &Path, why: &str) -> StateError {
    let found = list_checkpoints(dir).unwrap_or_default().into_iter();
    let mut found: Vec<u64> = found.filter(|(_, path)| path.is_dir()).map(|(number, _)| number).collect();
    found.sort_unstable();
    let found: Vec<String> = found.into_iter().map(|number| format!("{CHECKPOINT_PREFIX}{number}")).collect();
    let found = if found.is_empty() { "no checkpoint".to_owned() } else { found.join(", ") };
    missing(&dir.join(CURRENT), &format!("this member has run before: {why}. The directory contains {found}"))
}

/// Returns the error for a missing file. `why` gives the evidence that the file existed.
pub(super) fn missing(path: &Path, why: &str) -> StateError {
    StateError::Damaged {
        dir: path.display().to_string(),
        what: format!("it is missing, but {why}. Nothing was changed. {ADVICE}"),
    }
}

/// Makes checkpoint `number` the current one, durably and atomically. The checkpoint itself must already be
/// durable.
///
/// # Errors
/// Returns [`SetCurrentError`].
pub(super) fn set_current(dir: &Path, number: u64) -> Result<(), SetCurrentError> {
    write_new_current(dir, number).map_err(SetCurrentError::Unchanged)?;
    let path = dir.join(CURRENT);
    fs::rename(dir.join(CURRENT_NEW), &path).map_err(file_error(&path)).map_err(SetCurrentError::Unknown)?;
    sync_file(dir).map_err(SetCurrentError::Unknown)
}

/// A failure to make a checkpoint the current one.
#[derive(Debug)]
pub(super) enum SetCurrentError {
    /// Nothing has changed: the previous checkpoint is still the current one.
    Unchanged(StateError),
    /// Either checkpoint may be the current one after a crash.
    Unknown(StateError),
}

fn write_new_current(dir: &Path, number: u64) -> Result<(), StateError> {
    let new = dir.join(CURRENT_NEW);
    // The directory entry of the checkpoint must be on disk before a file that names it.
    sync_file(dir)?;
    let written = File::create(&new).and_then(|mut file| {
        file.write_all(&add_checksum(&number.to_be_bytes()))?;
        file.sync_all()
    });
    written.map_err(file_error(&new))
}

/// Returns a number for a new checkpoint that is higher than all numbers in `dir`.
///
/// # Errors
/// Returns [`StateError::File`].
pub(super) fn next_number(dir: &Path) -> Result<u64, StateError> {
    Ok(list_checkpoints(dir)?.into_iter().map(|(number, _)| number).max().unwrap_or(0) + 1)
}

/// Removes all checkpoints except `current`, including one in an earlier version's layout. Files that cannot
/// be removed are left for the next start.
pub(super) fn remove_others(dir: &Path, current: u64) {
    let others =
        list_checkpoints(dir).unwrap_or_default().into_iter().filter(|(number, _)| *number != current);
    let mut paths: Vec<PathBuf> = others.map(|(_, path)| path).collect();
    paths.extend([CURRENT_NEW, SPACE_PROBE].map(|name| dir.join(name)));
    let snapshots = entries(dir).unwrap_or_default().into_iter();
    paths.extend(snapshots.filter(|path| name_of(path).starts_with("snap.")));
    paths.extend(SLED_FILES.map(|name| dir.join(name)));
    for path in &paths {
        remove(path);
    }
}

/// Checks that `bytes` bytes can be written, by allocating and then freeing them. This is the only way to
/// detect a quota.
///
/// # Errors
/// Returns [`StateError::File`].
pub(super) fn check_space(dir: &Path, bytes: u64) -> Result<(), StateError> {
    let path = space_probe_path(dir);
    let allocated = OsDisk.create(&path).and_then(|file| OsDisk.allocate(&file, 0, bytes));
    let removed = weft_common::file::remove_if_exists(&path);
    allocated.and(removed).map_err(file_error(&path))
}

fn space_probe_path(dir: &Path) -> PathBuf {
    dir.join(SPACE_PROBE)
}

/// Removes the temporary file of `check_space`, which a killed process may have left behind.
pub(super) fn remove_space_probe(dir: &Path) {
    remove(&space_probe_path(dir));
}

/// Removes all files of checkpoint `number`. Failures are only logged.
pub(super) fn remove_checkpoint(dir: &Path, number: u64) {
    remove(&checkpoint_dir(dir, number));
    remove(&changes_file(dir, number));
}

/// Removes a file or directory if it exists. Logs a failure.
fn remove(path: &Path) {
    if path.exists()
        && let Err(error) = try_remove(path)
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove an old checkpoint of the applied \
            state");
    }
}

/// Removes a file or directory. Files are truncated first: a database that could not be closed still has them
/// open, so their space would not be freed.
fn try_remove(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            try_remove(&entry?.path())?;
        }
        return fs::remove_dir(path);
    }
    match File::options().write(true).open(path).and_then(|file| file.set_len(0)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => fs::remove_file(path),
    }
}

/// Lists the checkpoint directories and changes files in `dir`, each with its number.
fn list_checkpoints(dir: &Path) -> Result<Vec<(u64, PathBuf)>, StateError> {
    let numbered = |path: PathBuf| {
        let name = name_of(&path);
        let number = name
            .strip_prefix(CHECKPOINT_PREFIX)
            .or_else(|| name.strip_prefix(CHANGES_PREFIX))?
            .parse()
            .ok()?;
        Some((number, path))
    };
    Ok(entries(dir)?.into_iter().filter_map(numbered).collect())
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Syncs every file below `dir`, and the directories themselves.
fn sync_tree(dir: &Path) -> Result<(), StateError> {
    for path in entries(dir)? {
        if path.is_dir() { sync_tree(&path)? } else { sync_file(&path)? }
    }
    sync_file(dir)
}

/// Syncs a file. One that no longer exists is skipped, because sled may remove old snapshots at any time.
fn sync_file(path: &Path) -> Result<(), StateError> {
    match File::open(path).and_then(|file| file.sync_all()) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error(path)(error)),
        _ => Ok(()),
    }
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, StateError> {
    let entries = fs::read_dir(dir).map_err(file_error(dir))?;
    entries.map(|entry| entry.map(|entry| entry.path()).map_err(file_error(dir))).collect()
}

/// Returns a function that converts an I/O error at `path` into a [`StateError`].
pub(super) fn file_error(path: &Path) -> impl Fn(std::io::Error) -> StateError + use<> {
    let path = path.display().to_string();
    move |source| StateError::File { path: path.clone(), source }
}
