//! The messages that members exchange on their links, and their encoding as the bodies of
//! [frames](super::peer).
//!
//! The store's own messages have no sender and recipient on the wire, because the connection's hello names
//! both. A member of release 0.8.0 gets them [embedded](super::embedded) in Raft messages instead.

use bytes::Bytes;
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use serde::{Deserialize, Serialize};

use super::peer::PeerFrameKind;
use super::raft_message::{self, MessageError};

/// A message from one member to another. It may be lost.
#[derive(Debug, Clone, PartialEq)]
pub enum PeerMessage {
    Raft(Message),
    Store(StoreMessage),
}

/// A message that the raft crate knows nothing about.
#[derive(Debug, Clone, PartialEq)]
pub struct StoreMessage {
    pub from: u64,
    pub to: u64,
    pub body: Body,
}

/// The content of a [`StoreMessage`].
#[derive(Debug, Clone, PartialEq)]
pub enum Body {
    /// Writes of the sender's clients, for the leader. Each entry has a sequence number as its index.
    Proposal { header: ProposalHeader, entries: Vec<Entry> },
    /// Queries for the leader. `term` is the sender's.
    LeaseQueries { term: u64, queries: LeaseQueryBatch },
    /// The answers of the leader of `term`.
    LeaseAnswers { term: u64, answers: LeaseAnswers },
}

/// Binds a forwarded proposal to one term, and lets the leader of that term recognize copies of its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalHeader {
    /// The only term in which the entries may be appended.
    pub term: u64,
    /// Distinguishes the sender's sequence numbers from those before its last restart.
    pub incarnation: u64,
    /// The sender no longer waits for entries with lower sequence numbers.
    pub lowest_sequence: u64,
}

/// A client's request that the leader can answer from memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseQuery {
    /// Renew the lease on behalf of a user, whose name is empty for an anonymous client.
    Renew { lease: i64, user: String },
    /// Look up the lease's remaining time to live.
    TimeToLive { lease: i64 },
}

/// The leader's answer to a [`LeaseQuery`], in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTtl {
    pub granted_s: i64,
    pub remaining_s: i64,
}

/// Queries, each with the number of its client's request.
pub type LeaseQueryBatch = Vec<(u64, LeaseQuery)>;
/// Answers, each with the number of its client's request. `None` declines the query.
pub type LeaseAnswers = Vec<(u64, Option<LeaseTtl>)>;

/// The wire format of [`Body::Proposal`]. It is protobuf, because postcard encodes data one byte at a time.
#[derive(prost::Message)]
struct ProposalFields {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    incarnation: u64,
    #[prost(uint64, tag = "3")]
    lowest_sequence: u64,
    #[prost(message, repeated, tag = "4")]
    writes: Vec<WriteFields>,
}

#[derive(prost::Message)]
struct WriteFields {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(bytes = "bytes", tag = "2")]
    command: Bytes,
    /// The context of the entry, from which the leader computes an expiry time.
    #[prost(bytes = "bytes", tag = "3")]
    time_to_live: Bytes,
}

impl From<Message> for PeerMessage {
    fn from(message: Message) -> PeerMessage {
        PeerMessage::Raft(message)
    }
}

impl PeerMessage {
    pub fn sender(&self) -> u64 {
        match self {
            PeerMessage::Raft(message) => message.from,
            PeerMessage::Store(message) => message.from,
        }
    }

    pub fn recipient(&self) -> u64 {
        match self {
            PeerMessage::Raft(message) => message.to,
            PeerMessage::Store(message) => message.to,
        }
    }

    pub fn as_raft(&self) -> Option<&Message> {
        match self {
            PeerMessage::Raft(message) => Some(message),
            PeerMessage::Store(_) => None,
        }
    }

    /// Whether this is a Raft message of the given type.
    pub fn is_raft(&self, kind: MessageType) -> bool {
        self.as_raft().is_some_and(|message| message.get_msg_type() == kind)
    }

    /// Whether this message asks the leader to append its entries.
    pub fn is_proposal(&self) -> bool {
        self.is_raft(MessageType::MsgPropose)
            || matches!(self, PeerMessage::Store(StoreMessage { body: Body::Proposal { .. }, .. }))
    }

    pub fn entries(&self) -> &[Entry] {
        match self {
            PeerMessage::Raft(message) => message.entries.as_slice(),
            PeerMessage::Store(StoreMessage { body: Body::Proposal { entries, .. }, .. }) => entries,
            PeerMessage::Store(_) => &[],
        }
    }

    pub fn retain_entries(&mut self, is_kept: impl FnMut(&Entry) -> bool) {
        match self {
            PeerMessage::Raft(message) => message.entries.retain(is_kept),
            PeerMessage::Store(StoreMessage { body: Body::Proposal { entries, .. }, .. }) => {
                entries.retain(is_kept);
            }
            PeerMessage::Store(_) => {}
        }
    }

    /// Appends the body of this message's frame to `output`, and returns the kind of that frame.
    pub fn encode(&self, output: &mut Vec<u8>) -> PeerFrameKind {
        match self {
            PeerMessage::Raft(message) => {
                message.write_to_vec(output).expect("encoding into a Vec cannot fail");
                PeerFrameKind::Raft
            }
            PeerMessage::Store(message) => message.body.encode(output),
        }
    }

    /// Decodes a frame that has arrived on a link from member `from` to member `to`.
    ///
    /// # Errors
    /// Fails if the body is damaged, or frames of this kind carry no message.
    pub fn decode(kind: PeerFrameKind, body: &[u8], from: u64, to: u64) -> Result<PeerMessage, MessageError> {
        if kind == PeerFrameKind::Raft {
            return raft_message::decode(body).map(PeerMessage::Raft);
        }
        let body = Body::decode(kind, body).ok_or(MessageError::Malformed)?;
        Ok(PeerMessage::Store(StoreMessage { from, to, body }))
    }
}

impl Body {
    fn encode(&self, output: &mut Vec<u8>) -> PeerFrameKind {
        match self {
            Body::Proposal { header, entries } => {
                let ProposalHeader { term, incarnation, lowest_sequence } = *header;
                let write = |entry: &Entry| WriteFields {
                    sequence: entry.index,
                    command: entry.data.clone(),
                    time_to_live: entry.context.clone(),
                };
                let writes = entries.iter().map(write).collect();
                let fields = ProposalFields { term, incarnation, lowest_sequence, writes };
                fields.encode(output).expect("encoding into a Vec cannot fail");
                PeerFrameKind::Proposal
            }
            Body::LeaseQueries { term, queries } => {
                output.extend(to_postcard(&(term, queries)));
                PeerFrameKind::LeaseQueries
            }
            Body::LeaseAnswers { term, answers } => {
                output.extend(to_postcard(&(term, answers)));
                PeerFrameKind::LeaseAnswers
            }
        }
    }

    fn decode(kind: PeerFrameKind, bytes: &[u8]) -> Option<Body> {
        match kind {
            PeerFrameKind::Proposal => {
                let ProposalFields { term, incarnation, lowest_sequence, writes } =
                    ProposalFields::decode(bytes).ok()?;
                let entry = |write: WriteFields| Entry {
                    term,
                    index: write.sequence,
                    data: write.command,
                    context: write.time_to_live,
                    ..Entry::default()
                };
                let header = ProposalHeader { term, incarnation, lowest_sequence };
                Some(Body::Proposal { header, entries: writes.into_iter().map(entry).collect() })
            }
            PeerFrameKind::LeaseQueries => {
                let (term, queries) = postcard::from_bytes(bytes).ok()?;
                Some(Body::LeaseQueries { term, queries })
            }
            PeerFrameKind::LeaseAnswers => {
                let (term, answers) = postcard::from_bytes(bytes).ok()?;
                Some(Body::LeaseAnswers { term, answers })
            }
            _ => None,
        }
    }
}

pub(super) fn to_postcard(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard can encode integers and strings")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns one message of each kind, from member 1 to member 2 in term 3.
    pub(in crate::wire) fn samples() -> [StoreMessage; 3] {
        let header = ProposalHeader { term: 3, incarnation: 4, lowest_sequence: 5 };
        let entry = Entry { term: 3, index: 6, data: "d".into(), context: "c".into(), ..Entry::default() };
        let renewal = LeaseQuery::Renew { lease: 1, user: "u".to_owned() };
        let queries = vec![(7, renewal), (8, LeaseQuery::TimeToLive { lease: 2 })];
        let answers = vec![(7, Some(LeaseTtl { granted_s: 5, remaining_s: 4 })), (8, None)];
        [
            Body::Proposal { header, entries: vec![entry] },
            Body::LeaseQueries { term: 3, queries },
            Body::LeaseAnswers { term: 3, answers },
        ]
        .map(|body| StoreMessage { from: 1, to: 2, body })
    }

    /// The encoding must not change, because members of different releases exchange these messages.
    #[test]
    fn each_message_has_a_fixed_encoding_and_decodes_to_itself() {
        let golden: [(PeerFrameKind, &[u8]); 3] = [
            (PeerFrameKind::Proposal, b"\x08\x03\x10\x04\x18\x05\x22\x08\x08\x06\x12\x01d\x1a\x01c"),
            (PeerFrameKind::LeaseQueries, b"\x03\x02\x07\x00\x02\x01u\x08\x01\x04"),
            (PeerFrameKind::LeaseAnswers, b"\x03\x02\x07\x01\x0a\x08\x08\x00"),
        ];
        for (message, (kind, bytes)) in samples().map(PeerMessage::Store).into_iter().zip(golden) {
            let mut encoded = Vec::new();
            assert_eq!(message.encode(&mut encoded), kind);
            assert_eq!(encoded, bytes);
            assert_eq!(PeerMessage::decode(kind, bytes, 1, 2).unwrap(), message);
        }
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(data in prop::collection::vec(any::<u8>(), 0..300)) {
            for kind in [PeerFrameKind::Proposal, PeerFrameKind::LeaseQueries, PeerFrameKind::LeaseAnswers] {
                let _ = PeerMessage::decode(kind, &data, 1, 2);
            }
        }
    }
}
