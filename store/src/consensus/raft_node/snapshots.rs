//! Provides the snapshots that followers need, and compacts the log.

use raft::{ProgressState, SnapshotStatus};

use super::{RaftNode, RaftNodeError, SnapshotRequest};
use crate::state_machine::Position;
use crate::storage::raft_log::LogStore;

impl<L: LogStore> RaftNode<L> {
    /// Takes the request for a snapshot that a follower needs, if there is a new one.
    pub fn take_snapshot_request(&mut self) -> Option<SnapshotRequest> {
        self.raw.mut_store().take_request()
    }

    /// Provides the requested snapshot: the applied state at `position`. The messages to followers carry
    /// `data`, which may be empty if the state is transferred separately.
    pub fn provide_snapshot(&mut self, position: Position, data: Vec<u8>) {
        self.raw.mut_store().provide(position, data);
    }

    /// Returns the index of the snapshot that is kept for sending to followers, if there is one.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.raw.store().snapshot_index()
    }

    /// Tells raft whether the snapshot for member `id` was sent.
    pub fn report_snapshot(&mut self, id: u64, sent: bool) {
        self.raw.report_snapshot(id, if sent { SnapshotStatus::Finish } else { SnapshotStatus::Failure });
    }

    /// Returns the index after which followers still need entries: the last entry that all followers have,
    /// counting only those that are active or are being sent a snapshot. Returns `None` if there is no such
    /// follower, or if this member is not the leader.
    pub fn needed_after(&self) -> Option<u64> {
        if !self.leadership().is_leader {
            return None;
        }

        let me = self.raw.raft.id;
        let followers = self.raw.raft.prs().iter().filter(|(id, _)| **id != me);
        let needed = followers.filter_map(|(_, progress)| match progress.state {
            ProgressState::Snapshot => Some(progress.pending_snapshot),
            ProgressState::Replicate => Some(progress.matched),
            ProgressState::Probe if progress.recent_active => Some(progress.matched),
            ProgressState::Probe => None,
        });
        needed.min()
    }

    /// Drops entries up to and including `index`. The applied state up to `index` must be durable.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`].
    pub fn compact(&mut self, index: u64) -> Result<(), RaftNodeError> {
        Ok(self.raw.mut_store().compact(index)?)
    }

    /// Frees the disk space that the log has reserved, because the disk is nearly full.
    pub fn shrink(&mut self) {
        self.raw.mut_store().shrink();
    }
}
