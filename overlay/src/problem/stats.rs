//! Counters for the log and `/metrics`: this process's repairs, and the latency and failures of its store
//! requests.
//!
//! The counters are global, because unrelated modules perform repairs.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use store_client::ClientError;

static STATS: Mutex<Stats> = Mutex::new(Stats::new());

#[derive(Debug, Clone)]
pub(crate) struct Stats {
    /// Leases in the store, including those that are not programmed.
    pub(crate) leases: usize,
    /// Repairs by kind.
    pub(crate) repairs: BTreeMap<&'static str, u64>,
    /// Answered requests to the store, not counting watches.
    pub(crate) store_answers: u64,
    /// The total duration of the answered requests.
    pub(crate) store_time: Duration,
    /// Requests that the store did not answer.
    pub(crate) store_failures: u64,
    /// The time of the lease watch's last contact with the store.
    pub(crate) last_contact: Option<Instant>,
}

impl Stats {
    pub(crate) const fn new() -> Self {
        Self {
            leases: 0,
            repairs: BTreeMap::new(),
            store_answers: 0,
            store_time: Duration::ZERO,
            store_failures: 0,
            last_contact: None,
        }
    }
}

/// The kinds of repairs, as the metric labels them.
pub(crate) const REPAIRS: [&str; 8] =
    ["address", "device", "fdb", "mac", "mtu", "neighbour", "route", "rule"];

fn stats() -> MutexGuard<'static, Stats> {
    STATS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a snapshot of all counters.
pub(crate) fn snapshot() -> Stats {
    stats().clone()
}

pub(crate) fn count_repair(kind: &'static str) {
    *stats().repairs.entry(kind).or_default() += 1;
}

/// Measures a request to the store.
pub(crate) fn measured<T>(
    request: impl Future<Output = Result<T, ClientError>> + Send,
) -> impl Future<Output = Result<T, ClientError>> + Send {
    let request = Box::pin(request);
    async move {
        let begin = Instant::now();
        let answer = request.await;
        let mut stats = stats();
        // "Key not found" is an answer too.
        let is_answer = |error: &ClientError| {
            error.api_code().is_some() || error.rpc_code().is_some() && !error.is_unavailable()
        };
        if answer.as_ref().map_or_else(is_answer, |_| true) {
            stats.store_answers += 1;
            stats.store_time += begin.elapsed();
        } else {
            stats.store_failures += 1;
        }
        answer
    }
}

/// Records the number of leases.
pub(crate) fn set_lease_count(count: usize) {
    stats().leases = count;
}

/// Records that the lease watch has received a response from the store.
pub(crate) fn record_contact() {
    stats().last_contact = Some(Instant::now());
}
