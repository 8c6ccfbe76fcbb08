//! Throttles overlayd's log, so that an identical line appears at most once in 30 seconds.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use weft_common::throttle::LogThrottle;

/// Returns whether to log `line`, which is false if any part of this process has logged it recently.
pub(crate) fn should_log(line: &str) -> bool {
    static LOGGED: Mutex<LogThrottle<()>> = Mutex::new(LogThrottle::new());
    LOGGED.lock().unwrap_or_else(PoisonError::into_inner).admit_line(line, Instant::now())
}
