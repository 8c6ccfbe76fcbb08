//! Header rewriting for the eBPF fast path. It applies the changes that the kernel made to a sampled packet
//! to the later packets of the flow: routing decrements the TTL, and NAT replaces addresses and ports.
//!
//! Checksums are updated incrementally (RFC 1624), so a corrupt packet keeps an invalid checksum.

use crate::packet::{Flow, HEAD_BYTES, IPV4_BYTES, IPV6_BYTES};
use crate::{at, fold, put, settle};

/// The new header values of a flow, with precomputed checksum deltas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Rewrite {
    /// The flow after routing and NAT.
    pub to: Flow,
    /// The change in the one's complement sum of the two addresses.
    pub in_addresses: u16,
    /// The change in the sum of the two ports.
    pub in_ports: u16,
    /// The change in the sum of the IP header (addresses and TTL), without its checksum field.
    pub in_header: u16,
}

/// Returns the amount by which a one's complement sum changes when the word `from` is replaced with `to`.
fn difference(from: u32, to: u32) -> u64 {
    u64::from(!from) + u64::from(to)
}

impl Rewrite {
    /// Sets `self` to the rewrite that turns the flow `from` into the flow `to`.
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
        // The TTL is the first byte of its 16-bit word in IPv4, and the second in IPv6.
        let word = |hops| u16::from_ne_bytes(if to.version == 4 { [hops, 0] } else { [0, hops] }).into();
        self.in_header = fold(u64::from(self.in_addresses) + difference(word(from.hops), word(to.hops)));
    }

    /// Rewrites the IP header and the ports of an eligible packet. The caller must update the TCP or UDP
    /// checksum with a kernel helper, because checksum offload may have left it incomplete.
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
