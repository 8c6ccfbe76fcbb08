//! Who is behind a port.
//!
//! A packet also leaves by ports that it is not for: the bridge floods it, or a rule copies it to somebody who watches. So only a port
//! that its destination has sent from can answer for a flow.

use crate::packet::{Address, ETHER_IPV4, ETHER_IPV6, Flow};
use crate::{at, settle};

const ETHER_ARP: u16 = 0x0806;
/// A frame's bytes up to the end of every sender's address.
pub const FRAME_BYTES: usize = 38;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Resident {
    pub address: Address,
    pub port: u32,
    mac: [u8; 6],
    unused: u16,
}

impl Resident {
    pub fn new(address: Address, mac: [u8; 6], port: u32) -> Self {
        Self { address, port, mac, unused: 0 }
    }

    /// Becomes the one who has sent this frame. Returns the version of its address, if it names one.
    pub fn of_sender(&mut self, ether_type: u16, frame: &[u8; FRAME_BYTES], port: u32) -> Option<u8> {
        let word = |place| u32::from_ne_bytes(at(frame, place));
        (self.mac, self.port) = (at(frame, 6), port);
        match ether_type {
            ETHER_IPV4 => self.set([word(26), 0, 0, 0]),
            // All that some receivers ever send.
            ETHER_ARP => self.set([word(28), 0, 0, 0]),
            ETHER_IPV6 => self.set([word(22), word(26), word(30), word(34)]),
            _ => return None,
        }
        Some(if ether_type == ETHER_IPV6 { 6 } else { 4 })
    }

    /// Becomes the one whom this frame is for.
    pub fn of_receiver(&mut self, flow: &Flow, frame: &[u8; FRAME_BYTES], port: u32) {
        (self.mac, self.port) = (at(frame, 0), port);
        self.set(flow.destination);
    }

    fn set(&mut self, address: Address) {
        self.address = address;
        settle(self);
    }
}
