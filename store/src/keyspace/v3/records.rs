//! Stores the key-value records of all v3 revisions. The newest are in memory, and the rest are in an
//! [`Archive`].
//!
//! ```text
//! write --> recent --take_unwritten--> writing --forget_written--> archive
//! read  <----- the first of the three that has the record -------------+
//! ```
//!
//! In a running member, the archive is on disk ([`crate::storage::segments`]). It is written asynchronously,
//! because the Raft log already has every change. Without an archive, as in tests and the simulation, all
//! records stay in memory. A [`RecordCache`] keeps some of the archived records that ranges have read.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::mvccpb::KeyValue;

use super::KeyBytes;
use super::cache::RecordCache;
pub use super::recent::RecentRecords;

/// The memory overhead of a record, excluding its key and value.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// Identifies a change by its revision and its position in that revision, since a transaction can make
/// several changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The keyspace's revision.
    pub main: i64,
    /// The zero-based position of the change in its revision.
    pub sub: u32,
}

impl Revision {
    /// The position that no change precedes.
    pub const FIRST: Revision = Revision { main: 0, sub: 0 };

    /// Returns the position that follows all changes up to the revision `main`.
    pub fn after(main: i64) -> Revision {
        Revision { main: main + 1, sub: 0 }
    }
}

/// The record of one change of a key.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyRecord {
    /// The key with its new value; for a delete, only the key and the revision.
    pub kv: KeyValue,
    /// Whether the key was deleted.
    pub is_delete: bool,
}

impl KeyRecord {
    /// Returns the record of the deletion of `key` at the revision `main`.
    pub(super) fn deletion(key: &[u8], main: i64) -> KeyRecord {
        let kv = KeyValue { key: Bytes::copy_from_slice(key), mod_revision: main, ..KeyValue::default() };
        KeyRecord { kv, is_delete: true }
    }

    /// Returns the size of the key and the value.
    pub(super) fn bytes(&self) -> usize {
        self.kv.key.len() + self.kv.value.len()
    }

    /// Returns the approximate memory that the record takes.
    pub(super) fn memory(&self) -> usize {
        self.bytes() + RECORD_OVERHEAD_BYTES
    }
}

/// An error in reading or writing the archive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("v3 keyspace: {0}")]
pub struct ArchiveError(pub String);

/// Storage for records outside of memory. Its contents never change spontaneously: [`Records`] alone
/// determines when a record counts as written.
pub trait Archive: Debug + Send + Sync {
    /// Returns the record of a revision, or `None` if it was removed.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    fn get(&self, at: Revision) -> Result<Option<KeyRecord>, ArchiveError>;

    /// Calls `visit` with the result of [`Archive::get`] for each of `revisions`, in order. The revisions
    /// must be ascending.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    fn get_each(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(Option<KeyRecord>),
    ) -> Result<(), ArchiveError> {
        revisions.iter().try_for_each(|at| self.get(*at).map(&mut *visit))
    }

    /// Calls `visit` with each record from `from` on, in order, until it returns `false`.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    fn scan(
        &self,
        from: Revision,
        visit: &mut dyn FnMut(Revision, KeyRecord) -> bool,
    ) -> Result<(), ArchiveError>;

    /// Returns a point-in-time view of the archive, for a long-running reader.
    fn view(&self) -> Arc<dyn Archive>;
}

/// The changes that must be written to the archive, atomically.
#[derive(Debug, Clone, Default)]
pub struct UnwrittenRecords {
    pub added: Arc<RecentRecords>,
    /// The revisions to remove. The revisions of one key are adjacent and oldest first, so that a tombstone
    /// is never removed before the values that it hides.
    pub removed: Arc<Vec<Revision>>,
}

/// A point-in-time view of the archive, from which a range loads its records.
#[derive(Debug)]
pub(super) struct RangeSource {
    archive: Arc<dyn Archive>,
    cache: Arc<RecordCache>,
}

impl RangeSource {
    /// Works like [`Archive::get_each`], and offers each record to the cache.
    pub(super) fn get_each(
        &self,
        revisions: &[Revision],
        mut visit: impl FnMut(Option<KeyRecord>),
    ) -> Result<(), ArchiveError> {
        let mut remaining = revisions.iter();
        self.archive.get_each(revisions, &mut |record| {
            if let (Some(at), Some(record)) = (remaining.next(), &record) {
                self.cache.offer(*at, record);
            }
            visit(record);
        })
    }
}

/// The records of all revisions: a write buffer in memory in front of an optional archive.
#[derive(Debug, Default)]
pub struct Records {
    recent: RecentRecords,
    removed: Vec<Revision>,
    /// The last result of [`Records::take_unwritten`], until it is written.
    writing: UnwrittenRecords,
    archive: Option<Arc<dyn Archive>>,
    cache: Arc<RecordCache>,
}

impl Records {
    /// Sets the archive that stores the records from now on.
    pub fn set_archive(&mut self, archive: Arc<dyn Archive>) {
        self.archive = Some(archive);
        // Ranges that are still loading from the previous archive keep its cache.
        self.cache = Arc::default();
    }

    /// Returns the cache of the current archive.
    pub fn cache(&self) -> &RecordCache {
        &self.cache
    }

    /// Whether there is an archive.
    pub fn has_archive(&self) -> bool {
        self.archive.is_some()
    }

    /// Loads stored records into memory, for a keyspace without an archive.
    pub fn load(&mut self, records: RecentRecords) {
        self.recent.append(records);
    }

    /// Adds the record of a new change.
    pub(super) fn push(&mut self, at: Revision, record: Arc<KeyRecord>) {
        self.recent.insert(at, record);
    }

    /// Adds a new deletion in a form that takes little memory.
    pub(super) fn push_deletion(&mut self, at: Revision, key: KeyBytes) {
        self.recent.push_deletion(at, key);
    }

    /// Removes a record that is no longer readable, or schedules its removal from the archive.
    pub(super) fn remove(&mut self, at: Revision) {
        let was_recent = self.recent.remove(at);
        if !was_recent && self.archive.is_some() {
            self.removed.push(at);
            self.cache.remove(at);
        }
    }

    /// Returns the record of a revision, from memory or from the archive.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    pub fn get(&self, at: Revision) -> Result<Option<Arc<KeyRecord>>, ArchiveError> {
        if let Some(record) = self.in_memory(at) {
            return Ok(Some(record));
        }
        let Some(archive) = &self.archive else { return Ok(None) };
        Ok(archive.get(at)?.map(Arc::new))
    }

    /// The record of a revision if it is in memory.
    pub(super) fn in_memory(&self, at: Revision) -> Option<Arc<KeyRecord>> {
        self.recent.get(at).or_else(|| self.writing.added.get(at)).or_else(|| self.cache.get(at))
    }

    /// All records that may not be in the archive yet, oldest first.
    pub(super) fn all_in_memory(&self) -> [Arc<RecentRecords>; 2] {
        [Arc::clone(&self.writing.added), Arc::new(self.recent.clone())]
    }

    /// The revisions to be removed that may still be in the archive or in [`Records::all_in_memory`].
    pub(super) fn pending_removals(&self) -> Vec<Revision> {
        self.writing.removed.iter().chain(&self.removed).copied().collect()
    }

    /// Whether any record waits for its removal from the archive.
    pub(super) fn has_pending_removals(&self) -> bool {
        !self.removed.is_empty() || !self.writing.removed.is_empty()
    }

    /// Returns a point-in-time view of the archive.
    pub(super) fn view(&self) -> Option<Arc<dyn Archive>> {
        self.archive.as_ref().map(|archive| archive.view())
    }

    /// Returns a point-in-time view of the archive that fills the cache.
    pub(super) fn range_source(&self) -> Option<RangeSource> {
        Some(RangeSource { archive: self.view()?, cache: Arc::clone(&self.cache) })
    }

    /// Calls `visit` with each record from the position `from` on, in order, until it returns `false`.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    pub(super) fn scan(
        &self,
        from: Revision,
        mut visit: impl FnMut(Revision, Arc<KeyRecord>) -> bool,
    ) -> Result<(), ArchiveError> {
        let mut in_memory = self.writing.added.iter_from(from).chain(self.recent.iter_from(from)).peekable();
        let first_in_memory = in_memory.peek().map(|(at, _)| *at);
        let mut wants_more = true;
        if let Some(archive) = &self.archive {
            archive.scan(from, &mut |at, record| {
                // Records that are being written may be in the archive already.
                if first_in_memory.is_some_and(|first_in_memory| at >= first_in_memory) {
                    return false;
                }
                wants_more = visit(at, Arc::new(record));
                wants_more
            })?;
        }
        while wants_more && let Some((at, record)) = in_memory.next() {
            wants_more = visit(at, record);
        }
        Ok(())
    }

    /// Bytes of keys and values that are not in the archive yet.
    pub fn unwritten_bytes(&self) -> usize {
        self.recent.bytes() + self.writing.added.bytes()
    }

    /// Returns the approximate memory use of the records that are not in the archive yet.
    pub fn unwritten_memory(&self) -> usize {
        self.recent.memory() + self.writing.added.memory()
    }

    /// Returns the approximate memory use of the records that [`Records::take_unwritten`] has not returned
    /// yet.
    pub fn recent_memory(&self) -> usize {
        self.recent.memory()
    }

    /// Returns the changes that are not in the archive yet. The records stay readable here until
    /// [`Records::forget_written`] is called. If the write fails, the next call returns them again, together
    /// with newer changes.
    pub fn take_unwritten(&mut self) -> UnwrittenRecords {
        let recent = std::mem::take(&mut self.recent);
        let removed = std::mem::take(&mut self.removed);
        if self.writing.added.is_empty() && self.writing.removed.is_empty() {
            self.writing = UnwrittenRecords { added: Arc::new(recent), removed: Arc::new(removed) };
        } else {
            let UnwrittenRecords { added, removed: pending_removals } = &mut self.writing;
            let added = Arc::make_mut(added);
            added.append(recent);
            for at in &removed {
                added.remove(*at);
            }
            Arc::make_mut(pending_removals).extend(removed);
        }
        self.writing.clone()
    }

    /// Drops the last result of [`Records::take_unwritten`], which is in the archive now.
    pub fn forget_written(&mut self) {
        self.writing = UnwrittenRecords::default();
    }
}
