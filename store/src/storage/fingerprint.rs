//! Computes the figures that `etcdutl snapshot status` and `etcdutl hashkv` print for a
//! [backup](super::backup) or a database of etcd. They equal etcdutl's, and do not depend on the layout of
//! pages.

use std::collections::{BTreeMap, BTreeSet};

use crc32c::{crc32c, crc32c_append};
use etcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::etcd_files::bolt::{Bolt, BoltError};
use crate::keyspace::v3::V3Refusal;
use crate::keyspace::v3::records::Revision;
use crate::storage::backup::{BackupError, compacted_revision, read_revision};

/// The figures of `etcdutl snapshot status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprint {
    /// The CRC-32C over all buckets: each bucket's name, followed by its keys and values.
    pub hash: u32,
    /// The highest revision in the `key` bucket.
    pub revision: i64,
    /// The number of v3 keys that exist at that revision.
    pub keys: usize,
    /// The size of the database in bytes.
    pub bytes: u64,
    /// The storage version, which etcd records since 3.6. It is empty if the database has none.
    pub version: String,
}

/// The figures of `etcdutl hashkv`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryHash {
    /// The CRC-32C of the v3 keys and their history.
    pub hash: u32,
    /// The last revision that the hash covers.
    pub revision: i64,
    /// The revision of the last compaction, or -1 if there was none.
    pub compacted: i64,
}

/// Why the history cannot be hashed.
#[derive(Debug, thiserror::Error)]
pub enum HistoryHashError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The database does not have the requested revision.
    #[error(transparent)]
    Revision(V3Refusal),
}

/// The v3 keys that exist at one revision.
struct LiveKeys {
    /// The last change of each key.
    changes: BTreeMap<Vec<u8>, Revision>,
    /// The highest revision in the database, or 0 if it has none.
    last_revision: i64,
}

impl LiveKeys {
    /// Replays the history up to the revision `until`.
    fn read(database: &Bolt, until: i64) -> Result<Self, BackupError> {
        let mut live = Self { changes: BTreeMap::new(), last_revision: 0 };
        database.for_each("key", &mut |key, value| {
            let damaged = || BackupError::V3("list of revisions");
            let (at, is_delete) = read_revision(key).ok_or_else(damaged)?;
            live.last_revision = at.main;
            if at.main > until {
                return Ok(());
            }

            let name = KeyValue::decode(value).map_err(|_| damaged())?.key.to_vec();
            if is_delete {
                live.changes.remove(&name);
            } else {
                live.changes.insert(name, at);
            }
            Ok::<_, BackupError>(())
        })?;
        Ok(live)
    }
}

/// Computes the figures of `etcdutl snapshot status`.
///
/// # Errors
/// Fails if the database is damaged.
pub fn fingerprint(database: &Bolt) -> Result<Fingerprint, BackupError> {
    let mut hash = 0;
    let mut version = String::new();
    for bucket in database.buckets()? {
        hash = crc32c_append(hash, &bucket);
        database.for_each(&bucket, &mut |key, value| {
            hash = crc32c_append(crc32c_append(hash, key), value);
            if bucket == b"meta" && key == b"storageVersion" {
                version = String::from_utf8_lossy(value).into_owned();
            }
            Ok::<_, BoltError>(())
        })?;
    }

    let live = LiveKeys::read(database, i64::MAX)?;
    let keys = live.changes.len();
    Ok(Fingerprint { hash, revision: live.last_revision, keys, bytes: database.size(), version })
}

/// Hashes the v3 history up to `revision` with etcd's algorithm. Zero stands for the newest revision.
///
/// # Errors
/// Fails if the database is damaged, or does not have the revision.
pub fn history_hash(database: &Bolt, revision: i64) -> Result<HistoryHash, HistoryHashError> {
    let compacted = compacted_revision(database)?;
    let live = LiveKeys::read(database, if revision > 0 { revision } else { i64::MAX })?;
    // A store that was never written to is at revision 1.
    let newest = live.last_revision.max(compacted).max(1);
    let revision = match revision {
        ..=0 => newest,
        _ if revision < compacted => return Err(HistoryHashError::Revision(V3Refusal::Compacted)),
        _ if revision > newest => return Err(HistoryHashError::Revision(V3Refusal::FutureRevision)),
        _ => revision,
    };

    let current: BTreeSet<Revision> = live.changes.into_values().collect();
    let mut hash = crc32c(b"key");
    database.for_each("key", &mut |key, value| {
        let (at, is_delete) = read_revision(key).ok_or(BackupError::V3("list of revisions"))?;
        // Of the compacted changes, etcd hashes those that are still current, or all if no key exists.
        let is_superseded = at.main <= compacted && !current.is_empty() && !current.contains(&at);
        // Only some releases of etcd keep a deletion at the compacted revision.
        let is_optional = is_delete && at.main == compacted;
        if at.main <= revision && !is_superseded && !is_optional {
            hash = crc32c_append(crc32c_append(hash, key), value);
        }
        Ok::<_, BackupError>(())
    })?;
    Ok(HistoryHash { hash, revision, compacted: if compacted > 0 { compacted } else { -1 } })
}
