//! Aligns the periodic tasks of the process, because waking up costs an idle host more than their work does.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

/// Returns the time until the next multiple of `interval`. Tasks that sleep for this time wake up together,
/// if one's interval is a multiple of the other's.
pub(crate) fn until_tick(interval: Duration) -> Duration {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

    let since_tick = ORIGIN.elapsed().as_nanos() % interval.as_nanos();
    interval.saturating_sub(Duration::from_nanos_u128(since_tick))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_begin_at_different_times_wake_up_together() {
        let interval = Duration::from_secs(500);
        until_tick(interval);
        sleep(interval + Duration::from_secs(100)).await;

        let first = Instant::now() + until_tick(interval);
        sleep(Duration::from_secs(100)).await;
        assert_eq!(Instant::now() + until_tick(interval), first);
    }
}
