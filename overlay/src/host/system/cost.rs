//! Measures the CPU time of a piece of work, for periodic tasks that limit their CPU use by sleeping in
//! proportion to it.

use std::time::Duration;

use nix::time::ClockId;

/// Runs `work`, and returns its result with the CPU time that it used on this thread.
///
/// Wall-clock time is unsuitable: if the host stalled for seconds during `work`, the task would sleep for
/// minutes afterwards.
pub(crate) fn with_cost<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let used = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default();
    let before = used();
    let outcome = work();
    (outcome, used().saturating_sub(before))
}

#[cfg(test)]
mod tests {
    use weft_test_support::wait::SILENCE;

    use super::*;

    #[test]
    fn work_costs_and_a_stall_does_not() {
        let (_, work) = with_cost(|| (0..1_000_000_u64).map(std::hint::black_box).sum::<u64>());
        let ((), stall) = with_cost(|| std::thread::sleep(SILENCE));
        assert!(!work.is_zero() && stall < SILENCE, "{work:?} and {stall:?}");
    }
}
