//! Reads the keys from the data directory of a stopped etcd 2 or etcd 3 server, for a migration to Weft.
//!
//! | File | Contents |
//! |---|---|
//! | `member/snap/TERM-INDEX.snap` | the v2 keys at one Raft index, as [JSON](keys); etcd 3.8 writes none |
//! | `member/wal/NUMBER-INDEX.wal` | the [raft log](wal) since that index, whose [requests](requests) are replayed |
//! | `member/snap/db` | the v3 keys, which [`backup`](crate::storage::backup) reads; the log may have [later changes](v3) |
//!
//! A member may be behind its cluster. [`newest`] chooses among the directories of several members.
//! [`write`] creates such a directory, for the return to etcd.

mod keys;
mod members;
pub mod newest;
mod requests;
#[cfg(test)]
mod tests;
mod v3;
mod wal;
pub mod write;

use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use prost::Message;

use self::newest::{EntryId, LogSummary};
use self::requests::EntryContent;
#[cfg(test)]
pub(crate) use self::v3::EtcdV3Op;
pub use self::v3::{EtcdV3Request, Replay};
use self::wal::{WalContent, WalEntry};
use super::bolt::{Bolt, BoltError};
use crate::keyspace::v2::Tree;

/// Why the keys cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum EtcdDirError {
    #[error("{0}: {1}")]
    File(PathBuf, String),
    /// The directory has no log files.
    #[error("{0} is not a data directory of etcd: member/wal is missing or empty")]
    NotADataDir(PathBuf),
    /// Entries are missing between the snapshot and the log.
    #[error("entries {0} to {1} of etcd's raft log are missing: a snapshot or a file of the log was removed")]
    Gap(u64, u64),
}

/// The data found in an etcd data directory.
#[derive(Debug)]
pub struct Contents {
    /// The v2 keys.
    pub tree: Tree,
    /// The path of etcd's database, which holds the v3 keys, if it exists.
    pub database: Option<PathBuf>,
    /// The logged requests that may change v3 keys or users. Some of them may already be applied to the
    /// database.
    pub v3_changes: Vec<EtcdV3Request>,
    /// How far this member's log reaches.
    pub log: LogSummary,
}

/// A snapshot file, which holds a snapshot and its checksum (`snappb.Snapshot`).
#[derive(Clone, PartialEq, Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    data: Vec<u8>,
}

/// A snapshot (`raftpb.Snapshot`).
#[derive(Clone, PartialEq, Message)]
struct EtcdSnapshot {
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    metadata: Option<Metadata>,
}

#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(message, optional, tag = "1")]
    voters: Option<ConfState>,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
}

/// The voting members (`raftpb.ConfState`).
#[derive(Clone, PartialEq, Message)]
struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    learners: Vec<u64>,
}

/// The last entries of one member's log, for the members that lack them.
#[derive(Clone, PartialEq, Message)]
struct Tail {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<WalEntry>,
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> EtcdDirError + '_ {
    move |error| EtcdDirError::File(path.to_owned(), error.to_string())
}

/// Returns the sorted paths of the files in `dir` that have the given extension. A missing directory counts
/// as empty.
fn files(dir: &Path, wanted_extension: &str) -> Result<Vec<PathBuf>, EtcdDirError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(file_error(dir))?,
    };
    let paths: io::Result<Vec<PathBuf>> = entries.map(|entry| Ok(entry?.path())).collect();
    let mut paths = paths.map_err(file_error(dir))?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == wanted_extension));
    paths.sort();
    Ok(paths)
}

/// The v2 tree of a snapshot, and its last Raft entry.
type TreeAt = (Tree, EntryId);

/// Loads the newest intact snapshot file, as etcd would.
fn snapshot_in_file(dir: &Path) -> Result<Option<TreeAt>, EtcdDirError> {
    let mut damaged = None;
    for path in files(dir, "snap")?.into_iter().rev() {
        let bytes = fs::read(&path).map_err(file_error(&path))?;
        let decode = || {
            let file = SnapFile::decode(&*bytes).ok()?;
            let snapshot =
                EtcdSnapshot::decode(&*file.data).ok().filter(|_| crc32c::crc32c(&file.data) == file.crc)?;
            let Metadata { index, term, .. } = snapshot.metadata?;
            Some((keys::read(&snapshot.data), EntryId { term, index }))
        };
        match decode() {
            Some((Ok(tree), last)) => return Ok(Some((tree, last))),
            Some((Err(why), _)) => damaged = Some(EtcdDirError::File(path, why.to_string())),
            None => damaged = Some(EtcdDirError::File(path, "it is damaged".to_owned())),
        }
    }
    damaged.map_or(Ok(None), Err)
}

/// Returns the last snapshot in the log, if the database has everything up to it.
///
/// That is so from etcd 3.6 on, which has no v2 API. In the directory of an earlier release, the missing
/// snapshot file may have had v2 keys.
fn snapshot_in_log(member: &Path, log: &WalContent) -> Result<Option<TreeAt>, EtcdDirError> {
    let Some(snapshot) = log.last_snapshot() else { return Ok(None) };
    let Some(path) = database_at(member, snapshot.index) else { return Ok(None) };
    let damaged = |error: BoltError| EtcdDirError::File(path.clone(), error.to_string());
    let database = Bolt::open(fs::File::open(&path).map_err(file_error(&path))?).map_err(damaged)?;

    // etcd has written this key since 3.6.
    let has_no_v2_api = database.get("meta", "storageVersion").map_err(damaged)?.is_some();
    if !has_no_v2_api || applied_index(&database).map_err(damaged)? < snapshot.index {
        return Ok(None);
    }

    let mut tree = Tree::new();
    if let Some(members) = &snapshot.members {
        members::add_all(&mut tree, members);
    }
    Ok(Some((tree, EntryId { term: snapshot.term, index: snapshot.index })))
}

/// Returns the index of the last Raft entry that was applied to a database (etcd's `consistent_index`).
///
/// # Errors
/// Returns [`BoltError`].
pub fn applied_index(database: &Bolt) -> Result<u64, BoltError> {
    let stored = database.get("meta", "consistent_index")?;
    Ok(stored.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes))
}

/// Returns the files that a running etcd may lock: its database and, for etcd 2, its last WAL file.
///
/// # Errors
/// Returns [`EtcdDirError::File`].
pub fn locked_files(dir: &Path) -> Result<Vec<PathBuf>, EtcdDirError> {
    let member = member_dir(dir);
    let last = files(&member.join("wal"), "wal")?.pop();
    Ok(last.into_iter().chain(database(&member)).collect())
}

/// Returns whether a directory was written by etcd rather than by Weft.
pub fn is_etcd_dir(dir: &Path) -> bool {
    let member = member_dir(dir);
    !member.join("state").exists() && has_etcd_files(&member)
}

/// Returns whether etcd has written to a `member` directory. A regular file named `snap` is not etcd's: the
/// store writes it to keep etcd out.
pub fn has_etcd_files(member: &Path) -> bool {
    member.join("wal").exists() || member.join("snap").is_dir()
}

/// Returns the `member` directory of a data directory. `dir` may also be the `member` directory itself.
pub fn member_dir(dir: &Path) -> PathBuf {
    Some(dir.join("member")).filter(|member| member.is_dir()).unwrap_or_else(|| dir.to_owned())
}

fn database(member: &Path) -> Option<PathBuf> {
    Some(member.join("snap/db")).filter(|path| path.exists())
}

/// Returns the database that belongs to the snapshot at `index`. A member that has received this snapshot
/// from its leader may have stopped before it has replaced its own, older database with the leader's.
fn database_at(member: &Path, index: u64) -> Option<PathBuf> {
    let received = member.join(format!("snap/{index:016x}.snap.db"));
    if received.exists() { Some(received) } else { database(member) }
}

/// A member that was passed to `etcdutl snapshot restore`.
#[derive(Debug, serde::Deserialize)]
pub struct RestoredMember {
    pub id: u64,
    #[serde(default)]
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
}

/// Returns the members of the new cluster, if `etcdutl snapshot restore` created this directory and etcd has
/// never run on it.
///
/// In such a directory, the log has only the entries that add the members, and a snapshot covers all of them.
/// An elected leader would have appended an entry of its own.
pub fn restored_members(dir: &Path, wal_dir: &Path) -> Option<Vec<RestoredMember>> {
    let member = member_dir(dir);
    let [file] = <[PathBuf; 1]>::try_from(files(wal_dir, "wal").ok()?).ok()?;
    let mut log = WalContent::default();
    log.read(BufReader::new(fs::File::open(file).ok()?), true).ok()?;
    let applied = match snapshot_in_file(&member.join("snap")).ok()? {
        Some((_, last)) => last.index,
        None => log.last_snapshot()?.index,
    };
    if log.entries.last()?.index != applied || log.entries.len() as u64 != applied {
        return None;
    }
    let added = |entry: &WalEntry| {
        // Entry kind 1 is `EntryConfChange`, and change kind 0 is `ConfChangeAddNode`.
        let change = members::ConfChange::decode(&*entry.data)
            .ok()
            .filter(|change| entry.kind == 1 && change.kind == 0)?;
        serde_json::from_slice(&change.member).ok()
    };
    log.entries.iter().map(added).collect()
}

/// Returns an index up to which each of the member's databases has the v3 requests.
fn applied_to_databases(member: &Path) -> u64 {
    let applied = |path: PathBuf| applied_index(&Bolt::open(fs::File::open(path).ok()?).ok()?).ok();
    let received = files(&member.join("snap"), "db").unwrap_or_default();
    received.into_iter().chain(database(member)).map(applied).min().flatten().unwrap_or_default()
}

/// Reads a member's snapshot and log. Returns the snapshot's v2 tree and last entry, and the log, whose v3
/// requests have data only after the index `v3_after`.
fn read_files(dir: &Path, v3_after: u64) -> Result<(Tree, EntryId, WalContent), EtcdDirError> {
    let member = member_dir(dir);
    let logs = files(&member.join("wal"), "wal")?;
    if logs.is_empty() {
        return Err(EtcdDirError::NotADataDir(dir.to_owned()));
    }
    let mut log = WalContent::with_v3_after(v3_after);
    for (number, path) in logs.iter().enumerate() {
        let file = fs::File::open(path).map_err(file_error(path))?;
        // Only the last file can end in the middle of a record.
        let read = log.read(BufReader::with_capacity(1 << 18, file), number + 1 == logs.len());
        read.map_err(|why| EtcdDirError::File(path.clone(), why.to_owned()))?;
    }

    let found = match snapshot_in_file(&member.join("snap"))? {
        Some(found) => Some(found),
        None => snapshot_in_log(&member, &log)?,
    };
    let (tree, snapshot) = found.unwrap_or_else(|| (Tree::new(), EntryId::default()));

    // A snapshot from the leader replaces a member's whole log. The files may still have entries of an
    // earlier term after the snapshot's index, which were never committed.
    log.entries.retain(|entry| entry.index <= snapshot.index || entry.term >= snapshot.term);
    Ok((tree, snapshot, log))
}

/// Returns the entries of a member's log after `index`, for [`read_with_tail`]. Returns `None` if the
/// member's snapshot has replaced some of them.
///
/// # Errors
/// Returns [`EtcdDirError`].
pub fn tail_after(dir: &Path, index: u64) -> Result<Option<Vec<u8>>, EtcdDirError> {
    let (_, snapshot, log) = read_files(dir, index)?;
    if index < snapshot.index {
        return Ok(None);
    }
    let mut entries = log.entries;
    entries.retain(|entry| entry.index > index);
    Ok(Some(Tail { entries }.encode_to_vec()))
}

/// Reads a data directory, or its `member` directory, without changing it.
///
/// All entries of the log are applied, as they would be if this member became the leader. That includes those
/// that it does not know to be committed, because the leader may have acknowledged them already.
///
/// # Errors
/// Returns [`EtcdDirError`].
pub fn read(dir: &Path) -> Result<Contents, EtcdDirError> {
    read_with_tail(dir, &[])
}

/// Works like [`read`], but continues the log with another member's entries from [`tail_after`]. They must
/// begin no later than after the last entry that this member knows to be committed.
///
/// # Errors
/// Returns [`EtcdDirError`].
pub fn read_with_tail(dir: &Path, tail: &[u8]) -> Result<Contents, EtcdDirError> {
    let member = member_dir(dir);
    let (mut tree, snapshot, mut log) = read_files(dir, applied_to_databases(&member))?;
    let applied = snapshot.index;

    let damaged = |_| EtcdDirError::File(dir.to_owned(), "the other member's entries are damaged".to_owned());
    for entry in Tail::decode(tail).map_err(damaged)?.entries {
        let next = log.entries.last().map_or(0, |last| last.index).max(applied) + 1;
        if entry.index > next {
            return Err(EtcdDirError::Gap(next, entry.index - 1));
        }
        log.append(entry);
    }

    let unapplied = &log.entries[log.entries.partition_point(|entry| entry.index <= applied)..];
    if let Some(first) = unapplied.first().filter(|first| first.index > applied + 1) {
        return Err(EtcdDirError::Gap(applied + 1, first.index - 1));
    }
    if let Some(unusable) = log.last_snapshot().filter(|last| unapplied.is_empty() && last.index > applied) {
        return Err(EtcdDirError::Gap(applied + 1, unusable.index));
    }

    let committed = log.hard_state.commit.max(applied);
    let mut voter_sets = vec![members::voters(&tree)];
    let mut v3_changes = Vec::new();
    for entry in unapplied {
        match requests::read(entry) {
            EntryContent::V2(steps) => steps.into_iter().for_each(|step| step.apply(&mut tree)),
            EntryContent::V3(request) => v3_changes.push(request),
            EntryContent::Nothing => {}
        }
        if entry.kind != 0 {
            if entry.index <= committed {
                voter_sets.clear();
            }
            voter_sets.push(members::voters(&tree));
        }
    }

    let id = |entry: &WalEntry| EntryId { term: entry.term, index: entry.index };
    // Entries up to the snapshot are omitted, because a snapshot from the leader may have replaced them.
    let summary = LogSummary {
        cluster: log.identity.cluster,
        member: log.identity.member,
        last: unapplied.last().map_or(snapshot, id),
        committed,
        checksums: unapplied.iter().map(|entry| (entry.index, log.checksums[&entry.index])).collect(),
        voter_sets,
    };
    Ok(Contents { tree, database: database_at(&member, applied), v3_changes, log: summary })
}
