//! Drops a follower's responses to appends if they say nothing new.

use raft::eraftpb::MessageType;

use crate::consensus::raft_node::RaftNode;
use crate::storage::raft_log::LogStore;

impl<L: LogStore> RaftNode<L> {
    /// Drops the response to an append that has only announced a commit, if it repeats the previous response.
    /// These responses would be up to a quarter of all messages.
    ///
    /// If the previous response was lost, the leader sends another append after each heartbeat. That append
    /// gets a response as soon as it commits nothing new.
    pub(in crate::consensus::raft_node) fn drop_redundant_response(&mut self, is_commit_notice: bool) {
        let Some(response) = self.raw.raft.msgs.last() else { return };
        if response.get_msg_type() != MessageType::MsgAppendResponse || response.reject {
            return;
        }

        let acknowledged = (response.term, response.index);
        let is_repeated = acknowledged == self.last_acknowledged;
        self.last_acknowledged = acknowledged;

        // A leader that removes itself waits for the commit index in the response.
        if is_commit_notice && is_repeated && self.pending_change.is_none() {
            self.raw.raft.msgs.pop();
        }
    }
}
