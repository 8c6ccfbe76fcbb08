//! The in-memory index of the v3 keyspace. It maps each key to the revisions at which the key changed. The
//! values are kept separately, in [`super::records`].

use std::ops::Bound;

use super::KeyBytes;
use super::counts::KeyCounts;
use super::history::{KeyHistory, LOCATION_BYTES, LatestVersion, RecordHash};
use super::key_map::KeyMap;
use super::records::{KeyRecord, Revision};
use crate::keyspace::allocated_shared;

/// A range of keys, as specified in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRange<'a> {
    /// One key.
    One(&'a [u8]),
    /// The keys from the first (inclusive) to the second (exclusive).
    Between(&'a [u8], &'a [u8]),
    /// All keys greater than or equal to this key.
    From(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    /// Interprets the `key` and `range_end` fields of a request.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> KeyRange<'a> {
        match range_end {
            [] => KeyRange::One(key),
            [0] => KeyRange::From(key),
            end => KeyRange::Between(key, end),
        }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(one) => key == one,
            KeyRange::From(from) => key >= from,
            KeyRange::Between(from, end) => key >= from && key < end,
        }
    }

    /// Returns whether the range cannot contain any key.
    pub fn is_empty(self) -> bool {
        matches!(self, KeyRange::Between(from, end) if end <= from)
    }

    /// Returns whether the range has no upper bound.
    pub fn is_unbounded(self) -> bool {
        matches!(self, KeyRange::From(_))
    }

    /// Returns the first key of the range, and its upper bound.
    fn bounds(self) -> (&'a [u8], Bound<&'a [u8]>) {
        match self {
            KeyRange::One(key) => (key, Bound::Included(key)),
            KeyRange::From(key) => (key, Bound::Unbounded),
            KeyRange::Between(from, end) => (from, Bound::Excluded(end)),
        }
    }
}

/// The histories of all keys, including deleted keys that have not been pruned yet.
#[derive(Debug, Default)]
pub struct KeyIndex {
    keys: KeyMap<KeyHistory>,
    /// The number of live keys in each block of `keys`.
    counts: KeyCounts,
    /// The key at which [`KeyIndex::prune`] continues; `None` when it is done.
    pruning: Option<KeyBytes>,
    /// The sum of [`entry_memory`] over all keys.
    memory: usize,
    final_deletions: FinalDeletions,
}

/// The deletions at the revision of the last pruning, whose keys have left the index. Their records stay
/// until the next compaction, because a watch may start at that revision. If their keys stayed too, deleting
/// everything and compacting would free almost no memory.
#[derive(Debug, Default)]
struct FinalDeletions {
    main: i64,
    subs: Vec<u32>,
}

impl FinalDeletions {
    fn push(&mut self, at: Revision) {
        debug_assert!(self.subs.is_empty() || self.main == at.main);
        self.main = at.main;
        self.subs.push(at.sub);
    }

    /// Returns those that are unreadable after a compaction at `compacted`, which are all or none.
    fn unreadable(&self, compacted: i64) -> impl ExactSizeIterator<Item = Revision> {
        let subs = if self.main < compacted { &self.subs[..] } else { &[] };
        subs.iter().map(|&sub| Revision { main: self.main, sub })
    }

    /// Removes at most `max` of the unreadable ones. Returns whether any of them are left.
    fn prune(&mut self, compacted: i64, max: usize, on_removed: impl FnMut(Revision)) -> bool {
        let unreadable = self.unreadable(compacted).len();
        if unreadable == 0 {
            return false;
        }

        let left = unreadable.saturating_sub(max);
        self.unreadable(compacted).skip(left).for_each(on_removed);
        self.subs.truncate(left);
        if left == 0 {
            self.subs.shrink_to_fit();
        }
        left > 0
    }
}

/// Returns the memory that a key takes with its history.
fn entry_memory(key: &[u8], history: &KeyHistory) -> usize {
    KeyMap::<KeyHistory>::ENTRY_BYTES + allocated_shared(key.len()) + history.memory()
}

impl KeyIndex {
    /// Returns the memory that all keys take with their histories.
    pub(super) fn memory(&self) -> usize {
        self.memory + self.final_deletions.subs.len() * (size_of::<u32>() + LOCATION_BYTES)
    }

    /// Returns the number of live keys.
    pub(super) fn len(&self) -> usize {
        self.counts.total()
    }

    /// Counts the keys of a range that exist just before the change `before`, which must be readable.
    pub(super) fn count(&self, keys: KeyRange<'_>, before: Revision) -> usize {
        let exists = |history: &KeyHistory| history.visible_before(before).is_some();
        let (mut from, end) = match keys {
            KeyRange::One(key) => return usize::from(self.get(key).is_some_and(exists)),
            KeyRange::From(from) => (from, None),
            KeyRange::Between(from, end) => (from, Some(end.max(from))),
        };
        let count_by_scan = |from: &[u8], end: Option<&[u8]>| {
            let keys = end.map_or(KeyRange::From(from), |end| KeyRange::Between(from, end));
            self.range(keys).filter(|(_, history)| exists(history)).count()
        };
        let (mut first, mut block) = self.counts.block_of(from);
        let mut count = 0;
        for (next, next_block) in self.counts.after(from) {
            if end.is_some_and(|end| end <= &**next) {
                break;
            }
            let is_whole = from == &**first && block.changed < before.main;
            count += if is_whole { block.live_keys } else { count_by_scan(from, Some(next)) };
            from = next;
            first = next;
            block = next_block;
        }
        count + count_by_scan(from, end)
    }

    /// Updates the key counts for a record that may have created or deleted a key.
    fn update_counts(
        &mut self,
        key: &KeyBytes,
        at: Revision,
        record: &KeyRecord,
        [was_live, is_live]: [bool; 2],
    ) {
        if was_live == is_live && !record.is_delete && record.kv.version > 1 {
            return;
        }
        let Some(first) = self.counts.update(key, at.main, was_live, is_live) else { return };
        let existing = self.keys.range(&first, Bound::Unbounded);
        let existing = existing.filter(|(_, history)| history.latest().is_some()).map(|(key, _)| key);
        self.counts.split(&first, existing);
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.keys.get(key)
    }

    /// The keys of a range with their histories, in order.
    pub(super) fn range(
        &self,
        keys: KeyRange<'_>,
    ) -> impl DoubleEndedIterator<Item = (&KeyBytes, &KeyHistory)> {
        let (from, end) = keys.bounds();
        self.keys.range(from, end)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&KeyBytes, &KeyHistory)> {
        self.keys.iter()
    }

    /// Adds a change. Returns the shared key, and its latest version before and after the change.
    pub(super) fn push(
        &mut self,
        at: Revision,
        record: &KeyRecord,
        hash: RecordHash,
    ) -> (KeyBytes, Option<LatestVersion>, Option<LatestVersion>) {
        let (key, before, after) = self.keys.update(&record.kv.key, |key, history, is_new| {
            if !is_new {
                self.memory -= entry_memory(key, history);
            }
            let before = history.latest();
            history.push(at, record, hash);
            self.memory += entry_memory(key, history);
            (KeyBytes::clone(key), before, history.latest())
        });
        self.update_counts(&key, at, record, [before.is_some(), after.is_some()]);
        (key, before, after)
    }

    /// Adds the deletion of a key that is not in the index, at the revision of the last compaction.
    pub(super) fn push_final_deletion(&mut self, at: Revision) {
        self.final_deletions.push(at);
    }

    /// Returns the sum of the hashes of all changes that are readable between the revisions `compacted` and
    /// `until`.
    pub(super) fn hash_between(&self, compacted: i64, until: i64) -> u64 {
        self.keys.iter().fold(0, |sum, (_, history)| sum.wrapping_add(history.hash_between(compacted, until)))
    }

    /// Makes [`KeyIndex::prune`] start again from the first key, because a compaction has made more versions
    /// unreadable.
    pub(super) fn restart_pruning(&mut self) {
        self.pruning = Some(KeyBytes::from([]));
    }

    /// Whether [`KeyIndex::prune`] has keys left to visit.
    pub(super) fn is_pruning(&self) -> bool {
        self.pruning.is_some()
    }

    /// Returns the compacted revisions that [`KeyIndex::prune`] has not removed yet. This visits all keys.
    pub(super) fn unpruned(&self, compacted: i64) -> impl Iterator<Item = Revision> {
        let in_histories = self.keys.iter().flat_map(move |(_, history)| history.unreadable(compacted));
        in_histories.chain(self.final_deletions.unreadable(compacted))
    }

    /// Removes the versions that a compaction at `compacted` has made unreadable, from at most `max_keys`
    /// keys. Returns `false` if pruning was already complete.
    pub(super) fn prune(
        &mut self,
        compacted: i64,
        max_keys: usize,
        mut on_removed: impl FnMut(Revision),
    ) -> bool {
        if self.final_deletions.prune(compacted, max_keys, &mut on_removed) {
            return true;
        }

        let Some(from) = self.pruning.take() else { return false };
        let mut emptied = Vec::new();
        for (seen, (key, history)) in self.keys.iter_mut_from(&from).enumerate() {
            if seen == max_keys {
                self.pruning = Some(KeyBytes::clone(key));
                break;
            }

            history.unreadable(compacted).for_each(&mut on_removed);
            self.memory -= entry_memory(key, history);
            history.prune(compacted);
            if let Some(at) = history.only_deletion().filter(|at| at.main == compacted) {
                self.final_deletions.push(at);
                emptied.push(KeyBytes::clone(key));
            } else if history.is_empty() {
                emptied.push(KeyBytes::clone(key));
            } else {
                self.memory += entry_memory(key, history);
            }
        }
        for key in emptied {
            self.keys.remove(&key);
        }
        true
    }
}
