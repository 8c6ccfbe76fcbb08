//! The store's only access to the wall clock and the monotonic clock.
//!
//! Only the threads and the network code read them; pure modules take the time as an argument.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// Returns the wall-clock time.
#[expect(clippy::disallowed_methods, reason = "the one place where the store reads the wall clock")]
pub fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Converts a time to seconds since the Unix epoch.
pub fn unix_seconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns the wall-clock time in nanoseconds since the Unix epoch.
pub fn now_ns() -> i64 {
    let since = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    now_ns().unsigned_abs() / 1_000_000
}

/// Returns a Unix time in nanoseconds that is immune to clock steps: the wall-clock time of the first call,
/// plus the monotonic time since.
pub fn steady_ns() -> i64 {
    static START: OnceLock<(Instant, i64)> = OnceLock::new();
    let (start, wall_ns) = *START.get_or_init(|| (now(), now_ns()));
    wall_ns.saturating_add(i64::try_from(now().duration_since(start).as_nanos()).unwrap_or(i64::MAX))
}

/// Returns the monotonic time, for timeouts.
#[expect(clippy::disallowed_methods, reason = "the one place where the store reads the monotonic clock")]
pub fn now() -> Instant {
    Instant::now()
}

/// The time from now until `deadline`; zero if it has passed.
pub fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(now())
}

/// Awaits `future` with a timeout. No timer is created if the future is ready at once, which is the common
/// case.
///
/// # Errors
/// Fails if the timeout expires.
pub async fn within<F: Future>(limit: impl FnOnce() -> Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    match poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
        Poll::Ready(output) => Ok(output),
        Poll::Pending => timeout(limit(), future).await,
    }
}
