//! Reads the flow of an IP packet, and changes its header as a router does.

use crate::{at, put};

pub const ETHERNET_BYTES: usize = 14;
pub const IPV4_BYTES: usize = 20;
const IPV6_BYTES: usize = 40;
const TCP_BYTES: u32 = 20;
const UDP_BYTES: u32 = 8;
/// What is read of a packet: enough for IPv6 and TCP.
pub const HEAD_BYTES: usize = IPV6_BYTES + 16;

pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub const ETHER_IPV4: u16 = 0x0800;
pub const ETHER_IPV6: u16 = 0x86dd;

/// The two bits of congestion control (RFC 3168).
pub(crate) const ECN: u8 = 3;
/// "More fragments" and the fragment's offset.
pub(crate) const FRAGMENT: u16 = 0x3fff;
/// FIN, SYN and RST, which connection tracking must see.
const OPENS_OR_CLOSES: u8 = 0x07;
/// PSH and CWR, which change when segments are joined.
const JOINED_FLAGS: u8 = 0x88;

/// An address as it is in a packet. IPv4 takes the first word.
pub type Address = [u32; 4];

/// What packets have in common that a host treats alike.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Flow {
    pub source: Address,
    pub destination: Address,
    pub ports: [u8; 4],
    pub protocol: u8,
    /// The traffic class without congestion marks.
    pub class: u8,
    /// Time to live, or hop limit.
    pub hops: u8,
    /// 4 or 6.
    pub version: u8,
}

/// The headers' other fields that a host may change, but a router does not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Details {
    /// Identification and flags of IPv4; the flow label of IPv6.
    ip: [u8; 4],
    /// TCP's numbers of sequence and acknowledgement, header length, flags and window.
    tcp: [u8; 12],
    pub(crate) ecn: u64,
}

/// How long the kernel says that a packet is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// From the IP header on.
    pub bytes: u32,
    /// The payload of each segment if it is yet to be cut (GSO), else 0.
    pub segment: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Packet {
    pub flow: Flow,
    pub details: Details,
    /// The longest of the packets that it is on the wire, how many they are, and all their bytes.
    pub longest: u32,
    pub segments: u32,
    pub wire_bytes: u32,
    /// Whether it is TCP or UDP in the midst of a flow, with nothing that the host has to see.
    pub is_plain: bool,
}

impl Packet {
    /// Reads the packet that begins with `head`. Bytes of it past the packet's end may be anything. Returns whether it is IP.
    pub fn read(&mut self, ether_type: u16, head: &[u8; HEAD_BYTES], size: Size) -> bool {
        let word = |place| u32::from_ne_bytes(at(head, place));
        let number = |place| u16::from_be_bytes(at(head, place));
        let Self { flow, details, .. } = self;
        match (ether_type, head[0] >> 4) {
            (ETHER_IPV4, 4) if size.bytes >= 20 => {
                (flow.source, flow.destination) = ([word(12), 0, 0, 0], [word(16), 0, 0, 0]);
                (flow.protocol, flow.class, flow.hops, flow.version) = (head[9], head[1] & !ECN, head[8], 4);
                (details.ip, details.ecn) = (at(head, 4), (head[1] & ECN).into());
                let is_simple = head[0] == 0x45 && number(6) & FRAGMENT == 0;
                self.read_transport(at(head, IPV4_BYTES), 20, number(2).into(), size, is_simple);
            }
            (ETHER_IPV6, 6) if size.bytes >= 40 => {
                let class = head[0] << 4 | head[1] >> 4;
                flow.source = [word(8), word(12), word(16), word(20)];
                flow.destination = [word(24), word(28), word(32), word(36)];
                (flow.protocol, flow.class, flow.hops, flow.version) = (head[6], class & !ECN, head[7], 6);
                (details.ip, details.ecn) = (at(head, 0), (class & ECN).into());
                self.read_transport(at(head, IPV6_BYTES), 40, 40 + u32::from(number(4)), size, true);
            }
            _ => return false,
        }
        true
    }

    /// `stated` is the packet's length by its own header.
    fn read_transport(&mut self, mut head: [u8; 16], ip: u32, stated: u32, size: Size, is_simple: bool) {
        self.flow.ports = at(&head, 0);
        let (headers, is_plain) = match self.flow.protocol {
            TCP => {
                let bytes = u32::from(head[12] >> 4) * 4;
                head[13] &= !JOINED_FLAGS;
                self.details.tcp = at(&head, 4);
                (ip + bytes, bytes >= TCP_BYTES && head[13] & OPENS_OR_CLOSES == 0)
            }
            protocol => {
                self.details.tcp = [0; 12];
                // Without a checksum of its own only the tunnel's protects it, which the shortcut does not check.
                (ip + UDP_BYTES, protocol == UDP && at(&head, 6) != [0; 2])
            }
        };
        // Ethernet pads short frames.
        let is_whole = stated == size.bytes || (stated < size.bytes && size.bytes <= 46);
        self.is_plain = is_simple && is_plain && is_whole && headers <= stated && self.flow.hops > 1;
        (self.longest, self.segments, self.wire_bytes) = (size.bytes, 1, size.bytes);
        if size.segment != 0 && size.bytes > headers + size.segment {
            self.longest = headers + size.segment;
            self.segments = (size.bytes - headers - 1) / size.segment + 1;
            self.wire_bytes = size.bytes + (self.segments - 1) * headers;
        }
    }
}

/// The bytes of an IP header that [`one_hop_on`] needs.
pub const HOP_BYTES: usize = 12;

/// The beginning of a plain packet as a router passes it on.
pub fn one_hop_on(mut head: [u8; HOP_BYTES]) -> [u8; HOP_BYTES] {
    if head[0] >> 4 == 4 {
        head[8] = head[8].wrapping_sub(1);
        // RFC 1624. A wrong checksum stays wrong.
        let sum = u32::from(u16::from_be_bytes(at(&head, 10))) + 0x100;
        let [.., high, low] = (sum + u32::from(sum >= 0xffff)).to_be_bytes();
        put(&mut head, 10, [high, low]);
    } else {
        head[7] = head[7].wrapping_sub(1);
    }
    head
}

/// What that adds to the sum of all words of an IPv6 packet, which a network card may have worked out. IPv4's checksum makes up for it.
pub const IPV6_HOP_IN_SUM: u32 = !(u16::from_ne_bytes([0, 1]) as u32);
