//! A bounded cache of the records that ranges have read from the archive.
//!
//! The record of a revision never changes, and only the index decides which revisions a read sees. The cache
//! therefore needs no invalidation. It belongs to one archive, because a snapshot or a backup can bring
//! another history with the same revisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::RwLock;

use super::records::{KeyRecord, Revision};

/// A full cache admits one of this many records. Otherwise a list that is larger than the cache would evict
/// each record before the next list reads it, and would pay for that with every record.
const ADMISSION_INTERVAL: usize = 8;
/// A record is cached only if this many of its size fit.
const MIN_RECORDS: usize = 16;

/// Records by their revisions. The cache stays empty until it gets a [limit](RecordCache::set_limit).
#[derive(Debug, Default)]
pub struct RecordCache {
    entries: RwLock<Entries>,
    /// The memory that the records may take, in bytes.
    limit: AtomicUsize,
    /// The number of records that were offered while the cache was full.
    overflows: AtomicUsize,
}

#[derive(Debug, Default)]
struct Entries {
    records: BTreeMap<Revision, Arc<KeyRecord>>,
    memory: usize,
    /// Eviction goes round the revisions, so that a hit has nothing to update. It continues here.
    last_evicted: Option<Revision>,
}

impl RecordCache {
    /// Returns the memory that the cached records take, in bytes.
    pub fn memory(&self) -> usize {
        self.entries.read().memory
    }

    /// Sets the memory that the cached records may take, and evicts those that exceed it.
    pub fn set_limit(&self, bytes: usize) {
        let previous = self.limit.swap(bytes, Relaxed);
        if bytes < previous {
            self.entries.write().evict_down_to(bytes);
        }
    }

    pub(super) fn get(&self, at: Revision) -> Option<Arc<KeyRecord>> {
        self.entries.read().records.get(&at).cloned()
    }

    /// Offers a record that has been read from the archive. It must share its buffer with no other record.
    pub(super) fn offer(&self, at: Revision, record: &KeyRecord) {
        let limit = self.limit.load(Relaxed);
        if record.memory() > limit / MIN_RECORDS {
            return;
        }
        if self.memory() + record.memory() > limit {
            let overflows = self.overflows.fetch_add(1, Relaxed);
            if !overflows.is_multiple_of(ADMISSION_INTERVAL) {
                return;
            }
        }

        let record = Arc::new(record.clone());
        let mut entries = self.entries.write();
        // Another reader may have loaded the same record.
        entries.remove(at);
        entries.memory += record.memory();
        entries.records.insert(at, record);
        // The limit may have been lowered meanwhile.
        entries.evict_down_to(self.limit.load(Relaxed));
    }

    /// Frees a record that no read can select any more.
    pub(super) fn remove(&self, at: Revision) {
        self.entries.write().remove(at);
    }
}

impl Entries {
    fn remove(&mut self, at: Revision) {
        if let Some(record) = self.records.remove(&at) {
            self.memory -= record.memory();
        }
    }

    fn evict_down_to(&mut self, limit: usize) {
        while self.memory > limit {
            let mut later = self.records.range(self.last_evicted.unwrap_or(Revision::FIRST)..);
            self.last_evicted = later.next().map(|(at, _)| *at);
            if let Some(at) = self.last_evicted {
                self.remove(at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: usize = 1000;

    /// Reads the records of these revisions through the cache. Returns how many it had.
    fn list(cache: &RecordCache, revisions: std::ops::Range<i64>) -> usize {
        let mut hits = 0;
        for main in revisions {
            let at = Revision { main, sub: 0 };
            match cache.get(at) {
                Some(record) => {
                    assert_eq!(record.kv.mod_revision, main);
                    hits += 1;
                }
                None => cache.offer(at, &KeyRecord::deletion(b"key", main)),
            }
        }
        hits
    }

    fn cache() -> RecordCache {
        let cache = RecordCache::default();
        cache.set_limit(CAPACITY * KeyRecord::deletion(b"key", 0).memory());
        cache
    }

    #[test]
    fn a_list_that_exceeds_the_cache_still_finds_many_records() {
        let cache = cache();
        assert_eq!(list(&cache, 0..2000), 0);
        for _ in 0..20 {
            let hits = list(&cache, 0..2000);
            assert!(hits > CAPACITY * 3 / 4, "{hits} hits");
        }
    }

    #[test]
    fn a_full_cache_makes_room_for_the_keys_that_are_read_now() {
        for revisions in [0..100, 5000..5100] {
            let cache = cache();
            list(&cache, 1000..3000);
            assert!((0..200).any(|_| list(&cache, revisions.clone()) == 100));
        }
    }

    #[test]
    fn a_lower_limit_frees_memory_at_once() {
        let cache = cache();
        list(&cache, 0..1000);
        for limit in [cache.memory() / 2, 1, 0] {
            cache.set_limit(limit);
            list(&cache, 0..1000);
            assert!(cache.memory() <= limit);
        }
        assert!(cache.entries.read().records.is_empty());
    }
}
