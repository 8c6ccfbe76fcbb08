//! Collects the changes that watches want from a revision which is too large to be held in memory.
//!
//! The revision is read once for all watches that wait for it, piece by piece, and only the changes that one
//! of them wants are kept. A delete of a million keys therefore costs the watches of other keys no memory.
//! If the wanted changes do not fit, some watches wait for another read. A watch whose own changes do not fit
//! can never get the revision, because it must arrive as a whole.

use std::collections::BTreeMap;

use super::notification::event_memory;
use super::ranges::IntervalTree;
use crate::keyspace::v3::records::Revision;
use crate::keyspace::v3::request::V3Change;

/// A read of one large revision that is in progress.
#[derive(Debug)]
pub(super) struct LargeRead {
    /// The position at which the next piece begins.
    pub(super) next: Revision,
    /// The slot number of each watch that takes part, with the memory of the changes that it wants.
    readers: BTreeMap<usize, usize>,
    /// The changes that any of the readers wants.
    kept: Vec<V3Change>,
    kept_bytes: usize,
}

impl LargeRead {
    /// Begins a read for the watches in `slots`.
    pub(super) fn new(revision: i64, slots: Vec<usize>) -> LargeRead {
        let readers = slots.into_iter().map(|slot| (slot, 0)).collect();
        let next = Revision { main: revision, sub: 0 };
        LargeRead { next, readers, kept: Vec::new(), kept_bytes: 0 }
    }

    pub(super) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    /// Takes a watch out of the read, before its slot is reused.
    pub(super) fn remove(&mut self, slot: usize) {
        self.readers.remove(&slot);
    }

    /// Adds the next piece of the revision. A watch in `ranges` gets a change if `wants` is true. Returns the
    /// watches whose own changes exceed `max_bytes`.
    pub(super) fn add(
        &mut self,
        piece: Vec<V3Change>,
        max_bytes: usize,
        ranges: &IntervalTree,
        wants: impl Fn(usize, &V3Change) -> bool,
    ) -> Vec<usize> {
        if let Some(last) = piece.last() {
            self.next.sub = last.at.sub + 1;
        }
        self.keep_wanted(piece, ranges, &wants);

        let mut too_large = Vec::new();
        while self.kept_bytes > max_bytes {
            let count = too_large.len();
            let dropped = self.readers.extract_if(.., |_, bytes| *bytes > max_bytes);
            too_large.extend(dropped.map(|(slot, _)| slot));
            if too_large.len() == count {
                self.postpone_half();
            }

            let kept = std::mem::take(&mut self.kept);
            self.kept_bytes = 0;
            self.readers.values_mut().for_each(|bytes| *bytes = 0);
            if self.has_readers() {
                self.keep_wanted(kept, ranges, &wants);
            }
        }
        too_large
    }

    /// Returns the slot numbers of the watches that have taken part to the end, in order, and their changes.
    pub(super) fn finish(self) -> (Vec<usize>, Vec<V3Change>) {
        (self.readers.into_keys().collect(), self.kept)
    }

    fn keep_wanted(
        &mut self,
        changes: Vec<V3Change>,
        ranges: &IntervalTree,
        wants: impl Fn(usize, &V3Change) -> bool,
    ) {
        for change in changes {
            let change_bytes = event_memory(&change);
            let mut is_wanted = false;
            ranges.containing(&change.kv().key, |slot| {
                if let Some(bytes) = self.readers.get_mut(&slot)
                    && wants(slot, &change)
                {
                    *bytes += change_bytes;
                    is_wanted = true;
                }
            });
            if is_wanted {
                self.kept_bytes += change_bytes;
                self.kept.push(change);
            }
        }
    }

    /// Leaves half of the readers that want changes to a later read. One reader alone is never left, so every
    /// read ends with at least one watch served or canceled.
    fn postpone_half(&mut self) {
        let wanting = self.readers.iter().filter(|(_, bytes)| **bytes > 0);
        let wanting: Vec<usize> = wanting.map(|(slot, _)| *slot).collect();
        for slot in &wanting[wanting.len().div_ceil(2)..] {
            self.readers.remove(slot);
        }
    }
}
