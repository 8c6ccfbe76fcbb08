//! Measures the CPU time of a piece of work, for periodic tasks that limit their CPU use by sleeping in
//! proportion to it.

use std::time::Duration;

use nix::time::ClockId;

/// Runs `work`, and returns its result with the CPU time that it used on this thread.
///
/// Wall-clock time is unsuitable: if the host stalled for seconds during `work`, the task would sleep for
/// minutes afterwards.
pub(crate) fn measure_cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let used = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or_default(Duration::from);
    let before = used();
    let outcome = work();
    (outcome, used().saturating_sub(before))
}

#[cfg(test)]
mod tests {
    use weft_test_support::wait::SILENCE;

    use super::*;

    #[test]
    fn computation_uses_cpu_time_and_sleeping_does_not() {
        let (_, work) = measure_cpu_time(|| (0..1_000_000_u64).map(std::hint::black_box).sum::<u64>());
        let ((), stall) = measure_cpu_time(|| std::thread::sleep(SILENCE));
        assert!(!work.is_zero() && stall < SILENCE, "{work:?} and {stall:?}");
    }
}
