//! Automatic compaction of the v3 history (`--auto-compaction-mode` and `--auto-compaction-retention`).
//!
//! Only the leader compacts, but every member samples the revision over time, so that a new leader can
//! continue where the previous one stopped.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The longest time between two compactions, as in etcd.
const MAX_INTERVAL: Duration = Duration::from_secs(3600);
/// The interval between compactions in revision mode, as in etcd.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);

/// How much of the history is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// Keep the history of this duration.
    Time(Duration),
    /// Keep this many revisions.
    Revisions(i64),
}

/// Computes the revision up to which the history may be compacted.
#[derive(Debug)]
pub struct Compactor {
    retention: Retention,
    /// Samples of the revision over time, oldest first.
    samples: VecDeque<(Instant, i64)>,
}

impl Compactor {
    /// Creates a compactor with the given retention.
    pub fn new(retention: Retention) -> Compactor {
        Compactor { retention, samples: VecDeque::new() }
    }

    /// Returns the interval at which [`Compactor::next`] should be called.
    pub fn interval(&self) -> Duration {
        match self.retention {
            Retention::Time(time) => time.min(MAX_INTERVAL),
            Retention::Revisions(_) => REVISION_MODE_INTERVAL,
        }
    }

    /// Records the current revision, and returns the revision to compact at if it is later than `compacted`.
    pub fn next(&mut self, now: Instant, revision: i64, compacted: i64) -> Option<i64> {
        let until = match self.retention {
            Retention::Revisions(kept) => revision - kept,
            Retention::Time(time) => {
                self.samples.push_back((now, revision));
                let is_old = |(at, _): &(Instant, i64)| now.duration_since(*at) >= time;
                let old = self.samples.iter().take_while(|seen| is_old(seen)).count();
                self.samples.drain(..old).next_back()?.1
            }
        };
        Some(until).filter(|until| *until > compacted)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::os::clock::now;

    #[test]
    fn periodic_mode_keeps_the_retention_period() {
        let start = now();
        let hour = Duration::from_secs(3600);
        let mut compactor = Compactor::new(Retention::Time(3 * hour));
        assert_eq!(compactor.interval(), hour);
        let revisions: Vec<Option<i64>> = (0..6i32)
            .map(|n| compactor.next(start + hour * n.unsigned_abs(), 10 * i64::from(n) + 2, 12))
            .collect();
        assert_eq!(
            revisions,
            [None, None, None, None, None, Some(22)],
            "revisions 2 and 12 are already compacted, and must be skipped"
        );
    }

    #[test]
    fn revision_mode_keeps_the_configured_number_of_revisions() {
        let mut compactor = Compactor::new(Retention::Revisions(100));
        assert_eq!(compactor.next(now(), 90, 0), None);
        assert_eq!(compactor.next(now(), 150, 0), Some(50));
        assert_eq!(compactor.next(now(), 150, 50), None);
    }
}
