//! Storage for the Raft log and the hard state. Both must be durable before a member sends a message that
//! depends on them.
//!
//! `LogStore` is the interface. `engine` implements it on disk, `queued` adds asynchronous writes on top of
//! that, and `mem` implements it in memory for tests.

mod cache;
pub mod disk;
pub mod engine;
mod files;
pub mod mem;
pub mod progress;
pub mod queued;
mod record;
mod scan;

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod power_tests;
#[cfg(test)]
pub(crate) mod test_disk;

use raft::eraftpb::{Entry, HardState};
use weft_common::alarm::DISK_FULL;

use crate::state_machine::Position;
use crate::storage::damage::ADVICE;

/// Why the log could not be read or written. The member must stop, except after [`LogError::NoSpace`].
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// raft-engine returned an error.
    #[error("raft log in {dir}: {source}")]
    Engine {
        /// The directory of the log.
        dir: String,
        #[source]
        source: raft_engine::Error,
    },
    /// The log is corrupt or incomplete.
    #[error(
        "raft log: {path} is damaged{}: {what}. The disk or another program has changed it, and this \
         member's acknowledged writes and votes may be lost: do not start it on this copy or an older one. \
         {ADVICE}",
        format_offset(*.offset)
    )]
    Damaged {
        /// The damaged file, or the directory if a file is missing.
        path: String,
        /// Where in the file the damage begins, in bytes.
        offset: Option<u64>,
        what: String,
    },
    /// A file could not be read or repaired.
    #[error("raft log: {path}: {source}")]
    Io {
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// A file could not be synced, and what was written to it may be lost.
    #[error(
        "raft log: cannot sync {path}: {why}; check the disk (dmesg) before this member is started again"
    )]
    Sync {
        path: String,
        /// The error from the operating system.
        why: String,
    },
    /// The disk is full. Nothing was changed, and the write can be retried.
    #[error("raft log in {dir}: {DISK_FULL} left on the device")]
    NoSpace {
        /// The directory of the log.
        dir: String,
    },
}

fn format_offset(offset: Option<u64>) -> String {
    offset.map_or_default(|offset| format!(" at byte {offset}"))
}

/// Stores the entries and the hard state of one member durably.
///
/// Appended entries can be read immediately. They are durable either when [`LogStore::append`] returns or
/// later: see [`LogStore::appends_started`]. Entries up to [`LogStore::truncated`] have been dropped, but the
/// term of the last dropped entry is kept.
pub trait LogStore {
    /// Returns the number of appends started, if the log writes asynchronously. Everything appended so far is
    /// durable once [`LogStore::appends_synced`] reaches this number.
    fn appends_started(&self) -> u64 {
        0
    }

    /// Returns the number of appends that are durable.
    ///
    /// # Errors
    /// Returns [`LogError`] if an append has failed; the member must stop.
    fn appends_synced(&mut self) -> Result<u64, LogError> {
        Ok(0)
    }

    /// Returns the current hard state.
    fn hard_state(&self) -> HardState;

    /// Returns the position of the last dropped entry, which immediately precedes the first entry in the log.
    fn truncated(&self) -> Position;

    /// Returns the index of the last entry, or that of [`LogStore::truncated`] if the log has no entries.
    fn last_index(&self) -> u64;

    /// Returns the term of an entry in the log or of the last dropped entry, and `None` for any other index.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn term(&self, index: u64) -> Result<Option<u64>, LogError> {
        let truncated = self.truncated();
        if index == truncated.index {
            return Ok(Some(truncated.term));
        }
        if index < truncated.index || index > self.last_index() {
            return Ok(None);
        }
        self.entry_term(index)
    }

    /// Returns the term of an entry that is in the log.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn entry_term(&self, index: u64) -> Result<Option<u64>, LogError>;

    /// Returns as many of the entries `from..to` as fit into `max_bytes`, but at least one. The whole range
    /// must be in the log.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError>;

    /// Writes entries and the hard state. The entries replace all existing ones from the first new index on.
    /// The write is synced if there are entries or `sync` is set.
    ///
    /// # Errors
    /// Returns [`LogError`]; the member must stop, because it is not known what is on disk.
    fn append(
        &mut self,
        entries: Vec<Entry>,
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), LogError>;

    /// Returns the position in the install marker, if one is set. See [`LogStore::mark_install`].
    fn installing(&self) -> Option<Position>;

    /// Durably records that a snapshot at `position` is about to replace the applied state. `None` clears
    /// this install marker.
    ///
    /// At startup, the marker explains an applied state that is ahead of the log: the log was about to be
    /// reset, and nothing is lost. [`LogStore::reset`] clears the marker atomically with the reset.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn mark_install(&mut self, position: Option<Position>) -> Result<(), LogError>;

    /// Replaces the whole log with an empty one that begins after `position`, which is the position of the
    /// checkpoint. The reset counts as one append.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn reset(&mut self, position: Position, hard_state: Option<&HardState>) -> Result<(), LogError>;

    /// Resets the log like [`LogStore::reset`], for a snapshot from the leader that is still being written to
    /// disk. An asynchronous log first writes the install marker ([`LogStore::mark_install`]), and resets
    /// itself once the snapshot is on disk.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn install(&mut self, position: Position, hard_state: Option<&HardState>) -> Result<(), LogError> {
        self.reset(position, hard_state)
    }

    /// Drops entries up to and including `index`. The applied state up to `index` must be durable.
    ///
    /// # Errors
    /// Returns [`LogError`].
    fn compact(&mut self, index: u64) -> Result<(), LogError>;

    /// Frees reserved but unused disk space. It is called when the disk is nearly full.
    fn shrink(&mut self) {}
}
