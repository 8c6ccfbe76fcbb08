//! The frame parser of the user-space data path. It finds the header offsets of an Ethernet frame and
//! computes its flow hash. Every length is checked against the frame.
//!
//! VXLAN carries any Ethernet frame, so an unrecognized frame is not an error: it is [`Network::Other`] and
//! passes unchanged.

/// Length of an Ethernet header without tags, in bytes.
pub const ETHERNET_BYTES: usize = 14;
/// The maximum number of VLAN tags that are skipped (IEEE 802.1Q, and an outer 802.1ad tag).
const MAX_VLAN_TAGS: usize = 2;
/// The maximum number of IPv6 extension headers that are skipped. A packet with more is forwarded, but its
/// transport header is not parsed.
const MAX_EXTENSION_HEADERS: usize = 8;

const TYPE_IPV4: u16 = 0x0800;
const TYPE_IPV6: u16 = 0x86dd;
const TYPE_TAG: u16 = 0x8100;
const TYPE_SERVICE_TAG: u16 = 0x88a8;

/// IP protocol number of TCP.
pub const TCP: u8 = 6;
/// IP protocol number of UDP.
pub const UDP: u8 = 17;
/// IP protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// An IPv4 packet (RFC 791) whose header and lengths are valid.
    V4,
    /// An IPv6 packet (RFC 8200) whose header and lengths are valid.
    V6,
    Other,
}

/// The transport protocol of an unfragmented IP packet with a complete transport header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// TCP with a valid data offset.
    Tcp,
    Udp,
    /// Anything else, or a fragment.
    Other,
}

/// The layout of one frame. Offsets count from the frame's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame {
    pub network: Network,
    /// EtherType after the VLAN tags.
    pub ethertype: u16,
    /// Offset of the Ethernet payload, which for IP is the IP header.
    pub network_at: usize,
    pub transport: Transport,
    /// The last "next header" or the protocol field; 0 if not IP.
    pub protocol: u8,
    /// Offset of the IP payload.
    pub transport_at: usize,
    /// Offset of the transport's payload; `transport_at` where the transport is not known.
    pub payload_at: usize,
    /// Offset of the end of the IP packet. The rest of the frame is padding.
    pub end: usize,
    /// Type of service or traffic class; the low two bits are ECN (RFC 3168).
    pub tos: u8,
    /// Whether it is a fragment.
    pub fragment: bool,
    /// A hash over addresses, protocol and ports: equal for all packets of a flow in one direction. Fragments
    /// leave out the ports, which only the first one has.
    pub flow_hash: u32,
}

/// Reads a big-endian 16-bit number; the caller has checked the bounds.
pub(crate) fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Reads a big-endian 32-bit number; the caller has checked the bounds.
pub(crate) fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Writes a big-endian 16-bit number; the caller has checked the bounds.
pub(crate) fn put16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

impl Frame {
    /// Parses the headers. Returns `None` if the frame is shorter than an Ethernet header.
    pub fn parse(frame: &[u8]) -> Option<Frame> {
        let (ethertype, network_at) = ethernet(frame)?;
        Some(Self::parse_from(frame, ethertype, network_at))
    }

    /// Parses a packet that has no Ethernet header. Returns `None` unless it is valid IPv4 or IPv6.
    pub fn parse_ip(packet: &[u8]) -> Option<Frame> {
        let [first, ..] = packet.first_chunk::<20>()?;
        let layout = Self::parse_from(packet, if first >> 4 == 6 { TYPE_IPV6 } else { TYPE_IPV4 }, 0);
        (layout.network != Network::Other).then_some(layout)
    }

    fn parse_from(frame: &[u8], ethertype: u16, network_at: usize) -> Frame {
        let mut layout = Frame {
            network: Network::Other,
            ethertype,
            network_at,
            transport: Transport::Other,
            protocol: 0,
            transport_at: network_at,
            payload_at: network_at,
            end: frame.len(),
            tos: 0,
            fragment: false,
            flow_hash: 0,
        };
        let ip = match ethertype {
            TYPE_IPV4 => layout.ipv4(frame),
            TYPE_IPV6 => layout.ipv6(frame),
            _ => None,
        };
        if let Some(addresses) = ip {
            layout.transport(frame);
            layout.flow_hash = layout.hash(frame, addresses);
        } else {
            layout.flow_hash = hash(0, &frame[..12]);
        }
        layout
    }

    /// Parses an IPv4 header, and returns the bytes of its two addresses.
    fn ipv4<'f>(&mut self, frame: &'f [u8]) -> Option<&'f [u8]> {
        let header = frame.get(self.network_at..).filter(|h| h.len() >= 20)?;
        let header_bytes = usize::from(header[0] & 0x0f) * 4;
        let total = usize::from(be16(header, 2));
        if header[0] >> 4 != 4 || header_bytes < 20 || total < header_bytes || total > header.len() {
            return None;
        }
        self.network = Network::V4;
        self.protocol = header[9];
        self.transport_at = self.network_at + header_bytes;
        self.end = self.network_at + total;
        self.tos = header[1];
        self.fragment = be16(header, 6) & 0x3fff != 0; // more fragments, or an offset
        Some(&header[12..20])
    }

    fn ipv6<'f>(&mut self, frame: &'f [u8]) -> Option<&'f [u8]> {
        let header = frame.get(self.network_at..).filter(|h| h.len() >= 40)?;
        let total = 40 + usize::from(be16(header, 4));
        if header[0] >> 4 != 6 || total > header.len() {
            return None;
        }
        self.network = Network::V6;
        self.end = self.network_at + total;
        self.tos = (header[0] << 4) | (header[1] >> 4);
        self.protocol = header[6];
        self.transport_at = self.network_at + 40;
        for _ in 0..MAX_EXTENSION_HEADERS {
            let rest = &frame[self.transport_at..self.end];
            let length = match self.protocol {
                // With a routing header that has segments left, the checksum covers a destination other than
                // the one in the IP header (RFC 8200 section 8.1). So the transport header must not be
                // touched.
                43 if rest.len() >= 8 && rest[3] > 0 => break,
                // hop by hop, routing, destination options: RFC 8200 section 4
                0 | 43 | 60 if rest.len() >= 8 => (usize::from(rest[1]) + 1) * 8,
                // 44 is the fragment header.
                44 if rest.len() >= 8 => {
                    self.fragment |= be16(rest, 2) & 0xfff9 != 0; // an offset, or more fragments
                    8
                }
                _ => break,
            };
            if length > rest.len() {
                break;
            }
            self.protocol = rest[0];
            self.transport_at += length;
        }
        Some(&header[8..40])
    }

    fn transport(&mut self, frame: &[u8]) {
        self.payload_at = self.transport_at;
        let rest = &frame[self.transport_at..self.end];
        if self.fragment {
            return;
        }
        match self.protocol {
            TCP if rest.len() >= 20 => {
                let header_bytes = usize::from(rest[12] >> 4) * 4;
                if (20..=rest.len()).contains(&header_bytes) {
                    self.transport = Transport::Tcp;
                    self.payload_at += header_bytes;
                }
            }
            UDP if rest.len() >= 8 => {
                self.transport = Transport::Udp;
                self.payload_at += 8;
            }
            _ => {}
        }
    }

    fn hash(&self, frame: &[u8], addresses: &[u8]) -> u32 {
        let seed = hash(u32::from(self.protocol), addresses);
        match self.transport {
            Transport::Tcp | Transport::Udp => hash(seed, &frame[self.transport_at..self.transport_at + 4]),
            Transport::Other => seed,
        }
    }

    /// The IP packet's length in bytes; 0 if it is not IP.
    pub fn network_bytes(&self) -> usize {
        if self.network == Network::Other { 0 } else { self.end - self.network_at }
    }

    /// Length of the transport's payload in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.end - self.payload_at
    }
}

/// Returns the EtherType after the VLAN tags, and the offset of the payload.
fn ethernet(frame: &[u8]) -> Option<(u16, usize)> {
    if frame.len() < ETHERNET_BYTES {
        return None;
    }
    let mut at = ETHERNET_BYTES;
    for _ in 0..MAX_VLAN_TAGS {
        let ethertype = be16(frame, at - 2);
        if !matches!(ethertype, TYPE_TAG | TYPE_SERVICE_TAG) || frame.len() < at + 4 {
            break;
        }
        at += 4;
    }
    Some((be16(frame, at - 2), at))
}

/// Computes the hash that spreads flows over the sockets. It does not resist deliberate collisions. A
/// multiplication propagates bits only upwards, so the high bits are folded down after each one.
fn hash(seed: u32, bytes: &[u8]) -> u32 {
    let mut state = u64::from(seed) ^ 0x9e37_79b9_7f4a_7c15;
    for chunk in bytes.as_chunks::<4>().0 {
        state = (state ^ u64::from(be32(chunk, 0))).wrapping_mul(0xff51_afd7_ed55_8ccd);
        state ^= state >> 32;
    }
    #[allow(clippy::cast_possible_truncation, reason = "the high half of a hash")]
    let high = (state.wrapping_mul(0xc4ce_b9fe_1a85_ec53) >> 32) as u32;
    high
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "frame_tests.rs"]
mod tests;
