//! Embeds the [store's own messages](super::peer_message) in Raft messages, for members below the feature
//! level [`TYPED_MESSAGES`](super::raft_message::TYPED_MESSAGES). This module can go when
//! [`MIN_LEVEL`](super::raft_message::MIN_LEVEL) reaches that level.
//!
//! | message | Raft message |
//! |---|---|
//! | a proposal | `MsgPropose`, with the header in fields that Raft leaves empty there |
//! | lease queries | `MsgReadIndex`, with the queries as its context and the term as `log_term` |
//! | lease answers | `MsgReadIndexResp`, with the answers as its context |

use raft::eraftpb::{Entry, Message, MessageType};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::peer_message::{Body, PeerMessage, ProposalHeader, StoreMessage, to_postcard};

/// Prefixes of the contexts. The context of a read begins with a member ID, which is never 0.
const QUERIES_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0q";
const ANSWERS_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0a";

/// Returns the message as a Raft message, which every member can decode.
pub fn embed(message: PeerMessage) -> Message {
    let StoreMessage { from, to, body } = match message {
        PeerMessage::Raft(message) => return message,
        PeerMessage::Store(message) => message,
    };

    let raft = |msg_type, entries: Vec<Entry>| Message {
        msg_type,
        from,
        to,
        entries: entries.into(),
        ..Message::default()
    };
    match body {
        Body::Proposal { header, entries } => Message {
            term: header.term,
            log_term: header.incarnation,
            index: header.lowest_sequence,
            ..raft(MessageType::MsgPropose, entries)
        },
        Body::LeaseQueries { term, queries } => Message {
            log_term: term,
            ..raft(MessageType::MsgReadIndex, to_context(QUERIES_PREFIX, &queries))
        },
        Body::LeaseAnswers { term, answers } => {
            Message { term, ..raft(MessageType::MsgReadIndexResp, to_context(ANSWERS_PREFIX, &answers)) }
        }
    }
}

/// Returns the message that is embedded in a Raft message, or else the Raft message itself.
pub fn extract(mut message: Message) -> PeerMessage {
    let (term, log_term) = (message.term, message.log_term);
    let body = match message.get_msg_type() {
        // Raft's own proposals have no term.
        MessageType::MsgPropose if term != 0 => {
            let header = ProposalHeader { term, incarnation: log_term, lowest_sequence: message.index };
            Some(Body::Proposal { header, entries: message.take_entries().into_vec() })
        }
        MessageType::MsgReadIndex => from_context(QUERIES_PREFIX, &message)
            .map(|queries| Body::LeaseQueries { term: log_term, queries }),
        MessageType::MsgReadIndexResp => {
            from_context(ANSWERS_PREFIX, &message).map(|answers| Body::LeaseAnswers { term, answers })
        }
        _ => None,
    };

    match body {
        Some(body) => PeerMessage::Store(StoreMessage { from: message.from, to: message.to, body }),
        None => PeerMessage::Raft(message),
    }
}

fn to_context(prefix: &[u8], value: &impl Serialize) -> Vec<Entry> {
    vec![Entry { data: [prefix, &to_postcard(value)].concat().into(), ..Entry::default() }]
}

fn from_context<T: DeserializeOwned>(prefix: &[u8], message: &Message) -> Option<T> {
    let encoded = message.entries.first()?.data.strip_prefix(prefix)?;
    postcard::take_from_bytes(encoded).ok().map(|(value, _)| value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::peer_message::tests::samples;

    #[test]
    fn messages_are_embedded_as_in_release_0_8_0() {
        let golden: [(MessageType, [u64; 3], &[u8]); 3] = [
            (MessageType::MsgPropose, [3, 4, 5], b"d"),
            (MessageType::MsgReadIndex, [0, 3, 0], b"\0\0\0\0\0\0\0\0q\x02\x07\x00\x02\x01u\x08\x01\x04"),
            (MessageType::MsgReadIndexResp, [3, 0, 0], b"\0\0\0\0\0\0\0\0a\x02\x07\x01\x0a\x08\x08\x00"),
        ];
        for (message, (kind, fields, data)) in samples().map(PeerMessage::Store).into_iter().zip(golden) {
            let embedded = embed(message.clone());
            assert_eq!(embedded.get_msg_type(), kind);
            assert_eq!([embedded.term, embedded.log_term, embedded.index], fields);
            assert_eq!(embedded.entries[0].data, data);
            assert_eq!(extract(embedded), message);
        }
    }
}
