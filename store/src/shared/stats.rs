//! Counts v2 operations and the traffic to other members, and renders the JSON of `/v2/stats/store` and
//! `/v2/stats/leader`.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::keyspace::v2::{Action, TreeOp};
use crate::os::clock::now;

/// The kinds of operations on keys that are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    Gets,
    Sets,
    Delete,
    Update,
    Create,
    CompareAndSwap,
    CompareAndDelete,
}

impl OperationKind {
    /// Returns the kind of write that caused an event, or `None` for reads and expirations.
    pub fn from_action(action: Action) -> Option<OperationKind> {
        Some(match action {
            Action::Set => OperationKind::Sets,
            Action::Create => OperationKind::Create,
            Action::Update => OperationKind::Update,
            Action::CompareAndSwap => OperationKind::CompareAndSwap,
            Action::Delete => OperationKind::Delete,
            Action::CompareAndDelete => OperationKind::CompareAndDelete,
            Action::Get | Action::Expire => return None,
        })
    }
}

impl From<&TreeOp> for OperationKind {
    fn from(op: &TreeOp) -> OperationKind {
        match op {
            TreeOp::Set { .. } => OperationKind::Sets,
            TreeOp::Create { .. } => OperationKind::Create,
            TreeOp::Update { .. } => OperationKind::Update,
            TreeOp::CompareAndSwap { .. } => OperationKind::CompareAndSwap,
            TreeOp::Delete { .. } => OperationKind::Delete,
            TreeOp::CompareAndDelete { .. } => OperationKind::CompareAndDelete,
        }
    }
}

/// The operation kinds, with their names and order in `/v2/stats/store`.
const KINDS: [(OperationKind, &str); 7] = [
    (OperationKind::Gets, "gets"),
    (OperationKind::Sets, "sets"),
    (OperationKind::Delete, "delete"),
    (OperationKind::Update, "update"),
    (OperationKind::Create, "create"),
    (OperationKind::CompareAndSwap, "compareAndSwap"),
    (OperationKind::CompareAndDelete, "compareAndDelete"),
];

/// Counters of v2 operations. Reads and failures are counted for this member only, and successful changes for
/// the whole cluster.
#[derive(Debug, Default)]
pub struct StoreStats {
    /// The numbers of successes and failures for each entry of [`KINDS`].
    counts: [[AtomicU64; 2]; KINDS.len()],
    /// The numbers of successful and failed recursive reads.
    recursive: [AtomicU64; 2],
    expired: AtomicU64,
}

impl StoreStats {
    pub fn count(&self, kind: OperationKind, success: bool) {
        if let Some(at) = KINDS.iter().position(|(k, _)| *k == kind) {
            self.counts[at][usize::from(!success)].fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn count_get(&self, is_recursive: bool, success: bool) {
        self.count(OperationKind::Gets, success);
        if is_recursive {
            self.recursive[usize::from(!success)].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Like [`StoreStats::counts`], but uses etcd's action names and counts recursive reads separately.
    pub fn by_action(&self) -> Vec<(&'static str, [u64; 2])> {
        let recursive = self.recursive.each_ref().map(|count| count.load(Ordering::Relaxed));
        let mut all = vec![("getRecursive", recursive)];
        all.extend(self.counts().map(|(name, counts)| match name {
            "gets" => ("get", [0, 1].map(|at| counts[at].saturating_sub(recursive[at]))),
            "sets" => ("set", counts),
            name => (name, counts),
        }));
        all
    }

    pub fn count_expired(&self, keys: usize) {
        self.expired.fetch_add(keys as u64, Ordering::Relaxed);
    }

    /// How often each kind has succeeded and failed, by name.
    pub fn counts(&self) -> [(&'static str, [u64; 2]); KINDS.len()] {
        let count = |at: usize| self.counts[at].each_ref().map(|count| count.load(Ordering::Relaxed));
        std::array::from_fn(|at| (KINDS[at].1, count(at)))
    }

    /// How many keys have expired.
    pub fn expirations(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    /// The body of `/v2/stats/store`.
    pub fn body(&self, watchers: usize) -> String {
        let mut out = "{".to_owned();
        for (name, [success, fail]) in self.counts() {
            let _ = write!(out, "\"{name}Success\":{success},\"{name}Fail\":{fail},");
        }
        let expired = self.expirations();
        let _ = write!(out, "\"expireCount\":{expired},\"watchers\":{watchers}}}");
        out
    }
}

/// The traffic between this member and one peer.
#[derive(Debug, Default)]
pub struct PeerStats {
    inner: Mutex<PeerCounts>,
    is_connected: AtomicBool,
    /// The number of open connections on which the peer sends its raft messages.
    incoming: AtomicU64,
    disconnects: AtomicU64,
    sent_bytes: Arc<AtomicU64>,
    received_bytes: AtomicU64,
    refused: AtomicU64,
}

/// A guard that marks a peer as connected until it is dropped.
pub struct ConnectedGuard<'a>(&'a PeerStats);

impl Drop for ConnectedGuard<'_> {
    fn drop(&mut self) {
        self.0.is_connected.store(false, Ordering::Relaxed);
        self.0.disconnects.fetch_add(1, Ordering::Relaxed);
    }
}

/// A guard that counts a connection from a peer until it is dropped.
pub struct IncomingGuard<'a>(&'a PeerStats);

impl Drop for IncomingGuard<'_> {
    fn drop(&mut self) {
        self.0.incoming.fetch_sub(1, Ordering::SeqCst);
    }
}

#[derive(Debug, Default, Clone)]
struct PeerCounts {
    appends_sent: u64,
    appends_answered: u64,
    appends_received: u64,
    failed: u64,
    /// The time at which the oldest unacknowledged append was sent.
    waiting: Option<Instant>,
    latency: Latency,
    sending: RecentAppends,
    receiving: RecentAppends,
}

/// The most recent appends in one direction, each with its time and the cumulative byte count. Rates are
/// computed from them as in etcd.
#[derive(Debug, Default, Clone)]
struct RecentAppends(VecDeque<(Instant, u64)>);

impl RecentAppends {
    const APPENDS: usize = 200;
    /// The rate is reported as zero after this long without an append.
    const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

    fn add(&mut self, now: Instant, bytes: u64) {
        if self.0.len() == Self::APPENDS {
            self.0.pop_front();
        }
        self.0.push_back((now, bytes));
    }

    #[expect(clippy::cast_precision_loss, reason = "a rate does not need full precision")]
    fn rate(&self, now: Instant) -> Rate {
        let (Some((first, before)), Some((last, after))) = (self.0.front(), self.0.back()) else {
            return Rate::default();
        };
        let took = last.duration_since(*first).as_secs_f64();
        if took == 0.0 || now.duration_since(*last) > Self::IDLE_TIMEOUT {
            return Rate::default();
        }
        Rate { appends: self.0.len() as f64 / took, bytes: after.saturating_sub(*before) as f64 / took }
    }
}

/// The traffic per second to or from a peer.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct Rate {
    pub appends: f64,
    pub bytes: f64,
}

/// Statistics of the time between an append and its response, in milliseconds.
#[derive(Debug, Default, Clone)]
struct Latency {
    current: f64,
    sum: f64,
    squares: f64,
    min: f64,
    max: f64,
    count: f64,
}

impl PeerStats {
    /// Counts a connection on which the peer sends its raft messages, until the returned guard is dropped.
    pub fn mark_incoming(&self) -> IncomingGuard<'_> {
        self.incoming.fetch_add(1, Ordering::SeqCst);
        IncomingGuard(self)
    }

    /// Returns whether the peer has an open connection for its raft messages.
    pub fn has_incoming(&self) -> bool {
        self.incoming.load(Ordering::SeqCst) > 0
    }

    /// Marks the peer as connected until the returned guard is dropped.
    pub fn mark_connected(&self) -> ConnectedGuard<'_> {
        self.is_connected.store(true, Ordering::Relaxed);
        ConnectedGuard(self)
    }

    /// The counter for the bytes sent to the peer, over all connections.
    pub fn sent_counter(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.sent_bytes)
    }

    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Counts bytes received from the peer.
    pub fn count_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the number of bytes received from the peer.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Counts a message from the peer that was discarded.
    pub fn count_refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of messages from the peer that were discarded.
    pub fn refusals(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the number of messages that could not be sent to the peer.
    pub fn failures(&self) -> u64 {
        self.inner.lock().failed
    }

    /// Returns whether there is a connection to the peer.
    pub fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Returns the number of connections to the peer that have closed.
    pub fn disconnects(&self) -> u64 {
        self.disconnects.load(Ordering::Relaxed)
    }

    /// Counts an append to the peer. One without entries is not timed, because it may get no response.
    pub fn count_append_sent(&self, has_entries: bool) {
        let mut counts = self.inner.lock();
        let now = now();
        let bytes = self.sent_bytes();
        counts.appends_sent += 1;
        if has_entries {
            counts.waiting.get_or_insert(now);
        }
        counts.sending.add(now, bytes);
    }

    /// Counts the peer's response to an append, and records the latency.
    pub fn count_append_answered(&self) {
        let mut counts = self.inner.lock();
        counts.appends_answered += 1;
        if let Some(sent) = counts.waiting.take() {
            counts.latency.add(now().duration_since(sent).as_secs_f64() * 1000.0);
        }
    }

    /// Counts an append from the peer.
    pub fn count_append_received(&self) {
        let mut counts = self.inner.lock();
        let now = now();
        let bytes = self.received_bytes();
        counts.appends_received += 1;
        counts.receiving.add(now, bytes);
    }

    pub fn send_rate(&self) -> Rate {
        self.inner.lock().sending.rate(now())
    }

    pub fn receive_rate(&self) -> Rate {
        self.inner.lock().receiving.rate(now())
    }

    /// Returns the numbers of appends sent and received.
    pub fn appends(&self) -> (u64, u64) {
        let counts = self.inner.lock();
        (counts.appends_sent, counts.appends_received)
    }

    /// Counts a message that could not be sent.
    pub fn count_dropped(&self) {
        let mut counts = self.inner.lock();
        counts.failed += 1;
        counts.waiting = None;
    }
}

impl Latency {
    fn add(&mut self, ms: f64) {
        self.min = if self.count == 0.0 { ms } else { self.min.min(ms) };
        self.max = self.max.max(ms);
        self.current = ms;
        self.sum += ms;
        self.squares += ms * ms;
        self.count += 1.0;
    }

    fn average(&self) -> f64 {
        if self.count == 0.0 { 0.0 } else { self.sum / self.count }
    }

    fn deviation(&self) -> f64 {
        if self.count == 0.0 {
            0.0
        } else {
            (self.squares / self.count - self.average().powi(2)).max(0.0).sqrt()
        }
    }
}

/// Renders the body of `/v2/stats/leader`. This member must be the leader.
pub fn leader_body(me: u64, followers: &[(u64, Arc<PeerStats>)]) -> String {
    let mut out = format!("{{\"leader\":\"{me:x}\",\"followers\":{{");
    for (at, (id, stats)) in followers.iter().enumerate() {
        let counts = stats.inner.lock().clone();
        let latency = &counts.latency;
        let _ = write!(
            out,
            "{}\"{id:x}\":{{\"latency\":{{\"current\":{:.6},\"average\":{:.6},\"standardDeviation\":{:.6},\
             \"minimum\":{:.6},\"maximum\":{:.6}}},\"counts\":{{\"fail\":{},\"success\":{}}}}}",
            if at > 0 { "," } else { "" },
            latency.current,
            latency.average(),
            latency.deviation(),
            latency.min,
            latency.max,
            counts.failed,
            counts.appends_answered,
        );
    }
    out.push_str("}}");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_follows_recent_appends_and_is_zero_when_idle() {
        let start = now();
        let mut recent = RecentAppends::default();
        let at = |ms| start + Duration::from_millis(ms);
        let is_idle = |recent: &RecentAppends, now| recent.rate(now) == Rate::default();
        assert!(is_idle(&recent, start));
        for n in 0..1000 {
            recent.add(at(10 * n), 500 * n);
        }
        let Rate { appends, bytes } = recent.rate(at(10_000));
        assert!(
            (100.0..101.0).contains(&appends) && (50_000.0..50_001.0).contains(&bytes),
            "{appends} {bytes}"
        );
        assert!(is_idle(&recent, at(11_000)));
    }

    #[test]
    fn counters_are_reported_under_etcd_names() {
        let stats = StoreStats::default();
        stats.count(OperationKind::Sets, true);
        stats.count_get(true, false);
        assert!(
            stats.body(2).starts_with("{\"getsSuccess\":0,\"getsFail\":1,\"setsSuccess\":1,\"setsFail\":0,")
        );
        assert_eq!(stats.by_action()[..2], [("getRecursive", [0, 1]), ("get", [0, 0])]);
        assert!(stats.body(2).ends_with("\"expireCount\":0,\"watchers\":2}"));
    }
}
