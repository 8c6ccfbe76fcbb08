//! Local endpoints: which container addresses are behind which bridge port.
//!
//! The eBPF fast path learns a flow's egress port by watching where a sampled packet leaves. But a packet can
//! also leave through other ports, when the bridge floods it or a rule mirrors it. So the fast path learns a
//! port only if the packet's destination has itself sent from that port.

use crate::packet::{Address, ETHER_IPV4, ETHER_IPV6, Flow};
use crate::{compiler_barrier, read_at};

const ETHER_ARP: u16 = 0x0806;
/// The number of bytes of a frame that include the source address in IPv4, ARP and IPv6.
pub const FRAME_BYTES: usize = 38;

/// A local container's IP address, MAC address and bridge port. It is the key of the map of known endpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Endpoint {
    pub address: Address,
    /// The interface index of the bridge port.
    pub port: u32,
    mac: [u8; 6],
    padding: u16,
}

impl Endpoint {
    pub fn new(address: Address, mac: [u8; 6], port: u32) -> Self {
        Self { address, port, mac, padding: 0 }
    }

    /// Sets `self` to the sender of `frame`. Returns the IP version of its address, or `None` if the frame is
    /// neither IP nor ARP.
    pub fn set_to_sender(&mut self, ether_type: u16, frame: &[u8; FRAME_BYTES], port: u32) -> Option<u8> {
        let word = |offset| u32::from_ne_bytes(read_at(frame, offset));
        // The source MAC address is at offset 6. The offsets below are those of the sender's IP address.
        self.mac = read_at(frame, 6);
        self.port = port;
        match ether_type {
            ETHER_IPV4 => self.set_address([word(26), 0, 0, 0]),
            // A container that only receives traffic may never send anything but ARP.
            ETHER_ARP => self.set_address([word(28), 0, 0, 0]),
            ETHER_IPV6 => self.set_address([word(22), word(26), word(30), word(34)]),
            _ => return None,
        }
        Some(if ether_type == ETHER_IPV6 { 6 } else { 4 })
    }

    /// Sets `self` to the receiver of `frame`.
    pub fn set_to_receiver(&mut self, flow: &Flow, frame: &[u8; FRAME_BYTES], port: u32) {
        self.mac = read_at(frame, 0);
        self.port = port;
        self.set_address(flow.destination);
    }

    fn set_address(&mut self, address: Address) {
        self.address = address;
        compiler_barrier(self);
    }
}
