//! Reads a member's data directory without modifying it, even while the member is running.
//!
//! Opening the checkpoint or the Raft log writes to them, so this module opens temporary copies. The v3
//! keyspace, which may be large, is read in place.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::mark::Marker;
use super::{keyspace, replay};
use crate::consensus::raft_node::{self, LogAlignment};
use crate::data_dir;
use crate::etcd_files::etcd_dir::{self, member_dir};
use crate::keyspace::v2::Tree;
use crate::os::dirs;
use crate::state_machine::{Machine, Position};
use crate::storage::checkpoint::StateStore as _;
use crate::storage::checkpoint::sled::SledState;
use crate::storage::raft_log::engine::EngineLog;
use crate::storage::segments::files::KeyspaceDirs;

/// The maximum number of attempts to read a directory that a running member is modifying.
const MAX_ATTEMPTS: usize = 10;

/// The state that was read from a data directory.
pub struct OfflineData {
    /// The applied state, with the rest of the log applied too.
    pub machine: Machine,
    /// The expected directory of the Raft log, if the log is missing. In that case, the latest changes may be
    /// lost.
    pub lost_log: Option<PathBuf>,
}

/// Returns whether `data_dir` contains the data of a Weft store.
pub fn has_store_data(data_dir: &Path) -> bool {
    SledState::exists_in(&member_dir(data_dir).join("state"))
}

/// Reads a data directory.
///
/// # Errors
/// Fails if the directory has no store data or cannot be read.
pub fn read(data_dir: &Path, wal_dir: Option<&Path>) -> anyhow::Result<OfflineData> {
    let member_dir = member_dir(data_dir);
    let log_dir = wal_dir.map_or_else(|| member_dir.join("log"), Path::to_owned);
    let mut attempts = 1;
    loop {
        match read_once(&member_dir, &log_dir) {
            Err(_) if attempts < MAX_ATTEMPTS && dirs::is_locked(&member_dir.join("lock")) => attempts += 1,
            result => return result.with_context(|| data_dir.display().to_string()),
        }
    }
}

/// Reads the v2 keys from the data directory of a Weft or etcd member, which may be running. If the Raft log
/// is missing, also returns its expected directory.
///
/// # Errors
/// Fails if the directory has no data or cannot be read.
pub fn read_tree(data_dir: &Path, wal_dir: Option<&Path>) -> anyhow::Result<(Tree, Option<PathBuf>)> {
    if !etcd_dir::is_etcd_dir(data_dir) {
        let OfflineData { machine, lost_log } = read(data_dir, wal_dir)?;
        return Ok((machine.tree, lost_log));
    }
    if wal_dir.is_some() {
        bail!(
            "--wal-dir: this is an etcd data directory, whose log is expected in member/wal; create a \
             symlink there instead"
        );
    }
    let mut attempts = 1;
    loop {
        match etcd_dir::read(data_dir) {
            // A running etcd may have removed a file in the meantime, or may still be writing one.
            Err(_) if attempts < MAX_ATTEMPTS => attempts += 1,
            result => return Ok((result?.tree, None)),
        }
    }
}

fn read_once(member_dir: &Path, log_dir: &Path) -> anyhow::Result<OfflineData> {
    let copy = tempfile::Builder::new().prefix("weft-store-").tempdir();
    let copy = copy.context("cannot create a temporary directory; set TMPDIR to use another location")?;
    let state = copy.path().join("state");
    let log = copy.path().join("log");
    if member_dir.parent().is_some_and(etcd_dir::is_etcd_dir) {
        bail!("it belongs to etcd; `cli backup restore` converts it")
    }
    if !member_dir.join("state").is_dir() {
        let why = if member_dir.parent().is_some_and(Path::exists) {
            "it contains no store data"
        } else {
            "there is no such directory"
        };
        bail!(why);
    }
    let copy_with_context = |from: &Path, to: &Path| {
        copy_dir(from, to).with_context(|| format!("cannot copy {}", from.display()))
    };
    copy_with_context(&member_dir.join("state"), &state)?;
    // Copy the log after the checkpoint, because the log must not be the older of the two. Skip it after a
    // restore, because any log then belongs to the member that used the directory before.
    if log_dir.is_dir() && !Marker::restored(member_dir).is_set() {
        copy_with_context(log_dir, &log)?;
    } else {
        fs::create_dir(&log)?;
    }
    let Some((_, mut machine)) = SledState::open(&state)?.load()? else { bail!("it contains no store data") };
    let keyspace_dirs = KeyspaceDirs::new(member_dir);
    let log = EngineLog::open(&log)?;
    // An empty log is normal only for a member that has never run, such as one restored from a backup.
    if log.is_empty() && ![data_dir::first_position(&machine), Position::default()].contains(&machine.applied)
    {
        keyspace::open_without_log(&keyspace_dirs, &mut machine)?;
        return Ok(OfflineData { machine, lost_log: Some(log_dir.to_owned()) });
    }
    let alignment = raft_node::check_log(&log, machine.applied)?;
    keyspace::open(&keyspace_dirs, &log, alignment, keyspace::Replayed::InMemory, &mut machine)?;
    if alignment == LogAlignment::Continues {
        replay::apply_all(&log, &mut machine)?;
    }
    Ok(OfflineData { machine, lost_log: None })
}

fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&from, &to)?;
        } else {
            fs::copy(&from, &to)?;
        }
    }
    Ok(())
}
