//! Throttles repeated log lines, for each call site separately.

use std::panic::Location;

use parking_lot::Mutex;

use crate::logging::throttle::{Admitted, LogThrottle};
use crate::os::clock::now;

/// Returns `Some` if the caller should log a recurring `cause`: the first time, and then every 30 seconds.
#[track_caller]
pub(crate) fn should_log(cause: &str) -> Option<Admitted> {
    static THROTTLE: Mutex<LogThrottle<&Location<'static>>> = Mutex::new(LogThrottle::new());
    THROTTLE.lock().admit(now(), &Location::caller(), cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_site_logs_each_cause_once() {
        let is_logged = |cause| should_log(cause).is_some();
        assert_eq!(["a", "b", "a"].map(is_logged), [true, true, false]);
        assert!(should_log("a").is_some());
    }
}
