//! Exponential back-off for the checkpoint thread's failed disk writes. This module performs no I/O.

use std::time::{Duration, Instant};

/// The delay after the first failure.
pub(super) const MIN_DELAY: Duration = Duration::from_secs(3);
pub(super) const MAX_DELAY: Duration = Duration::from_secs(60);

/// A retry delay that doubles with each failure. After a failure, it holds the time of the next attempt and
/// the current delay.
#[derive(Debug, Default)]
pub(super) struct Backoff(Option<(Instant, Duration)>);

impl Backoff {
    /// Returns whether the next attempt is due.
    pub(super) fn has_elapsed(&self, now: Instant) -> bool {
        self.0.is_none_or(|(until, _)| now >= until)
    }

    /// Returns whether the last attempt failed.
    pub(super) fn has_failed(&self) -> bool {
        self.0.is_some()
    }

    /// Records a failed attempt, and returns the delay until the next one.
    pub(super) fn record_failure(&mut self, now: Instant) -> Duration {
        let delay = self.0.map_or(MIN_DELAY, |(_, delay)| MAX_DELAY.min(delay * 2));
        self.0 = Some((now + delay, delay));
        delay
    }

    /// Records a successful attempt, which ends the back-off.
    pub(super) fn record_success(&mut self) {
        self.0 = None;
    }

    /// Makes the next attempt due at once, and resets the back-off.
    pub(super) fn retry_now(&mut self, now: Instant) {
        if self.0.is_some() {
            // The next failure doubles this delay to `MIN_DELAY`.
            self.0 = Some((now, MIN_DELAY / 2));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::clock::now;

    #[test]
    fn delay_doubles_up_to_the_maximum_until_it_is_reset() {
        let start = now();
        let mut backoff = Backoff::default();
        assert!(backoff.has_elapsed(start) && !backoff.has_failed());
        let delays: Vec<u64> = (0..7).map(|_| backoff.record_failure(start).as_secs()).collect();
        assert_eq!(delays, [3, 6, 12, 24, 48, 60, 60]);
        assert!(!backoff.has_elapsed(start + MAX_DELAY / 2) && backoff.has_elapsed(start + MAX_DELAY));
        backoff.retry_now(start);
        assert!(backoff.has_elapsed(start) && backoff.has_failed());
        assert_eq!(backoff.record_failure(start), MIN_DELAY);
        backoff.record_success();
        backoff.retry_now(start);
        assert!(!backoff.has_failed());
    }
}
