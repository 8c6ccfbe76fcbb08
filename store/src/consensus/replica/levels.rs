//! Tracks the feature levels of the other members, and refuses those below [`MIN_LEVEL`]. This is the only
//! check of a peer's release.
//!
//! Only heartbeats and their responses carry the level. From the first one with a level that is too low, the
//! member's messages are dropped. A leader therefore sees no acknowledgement from it, and sends it only
//! heartbeats and probes without data. Those heartbeats also reveal when the member has been upgraded.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use crate::wire::embedded;
use crate::wire::peer_message::{PeerMessage, StoreMessage};
use crate::wire::raft_message::{self, MIN_LEVEL, TYPED_MESSAGES};

/// The log message about a refused member.
pub(super) const TOO_OLD: &str = "this peer runs a release before Weft 0.8.0, so it gets no entries and does \
    not count towards the quorum; upgrade it to 0.8.0 (commit 2fdbb71b) first, and then to this release";

/// The level that each member has sent last.
#[derive(Debug, Default)]
pub(super) struct Levels(BTreeMap<u64, u64>);

impl Levels {
    /// Records the sender's level, if this kind of message carries one.
    pub(super) fn record(&mut self, message: &Message) {
        if matches!(message.get_msg_type(), MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse) {
            self.0.insert(message.from, raft_message::level(message));
        }
    }

    /// Assumes the oldest supported release for member `id` until its next heartbeat or response. A member
    /// whose connection was lost may have been rolled back.
    pub(super) fn record_disconnected(&mut self, id: u64) {
        self.0.entry(id).and_modify(|level| *level = MIN_LEVEL.min(*level));
    }

    /// Returns the message in a form that its recipient can decode.
    pub(super) fn for_recipient(&self, message: StoreMessage) -> PeerMessage {
        let is_typed = self.0.get(&message.to).is_some_and(|level| *level >= TYPED_MESSAGES);
        let message = PeerMessage::Store(message);
        if is_typed { message } else { PeerMessage::Raft(embedded::embed(message)) }
    }

    /// Returns whether this message must be dropped, because its sender is too old.
    pub(super) fn refuses(&self, message: &Message) -> bool {
        // Without a leader there are no heartbeats, so a member that has been upgraded must be able to vote.
        let is_election = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestPreVote
                | MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgRequestVote
                | MessageType::MsgRequestVoteResponse
        );
        !is_election && self.0.get(&message.from).is_some_and(|level| *level < MIN_LEVEL)
    }
}
