//! Sends ReadIndex requests, and answers that of a follower in one round trip, if that follower and the
//! leader are a quorum. That is the case in a cluster of three members.
//!
//! Before a leader answers, it must know that no later leader had been elected when the read began. Raft
//! learns that from a round of heartbeats: the members of a quorum respond that they are still in the
//! leader's term. But a follower sends its request after its reads began, so the term in that request is such
//! a response already. The leader itself is the second member.
//!
//! The term is sent as `log_term`, because Raft forbids `term` in a request.

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::consensus::raft_node::RaftNode;
use crate::storage::raft_log::LogStore;

impl<L: LogStore> RaftNode<L> {
    /// Sends a ReadIndex request, which asks the leader to confirm that it is still the leader. The response
    /// arrives as a [`ReadState`] whose context begins with `context`. It may be lost, so the caller must
    /// retry after a timeout.
    pub fn read_index(&mut self, context: Vec<u8>) {
        let context = self.unique_context(context);
        let queued_before = self.raw.raft.msgs.len();
        self.raw.read_index(context);
        self.add_term_to_read_request(queued_before);
    }

    /// If this member is the leader, appends a sequence number to the context of a ReadIndex request.
    ///
    /// The raft crate matches heartbeat responses to requests by their context alone, and confirms all
    /// earlier requests with them. If a repeated request had the same context, a late response to the first
    /// would confirm reads that began after that response was sent. By then another member may lead.
    pub(in crate::consensus::raft_node) fn unique_context(&mut self, mut context: Vec<u8>) -> Vec<u8> {
        if self.leadership().is_leader {
            self.read_sequence += 1;
            context.extend(self.read_sequence.to_be_bytes());
        }
        context
    }

    /// Adds this member's term to the ReadIndex request that raft has just queued for the leader.
    fn add_term_to_read_request(&mut self, queued_before: usize) {
        let term = self.raw.raft.term;
        if let Some(request) = self.raw.raft.msgs.get_mut(queued_before)
            && request.get_msg_type() == MessageType::MsgReadIndex
        {
            request.log_term = term;
        }
    }

    /// Returns whether a request that member `from` has sent in `term` confirms that this member leads.
    pub fn confirms_leadership(&self, from: u64, term: u64) -> bool {
        let raft = &self.raw.raft;
        if !self.leadership().is_leader || term != raft.term {
            return false;
        }

        // A new leader's commit index may be too low until it has committed an entry of its own.
        raft.commit_to_current_term() && raft.prs().has_quorum(&[raft.id, from].into_iter().collect())
    }

    /// Answers a ReadIndex request of member `to` as raft would after a round of heartbeats.
    ///
    /// Raft must not get the request as a heartbeat response instead. It would then confirm all its pending
    /// requests, whose reads may have begun after this one was sent.
    pub(in crate::consensus::raft_node) fn respond_to_read(&mut self, to: u64, context: Bytes) {
        self.send(Message {
            msg_type: MessageType::MsgReadIndexResp,
            to,
            term: self.raw.raft.term,
            index: self.committed(),
            entries: vec![Entry { data: context, ..Entry::default() }].into(),
            ..Message::default()
        });
    }
}
