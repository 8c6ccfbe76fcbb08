//! Software GSO for the user-space data path: computes the headers of each segment of a super-frame (GSO
//! packet). Lengths, IP IDs, sequence numbers, flags and checksums match the kernel's own segmentation, and
//! tests compare them with captures of it.

use super::checksum::{Sum, pseudo_v4, pseudo_v6};
use super::frame::{Frame, Network, TCP, Transport, UDP, be16, be32, put16};

const FIN: u8 = 0x01;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const CWR: u8 = 0x80;
/// Offset of the flags in a TCP header.
pub(crate) const TCP_FLAGS: usize = 13;
/// Offset of the checksum in a TCP header.
pub(crate) const TCP_CHECKSUM: usize = 16;
/// Offset of the checksum in a UDP header.
pub(crate) const UDP_CHECKSUM: usize = 6;

/// Which part of a super-frame's payload a frame gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// The index of the segment, from 0.
    pub index: usize,
    /// The offset of the segment's payload within the whole payload.
    pub offset: usize,
    /// Whether this is the last segment.
    pub last: bool,
}

/// Turns a copy of the super-frame's headers (everything before the payload) into those of one frame.
///
/// `layout` describes the super-frame, whose transport must be TCP or UDP.
pub fn rewrite(headers: &mut [u8], layout: &Frame, segment: Segment, payload: &[u8]) {
    if layout.transport == Transport::Tcp {
        let tcp = &mut headers[layout.transport_at..];
        let sequence = be32(tcp, 4).wrapping_add(u32::try_from(segment.offset).unwrap_or(0));
        tcp[4..8].copy_from_slice(&sequence.to_be_bytes());
        if !segment.last {
            tcp[TCP_FLAGS] &= !(FIN | PSH);
        }
        if segment.index > 0 {
            tcp[TCP_FLAGS] &= !CWR; // RFC 3168 section 6.1.2: CWR is sent only once
        }
    }
    let identification = u16::try_from(segment.index & 0xffff).unwrap_or(0);
    update_ip_header(headers, layout, payload.len(), identification);
    let sum = transport_sum(headers, layout, payload.len()).add(payload);
    put_transport_checksum(headers, layout, sum.checksum());
}

/// Sets the IP and UDP lengths for this much payload, adds `id_offset` to the IPv4 ID, and recomputes the
/// IPv4 checksum.
pub(crate) fn update_ip_header(headers: &mut [u8], layout: &Frame, payload_bytes: usize, id_offset: u16) {
    let at = layout.network_at;
    let length = |n: usize| u16::try_from(n).unwrap_or(u16::MAX); // a segment is shorter than its super-frame
    match layout.network {
        Network::V4 => {
            put16(headers, at + 2, length(layout.payload_at - at + payload_bytes));
            let id = be16(headers, at + 4).wrapping_add(id_offset);
            put16(headers, at + 4, id);
            put16(headers, at + 10, 0);
            let sum = Sum::default().add(&headers[at..layout.transport_at]).checksum();
            put16(headers, at + 10, sum);
        }
        Network::V6 => put16(headers, at + 4, length(layout.payload_at - at - 40 + payload_bytes)),
        Network::Other => {}
    }
    if layout.transport == Transport::Udp {
        put16(headers, layout.transport_at + 4, length(8 + payload_bytes));
    }
}

/// Returns the sum of the pseudo-header and the transport header, without the checksum field.
fn transport_sum(headers: &[u8], layout: &Frame, payload_bytes: usize) -> Sum {
    let transport = &headers[layout.transport_at..layout.payload_at];
    let field = checksum_field(layout);
    let sum = pseudo(headers, layout, transport.len() + payload_bytes);
    sum.add(&transport[..field]).add(&transport[field + 2..])
}

/// Offset of the checksum in the transport's header.
pub(crate) fn checksum_field(layout: &Frame) -> usize {
    if layout.transport == Transport::Tcp { TCP_CHECKSUM } else { UDP_CHECKSUM }
}

/// Returns the sum of the pseudo-header (RFC 9293 section 3.1, RFC 768, RFC 8200 section 8.1).
/// `transport_bytes` is the length of the transport header plus the payload.
pub(crate) fn pseudo(headers: &[u8], layout: &Frame, transport_bytes: usize) -> Sum {
    let protocol = if layout.transport == Transport::Tcp { TCP } else { UDP };
    let length = u32::try_from(transport_bytes).unwrap_or(u32::MAX);
    let ip = &headers[layout.network_at..];
    match layout.network {
        Network::V6 => pseudo_v6(array(ip, 8), array(ip, 24), protocol, length),
        _ => pseudo_v4(array(ip, 12), array(ip, 16), protocol, length),
    }
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

/// Writes the transport checksum. In UDP, zero means "no checksum", so it is written as 0xffff (RFC 768).
fn put_transport_checksum(headers: &mut [u8], layout: &Frame, checksum: u16) {
    let checksum = if checksum == 0 && layout.transport == Transport::Udp { 0xffff } else { checksum };
    put16(headers, layout.transport_at + checksum_field(layout), checksum);
}
