//! Checks and updates the outer headers of VXLAN over IPv4 (RFC 7348) for the eBPF fast path. The fast path
//! never builds these headers: it copies them from a packet that the kernel has encapsulated. Their byte
//! offsets are:
//!
//! ```text
//! 0 Ethernet | 14 IPv4 | 34 UDP | 42 VXLAN | 50 Ethernet | 64 the packet
//! ```

use crate::packet::{ECN, ETHER_IPV4, FRAGMENT, UDP};
use crate::{compiler_barrier, fold_checksum, read_at, write_at};

pub const OUTER_HEADER_BYTES: usize = 64;
/// The number of bytes that encapsulation adds to an Ethernet frame.
pub const OVERHEAD_BYTES: u16 = 50;
/// The length of the largest IP packet that fits into an outer packet.
pub const MAX_INNER_BYTES: u32 = 0xffff - 50;

const IP_OFFSET: usize = 14;
const UDP_OFFSET: usize = 34;
const VXLAN_OFFSET: usize = 42;
const INNER_OFFSET: usize = 50;

const ECN_NOT_ECT: u8 = 0;
const ECN_ECT_0: u8 = 2;
const ECN_CE: u8 = 3;

/// All bytes before the inner IP packet, including the inner Ethernet header.
pub type OuterHeaders = [u8; OUTER_HEADER_BYTES];

/// This host's VXLAN tunnel endpoint, with all fields in network byte order. It is all zeros if there is no
/// tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Vtep {
    /// The VXLAN header: flags and VNI.
    header: [u8; 8],
    address: [u8; 4],
    port: [u8; 2],
    padding: u16,
}

impl Vtep {
    pub fn new(address: [u8; 4], port: u16, vni: u32) -> Self {
        let [_, high, middle, low] = vni.to_be_bytes();
        Self { header: [8, 0, 0, 0, high, middle, low, 0], address, port: port.to_be_bytes(), padding: 0 }
    }

    /// Returns whether `outer` encapsulates an IPv4 packet of `inner_len` bytes with this tunnel's port and
    /// VNI.
    pub fn matches(&self, outer: &OuterHeaders, inner_len: u32) -> bool {
        // The outer IP length exceeds `inner_len` by 50 bytes (IPv4, UDP, VXLAN and Ethernet headers), and
        // the UDP length by 30.
        let be_u16 = |offset| u16::from_be_bytes(read_at(outer, offset));
        outer[IP_OFFSET + 9] == UDP
            && read_at(outer, UDP_OFFSET + 2) == self.port
            && read_at(outer, VXLAN_OFFSET) == self.header
            && self.header[0] != 0
            && (be_u16(12), be_u16(INNER_OFFSET + 12)) == (ETHER_IPV4, ETHER_IPV4)
            && outer[IP_OFFSET] == 0x45
            && be_u16(IP_OFFSET + 6) & FRAGMENT == 0
            && u32::from(be_u16(IP_OFFSET + 2)) == inner_len + 50
            && u32::from(be_u16(UDP_OFFSET + 4)) == inner_len + 30
    }

    /// Returns whether the packet belongs to this tunnel and is addressed to this host.
    pub fn matches_inbound(&self, outer: &OuterHeaders, inner_len: u32) -> bool {
        self.matches(outer, inner_len) && read_at(outer, IP_OFFSET + 16) == self.address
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
    fn port_for(self, hash: u32) -> u16 {
        let scaled = u64::from(hash ^ hash << 16) * u64::from(self.last.wrapping_sub(self.first));
        self.first.wrapping_add(u16::from_le_bytes(read_at(&scaled.to_le_bytes(), 4)))
    }

    /// Returns whether the kernel chose the same source port as [`Self::set_port`] would. The port may be
    /// higher by 1, because kernels differ in whether the range includes `last`.
    pub fn matches(self, outer: &OuterHeaders, hash: u32) -> bool {
        u16::from_be_bytes(read_at(outer, UDP_OFFSET)).wrapping_sub(self.port_for(hash)) <= 1
    }

    /// Writes the source port for this flow hash into the outer UDP header.
    pub fn set_port(self, outer: &mut OuterHeaders, hash: u32) {
        write_at(outer, UDP_OFFSET, self.port_for(hash).to_be_bytes());
    }
}

/// Returns the outer source address, which is the underlay address of the sending host.
pub fn outer_source(outer: &OuterHeaders) -> [u8; 4] {
    read_at(outer, IP_OFFSET + 12)
}

/// Returns the inner MAC addresses, which belong to the receiving and the sending VXLAN device.
pub fn inner_macs(outer: &OuterHeaders) -> [u8; 12] {
    read_at(outer, INNER_OFFSET)
}

/// Returns the outer ECN bits for the given inner ones (RFC 6040 section 4.1, as Linux implements it).
fn outer_ecn(inner: u8) -> u8 {
    if inner == ECN_CE { ECN_ECT_0 } else { inner }
}

/// Returns whether a router has changed the outer ECN bits. Such a packet must pass the kernel's VXLAN
/// device, which propagates the mark to the inner packet.
pub fn is_ecn_marked(outer: &OuterHeaders, inner_class: u8) -> bool {
    let outer_bits = outer[IP_OFFSET + 1] & ECN;
    outer_bits != ECN_NOT_ECT && outer_bits != outer_ecn(inner_class & ECN)
}

/// Updates the lengths, ECN bits, IP ID and checksums in the cached headers of an earlier packet, so that
/// they fit a new inner packet. `inner_len` must not exceed [`MAX_INNER_BYTES`].
pub fn update_headers(outer: &mut OuterHeaders, inner_len: u32, inner_class: u8, id: u16) {
    let length = |header_len: u32| read_at::<2>(&(inner_len + header_len).to_be_bytes(), 2);
    outer[IP_OFFSET + 1] = outer[IP_OFFSET + 1] & !ECN | outer_ecn(inner_class & ECN);
    write_at(outer, IP_OFFSET + 2, length(50));
    write_at(outer, IP_OFFSET + 4, id.to_be_bytes());
    write_at(outer, UDP_OFFSET + 4, length(30));
    // Omit the outer UDP checksum. Only packets with an inner checksum take the fast path.
    write_at(outer, UDP_OFFSET + 6, [0; 2]);
    write_at(outer, IP_OFFSET + 10, [0; 2]);
    compiler_barrier(outer);
    let word = |offset| u64::from(u32::from_ne_bytes(read_at(outer, IP_OFFSET + offset)));
    let sum = fold_checksum(word(0) + word(4) + word(8) + word(12) + word(16));
    write_at(outer, IP_OFFSET + 10, (!sum).to_ne_bytes());
}
