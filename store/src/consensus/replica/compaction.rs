//! Decides how much of the raft log is kept at a compaction. The limits are in entries, as in etcd, and in
//! bytes, because an entry may be as large as 10 MiB.
//!
//! ```text
//!  dropped | for followers a little behind | since the checkpoint sync | not committed
//! ---------+-------------------------------+---------------------------+--------------
//!   at most: catch_up_entries                --snapshot-count             64 MiB
//!            CATCH_UP_BYTES                  CHECKPOINT_BYTES
//! ```
//!
//! For an active follower that is further behind, up to [`HELD_BYTES`] are kept. This matters above all for
//! one that is being sent a snapshot, which is useless if the entries after it are gone when it arrives.
//! docs/dev/disk.md says how much disk space this takes.

use std::collections::VecDeque;

use crate::storage::raft_log::{LogError, LogStore};

/// The size of applied entries that triggers a checkpoint sync, after which the log can be compacted. It is
/// about the size of the log's files. With the default `--snapshot-count`, only values above 13 kB reach it.
pub const CHECKPOINT_BYTES: u64 = 128 << 20;
/// The maximum size of entries kept for followers that are a little behind. A follower that missed more gets
/// a snapshot.
pub const CATCH_UP_BYTES: u64 = 64 << 20;
/// Replaces [`CATCH_UP_BYTES`] when the disk is nearly full. It is not 0, because a snapshot for a member
/// that was briefly unreachable needs far more space on both sides.
const CATCH_UP_BYTES_WHEN_LOW: u64 = 1 << 20;
/// The maximum size of entries kept for active followers that are further behind, or are being sent a
/// snapshot.
pub const HELD_BYTES: u64 = 512 << 20;
/// The overhead of an entry in addition to its data, in the log's index in memory and on disk.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// The resolution of [`LogSizes::sums`] in bytes.
const STEP_BYTES: u64 = 256 << 10;
/// Bytes read from the log at once while it is measured.
const READ_BYTES: u64 = 4 << 20;

/// Returns the size of an entry with this data, including the overhead.
pub(super) fn entry_bytes(data: &[u8]) -> u64 {
    data.len() as u64 + ENTRY_OVERHEAD_BYTES
}

/// The sizes of the committed entries that the log holds.
#[derive(Debug)]
pub(super) struct LogSizes {
    /// Pairs of an index and the bytes of all entries up to it, in order, about [`STEP_BYTES`] apart. The
    /// first one is where the log begins.
    sums: VecDeque<(u64, u64)>,
    last: u64,
    total: u64,
}

impl LogSizes {
    /// Measures the log up to `applied` by reading it.
    ///
    /// # Errors
    /// Returns [`LogError`].
    pub(super) fn measure(log: &impl LogStore, applied: u64) -> Result<LogSizes, LogError> {
        let mut sizes = LogSizes::empty_after(log.truncated().index);
        let end = applied.min(log.last_index()) + 1;
        while sizes.last + 1 < end {
            let entries = log.entries(sizes.last + 1, end, READ_BYTES)?;
            if entries.is_empty() {
                break;
            }
            for entry in &entries {
                sizes.push(entry.index, entry_bytes(&entry.data));
            }
        }
        Ok(sizes)
    }

    /// The sizes of an empty log that begins after `index`.
    pub(super) fn empty_after(index: u64) -> LogSizes {
        LogSizes { sums: VecDeque::from([(index, 0)]), last: index, total: 0 }
    }

    /// Adds the next committed entry.
    pub(super) fn push(&mut self, index: u64, bytes: u64) {
        self.total += bytes;
        self.last = index;
        // Overwrite the last pair until it is more than `STEP_BYTES` beyond the previous pair.
        let before = self.sums.len().checked_sub(2).map(|at| self.sums[at].1);
        match self.sums.back_mut() {
            Some(sum) if before.is_some_and(|before| self.total - before <= STEP_BYTES) => {
                *sum = (index, self.total);
            }
            _ => self.sums.push_back((index, self.total)),
        }
    }

    /// The index after which the log begins.
    pub(super) fn first(&self) -> u64 {
        self.sums.front().map_or(0, |(index, _)| *index)
    }

    /// Index of the last committed entry.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Returns the size of the entries after `index`, overestimated by at most [`STEP_BYTES`].
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let at = self.sums.partition_point(|(sum_index, _)| *sum_index <= index);
        let before = at.checked_sub(1).and_then(|at| self.sums.get(at)).or(self.sums.front());
        before.map_or(0, |(_, bytes)| self.total - bytes)
    }

    /// Returns the lowest recorded index after which the entries take at most `bytes` bytes.
    fn first_index_within(&self, bytes: u64) -> u64 {
        let at = self.sums.partition_point(|(_, before)| self.total - before > bytes);
        self.sums.get(at).map_or(self.last, |(index, _)| *index)
    }

    /// Forgets entries up to `index`, which the log has dropped.
    pub(super) fn drop_until(&mut self, index: u64) {
        // The pair at or before `index` stays, because counting starts from it.
        while self.sums.get(1).is_some_and(|(next, _)| *next <= index) {
            self.sums.pop_front();
        }
    }

    /// Like [`LogSizes::compaction_index`], for a disk that is nearly full: more than
    /// [`CATCH_UP_BYTES_WHEN_LOW`] is kept only for a follower that needs it, and at most [`CATCH_UP_BYTES`].
    pub(super) fn compaction_index_when_low(&self, durable: u64, needed: Option<u64>) -> u64 {
        let default_index = durable.min(self.first_index_within(CATCH_UP_BYTES_WHEN_LOW));
        needed.map_or(default_index, |needed| {
            default_index.min(needed.max(self.first_index_within(CATCH_UP_BYTES)))
        })
    }

    /// The index up to which the log can be dropped when the state at `durable` is on disk. At most `entries`
    /// entries and [`CATCH_UP_BYTES`] are kept; up to [`HELD_BYTES`] if a follower needs the entries after
    /// `needed`.
    pub(super) fn compaction_index(&self, durable: u64, entries: u64, needed: Option<u64>) -> u64 {
        let default_index =
            durable.saturating_sub(entries).max(self.first_index_within(CATCH_UP_BYTES)).min(durable);
        match needed {
            Some(needed) => default_index.min(needed.max(self.first_index_within(HELD_BYTES))),
            None => default_index,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;
    use raft::eraftpb::Entry;

    use super::*;
    use crate::state_machine::Position;
    use crate::storage::raft_log::mem::MemLog;

    const MIB: u64 = 1 << 20;

    fn log_sizes(first: u64, sizes: impl IntoIterator<Item = u64>) -> LogSizes {
        let mut log = LogSizes::empty_after(first - 1);
        for (bytes, index) in sizes.into_iter().zip(first..) {
            log.push(index, bytes);
        }
        log
    }

    #[test]
    fn the_log_is_limited_by_entries_and_by_bytes() {
        let small = log_sizes(1, std::iter::repeat_n(100, 20_000));
        assert_eq!(small.compaction_index(20_000, 5000, None), 15_000);
        assert_eq!(small.compaction_index(4000, 5000, None), 0);
        let large = log_sizes(1, std::iter::repeat_n(MIB, 1000));
        assert_eq!(large.compaction_index(1000, 5000, None), 1000 - 64);
        assert_eq!(
            large.compaction_index(900, 5000, None),
            900,
            "entries after the durable index must be kept"
        );
    }

    #[test]
    fn entries_are_kept_for_a_slow_follower_up_to_a_limit() {
        let log = log_sizes(1, std::iter::repeat_n(MIB, 1000));
        assert_eq!(
            log.compaction_index(1000, 5000, Some(990)),
            936,
            "the default limits must apply if they keep more than the follower needs"
        );
        assert_eq!(log.compaction_index(1000, 5000, Some(700)), 700);
        assert_eq!(log.compaction_index(1000, 5000, Some(3)), 1000 - 512);
        assert_eq!(log.compaction_index(1000, 5000, Some(0)), 1000 - 512);
    }

    #[test]
    fn on_a_nearly_full_disk_only_entries_that_a_follower_needs_are_kept() {
        let log = log_sizes(1, std::iter::repeat_n(MIB, 1000));
        assert_eq!(log.compaction_index_when_low(900, None), 900);
        assert_eq!(log.compaction_index_when_low(1000, Some(990)), 990);
        assert_eq!(
            log.compaction_index_when_low(900, Some(990)),
            900,
            "entries after the durable index must be kept"
        );
        assert_eq!(log.compaction_index_when_low(1000, Some(3)), 1000 - 64);
        let small = log_sizes(1, std::iter::repeat_n(1000, 20_000));
        let kept = 20_000 - small.compaction_index_when_low(20_000, None);
        assert!((700..=1048).contains(&kept), "{kept} entries are kept for a briefly unreachable follower");
    }

    #[test]
    fn measure_counts_the_applied_entries_in_the_log() {
        let mut log = MemLog::new(Position { index: 10, term: 1 });
        let entries =
            (11..=60).map(|index| Entry { index, data: vec![0; 1 << 20].into(), ..Entry::default() });
        log.append(entries.collect(), None, true).unwrap();
        let sizes = LogSizes::measure(&log, 50).unwrap();
        assert_eq!(
            sizes.bytes_after(10),
            40 * (MIB + ENTRY_OVERHEAD_BYTES),
            "entries after 50 must not be counted until they are committed"
        );
        assert_eq!(LogSizes::measure(&MemLog::default(), 0).unwrap().bytes_after(0), 0);
    }

    proptest! {
        /// Compares with exact sums: what is kept never exceeds the limit, and falls short of it by at most
        /// one step and one entry.
        #[test]
        fn sums_are_exact_within_one_step(
            sizes in prop::collection::vec(0u64..2 * MIB, 1..200),
            dropped in 0u64..200,
            bound in 0u64..100 * MIB,
        ) {
            let mut tail = log_sizes(1, sizes.iter().copied());
            let last = sizes.len() as u64;
            tail.drop_until(dropped.min(last));
            let after = |index: u64| sizes[usize::try_from(index).unwrap()..].iter().sum::<u64>();
            for index in dropped.min(last)..=last {
                prop_assert!(
                    (after(index)..=after(index) + STEP_BYTES + 2 * MIB).contains(&tail.bytes_after(index))
                );
            }
            let kept = tail.first_index_within(bound);
            prop_assert!(after(kept) <= bound);
            if kept > dropped {
                prop_assert!(after(kept) + STEP_BYTES + 2 * MIB > bound);
            }
        }

        #[test]
        fn sums_take_little_memory(count in 1u64..3000) {
            let tail = log_sizes(1, std::iter::repeat_n(1000, usize::try_from(count).unwrap()));
            prop_assert!(tail.sums.len() as u64 <= count * 1000 / STEP_BYTES * 2 + 4, "{}", tail.sums.len());
        }
    }
}
