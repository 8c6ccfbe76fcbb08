//! Reads the flow of an IP packet.

use core::net::IpAddr;

use crate::{at, settle};

pub const ETHERNET_BYTES: usize = 14;
pub const IPV4_BYTES: usize = 20;
pub const IPV6_BYTES: usize = 40;
const UDP_BYTES: u32 = 8;
/// What is read of a packet: enough for IPv6 and TCP.
pub const HEAD_BYTES: usize = IPV6_BYTES + 16;

pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
const IPV6_FRAGMENT: u8 = 44;
pub const ETHER_IPV4: u16 = 0x0800;
pub const ETHER_IPV6: u16 = 0x86dd;

/// The two bits of congestion control (RFC 3168).
pub(crate) const ECN: u8 = 3;
/// "More fragments" and the fragment's offset.
pub(crate) const FRAGMENT: u16 = 0x3fff;
/// PSH and CWR, which change when segments are joined, in their word of the header.
const JOINED_FLAGS: u32 = 0x88 << 16;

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

impl Flow {
    /// Becomes the addresses and ports of the TCP packets that answer those of another flow.
    pub fn reply_to(&mut self, flow: &Self) {
        self.source = flow.destination;
        self.destination = flow.source;
        self.ports = u32::from_ne_bytes(flow.ports).rotate_left(16).to_ne_bytes();
        (self.protocol, self.class, self.hops, self.version) = (TCP, 0, 0, flow.version);
        settle(self);
    }
}

/// The headers' other fields that a host may change, but neither routing nor NAT does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Details {
    /// Identification and flags of IPv4; the flow label of IPv6.
    ip: [u8; 4],
    ecn: u32,
    /// TCP's numbers of sequence and acknowledgement, header length, flags and window; or UDP's length.
    transport: [u32; 4],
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
    /// Left as it was until [`Self::read_details`], which only packets on the ordinary way need.
    pub details: Details,
    /// The longest of the packets that it is on the wire, how many they are, and all their bytes.
    pub longest: u32,
    pub segments: u32,
    pub wire_bytes: u32,
    /// Whether it is whole TCP or UDP with a checksum, and with nothing in its IP header that the host has to see.
    pub is_plain: bool,
    pub is_fragment: bool,
    /// Whether anything follows the headers, if it is plain.
    pub has_data: bool,
    pub signal: Signal,
}

/// What a packet of TCP says about its connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Signal {
    #[default]
    None,
    Opens,
    /// The host has to see that, but does with it what it will do with the data that follow.
    Accepts,
    Closes,
    /// Not the refusal of a new connection, which has no sequence number.
    Resets,
}

impl Signal {
    fn of(tcp: &[u8]) -> Self {
        const FIN: u8 = 0x01;
        const SYN: u8 = 0x02;
        const RST: u8 = 0x04;
        const ACK: u8 = 0x10;
        match tcp[13] & (FIN | SYN | RST) {
            0 => Self::None,
            SYN if tcp[13] & ACK == 0 => Self::Opens,
            SYN => Self::Accepts,
            RST if at(tcp, 4) != [0; 4] => Self::Resets,
            _ => Self::Closes,
        }
    }
}

/// An address as it is in a packet.
pub fn address(ip: IpAddr) -> Address {
    match ip {
        IpAddr::V4(ip) => [u32::from_ne_bytes(ip.octets()), 0, 0, 0],
        IpAddr::V6(ip) => [0, 4, 8, 12].map(|place| u32::from_ne_bytes(at(&ip.octets(), place))),
    }
}

impl Packet {
    /// Reads the packet that begins with `head`. Bytes of it past the packet's end may be anything. Returns whether it is IP.
    pub fn read(&mut self, ether_type: u16, head: &[u8; HEAD_BYTES], size: Size) -> bool {
        let word = |place| u32::from_ne_bytes(at(head, place));
        let number = |place| u16::from_be_bytes(at(head, place));
        (self.longest, self.segments, self.wire_bytes, self.is_plain) = (size.bytes, 1, size.bytes, false);
        self.signal = Signal::None;
        settle(self);
        let flow = &mut self.flow;
        match (ether_type, head[0] >> 4) {
            (ETHER_IPV4, 4) if size.bytes >= 20 => {
                flow.source = [word(12), 0, 0, 0];
                flow.destination = [word(16), 0, 0, 0];
                flow.ports = at(head, IPV4_BYTES);
                (flow.protocol, flow.class, flow.hops, flow.version) = (head[9], head[1] & !ECN, head[8], 4);
                self.is_fragment = number(6) & FRAGMENT != 0;
                if head[0] == 0x45 && !self.is_fragment {
                    self.read_transport(&head[IPV4_BYTES..], 20, number(2).into(), size);
                }
            }
            (ETHER_IPV6, 6) if size.bytes >= 40 => {
                flow.source = [word(8), word(12), word(16), word(20)];
                flow.destination = [word(24), word(28), word(32), word(36)];
                flow.ports = at(head, IPV6_BYTES);
                (flow.protocol, flow.class, flow.hops, flow.version) =
                    (head[6], ipv6_class(head) & !ECN, head[7], 6);
                self.is_fragment = head[6] == IPV6_FRAGMENT;
                self.read_transport(&head[IPV6_BYTES..], 40, 40 + u32::from(number(4)), size);
            }
            _ => return false,
        }
        settle(self);
        true
    }

    /// `ip` is the length of the IP header, and `stated` the packet's by that header.
    fn read_transport(&mut self, head: &[u8], ip: u32, stated: u32, size: Size) {
        settle(self);
        // Ethernet pads short frames.
        if self.flow.hops <= 1 || stated > size.bytes || (stated < size.bytes && size.bytes > 46) {
            return;
        }
        if self.flow.protocol == TCP {
            self.signal = Signal::of(head);
        }
        let headers = match self.flow.protocol {
            TCP if head[12] >= 5 << 4 => ip + u32::from(head[12] >> 4) * 4,
            // Without a checksum of its own only the tunnel's protects it, which the shortcut does not check.
            UDP if at(head, 6) != [0; 2] => ip + UDP_BYTES,
            _ => return,
        };
        (self.is_plain, self.has_data) = (headers <= stated, headers < stated);
        if size.segment != 0 && size.bytes > headers + size.segment {
            self.longest = headers + size.segment;
            self.segments = (size.bytes - headers - 1) / size.segment + 1;
            self.wire_bytes = size.bytes + (self.segments - 1) * headers;
        }
    }

    /// Reads the rest of the same packet.
    pub fn read_details(&mut self, head: &[u8; HEAD_BYTES]) {
        if self.flow.version == 4 {
            self.set_details(at(head, 4), head[1], &head[IPV4_BYTES..]);
        } else {
            self.set_details(at(head, 0), ipv6_class(head), &head[IPV6_BYTES..]);
        }
    }

    fn set_details(&mut self, ip: [u8; 4], class: u8, transport: &[u8]) {
        let word = |place| u32::from_be_bytes(at(transport, place));
        self.details = Details { ip, ecn: (class & ECN).into(), transport: [word(4) >> 16, 0, 0, 0] };
        if self.flow.protocol == TCP {
            self.details.transport = [word(4), word(8), word(12) & !JOINED_FLAGS, 0];
        }
        settle(self);
    }
}

fn ipv6_class(head: &[u8; HEAD_BYTES]) -> u8 {
    head[0] << 4 | head[1] >> 4
}
