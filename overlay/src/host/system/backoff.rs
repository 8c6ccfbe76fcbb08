//! Limits how often a reconciler repeats a disruptive action, such as recreating a device, that has not produced
//! the desired state. This module reads no clock.

use std::time::{Duration, Instant};

const FIRST_DELAY: Duration = Duration::from_secs(10);
const MAX_DELAY: Duration = Duration::from_secs(3600);

/// Allows the first attempt immediately, and doubles the delay before each further one.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The time of the last attempt, and the delay that follows it.
    last: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Returns whether an attempt may start at `now`, and records it if so.
    pub fn try_start(&mut self, now: Instant) -> bool {
        let delay = match self.last {
            None => FIRST_DELAY,
            Some((at, delay)) if now < at + delay => return false,
            Some((_, delay)) => (delay * 2).min(MAX_DELAY),
        };
        self.last = Some((now, delay));
        true
    }

    /// Allows the next attempt immediately. Call it after observing the desired state.
    pub fn reset(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_an_hour_until_it_is_reset() {
        let start = Instant::now();
        let mut backoff = Backoff::default();
        let attempts: Vec<u64> =
            (0..13_000).filter(|s| backoff.try_start(start + Duration::from_secs(*s))).collect();
        assert_eq!(attempts, [0, 10, 30, 70, 150, 310, 630, 1270, 2550, 5110, 8710, 12_310]);
        backoff.reset();
        assert!(backoff.try_start(start + Duration::from_secs(13_000)));
    }
}
