//! Reads the changes of the v3 keyspace from its history, for watches.
//!
//! A watch gets each revision as a whole, so a read normally ends between two revisions. One revision can
//! have any size, though, and a large one is read in pieces instead.

use super::records::{ArchiveError, Revision};
use super::request::V3Change;
use super::{Keyspace, V3Error, V3Refusal};

/// The memory beyond which the changes of a revision are not held together: about 14,000 deletions.
pub const LARGE_REVISION_BYTES: usize = 4 << 20;

/// The size at which a read from the history ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadLimit {
    pub(super) changes: usize,
    /// The size of the keys and values.
    pub(super) bytes: usize,
}

impl ReadLimit {
    fn is_reached(self, changes: usize, bytes: usize) -> bool {
        changes >= self.changes || bytes >= self.bytes
    }
}

/// The result of [`Keyspace::read_revisions`].
#[derive(Debug)]
pub(super) enum HistoryRead {
    /// Whole revisions, and whether the read has ended before the end of the history.
    Revisions { changes: Vec<V3Change>, has_more: bool },
    /// This revision comes first, and is too large to be read at once.
    Large(i64),
}

impl Keyspace {
    /// Returns the changes from revision `from` on. The result has at most `limit` changes, plus the rest of
    /// the last revision.
    ///
    /// # Errors
    /// Returns [`V3Error`]: the revision was compacted, or a record cannot be read.
    pub fn changes_since(&self, from: i64, limit: usize) -> Result<Vec<V3Change>, V3Error> {
        match self.read_revisions(from, ReadLimit { changes: limit, bytes: usize::MAX }, usize::MAX)? {
            HistoryRead::Revisions { changes, .. } => Ok(changes),
            HistoryRead::Large(_) => unreachable!("no revision exceeds the maximum size"),
        }
    }

    /// Reads from the revision `from` to the end of the revision that reaches `limit`. The read ends before
    /// any revision whose changes take more memory than `max_revision_bytes`.
    pub(super) fn read_revisions(
        &self,
        from: i64,
        limit: ReadLimit,
        max_revision_bytes: usize,
    ) -> Result<HistoryRead, V3Error> {
        if from < self.compacted {
            return Err(V3Refusal::Compacted.into());
        }

        let mut changes = Vec::<V3Change>::new();
        let mut bytes = 0;
        let mut revision_bytes = 0;
        let mut has_more = false;
        self.records.scan(Revision { main: from, sub: 0 }, |at, record| {
            if changes.last().is_some_and(|last| last.at.main != at.main) {
                has_more = limit.is_reached(changes.len(), bytes);
                revision_bytes = 0;
            }
            if has_more {
                return false;
            }

            bytes += record.bytes();
            revision_bytes += record.memory();
            changes.push(V3Change { at, record });
            revision_bytes <= max_revision_bytes
        })?;

        let Some(large) = changes.last().filter(|_| revision_bytes > max_revision_bytes) else {
            return Ok(HistoryRead::Revisions { changes, has_more });
        };
        let large = large.at.main;
        changes.retain(|change| change.at.main != large);
        if changes.is_empty() {
            return Ok(HistoryRead::Large(large));
        }
        Ok(HistoryRead::Revisions { changes, has_more: true })
    }

    /// Returns the changes of one revision from the position `from` on, up to the one that reaches `limit`.
    /// The result is empty at the end of the revision, which must not have been compacted.
    pub(super) fn read_piece(&self, from: Revision, limit: ReadLimit) -> Result<Vec<V3Change>, ArchiveError> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        self.records.scan(from, |at, record| {
            if at.main != from.main {
                return false;
            }
            bytes += record.bytes();
            changes.push(V3Change { at, record });
            !limit.is_reached(changes.len(), bytes)
        })?;
        Ok(changes)
    }
}
