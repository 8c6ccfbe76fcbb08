//! The records of the v3 keyspace that are held in memory, in the order of their revisions.
//!
//! One request can delete any number of keys, and a whole record for each would take more memory than the
//! keys do. Such deletions are therefore kept as lists of the keys that the index holds anyway, and become
//! records only while they are read.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::KeyBytes;
use super::records::{KeyRecord, Revision};

/// The maximum length of one list of deletions. A change copies the list if a snapshot shares it.
const DELETIONS_PER_ENTRY: usize = if cfg!(test) { 3 } else { 1024 };

/// Records by their revisions.
#[derive(Debug, Clone, Default)]
pub struct RecentRecords {
    /// The entries by the position of their first record.
    entries: BTreeMap<Revision, Entry>,
    len: usize,
    /// The size of the keys and values.
    bytes: usize,
    memory: usize,
}

#[derive(Debug, Clone)]
enum Entry {
    Record(Arc<KeyRecord>),
    /// The deletions of these keys, at consecutive positions of one revision. Those that have been removed
    /// are `None`.
    Deletions(Arc<Vec<Option<KeyBytes>>>),
}

const DELETION_BYTES: usize = size_of::<Option<KeyBytes>>();

impl RecentRecords {
    pub fn new() -> RecentRecords {
        RecentRecords::default()
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the approximate memory that the records take.
    pub fn memory(&self) -> usize {
        self.memory
    }

    /// Adds a record at a position that has none.
    pub fn insert(&mut self, at: Revision, record: Arc<KeyRecord>) {
        self.len += 1;
        self.bytes += record.bytes();
        self.memory += record.memory();
        self.entries.insert(at, Entry::Record(record));
    }

    /// Adds the deletion of `key`, which must be newer than all other records.
    pub(super) fn push_deletion(&mut self, at: Revision, key: KeyBytes) {
        self.len += 1;
        self.bytes += key.len();
        self.memory += DELETION_BYTES;

        if let Some((first, Entry::Deletions(keys))) = self.entries.iter_mut().next_back()
            && keys.len() < DELETIONS_PER_ENTRY
            && offset(*first, at) == Some(keys.len())
        {
            Arc::make_mut(keys).push(Some(key));
        } else {
            self.entries.insert(at, Entry::Deletions(Arc::new(vec![Some(key)])));
        }
    }

    /// Adds all records of `newer`.
    pub(super) fn append(&mut self, newer: RecentRecords) {
        self.len += newer.len;
        self.bytes += newer.bytes;
        self.memory += newer.memory;
        self.entries.extend(newer.entries);
    }

    pub(super) fn get(&self, at: Revision) -> Option<Arc<KeyRecord>> {
        match self.entries.range(..=at).next_back()? {
            (first, Entry::Record(record)) => (*first == at).then(|| Arc::clone(record)),
            (first, Entry::Deletions(keys)) => {
                let key = keys.get(offset(*first, at)?)?.as_ref()?;
                Some(Arc::new(KeyRecord::deletion(key, at.main)))
            }
        }
    }

    /// Removes a record. Returns whether it was there.
    pub(super) fn remove(&mut self, at: Revision) -> bool {
        let Some((&first, entry)) = self.entries.range_mut(..=at).next_back() else { return false };
        let (bytes, memory, is_entry_empty) = match entry {
            Entry::Record(record) if first == at => (record.bytes(), record.memory(), true),
            Entry::Record(_) => return false,
            Entry::Deletions(keys) => {
                let keys = Arc::make_mut(keys);
                let Some(key) = offset(first, at).and_then(|offset| keys.get_mut(offset)?.take()) else {
                    return false;
                };
                // Pruning mostly removes them in order, so a search from the end finds a key at once.
                (key.len(), DELETION_BYTES, keys.iter().rev().all(Option::is_none))
            }
        };

        self.len -= 1;
        self.bytes -= bytes;
        self.memory -= memory;
        if is_entry_empty {
            self.entries.remove(&first);
        }
        true
    }

    /// Returns all records, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Revision, Arc<KeyRecord>)> {
        self.iter_from(Revision::FIRST)
    }

    /// Returns the records from the position `from` on, oldest first.
    pub(super) fn iter_from(&self, from: Revision) -> impl Iterator<Item = (Revision, Arc<KeyRecord>)> {
        // The entry that covers `from` may begin before it.
        let start = self.entries.range(..=from).next_back().map_or(from, |(first, _)| *first);
        self.entries.range(start..).flat_map(move |(first, entry)| entry.records(*first, from))
    }
}

impl Entry {
    /// Returns the records from the position `from` on. The entry begins at the position `first`.
    fn records(&self, first: Revision, from: Revision) -> impl Iterator<Item = (Revision, Arc<KeyRecord>)> {
        let (record, keys) = match self {
            Entry::Record(record) => ((first >= from).then(|| (first, Arc::clone(record))), &[][..]),
            Entry::Deletions(keys) => (None, &keys[..]),
        };
        let deletions = keys.iter().zip(first.sub..).filter_map(move |(key, sub)| {
            let at = Revision { sub, ..first };
            let key = key.as_ref()?;
            (at >= from).then(|| (at, Arc::new(KeyRecord::deletion(key, at.main))))
        });
        record.into_iter().chain(deletions)
    }
}

/// Returns how many positions `at` lies after `first`, if it does so within the same revision.
fn offset(first: Revision, at: Revision) -> Option<usize> {
    let offset = at.sub.checked_sub(first.sub)?;
    (first.main == at.main).then_some(offset as usize)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lists_of_deletions_behave_like_whole_records(
            revisions in prop::collection::vec(prop::collection::vec(prop::bool::weighted(0.8), 1..9), 1..5),
            removals in prop::collection::vec((0i64..5, 0u32..9), 0..40),
        ) {
            let mut records = RecentRecords::new();
            let mut model = BTreeMap::new();
            for (changes, main) in revisions.into_iter().zip(0..) {
                for (is_listed, sub) in changes.into_iter().zip(0..) {
                    let at = Revision { main, sub };
                    let key = KeyBytes::from(format!("{main}/{sub}").as_bytes());
                    let record = Arc::new(KeyRecord::deletion(&key, main));
                    model.insert(at, Arc::clone(&record));
                    if is_listed { records.push_deletion(at, key) } else { records.insert(at, record) }
                }
            }

            for (main, sub) in removals {
                let at = Revision { main, sub };
                prop_assert_eq!(records.get(at), model.get(&at).cloned());
                prop_assert!(records.iter_from(at).eq(model.clone().split_off(&at)));
                prop_assert_eq!(records.remove(at), model.remove(&at).is_some());
            }
            prop_assert_eq!(records.len(), model.len());
            prop_assert_eq!(records.bytes(), model.values().map(|record| record.bytes()).sum::<usize>());

            for at in model.into_keys() {
                prop_assert!(records.remove(at));
            }
            prop_assert!(records.entries.is_empty());
            prop_assert_eq!(records.memory(), 0);
        }
    }
}
