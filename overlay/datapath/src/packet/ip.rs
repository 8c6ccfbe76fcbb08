//! The outgoing packets of a layer 3 tunnel, as they are read from a TUN device with offloads.

use std::net::IpAddr;

use super::encap::{HEADERS_MAX_BYTES, fill_checksum, segment_size};
use super::frame::Frame;
use super::segment::{self, Segment};
use super::vnet::{Gso, Vnet};

/// A valid IP packet, which may be a super-frame (GSO packet).
#[derive(Debug)]
pub struct IpPacket<'a> {
    bytes: &'a mut [u8],
    layout: Frame,
    /// The payload length of each segment, if this is a super-frame.
    segment_size: Option<usize>,
}

impl<'a> IpPacket<'a> {
    /// Parses a virtio-net header and the packet that follows it. Returns `None` if they are malformed.
    pub fn parse(buffer: &'a mut [u8]) -> Option<Self> {
        let (header, bytes) = buffer.split_first_chunk_mut()?;
        let vnet = Vnet::decode(header).ok()?;
        let layout = Frame::parse_ip(bytes)?;
        let bytes = &mut bytes[..layout.end];
        if vnet.gso != Gso::None && layout.payload_bytes() > 0 {
            return Some(Self { bytes, layout, segment_size: Some(segment_size(&vnet, &layout)?) });
        }
        let is_complete =
            !vnet.needs_csum || fill_checksum(bytes, vnet.csum_start.into(), vnet.csum_offset.into());
        is_complete.then_some(Self { bytes, layout, segment_size: None })
    }

    /// Returns the unsegmented packet.
    pub fn bytes(&self) -> &[u8] {
        self.bytes
    }

    /// Returns the unsegmented packet. A change of its TTL applies to all segments.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        self.bytes
    }

    /// Calls `emit` with each packet for the wire, in parts and with complete checksums.
    pub fn for_each_segment(&self, mut emit: impl FnMut(&[&[u8]])) {
        let Some(size) = self.segment_size else { return emit(&[self.bytes()]) };
        let (original, payload) = self.bytes.split_at(self.layout.payload_at);
        let headers = &mut [0; HEADERS_MAX_BYTES][..original.len()];
        for (index, part) in payload.chunks(size).enumerate() {
            let offset = index * size;
            let segment = Segment { index, offset, last: offset + part.len() == payload.len() };
            headers.copy_from_slice(original);
            segment::rewrite(headers, &self.layout, segment, part);
            emit(&[headers, part]);
        }
    }
}

/// Returns the addresses of an IP packet as `[source, destination]`.
pub fn addresses(packet: &[u8]) -> Option<[IpAddr; 2]> {
    fn at<const N: usize>(packet: &[u8], offset: usize) -> Option<[u8; N]> {
        packet.get(offset..)?.first_chunk().copied()
    }
    match packet.first()? >> 4 {
        4 => Some([at::<4>(packet, 12)?.into(), at::<4>(packet, 16)?.into()]),
        6 => Some([at::<16>(packet, 8)?.into(), at::<16>(packet, 24)?.into()]),
        _ => None,
    }
}

/// Returns the ECN bits for the outer header of an IP packet, or 0 if it is empty.
pub fn outer_ecn(packet: &[u8]) -> u8 {
    match *packet {
        [first, second, ..] if first >> 4 == 6 => super::encap::outer_ecn(second >> 4),
        [_, tos, ..] => super::encap::outer_ecn(tos),
        _ => 0,
    }
}
