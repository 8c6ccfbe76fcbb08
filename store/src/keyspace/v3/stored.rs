//! Serializes the v3 keyspace for the disk and for snapshots, and restores it from that form.
//!
//! Pruning may lag behind a compaction by a different amount on each member. The stored form therefore
//! depends only on the last compaction: it holds each key's value at that revision, and its changes since
//! then. Two members with the same state produce the same records.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::mvccpb::KeyValue;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::Keyspace;
pub use super::history::RecordHash;
pub use super::lease::LeaseTimes;
use super::lease::V3Leases;
use super::records::{Archive, ArchiveError, KeyRecord, RecentRecords, Revision, UnwrittenRecords};
use crate::auth::Users;
use crate::keyspace::v2::Digest;

/// The header of a stored keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceSummary {
    /// The Raft index of the last entry applied to the keyspace.
    pub index: u64,
    /// The revision of the last write.
    pub revision: i64,
    /// The revision of the last compaction.
    pub compacted: i64,
    /// The value of [`Keyspace::digest`].
    pub digest: Digest,
    /// The time of the last lease checkpoint ([`V3Leases::checkpoint`]). Segments store it after the other
    /// fields, where releases without lease checkpoints ignore it. Snapshots omit it, because the leader's
    /// next lease checkpoint follows within seconds.
    #[serde(skip)]
    pub lease_checkpoint: Option<i64>,
}

/// Leases by their ids.
pub type StoredLeases = BTreeMap<i64, LeaseTimes>;
/// The leases that were granted or renewed, with `None` for those that were removed.
pub type LeaseChanges = BTreeMap<i64, Option<LeaseTimes>>;

/// The changes since the archive was last written.
#[derive(Debug)]
pub struct UnsavedChanges {
    /// The header of the keyspace after these changes.
    pub summary: KeyspaceSummary,
    pub records: UnwrittenRecords,
    pub leases: LeaseChanges,
}

impl Keyspace {
    /// Returns the header to store. `index` is the Raft index of the last applied entry.
    pub fn summary(&self, index: u64) -> KeyspaceSummary {
        KeyspaceSummary {
            index,
            revision: self.revision,
            compacted: self.compacted,
            digest: self.digest(),
            lease_checkpoint: self.leases.checkpoint(),
        }
    }

    /// Returns the changes that are not in the archive yet. The records stay readable, and are returned again
    /// by later calls, until [`super::records::Records::forget_written`] is called. Lease changes are
    /// returned only once.
    pub fn take_changes(&mut self, index: u64) -> UnsavedChanges {
        let summary = self.summary(index);
        let ids = self.leases.take_changed();
        let leases = ids.into_iter().map(|id| (id, self.leases.get(id).map(super::lease::V3Lease::times)));
        UnsavedChanges { summary, leases: leases.collect(), records: self.records.take_unwritten() }
    }

    /// Takes back the lease changes of a write that has failed, so that [`Keyspace::take_changes`] returns
    /// them again.
    pub fn keep_unsaved(&mut self, leases: LeaseChanges) {
        self.leases.mark_changed(leases.into_keys());
    }

    /// Returns a point-in-time copy of the keyspace, to send to another member. The cost is proportional to
    /// the number of records in memory, plus a scan of all keys while pruning is in progress.
    pub fn freeze(&self, index: u64) -> FrozenKeyspace {
        let mut removed = self.records.pending_removals();
        if self.index.is_pruning() || self.pruning.pruned() < self.compacted {
            removed.extend(self.index.unpruned(self.compacted));
        }
        removed.sort_unstable();
        removed.dedup();
        FrozenKeyspace {
            summary: self.summary(index),
            leases: self.leases.iter().map(|(id, lease)| (id, lease.times())).collect(),
            users: self.share_users(),
            in_memory: self.records.all_in_memory(),
            removed,
            archive: self.records.view(),
        }
    }
}

/// An immutable point-in-time copy of a keyspace. It holds in memory only the records that are not archived
/// yet.
#[derive(Debug, Clone)]
pub struct FrozenKeyspace {
    summary: KeyspaceSummary,
    leases: StoredLeases,
    users: Arc<Users>,
    /// Records that may not be in the archive, oldest first.
    in_memory: [Arc<RecentRecords>; 2],
    /// The compacted revisions that are still in the archive or in memory, in order.
    removed: Vec<Revision>,
    archive: Option<Arc<dyn Archive>>,
}

impl FrozenKeyspace {
    /// Returns the header of the keyspace.
    pub fn summary(&self) -> &KeyspaceSummary {
        &self.summary
    }

    pub fn leases(&self) -> &StoredLeases {
        &self.leases
    }

    /// Returns the users and roles, which are also stored as a record.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Builds a mutable keyspace with all records in memory.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    pub fn thaw(&self) -> Result<Keyspace, ArchiveError> {
        let mut restorer = KeyspaceRestorer::new(&self.summary, &self.leases);
        let mut records = RecentRecords::new();
        self.for_each(|at, record| {
            restorer.add(at, record);
            records.insert(at, Arc::new(record.clone()));
            Ok::<_, ArchiveError>(())
        })?;
        let mut keyspace = restorer.finish();
        keyspace.records.load(records);
        Ok(keyspace)
    }

    /// Calls `visit` with every record, in the order of revisions.
    ///
    /// # Errors
    /// Returns the first error from `visit` or from the archive.
    pub fn for_each<E: From<ArchiveError>>(
        &self,
        mut visit: impl FnMut(Revision, &KeyRecord) -> Result<(), E>,
    ) -> Result<(), E> {
        let is_retained = |at: &Revision| self.removed.binary_search(at).is_err();
        let in_memory = || self.in_memory.iter().flat_map(|records| records.iter());
        let first_in_memory = in_memory().next().map(|(at, _)| at);
        let mut result = Ok(());
        if let Some(archive) = &self.archive {
            archive.scan(Revision::FIRST, &mut |at, record| {
                // Records that were being written may be both in the archive and in memory.
                let more = first_in_memory.is_none_or(|first_in_memory| at < first_in_memory);
                if more && is_retained(&at) {
                    result = visit(at, &record);
                }
                more && result.is_ok()
            })?;
        }
        result?;
        in_memory().filter(|(at, _)| is_retained(at)).try_for_each(|(at, record)| visit(at, &record))
    }
}

/// Builds the record that stores the users and roles. `before` is the create revision and version of the
/// previous such record.
pub fn users_record(users: &Users, main: i64, before: Option<(i64, i64)>) -> (Revision, KeyRecord) {
    let at = Revision { main, sub: FIRST_USERS_SUB + users.revision };
    let (create_revision, puts) = before.unwrap_or((main, 0));
    let kv = KeyValue {
        create_revision,
        mod_revision: main,
        version: puts + 1,
        value: users.encode_to_vec().into(),
        ..KeyValue::default()
    };
    (at, KeyRecord { kv, is_delete: false })
}

/// The key under which users and roles are stored. Requests cannot name it, and all ranges begin after it.
pub const USERS_KEY: &[u8] = &[];
/// The first sub-revision for changes to users. It is above those of any transaction, so that records stay in
/// order.
pub const FIRST_USERS_SUB: u32 = 1 << 31;

/// Rebuilds a keyspace from stored records.
#[derive(Debug)]
pub struct KeyspaceRestorer {
    keyspace: Keyspace,
    /// The last record of [`USERS_KEY`].
    users: Option<(Revision, Bytes)>,
}

impl KeyspaceRestorer {
    /// Starts a restore from the stored header and leases.
    pub fn new(summary: &KeyspaceSummary, stored: &StoredLeases) -> KeyspaceRestorer {
        let mut leases = V3Leases::default();
        for (id, LeaseTimes { ttl_s, ends_ns }) in stored {
            leases.restore(*id, *ttl_s, *ends_ns);
        }
        if let Some(at_ns) = summary.lease_checkpoint {
            leases.set_checkpoint(at_ns);
        }
        let revision = summary.revision;
        let compacted = summary.compacted;
        KeyspaceRestorer {
            keyspace: Keyspace { leases, revision, compacted, ..Keyspace::default() },
            users: None,
        }
    }

    /// Indexes a record, which must be newer than those that were added before. The record itself is not
    /// kept: the caller stores it in the keyspace's [`super::records::Records`].
    pub fn add(&mut self, at: Revision, record: &KeyRecord) {
        self.add_hashed(at, record, RecordHash::of(record));
    }

    /// Works like [`KeyspaceRestorer::add`] for a record whose hash another thread has computed.
    pub fn add_hashed(&mut self, at: Revision, record: &KeyRecord, hash: RecordHash) {
        let Keyspace { index, compacted, .. } = &mut self.keyspace;
        if record.is_delete && at.main == *compacted && index.get(&record.kv.key).is_none() {
            index.push_final_deletion(at);
            return;
        }

        index.push(at, record, hash);
        if record.kv.key == USERS_KEY && self.users.as_ref().is_none_or(|(last, _)| *last < at) {
            self.users = Some((at, record.kv.value.clone()));
        }
    }

    /// Sets the keyspace's revision, for sources where it is only known after the records have been read.
    pub fn set_revision(&mut self, revision: i64) {
        self.keyspace.revision = revision;
    }

    /// Works like [`KeyspaceRestorer::finish`], but omits those of these leases that have no key.
    pub fn finish_without_empty(self, leases: impl IntoIterator<Item = i64>) -> Keyspace {
        let mut keyspace = self.finish();
        for id in leases {
            if keyspace.leases.get(id).is_some_and(|lease| lease.keys().next().is_none()) {
                keyspace.leases.take(id);
            }
        }
        keyspace.leases.take_changed();
        keyspace
    }

    /// Returns the restored keyspace. All records must have been added.
    pub fn finish(self) -> Keyspace {
        let mut keyspace = self.keyspace;
        if let Some((_, users)) = self.users {
            keyspace.users = Arc::new(Users::from_stored(&users));
        }
        for (key, history) in keyspace.index.iter() {
            if let Some(latest) = history.latest() {
                keyspace.sum = keyspace.sum.wrapping_add(latest.hash);
                keyspace.leases.attach(latest.lease, key);
            }
        }
        // The keyspace may have been stored before or in the middle of pruning.
        if keyspace.pruning.advance(keyspace.compacted) {
            keyspace.index.restart_pruning();
        }
        keyspace
    }
}

/// The size of the header before a record's key and value: `main:u64 sub:u32 is_delete:u8`, big-endian.
const HEADER_BYTES: usize = 13;

/// Appends a record in its stored form.
pub fn encode(at: Revision, record: &KeyRecord, to: &mut Vec<u8>) {
    to.extend_from_slice(&at.main.to_be_bytes());
    to.extend_from_slice(&at.sub.to_be_bytes());
    to.push(u8::from(record.is_delete));
    to.reserve(record.kv.encoded_len());
    record.kv.encode(to).expect("the buffer has enough capacity");
}

/// Decodes a stored record. Returns `None` if it is malformed.
pub fn decode(stored: &[u8]) -> Option<(Revision, KeyRecord)> {
    let at = revision(stored)?;
    let is_delete = match stored.get(HEADER_BYTES - 1)? {
        0 => false,
        1 => true,
        _ => return None,
    };
    // The key and the value share one copy. From a slice, each would need two allocations.
    let kv = KeyValue::decode(Bytes::copy_from_slice(stored.get(HEADER_BYTES..)?)).ok()?;
    Some((at, KeyRecord { kv, is_delete }))
}

/// Decodes only the revision from the header of a stored record.
pub fn revision(stored: &[u8]) -> Option<Revision> {
    let (main, rest) = stored.split_first_chunk()?;
    let sub = rest.first_chunk()?;
    Some(Revision { main: i64::from_be_bytes(*main), sub: u32::from_be_bytes(*sub) })
}
