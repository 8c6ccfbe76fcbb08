//! Header rewriting for the eBPF fast path. It applies the changes that the kernel made to a sampled packet
//! to the later packets of the flow: routing decrements the TTL, and NAT replaces addresses and ports.
//!
//! Checksums are updated incrementally (RFC 1624), so a corrupt packet keeps an invalid checksum.

use crate::packet::{Flow, HEAD_BYTES, IPV4_BYTES, IPV6_BYTES};
use crate::{compiler_barrier, fold_checksum, read_at, write_at};

/// The new header values of a flow, with precomputed checksum deltas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Rewrite {
    /// The flow after routing and NAT.
    pub to: Flow,
    /// The change in the one's complement sum of the two addresses.
    pub address_delta: u16,
    /// The change in the sum of the two ports.
    pub port_delta: u16,
    /// The change in the sum of the IP header (addresses and TTL), without its checksum field.
    pub ip_header_delta: u16,
}

/// Returns the amount by which a one's complement sum changes when the word `from` is replaced with `to`.
fn checksum_delta(from: u32, to: u32) -> u64 {
    u64::from(!from) + u64::from(to)
}

impl Rewrite {
    /// Sets `self` to the rewrite that turns the flow `from` into the flow `to`.
    pub fn learn(&mut self, from: &Flow, to: &Flow) {
        self.to = *to;
        self.address_delta = 0;
        self.port_delta = 0;
        compiler_barrier(self);
        if from.source != to.source || from.destination != to.destination {
            let mut sum = 0;
            for word in 0..4 {
                compiler_barrier(self);
                sum += checksum_delta(from.source[word], self.to.source[word]);
                sum += checksum_delta(from.destination[word], self.to.destination[word]);
            }
            self.address_delta = fold_checksum(sum);
        }
        if from.ports != to.ports {
            self.port_delta =
                fold_checksum(checksum_delta(u32::from_ne_bytes(from.ports), u32::from_ne_bytes(to.ports)));
        }
        // The TTL is the first byte of its 16-bit word in IPv4, and the second in IPv6.
        let word = |ttl| u16::from_ne_bytes(if to.version == 4 { [ttl, 0] } else { [0, ttl] }).into();
        self.ip_header_delta =
            fold_checksum(u64::from(self.address_delta) + checksum_delta(word(from.ttl), word(to.ttl)));
    }

    /// Rewrites the IP header and the ports of an eligible packet. The caller must update the TCP or UDP
    /// checksum with a kernel helper, because checksum offload may have left it incomplete.
    pub fn apply(&self, head: &mut [u8; HEAD_BYTES]) {
        let Flow { source, destination, ports, ttl, version, .. } = &self.to;
        if *version == 4 {
            head[8] = *ttl;
            let sum = u64::from(!u16::from_ne_bytes(read_at(head, 10))) + u64::from(self.ip_header_delta);
            write_at(head, 10, (!fold_checksum(sum)).to_ne_bytes());
            write_at(head, 12, source[0].to_ne_bytes());
            write_at(head, 16, destination[0].to_ne_bytes());
            write_at(head, IPV4_BYTES, *ports);
            compiler_barrier(head);
            return;
        }
        head[7] = *ttl;
        for word in 0..4 {
            write_at(head, 8 + 4 * word, source[word].to_ne_bytes());
            write_at(head, 24 + 4 * word, destination[word].to_ne_bytes());
        }
        write_at(head, IPV6_BYTES, *ports);
        compiler_barrier(head);
    }
}
