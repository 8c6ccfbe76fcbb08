//! How far the log is on disk, for the threads that must not get ahead of it, and how long the disk takes.
//!
//! A snapshot from the leader replaces both the log and the image of the applied state, in three durable steps
//! ([`crate::consensus::raft_node::Fit`] says why). Neither thread may be ahead, so they wait for each other here:
//!
//! | log | image thread |
//! |---|---|
//! | is marked ([`AppendProgress::wait_for_image`]) | waits for that ([`AppendProgress::wait_for_mark`]) |
//! | waits | replaces the image ([`AppendProgress::note_image_at`]) |
//! | begins anew, then writes what has come since | goes on |

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::LogError;

/// The number of writes of which the middle one is what the disk usually takes.
const RECENT: usize = 15;

/// Counts the appends to a log: those that have begun, and those that are durable.
#[derive(Default)]
pub struct AppendProgress {
    counts: Mutex<AppendCounts>,
    changed: Condvar,
}

#[derive(Default)]
struct AppendCounts {
    begun: u64,
    saved: u64,
    /// The snapshots that the image does not have yet: the number of the append that begins the log anew, and the raft index.
    installs: VecDeque<(u64, u64)>,
    /// The raft index of the last snapshot for which the log is marked.
    marked: u64,
    failure: Option<LogError>,
    /// Nothing will be written any more.
    is_over: bool,
    /// How long the last writes took, each with its sync.
    recent: VecDeque<Duration>,
    /// Since when the disk has been busy with one.
    writing_since: Option<Instant>,
}

impl AppendProgress {
    /// Another append begins. Returns its number.
    pub(super) fn begin(&self) -> u64 {
        let mut counts = self.counts.lock();
        counts.begun += 1;
        counts.begun
    }

    /// The same for an append that resets the log, after a snapshot at raft index `index`.
    pub(crate) fn begin_install(&self, index: u64) -> u64 {
        let number = self.begin();
        self.counts.lock().installs.push_back((number, index));
        number
    }

    pub(super) fn begun(&self) -> u64 {
        self.counts.lock().begun
    }

    /// The log is marked for the snapshot at raft index `index`. Waits until the image has it; returns `false` if it never will.
    pub(crate) fn wait_for_image(&self, index: u64) -> bool {
        let mut counts = self.counts.lock();
        counts.marked = index;
        self.changed.notify_all();
        while counts.installs.iter().any(|(_, awaited)| *awaited == index) && !counts.is_over {
            self.changed.wait(&mut counts);
        }
        !counts.is_over
    }

    /// Waits until the log is marked for the snapshot at raft index `index`. Returns `false` if it never will be.
    pub fn wait_for_mark(&self, index: u64) -> bool {
        let mut counts = self.counts.lock();
        while counts.marked < index && !counts.is_over {
            self.changed.wait(&mut counts);
        }
        counts.marked >= index
    }

    /// The image on disk has the snapshot at raft index `index`.
    pub fn note_image_at(&self, index: u64) {
        self.counts.lock().installs.retain(|(_, awaited)| *awaited > index);
        self.changed.notify_all();
    }

    /// The disk gets something to write.
    pub(super) fn write(&self, now: Instant) {
        self.counts.lock().writing_since = Some(now);
    }

    /// Records that this append and all before it are durable.
    pub(crate) fn save(&self, number: u64, now: Instant) {
        let mut counts = self.counts.lock();
        counts.saved = number;
        if let Some(since) = counts.writing_since.take() {
            counts.recent.push_back(now - since);
        }
        if counts.recent.len() > RECENT {
            counts.recent.pop_front();
        }
        self.changed.notify_all();
    }

    /// How long the disk takes to save a write: usually, or longer if it has been busy for longer now. `None` before the first one.
    pub fn save_time(&self, now: Instant) -> Option<Duration> {
        let counts = self.counts.lock();
        let mut recent: Vec<Duration> = counts.recent.iter().copied().collect();
        recent.sort_unstable();
        let usual = recent.get(recent.len() / 2).copied();
        usual.max(counts.writing_since.map(|since| now.saturating_duration_since(since)))
    }

    /// Nothing will be written any more, because of this error if there is one.
    pub fn end(&self, failure: Option<LogError>) {
        let mut counts = self.counts.lock();
        counts.is_over = true;
        counts.failure = counts.failure.take().or(failure);
        self.changed.notify_all();
    }

    /// How many appends are durable.
    ///
    /// # Errors
    /// Why no more will be, the first time.
    pub(super) fn saved(&self) -> Result<u64, LogError> {
        let mut counts = self.counts.lock();
        counts.failure.take().map_or(Ok(counts.saved), Err)
    }

    /// Whether nothing will be written any more.
    pub(super) fn is_over(&self) -> bool {
        self.counts.lock().is_over
    }

    /// Waits until everything that has been appended by now is durable: up to the next snapshot, as the image has nothing of what
    /// comes after it. Returns whether it is: if not, the member is about to end.
    pub fn wait(&self) -> bool {
        let mut counts = self.counts.lock();
        let last = counts.installs.front().map_or(counts.begun, |(install, _)| install - 1);
        while counts.saved < last && !counts.is_over {
            self.changed.wait(&mut counts);
        }
        counts.saved >= last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a point to count from")]
    fn a_slow_disk_shows_and_one_slow_write_does_not() {
        let (progress, begin) = (AppendProgress::default(), Instant::now());
        let at = |ms| begin + Duration::from_millis(ms);
        assert_eq!(progress.save_time(begin), None);
        for (number, ms) in [2, 2500, 3].into_iter().enumerate() {
            progress.write(begin);
            progress.save(number as u64, at(ms));
        }
        assert_eq!(progress.save_time(begin), Some(Duration::from_millis(3)));
        progress.write(begin);
        assert_eq!(progress.save_time(at(700)), Some(Duration::from_millis(700)), "it is busy still");
        for number in 0..RECENT as u64 {
            progress.write(begin);
            progress.save(number, at(60));
        }
        assert_eq!(progress.save_time(begin), Some(Duration::from_millis(60)));
    }
}
