//! Datagrams as one system call sends and receives them, and how many it takes.

use std::io::IoSlice;
use std::net::SocketAddr;

/// Most datagrams (or runs of equal datagrams) in one system call.
pub(crate) const BATCH: usize = 64;

/// Most datagrams in one message with [`Message::segment`] (`UDP_MAX_SEGMENTS` before Linux 6.9).
pub const MAX_SEGMENTS: usize = 64;

/// Most bytes in one message, whatever its segments (65,535 less IPv4's 20 and UDP's 8; IPv6 would allow 20 more).
pub const MAX_MESSAGE_BYTES: usize = 65_507;

/// Most slices in one message or one write (`UIO_MAXIOV`).
pub const MAX_SLICES: usize = 1024;

/// One datagram to send, or a run of datagrams of equal length to one peer.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The peer; of the family of the socket.
    pub to: SocketAddr,
    /// The bytes, gathered; [`MAX_SLICES`] and [`MAX_MESSAGE_BYTES`] at most.
    pub parts: &'a [IoSlice<'a>],
    /// The kernel splits the bytes into datagrams of this many bytes, the last one perhaps shorter, [`MAX_SEGMENTS`] at
    /// most. `None`: one datagram.
    pub segment: Option<u16>,
    /// The two ECN bits of the outer header (RFC 6040); the others are not looked at.
    pub ecn: u8,
}

/// A datagram received, or a run of datagrams of equal length that came from one peer one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    /// Bytes in the buffer; 0 when the datagram did not fit into it.
    pub len: usize,
    pub from: SocketAddr,
    /// What the kernel says of the run (`UDP_GRO`): the length of each datagram but the last. `None`: one datagram.
    pub segment: Option<u16>,
    /// The two ECN bits of the outer header.
    pub ecn: u8,
}
