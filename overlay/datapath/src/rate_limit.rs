//! A rate limiter with a fixed window of one second. The caller passes the time, so this module reads no
//! clock.

use std::time::{Duration, Instant};

/// Allows a number of events in each second.
#[derive(Debug)]
pub struct RateLimit {
    per_second: u32,
    window_start: Instant,
    used: u32,
}

impl RateLimit {
    /// Creates a limiter that allows `per_second` events per second. Its first window starts at `now`.
    pub fn new(per_second: u32, now: Instant) -> Self {
        Self { per_second, window_start: now, used: 0 }
    }

    /// Returns whether another event is allowed at `now`, and counts it if so.
    pub fn take(&mut self, now: Instant) -> bool {
        if now - self.window_start >= Duration::from_secs(1) {
            self.window_start = now;
            self.used = 0;
        }
        let allowed = self.used < self.per_second;
        self.used += u32::from(allowed);
        allowed
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn limit_resets_every_second() {
        let start = Instant::now();
        let mut limit = RateLimit::new(200, start);
        assert_eq!((0..1000).filter(|_| limit.take(start)).count(), 200);
        assert!(!limit.take(start + Duration::from_millis(999)));
        assert!(limit.take(start + Duration::from_secs(1)));
    }
}
