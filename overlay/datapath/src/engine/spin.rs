//! How long a worker polls for more packets before it sleeps (the spin budget). The caller passes the times.
//!
//! Waking a thread costs more than handling a packet, so a worker polls for a while after it had work. That pays only
//! if packets arrive soon. So the budget doubles when a packet arrives while polling, and halves when none does.
//! Without traffic it is zero and the worker sleeps.
//!
//! A request and its reply can be so far apart, only because each hop wakes a thread, that polling would never begin.
//! Therefore a packet that arrives soon after the worker fell asleep, within [`REACH`] times the maximum, sets the
//! budget to the maximum. Steady traffic at that distance costs at most one part in [`REACH`] of a CPU.

use std::time::Duration;

/// The smallest budget that is not zero.
const STEP: Duration = Duration::from_micros(5);

/// How much longer than the cap a pause may be that might be due to the wake-ups alone: a round trip has four.
const REACH: u32 = 4;

/// The budget of one worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spin {
    cap: Duration,
    budget: Duration,
}

impl Spin {
    /// A budget that never exceeds `cap`; a cap of zero means never to spin.
    pub(crate) fn new(cap: Duration) -> Self {
        Self { cap, budget: Duration::ZERO }
    }

    /// How long to look at present.
    pub(crate) fn budget(&self) -> Duration {
        self.budget
    }

    /// A packet came while looking.
    pub(crate) fn packet_found(&mut self) {
        self.budget = (self.budget * 2).max(STEP).min(self.cap);
    }

    /// Nothing came within the budget.
    pub(crate) fn nothing_found(&mut self) {
        self.budget /= 2;
        if self.budget < STEP {
            self.budget = Duration::ZERO;
        }
    }

    /// A packet came after sleeping this long.
    pub(crate) fn woken_after(&mut self, slept: Duration) {
        if slept <= self.cap * REACH {
            self.budget = self.cap;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: Duration = Duration::from_micros(50);

    #[test]
    fn traffic_in_quick_succession_raises_the_budget_to_its_cap() {
        let mut spin = Spin::new(CAP);
        assert_eq!(spin.budget(), Duration::ZERO);
        spin.packet_found();
        assert_eq!(spin.budget(), STEP);
        (0..10).for_each(|_| spin.packet_found());
        assert_eq!(spin.budget(), CAP);
    }

    #[test]
    fn packets_that_wake_ups_keep_apart_open_the_whole_budget() {
        let mut spin = Spin::new(CAP);
        spin.woken_after(Duration::from_micros(150));
        assert_eq!(spin.budget(), CAP);
    }

    #[test]
    fn looking_in_vain_ends_at_zero() {
        let mut spin = Spin::new(CAP);
        (0..10).for_each(|_| spin.packet_found());
        (0..10).for_each(|_| spin.nothing_found());
        assert_eq!(spin.budget(), Duration::ZERO);
    }

    #[test]
    fn rare_packets_leave_it_asleep() {
        let mut spin = Spin::new(CAP);
        spin.woken_after(Duration::from_millis(10));
        assert_eq!(spin.budget(), Duration::ZERO);
    }

    #[test]
    fn a_cap_of_zero_never_spins() {
        let mut spin = Spin::new(Duration::ZERO);
        spin.packet_found();
        spin.woken_after(Duration::ZERO);
        assert_eq!(spin.budget(), Duration::ZERO);
    }
}
