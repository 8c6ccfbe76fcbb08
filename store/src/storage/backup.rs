//! Reads and writes backup files. A backup uses etcd's snapshot format, so etcd and its tools accept it. An
//! extra bucket holds the v2 keyspace.
//!
//! A backup is a [bbolt](crate::etcd_files::bolt) database, followed by its SHA-256 (32 bytes).
//!
//! | Bucket | Contents |
//! |---|---|
//! | `key` | `main:u64 "_" sub:u64`, followed by `t` for a tombstone: each revision of a key that has not been compacted, with its value |
//! | `lease` | `id:u64`: the v3 lease |
//! | `auth`, `authRoles`, `authUsers` | roles, and users with the hashes of their passwords |
//! | `meta` | the index and term of the last applied Raft entry, and the revision of the last compaction |
//! | `weft` | `number:u32`: chunks of a [`Snapshot`] without the v3 keyspace; etcd ignores it |
//!
//! The other buckets are empty and exist only because etcd expects them: a backup contains neither the
//! cluster membership nor the alarms. Numbers are big-endian.

use std::collections::BTreeSet;
use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use etcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::auth::Users;
use crate::etcd_files::bolt::{Bolt, BoltError, Bucket, ElementVisitor, Layout};
use crate::etcd_files::users::InvalidElement;
use crate::keyspace::NETWORK;
use crate::keyspace::v2::{Digest, Tree};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::{ArchiveError, KeyRecord, Revision};
use crate::keyspace::v3::stored::{
    FrozenKeyspace, KeyspaceRestorer, KeyspaceSummary, LeaseTimes, StoredLeases, USERS_KEY, users_record,
};
use crate::state_machine::Machine;
use crate::storage::snapshot::{self, RecordSink, Snapshot, SnapshotError};

/// The length of the SHA-256 checksum at the end of a backup.
pub const SHA256_BYTES: usize = 32;
/// The size at which a chunk of the v2 keyspace is complete.
const CHUNK_BYTES: usize = 1 << 20;
/// The length of an encoded revision key, without the tombstone marker.
const REVISION_BYTES: usize = 17;
const SECOND_NS: i64 = 1_000_000_000;

/// The key in the `meta` bucket that holds the revision of the last finished compaction.
const FINISHED_COMPACTION_KEY: &str = "finishedCompactRev";
/// The key in the `meta` bucket that holds the revision of the last scheduled compaction.
const SCHEDULED_COMPACTION_KEY: &str = "scheduledCompactRev";

/// A lease in etcd's database.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_s: i64,
}

/// The kind of data that a bucket holds.
#[derive(Clone, Copy)]
enum BucketKind {
    Empty,
    AuthSettings,
    Roles,
    Users,
    Keys,
    Leases,
    Meta,
    V2,
}

/// All buckets, sorted by name.
const BUCKETS: [(&str, BucketKind); 11] = [
    ("alarm", BucketKind::Empty),
    ("auth", BucketKind::AuthSettings),
    ("authRoles", BucketKind::Roles),
    ("authUsers", BucketKind::Users),
    ("cluster", BucketKind::Empty),
    ("key", BucketKind::Keys),
    ("lease", BucketKind::Leases),
    ("members", BucketKind::Empty),
    ("members_removed", BucketKind::Empty),
    ("meta", BucketKind::Meta),
    ("weft", BucketKind::V2),
];

/// Generates the elements of one bucket from a snapshot.
struct BucketContent<'a> {
    snapshot: &'a Snapshot,
    kind: BucketKind,
}

impl Bucket for BucketContent<'_> {
    fn for_each(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        let keyspace = self.snapshot.keyspace();
        let users = keyspace.map(FrozenKeyspace::users);
        match self.kind {
            BucketKind::Empty => Ok(()),
            BucketKind::AuthSettings => users.map_or(Ok(()), |users| users.write_settings(visit)),
            BucketKind::Roles => users.map_or(Ok(()), |users| users.write_roles(visit)),
            BucketKind::Users => users.map_or(Ok(()), |users| users.write_users(visit)),
            BucketKind::Keys => keyspace.map_or(Ok(()), |keyspace| visit_keys(keyspace, visit)),
            BucketKind::Leases => keyspace.map_or(Ok(()), |keyspace| {
                keyspace.leases().iter().try_for_each(|(id, times)| {
                    visit(&id.to_be_bytes(), &StoredLease { id: *id, ttl_s: times.ttl_s }.encode_to_vec())
                })
            }),
            BucketKind::Meta => {
                let applied = self.snapshot.applied();
                visit(b"consistent_index", &applied.index.to_be_bytes())?;
                if let Some(summary) =
                    keyspace.map(FrozenKeyspace::summary).filter(|summary| summary.compacted > 0)
                {
                    let compacted = revision_key(Revision { main: summary.compacted, sub: 0 }, false);
                    visit(FINISHED_COMPACTION_KEY.as_bytes(), &compacted)?;
                    visit(SCHEDULED_COMPACTION_KEY.as_bytes(), &compacted)?;
                }
                visit(b"term", &applied.term.to_be_bytes())
            }
            BucketKind::V2 => {
                let mut chunks = ChunkWriter { visit, buffer: Vec::new(), number: 0 };
                self.snapshot.write_v2_to(&mut chunks)?;
                chunks.emit_chunk()
            }
        }
    }
}

/// Passes each revision of the v3 keyspace to `visit`, encoded as an element of the `key` bucket.
fn visit_keys(keyspace: &FrozenKeyspace, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
    enum BackupFailure {
        Visit(io::Error),
        Read(ArchiveError),
    }
    impl From<ArchiveError> for BackupFailure {
        fn from(error: ArchiveError) -> BackupFailure {
            BackupFailure::Read(error)
        }
    }
    let result = keyspace.for_each(|at, record| {
        // The users have buckets of their own.
        if record.kv.key == USERS_KEY {
            return Ok(());
        }
        let value = if record.is_delete {
            KeyValue { key: record.kv.key.clone(), ..KeyValue::default() }.encode_to_vec()
        } else {
            record.kv.encode_to_vec()
        };
        visit(&revision_key(at, record.is_delete), &value).map_err(BackupFailure::Visit)
    });
    result.map_err(|error| match error {
        BackupFailure::Visit(error) => error,
        BackupFailure::Read(error) => io::Error::other(error),
    })
}

fn revision_key(at: Revision, is_delete: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(REVISION_BYTES + 1);
    key.extend_from_slice(&at.main.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&u64::from(at.sub).to_be_bytes());
    key.extend(is_delete.then_some(b't'));
    key
}

/// Decodes a key of the `key` bucket. Returns the revision and whether it is a tombstone.
pub(super) fn read_revision(key: &[u8]) -> Option<(Revision, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, rest) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
    let is_delete = match rest {
        b"" => false,
        b"t" => true,
        _ => return None,
    };
    Some((Revision { main: i64::from_be_bytes(*main), sub }, is_delete))
}

/// A writer that splits a byte stream into numbered bucket elements.
struct ChunkWriter<'a, 'b> {
    visit: &'a mut ElementVisitor<'b>,
    buffer: Vec<u8>,
    number: u32,
}

impl ChunkWriter<'_, '_> {
    fn emit_chunk(&mut self) -> io::Result<()> {
        (self.visit)(&self.number.to_be_bytes(), &self.buffer)?;
        self.buffer.clear();
        self.number += 1;
        Ok(())
    }
}

impl Write for ChunkWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES {
            self.emit_chunk()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer that computes the SHA-256 of all bytes that pass through it.
struct HashingWriter<W> {
    inner: W,
    hasher: Context,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write_all(bytes)?;
        self.hasher.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a backup. Calls `report_size` with the size of the database before writing its first byte.
///
/// # Errors
/// Fails if writing to `to` or reading the v3 keyspace fails.
pub fn write<W: Write>(
    snapshot: &Snapshot,
    report_size: impl FnOnce(u64, &mut W),
    mut inner: W,
) -> io::Result<()> {
    let contents = BUCKETS.map(|(name, kind)| (name, BucketContent { snapshot, kind }));
    let layout = Layout::new(contents.iter().map(|(name, content)| (*name, content as &dyn Bucket)))?;
    report_size(layout.size(), &mut inner);
    let mut hashing_writer = HashingWriter { inner, hasher: Context::new(&SHA256) };
    layout.write(&mut hashing_writer)?;
    hashing_writer.flush()?;
    let HashingWriter { mut inner, hasher } = hashing_writer;
    inner.write_all(hasher.finish().as_ref())?;
    inner.flush()
}

/// Returns the revision of the last compaction, or 0 if there was none.
pub(super) fn compacted_revision(database: &Bolt) -> Result<i64, BackupError> {
    let mut compacted = 0;
    database.for_each("meta", &mut |key, value| {
        // A compaction that had only begun may have removed revisions too.
        if [FINISHED_COMPACTION_KEY.as_bytes(), SCHEDULED_COMPACTION_KEY.as_bytes()].contains(&key) {
            let (at, _) = read_revision(value).ok_or(BackupError::V3("last compaction"))?;
            compacted = at.main.max(compacted);
        }
        Ok::<_, BackupError>(())
    })?;
    Ok(compacted)
}

/// The contents of a backup or of an etcd snapshot.
#[derive(Debug)]
pub struct Restored {
    /// The v2 keyspace, or `None` for a snapshot that etcd wrote.
    pub tree: Option<Tree>,
    /// The v3 keyspace, without its records, which were passed to the caller.
    pub keyspace: Keyspace,
}

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Database(#[from] BoltError),
    #[error("its v2 keyspace: {0}")]
    V2(#[from] SnapshotError),
    /// An element of the backup's v3 keyspace cannot be decoded.
    #[error("the {0} of its v3 keyspace cannot be read")]
    V3(&'static str),
    /// The caller's sink could not store a record.
    #[error(transparent)]
    Sink(#[from] ArchiveError),
}

/// Returns whether `key` holds the DNS records of a host's containers. A restore skips such keys, because
/// other containers may have the addresses by then, and a restored lease would keep the stale key alive. Each
/// host rewrites its own keys.
fn holds_container_addresses(key: &[u8]) -> bool {
    let suffix = key.strip_prefix(NETWORK.as_bytes()).and_then(|rest| rest.strip_prefix(b"/names/"));
    // A key with a `+`, such as `+services`, holds no container addresses.
    suffix.is_some_and(|key| !key.contains(&b'+'))
}

/// Reads a backup. Passes the v3 records to `sink` in order, except those that hold container addresses.
///
/// The next leader restarts the TTL of every lease, as after any leader change.
///
/// # Errors
/// Returns [`BackupError`].
pub fn read(database: &Bolt, sink: &mut RecordSink<'_>) -> Result<Restored, BackupError> {
    read_keys(database, ContainerAddresses::Skipped, sink)
}

/// What happens to the keys that hold container addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerAddresses {
    Skipped,
    /// The database has the current state, and later requests may depend on those keys.
    Kept,
}

/// Works like [`read`], with a choice about the keys that hold container addresses.
///
/// # Errors
/// Returns [`BackupError`].
pub fn read_keys(
    database: &Bolt,
    addresses: ContainerAddresses,
    sink: &mut RecordSink<'_>,
) -> Result<Restored, BackupError> {
    let mut leases = StoredLeases::new();
    database.for_each("lease", &mut |_, value| {
        let lease = StoredLease::decode(value).map_err(|_| BackupError::V3("list of leases"))?;
        // The expiry does not depend on a clock, so all members restored from this backup have the same
        // state.
        let times = LeaseTimes { ttl_s: lease.ttl_s, ends_ns: lease.ttl_s.saturating_mul(SECOND_NS) };
        leases.insert(lease.id, times);
        Ok::<_, BackupError>(())
    })?;
    let compacted = compacted_revision(database)?;
    let summary = KeyspaceSummary {
        index: 0,
        revision: 0,
        compacted,
        digest: Digest::default(),
        lease_checkpoint: None,
    };
    let mut restorer = KeyspaceRestorer::new(&summary, &leases);
    let mut last_revision = Keyspace::default().revision().max(compacted);
    let mut skipped_leases = BTreeSet::new();
    database.for_each("key", &mut |key, value| {
        let damaged = || BackupError::V3("list of revisions");
        let (at, is_delete) = read_revision(key).ok_or_else(damaged)?;
        let mut kv = KeyValue::decode(Bytes::copy_from_slice(value)).map_err(|_| damaged())?;
        if is_delete {
            kv = KeyValue { key: kv.key, mod_revision: at.main, ..KeyValue::default() };
        }
        last_revision = at.main.max(last_revision);
        if addresses == ContainerAddresses::Skipped && holds_container_addresses(&kv.key) {
            skipped_leases.insert(kv.lease);
            return Ok(());
        }
        let record = KeyRecord { kv, is_delete };
        restorer.add(at, &record);
        Ok::<_, BackupError>(sink(at, record)?)
    })?;
    restorer.set_revision(last_revision);
    let mut users = Users::default();
    for (bucket, what) in [("auth", "users"), ("authRoles", "roles"), ("authUsers", "users")] {
        database.for_each(bucket, &mut |key, value| {
            let result = match bucket {
                "auth" => users.read_setting(key, value),
                "authRoles" => users.read_role(value),
                _ => users.read_user(value),
            };
            result.map_err(|InvalidElement| BackupError::V3(what))
        })?;
    }
    if !users.users.is_empty() || !users.roles.is_empty() {
        let (at, record) = users_record(&users, last_revision, None);
        restorer.add(at, &record);
        sink(at, record)?;
    }
    let mut chunks = Vec::new();
    let has_v2 = database.for_each("weft", &mut |_, value| {
        chunks.extend_from_slice(value);
        Ok::<_, BackupError>(())
    })?;
    let v2: Option<Machine> = if has_v2 { Some(snapshot::read(&*chunks, sink)?) } else { None };

    // A host notices from its failed renewal that it must publish the skipped records again. Its watch
    // notices nothing if no key has changed since the backup.
    let keyspace = restorer.finish_without_empty(skipped_leases);
    Ok(Restored { tree: v2.map(|machine| machine.tree), keyspace })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "backup_tests.rs"]
mod tests;
