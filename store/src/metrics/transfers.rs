//! Counts the snapshots that members send each other.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::Mutex;
use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec};

use super::make::Maker;
use crate::os::clock::now;

/// Snapshots that this member sends and receives.
#[derive(Debug)]
pub struct Transfers {
    /// To followers.
    pub sent: SnapshotMetrics,
    /// From a leader.
    pub received: SnapshotMetrics,
}

/// Snapshots in one direction, by the other member.
#[derive(Debug)]
pub struct SnapshotMetrics {
    succeeded: IntCounterVec,
    failed: IntCounterVec,
    going_on: IntGaugeVec,
    times: HistogramVec,
    begun: Mutex<HashMap<u64, Instant>>,
}

impl Transfers {
    pub(super) fn new(make: &Maker) -> Transfers {
        Transfers {
            sent: SnapshotMetrics::new(make, "send", "To"),
            received: SnapshotMetrics::new(make, "receive", "From"),
        }
    }
}

impl SnapshotMetrics {
    fn new(make: &Maker, which: &str, label: &str) -> SnapshotMetrics {
        let name = |what: &str| format!("etcd_network_snapshot_{which}_{what}");
        let labels = &[label];
        SnapshotMetrics {
            succeeded: make.counters(&name("success"), "Snapshots that have arrived.", labels),
            failed: make.counters(&name("failures"), "Snapshots that have not.", labels),
            going_on: make.gauges(&name("inflights_total"), "Snapshots that are on their way.", labels),
            times: make.histograms(
                &name("total_duration_seconds"),
                "Time that snapshots took to arrive.",
                labels,
                Some((0.1, 10)),
            ),
            begun: Mutex::default(),
        }
    }

    /// Records the start of a transfer. It replaces an unfinished one for the same member.
    pub fn begin(&self, member: u64) -> Instant {
        let begun = now();
        if self.begun.lock().insert(member, begun).is_none() {
            self.going_on.with_label_values(&[&format!("{member:x}")]).inc();
        }
        begun
    }

    /// Records the end of the transfer that started at `begun`.
    pub fn end_of(&self, member: u64, begun: Instant, has_arrived: bool) {
        let is_last = self.begun.lock().get(&member) == Some(&begun);
        if is_last {
            self.end(member, has_arrived);
        } else {
            self.failed.with_label_values(&[&format!("{member:x}")]).inc();
        }
    }

    /// The last one has ended.
    pub fn end(&self, member: u64, has_arrived: bool) {
        let Some(begun) = self.begun.lock().remove(&member) else { return };
        let labels = &[&*format!("{member:x}")];
        self.going_on.with_label_values(labels).dec();
        if has_arrived {
            self.succeeded.with_label_values(labels).inc();
            self.times.with_label_values(labels).observe(now().duration_since(begun).as_secs_f64());
        } else {
            self.failed.with_label_values(labels).inc();
        }
    }
}
