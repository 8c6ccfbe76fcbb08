//! Parses the IP and TCP or UDP headers of a packet for the eBPF fast path. The result, a [`Packet`],
//! identifies the packet's flow and says whether the packet is eligible for the fast path.

use core::net::IpAddr;

use crate::{compiler_barrier, read_at};

pub const ETHERNET_BYTES: usize = 14;
pub const IPV4_BYTES: usize = 20;
pub const IPV6_BYTES: usize = 40;
const UDP_BYTES: u32 = 8;
/// The number of bytes that are parsed: enough for an IPv6 header and a TCP header up to its checksum.
pub const HEAD_BYTES: usize = IPV6_BYTES + 16;

pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
const IPV6_FRAGMENT: u8 = 44;
pub const ETHER_IPV4: u16 = 0x0800;
pub const ETHER_IPV6: u16 = 0x86dd;

/// The mask of the two ECN bits in the traffic class (RFC 3168).
pub(crate) const ECN: u8 = 3;
/// The mask of IPv4's "more fragments" flag and fragment offset.
pub(crate) const FRAGMENT: u16 = 0x3fff;
/// The mask of PSH and CWR in the fourth word of the TCP header. These flags change when segments are
/// coalesced (GRO).
const GRO_FLAGS: u32 = 0x88 << 16;

/// An IP address in network byte order. An IPv4 address occupies the first word.
pub type Address = [u32; 4];

/// One direction of a connection: the 5-tuple, traffic class and TTL. The kernel is expected to treat all
/// packets of a flow alike.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Flow {
    pub source: Address,
    pub destination: Address,
    /// The source and destination ports, in network byte order.
    pub ports: [u8; 4],
    pub protocol: u8,
    /// The traffic class without the ECN bits.
    pub class: u8,
    /// Time to live, or hop limit.
    pub ttl: u8,
    /// The IP version, 4 or 6.
    pub version: u8,
}

impl Flow {
    /// Sets `self` to the reply direction of the TCP flow `flow`, with a traffic class and TTL of 0.
    pub fn set_to_reply_of(&mut self, flow: &Self) {
        self.source = flow.destination;
        self.destination = flow.source;
        self.ports = u32::from_ne_bytes(flow.ports).rotate_left(16).to_ne_bytes();
        self.protocol = TCP;
        self.class = 0;
        self.ttl = 0;
        self.version = flow.version;
        compiler_barrier(self);
    }

    /// Returns a cheap digest of the addresses and ports.
    pub fn digest(&self) -> u32 {
        Self::address_digest(&self.source, &self.destination) ^ u32::from_ne_bytes(self.ports).rotate_left(3)
    }

    /// Returns the digest of the flow in the reply direction.
    pub fn reply_digest(&self) -> u32 {
        Self::address_digest(&self.destination, &self.source) ^ u32::from_ne_bytes(self.ports).rotate_left(19)
    }

    pub(crate) fn address_digest(source: &Address, destination: &Address) -> u32 {
        // The rotation keeps the two directions of a connection apart.
        (source[0] ^ source[3]).rotate_left(8) ^ destination[0] ^ destination[3]
    }
}

/// The header fields that neither routing nor NAT changes. They are compared to recognize a sampled packet at
/// egress, and to detect that something else on the host has modified it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Fingerprint {
    /// Identification and flags of IPv4; the flow label of IPv6.
    ip: [u8; 4],
    ecn: u32,
    /// TCP's sequence and acknowledgement numbers, header length, flags and window; or UDP's length.
    transport: [u32; 4],
}

/// The size of a packet according to the kernel, which may differ from what its headers claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// The length from the start of the IP header.
    pub bytes: u32,
    /// The payload size of each segment of a GSO packet, or 0 for any other packet.
    pub gso_size: u32,
}

/// A parsed packet. It is filled in place, because the programs avoid the BPF stack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Packet {
    pub flow: Flow,
    /// Stale until [`Self::parse_fingerprint`] is called. Only packets on the slow path need it.
    pub fingerprint: Fingerprint,
    /// The length on the wire, from the IP header on. For a GSO packet it is the length of the largest
    /// segment.
    pub max_len: u32,
    /// The number of packets on the wire, which is 1 without GSO.
    pub segments: u32,
    /// The total length of all segments, including the headers of each.
    pub wire_bytes: u32,
    /// Whether the fast path can handle the packet: it is complete TCP or UDP with a checksum, and nothing in
    /// its IP header needs the kernel (options, fragmentation, an expiring TTL).
    pub is_eligible: bool,
    pub is_fragment: bool,
    /// Whether the packet has a payload. Valid only if `is_eligible` is set.
    pub has_data: bool,
    pub tcp_event: TcpEvent,
}

/// The change of connection state that a packet's TCP flags announce.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum TcpEvent {
    /// The packet has no SYN, FIN or RST, or is not TCP.
    #[default]
    None,
    Syn,
    /// A SYN-ACK must take the slow path. It can serve as a sample, because the kernel treats it like the
    /// data that follows.
    SynAck,
    /// A FIN, a RST that refuses a new connection, or an invalid combination of flags.
    Close,
    /// A RST that aborts an existing connection. Unlike a refusal, it has a non-zero sequence number.
    Reset,
}

impl TcpEvent {
    /// Returns whether the packet begins its direction of a connection.
    pub fn is_handshake(self) -> bool {
        matches!(self, Self::Syn | Self::SynAck)
    }

    fn from_header(tcp: &[u8]) -> Self {
        const FIN: u8 = 0x01;
        const SYN: u8 = 0x02;
        const RST: u8 = 0x04;
        const ACK: u8 = 0x10;
        match tcp[13] & (FIN | SYN | RST) {
            0 => Self::None,
            SYN if tcp[13] & ACK == 0 => Self::Syn,
            SYN => Self::SynAck,
            RST if read_at(tcp, 4) != [0; 4] => Self::Reset,
            _ => Self::Close,
        }
    }
}

/// Converts an IP address to its representation in packets and maps.
pub fn address(ip: IpAddr) -> Address {
    match ip {
        IpAddr::V4(ip) => [u32::from_ne_bytes(ip.octets()), 0, 0, 0],
        IpAddr::V6(ip) => [0, 4, 8, 12].map(|offset| u32::from_ne_bytes(read_at(&ip.octets(), offset))),
    }
}

impl Packet {
    /// Parses the packet that begins with `head`, and returns whether it is IP. Bytes of `head` beyond the
    /// end of the packet may have any value.
    pub fn parse(&mut self, ether_type: u16, head: &[u8; HEAD_BYTES], size: Size) -> bool {
        let word = |offset| u32::from_ne_bytes(read_at(head, offset));
        let be_u16 = |offset| u16::from_be_bytes(read_at(head, offset));
        self.max_len = size.bytes;
        self.segments = 1;
        self.wire_bytes = size.bytes;
        self.is_eligible = false;
        self.tcp_event = TcpEvent::None;
        compiler_barrier(self);
        let flow = &mut self.flow;
        match (ether_type, head[0] >> 4) {
            (ETHER_IPV4, 4) if size.bytes >= 20 => {
                flow.source = [word(12), 0, 0, 0];
                flow.destination = [word(16), 0, 0, 0];
                flow.ports = read_at(head, IPV4_BYTES);
                flow.protocol = head[9];
                flow.class = head[1] & !ECN;
                flow.ttl = head[8];
                flow.version = 4;
                self.is_fragment = be_u16(6) & FRAGMENT != 0;
                // 0x45 means IPv4 with a 20-byte header, that is, without options.
                if head[0] == 0x45 && !self.is_fragment {
                    self.parse_transport(&head[IPV4_BYTES..], 20, be_u16(2).into(), size);
                }
            }
            (ETHER_IPV6, 6) if size.bytes >= 40 => {
                flow.source = [word(8), word(12), word(16), word(20)];
                flow.destination = [word(24), word(28), word(32), word(36)];
                flow.ports = read_at(head, IPV6_BYTES);
                flow.protocol = head[6];
                flow.class = ipv6_class(head) & !ECN;
                flow.ttl = head[7];
                flow.version = 6;
                self.is_fragment = head[6] == IPV6_FRAGMENT;
                self.parse_transport(&head[IPV6_BYTES..], 40, 40 + u32::from(be_u16(4)), size);
            }
            _ => return false,
        }
        compiler_barrier(self);
        true
    }

    /// Parses the TCP or UDP header in `head`, and decides whether the packet is eligible. `total_len` is the
    /// packet's length according to its IP header.
    fn parse_transport(&mut self, head: &[u8], ip_header_len: u32, total_len: u32, size: Size) {
        compiler_barrier(self);
        // The two lengths must agree, except that Ethernet pads a small payload to 46 bytes.
        if self.flow.ttl <= 1 || total_len > size.bytes || (total_len < size.bytes && size.bytes > 46) {
            return;
        }
        if self.flow.protocol == TCP {
            self.tcp_event = TcpEvent::from_header(head);
        }
        let headers = match self.flow.protocol {
            TCP if head[12] >= 5 << 4 => ip_header_len + u32::from(head[12] >> 4) * 4,
            // UDP without a checksum is protected only by the tunnel's outer checksum, which the fast path
            // does not verify.
            UDP if read_at(head, 6) != [0; 2] => ip_header_len + UDP_BYTES,
            _ => return,
        };
        self.is_eligible = headers <= total_len;
        self.has_data = headers < total_len;
        if size.gso_size != 0 && size.bytes > headers + size.gso_size {
            self.max_len = headers + size.gso_size;
            self.segments = (size.bytes - headers - 1) / size.gso_size + 1;
            self.wire_bytes = size.bytes + (self.segments - 1) * headers;
        }
    }

    /// Fills in `fingerprint`. `head` must be the packet that was last passed to [`Self::parse`].
    pub fn parse_fingerprint(&mut self, head: &[u8; HEAD_BYTES]) {
        if self.flow.version == 4 {
            self.set_fingerprint(read_at(head, 4), head[1], &head[IPV4_BYTES..]);
        } else {
            self.set_fingerprint(read_at(head, 0), ipv6_class(head), &head[IPV6_BYTES..]);
        }
    }

    fn set_fingerprint(&mut self, ip: [u8; 4], class: u8, transport: &[u8]) {
        let word = |offset| u32::from_be_bytes(read_at(transport, offset));
        self.fingerprint = Fingerprint { ip, ecn: (class & ECN).into(), transport: [word(4) >> 16, 0, 0, 0] };
        if self.flow.protocol == TCP {
            self.fingerprint.transport = [word(4), word(8), word(12) & !GRO_FLAGS, 0];
        }
        compiler_barrier(self);
    }
}

fn ipv6_class(head: &[u8; HEAD_BYTES]) -> u8 {
    head[0] << 4 | head[1] >> 4
}
