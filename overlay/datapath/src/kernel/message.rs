//! The UDP messages that the user-space data path sends with `sendmmsg` and receives with `recvmmsg`, and
//! their size limits.

use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};

/// The maximum number of messages in one system call.
pub(crate) const BATCH: usize = 64;

/// The maximum number of datagrams in one message with [`Message::segment`] (`UDP_MAX_SEGMENTS` before Linux
/// 6.9).
pub const MAX_SEGMENTS: usize = 64;

/// The maximum length of one message, including all of its segments: 65,535 minus 20 for IPv4 and 8 for UDP.
/// IPv6 would allow 20 more.
pub const MAX_MESSAGE_BYTES: usize = 65_507;

/// The maximum number of slices in one message or one write (`UIO_MAXIOV`).
pub const MAX_SLICES: usize = 1024;

/// One datagram to send, or a series of datagrams of equal length to one peer.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The peer's address, in the socket's address family.
    pub to: SocketAddr,
    /// The source address, or `None` to let the kernel choose it.
    pub from: Option<IpAddr>,
    /// The payload as a scatter/gather list of at most [`MAX_SLICES`] slices and [`MAX_MESSAGE_BYTES`] bytes.
    pub parts: &'a [IoSlice<'a>],
    /// The UDP GSO segment size, or `None` for a single datagram. The kernel splits the payload into at most
    /// [`MAX_SEGMENTS`] datagrams, of which the last may be shorter.
    pub segment: Option<u16>,
    /// The two ECN bits of the outer header (RFC 6040); the other bits are ignored.
    pub ecn: u8,
}

/// A received datagram, or consecutive datagrams of equal length from one peer that the kernel has coalesced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    /// Bytes in the buffer; 0 when the datagram did not fit into it.
    pub len: usize,
    pub from: SocketAddr,
    /// The local address at which the datagram arrived, if the socket reports it.
    pub to: Option<IpAddr>,
    /// The `UDP_GRO` segment size, which is the length of each datagram but the last. `None` for a single
    /// datagram.
    pub segment: Option<u16>,
    /// The two ECN bits of the outer header.
    pub ecn: u8,
}
