//! Counts of the v3 watches, for metrics.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The counts of all clients together.
#[derive(Debug, Default)]
pub struct Totals {
    /// Clients' streams.
    pub streams: AtomicUsize,
    /// Watches, as the watch thread has counted them last.
    pub watches: AtomicUsize,
    /// How many of `watches` are not current.
    pub late: AtomicUsize,
    /// Bytes in the queues of clients.
    pub bytes: AtomicUsize,
    /// Events that are in there.
    pub waiting: AtomicUsize,
    /// Events that were ever put in there.
    pub events: AtomicU64,
}

impl Totals {
    /// Counts what was added to a client's queue.
    pub fn put(&self, bytes: usize, events: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.waiting.fetch_add(events, Ordering::Relaxed);
        self.events.fetch_add(events as u64, Ordering::Relaxed);
    }

    /// Counts what was taken from a client's queue.
    pub fn taken(&self, bytes: usize, events: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.waiting.fetch_sub(events, Ordering::Relaxed);
    }
}
