//! The UDP datagrams that two hosts of different sites exchange through their relay.
//!
//! The first byte is the kind, except in a heartbeat, which is empty.

use overlay_types::WireGuardKey;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Datagram {
    Heartbeat,
    /// Asks for a [`Self::Reply`] of the same length, which is reached by padding with zeros.
    Echo {
        length: usize,
    },
    Reply {
        length: usize,
    },
    /// Asks the receiver to move the path to the relay with this key.
    Propose(WireGuardKey),
    /// Says that the sender is moving to the proposed relay.
    Accept(WireGuardKey),
}

/// The length of an echo without padding.
pub(super) const SMALL: usize = 1;

impl Datagram {
    pub(super) fn encode(self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Heartbeat => return Vec::new(),
            Self::Echo { length } => (1, vec![0; length - SMALL]),
            Self::Reply { length } => (2, vec![0; length - SMALL]),
            Self::Propose(relay) => (3, relay.0.to_vec()),
            Self::Accept(relay) => (4, relay.0.to_vec()),
        };
        [vec![kind], body].concat()
    }

    /// An unknown datagram, such as one of a later release, still counts as a heartbeat.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let Some((kind, body)) = bytes.split_first() else { return Self::Heartbeat };
        match (kind, body.try_into().map(WireGuardKey)) {
            (1, _) => Self::Echo { length: bytes.len() },
            (2, _) => Self::Reply { length: bytes.len() },
            (3, Ok(relay)) => Self::Propose(relay),
            (4, Ok(relay)) => Self::Accept(relay),
            _ => Self::Heartbeat,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn datagrams_round_trip(length in SMALL..9000, key in any::<[u8; 32]>().prop_map(WireGuardKey)) {
            use Datagram::{Accept, Echo, Heartbeat, Propose, Reply};
            for datagram in [Heartbeat, Echo { length }, Reply { length }, Propose(key), Accept(key)] {
                prop_assert_eq!(Datagram::decode(&datagram.encode()), datagram);
            }
            prop_assert_eq!(Datagram::decode(&Propose(key).encode()[..length % 33]), Heartbeat);
        }
    }
}
