//! The deadlines of all tests, and waiting for a condition with the last reason why it did not hold.

#![expect(clippy::disallowed_methods, reason = "a deadline in real time is what this is")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The deadline for anything that must happen. Only a test that fails waits so long.
pub const PATIENCE: Duration = Duration::from_secs(180);
/// The deadline for overlayd's reaction to an event. It ends before the checks that overlayd repeats every
/// minute, which would hide a missed event.
pub const SOON: Duration = Duration::from_secs(55);
/// The deadline for a whole script, an installation or a download.
pub const LONG: Duration = Duration::from_secs(1000);
/// The deadline for the echoes of `ping-mesh`: nearly the longest that it allows.
pub const ECHOES: Duration = Duration::from_secs(45);

/// How long one try waits for its answer, where another follows or a history notes the silence. Its end fails no test.
pub const ONE_TRY: Duration = Duration::from_secs(2);
/// How long a test listens for what must not come. A slow machine can hide a fault here, but cannot fail the test.
pub const SILENCE: Duration = Duration::from_millis(500);

/// Options that let etcd's own etcdctl wait for a store that stalls. They stand before its command, and `api` is its `ETCDCTL_API`.
///
/// Our `cli` gets no such options: the tests run it with the timeouts that users have.
pub fn etcdctl_timeouts(api: &str) -> [&'static str; 2] {
    if api == "3" {
        ["--dial-timeout=1m", "--command-timeout=1m"]
    } else {
        ["--timeout=1m", "--total-timeout=1m"]
    }
}

/// The shortest and the longest pause between two looks at a condition.
const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(200)];

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes every wait fail from now on, so that the program unwinds and what it made is removed on the way: to be
/// called when the user presses Ctrl-C.
pub fn interrupt() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Fails once [`interrupt`] was called.
///
/// # Errors
/// Then.
pub fn not_interrupted() -> Result<()> {
    ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Calls `probe` until it succeeds, at most `limit`; its error is the reason why it is not yet so.
///
/// # Errors
/// When the time is up: what was waited for, how long, and the last reason. At once when interrupted.
pub fn wait_for<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        not_interrupted()?;
        match probe() {
            Ok(value) => return Ok(value),
            Err(reason) if begun.elapsed() >= limit => {
                return Err(reason).with_context(|| format!("waited {limit:?} for {what}"));
            }
            // Most looks start a process, which takes the processor from what is waited for.
            Err(_) => std::thread::sleep((begun.elapsed() / 8).clamp(PAUSES[0], PAUSES[1])),
        }
    }
}

/// [`wait_for`] for tests that fail by panicking: waits until `condition` yields something, at most `limit`.
///
/// # Panics
/// When the time is up: what was waited for, and how long.
#[track_caller]
pub fn eventually<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    match wait_for(what, limit, || condition().context("not yet so")) {
        Ok(value) => value,
        Err(error) => panic!("{error:#}"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn the_last_reason_is_told() {
        let mut n = 0;
        let error = wait_for::<()>("rain", Duration::from_millis(50), || {
            n += 1;
            anyhow::bail!("look {n}: sun")
        });
        let text = format!("{:#}", error.unwrap_err());
        assert!(text.starts_with("waited 50ms for rain: look "), "{text}");
    }
}
