//! Changes a packet's headers as the host has changed an earlier one's: routing takes a hop, and NAT replaces addresses
//! and ports. Checksums are corrected and not made anew (RFC 1624), so a wrong one stays wrong.

use crate::packet::{Flow, HEAD_BYTES, IPV4_BYTES, IPV6_BYTES};
use crate::{at, fold, put, settle};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Rewrite {
    pub to: Flow,
    /// What the change adds to the sum of the addresses, of the ports, and of the IP header without its checksum.
    pub in_addresses: u16,
    pub in_ports: u16,
    pub in_header: u16,
}

/// What replacing a word adds to a sum.
fn difference(from: u32, to: u32) -> u64 {
    u64::from(!from) + u64::from(to)
}

impl Rewrite {
    /// Becomes the change from one flow to the other.
    pub fn learn(&mut self, from: &Flow, to: &Flow) {
        (self.to, self.in_addresses, self.in_ports) = (*to, 0, 0);
        settle(self);
        if from.source != to.source || from.destination != to.destination {
            let mut sum = 0;
            for word in 0..4 {
                settle(self);
                sum += difference(from.source[word], self.to.source[word]);
                sum += difference(from.destination[word], self.to.destination[word]);
            }
            self.in_addresses = fold(sum);
        }
        if from.ports != to.ports {
            self.in_ports = fold(difference(u32::from_ne_bytes(from.ports), u32::from_ne_bytes(to.ports)));
        }
        let word = |hops| u16::from_ne_bytes(if to.version == 4 { [hops, 0] } else { [0, hops] }).into();
        self.in_header = fold(u64::from(self.in_addresses) + difference(word(from.hops), word(to.hops)));
    }

    /// Changes a plain packet up to its ports. The kernel has to correct the checksum of TCP or UDP, because that may
    /// be yet to be completed.
    pub fn apply(&self, head: &mut [u8; HEAD_BYTES]) {
        let Flow { source, destination, ports, hops, version, .. } = &self.to;
        if *version == 4 {
            head[8] = *hops;
            let sum = u64::from(!u16::from_ne_bytes(at(head, 10))) + u64::from(self.in_header);
            put(head, 10, (!fold(sum)).to_ne_bytes());
            put(head, 12, source[0].to_ne_bytes());
            put(head, 16, destination[0].to_ne_bytes());
            put(head, IPV4_BYTES, *ports);
            settle(head);
            return;
        }
        head[7] = *hops;
        for word in 0..4 {
            put(head, 8 + 4 * word, source[word].to_ne_bytes());
            put(head, 24 + 4 * word, destination[word].to_ne_bytes());
        }
        put(head, IPV6_BYTES, *ports);
        settle(head);
    }
}
