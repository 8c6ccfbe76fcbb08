//! Changes how a follower handles the leader's appends: it trims them before the raft crate gets them, and
//! drops the responses that say nothing new.

use raft::eraftpb::{Message, MessageType};

use crate::consensus::raft_node::RaftNode;
use crate::storage::raft_log::LogStore;

impl<L: LogStore> RaftNode<L> {
    /// Removes the committed entries from a valid append that also has later ones. The crate would ignore all
    /// of it, and then reject every append behind it. A leader of release 0.7.0 sends such appends whenever
    /// it has repeated a probe, and would resend its whole backlog each time.
    pub(in crate::consensus::raft_node) fn skip_committed_entries(&self, append: &mut Message) {
        let committed = self.committed();
        let Some(at) = append.entries.iter().position(|entry| entry.index == committed) else { return };
        let term = append.entries[at].term;
        if !self.raw.raft.raft_log.match_term(committed, term) {
            return;
        }

        append.entries = append.take_entries().into_vec().split_off(at + 1).into();
        append.index = committed;
        append.log_term = term;
    }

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
