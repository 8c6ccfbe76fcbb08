//! The protocol that transfers a snapshot between members. The sender offers the snapshot, the receiver
//! replies with the offset to resume from, and the data follows in checksummed chunks.
//!
//! ```text
//! sender:    offer   = index:u64 term:u64 total:u64 crc:u32 message[..]     kind 2, once
//! receiver:  have    = offset:u64                                           kind 4, in reply, then repeated
//! sender:    chunk   = offset:u64 crc:u32 data[1..=131072]                  kind 3, repeated
//! receiver:  done    =                                                      kind 5, at the end
//!            refused = code:u8                                              kind 6, instead, at any time
//! ```
//!
//! The bytes of a snapshot come from [`crate::storage::snapshot`] and are the same on every member. They are
//! identified by `index` and `term` (the state's position), `total` (the number of bytes) and `crc` (their
//! checksum). So a receiver that has kept the beginning can resume, also after a restart of either side and
//! with another leader. `message` is raft's `MsgSnapshot` without data, which the receiver passes to raft
//! once it has the whole snapshot.
//!
//! A chunk's `crc` covers its offset and its data. All checksums are CRC-32 as in IEEE 802.3. The receiver
//! refuses a damaged or misplaced chunk and closes the connection; the sender dials again and gets the offset
//! to resume from. `have` acknowledges the bytes before an offset: the sender sends at most [`WINDOW_BYTES`]
//! beyond it. It is repeated every second without progress, to show that the receiver is alive.

/// The maximum amount of data in one chunk.
pub const CHUNK_BYTES: usize = 128 << 10;
/// The length of a chunk header: offset and checksum.
pub const CHUNK_HEADER_BYTES: usize = 12;
/// The maximum number of unacknowledged bytes, enough for 1 Gbit/s at a round-trip time of 30 ms.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// The maximum size of an offer. Its message contains little more than the member IDs.
pub const MAX_OFFER_BYTES: usize = 64 << 10;

/// Identifies a snapshot: two with the same id have the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    /// Raft index of the state.
    pub index: u64,
    /// Raft term of that index.
    pub term: u64,
    /// The size of the snapshot in bytes.
    pub total: u64,
    /// CRC-32 of the whole snapshot.
    pub crc: u32,
}

/// The first frame from the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    pub id: SnapshotId,
    /// The encoded raft message that the receiver passes to raft once it has the snapshot.
    pub message: Vec<u8>,
}

/// A piece of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotChunk<'a> {
    /// The chunk's byte offset in the snapshot.
    pub offset: u64,
    pub data: &'a [u8],
}

/// Why a receiver refuses a snapshot or a part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotRefusal {
    /// The sender is the leader of an earlier term.
    OldTerm,
    /// An offer or a chunk was corrupt or out of order. The sender can reconnect and retry.
    Damaged,
    /// The whole snapshot has arrived, but its checksum is wrong or its state cannot be read. The transfer
    /// starts again from the beginning.
    Invalid,
    /// The receiver's disk or memory is full, or writing to the disk failed.
    NoSpace,
    /// A newer connection for a snapshot has replaced this one.
    Superseded,
}

/// Why a frame of a transfer is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// The frame's length is wrong for its kind.
    #[error("a frame of the transfer has the wrong length")]
    Length,
    /// The chunk was corrupted in transit.
    #[error(
        "the chunk of the snapshot at byte {offset} is damaged: its checksum is {found:08x}, not {wanted:08x}"
    )]
    Checksum {
        /// The offset in the chunk's header.
        offset: u64,
        /// The checksum in the chunk's header.
        wanted: u32,
        /// The checksum of the bytes that arrived.
        found: u32,
    },
    /// The chunk is not the next one.
    #[error("a chunk of the snapshot begins at byte {offset}, but byte {wanted} was expected")]
    Order {
        /// The offset of the received chunk.
        offset: u64,
        /// The offset of the next chunk.
        wanted: u64,
    },
    /// The chunk ends after the end of the snapshot.
    #[error("the chunk of the snapshot at byte {offset} extends past the offered size of {total} bytes")]
    PastEnd {
        /// The offset of the received chunk.
        offset: u64,
        /// The offered size.
        total: u64,
    },
    /// All chunks have arrived, but the checksum of the whole snapshot is wrong.
    #[error("the snapshot is damaged: its checksum is {found:08x}, not {wanted:08x}")]
    SnapshotChecksum {
        /// The offered checksum.
        wanted: u32,
        /// The checksum of the received bytes.
        found: u32,
    },
    /// The receiver acknowledges more bytes than the snapshot has, or fewer than before.
    #[error(
        "the receiver acknowledged an invalid offset {have} (previous offset {before}, snapshot size {total})"
    )]
    InvalidAck {
        /// The offset that it acknowledges.
        have: u64,
        /// The offset that it acknowledged before.
        before: u64,
        total: u64,
    },
    /// The code of the refusal is unknown.
    #[error("unknown snapshot refusal code {0}")]
    Refusal(u8),
}

impl Offer {
    pub fn encode(&self) -> Vec<u8> {
        let SnapshotId { index, term, total, crc } = self.id;
        let head = [index.to_be_bytes(), term.to_be_bytes(), total.to_be_bytes()].concat();
        [&head[..], &crc.to_be_bytes(), &self.message].concat()
    }

    /// Decodes the body of an offer.
    ///
    /// # Errors
    /// Returns [`TransferError::Length`].
    pub fn decode(body: &[u8]) -> Result<Offer, TransferError> {
        let (index, rest) = split_u64(body)?;
        let (term, rest) = split_u64(rest)?;
        let (total, rest) = split_u64(rest)?;
        let (crc, message) = rest.split_first_chunk().ok_or(TransferError::Length)?;
        let id = SnapshotId { index, term, total, crc: u32::from_be_bytes(*crc) };
        Ok(Offer { id, message: message.to_vec() })
    }
}

impl<'a> SnapshotChunk<'a> {
    /// Encodes the chunk's header: offset and checksum.
    pub fn header(&self) -> [u8; CHUNK_HEADER_BYTES] {
        let mut head = [0; CHUNK_HEADER_BYTES];
        head[..8].copy_from_slice(&self.offset.to_be_bytes());
        head[8..].copy_from_slice(&self.crc().to_be_bytes());
        head
    }

    /// Decodes a chunk and verifies its checksum.
    ///
    /// # Errors
    /// Returns [`TransferError::Length`] or [`TransferError::Checksum`].
    pub fn decode(body: &'a [u8]) -> Result<SnapshotChunk<'a>, TransferError> {
        let (offset, rest) = split_u64(body)?;
        let (expected, data) = rest.split_first_chunk().ok_or(TransferError::Length)?;
        if data.is_empty() || data.len() > CHUNK_BYTES {
            return Err(TransferError::Length);
        }
        let chunk = SnapshotChunk { offset, data };
        let expected = u32::from_be_bytes(*expected);
        let found = chunk.crc();
        if expected == found {
            Ok(chunk)
        } else {
            Err(TransferError::Checksum { offset, wanted: expected, found })
        }
    }

    fn crc(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.offset.to_be_bytes());
        hasher.update(self.data);
        hasher.finalize()
    }
}

/// Encodes the body of a `have` frame, which acknowledges the bytes before `offset`.
pub fn encode_have(offset: u64) -> [u8; 8] {
    offset.to_be_bytes()
}

/// Decodes the body of a `have` frame.
///
/// # Errors
/// Returns [`TransferError::Length`].
pub fn decode_have(body: &[u8]) -> Result<u64, TransferError> {
    match split_u64(body)? {
        (offset, []) => Ok(offset),
        _ => Err(TransferError::Length),
    }
}

impl SnapshotRefusal {
    const ALL: [SnapshotRefusal; 5] = [
        SnapshotRefusal::OldTerm,
        SnapshotRefusal::Damaged,
        SnapshotRefusal::Invalid,
        SnapshotRefusal::NoSpace,
        SnapshotRefusal::Superseded,
    ];

    /// Returns the code that represents this refusal in a frame.
    pub const fn code(self) -> u8 {
        match self {
            SnapshotRefusal::OldTerm => 0,
            SnapshotRefusal::Damaged => 1,
            SnapshotRefusal::Invalid => 2,
            SnapshotRefusal::NoSpace => 3,
            SnapshotRefusal::Superseded => 4,
        }
    }

    /// Decodes the body of a `refused` frame.
    ///
    /// # Errors
    /// Returns [`TransferError::Length`] or [`TransferError::Refusal`].
    pub fn decode(body: &[u8]) -> Result<SnapshotRefusal, TransferError> {
        let &[code] = body else { return Err(TransferError::Length) };
        SnapshotRefusal::ALL
            .into_iter()
            .find(|refusal| refusal.code() == code)
            .ok_or(TransferError::Refusal(code))
    }

    /// Describes the refusal for the sender's log.
    pub const fn advice(self) -> &'static str {
        match self {
            SnapshotRefusal::OldTerm => "it knows of a later term",
            SnapshotRefusal::Damaged => "a chunk arrived damaged or out of order; see the receiver's log",
            SnapshotRefusal::Invalid => "the complete snapshot failed verification; see the receiver's log",
            SnapshotRefusal::NoSpace => {
                "it cannot write the snapshot to its disk, or has no memory for it; see the receiver's log"
            }
            SnapshotRefusal::Superseded => "a newer snapshot connection has replaced this one",
        }
    }

    /// Whether the sender may try again with the same snapshot.
    pub const fn may_retry(self) -> bool {
        matches!(self, SnapshotRefusal::Damaged | SnapshotRefusal::Invalid)
    }
}

fn split_u64(bytes: &[u8]) -> Result<(u64, &[u8]), TransferError> {
    let (number, rest) = bytes.split_first_chunk().ok_or(TransferError::Length)?;
    Ok((u64::from_be_bytes(*number), rest))
}

/// The state of a receiver, which takes the chunks in order.
#[derive(Debug, Clone)]
pub struct Incoming {
    id: SnapshotId,
    received_bytes: u64,
    crc: crc32fast::Hasher,
}

impl Incoming {
    pub fn new(id: SnapshotId) -> Incoming {
        Incoming { id, received_bytes: 0, crc: crc32fast::Hasher::new() }
    }

    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// The number of bytes received.
    pub fn have(&self) -> u64 {
        self.received_bytes
    }

    /// Whether the whole snapshot has arrived.
    pub fn is_complete(&self) -> bool {
        self.received_bytes == self.id.total
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// Returns [`TransferError::Order`] or [`TransferError::PastEnd`]: the chunk is ignored.
    /// [`TransferError::SnapshotChecksum`]: it was the last chunk, and the checksum of the whole is wrong, so
    /// that everything received is useless.
    pub fn add_chunk(&mut self, chunk: &SnapshotChunk<'_>) -> Result<(), TransferError> {
        let SnapshotChunk { offset, data } = *chunk;
        if offset != self.received_bytes {
            return Err(TransferError::Order { offset, wanted: self.received_bytes });
        }
        let end = offset.saturating_add(data.len() as u64);
        if end > self.id.total {
            return Err(TransferError::PastEnd { offset, total: self.id.total });
        }
        self.crc.update(data);
        self.received_bytes = end;
        let found = self.crc.clone().finalize();
        if self.is_complete() && found != self.id.crc {
            return Err(TransferError::SnapshotChecksum { wanted: self.id.crc, found });
        }
        Ok(())
    }
}

/// The sender's flow control window, which limits how far it gets ahead of the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    total: u64,
    sent: u64,
    acknowledged: u64,
}

impl Window {
    /// Starts at `have`, the receiver's reply to the offer of `total` bytes.
    ///
    /// # Errors
    /// Returns [`TransferError::InvalidAck`].
    pub fn open(total: u64, have: u64) -> Result<Window, TransferError> {
        let mut window = Window { total, sent: have.min(total), acknowledged: 0 };
        window.record_acknowledged(have)?;
        Ok(window)
    }

    /// Whether a chunk may be sent now.
    pub fn is_open(&self) -> bool {
        self.sent - self.acknowledged < WINDOW_BYTES
    }

    /// Whether all bytes were sent.
    pub fn is_all_sent(&self) -> bool {
        self.sent == self.total
    }

    /// Records that a chunk with `bytes` bytes of data was sent.
    pub fn record_sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }

    /// Records that the receiver has the first `have` bytes. Returns whether that is more than before.
    ///
    /// # Errors
    /// Returns [`TransferError::InvalidAck`] if `have` is impossible.
    pub fn record_acknowledged(&mut self, have: u64) -> Result<bool, TransferError> {
        if have < self.acknowledged || have > self.sent {
            return Err(TransferError::InvalidAck { have, before: self.acknowledged, total: self.total });
        }
        let has_advanced = have > self.acknowledged;
        self.acknowledged = have;
        Ok(has_advanced)
    }
}

#[cfg(test)]
#[path = "transfer_tests.rs"]
mod tests;
