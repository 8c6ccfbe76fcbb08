//! The forwarding step of the eBPF fast path: rewrites a packet as its flow entry says, adds or removes the
//! VXLAN headers, and redirects it to the egress device.
//!
//! A result of `None` always means that the packet is unchanged and can still take the slow path. If a helper
//! fails after the packet has been changed, the packet is dropped.

use super::{CpuState, LinkType, SETTINGS, TAG_FAST_PATH, inner_bytes};
use crate::flow_entry::{Egress, FlowEntry};
use crate::kernel::{self, HelperError, Skb, Verdict};
use crate::packet::{ETHER_IPV4, ETHER_IPV6, ETHERNET_BYTES, IPV4_BYTES, IPV6_BYTES, UDP};
use crate::programs::{PEERS, count_packet};
use crate::rewrite::Rewrite;
use crate::tunnel::{PeerKey, PeerTraffic};
use crate::vxlan::{self, OUTER_HEADER_BYTES, OVERHEAD_BYTES};
use crate::{compiler_barrier, read_at, write_at};

/// Grows the packet to make space for the outer headers.
fn reserve_outer_headers(skb: &mut Skb) -> Option<()> {
    (skb.bytes() <= vxlan::MAX_INNER_BYTES + LinkType::Ethernet.header_len()).then_some(())?;
    skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.encap_flags).ok()
}

/// Removes the encapsulation. The outer Ethernet header remains, and the caller overwrites its addresses.
fn strip_outer_headers(skb: &mut Skb) -> Option<()> {
    skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.decap_flags).ok()?;
    skb.decrement_csum_level();
    Some(())
}

/// Transmits a container's packet on the uplink or the overlay device.
fn transmit(skb: &mut Skb, device: u32) -> Verdict {
    if SETTINGS.detach_socket == 0 { kernel::redirect(device) } else { skb.clone_redirect(device) }
}

impl CpuState {
    /// Forwards the packet on the fast path, as its flow entry says.
    pub(super) fn redirect(
        &mut self,
        skb: &mut Skb,
        link: LinkType,
        entry: &mut FlowEntry,
    ) -> Option<Verdict> {
        match link {
            LinkType::Ethernet => {
                if let Some(verdict) = self.redirect_encapsulated(skb, entry) {
                    return Some(verdict);
                }
            }
            LinkType::L3 => {
                skb.add_header(ETHERNET_BYTES).ok()?;
                let ether_type = if self.packet.flow.version == 4 { ETHER_IPV4 } else { ETHER_IPV6 };
                write_at(&mut self.frame.0, link.ip_offset() - 2, ether_type.to_be_bytes());
            }
            LinkType::Vxlan => {
                let peer = self.peer_traffic(read_at(&self.key.origin.macs, 6))?;
                strip_outer_headers(skb)?;
                count_packet(&mut peer.received, self.packet.segments, skb.bytes());
            }
        }
        // Set the cached MAC addresses. If the egress device is an L3 device, the kernel strips the Ethernet
        // header again.
        write_at(&mut self.frame.0, link.ip_offset() - ETHERNET_BYTES, entry.macs);
        if self.rewrite_packet(skb, link, ETHERNET_BYTES, entry).is_err() {
            return Some(Verdict::DROP);
        }
        if !entry.egress.is_port() {
            let needs_route = entry.egress == Egress::L3 && SETTINGS.needs_route != 0;
            return Some(if needs_route {
                kernel::redirect_neigh(entry.device)
            } else {
                transmit(skb, entry.device)
            });
        }
        self.counters.received.fast_path += u64::from(self.packet.segments);
        // Before Linux 5.13, `bpf_redirect_peer` would lose the Ethernet header that was just added to an L3
        // packet.
        if link == LinkType::L3 || !entry.can_redirect_peer(kernel::jiffies()) {
            return Some(kernel::redirect(entry.device));
        }
        if skb.pkt_type() != 0 {
            skb.set_pkt_type_host();
        }
        Some(kernel::redirect_peer(entry.device))
    }

    /// Rewrites and encapsulates the packet, and transmits it on the uplink, bypassing the VXLAN device.
    /// Returns `None` if the entry has no outer headers that are valid for a packet of this size.
    fn redirect_encapsulated(&mut self, skb: &mut Skb, entry: &mut FlowEntry) -> Option<Verdict> {
        (self.packet.max_len <= entry.max_encap_len).then_some(())?;
        let peer = self.peer_traffic(read_at(&entry.macs, 0))?;
        reserve_outer_headers(skb)?;
        count_packet(
            &mut peer.sent,
            self.packet.segments,
            self.packet.wire_bytes + 14 * self.packet.segments,
        );
        *self.frame.0.first_chunk_mut()? = entry.outer_headers;
        self.update_outer_headers(skb, entry);
        let written = self.rewrite_packet(skb, LinkType::Ethernet, OUTER_HEADER_BYTES, entry);
        Some(if written.is_ok() { transmit(skb, entry.uplink) } else { Verdict::DROP })
    }

    /// Encapsulates a frame at the egress of the VXLAN device, and transmits it on the uplink of the peer
    /// entry. The outer headers must already be in the headroom of `self.frame`.
    pub(super) fn encapsulate_for_peer(&mut self, skb: &mut Skb, peer: &mut FlowEntry) -> Option<Verdict> {
        reserve_outer_headers(skb)?;
        peer.outer_ip_id = kernel::random();
        self.update_outer_headers(skb, peer);
        skb.set_sample_id(TAG_FAST_PATH);
        let written = skb.write(self.frame.bytes_at::<OUTER_HEADER_BYTES>(0));
        Some(if written.is_ok() { kernel::redirect(peer.uplink) } else { Verdict::DROP })
    }

    /// Decapsulates a frame, and delivers it to the ingress of the VXLAN device. The inner packet takes the
    /// slow path from there.
    pub(super) fn decapsulate_to_device(&self, skb: &mut Skb) -> Option<Verdict> {
        strip_outer_headers(skb)?;
        let written = skb.write(&self.key.origin.macs);
        Some(if written.is_ok() { kernel::redirect_ingress(SETTINGS.tunnel_device) } else { Verdict::DROP })
    }

    /// Updates the outer headers in the headroom of `self.frame` for the current packet, and advances the IP
    /// ID by one per segment.
    fn update_outer_headers(&mut self, skb: &Skb, entry: &mut FlowEntry) {
        compiler_barrier(self);
        let class = self.frame.head(LinkType::Ethernet)[1];
        if let Some(outer) = self.frame.0.first_chunk_mut() {
            vxlan::update_headers(outer, inner_bytes(skb), class, entry.outer_ip_id);
        }
        entry.outer_ip_id = entry.outer_ip_id.wrapping_add(u16::try_from(self.packet.segments).unwrap_or(1));
    }

    /// Applies the entry's NAT and TTL changes to `self.frame`, and copies the result into the packet,
    /// together with the `prefix_len` bytes of link or tunnel headers before the IP header.
    fn rewrite_packet(
        &mut self,
        skb: &mut Skb,
        link: LinkType,
        prefix_len: usize,
        entry: &FlowEntry,
    ) -> Result<(), HelperError> {
        skb.set_priority(entry.priority);
        skb.set_sample_id(TAG_FAST_PATH);
        compiler_barrier(self);
        let rewrite = &entry.rewrite;
        rewrite.apply(self.frame.0[link.ip_offset()..].first_chunk_mut().ok_or(HelperError)?);
        let frame = &self.frame.0[link.ip_offset() - prefix_len..];
        if rewrite.to.version == 4 {
            return store_headers(skb, &frame[..prefix_len + IPV4_BYTES + 4], rewrite);
        }
        // The NIC may have summed the whole packet, and that sum must follow the change. IPv4 does not need
        // this, because its header checksum cancels the change out.
        skb.csum_update(rewrite.ip_header_delta.into());
        store_headers(skb, &frame[..prefix_len + IPV6_BYTES + 4], rewrite)
    }

    /// Returns the counters of the peer with this MAC address. For an unknown peer it returns `None`, so that
    /// the VXLAN device handles the packet.
    fn peer_traffic(&mut self, mac: [u8; 6]) -> Option<&'static mut PeerTraffic> {
        self.peer_mac = PeerKey::new(mac);
        PEERS.get(&self.peer_mac)
    }
}

/// Overwrites the start of the packet with `headers`, which end after the TCP or UDP ports, and updates the
/// transport checksum.
fn store_headers(skb: &mut Skb, headers: &[u8], rewrite: &Rewrite) -> Result<(), HelperError> {
    skb.write(headers)?;
    let mut update_checksum = |delta: u16, in_pseudo_header| {
        let is_udp = rewrite.to.protocol == UDP;
        // The checksum is 2 bytes after the ports in UDP, and 12 bytes after them in TCP.
        let offset = headers.len() + if is_udp { 2 } else { 12 };
        if delta == 0 { Ok(()) } else { skb.update_l4_checksum(offset, delta, is_udp, in_pseudo_header) }
    };
    update_checksum(rewrite.address_delta, true)?;
    update_checksum(rewrite.port_delta, false)
}
