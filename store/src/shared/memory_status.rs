//! The memory alarm: whether the data has reached the limit of this member or of another one, so that no
//! write may add to it.
//!
//! Every member holds the same data, so one full member stops the growth on all of them. It tells the others
//! with a replicated `NOSPACE` alarm.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::os::host_memory;
use crate::state_machine::{MEMORY_FULL, Machine};

/// The share of the limit, in percent, below which the alarm is cleared. It is below 100, so that the alarm
/// does not flap.
const CLEAR_PERCENT: usize = 95;

/// The memory of the data, and the state of the alarm.
#[derive(Debug)]
pub struct MemoryStatus {
    limit: usize,
    used: AtomicUsize,
    is_full: AtomicBool,
    is_other_member_full: AtomicBool,
}

impl Default for MemoryStatus {
    fn default() -> MemoryStatus {
        MemoryStatus::new(host_memory::data_limit())
    }
}

impl MemoryStatus {
    fn new(limit: usize) -> MemoryStatus {
        let (is_full, is_other_member_full) = Default::default();
        MemoryStatus { limit, used: AtomicUsize::new(0), is_full, is_other_member_full }
    }

    /// Returns the memory that the data may take, in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the memory that the data takes, in bytes.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Whether the data has reached this member's limit.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Whether this member refuses the writes that would add to the data.
    pub fn refuses_growth(&self) -> bool {
        self.is_full() || self.is_other_member_full.load(Ordering::Relaxed)
    }

    /// Measures the data of the member `me`. Call this after every change, while holding the state's lock.
    pub(crate) fn update(&self, me: u64, machine: &Machine) {
        self.set_used(machine.data_memory(self.limit));
        self.is_other_member_full.store(machine.alarms.is_other_memory_full(me), Ordering::Relaxed);
    }

    fn set_used(&self, used: usize) {
        self.used.store(used, Ordering::Relaxed);
        let was_full = self.is_full();
        let threshold = if was_full { self.limit / 100 * CLEAR_PERCENT } else { self.limit };
        let is_full = used > threshold;
        if is_full == was_full {
            return;
        }

        self.is_full.store(is_full, Ordering::Relaxed);
        let (used_mib, limit_mib) = (used >> 20, self.limit >> 20);
        if is_full {
            tracing::error!(used_mib, limit_mib, "{MEMORY_FULL}");
        } else {
            tracing::info!(used_mib, limit_mib, "the data fits into memory again: accepting all writes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_has_hysteresis() {
        let status = MemoryStatus::new(1000);
        for (used, is_full) in [(1000, false), (1001, true), (951, true), (950, false), (999, false)] {
            status.set_used(used);
            assert_eq!(status.refuses_growth(), is_full, "{used} bytes");
        }
    }
}
