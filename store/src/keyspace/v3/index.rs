//! The in-memory index of the v3 keyspace. It maps each key to the revisions at which the key changed. The
//! values are kept separately, in [`super::records`].

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use prost::Message as _;
use smallvec::SmallVec;

use super::KeyBytes;
use super::counts::KeyCounts;
use super::records::{KeyRecord, Revision};
use crate::keyspace::v2::hash::Hasher;

/// One change of a key. There are very many of these, so `main` and `sub` are inlined to avoid the padding of
/// a [`Revision`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KeyVersion {
    main: i64,
    sub: u32,
    /// The hash of the record.
    hash: u64,
    /// The encoded size of the key-value pair, or 0 for a deletion. It gives the size of a response without
    /// reading the records.
    bytes: u32,
}

const _: () = assert!(size_of::<KeyVersion>() == 24);

impl KeyVersion {
    fn at(self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }

    fn is_delete(self) -> bool {
        self.bytes == 0
    }
}

/// The metadata of the current version of a live key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LatestVersion {
    pub(super) at: Revision,
    pub(super) hash: u64,
    pub(super) created: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
}

/// The changes of one key, oldest first.
#[derive(Debug, Clone, Default)]
pub struct KeyHistory {
    versions: SmallVec<KeyVersion, 1>,
    /// The create revision. This field, `puts` (the key's version) and `lease` come from the last put.
    created: i64,
    puts: i64,
    lease: i64,
}

impl KeyHistory {
    /// Returns the last put, unless the key was deleted after it.
    pub(super) fn latest(&self) -> Option<LatestVersion> {
        let last = *self.versions.last()?;
        let at = last.at();
        let hash = last.hash;
        let latest = LatestVersion { at, hash, created: self.created, version: self.puts, lease: self.lease };
        (!last.is_delete()).then_some(latest)
    }

    /// Returns the revision and the encoded size of each change, oldest first. A deletion has no size.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (i64, Option<u64>)> {
        self.versions
            .iter()
            .map(|version| (version.main, (!version.is_delete()).then_some(version.bytes.into())))
    }

    /// Returns the put that a read sees just before the change `before`, if the key existed then, with the
    /// encoded size of its key-value pair.
    pub(super) fn visible_before(&self, before: Revision) -> Option<(Revision, usize)> {
        let version = self.versions.iter().rev().find(|version| version.at() < before)?;
        (!version.is_delete()).then_some((version.at(), version.bytes as usize))
    }

    fn push(&mut self, at: Revision, record: &KeyRecord, RecordHash(hash): RecordHash) {
        let bytes = u32::try_from(record.kv.encoded_len().max(1)).unwrap_or(u32::MAX);
        let bytes = if record.is_delete { 0 } else { bytes };
        let version = KeyVersion { main: at.main, sub: at.sub, hash, bytes };
        // This is normally an append, but the records of a snapshot may arrive out of order.
        let position = self.versions.partition_point(|before| before.at() < at);
        if self.versions.len() == self.versions.capacity() {
            // Grow in small steps, because doubling would leave a quarter of this memory unused.
            self.versions.reserve_exact(self.versions.len() / 4 + 2);
        }
        self.versions.insert(position, version);
        if position + 1 == self.versions.len() && !record.is_delete {
            self.created = record.kv.create_revision;
            self.puts = record.kv.version;
            self.lease = record.kv.lease;
        }
    }

    /// Returns how many of the oldest changes are unreadable after a compaction at `compacted`. All changes
    /// of that revision stay readable, because a watch may start there.
    fn unreadable(&self, compacted: i64) -> usize {
        let before = self.versions.partition_point(|version| version.main < compacted);
        let is_covered = self.versions.get(before).is_some_and(|next| next.main == compacted);
        let last = before.checked_sub(1).map(|last| self.versions[last]);
        before - usize::from(!is_covered && last.is_some_and(|last| !last.is_delete()))
    }

    /// Removes the versions that are unreadable after a compaction at `compacted`.
    fn prune(&mut self, compacted: i64, mut on_removed: impl FnMut(Revision)) {
        let count = self.unreadable(compacted);
        if count == 0 {
            return;
        }
        for version in self.versions.drain(..count) {
            on_removed(version.at());
        }
        self.versions.shrink_to_fit();
    }
}

/// The hash of all fields of a record that are visible to clients.
#[derive(Debug, Clone, Copy)]
pub struct RecordHash(u64);

impl RecordHash {
    pub fn of(record: &KeyRecord) -> RecordHash {
        let kv = &record.kv;
        let mut hasher = Hasher::default();
        for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease, i64::from(record.is_delete)]
        {
            hasher.write(&number.to_le_bytes());
        }
        hasher.write_u64(kv.key.len() as u64);
        hasher.write(&kv.key);
        hasher.write(&kv.value);
        RecordHash(hasher.finish().low_u64())
    }
}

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

    fn bounds(self) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
        match self {
            KeyRange::One(key) => (Bound::Included(key), Bound::Included(key)),
            KeyRange::From(key) => (Bound::Included(key), Bound::Unbounded),
            // `BTreeMap` panics on a range that ends before it begins.
            KeyRange::Between(from, end) => (Bound::Included(from), Bound::Excluded(end.max(from))),
        }
    }
}

/// The histories of all keys, including deleted keys that have not been pruned yet.
#[derive(Debug, Default)]
pub struct KeyIndex {
    keys: BTreeMap<KeyBytes, KeyHistory>,
    /// The number of live keys in each block of `keys`.
    counts: KeyCounts,
    /// The key at which [`KeyIndex::prune`] continues; `None` when it is done.
    pruning: Option<KeyBytes>,
}

impl KeyIndex {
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
        let existing = self.keys.range::<[u8], _>(KeyRange::From(&first).bounds());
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
        self.keys.range::<[u8], _>(keys.bounds())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&KeyBytes, &KeyHistory)> {
        self.keys.iter()
    }

    /// Adds a change. Returns the shared key, and its latest version before and after the change.
    pub(super) fn push(
        &mut self,
        at: Revision,
        record: &KeyRecord,
    ) -> (KeyBytes, Option<LatestVersion>, Option<LatestVersion>) {
        let hash = RecordHash::of(record);
        // The map lookup dominates the cost. `range_mut` returns both the key and its history in one lookup.
        let bounds = KeyRange::One(&record.kv.key).bounds();
        if let Some((key, history)) = self.keys.range_mut::<[u8], _>(bounds).next() {
            let before = history.latest();
            history.push(at, record, hash);
            let after = history.latest();
            let key = KeyBytes::clone(key);
            self.update_counts(&key, at, record, [before.is_some(), after.is_some()]);
            return (key, before, after);
        }
        let key: KeyBytes = Arc::from(&*record.kv.key);
        let mut history = KeyHistory::default();
        history.push(at, record, hash);
        let after = history.latest();
        self.keys.insert(KeyBytes::clone(&key), history);
        self.update_counts(&key, at, record, [false, after.is_some()]);
        (key, None, after)
    }

    /// Adds a change that was loaded from storage. This is optimized for keys that are not in the index yet,
    /// the common case.
    pub(super) fn restore(&mut self, at: Revision, record: &KeyRecord, hash: RecordHash) {
        let key = KeyBytes::from(&*record.kv.key);
        let history = self.keys.entry(KeyBytes::clone(&key)).or_default();
        let was_live = history.latest().is_some();
        history.push(at, record, hash);
        let is_live = history.latest().is_some();
        self.update_counts(&key, at, record, [was_live, is_live]);
    }

    /// Returns the sum of the hashes of all changes that are readable between the revisions `compacted` and
    /// `until`.
    pub(super) fn hash_between(&self, compacted: i64, until: i64) -> u64 {
        let mut sum = 0u64;
        for history in self.keys.values() {
            let compacted_count = history.versions.partition_point(|version| version.main <= compacted);
            let kept = compacted_count
                .checked_sub(1)
                .map(|at| history.versions[at])
                .filter(|kept| !kept.is_delete());
            let later =
                history.versions[compacted_count..].iter().take_while(|version| version.main <= until);
            for version in kept.iter().chain(later) {
                sum = sum.wrapping_add(version.hash);
            }
        }
        sum
    }

    /// Makes [`KeyIndex::prune`] start again from the first key, because a compaction has made more versions
    /// unreadable.
    pub(super) fn restart_pruning(&mut self) {
        self.pruning = Some(KeyBytes::from([]));
    }

    /// Returns the compacted revisions that [`KeyIndex::prune`] has not removed yet.
    pub(super) fn unpruned(&self, compacted: i64) -> impl Iterator<Item = Revision> {
        let keys = self.pruning.is_some().then(|| self.keys.values());
        let unreadable = move |history: &KeyHistory| {
            let versions = &history.versions[..history.unreadable(compacted)];
            versions.iter().map(|version| version.at()).collect::<SmallVec<Revision, 4>>()
        };
        keys.into_iter().flatten().flat_map(unreadable)
    }

    /// Removes the versions that a compaction at `compacted` has made unreadable, from at most `max_keys`
    /// keys. Returns `false` if pruning was already complete.
    pub(super) fn prune(
        &mut self,
        compacted: i64,
        max_keys: usize,
        mut on_removed: impl FnMut(Revision),
    ) -> bool {
        let Some(from) = self.pruning.take() else { return false };
        let mut emptied = Vec::new();
        for (seen, (key, history)) in
            self.keys.range_mut::<[u8], _>(KeyRange::From(&from).bounds()).enumerate()
        {
            if seen == max_keys {
                self.pruning = Some(Arc::clone(key));
                break;
            }
            history.prune(compacted, &mut on_removed);
            if history.versions.is_empty() {
                emptied.push(Arc::clone(key));
            }
        }
        for key in emptied {
            self.keys.remove(&key);
        }
        true
    }
}
