//! Safely decodes the Raft messages of other members, and handles the fields that Weft adds to them.
//!
//! The protobuf crate skips unknown groups recursively, without a depth limit (RUSTSEC-2024-0437), so a frame
//! of a few kilobytes could overflow the stack. Raft messages have no groups, so a message that contains one
//! is rejected before it reaches the crate.
//!
//! A heartbeat also carries the leader's time, and both it and its response carry the sender's feature level.
//! These fields are not in `eraftpb.proto`.

use protobuf::Message as _;
use raft::eraftpb::Message;

/// Why bytes cannot be decoded as a peer's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The bytes are malformed, or contain a protobuf group.
    #[error("a message from the peer is damaged")]
    Malformed,
    /// A field does not have the type that it has in a raft message.
    #[error("a raft message is damaged: {0}")]
    Fields(String),
}

/// Decodes a message.
///
/// # Errors
/// Fails if the bytes are malformed or contain a protobuf group.
pub fn decode(bytes: &[u8]) -> Result<Message, MessageError> {
    check(bytes, MESSAGE).ok_or(MessageError::Malformed)?;
    Message::parse_from_bytes(bytes).map_err(|error| MessageError::Fields(error.to_string()))
}

/// The number of the field that holds the sender's wall clock: nanoseconds of Unix time, as a varint. The
/// fields of `eraftpb.proto` end at 16.
const CLOCK_FIELD: u32 = 1000;

/// Adds the sender's clock to a message.
pub fn set_clock(message: &mut Message, wall_ns: i64) {
    message.mut_unknown_fields().add_varint(CLOCK_FIELD, wall_ns.cast_unsigned());
}

/// The sender's clock, if the message has it.
pub fn clock(message: &Message) -> Option<i64> {
    let values = message.get_unknown_fields().get(CLOCK_FIELD)?;
    values.varint.first().map(|wall_ns| wall_ns.cast_signed())
}

/// The number of the field that holds the sender's feature level, which determines the commands that it can
/// apply and the rules that it follows. Each level includes the lower ones.
const LEVEL_FIELD: u32 = 1001;
/// The lowest level with which this member works. It is the level of release 0.8.0.
pub const MIN_LEVEL: u64 = 5;
/// The level of a member that accepts the frames of the [store's own messages](super::peer_message).
pub const TYPED_MESSAGES: u64 = 6;
/// The level of this release.
pub const OWN_LEVEL: u64 = TYPED_MESSAGES;

/// Adds the sender's feature level to a message.
pub fn set_level(message: &mut Message, level: u64) {
    message.mut_unknown_fields().add_varint(LEVEL_FIELD, level);
}

/// Returns the sender's feature level, or 0 if the message has none.
pub fn level(message: &Message) -> u64 {
    let values = message.get_unknown_fields().get(LEVEL_FIELD);
    values.and_then(|values| values.varint.first().copied()).unwrap_or(0)
}

/// The fields of a message type that hold messages themselves (raft-proto 0.7, `eraftpb.proto`).
struct Shape(&'static [(u32, &'static Shape)]);

const FLAT: &Shape = &Shape(&[]);
/// The nested messages of a Raft message: `entries`, `snapshot`, `snapshot.metadata` and
/// `snapshot.metadata.conf_state`.
const MESSAGE: &Shape = &Shape(&[(7, FLAT), (9, &Shape(&[(2, &Shape(&[(1, FLAT)]))]))]);

/// Checks that the fields are well formed and contain no group. (Protobuf's encoding of a field: a varint of
/// number and wire type, then the value.)
fn check(mut rest: &[u8], shape: &Shape) -> Option<()> {
    while !rest.is_empty() {
        let tag = u32::try_from(varint(&mut rest)?).ok()?;
        // The wire types are 0 (varint), 1 (64-bit), 5 (32-bit) and 2 (length-delimited). Types 3 and 4
        // delimit groups.
        let length = match tag & 7 {
            0 => {
                varint(&mut rest)?;
                continue;
            }
            1 => 8,
            5 => 4,
            2 => usize::try_from(u32::try_from(varint(&mut rest)?).ok()?).ok()?,
            _ => return None,
        };
        let (value, after) = rest.split_at_checked(length)?;
        rest = after;
        if let Some((_, inner)) = shape.0.iter().find(|(field, _)| *field == tag >> 3) {
            // The recursion depth is bounded by `shape`, not by the sender's input.
            if tag & 7 == 2 {
                check(value, inner)?;
            }
        }
    }
    Some(())
}

/// Reads a varint: groups of seven bits, the lowest first, in at most ten bytes.
fn varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for position in 0..10 {
        let (&byte, after) = rest.split_first()?;
        *rest = after;
        number |= u64::from(byte & 0x7f) << (7 * position);
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;
    use raft::eraftpb::{Entry, MessageType};

    use super::*;

    fn sample(term: u64, data: &[u8]) -> Message {
        let mut message = Message { term, index: u64::MAX, reject: true, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.mut_entries().push(Entry { term, data: data.to_vec().into(), ..Entry::default() });
        message.mut_entries().push(Entry::default());
        let meta = message.mut_snapshot().mut_metadata();
        meta.index = 7;
        meta.mut_conf_state().voters = vec![1, u64::MAX];
        message
    }

    #[test]
    fn groups_are_refused_at_every_depth() {
        // These start-group tags nest deeply enough to exhaust the stack of this thread many times over.
        let group = vec![0x0b; 1 << 20];
        assert_eq!(decode(&group), Err(MessageError::Malformed));
        let within = |field: u8, inner: &[u8]| {
            let length =
                [inner.len() & 0x7f | 0x80, (inner.len() >> 7) & 0x7f].map(|b| u8::try_from(b).unwrap());
            [&[field << 3 | 2], &length[..], inner].concat()
        };
        let deep = vec![0x1b; 9000];
        for message in [
            within(7, &deep),
            within(9, &deep),
            within(9, &within(2, &deep)),
            within(9, &within(2, &within(1, &deep))),
        ] {
            assert_eq!(decode(&message), Err(MessageError::Malformed));
        }
        // In a field of type `bytes` the same bytes are data.
        assert_eq!(decode(&within(12, &deep)).unwrap().context.len(), 9000);
    }

    #[test]
    fn the_clock_is_decoded_and_members_that_do_not_know_it_skip_it() {
        for wall_ns in [0, -1, i64::MAX] {
            let mut message = sample(3, b"x");
            set_clock(&mut message, wall_ns);
            let mut read = decode(&message.write_to_bytes().unwrap()).unwrap();
            assert_eq!(clock(&read), Some(wall_ns));
            read.unknown_fields = protobuf::UnknownFields::default();
            assert_eq!(read, sample(3, b"x"));
            assert_eq!(clock(&read), None);
        }
    }

    proptest! {
        #[test]
        fn messages_round_trip(term: u64, data in prop::collection::vec(any::<u8>(), 0..300)) {
            let message = sample(term, &data);
            prop_assert_eq!(decode(&message.write_to_bytes().unwrap()), Ok(message));
        }

        #[test]
        fn decoding_random_bytes_never_panics(data in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = decode(&data);
        }
    }
}
