//! The v3 keyspace: keys with their history, and leases.
//!
//! Every write increments the revision of the whole keyspace. Each key keeps its value at every revision
//! since the last compaction, so a client can read the past and watch from there. The rules are etcd's,
//! including the order of its checks, because the error that a client sees depends on it.
//!
//! This module uses no clocks, sockets or threads. Applying the same requests in the same order yields the
//! same responses, revisions and events on every member.
//!
//! | module | contents |
//! |---|---|
//! | [`index`] | the in-memory index of the revisions at which each key changed |
//! | [`history`] | the revisions of one key |
//! | `key_map` | the sorted map of the index |
//! | `counts` | fast key counts for any range of the index |
//! | [`records`] | the values of all revisions: the newest in memory, the rest in the on-disk archive |
//! | `recent` | the records in memory |
//! | [`cache`] | the archived records that ranges have read lately |
//! | [`changes`] | reads of the history, for watches |
//! | [`lease`] | leases, their keys, and their expiry |
//! | [`read`] | range reads at any revision |
//! | `order` | the filters, sort order and limit of a range |
//! | [`response`] | responses whose key-value pairs are loaded later |
//! | [`allowance`] | the memory that one response may take |
//! | `pruning` | which compacted history is still there, and whether it is needed |
//! | [`chunks`] | chunked range reads at a single revision |
//! | [`mod@write`] | puts, deletes, transactions |
//! | [`check`] | validation of a request before it is replicated |
//! | `authorize` | which permissions a request needs |
//! | [`request`] | the replicated requests and their responses |
//! | [`watch`] | which watches a change matches, and which notifications they get |
//! | [`retention`] | automatic compaction |
//! | [`usage`] | the sizes of the keys and their histories |
//! | [`stored`] | the serialized form, for the disk and for snapshots |

pub mod allowance;
mod authorize;
pub mod cache;
pub mod changes;
pub mod check;
pub mod chunks;
mod counts;
pub mod history;
pub mod index;
mod key_map;
pub mod lease;
mod order;
mod pruning;
pub mod read;
mod recent;
pub mod records;
pub mod request;
pub mod response;
pub mod retention;
pub mod stored;
pub mod usage;
pub mod watch;
pub mod write;

#[cfg(test)]
mod response_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use etcd_proto::mvccpb::KeyValue;

use self::index::KeyIndex;
use self::lease::V3Leases;
use self::pruning::PruningState;
use self::records::{ArchiveError, Records, Revision};
use self::request::{V3Change, V3Request, V3Response};
use self::watch::PrevKv;
use self::write::ChangeList;
use crate::auth::{self, Users};
use crate::keyspace::v2::Digest;
use crate::keyspace::v2::hash::Hasher;

/// The revision of an empty keyspace; the first write has the next one.
pub const FIRST_REVISION: i64 = 1;

/// A reference-counted key, shared by the index and the leases.
pub type KeyBytes = Arc<[u8]>;

/// The reason why a request is rejected. The messages match etcd's, because clients compare them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum V3Refusal {
    /// A request without a key.
    #[error("etcdserver: key is not provided")]
    NoKey,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put has both a value and `ignore_value`.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put has both a lease and `ignore_lease`.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction with too many operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction that writes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or sort target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSort,
    /// There is no such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The lease's id is taken.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// A time to live above [`lease::MAX_TTL_S`].
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The revision is before the last compaction.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision has not been reached.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The response would exceed its [`allowance::Allowance`]. etcd has no such limit.
    #[error("etcdserver: the response is too large for this member's memory")]
    ResponseTooLarge,
    /// The user lacks permission, or a change of users is invalid.
    #[error(transparent)]
    Users(#[from] auth::UserRefusal),
}

/// Why a request fails.
#[derive(Debug, thiserror::Error)]
pub enum V3Error {
    /// The request is refused.
    #[error(transparent)]
    Refused(#[from] V3Refusal),
    /// The records cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
}

/// The result of applying a request.
#[derive(Debug)]
pub struct V3Outcome {
    /// The response for the client.
    pub result: Result<V3Response, V3Refusal>,
    /// The changes that the request made, in order, for watchers.
    pub changes: Vec<V3Change>,
    /// The number of deletions that `changes` lacks, because there were too many. Unless it is 0, watchers
    /// must read all changes of the request from the history.
    pub unlisted_deletions: usize,
}

/// The v3 key-value store: an MVCC index, the records that it points to, the leases and the users.
#[derive(Debug)]
pub struct Keyspace {
    index: KeyIndex,
    records: Records,
    leases: V3Leases,
    /// The users and roles, decoded from the value of the empty key.
    users: Arc<Users>,
    /// The revision of the last write.
    revision: i64,
    /// The last compaction: older revisions cannot be read.
    compacted: i64,
    /// The sum of the hashes of the current versions of all keys.
    sum: u64,
    pruning: PruningState,
}

impl Default for Keyspace {
    fn default() -> Keyspace {
        Keyspace {
            index: KeyIndex::default(),
            records: Records::default(),
            leases: V3Leases::default(),
            users: Arc::default(),
            revision: FIRST_REVISION,
            compacted: 0,
            sum: 0,
            pruning: PruningState::default(),
        }
    }
}

impl Keyspace {
    /// The revision of the last write.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the revision of the last compaction, or 0 if there was none. Older revisions cannot be read.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the number of live keys, excluding the internal key that stores the users.
    pub fn len(&self) -> usize {
        let has_users = self.index.get(stored::USERS_KEY).is_some_and(|history| history.latest().is_some());
        self.index.len() - usize::from(has_users)
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory that the keys, their history and the leases take, in bytes. The values are not
    /// included, because they are kept in the archive. No delete increases this number.
    pub fn memory(&self) -> usize {
        self.index.memory() + self.leases.memory()
    }

    /// Whether nothing was ever written.
    pub fn is_untouched(&self) -> bool {
        self.revision == FIRST_REVISION
            && self.compacted == 0
            && self.leases.is_empty()
            && self.users.revision == 0
    }

    pub fn leases(&self) -> &V3Leases {
        &self.leases
    }

    /// Returns the leases that have changed since the last call, or `None` for a removed one.
    pub fn take_unpublished_leases(&mut self) -> impl Iterator<Item = (i64, Option<lease::LeaseView>)> {
        self.leases.take_unpublished(&self.users)
    }

    /// The users and roles.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Returns the users and roles as they are now. Later changes do not affect the result.
    pub fn share_users(&self) -> Arc<Users> {
        Arc::clone(&self.users)
    }

    /// The records that the index points to.
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// Returns the records mutably, so that they can be flushed to the archive.
    pub fn records_mut(&mut self) -> &mut Records {
        &mut self.records
    }

    /// Applies a request.
    ///
    /// # Errors
    /// Returns [`ArchiveError`] if a record that the request needs cannot be read; the member must stop.
    pub fn apply(&mut self, request: V3Request) -> Result<V3Outcome, ArchiveError> {
        let mut changes = ChangeList::default();
        let result = match self.execute(request, &mut changes) {
            Ok(response) => Ok(response),
            Err(V3Error::Refused(refusal)) => Err(refusal),
            Err(V3Error::Archive(error)) => return Err(error),
        };
        Ok(V3Outcome { result, changes: changes.listed, unlisted_deletions: changes.unlisted_deletions })
    }

    /// Returns a hash of the current keys, the leases, and the current and compacted revisions. This takes
    /// constant time. The result depends neither on which records are archived nor on the progress of
    /// pruning.
    pub fn digest(&self) -> Digest {
        let mut hasher = Hasher::default();
        for number in [self.revision, self.compacted] {
            hasher.write(&number.to_le_bytes());
        }
        hasher.write_u64(self.sum);
        hasher.write_u64(self.leases.sum());
        hasher.finish()
    }

    /// Computes etcd's `HashKV`: a hash of everything that can be read up to `revision`, which is equal on
    /// all members. Returns the hash and the revision that it covers.
    ///
    /// # Errors
    /// Returns [`V3Refusal`] if the revision cannot be read.
    pub fn hash_until(&self, revision: i64) -> Result<(u32, i64), V3Refusal> {
        let revision = self.resolve_revision(revision)?;
        let sum = self.index.hash_between(self.compacted, revision);
        let mut hasher = Hasher::default();
        hasher.write_u64(sum);
        let hash = hasher.finish().bytes().first_chunk().map_or(0, |start| u32::from_le_bytes(*start));
        Ok((hash, revision))
    }

    /// Checks that `revision` can be read and returns it. Zero or less stands for the current revision.
    fn resolve_revision(&self, revision: i64) -> Result<i64, V3Refusal> {
        match revision {
            ..=0 => Ok(self.revision),
            _ if revision > self.revision => Err(V3Refusal::FutureRevision),
            _ if revision < self.compacted => Err(V3Refusal::Compacted),
            _ => Ok(revision),
        }
    }

    /// Returns the revision at which pruning stops short of the last compaction, because a response that has
    /// begun before it is still in progress.
    pub fn history_held_at(&self) -> Option<i64> {
        self.pruning.held_at()
    }

    /// Lets pruning pass the responses that hold the history. They may then fail, but are never wrong.
    pub fn release_history(&mut self) {
        self.pruning.release_holds();
    }

    /// Whether all records that the compaction at `compacted` has made unreadable have left the archive.
    pub fn has_removed(&self, compacted: i64) -> bool {
        self.pruning.pruned() >= compacted && !self.index.is_pruning() && !self.records.has_pending_removals()
    }

    /// Removes compacted revisions from at most `max_keys` keys. Returns the number of revisions removed, or
    /// `None` if there is nothing left to prune for now. Pruning only frees memory and disk space, and is
    /// invisible to readers.
    pub fn prune(&mut self, max_keys: usize) -> Option<usize> {
        if self.pruning.advance(self.compacted) {
            self.index.restart_pruning();
        }
        let records = &mut self.records;
        let mut removed = 0;
        let had_work = self.index.prune(self.pruning.pruned(), max_keys, |revision| {
            removed += 1;
            records.remove(revision);
        });
        had_work.then_some(removed)
    }

    /// Returns the value that a key had before its change at `revision`, or `None` if it had none or the
    /// value was compacted.
    ///
    /// # Errors
    /// Fails if the record cannot be read from the archive.
    pub fn prev_kv(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, ArchiveError> {
        let Some((at, _)) = self.previous_version(key, revision) else { return Ok(None) };
        Ok(self.records.get(at)?.map(|record| record.kv.clone()))
    }

    /// Like [`Keyspace::prev_kv`], but only measures a key-value pair that has more than `max_bytes`.
    ///
    /// # Errors
    /// Fails if the record cannot be read from the archive.
    pub fn prev_kv_within(&self, change: &V3Change, max_bytes: usize) -> Result<PrevKv, ArchiveError> {
        Ok(match self.previous_version(&change.kv().key, change.at.main) {
            None => PrevKv::None,
            Some((_, bytes)) if bytes > max_bytes => PrevKv::Unloaded { bytes },
            Some((at, _)) => {
                self.records.get(at)?.map_or(PrevKv::None, |record| PrevKv::Loaded(record.kv.clone()))
            }
        })
    }

    /// Returns the position and encoded size of the version that a key had before `revision`.
    fn previous_version(&self, key: &[u8], revision: i64) -> Option<(Revision, usize)> {
        let before = revision - 1;
        if before < self.compacted.max(FIRST_REVISION) {
            return None;
        }
        self.index.get(key)?.visible_before(Revision::after(before))
    }
}
