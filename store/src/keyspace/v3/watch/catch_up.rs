//! Serves the watches that are behind, by reading the keyspace's history.

use std::ops::Deref;
use std::sync::atomic::Ordering;

use super::large::LargeRead;
use super::matches::Matches;
use super::{EventSource, NotificationContent, NotificationSink, WatchState, Watches};
use crate::keyspace::v3::changes::{HistoryRead, ReadLimit};
use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::request::V3Change;
use crate::keyspace::v3::{Keyspace, V3Error};

/// The size of the keys and values after which a read from the history ends. A much larger read would not fit
/// into a stream's queue, and would have to be repeated.
pub(super) const READ_BYTES: usize = 1 << 20;
/// The number of events, summed over all watches, after which a read from the history ends.
pub(super) const READ_EVENTS: usize = 1 << 16;

impl<S: NotificationSink> Watches<S> {
    /// Returns whether [`Watches::catch_up`] has work to do.
    pub fn needs_catch_up(&self) -> bool {
        !self.catching_up.is_empty() || self.large_read.is_some()
    }

    /// Reads history for the watch whose turn it is, and for all watches that can share the read. It reads
    /// at most `limit` changes, plus the rest of the last revision unless that is large. `lock` gives access
    /// to the keyspace, which is never held for longer than such a read.
    ///
    /// # Errors
    /// Fails if the archive cannot be read.
    pub fn catch_up<K: Deref<Target = Keyspace>>(
        &mut self,
        lock: impl Fn() -> K,
        limit: usize,
    ) -> Result<(), ArchiveError> {
        let limit = ReadLimit { changes: limit, bytes: READ_BYTES };
        if let Some(read) = self.large_read.take() {
            return self.continue_large_read(read, lock, limit);
        }

        let Some(slot) = self.catching_up.next_turn() else { return Ok(()) };
        let from = self.all[slot].next;
        let keyspace = lock();
        match keyspace.read_revisions(from, limit, self.large_revision_bytes) {
            Ok(HistoryRead::Revisions { changes, has_more }) => {
                self.send_revisions(&keyspace, from, changes, has_more)?;
            }
            Ok(HistoryRead::Large(revision)) => {
                let slots = self.catching_up.waiting_for(from..revision + 1);
                self.large_read = Some(LargeRead::new(revision, slots));
            }
            Err(V3Error::Refused(_)) => {
                let compacted = keyspace.compacted();
                for slot in self.catching_up.waiting_for(0..compacted) {
                    self.end(slot, NotificationContent::Canceled(compacted));
                }
            }
            Err(V3Error::Archive(error)) => return Err(error),
        }
        Ok(())
    }

    /// Sends the whole revisions that were read from the revision `from` on.
    fn send_revisions(
        &mut self,
        keyspace: &Keyspace,
        from: i64,
        mut changes: Vec<V3Change>,
        has_more: bool,
    ) -> Result<(), ArchiveError> {
        let read = changes.len();
        let limits = [READ_EVENTS, self.max_matches];
        // A watch that is further behind must get the earlier changes first.
        let matches = Matches::find(&self.catching_up_ranges, &mut changes, limits, |slot, change| {
            self.all[slot].next >= from && self.all[slot].wants(change)
        });
        let has_more = has_more || changes.len() < read;
        let until = changes.last().filter(|_| has_more).map_or(keyspace.revision(), |last| last.at.main);
        self.send_events(&matches, changes, EventSource::History { until }, |change, max_bytes| {
            keyspace.prev_kv_within(change, max_bytes)
        })?;

        for slot in self.catching_up.waiting_for(from..until + 1) {
            if !matches.is_postponed(slot) {
                self.advance(slot, until, keyspace.revision());
            }
        }
        Ok(())
    }

    /// Reads the next piece of a large revision, and sends its events after the last one.
    fn continue_large_read<K: Deref<Target = Keyspace>>(
        &mut self,
        mut read: LargeRead,
        lock: impl Fn() -> K,
        limit: ReadLimit,
    ) -> Result<(), ArchiveError> {
        let revision = read.next.main;
        let keyspace = lock();
        // After a compaction, the next turn of these watches cancels them.
        if revision < keyspace.compacted() || !read.has_readers() {
            return Ok(());
        }

        let piece = keyspace.read_piece(read.next, limit)?;
        // The rest can take time in proportion to the whole revision, and must not block writes.
        drop(keyspace);
        if !piece.is_empty() {
            let wants = |slot: usize, change: &V3Change| self.all[slot].wants(change);
            for slot in read.add(piece, self.large_read_limit(), &self.catching_up_ranges, wants) {
                self.end(slot, NotificationContent::TooLarge(revision));
            }
            self.large_read = Some(read);
            return Ok(());
        }

        let (readers, mut changes) = read.finish();
        let is_reader = |slot: usize| readers.binary_search(&slot).is_ok();
        let limits = [usize::MAX, self.max_matches];
        let matches = Matches::find(&self.catching_up_ranges, &mut changes, limits, |slot, change| {
            is_reader(slot) && self.all[slot].wants(change)
        });
        self.send_events(&matches, changes, EventSource::LargeRevision(revision), |change, max_bytes| {
            lock().prev_kv_within(change, max_bytes)
        })?;

        let current = lock().revision();
        for slot in self.catching_up.waiting_for(0..revision + 1) {
            if is_reader(slot) && !matches.is_postponed(slot) {
                self.advance(slot, revision, current);
            }
        }
        Ok(())
    }

    /// Returns the memory that the changes of a large read may take now. Each slow client can hold the events
    /// of a different read, so all of them together may take only twice as much as one.
    fn large_read_limit(&self) -> usize {
        let unsent = self.unsent_large_bytes.load(Ordering::Relaxed);
        let left = self.max_revision_bytes.saturating_mul(2).saturating_sub(unsent);
        left.max(self.large_revision_bytes).min(self.max_revision_bytes)
    }

    /// Records that a watch which is catching up has got all changes up to the revision `until`.
    /// `current` is the revision of the keyspace.
    fn advance(&mut self, slot: usize, until: i64, current: i64) {
        let next = until + 1;
        if until >= current {
            self.set_state(slot, WatchState::Synced, next);
        } else {
            let previous = std::mem::replace(&mut self.all[slot].next, next);
            self.catching_up.advance(slot, previous, next);
        }
    }
}
