//! Times the phases of a request, and logs the request if it was slow.
//!
//! Only requests that should end at once are logged, so a handler must name its operation with [`begin`].
//! Watches and calls that wait for a lock do not.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use parking_lot::Mutex;

use super::ConnectedClient;
use super::request::with_timer;
use crate::config::SlowThresholds;
use crate::os::clock::now;

/// How much of a key is logged. It is copied for every request, because a reference would keep the request's
/// memory reserved.
const KEY_BYTES: usize = 120;
/// An overloaded member makes every request slow, so at most this many are logged in each [`LOG_PERIOD`].
const MAX_LINES: u32 = 20;
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// What a request is doing or waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Phase {
    /// Waiting for the request's body, and for the memory to hold it.
    Receive,
    /// Hashing a password.
    Authenticate,
    /// Waiting until there is room for another pending write.
    Queue,
    /// Waiting until a quorum has confirmed a linearizable read, and this member has caught up.
    ReadIndex,
    /// Waiting until a write is committed and applied.
    Replicate,
    /// Reading keys, and building the response.
    Execute,
    /// Loading a large range in chunks, as fast as the client reads them.
    Send,
}

/// The names of the phases in the log, in the order of their declaration.
const PHASES: [&str; 7] = ["receive", "authenticate", "queue", "read-index", "replicate", "execute", "send"];

/// The beginning of a key.
struct KeyStart {
    bytes: [u8; KEY_BYTES],
    /// The length of the whole key.
    length: usize,
}

impl KeyStart {
    const EMPTY: KeyStart = KeyStart { bytes: [0; KEY_BYTES], length: 0 };

    fn set(&mut self, key: &[u8]) {
        let kept = key.len().min(KEY_BYTES);
        self.bytes[..kept].copy_from_slice(&key[..kept]);
        self.length = key.len();
    }

    fn text(&self) -> Option<String> {
        let kept = String::from_utf8_lossy(&self.bytes[..self.length.min(KEY_BYTES)]);
        (self.length > 0).then(|| format!("{kept}{}", if self.length > KEY_BYTES { "..." } else { "" }))
    }
}

/// The timing of one request. Dropping it ends the request.
pub(in crate::api) struct Timer {
    client: Arc<ConnectedClient>,
    thresholds: SlowThresholds,
    operation: Option<&'static str>,
    key: KeyStart,
    range_end: KeyStart,
    request_bytes: usize,
    response_bytes: usize,
    phase: Phase,
    phase_began: Instant,
    /// The time spent in each phase, without the current one.
    spent: [Duration; PHASES.len()],
}

impl Timer {
    pub(super) fn start(client: Arc<ConnectedClient>, thresholds: SlowThresholds) -> Timer {
        Timer {
            client,
            thresholds,
            operation: None,
            key: KeyStart::EMPTY,
            range_end: KeyStart::EMPTY,
            request_bytes: 0,
            response_bytes: 0,
            phase: Phase::Receive,
            phase_began: now(),
            spent: Default::default(),
        }
    }

    /// Records that the request has arrived whole, and makes it eligible for the log.
    pub(in crate::api) fn begin(&mut self, operation: &'static str, request_bytes: usize) {
        self.operation = Some(operation);
        self.request_bytes = request_bytes;
        self.enter(Phase::Execute);
    }

    pub(in crate::api) fn set_range(&mut self, key: &[u8], range_end: &[u8]) {
        self.key.set(key);
        self.range_end.set(range_end);
    }

    pub(in crate::api) fn add_response_bytes(&mut self, bytes: usize) {
        self.response_bytes += bytes;
    }

    /// Begins a phase, and returns the previous one.
    pub(in crate::api) fn enter(&mut self, phase: Phase) -> Phase {
        let now = now();
        self.spent[self.phase as usize] += now.saturating_duration_since(self.phase_began);
        self.phase_began = now;
        std::mem::replace(&mut self.phase, phase)
    }

    fn log(&self, operation: &str, took: Duration, held_back: u64) {
        let client = self.client.id();
        let (phase, phase_took) = PHASES.into_iter().zip(self.spent).max_by_key(|(_, spent)| *spent).unzip();
        tracing::warn!(
            operation = operation.rsplit('.').next(),
            ?took,
            phase,
            phase_took = phase_took.map(tracing::field::debug),
            key = self.key.text(),
            range_end = self.range_end.text(),
            request_bytes = self.request_bytes,
            response_bytes = self.response_bytes,
            from = client.address.map(tracing::field::display),
            program = client.program,
            certificate = client.certificate.as_ref().map(|certificate| &certificate.subject),
            user = client.user,
            held_back = (held_back > 0).then_some(held_back),
            "request took too long"
        );
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        static BUDGET: Mutex<LogBudget> = Mutex::new(LogBudget::NEW);

        let Some(operation) = self.operation else { return };
        self.enter(self.phase);
        let took: Duration = self.spent.iter().sum();
        // As in etcd, the threshold for applying covers a read's wait for the quorum, but not a write's.
        let applying = self.spent[Phase::ReadIndex as usize] + self.spent[Phase::Execute as usize];
        if took <= self.thresholds.request && applying <= self.thresholds.apply {
            return;
        }

        let admitted = BUDGET.lock().admit(self.phase_began);
        if let Some(held_back) = admitted {
            self.log(operation, took, held_back);
        }
    }
}

/// Limits the rate of log lines.
struct LogBudget {
    period_began: Option<Instant>,
    lines: u32,
    held_back: u64,
}

impl LogBudget {
    const NEW: LogBudget = LogBudget { period_began: None, lines: 0, held_back: 0 };

    /// If another line may be logged now, returns the number of those that were suppressed before it.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.period_began.is_none_or(|began| now.saturating_duration_since(began) >= LOG_PERIOD) {
            self.period_began = Some(now);
            self.lines = 0;
        }
        if self.lines == MAX_LINES {
            self.held_back += 1;
            return None;
        }

        self.lines += 1;
        Some(std::mem::take(&mut self.held_back))
    }
}

/// Returns the current request to its previous phase when it is dropped.
#[must_use]
pub(in crate::api) struct PhaseGuard(Option<Phase>);

impl Drop for PhaseGuard {
    fn drop(&mut self) {
        if let Some(previous) = self.0 {
            with_timer(|timer| timer.enter(previous));
        }
    }
}

/// Puts the current request into a phase.
pub(in crate::api) fn enter(phase: Phase) -> PhaseGuard {
    PhaseGuard(with_timer(|timer| timer.enter(phase)))
}

/// Calls [`Timer::begin`] for the current request.
pub(in crate::api) fn begin(operation: &'static str, request_bytes: usize) {
    with_timer(|timer| timer.begin(operation, request_bytes));
}

/// Calls [`Timer::set_range`] for the current request.
pub(in crate::api) fn set_range(key: &[u8], range_end: &[u8]) {
    with_timer(|timer| timer.set_range(key, range_end));
}

/// Calls [`Timer::add_response_bytes`] for the current request.
pub(in crate::api) fn add_response_bytes(bytes: usize) {
    with_timer(|timer| timer.add_response_bytes(bytes));
}

/// A v3 request that names keys.
pub(in crate::api) trait KeyRange {
    /// Returns the key and the end of the range that the log shows.
    fn key_range(&self) -> (&[u8], &[u8]);
}

impl KeyRange for RangeRequest {
    fn key_range(&self) -> (&[u8], &[u8]) {
        (&self.key, &self.range_end)
    }
}

impl KeyRange for PutRequest {
    fn key_range(&self) -> (&[u8], &[u8]) {
        (&self.key, &[])
    }
}

impl KeyRange for DeleteRangeRequest {
    fn key_range(&self) -> (&[u8], &[u8]) {
        (&self.key, &self.range_end)
    }
}

/// A transaction is shown with the range of its first operation.
impl KeyRange for TxnRequest {
    fn key_range(&self) -> (&[u8], &[u8]) {
        match self.success.iter().chain(&self.failure).find_map(|op| op.request.as_ref()) {
            Some(TxnOp::RequestRange(range)) => range.key_range(),
            Some(TxnOp::RequestPut(put)) => put.key_range(),
            Some(TxnOp::RequestDeleteRange(delete)) => delete.key_range(),
            Some(TxnOp::RequestTxn(txn)) => txn.key_range(),
            None => (&[], &[]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_lines_are_counted_in_the_next_one() {
        let mut budget = LogBudget::NEW;
        let start = now();
        let logged = (0..MAX_LINES + 5).filter_map(|_| budget.admit(start)).count();
        assert_eq!(logged, MAX_LINES as usize);
        assert_eq!([(); 2].map(|()| budget.admit(start + LOG_PERIOD)), [Some(5), Some(0)]);
    }
}
