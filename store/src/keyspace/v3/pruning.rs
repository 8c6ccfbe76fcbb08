//! Tracks how much of the compacted history is still there, and whether a response is about to read it.
//! Neither is replicated, because each member prunes at its own pace.

use std::sync::{Arc, Weak};

/// The progress of pruning on this member.
#[derive(Debug, Default)]
pub(super) struct PruningState {
    /// Versions that were replaced at this revision or earlier may have been removed.
    pruned: i64,
    /// Shared by the unloaded responses to the writes since the last compaction.
    current_hold: Arc<()>,
    /// The holds of the writes before each compaction since the last pruning.
    earlier_holds: Vec<Weak<()>>,
}

impl PruningState {
    pub(super) fn pruned(&self) -> i64 {
        self.pruned
    }

    /// Returns a guard for a response that must still read the history up to now.
    pub(super) fn hold(&self) -> Arc<()> {
        Arc::clone(&self.current_hold)
    }

    /// Records a compaction. Later responses do not need what it has compacted.
    pub(super) fn record_compaction(&mut self) {
        let hold = std::mem::take(&mut self.current_hold);
        self.earlier_holds.retain(|earlier| earlier.strong_count() > 0);
        self.earlier_holds.push(Arc::downgrade(&hold));
    }

    /// Whether a response from before the last compaction has not been loaded yet.
    pub(super) fn is_held(&self) -> bool {
        self.earlier_holds.iter().any(|hold| hold.strong_count() > 0)
    }

    /// Records that the history up to the compaction at `compacted` is being removed.
    pub(super) fn record_pruning(&mut self, compacted: i64) {
        self.pruned = compacted;
        self.earlier_holds.clear();
    }
}
