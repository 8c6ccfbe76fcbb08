//! Decides when the history is compacted without being asked: `--auto-compaction-mode` and `--auto-compaction-retention`.
//!
//! Every member notes which revision there was at which time, and the leader compacts. So a new leader goes on where the last
//! has stopped.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The longest time between two compactions, as in etcd.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);
/// Between two compactions by the number of revisions, as in etcd.
const REVISIONS_PAUSE: Duration = Duration::from_secs(300);

/// How much of the history is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// Keep the history of this duration.
    Time(Duration),
    /// Keep this many revisions.
    Revisions(i64),
}

/// Knows up to where the history may be forgotten.
#[derive(Debug)]
pub struct Compactor {
    retention: Retention,
    /// The revision at some moments, oldest first.
    seen: VecDeque<(Instant, i64)>,
}

impl Compactor {
    /// A compactor that keeps this much of the history.
    pub fn new(retention: Retention) -> Compactor {
        Compactor { retention, seen: VecDeque::new() }
    }

    /// The time between two calls of [`Compactor::next`].
    pub fn pause(&self) -> Duration {
        match self.retention {
            Retention::Time(time) => time.min(LONGEST_PAUSE),
            Retention::Revisions(_) => REVISIONS_PAUSE,
        }
    }

    /// Notes the keyspace's revision, and returns the one to compact at, if there is any after `compacted`.
    pub fn next(&mut self, now: Instant, revision: i64, compacted: i64) -> Option<i64> {
        let until = match self.retention {
            Retention::Revisions(kept) => revision - kept,
            Retention::Time(time) => {
                self.seen.push_back((now, revision));
                let is_old = |(at, _): &(Instant, i64)| now.duration_since(*at) >= time;
                let old = self.seen.iter().take_while(|seen| is_old(seen)).count();
                self.seen.drain(..old).next_back()?.1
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
    fn what_is_younger_is_kept() {
        let (start, hour) = (now(), Duration::from_secs(3600));
        let mut compactor = Compactor::new(Retention::Time(3 * hour));
        assert_eq!(compactor.pause(), hour);
        let made: Vec<Option<i64>> = (0..6i32)
            .map(|n| compactor.next(start + hour * n.unsigned_abs(), 10 * i64::from(n) + 2, 12))
            .collect();
        assert_eq!(made, [None, None, None, None, None, Some(22)], "2 and 12 are compacted already");
    }

    #[test]
    fn so_many_revisions_are_kept() {
        let mut compactor = Compactor::new(Retention::Revisions(100));
        assert_eq!(compactor.next(now(), 90, 0), None);
        assert_eq!(compactor.next(now(), 150, 0), Some(50));
        assert_eq!(compactor.next(now(), 150, 50), None);
    }
}
