//! Checks and updates the outer headers of VXLAN over IPv4 (RFC 7348) for the eBPF fast path. The fast path
//! never builds these headers: it copies them from a packet that the kernel has encapsulated. Their byte
//! offsets are:
//!
//! ```text
//! 0 Ethernet | 14 IPv4 | 34 UDP | 42 VXLAN | 50 Ethernet | 64 the packet
//! ```

use crate::packet::{ECN, ETHER_IPV4, FRAGMENT, UDP};
use crate::{at, fold, put, settle};

pub const ENVELOPE_BYTES: usize = 64;
/// The number of bytes that encapsulation adds to an Ethernet frame.
pub const OVERHEAD_BYTES: u16 = 50;
/// The length of the largest IP packet that fits into an outer packet.
pub const LONGEST: u32 = 0xffff - 50;

const IP: usize = 14;
const UDP_AT: usize = 34;
const VXLAN_AT: usize = 42;
const INNER: usize = 50;

const NOT_CAPABLE: u8 = 0;
const CAPABLE: u8 = 2;
const CONGESTED: u8 = 3;

/// All bytes before the inner IP packet, including the inner Ethernet header.
pub type Envelope = [u8; ENVELOPE_BYTES];

/// This host's VXLAN tunnel endpoint, with all fields in network byte order. It is all zeros if there is no
/// tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct End {
    /// The VXLAN header: flags and VNI.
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

    /// Returns whether `outer` encapsulates an IPv4 packet of `inner_len` bytes with this tunnel's port and
    /// VNI.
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

    /// Returns whether the packet belongs to this tunnel and is addressed to this host.
    pub fn receives(&self, envelope: &Envelope, bytes: u32) -> bool {
        self.wraps(envelope, bytes) && at(envelope, IP + 16) == self.address
    }
}

/// The UDP source port range of the host's VXLAN device. The flow hash selects the port, so that NICs and
/// routers can balance the flows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct SourcePorts {
    pub first: u16,
    pub last: u16,
}

impl SourcePorts {
    /// Maps a flow hash to a port, like the kernel's `udp_flow_src_port`.
    fn of(self, hash: u32) -> u16 {
        let scaled = u64::from(hash ^ hash << 16) * u64::from(self.last.wrapping_sub(self.first));
        self.first.wrapping_add(u16::from_le_bytes(at(&scaled.to_le_bytes(), 4)))
    }

    /// Returns whether the kernel chose the same source port as [`Self::set_port`] would. The port may be
    /// higher by 1, because kernels differ in whether the range includes `last`.
    pub fn is_chosen(self, envelope: &Envelope, hash: u32) -> bool {
        u16::from_be_bytes(at(envelope, UDP_AT)).wrapping_sub(self.of(hash)) <= 1
    }

    /// Writes the source port for this flow hash into the outer UDP header.
    pub fn choose(self, envelope: &mut Envelope, hash: u32) {
        put(envelope, UDP_AT, self.of(hash).to_be_bytes());
    }
}

/// Returns the outer source address, which is the underlay address of the sending host.
pub fn sender(envelope: &Envelope) -> [u8; 4] {
    at(envelope, IP + 12)
}

/// Returns the inner MAC addresses, which belong to the receiving and the sending VXLAN device.
pub fn inner_addresses(envelope: &Envelope) -> [u8; 12] {
    at(envelope, INNER)
}

/// Returns the outer ECN bits for the given inner ones (RFC 6040 section 4.1, as Linux implements it).
fn outer_ecn(inner: u8) -> u8 {
    if inner == CONGESTED { CAPABLE } else { inner }
}

/// Returns whether a router has changed the outer ECN bits. Such a packet must pass the kernel's VXLAN
/// device, which propagates the mark to the inner packet.
pub fn is_marked(envelope: &Envelope, inner_class: u8) -> bool {
    let outer = envelope[IP + 1] & ECN;
    outer != NOT_CAPABLE && outer != outer_ecn(inner_class & ECN)
}

/// Updates the lengths, ECN bits, IP ID and checksums in the cached headers of an earlier packet, so that
/// they fit a new inner packet. `inner_len` must not exceed [`MAX_INNER_BYTES`].
pub fn fill_in(envelope: &mut Envelope, bytes: u32, inner_class: u8, id: u16) {
    let length = |more: u32| at::<2>(&(bytes + more).to_be_bytes(), 2);
    envelope[IP + 1] = envelope[IP + 1] & !ECN | outer_ecn(inner_class & ECN);
    put(envelope, IP + 2, length(50));
    put(envelope, IP + 4, id.to_be_bytes());
    put(envelope, UDP_AT + 4, length(30));
    // Omit the outer UDP checksum. Only packets with an inner checksum take the fast path.
    put(envelope, UDP_AT + 6, [0; 2]);
    put(envelope, IP + 10, [0; 2]);
    settle(envelope);
    let word = |place| u64::from(u32::from_ne_bytes(at(envelope, IP + place)));
    let sum = fold(word(0) + word(4) + word(8) + word(12) + word(16));
    put(envelope, IP + 10, (!sum).to_ne_bytes());
}
