//! Tracks how much of the compacted history is still there, and which responses still read it. Neither is
//! replicated, because each member prunes at its own pace.

use std::sync::{Arc, Weak};

/// Keeps all history that was readable when it was created from being pruned.
pub(super) type HistoryHold = Arc<()>;

/// The progress of pruning on this member.
#[derive(Debug, Default)]
pub(super) struct PruningState {
    /// Versions that were replaced at this revision or earlier may have been removed.
    pruned: i64,
    /// Shared by the responses that have begun since the last compaction.
    current_hold: HistoryHold,
    /// The holds from before the last compaction, oldest first, each with the compaction revision of its
    /// time.
    earlier_holds: Vec<(i64, Weak<()>)>,
}

impl PruningState {
    pub(super) fn pruned(&self) -> i64 {
        self.pruned
    }

    /// Returns a guard for a response that must still read the history.
    pub(super) fn hold(&self) -> HistoryHold {
        Arc::clone(&self.current_hold)
    }

    /// Records a compaction that follows the one at `previous`. Later responses do not need what it has
    /// compacted.
    pub(super) fn record_compaction(&mut self, previous: i64) {
        let hold = std::mem::take(&mut self.current_hold);
        self.earlier_holds.retain(|(_, earlier)| earlier.strong_count() > 0);
        self.earlier_holds.push((previous, Arc::downgrade(&hold)));
    }

    /// Returns the compaction revision beyond which a response forbids pruning, if there is one.
    pub(super) fn held_at(&self) -> Option<i64> {
        let (compacted, _) = self.earlier_holds.iter().find(|(_, hold)| hold.strong_count() > 0)?;
        Some(*compacted)
    }

    /// Ignores the holds from before the last compaction.
    pub(super) fn release_holds(&mut self) {
        self.earlier_holds.clear();
    }

    /// Allows pruning as far towards the compaction at `compacted` as the holds permit. Returns whether that
    /// is further than before.
    pub(super) fn advance(&mut self, compacted: i64) -> bool {
        let before = self.pruned;
        self.pruned = before.max(self.held_at().unwrap_or(compacted));
        self.pruned > before
    }
}
