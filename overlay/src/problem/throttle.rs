//! Throttles overlayd's log, so that an identical line appears at most once in 30 seconds.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The minimum interval between two identical lines.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of remembered lines. When it is reached, all of them are forgotten.
const MAX_LINES: usize = 200;

/// Remembers recently logged lines, so that none is logged more than once per [`REPEAT_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(BTreeMap<String, Instant>);

impl LogThrottle {
    /// Returns whether `text` may be logged at `now`, and records it if so.
    pub(crate) fn admit(&mut self, text: &str, now: Instant) -> bool {
        if self.0.len() >= MAX_LINES {
            self.0.clear();
        }
        self.0.retain(|_, logged| now.saturating_duration_since(*logged) < REPEAT_INTERVAL);
        let is_new = !self.0.contains_key(text);
        if is_new {
            self.0.insert(text.to_owned(), now);
        }
        is_new
    }
}

/// Returns whether to log `line`, which is false if any part of this process has logged it recently.
pub(crate) fn should_log(line: &str) -> bool {
    static LOGGED: Mutex<LogThrottle> = Mutex::new(LogThrottle(BTreeMap::new()));
    LOGGED.lock().unwrap_or_else(PoisonError::into_inner).admit(line, Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_throttled_even_when_it_alternates_with_others() {
        let start = Instant::now();
        let mut recent = LogThrottle::default();
        let logged =
            (0..60).filter(|s| recent.admit(["a", "b"][s % 2], start + Duration::from_secs(*s as u64)));
        assert_eq!(logged.collect::<Vec<_>>(), [0, 1, 30, 31]);
    }
}
