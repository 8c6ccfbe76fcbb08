//! An in-memory cache of the newest Raft log entries. It holds the entries that are not on disk yet, and
//! recent ones for replication to up-to-date followers. This module performs no I/O.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

/// The number of cached entries above which durable entries are evicted.
const MAX_ENTRIES: usize = 4096;
/// The total payload size above which durable entries are evicted.
const MAX_BYTES: usize = 4 << 20;

/// The last entries of the log, without gaps.
#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Cache {
    /// Adds entries, which replace the existing ones from the first new index on. Only entries before
    /// `first_unsynced` are on disk and may be evicted.
    pub(super) fn add(&mut self, entries: Vec<Entry>, first_unsynced: u64) {
        if let Some(first) = entries.first() {
            while self.entries.back().is_some_and(|last| last.index >= first.index) {
                self.evict(VecDeque::pop_back);
            }
        }
        for entry in entries {
            self.bytes += entry.data.len();
            self.entries.push_back(entry);
        }
        let is_full = |cache: &Self| cache.entries.len() > MAX_ENTRIES || cache.bytes > MAX_BYTES;
        while is_full(self) && self.first().is_some_and(|first| first < first_unsynced) {
            self.evict(VecDeque::pop_front);
        }
    }

    /// Removes entries up to and including `index`.
    pub(super) fn drop_to(&mut self, index: u64) {
        while self.first().is_some_and(|first| first <= index) {
            self.evict(VecDeque::pop_front);
        }
    }

    /// Returns the index of the oldest cached entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.index)
    }

    /// Iterates over the entries starting at `index`. The iterator is empty if that entry is not cached.
    pub(super) fn iter_from(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let skipped = self.first().and_then(|first| usize::try_from(index.checked_sub(first)?).ok());
        let at = skipped.map_or(self.entries.len(), |skipped| skipped.min(self.entries.len()));
        self.entries.range(at..)
    }

    fn evict(&mut self, pop: fn(&mut VecDeque<Entry>) -> Option<Entry>) {
        if let Some(entry) = pop(&mut self.entries) {
            self.bytes -= entry.data.len();
        }
    }
}
