//! A delta: the changes to the state machine between two log positions. Deltas update the on-disk checkpoint
//! incrementally.

use std::sync::Arc;

use crate::keyspace::v2::Event;
use crate::keyspace::v2::frozen::StoredRef;
use crate::state_machine::Machine;
use crate::storage::snapshot::Snapshot;

/// The changes between two log positions, with the whole state at the later one. The state is shared with the
/// state machine, so nothing is copied.
#[derive(Debug)]
pub struct Delta {
    snapshot: Snapshot,
    paths: Vec<Arc<str>>,
    since: u64,
}

impl Delta {
    /// Takes everything that changed in `machine` since the last call. `since` is the index of the tree at
    /// that time.
    ///
    /// # Panics
    /// Panics if the tree's changed paths have overflowed. Only a full checkpoint can store such a tree.
    pub fn take(machine: &mut Machine, since: u64) -> Delta {
        let paths =
            machine.tree.take_dirty().expect("the caller has checked that all changed paths are known");
        Delta { paths, snapshot: machine.freeze(), since }
    }

    /// Adds the paths of an earlier delta that could not be written. This delta must have been taken with the
    /// same `since` as the earlier one.
    #[must_use]
    pub fn with_earlier_paths(mut self, earlier: Vec<Arc<str>>) -> Delta {
        if !earlier.is_empty() {
            self.paths.extend(earlier);
            self.paths.sort_unstable();
            self.paths.dedup();
        }
        self
    }

    /// Returns the changed paths, which can be passed to [`Delta::with_earlier_paths`].
    pub fn into_paths(self) -> Vec<Arc<str>> {
        self.paths
    }

    /// Returns the state after the changes.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the changed nodes, sorted by path. A removed node is `None`.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = (&str, Option<StoredRef<'_>>)> {
        self.paths.iter().map(|path| (&**path, self.snapshot.tree().get(path)))
    }

    /// Returns the new events, oldest first.
    pub fn events(&self) -> &[Arc<Event>] {
        let events = self.snapshot.tree().events();
        &events[events.partition_point(|event| event.index() <= self.since)..]
    }

    /// Returns the index of the oldest event to keep, or 0 if there are no events.
    pub fn first_event(&self) -> u64 {
        self.snapshot.tree().events().first().map_or(0, |event| event.index())
    }
}
