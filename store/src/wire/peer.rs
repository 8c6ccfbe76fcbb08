//! The wire format of the peer protocol between store members: the handshake and the framing.
//!
//! Weft and etcd members cannot share a cluster, so the framing is Weft's own. Each member dials every other
//! member and sends on the connections that it dialled. The accepting side only replies to the hello. With
//! `https` peer URLs, the whole connection uses mutual TLS.
//!
//! ```text
//! dialler:   hello   = "WEFT" version:u8 cluster:u64 from:u64 to:u64 purpose:u8   (30 bytes)
//! acceptor:  reply   = "WEFT" version:u8 code:u8                                  (6 bytes)
//! dialler:   frame   = length:u32 kind:u8 body[length - 1]     repeated
//! acceptor:  frame                                             purposes 2 and 3; for purpose 0 see kind 0
//!
//! purpose 0  Raft messages, for as long as both members run
//! purpose 1  the dialler's raft log is still empty; it asks whether it may start and sends no frames
//! purpose 2  one snapshot
//! purpose 3  the dialler is joining and requests the member list; the ids in its hello are 0
//!
//! kind 0  keep-alive, empty: sent after a second without another frame. From the acceptor it asks for a new
//!         connection, because its certificate was replaced. The dialler's first frame is one with a body,
//!         which release 0.8.0 ignores: the memory that the dialler's data may take, in bytes, as u64
//! kind 1  a raft message (eraftpb.Message, protobuf), at most 16 MiB; purpose 0
//! kind 2 to 6  the parts of a snapshot: see crate::wire::transfer; purpose 2
//! kind 7  the cluster and its members, in JSON; the response to purpose 3
//! kind 8 to 10  a proposal, lease queries and lease answers: see crate::wire::peer_message; purpose 0
//! ```
//!
//! Integers are in network order.

use super::transfer;

/// The first bytes of every hello and reply.
pub const MAGIC: [u8; 4] = *b"WEFT";
/// The version of the protocol.
pub const VERSION: u8 = 2;
/// Length of a hello.
pub const HELLO_BYTES: usize = 30;
/// The length of the reply to a hello.
pub const REPLY_BYTES: usize = 6;
/// The maximum frame size. A Raft message holds up to 1 MiB of entries, or a single larger entry, which is at
/// most a v2 request body of 10 MiB plus its key. The rest is a margin.
pub const MAX_FRAME_BYTES: u32 = 16 << 20;
/// The maximum size of an encoded member list.
const MAX_MEMBERS_BYTES: usize = 1 << 20;
/// The length of a frame header: the length field and the kind.
pub const FRAME_HEADER_BYTES: usize = 5;

const _: () = assert!(HELLO_BYTES == MAGIC.len() + 1 + 3 * 8 + 1);
const _: () = assert!(REPLY_BYTES == MAGIC.len() + 2);

/// The first message of a connection, from the dialling member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// The cluster of the dialling member.
    pub cluster: u64,
    /// The dialling member.
    pub from: u64,
    /// The member that the dialler expects at this address.
    pub to: u64,
    /// The purpose of the connection.
    pub purpose: LinkPurpose,
}

/// The purpose of a peer connection, which determines the frames that follow the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkPurpose {
    Messages,
    /// The dialling member asks whether it may start. Its raft log is empty, because it is new or has lost
    /// its data.
    MayStart,
    Snapshot,
    /// The dialling member is joining a running cluster and requests the member list. It does not know any
    /// IDs yet.
    Join,
}

/// The accepting member's reply to a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HelloReply {
    /// Accepted; frames may follow.
    Welcome,
    /// The dialler speaks another version of the protocol.
    OtherVersion,
    /// The dialler belongs to another cluster.
    OtherCluster,
    /// The accepting member does not know the dialler.
    UnknownMember,
    /// The dialler expected another member here: the addresses of two members are mixed up.
    NotMe,
    /// The dialler has an empty raft log, but has been a running member before.
    AlreadyBootstrapped,
    /// The dialler's certificate is not valid for the address that it dials from.
    BadCertificateName,
    /// The dialler has been permanently removed from the cluster.
    Removed,
}

/// Why bytes from a peer are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The other side does not speak this protocol.
    #[error("the other side does not speak Weft's peer protocol (an etcd member cannot join this cluster)")]
    Magic,
    /// Another version of the protocol.
    #[error(
        "the other side speaks version {0} of the peer protocol, but this member speaks version {VERSION}"
    )]
    Version(u8),
    /// The purpose of the hello is unknown.
    #[error("unknown connection purpose {0} in the peer handshake")]
    Purpose(u8),
    /// The code in the reply to a hello is unknown.
    #[error("unknown reply code {0} in the peer handshake")]
    ReplyCode(u8),
    /// The frame has no kind.
    #[error("empty frame")]
    Empty,
    /// The frame is larger than [`MAX_FRAME_BYTES`], or than the limit for its kind.
    #[error("frame of {0} bytes is above the limit")]
    TooLarge(u32),
    /// The kind of the frame is unknown.
    #[error("frame of unknown kind {0}")]
    Kind(u8),
}

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerFrameKind {
    /// Empty: shows that the connection is alive.
    KeepAlive,
    Raft,
    /// The id and size of a snapshot.
    Offer,
    /// A piece of the snapshot.
    Chunk,
    /// How many bytes of the snapshot the receiver has.
    Have,
    /// The receiver has the whole snapshot, and its checksum is right.
    Done,
    /// The receiver refuses the snapshot; the body says why.
    Refused,
    /// The cluster and its members.
    Members,
    Proposal,
    LeaseQueries,
    LeaseAnswers,
}

impl PeerFrameKind {
    const ALL: [PeerFrameKind; 11] = [
        PeerFrameKind::KeepAlive,
        PeerFrameKind::Raft,
        PeerFrameKind::Offer,
        PeerFrameKind::Chunk,
        PeerFrameKind::Have,
        PeerFrameKind::Done,
        PeerFrameKind::Refused,
        PeerFrameKind::Members,
        PeerFrameKind::Proposal,
        PeerFrameKind::LeaseQueries,
        PeerFrameKind::LeaseAnswers,
    ];

    const fn code(self) -> u8 {
        match self {
            PeerFrameKind::KeepAlive => 0,
            PeerFrameKind::Raft => 1,
            PeerFrameKind::Offer => 2,
            PeerFrameKind::Chunk => 3,
            PeerFrameKind::Have => 4,
            PeerFrameKind::Done => 5,
            PeerFrameKind::Refused => 6,
            PeerFrameKind::Members => 7,
            PeerFrameKind::Proposal => 8,
            PeerFrameKind::LeaseQueries => 9,
            PeerFrameKind::LeaseAnswers => 10,
        }
    }

    /// The largest body of this kind. It limits the memory that a peer can make this member allocate.
    const fn max_body_bytes(self) -> usize {
        match self {
            PeerFrameKind::Raft
            | PeerFrameKind::Proposal
            | PeerFrameKind::LeaseQueries
            | PeerFrameKind::LeaseAnswers => MAX_FRAME_BYTES as usize - 1,
            PeerFrameKind::Chunk => transfer::CHUNK_HEADER_BYTES + transfer::CHUNK_BYTES,
            PeerFrameKind::Offer => transfer::MAX_OFFER_BYTES,
            PeerFrameKind::Members => MAX_MEMBERS_BYTES,
            PeerFrameKind::KeepAlive | PeerFrameKind::Have | PeerFrameKind::Done | PeerFrameKind::Refused => {
                8
            }
        }
    }
}

impl Hello {
    pub fn encode(self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5..13].copy_from_slice(&self.cluster.to_be_bytes());
        bytes[13..21].copy_from_slice(&self.from.to_be_bytes());
        bytes[21..29].copy_from_slice(&self.to.to_be_bytes());
        bytes[29] = match self.purpose {
            LinkPurpose::Messages => 0,
            LinkPurpose::MayStart => 1,
            LinkPurpose::Snapshot => 2,
            LinkPurpose::Join => 3,
        };
        bytes
    }

    /// Decodes a hello.
    ///
    /// # Errors
    /// Returns [`PeerError::Magic`], [`PeerError::Version`] or [`PeerError::Purpose`].
    pub fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Hello, PeerError> {
        check_magic_and_version(bytes)?;
        let number = |at: usize| {
            let mut number = [0; 8];
            number.copy_from_slice(&bytes[at..at + 8]);
            u64::from_be_bytes(number)
        };
        let purpose = match bytes[29] {
            0 => LinkPurpose::Messages,
            1 => LinkPurpose::MayStart,
            2 => LinkPurpose::Snapshot,
            3 => LinkPurpose::Join,
            other => return Err(PeerError::Purpose(other)),
        };
        Ok(Hello { cluster: number(5), from: number(13), to: number(21), purpose })
    }
}

impl HelloReply {
    const ALL: [HelloReply; 8] = [
        HelloReply::Welcome,
        HelloReply::OtherVersion,
        HelloReply::OtherCluster,
        HelloReply::UnknownMember,
        HelloReply::NotMe,
        HelloReply::AlreadyBootstrapped,
        HelloReply::BadCertificateName,
        HelloReply::Removed,
    ];

    const fn code(self) -> u8 {
        match self {
            HelloReply::Welcome => 0,
            HelloReply::OtherVersion => 1,
            HelloReply::OtherCluster => 2,
            HelloReply::UnknownMember => 3,
            HelloReply::NotMe => 4,
            HelloReply::AlreadyBootstrapped => 5,
            HelloReply::BadCertificateName => 6,
            HelloReply::Removed => 7,
        }
    }

    /// Returns a message for the dialler's log that explains the reply and what the operator can do.
    pub const fn advice(self) -> &'static str {
        match self {
            HelloReply::Welcome => "accepted",
            HelloReply::OtherVersion => {
                "the peer speaks a different version of the peer protocol; upgrade the older member"
            }
            HelloReply::OtherCluster => {
                "the peer belongs to another cluster; compare --initial-cluster and --initial-cluster-token. \
                 Restored members must also have the same backup, --bump-revision and release of Weft"
            }
            HelloReply::UnknownMember => "the peer does not know this member; compare --initial-cluster",
            HelloReply::NotMe => {
                "another member answers at this URL; compare the peer URLs in --initial-cluster"
            }
            HelloReply::AlreadyBootstrapped => {
                "this member has already been bootstrapped, but has an empty data directory"
            }
            HelloReply::BadCertificateName => {
                "the other side refuses our certificate: it is not valid for the address that this member \
                 dials from (SAN missing), or it does not belong to this member; see the peer's log. \
                 Reissue --peer-cert-file with the host of this member's peer URL as a SAN"
            }
            HelloReply::Removed => "this member has been removed from the cluster",
        }
    }

    pub fn encode(self) -> [u8; REPLY_BYTES] {
        let mut bytes = [0; REPLY_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5] = self.code();
        bytes
    }

    /// Decodes the reply to a hello.
    ///
    /// # Errors
    /// Returns [`PeerError`] if the bytes are not a valid reply.
    pub fn decode(bytes: &[u8; REPLY_BYTES]) -> Result<HelloReply, PeerError> {
        check_magic_and_version(bytes)?;
        let code = bytes[5];
        HelloReply::ALL.into_iter().find(|reply| reply.code() == code).ok_or(PeerError::ReplyCode(code))
    }
}

fn check_magic_and_version(bytes: &[u8]) -> Result<(), PeerError> {
    if bytes[..4] != MAGIC {
        return Err(PeerError::Magic);
    }
    if bytes[4] != VERSION {
        return Err(PeerError::Version(bytes[4]));
    }
    Ok(())
}

/// Encodes the header of a frame whose body has `body_bytes` bytes.
///
/// # Errors
/// Returns [`PeerError::TooLarge`].
pub fn frame_header(kind: PeerFrameKind, body_bytes: usize) -> Result<[u8; FRAME_HEADER_BYTES], PeerError> {
    let length = u32::try_from(body_bytes).unwrap_or(u32::MAX).saturating_add(1);
    if body_bytes > kind.max_body_bytes() {
        return Err(PeerError::TooLarge(length));
    }
    let mut head = [0; FRAME_HEADER_BYTES];
    head[..4].copy_from_slice(&length.to_be_bytes());
    head[4] = kind.code();
    Ok(head)
}

/// Parses a frame header into the kind and the length of the body.
///
/// # Errors
/// Returns [`PeerError`] if the header is invalid.
pub fn parse_frame_header(head: [u8; FRAME_HEADER_BYTES]) -> Result<(PeerFrameKind, usize), PeerError> {
    let [a, b, c, d, code] = head;
    let length = u32::from_be_bytes([a, b, c, d]);
    let kind =
        PeerFrameKind::ALL.into_iter().find(|kind| kind.code() == code).ok_or(PeerError::Kind(code))?;
    let body = length.checked_sub(1).ok_or(PeerError::Empty)?;
    match usize::try_from(body) {
        Ok(body) if body <= kind.max_body_bytes() => Ok((kind, body)),
        _ => Err(PeerError::TooLarge(length)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_bytes_are_as_documented() {
        let hello = Hello { cluster: 1, from: 2, to: 0x0102_0304_0506_0708, purpose: LinkPurpose::MayStart };
        assert_eq!(
            hello.encode(),
            *b"WEFT\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x01\x02\x03\x04\x05\x06\x07\x08\x01"
        );
        for (purpose, byte) in
            [(LinkPurpose::Messages, 0), (LinkPurpose::Snapshot, 2), (LinkPurpose::Join, 3)]
        {
            let other = Hello { purpose, ..hello }.encode();
            assert_eq!((&other[..29], other[29]), (&hello.encode()[..29], byte));
        }
        let mut unknown_purpose = hello.encode();
        unknown_purpose[29] = 4;
        assert_eq!(Hello::decode(&unknown_purpose), Err(PeerError::Purpose(4)));
        assert_eq!(HelloReply::NotMe.encode(), *b"WEFT\x02\x04");
        assert_eq!(HelloReply::AlreadyBootstrapped.encode(), *b"WEFT\x02\x05");
        assert_eq!(HelloReply::BadCertificateName.encode(), *b"WEFT\x02\x06");
        assert_eq!(HelloReply::Removed.encode(), *b"WEFT\x02\x07");
        assert_eq!(frame_header(PeerFrameKind::Raft, 3).unwrap(), [0, 0, 0, 4, 1]);
        let codes = PeerFrameKind::ALL.map(|kind| frame_header(kind, 0).unwrap()[4]);
        assert_eq!(codes, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    }

    #[test]
    fn the_response_of_an_http_server_is_refused() {
        assert_eq!(HelloReply::decode(b"HTTP/1"), Err(PeerError::Magic));
    }

    #[test]
    fn too_large_frames_are_refused_before_anything_is_read() {
        assert_eq!(parse_frame_header([0xff, 0xff, 0xff, 0xff, 1]), Err(PeerError::TooLarge(u32::MAX)));
        assert_eq!(parse_frame_header([0, 0, 0, 0, 1]), Err(PeerError::Empty));
        assert_eq!(parse_frame_header([1, 0, 0, 1, 1]), Err(PeerError::TooLarge((16 << 20) + 1)));
        assert_eq!(parse_frame_header([1, 0, 0, 0, 1]), Ok((PeerFrameKind::Raft, (16 << 20) - 1)));
        assert_eq!(parse_frame_header([0, 2, 0, 14, 3]), Err(PeerError::TooLarge((128 << 10) + 14)));
        assert_eq!(parse_frame_header([0, 0, 0, 10, 5]), Err(PeerError::TooLarge(10)));
        assert_eq!(parse_frame_header([0, 0, 0, 1, 11]), Err(PeerError::Kind(11)));
        assert!(frame_header(PeerFrameKind::Raft, 16 << 20).is_err());
    }

    proptest! {
        #[test]
        fn hellos_and_frame_headers_round_trip(
            cluster: u64,
            from: u64,
            to: u64,
            fresh: bool,
            body in 0usize..(16 << 20) - 1,
            noise: [u8; HELLO_BYTES],
        ) {
            let purpose = if fresh { LinkPurpose::MayStart } else { LinkPurpose::Snapshot };
            let hello = Hello { cluster, from, to, purpose };
            prop_assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
            let head = frame_header(PeerFrameKind::Raft, body).unwrap();
            prop_assert_eq!(parse_frame_header(head), Ok((PeerFrameKind::Raft, body)));
            let _ = Hello::decode(&noise);
        }

        #[test]
        fn hello_replies_round_trip(code in 0usize..HelloReply::ALL.len()) {
            let verdict = HelloReply::ALL[code];
            prop_assert_eq!(HelloReply::decode(&verdict.encode()), Ok(verdict));
        }
    }
}
