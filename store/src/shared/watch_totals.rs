//! Counters of the v3 watches and their queues, for metrics and for the memory limit on queued notifications.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The counts of all clients together.
#[derive(Debug, Default)]
pub struct WatchTotals {
    /// The number of open watch streams.
    pub streams: AtomicUsize,
    /// The number of watches, as last counted by the watch thread.
    pub watches: AtomicUsize,
    /// The number of watches that are not synced.
    pub unsynced: AtomicUsize,
    /// Bytes in the queues of clients.
    pub bytes: AtomicUsize,
    /// The number of events currently in client queues.
    pub waiting: AtomicUsize,
    /// The total number of events ever added to client queues.
    pub events: AtomicU64,
}

impl WatchTotals {
    /// Counts what was added to a client's queue.
    pub fn record_enqueued(&self, bytes: usize, events: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.waiting.fetch_add(events, Ordering::Relaxed);
        self.events.fetch_add(events as u64, Ordering::Relaxed);
    }

    /// Counts what was taken from a client's queue.
    pub fn record_dequeued(&self, bytes: usize, events: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.waiting.fetch_sub(events, Ordering::Relaxed);
    }
}
