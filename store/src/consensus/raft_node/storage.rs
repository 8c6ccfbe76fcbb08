//! Implements the `Storage` trait of the `raft` crate. It provides the log through [`LogStore`], the raft
//! configuration, and a snapshot that is created on demand.

use std::cell::RefCell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::change;
use crate::state_machine::Position;
use crate::storage::raft_log::{LogError, LogStore};

/// A request for a snapshot, because the log no longer has the entries that a follower needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotRequest {
    /// The minimum index of the snapshot.
    pub index: u64,
}

/// Adapts a [`LogStore`] to the raft crate.
pub(super) struct RaftStorage<L> {
    pub(super) log: L,
    /// The configuration of the applied state at startup and all later ones, each with the index at which it
    /// took effect. A snapshot carries the configuration at its own index, which may be older than the
    /// current one.
    conf_states: VecDeque<(u64, ConfState)>,
    /// The applied index when this member started. The stored commit index may be lower.
    applied: u64,
    snapshots: RefCell<Snapshots>,
}

/// The snapshot that is kept for followers, or the pending request for one.
#[derive(Default)]
struct Snapshots {
    ready: Option<Snapshot>,
    wanted: Option<SnapshotRequest>,
    is_request_taken: bool,
    idle_ticks: usize,
}

/// Ticks after which a snapshot that no follower needs is dropped, because it may come to hold as much memory
/// as the keyspace. Until then, a follower whose transfer was interrupted can resume it.
const IDLE_TICKS: usize = 600;

impl<L: LogStore> RaftStorage<L> {
    pub(super) fn new(log: L, conf_state: ConfState, applied: Position) -> RaftStorage<L> {
        let conf_states = VecDeque::from([(applied.index, conf_state)]);
        RaftStorage { log, conf_states, applied: applied.index, snapshots: RefCell::default() }
    }

    pub(super) fn take_request(&mut self) -> Option<SnapshotRequest> {
        let snapshots = self.snapshots.get_mut();
        if snapshots.is_request_taken {
            return None;
        }
        snapshots.is_request_taken = snapshots.wanted.is_some();
        snapshots.wanted
    }

    pub(super) fn provide(&mut self, position: Position, data: Vec<u8>) {
        let mut snapshot = Snapshot::default();
        snapshot.set_data(data.into());
        let meta = snapshot.mut_metadata();
        meta.index = position.index;
        meta.term = position.term;
        meta.set_conf_state(self.conf_state_at(position.index).clone());
        *self.snapshots.get_mut() = Snapshots { ready: Some(snapshot), ..Snapshots::default() };
    }

    /// Index of the snapshot that is kept for followers.
    pub(super) fn snapshot_index(&self) -> Option<u64> {
        self.snapshots.borrow().ready.as_ref().map(|snapshot| snapshot.get_metadata().index)
    }

    /// Counts a tick, and drops a snapshot that has been unused for [`IDLE_TICKS`].
    pub(super) fn tick(&mut self, in_use: bool) {
        let snapshots = self.snapshots.get_mut();
        snapshots.idle_ticks = if in_use { 0 } else { snapshots.idle_ticks + 1 };
        if snapshots.idle_ticks > IDLE_TICKS {
            snapshots.ready = None;
        }
    }

    fn conf_state_at(&self, index: u64) -> &ConfState {
        let at = self.conf_states.iter().rev().find(|(from, _)| *from <= index);
        &at.or(self.conf_states.front()).expect("`conf_states` is never empty").1
    }

    /// Records the configuration that results from the entry at `index`.
    pub(super) fn set_configuration(&mut self, index: u64, conf_state: ConfState) {
        self.conf_states.push_back((index, conf_state));
    }

    /// Drops entries up to `index`, and configurations that no later snapshot can have.
    pub(super) fn compact(&mut self, index: u64) -> Result<(), LogError> {
        while self.conf_states.get(1).is_some_and(|(from, _)| *from <= index) {
            self.conf_states.pop_front();
        }
        self.log.compact(index)
    }

    /// Frees the disk space that the log has reserved.
    pub(super) fn shrink(&mut self) {
        self.log.shrink();
    }

    /// Starts a new log after a snapshot from the leader.
    pub(super) fn install(
        &mut self,
        position: Position,
        conf_state: ConfState,
        hard_state: Option<&HardState>,
    ) -> Result<(), LogError> {
        self.conf_states = VecDeque::from([(position.index, conf_state)]);
        self.log.install(position, hard_state)
    }
}

/// Wraps an error of the log. The raft crate reads entries and terms in the middle of its own work, and stops
/// the member on any error that it does not know. That is right for a log that cannot be read.
fn fatal(error: LogError) -> raft::Error {
    raft::Error::Store(StorageError::Other(error.into()))
}

impl<L: LogStore> Storage for RaftStorage<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mut hard_state = self.log.hard_state();
        // The commit index is only written together with the next entries, so after a crash it may be lower
        // than the applied index.
        hard_state.commit = hard_state.commit.max(self.applied);
        let truncated = self.log.truncated();
        if hard_state.term < truncated.term {
            hard_state.term = truncated.term;
        }
        let conf_state = self.conf_state_at(self.applied).clone();
        Ok(RaftState { hard_state, conf_state })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.log.truncated().index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.log.entries(low, high, max_size.into().unwrap_or(u64::MAX)).map_err(fatal)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.log.truncated().index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.log.term(index).map_err(fatal)?.ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.truncated().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut snapshots = self.snapshots.borrow_mut();
        let min_index = request_index.max(self.log.truncated().index);
        // A member refuses a snapshot whose configuration does not include it. Without this check, a snapshot
        // from before the member joined would be resent forever.
        let is_usable = |snapshot: &Snapshot| {
            let meta = snapshot.get_metadata();
            meta.index >= min_index && change::from_conf_state(meta.get_conf_state()).has(to)
        };
        match &snapshots.ready {
            Some(snapshot) if is_usable(snapshot) => Ok(snapshot.clone()),
            _ => {
                snapshots.ready = None;
                snapshots.wanted = Some(SnapshotRequest { index: min_index });
                Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}
