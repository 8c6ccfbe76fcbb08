//! The forwarding step of the eBPF fast path: rewrites a packet as its flow entry says, adds or removes the
//! VXLAN headers, and redirects it to the egress device.
//!
//! A result of `None` always means that the packet is unchanged and can still take the slow path. If a helper
//! fails after the packet has been changed, the packet is dropped.

use super::{Link, ON_SHORTCUT, Processor, SETTINGS, inner_bytes};
use crate::kernel::{self, Refused, Skb, Verdict};
use crate::packet::{ETHER_IPV4, ETHER_IPV6, ETHERNET_BYTES, IPV4_BYTES, IPV6_BYTES, UDP};
use crate::programs::{PEERS, count};
use crate::rewrite::Rewrite;
use crate::tunnel::{KnownPeer, PeerKey};
use crate::vxlan::{self, ENVELOPE_BYTES, OVERHEAD_BYTES};
use crate::way::{Exit, Way};
use crate::{at, put, settle};

/// Grows the packet to make space for the outer headers.
fn wrap(skb: &mut Skb) -> Option<()> {
    (skb.bytes() <= vxlan::LONGEST + Link::Ethernet.bytes()).then_some(())?;
    skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.wrap_flags).ok()
}

/// Removes the encapsulation. The outer Ethernet header remains, and the caller overwrites its addresses.
fn unwrap(skb: &mut Skb) -> Option<()> {
    skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.unwrap_flags).ok()?;
    skb.drop_checked_checksum();
    Some(())
}

/// Transmits a container's packet on the uplink or the overlay device.
fn send_out(skb: &mut Skb, device: u32) -> Verdict {
    if SETTINGS.hides_socket == 0 { kernel::send_by(device) } else { skb.send_clone_by(device) }
}

impl Processor {
    /// Forwards the packet on the fast path, as its flow entry says.
    pub(super) fn take(&mut self, skb: &mut Skb, link: Link, way: &mut Way) -> Option<Verdict> {
        match link {
            Link::Ethernet => {
                if let Some(verdict) = self.take_tunnel(skb, way) {
                    return Some(verdict);
                }
            }
            Link::Bare => {
                skb.add_header(ETHERNET_BYTES).ok()?;
                let ether_type = if self.packet.flow.version == 4 { ETHER_IPV4 } else { ETHER_IPV6 };
                put(&mut self.frame.0, link.place() - 2, ether_type.to_be_bytes());
            }
            Link::Vxlan => {
                let peer = self.peer(at(&self.key.origin.addresses, 6))?;
                unwrap(skb)?;
                count(&mut peer.received, self.packet.segments, skb.bytes());
            }
        }
        // Set the cached MAC addresses. If the egress device is an L3 device, the kernel strips the Ethernet
        // header again.
        put(&mut self.frame.0, link.place() - ETHERNET_BYTES, way.addresses);
        if self.write(skb, link, ETHERNET_BYTES, way).is_err() {
            return Some(Verdict::DROP);
        }
        if !way.exit.is_port() {
            let needs_route = way.exit == Exit::Bare && SETTINGS.needs_route != 0;
            return Some(if needs_route { kernel::route_by(way.device) } else { send_out(skb, way.device) });
        }
        self.tally.received.shortcut += u64::from(self.packet.segments);
        // Before Linux 5.13, `bpf_redirect_peer` would lose the Ethernet header that was just added to an L3
        // packet.
        if link == Link::Bare || !way.arrives_at_once(kernel::ticks()) {
            return Some(kernel::send_by(way.device));
        }
        if skb.addressee() != 0 {
            skb.address_to_receiver();
        }
        Some(kernel::arrive_behind(way.device))
    }

    /// Rewrites and encapsulates the packet, and transmits it on the uplink, bypassing the VXLAN device.
    /// Returns `None` if the entry has no outer headers that are valid for a packet of this size.
    fn take_tunnel(&mut self, skb: &mut Skb, way: &mut Way) -> Option<Verdict> {
        (self.packet.longest <= way.wrapped).then_some(())?;
        let peer = self.peer(at(&way.addresses, 0))?;
        wrap(skb)?;
        count(&mut peer.sent, self.packet.segments, self.packet.wire_bytes + 14 * self.packet.segments);
        *self.frame.0.first_chunk_mut()? = way.envelope;
        self.fill_in_envelope(skb, way);
        let written = self.write(skb, Link::Ethernet, ENVELOPE_BYTES, way);
        Some(if written.is_ok() { send_out(skb, way.uplink) } else { Verdict::DROP })
    }

    /// Encapsulates a frame at the egress of the VXLAN device, and transmits it on the uplink of the peer
    /// entry. The outer headers must already be in the headroom of `self.frame`.
    pub(super) fn carry_out(&mut self, skb: &mut Skb, peer: &mut Way) -> Option<Verdict> {
        wrap(skb)?;
        peer.id = kernel::random();
        self.fill_in_envelope(skb, peer);
        skb.set_ticket(ON_SHORTCUT);
        let written = skb.write(self.frame.part::<ENVELOPE_BYTES>(0));
        Some(if written.is_ok() { kernel::send_by(peer.uplink) } else { Verdict::DROP })
    }

    /// Decapsulates a frame, and delivers it to the ingress of the VXLAN device. The inner packet takes the
    /// slow path from there.
    pub(super) fn carry_in(&self, skb: &mut Skb) -> Option<Verdict> {
        unwrap(skb)?;
        let written = skb.write(&self.key.origin.addresses);
        Some(if written.is_ok() { kernel::arrive_at(SETTINGS.tunnel_device) } else { Verdict::DROP })
    }

    /// Updates the outer headers in the headroom of `self.frame` for the current packet, and advances the IP
    /// ID by one per segment.
    fn fill_in_envelope(&mut self, skb: &Skb, way: &mut Way) {
        settle(self);
        let class = self.frame.head(Link::Ethernet)[1];
        if let Some(envelope) = self.frame.0.first_chunk_mut() {
            vxlan::fill_in(envelope, inner_bytes(skb), class, way.id);
        }
        way.id = way.id.wrapping_add(u16::try_from(self.packet.segments).unwrap_or(1));
    }

    /// Applies the entry's NAT and TTL changes to `self.frame`, and copies the result into the packet,
    /// together with the `prefix_len` bytes of link or tunnel headers before the IP header.
    fn write(&mut self, skb: &mut Skb, link: Link, headers: usize, way: &Way) -> Result<(), Refused> {
        skb.set_priority(way.priority);
        skb.set_ticket(ON_SHORTCUT);
        settle(self);
        let rewrite = &way.rewrite;
        rewrite.apply(self.frame.0[link.place()..].first_chunk_mut().ok_or(Refused)?);
        let frame = &self.frame.0[link.place() - headers..];
        if rewrite.to.version == 4 {
            return write_to_ports(skb, &frame[..headers + IPV4_BYTES + 4], rewrite);
        }
        // The NIC may have summed the whole packet, and that sum must follow the change. IPv4 does not need
        // this, because its header checksum cancels the change out.
        skb.add_to_sum(rewrite.in_header.into());
        write_to_ports(skb, &frame[..headers + IPV6_BYTES + 4], rewrite)
    }

    /// Returns the counters of the peer with this MAC address. For an unknown peer it returns `None`, so that
    /// the VXLAN device handles the packet.
    fn peer(&mut self, address: [u8; 6]) -> Option<&'static mut KnownPeer> {
        self.peer = PeerKey::new(address);
        PEERS.get(&self.peer)
    }
}

/// Overwrites the start of the packet with `headers`, which end after the TCP or UDP ports, and updates the
/// transport checksum.
fn write_to_ports(skb: &mut Skb, headers: &[u8], rewrite: &Rewrite) -> Result<(), Refused> {
    skb.write(headers)?;
    let mut correct = |change: u16, of_addresses| {
        let is_udp = rewrite.to.protocol == UDP;
        let place = headers.len() + if is_udp { 2 } else { 12 };
        if change == 0 { Ok(()) } else { skb.correct_checksum(place, change, is_udp, of_addresses) }
    };
    correct(rewrite.in_addresses, true)?;
    correct(rewrite.in_ports, false)
}
