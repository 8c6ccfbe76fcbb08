//! The memory alarm: whether the data has reached the limit of this member or of another one, so that no
//! write may add to it.
//!
//! Every member holds the same data, so one full member stops the growth on all of them. It tells the others
//! with a replicated `NOSPACE` alarm. A member that is down cannot do that, so all members also keep to the
//! lowest limit that they know of.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::watch;

use super::limits::MAX_CACHE_BYTES;
use crate::os::host_memory;
use crate::state_machine::{Growth, MEMORY_FULL, Machine};

/// The share of the limit, in percent, below which the alarm is cleared. It is below 100, so that the alarm
/// does not flap.
const CLEAR_PERCENT: usize = 95;
/// The share of the limit, in percent, that the data may reach once all pending writes are applied.
const PENDING_PERCENT: usize = 105;
/// The number of members that are assumed to have as many pending writes as this one.
const WRITING_MEMBERS: usize = 3;
/// How far essential writes may add to the data during the alarm, in percent.
const RESERVE_PERCENT: usize = 5;

/// The memory of the data, and the state of the alarm.
#[derive(Debug)]
pub struct MemoryStatus {
    limit: usize,
    /// The limit that each other member has announced last.
    pub(crate) announced: watch::Sender<BTreeMap<u64, usize>>,
    /// See [`MemoryStatus::lowest_limit`].
    lowest_limit: AtomicUsize,
    used: AtomicUsize,
    is_full: AtomicBool,
    /// Whether the data has reached `lowest_limit`.
    is_smallest_full: AtomicBool,
    is_other_member_full: AtomicBool,
    /// The size of the data when this member last began to refuse growth.
    used_at_alarm: AtomicUsize,
    /// The sum of all [`PendingGrowth`].
    pending: AtomicUsize,
}

/// The memory that a write may add, from its proposal until its response.
#[derive(Debug)]
pub struct PendingGrowth<'a> {
    status: &'a MemoryStatus,
    bytes: usize,
}

impl Drop for PendingGrowth<'_> {
    fn drop(&mut self) {
        self.status.pending.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Default for MemoryStatus {
    fn default() -> MemoryStatus {
        MemoryStatus::new(host_memory::data_limit())
    }
}

impl MemoryStatus {
    fn new(limit: usize) -> MemoryStatus {
        MemoryStatus {
            limit,
            announced: watch::Sender::default(),
            lowest_limit: AtomicUsize::new(limit),
            used: AtomicUsize::default(),
            is_full: AtomicBool::default(),
            is_smallest_full: AtomicBool::default(),
            is_other_member_full: AtomicBool::default(),
            used_at_alarm: AtomicUsize::default(),
            pending: AtomicUsize::default(),
        }
    }

    /// Returns the memory that the data may take, in bytes. That is this member's own limit, unless only
    /// that of a smaller member explains why it refuses writes.
    pub fn limit(&self) -> usize {
        let has_alarm = self.is_full() || self.is_other_member_full.load(Ordering::Relaxed);
        if self.refuses_growth() && !has_alarm { self.lowest_limit() } else { self.limit }
    }

    /// Returns the limit of the member with the least memory, which may be this one.
    pub fn lowest_limit(&self) -> usize {
        self.lowest_limit.load(Ordering::Relaxed)
    }

    /// Records the limit that another member has announced.
    pub(crate) fn record_announced(&self, member: u64, limit: u64) {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        self.announced.send_if_modified(|limits| limits.insert(member, limit) != Some(limit));
    }

    /// Sets the limit of the smallest member, or `None` if that is this one. Call [`Self::update`] next.
    pub(crate) fn set_lowest_limit(&self, limit: Option<usize>) {
        self.lowest_limit.store(limit.unwrap_or(self.limit), Ordering::Relaxed);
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
        self.is_smallest_full.load(Ordering::Relaxed) || self.is_other_member_full.load(Ordering::Relaxed)
    }

    /// Whether this member accepts such a write although it [refuses growth](Self::refuses_growth).
    pub fn accepts_during_alarm(&self, growth: Growth) -> bool {
        match growth {
            Growth::None => true,
            Growth::Essential => {
                // Without this bound, each restart would open a new reserve.
                let start =
                    self.used_at_alarm.load(Ordering::Relaxed).min(percent(self.limit, PENDING_PERCENT));
                self.used() < start + start * RESERVE_PERCENT / 100
            }
            Growth::Ordinary => false,
        }
    }

    /// Counts a write that may add `bytes`, or returns `None` if it must wait for the other pending writes.
    /// The alarm sees only what has been applied, and small requests can add much more than their own size.
    pub fn add_pending(&self, bytes: usize) -> Option<PendingGrowth<'_>> {
        let others = self.pending.fetch_add(bytes, Ordering::Relaxed);
        let growth = PendingGrowth { status: self, bytes };
        let fits =
            self.used() + WRITING_MEMBERS * (others + bytes) <= percent(self.lowest_limit(), PENDING_PERCENT);
        (fits || others == 0).then_some(growth)
    }

    /// Measures the data of the member `me`. Call this after every change, while holding the state's lock.
    pub(crate) fn update(&self, me: u64, machine: &Machine) {
        self.set(machine.data_memory(self.lowest_limit()), machine.alarms.is_other_memory_full(me));

        // The cache gives way to the data, so both together keep to the limit, and it never causes the alarm.
        let room = self.limit.saturating_sub(self.used());
        machine.keyspace.records().cache().set_limit(room.min(self.limit / 8).min(MAX_CACHE_BYTES));
    }

    fn set(&self, used: usize, is_other_member_full: bool) {
        if !self.refuses_growth() {
            self.used_at_alarm.store(used, Ordering::Relaxed);
        }
        self.used.store(used, Ordering::Relaxed);
        self.is_other_member_full.store(is_other_member_full, Ordering::Relaxed);

        let was_full = self.is_full();
        self.is_full.store(exceeds(used, self.limit, was_full), Ordering::Relaxed);

        let limit = self.lowest_limit();
        let was_smallest_full = self.is_smallest_full.load(Ordering::Relaxed);
        let is_smallest_full = exceeds(used, limit, was_smallest_full);
        if is_smallest_full == was_smallest_full {
            return;
        }

        self.is_smallest_full.store(is_smallest_full, Ordering::Relaxed);
        let (used_mib, limit_mib) = (used >> 20, limit >> 20);
        if is_smallest_full {
            tracing::error!(used_mib, limit_mib, own_limit_mib = self.limit >> 20, "{MEMORY_FULL}");
        } else {
            tracing::info!(used_mib, limit_mib, "the data fits into memory again: accepting all writes");
        }
    }
}

fn percent(limit: usize, percent: usize) -> usize {
    (limit / 100).saturating_mul(percent)
}

/// Whether the data counts as too large for a limit, given whether it did so before.
fn exceeds(used: usize, limit: usize, has_exceeded: bool) -> bool {
    used > if has_exceeded { percent(limit, CLEAR_PERCENT) } else { limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_has_hysteresis() {
        let status = MemoryStatus::new(1000);
        for (used, is_full) in [(1000, false), (1001, true), (951, true), (950, false), (999, false)] {
            status.set(used, false);
            assert_eq!(status.refuses_growth(), is_full, "{used} bytes");
        }
    }

    #[test]
    fn the_limit_of_a_smaller_member_stops_the_growth_without_an_alarm() {
        let status = MemoryStatus::new(1000);
        for (lowest, used, refuses) in [(Some(500), 500, false), (Some(500), 501, true), (None, 501, false)] {
            status.set_lowest_limit(lowest);
            status.set(used, false);
            assert_eq!((status.refuses_growth(), status.is_full()), (refuses, false), "{lowest:?}, {used}");
            assert_eq!(status.limit(), if refuses { 500 } else { 1000 });
        }
    }

    #[test]
    fn essential_writes_have_a_bounded_reserve() {
        // The first size raises the alarm: on this member, on a smaller one, and after a restart.
        for (first, is_other_full, end) in [(1020, false, 1071), (500, true, 525), (1090, false, 1102)] {
            let status = MemoryStatus::new(1000);
            for used in [first, end - 1, end] {
                status.set(used, is_other_full);
                assert!(status.refuses_growth() && status.accepts_during_alarm(Growth::None));
                assert!(!status.accepts_during_alarm(Growth::Ordinary));
                assert_eq!(status.accepts_during_alarm(Growth::Essential), used < end, "{used} bytes");
            }
        }
    }

    #[test]
    fn pending_writes_cannot_overshoot_the_limit() {
        let status = MemoryStatus::new(1000);
        status.set(900, false);
        let pending: Vec<_> = std::iter::from_fn(|| status.add_pending(10)).take(100).collect();
        assert_eq!(pending.len(), 5);

        drop(pending);
        assert!(status.add_pending(5000).is_some(), "a write that comes alone never waits");
    }
}
