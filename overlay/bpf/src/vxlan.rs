//! The headers that VXLAN over IPv4 puts before an IP packet (RFC 7348).
//!
//! ```text
//! 0 Ethernet | 14 IPv4 | 34 UDP | 42 VXLAN | 50 Ethernet | 64 the packet
//! ```

use crate::packet::{ECN, ETHER_IPV4, FRAGMENT, UDP};
use crate::{at, fold, put, settle};

pub const ENVELOPE_BYTES: usize = 64;
/// What it has more than the Ethernet header of a plain frame.
pub const OVERHEAD_BYTES: u16 = 50;
/// The longest packet that fits into an outer one.
pub const LONGEST: u32 = 0xffff - 50;

const IP: usize = 14;
const UDP_AT: usize = 34;
const VXLAN_AT: usize = 42;
const INNER: usize = 50;

const NOT_CAPABLE: u8 = 0;
const CAPABLE: u8 = 2;
const CONGESTED: u8 = 3;

pub type Envelope = [u8; ENVELOPE_BYTES];

/// This host's end of the tunnel, each field as it is in a packet. All zero where there is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct End {
    /// Flags and VNI.
    header: [u8; 8],
    address: [u8; 4],
    port: [u8; 2],
    unused: u16,
}

impl End {
    pub fn new(address: [u8; 4], port: u16, vni: u32) -> Self {
        let [_, high, middle, low] = vni.to_be_bytes();
        Self { header: [8, 0, 0, 0, high, middle, low, 0], address, port: port.to_be_bytes(), unused: 0 }
    }

    /// Whether these are the headers of an IPv4 packet in this tunnel, with `bytes` behind them.
    pub fn wraps(&self, envelope: &Envelope, bytes: u32) -> bool {
        let number = |place| u16::from_be_bytes(at(envelope, place));
        envelope[IP + 9] == UDP
            && at(envelope, UDP_AT + 2) == self.port
            && at(envelope, VXLAN_AT) == self.header
            && self.header[0] != 0
            && (number(12), number(INNER + 12)) == (ETHER_IPV4, ETHER_IPV4)
            && envelope[IP] == 0x45
            && number(IP + 6) & FRAGMENT == 0
            && u32::from(number(IP + 2)) == bytes + 50
            && u32::from(number(UDP_AT + 4)) == bytes + 30
    }

    /// Whether this is for the host's VXLAN device.
    pub fn receives(&self, envelope: &Envelope, bytes: u32) -> bool {
        self.wraps(envelope, bytes) && at(envelope, IP + 16) == self.address
    }
}

/// The UDP source ports of the host's VXLAN device. Each flow gets one by its hash, so that cards and routers can spread
/// the flows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct SourcePorts {
    pub first: u16,
    pub last: u16,
}

impl SourcePorts {
    fn of(self, hash: u32) -> u16 {
        let scaled = u64::from(hash ^ hash << 16) * u64::from(self.last.wrapping_sub(self.first));
        self.first.wrapping_add(u16::from_le_bytes(at(&scaled.to_le_bytes(), 4)))
    }

    /// Whether the host has chosen the port as [`Self::choose`] does. Kernels differ in whether they use the last one.
    pub fn is_chosen(self, envelope: &Envelope, hash: u32) -> bool {
        u16::from_be_bytes(at(envelope, UDP_AT)).wrapping_sub(self.of(hash)) <= 1
    }

    pub fn choose(self, envelope: &mut Envelope, hash: u32) {
        put(envelope, UDP_AT, self.of(hash).to_be_bytes());
    }
}

/// The address of the host that has sent it.
pub fn sender(envelope: &Envelope) -> [u8; 4] {
    at(envelope, IP + 12)
}

/// The hardware addresses of the receiving and of the sending VXLAN device.
pub fn inner_addresses(envelope: &Envelope) -> [u8; 12] {
    at(envelope, INNER)
}

/// The outer congestion bits for these inner ones (RFC 6040 section 4.1, as Linux has it).
fn outer_ecn(inner: u8) -> u8 {
    if inner == CONGESTED { CAPABLE } else { inner }
}

/// Whether a router on the way has changed the congestion bits. The host's device has to pass that on to the inner packet.
pub fn is_marked(envelope: &Envelope, inner_class: u8) -> bool {
    let outer = envelope[IP + 1] & ECN;
    outer != NOT_CAPABLE && outer != outer_ecn(inner_class & ECN)
}

/// Makes the headers of an earlier packet fit one of this length, at most [`LONGEST`], and this traffic class.
pub fn fill_in(envelope: &mut Envelope, bytes: u32, inner_class: u8, id: u16) {
    let length = |more: u32| at::<2>(&(bytes + more).to_be_bytes(), 2);
    envelope[IP + 1] = envelope[IP + 1] & !ECN | outer_ecn(inner_class & ECN);
    put(envelope, IP + 2, length(50));
    put(envelope, IP + 4, id.to_be_bytes());
    put(envelope, UDP_AT + 4, length(30));
    // No UDP checksum: only packets with one of their own come here.
    put(envelope, UDP_AT + 6, [0; 2]);
    put(envelope, IP + 10, [0; 2]);
    settle(envelope);
    let word = |place| u64::from(u32::from_ne_bytes(at(envelope, IP + place)));
    let sum = fold(word(0) + word(4) + word(8) + word(12) + word(16));
    put(envelope, IP + 10, (!sum).to_ne_bytes());
}
