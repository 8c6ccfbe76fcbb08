//! The Prometheus metrics for operations on the v3 keyspace and its leases.

use std::time::Duration;

use etcd_proto::etcdserverpb::response_op::Response;
use prometheus::{Histogram, IntCounter};

use super::factory::MetricFactory;
use crate::keyspace::v3::V3Outcome;
use crate::keyspace::v3::request::{V3Change, V3Response};

/// The counters of keyspace operations. Writes are counted on every member when they are applied.
#[derive(Debug)]
pub struct KeyspaceCounts {
    ranges: IntCounter,
    /// The durations of failed and of successful calls of `Range`.
    range_times: [Histogram; 2],
    puts: IntCounter,
    deletes: IntCounter,
    txns: IntCounter,
    put_bytes: IntCounter,
    granted: IntCounter,
    revoked: IntCounter,
    renewed: IntCounter,
    expired: IntCounter,
    times_to_live: Histogram,
}

/// Operations of one request.
#[derive(Debug, Default, PartialEq, Eq)]
struct Operations {
    ranges: u64,
    puts: u64,
    deletes: u64,
}

impl KeyspaceCounts {
    pub(super) fn new(factory: &MetricFactory) -> KeyspaceCounts {
        let range_times = factory.histograms(
            "etcd_server_range_duration_seconds",
            "Duration of range reads, excluding the wait for a quorum.",
            &["success"],
            Some((0.0001, 20)),
        );
        KeyspaceCounts {
            range_times: ["false", "true"].map(|success| range_times.with_label_values(&[success])),
            ranges: factory.counter("etcd_mvcc_range_total", "Ranges of the v3 keyspace that were read."),
            puts: factory.counter("etcd_mvcc_put_total", "Puts, including those within transactions."),
            deletes: factory
                .counter("etcd_mvcc_delete_total", "Deletes, including those within transactions."),
            txns: factory.counter("etcd_mvcc_txn_total", "Requests with several operations."),
            put_bytes: factory.counter(
                "etcd_debugging_mvcc_total_put_size_in_bytes",
                "Bytes of keys and values that were put.",
            ),
            granted: factory.counter("etcd_debugging_lease_granted_total", "Leases that were granted."),
            revoked: factory
                .counter("etcd_debugging_lease_revoked_total", "Leases that were revoked or expired."),
            renewed: factory.counter(
                "etcd_debugging_lease_renewed_total",
                "Leases that were renewed while this member was the leader.",
            ),
            expired: factory.counter(
                "etcd_debugging_server_lease_expired_total",
                "Leases that expired while this member was the leader.",
            ),
            times_to_live: factory.histogram(
                "etcd_debugging_lease_ttl_total",
                "TTLs of granted leases, in seconds.",
                (1.0, 24),
            ),
        }
    }

    /// Counts a range read.
    pub fn count_range(&self) {
        self.ranges.inc();
    }

    /// Records the duration of a `Range` call.
    pub fn time_range(&self, is_success: bool, took: Duration) {
        self.range_times[usize::from(is_success)].observe(took.as_secs_f64());
    }

    /// Counts the operations to which this is the response.
    pub fn count_response(&self, response: &Response) {
        let mut operations = Operations::default();
        operations.count(response);
        self.add(&operations);
    }

    /// Counts an applied request. Renewals and expiries are counted only on the leader.
    #[expect(clippy::cast_precision_loss, reason = "every TTL fits in an f64 exactly")]
    pub(super) fn applied(&self, outcome: &V3Outcome, is_leader: bool) {
        let changes = (outcome.changes.len() + outcome.unlisted_deletions) as u64;
        match &outcome.result {
            Ok(V3Response::Kv(response)) => self.count_response(&response.head),
            Ok(V3Response::Granted { ttl_s, .. }) => {
                self.granted.inc();
                self.times_to_live.observe(*ttl_s as f64);
            }
            Ok(V3Response::Renewed(ttl_s)) => self.renewed.inc_by(u64::from(is_leader && *ttl_s > 0)),
            Ok(V3Response::Revoked(_)) => {
                self.revoked.inc();
                self.add(&Operations { deletes: changes, ..Operations::default() });
            }
            Ok(V3Response::Expired(leases)) => {
                self.revoked.inc_by(*leases);
                self.expired.inc_by(if is_leader { *leases } else { 0 });
                self.add(&Operations { deletes: changes, ..Operations::default() });
            }
            Ok(V3Response::Compacted(_) | V3Response::Done) | Err(_) => {}
        }
        let size = |change: &V3Change| (change.kv().key.len() + change.kv().value.len()) as u64;
        self.put_bytes
            .inc_by(outcome.changes.iter().filter(|change| !change.record.is_delete).map(size).sum());
    }

    fn add(&self, done: &Operations) {
        let Operations { ranges, puts, deletes } = *done;
        self.ranges.inc_by(ranges);
        self.puts.inc_by(puts);
        self.deletes.inc_by(deletes);
        // As in etcd, only a request with more than one operation counts as a transaction.
        self.txns.inc_by(u64::from(ranges + puts + deletes > 1));
    }
}

impl Operations {
    /// Adds the operations that a request has executed, including those of nested transactions.
    fn count(&mut self, response: &Response) {
        match response {
            Response::ResponseRange(_) => self.ranges += 1,
            Response::ResponsePut(_) => self.puts += 1,
            Response::ResponseDeleteRange(_) => self.deletes += 1,
            Response::ResponseTxn(txn) => {
                for inner in txn.responses.iter().filter_map(|op| op.response.as_ref()) {
                    self.count(inner);
                }
            }
        }
    }
}
