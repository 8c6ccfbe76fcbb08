//! The v3 keyspace: keys with their history, and leases.
//!
//! Every write increments the revision of the whole keyspace. Each key keeps its value at every revision since the last compaction, so
//! a client can read the past and watch from there. The rules are etcd's, including the order of its checks, because the error that a
//! client sees depends on it.
//!
//! Everything here is a function of the requests applied: no clock, no socket, no thread. The same requests in the same order
//! give the same answers, revisions and events on every member.
//!
//! | module | holds |
//! |---|---|
//! | [`index`] | in memory for each key: at which revisions it changed |
//! | `counts` | how many keys there are in any part of the index |
//! | [`records`] | what each revision has written: the newest in memory, all others in an archive |
//! | [`lease`] | leases, their keys, and when they end |
//! | [`read`] | ranges, at any revision |
//! | [`chunks`] | a range in parts, all of one revision |
//! | [`write`] | puts, deletes, transactions |
//! | [`check`] | validation of a request before it is replicated |
//! | `authorize` | which permissions a request needs |
//! | [`request`] | the replicated requests and their responses |
//! | [`watch`] | which watches a change matches, and which notices they get |
//! | [`retention`] | automatic compaction |
//! | [`stored`] | what goes to disk and to other members |

mod authorize;
pub mod check;
pub mod chunks;
mod counts;
pub mod index;
pub mod lease;
pub mod read;
pub mod records;
pub mod request;
pub mod retention;
pub mod stored;
pub mod watch;
pub mod write;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use etcd_proto::mvccpb::KeyValue;

use self::index::KeyIndex;
use self::lease::V3Leases;
use self::records::{ArchiveError, Records, Revision};
use self::request::{V3Answer, V3Change, V3Request};
use crate::auth::{self, Users};
use crate::keyspace::v2::Digest;
use crate::keyspace::v2::hash::Hasher;

/// The revision of an empty keyspace; the first write has the next one.
pub const FIRST_REVISION: i64 = 1;

/// A key; the index and the leases share it.
pub type KeyBytes = Arc<[u8]>;

/// Why a request is refused. The words are etcd's, because clients compare them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum V3Refusal {
    /// A request without a key.
    #[error("etcdserver: key is not provided")]
    NoKey,
    /// There is no such key, and the put is to keep its value or its lease.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A value beside `ignore_value`.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A lease beside `ignore_lease`.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction with too many operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction that writes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The request asks for an order that does not exist.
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
    /// The answer, for the client.
    pub result: Result<V3Answer, V3Refusal>,
    /// What has changed, in order, for watchers.
    pub changes: Vec<V3Change>,
}

#[derive(Debug)]
pub struct Keyspace {
    index: KeyIndex,
    records: Records,
    leases: V3Leases,
    /// The users and roles, decoded from the value of the empty key.
    users: Users,
    /// The revision of the last write.
    revision: i64,
    /// The last compaction: older revisions cannot be read.
    compacted: i64,
    /// The sum of the hashes of all keys as they are now.
    sum: u64,
}

impl Default for Keyspace {
    fn default() -> Keyspace {
        Keyspace {
            index: KeyIndex::default(),
            records: Records::default(),
            leases: V3Leases::default(),
            users: Users::default(),
            revision: FIRST_REVISION,
            compacted: 0,
            sum: 0,
        }
    }
}

impl Keyspace {
    /// The revision of the last write.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; 0 if there was none. Older ones cannot be read.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// How many keys there are.
    pub fn len(&self) -> usize {
        let has_users = self.index.get(stored::USERS_KEY).is_some_and(|history| history.latest().is_some());
        self.index.len() - usize::from(has_users)
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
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

    /// The users and roles.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// The records that the index points to.
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// The same, for writing them to the archive.
    pub fn records_mut(&mut self) -> &mut Records {
        &mut self.records
    }

    /// Applies a request.
    ///
    /// # Errors
    /// [`ArchiveError`] if a record that the request needs cannot be read; the member must stop.
    pub fn apply(&mut self, request: V3Request) -> Result<V3Outcome, ArchiveError> {
        let mut changes = Vec::new();
        match self.answer(request, &mut changes) {
            Ok(answer) => Ok(V3Outcome { result: Ok(answer), changes }),
            Err(V3Error::Refused(refusal)) => Ok(V3Outcome { result: Err(refusal), changes }),
            Err(V3Error::Archive(error)) => Err(error),
        }
    }

    /// A hash of all keys as they are now, the leases and the revisions. It costs nothing, and depends neither on what is in
    /// the archive nor on how far a compaction has got.
    pub fn digest(&self) -> Digest {
        let mut hasher = Hasher::default();
        for number in [self.revision, self.compacted] {
            hasher.write(&number.to_le_bytes());
        }
        hasher.write_u64(self.sum);
        hasher.write_u64(self.leases.sum());
        hasher.finish()
    }

    /// A hash of everything that can be read up to `revision`, equal on all members: what etcd calls `HashKV`. Returns it with
    /// the revision that it was computed for.
    ///
    /// # Errors
    /// [`V3Refusal`] if the revision cannot be read.
    pub fn hash_until(&self, revision: i64) -> Result<(u32, i64), V3Refusal> {
        let revision = self.readable(revision)?;
        let sum = self.index.hash_between(self.compacted, revision);
        let mut hasher = Hasher::default();
        hasher.write_u64(sum);
        let hash = hasher.finish().bytes().first_chunk().map_or(0, |start| u32::from_le_bytes(*start));
        Ok((hash, revision))
    }

    /// The revision to read at: the current one for 0 and below.
    fn readable(&self, revision: i64) -> Result<i64, V3Refusal> {
        match revision {
            ..=0 => Ok(self.revision),
            _ if revision > self.revision => Err(V3Refusal::FutureRevision),
            _ if revision < self.compacted => Err(V3Refusal::Compacted),
            _ => Ok(revision),
        }
    }

    /// Removes compacted revisions from at most `keys` keys. Returns how many revisions it has removed; `None` if there is nothing left
    /// to do. This only frees memory and disk space: no read can tell.
    pub fn prune(&mut self, keys: usize) -> Option<usize> {
        let (records, mut removed) = (&mut self.records, 0);
        let is_due = self.index.prune(self.compacted, keys, |revision| {
            removed += 1;
            records.remove(revision);
        });
        is_due.then_some(removed)
    }

    /// The changes from revision `from` on, for a watch that starts in the past: at most `most`, plus the rest of the last revision.
    ///
    /// # Errors
    /// [`V3Error`]: the revision was compacted, or a record cannot be read.
    pub fn changes_since(&self, from: i64, most: usize) -> Result<Vec<V3Change>, V3Error> {
        if from < self.compacted {
            return Err(V3Refusal::Compacted.into());
        }
        let found = self.records.since(Revision { main: from, sub: 0 }, most)?;
        Ok(found.into_iter().map(V3Change::from).collect())
    }

    /// The value that a key had before it was changed at `revision`; `None` if it had none, or it was compacted.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn before(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, ArchiveError> {
        let before = revision - 1;
        if before < self.compacted.max(FIRST_REVISION) {
            return Ok(None);
        }
        let Some(at) = self.index.get(key).and_then(|history| history.at(before)) else { return Ok(None) };
        Ok(self.records.get(at)?.map(|record| record.kv.clone()))
    }
}
