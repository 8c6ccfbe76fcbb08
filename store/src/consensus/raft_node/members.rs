//! Proposes and applies changes of raft's configuration, and tells the leader whether a change is safe.

use raft::ProgressState;
use raft::eraftpb::{Entry, EntryType};

use super::{ChangeRefused, ConfigChange, RaftNode, RaftNodeError, change};
use crate::state_machine::voters::Voters;
use crate::storage::raft_log::LogStore;

/// The maximum number of committed entries by which a learner may lag when it is promoted.
const MAX_PROMOTION_LAG: u64 = 1000;

impl<L: LogStore> RaftNode<L> {
    /// Proposes a membership change. It takes effect when it is applied.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`]: the change has not been proposed.
    pub fn change_members(&mut self, change: &ConfigChange) -> Result<(), ChangeRefused> {
        if !self.leadership().is_leader {
            return Err(ChangeRefused::NotLeader);
        }
        if self.has_pending_change() {
            return Err(ChangeRefused::Pending);
        }

        let change = change.to_raft();
        change::check(self.raw.raft.prs(), &change)?;
        let proposed = self.raw.propose_conf_change(Vec::new(), change);
        proposed.map_err(|error| ChangeRefused::Invalid(error.to_string()))
    }

    /// Whether the log may have a membership change that is not applied yet.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Returns whether a learner is close enough to the commit index to be promoted. The result is meaningful
    /// only on the leader.
    pub fn has_caught_up(&self, id: u64) -> bool {
        let committed = self.raw.raft.raft_log.committed;
        self.raw.raft.prs().get(id).is_some_and(|progress| {
            let is_replicating = progress.state == ProgressState::Replicate && progress.recent_active;
            is_replicating && progress.matched + MAX_PROMOTION_LAG >= committed
        })
    }

    /// Returns whether the voters that are active and connected to this leader would still form a quorum
    /// after the removal of member `id`.
    pub fn has_quorum_without(&self, id: u64, is_connected: impl Fn(u64) -> bool) -> bool {
        let me = self.raw.raft.id;
        let members = self.raw.raft.prs();

        let mut remaining = 0;
        let mut active = 0;
        for (&other, progress) in members.iter() {
            if other == id || !members.conf().voters().contains(other) {
                continue;
            }
            remaining += 1;
            if other == me || (progress.recent_active && is_connected(other)) {
                active += 1;
            }
        }

        active > remaining / 2
    }

    /// Returns the current raft configuration.
    pub fn voters(&self) -> Voters {
        change::from_conf_state(&self.raw.raft.prs().conf().to_conf_state())
    }

    /// Applies a committed membership change, before any later entry is returned.
    pub(super) fn reconfigure(&mut self, entry: &mut Entry) -> Result<(), RaftNodeError> {
        entry.context.clear();
        if !is_change(entry) {
            return Ok(());
        }

        let change = change::decode(&entry.data).ok_or(RaftNodeError::UndecodableChange(entry.index))?;
        match self.raw.apply_conf_change(&change) {
            Ok(conf_state) => {
                let voters = change::from_conf_state(&conf_state);
                tracing::info!(index = entry.index, ?voters, "the raft configuration has changed");
                entry.context = voters.encode().into();
                self.raw.mut_store().set_configuration(entry.index, conf_state);
            }
            // All members refuse the same change, because the result depends only on the previous
            // configuration.
            Err(error) => tracing::warn!(index = entry.index, %error, "a membership change has no effect"),
        }

        if self.leadership().is_leader && !self.raw.raft.promotable() {
            // A leader that is no longer a voter must step down; the raft crate leaves that to its user. The
            // remaining voters elect a new leader.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
        }
        Ok(())
    }
}

/// Returns whether `entry` is a membership change.
pub(super) fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}
