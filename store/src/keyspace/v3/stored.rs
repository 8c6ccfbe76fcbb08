//! The form in which the keyspace goes to disk and to other members, and how it is restored.
//!
//! Pruning may lag behind a compaction, differently on each member. So the stored form depends only on the last compaction: for each
//! key, its value then and its changes since. Two members with the same state produce the same records.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::mvccpb::KeyValue;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::Keyspace;
pub use super::lease::LeaseTimes;
use super::lease::V3Leases;
use super::records::{Archive, ArchiveError, KeyRecord, RecentRecords, Revision, UnwrittenRecords};
use crate::auth::Users;
use crate::keyspace::v2::Digest;

/// The header of a stored keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceSummary {
    /// The raft index up to which entries are applied to it.
    pub index: u64,
    /// [`Keyspace::revision`].
    pub revision: i64,
    /// [`Keyspace::compacted`].
    pub compacted: i64,
    /// [`Keyspace::digest`].
    pub digest: Digest,
    /// [`V3Leases::checkpoint`]. A segment has it after the other fields, where earlier releases do not look. A snapshot has none,
    /// because the leader's next checkpoint follows in seconds.
    #[serde(skip)]
    pub lease_checkpoint: Option<i64>,
}

/// Leases by their ids.
pub type StoredLeases = BTreeMap<i64, LeaseTimes>;
/// Leases that were granted or renewed, and `None` for those that have ended.
pub type LeaseChanges = BTreeMap<i64, Option<LeaseTimes>>;

/// What has changed since the archive was written.
#[derive(Debug)]
pub struct UnsavedChanges {
    /// The keyspace with them.
    pub summary: KeyspaceSummary,
    pub records: UnwrittenRecords,
    pub leases: LeaseChanges,
}

impl Keyspace {
    /// A description of the keyspace, to which the entries up to raft index `index` are applied.
    pub fn summary(&self, index: u64) -> KeyspaceSummary {
        KeyspaceSummary {
            index,
            revision: self.revision,
            compacted: self.compacted,
            digest: self.digest(),
            lease_checkpoint: self.leases.checkpoint(),
        }
    }

    /// Takes what the archive lacks. The records can still be read until [`super::records::Records::forget_written`], and are in the
    /// next changes again if that is not called; the leases are not.
    pub fn take_changes(&mut self, index: u64) -> UnsavedChanges {
        let summary = self.summary(index);
        let ids = self.leases.take_changed();
        let leases = ids.into_iter().map(|id| (id, self.leases.get(id).map(super::lease::V3Lease::times)));
        UnsavedChanges { summary, leases: leases.collect(), records: self.records.take_unwritten() }
    }

    /// The keyspace as it is at this moment, for another member. Costs as much as there are records in memory; while a
    /// compaction is being carried out, also a walk through all keys.
    pub fn freeze(&self, index: u64) -> FrozenKeyspace {
        let mut removed = self.records.pending_removals();
        removed.extend(self.index.unpruned(self.compacted));
        removed.sort_unstable();
        removed.dedup();
        FrozenKeyspace {
            summary: self.summary(index),
            leases: self.leases.iter().map(|(id, lease)| (id, lease.times())).collect(),
            users: self.users.clone(),
            in_memory: self.records.all_in_memory(),
            removed,
            archive: self.records.view(),
        }
    }
}

/// A keyspace at one moment. It does not change any more, and takes no more memory than what is not in the archive yet.
#[derive(Debug, Clone)]
pub struct FrozenKeyspace {
    summary: KeyspaceSummary,
    leases: StoredLeases,
    users: Users,
    /// Records that may not be in the archive, oldest first.
    in_memory: [Arc<RecentRecords>; 2],
    /// The compacted revisions that are still in the archive or in memory, in order.
    removed: Vec<Revision>,
    archive: Option<Arc<dyn Archive>>,
}

impl FrozenKeyspace {
    /// Its header.
    pub fn summary(&self) -> &KeyspaceSummary {
        &self.summary
    }

    pub fn leases(&self) -> &StoredLeases {
        &self.leases
    }

    /// The users and roles; they are among the records too.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// The keyspace with all its records in memory.
    ///
    /// # Errors
    /// Those of the archive.
    pub fn thaw(&self) -> Result<Keyspace, ArchiveError> {
        let (mut restoring, mut records) =
            (Restoring::new(&self.summary, &self.leases), RecentRecords::new());
        self.for_each(|at, record| {
            restoring.add(at, record);
            records.insert(at, Arc::new(record.clone()));
            Ok::<_, ArchiveError>(())
        })?;
        let mut keyspace = restoring.finish();
        keyspace.records.load(records);
        Ok(keyspace)
    }

    /// Calls `take` with every record, in the order of revisions.
    ///
    /// # Errors
    /// Those of `take` and of the archive.
    pub fn for_each<E: From<ArchiveError>>(
        &self,
        mut take: impl FnMut(Revision, &KeyRecord) -> Result<(), E>,
    ) -> Result<(), E> {
        let is_there = |at: &Revision| self.removed.binary_search(at).is_err();
        let in_memory = || self.in_memory.iter().flat_map(|records| records.iter());
        let first = in_memory().next().map(|(at, _)| *at);
        let mut taken = Ok(());
        if let Some(archive) = &self.archive {
            archive.scan(Revision { main: 0, sub: 0 }, &mut |at, record| {
                // Records that were being written may be in both.
                let more = first.is_none_or(|first| at < first);
                if more && is_there(&at) {
                    taken = take(at, &record);
                }
                more && taken.is_ok()
            })?;
        }
        taken?;
        in_memory().filter(|(at, _)| is_there(at)).try_for_each(|(at, record)| take(*at, record))
    }
}

/// The record that holds users and roles.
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

/// The key whose value are the users and roles. Requests cannot name it, and ranges begin after it.
pub const USERS_KEY: &[u8] = &[];
/// The changes of users within a revision count from here: behind those of any transaction, so that records stay in order.
pub const FIRST_USERS_SUB: u32 = 1 << 31;

/// A keyspace that is put together from what was stored.
#[derive(Debug)]
pub struct Restoring {
    keyspace: Keyspace,
    /// The last record of [`USERS_KEY`].
    users: Option<(Revision, Bytes)>,
}

impl Restoring {
    /// Begins with what the stored keyspace says of itself, and its leases.
    pub fn new(summary: &KeyspaceSummary, stored: &StoredLeases) -> Restoring {
        let mut leases = V3Leases::default();
        for (id, LeaseTimes { ttl_s, ends_ns }) in stored {
            leases.restore(*id, *ttl_s, *ends_ns);
        }
        if let Some(at_ns) = summary.lease_checkpoint {
            leases.note_checkpoint(at_ns);
        }
        let (revision, compacted) = (summary.revision, summary.compacted);
        Restoring { keyspace: Keyspace { leases, revision, compacted, ..Keyspace::default() }, users: None }
    }

    /// Indexes a record; they may come in any order. The record itself is not kept: the caller stores it in the keyspace's
    /// [`super::records::Records`].
    pub fn add(&mut self, at: Revision, record: &KeyRecord) {
        self.keyspace.index.restore(at, record);
        if record.kv.key == USERS_KEY && self.users.as_ref().is_none_or(|(last, _)| *last < at) {
            self.users = Some((at, record.kv.value.clone()));
        }
    }

    /// The keyspace's revision is this one, which was not known before the records.
    pub fn reach(&mut self, revision: i64) {
        self.keyspace.revision = revision;
    }

    /// The keyspace, once it has all records.
    pub fn finish(self) -> Keyspace {
        let mut keyspace = self.keyspace;
        if let Some((_, users)) = self.users {
            keyspace.users = Users::stored(&users);
        }
        for (key, history) in keyspace.index.iter() {
            if let Some(latest) = history.latest() {
                keyspace.sum = keyspace.sum.wrapping_add(latest.hash);
                keyspace.leases.attach(latest.lease, key);
            }
        }
        // The keyspace may have been stored in the middle of pruning.
        if keyspace.compacted > 0 {
            keyspace.index.prune_anew();
        }
        keyspace
    }
}

/// Bytes of a record before its key and value: `main:u64 sub:u32 is_delete:u8`, in network order.
const HEAD_BYTES: usize = 13;

/// Appends a record in its stored form.
pub fn encode(at: Revision, record: &KeyRecord, to: &mut Vec<u8>) {
    to.extend_from_slice(&at.main.to_be_bytes());
    to.extend_from_slice(&at.sub.to_be_bytes());
    to.push(u8::from(record.is_delete));
    to.reserve(record.kv.encoded_len());
    record.kv.encode(to).expect("there is room");
}

/// The record of a stored form; `None` if it is none.
pub fn decode(stored: &[u8]) -> Option<(Revision, KeyRecord)> {
    let at = revision(stored)?;
    let is_delete = match stored.get(HEAD_BYTES - 1)? {
        0 => false,
        1 => true,
        _ => return None,
    };
    let kv = KeyValue::decode(stored.get(HEAD_BYTES..)?).ok()?;
    Some((at, KeyRecord { kv, is_delete }))
}

/// The revision with which a stored record begins.
pub fn revision(stored: &[u8]) -> Option<Revision> {
    let (main, rest) = stored.split_first_chunk()?;
    let sub = rest.first_chunk()?;
    Some(Revision { main: i64::from_be_bytes(*main), sub: u32::from_be_bytes(*sub) })
}
