//! The deviations from the `raft` crate: code that changes the crate's messages, its queue of messages or its
//! internal state, or that gives a field of a message a second meaning.
//!
//! **Review this module with each update of that crate.** It depends on behaviour that the crate does not
//! promise, so an update can break it without a compiler error.
//!
//! | Module | Deviation | What it assumes about the crate |
//! |---|---|---|
//! | [`appends`] | A follower drops repeated responses. | The response to an append is the last message in the queue. |
//! | [`reads`] | A ReadIndex request has its sender's term as `log_term`, and a unique context. | The crate neither sets nor reads `log_term` in such a request. |
//! | [`replication`] | The leader builds the appends for a follower in the `Replicate` state. | Without in-flight capacity, the crate sends that follower no appends. |
//! | [`failover`] | A follower resets its leader and holds its election timer. A leader announces that it has stepped down. | A member without a leader grants pre-votes, and a leader sends no heartbeat response. |
//!
//! These deviations are implemented where their data is, and need the same review:
//!
//! - [`raft_message`](crate::wire::raft_message) adds fields to heartbeats.
//! - [`embedded`](crate::wire::embedded) puts proposals and lease queries into Raft messages, for members of
//!   release 0.8.0.
//! - The [backlog](crate::consensus::replica::backlog) withholds a follower's acknowledgements.
//! - The transport in `peers` puts a timestamp into the empty context of a heartbeat.

mod appends;
pub(super) mod failover;
mod reads;
pub(super) mod replication;

use raft::eraftpb::Message;

use super::RaftNode;
use crate::storage::raft_log::LogStore;

impl<L: LogStore> RaftNode<L> {
    /// Queues a message that raft has not created itself.
    pub(super) fn send(&mut self, message: Message) {
        let from = self.raw.raft.id;
        self.raw.raft.msgs.push(Message { from, ..message });
    }
}
