//! The Prometheus metrics for the Raft snapshots that members send to each other.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::Mutex;
use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec};

use super::factory::MetricFactory;
use crate::os::clock::now;

/// Snapshots that this member sends and receives.
#[derive(Debug)]
pub struct Transfers {
    /// Snapshots sent to followers.
    pub sent: SnapshotMetrics,
    /// Snapshots received from a leader.
    pub received: SnapshotMetrics,
}

/// The metrics of snapshot transfers in one direction, labelled by peer.
#[derive(Debug)]
pub struct SnapshotMetrics {
    succeeded: IntCounterVec,
    failed: IntCounterVec,
    in_flight: IntGaugeVec,
    times: HistogramVec,
    start_times: Mutex<HashMap<u64, Instant>>,
}

impl Transfers {
    pub(super) fn new(factory: &MetricFactory) -> Transfers {
        Transfers {
            sent: SnapshotMetrics::new(factory, "send", "To"),
            received: SnapshotMetrics::new(factory, "receive", "From"),
        }
    }
}

impl SnapshotMetrics {
    fn new(factory: &MetricFactory, direction: &str, label: &str) -> SnapshotMetrics {
        let name = |what: &str| format!("etcd_network_snapshot_{direction}_{what}");
        let labels = &[label];
        SnapshotMetrics {
            succeeded: factory.counters(&name("success"), "Successful snapshot transfers.", labels),
            failed: factory.counters(&name("failures"), "Failed snapshot transfers.", labels),
            in_flight: factory.gauges(&name("inflights_total"), "Snapshot transfers in progress.", labels),
            times: factory.histograms(
                &name("total_duration_seconds"),
                "Time that snapshots took to arrive.",
                labels,
                Some((0.1, 10)),
            ),
            start_times: Mutex::default(),
        }
    }

    /// Records the start of a transfer. It replaces an unfinished one for the same member.
    pub fn begin(&self, member: u64) -> Instant {
        let started_at = now();
        if self.start_times.lock().insert(member, started_at).is_none() {
            self.in_flight.with_label_values(&[&format!("{member:x}")]).inc();
        }
        started_at
    }

    /// Records the end of the transfer that began at `started_at`. It counts as failed if it is no longer the
    /// member's current transfer.
    pub fn end_started_at(&self, member: u64, started_at: Instant, has_arrived: bool) {
        let is_current = self.start_times.lock().get(&member) == Some(&started_at);
        if is_current {
            self.end(member, has_arrived);
        } else {
            self.failed.with_label_values(&[&format!("{member:x}")]).inc();
        }
    }

    /// Records the end of the member's current transfer.
    pub fn end(&self, member: u64, has_arrived: bool) {
        let Some(started_at) = self.start_times.lock().remove(&member) else { return };
        let labels = &[&*format!("{member:x}")];
        self.in_flight.with_label_values(labels).dec();
        if has_arrived {
            self.succeeded.with_label_values(labels).inc();
            self.times.with_label_values(labels).observe(now().duration_since(started_at).as_secs_f64());
        } else {
            self.failed.with_label_values(labels).inc();
        }
    }
}
