//! Exponential back-off for the checkpoint thread's failed disk writes. This module performs no I/O.

use std::time::{Duration, Instant};

/// The delay after the first failure.
pub(super) const MIN_PAUSE: Duration = Duration::from_secs(3);
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(60);

/// A retry delay that doubles with each failure. After a failure, it holds the time of the next attempt and
/// the current delay.
#[derive(Debug, Default)]
pub(super) struct Pause(Option<(Instant, Duration)>);

impl Pause {
    /// Whether an attempt is due.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.0.is_none_or(|(until, _)| now >= until)
    }

    /// Whether the last attempt has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.0.is_some()
    }

    /// Records a failed attempt, and returns the delay until the next one.
    pub(super) fn fail(&mut self, now: Instant) -> Duration {
        let pause = self.0.map_or(MIN_PAUSE, |(_, pause)| MAX_PAUSE.min(pause * 2));
        self.0 = Some((now + pause, pause));
        pause
    }

    /// Records a successful attempt, which ends the back-off.
    pub(super) fn succeed(&mut self) {
        self.0 = None;
    }

    /// Makes the next attempt due at once, and resets the back-off.
    pub(super) fn hurry(&mut self, now: Instant) {
        if self.0.is_some() {
            self.0 = Some((now, MIN_PAUSE / 2));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::clock::now;

    #[test]
    fn pauses_grow_until_something_changes() {
        let (start, mut pause) = (now(), Pause::default());
        assert!(pause.is_over(start) && !pause.has_failed());
        let pauses: Vec<u64> = (0..7).map(|_| pause.fail(start).as_secs()).collect();
        assert_eq!(pauses, [3, 6, 12, 24, 48, 60, 60]);
        assert!(!pause.is_over(start + MAX_PAUSE / 2) && pause.is_over(start + MAX_PAUSE));
        pause.hurry(start);
        assert!(pause.is_over(start) && pause.has_failed());
        assert_eq!(pause.fail(start), MIN_PAUSE);
        pause.succeed();
        pause.hurry(start);
        assert!(!pause.has_failed());
    }
}
