//! The timeouts that all tests share, and functions that poll for a condition and report why it last failed.

#![expect(clippy::disallowed_methods, reason = "this module implements real-time deadlines")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The default timeout for anything that must happen. Only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// The deadline for overlayd's reaction to an event. It ends before the checks that overlayd repeats every
/// minute, which would hide a missed event.
pub const SOON: Duration = Duration::from_secs(55);
/// The deadline for a whole script, an installation or a download.
pub const LONG: Duration = Duration::from_secs(1000);
/// The timeout for the probes of `ping-mesh`, which is close to the maximum that it accepts.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(45);

/// The timeout of a single attempt that is retried, or recorded in a history as unanswered. Its expiry never
/// fails a test.
pub const ONE_TRY: Duration = Duration::from_secs(2);
/// How long a test waits to confirm that something does not arrive. A slow machine can hide a bug here, but
/// cannot fail the test.
pub const SILENCE: Duration = Duration::from_millis(500);

/// Returns options that make etcd's own etcdctl wait for a stalling store. They go before the subcommand, and
/// `api` is the value of `ETCDCTL_API`.
///
/// Our `cli` gets no such options: the tests run it with the timeouts that users have.
pub fn etcdctl_timeouts(api: &str) -> [&'static str; 2] {
    if api == "3" {
        ["--dial-timeout=1m", "--command-timeout=1m"]
    } else {
        ["--timeout=1m", "--total-timeout=1m"]
    }
}

/// The minimum and maximum polling interval.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(200)];

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes every wait fail from now on, so that the program unwinds and its fixtures clean up. Call this when
/// the user presses Ctrl-C.
pub fn interrupt() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Fails once [`interrupt`] was called.
///
/// # Errors
/// Fails if the program has been interrupted.
pub fn not_interrupted() -> Result<()> {
    ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Calls `probe` until it succeeds, for at most `limit`. The probe's error explains why the condition does
/// not hold yet.
///
/// # Errors
/// Fails if `limit` expires, with `what` and the probe's last error. Fails immediately after [`interrupt`].
pub fn wait_for<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        not_interrupted()?;
        match probe() {
            Ok(value) => return Ok(value),
            Err(reason) if begun.elapsed() >= limit => {
                return Err(reason).with_context(|| format!("waited {limit:?} for {what}"));
            }
            // Back off, because most probes start a process, which takes CPU time from the process under
            // test.
            Err(_) => std::thread::sleep((begun.elapsed() / 8).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1])),
        }
    }
}

/// Like [`wait_for`], for tests that fail by panicking. Waits at most `limit` for `condition` to return a
/// value.
///
/// # Panics
/// Panics if `limit` expires.
#[track_caller]
pub fn eventually<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    match wait_for(what, limit, || condition().context("the condition does not hold")) {
        Ok(value) => value,
        Err(error) => panic!("{error:#}"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn timeout_error_includes_the_last_reason() {
        let mut n = 0;
        let error = wait_for::<()>("rain", Duration::from_millis(50), || {
            n += 1;
            anyhow::bail!("look {n}: sun")
        });
        let text = format!("{:#}", error.unwrap_err());
        assert!(text.starts_with("waited 50ms for rain: look "), "{text}");
    }
}
