//! The egress side of the eBPF fast path, which runs where packets leave the host's network stack.
//!
//! The ingress programs tag some packets as *samples* before they take the slow path (bridge, netfilter and
//! routing). This module records the egress device and the final headers of each sample in the flow cache. It
//! also maintains the outbound *peer entries*, which cache the outer VXLAN headers for each remote host, and
//! uses them to encapsulate the packets of new TCP connections.

use super::{
    Link, ON_SHORTCUT, Processor, RESET, RESETS, RESIDENTS, SETTINGS, START, WAYS, YOUNG, inner_bytes,
};
use crate::kernel::{self, Skb, Verdict};
use crate::packet::{ETHER_IPV4, ETHER_IPV6, Signal, TCP};
use crate::question::{Entrance, NO_TICKET, Origin};
use crate::way::{Answer, Exit, Way};
use crate::{put, settle, vxlan};

/// Counts a slow-path packet that leaves through a container's bridge port, and learns from it if it is a
/// sample. The packet is never changed, and the result only serves for early returns.
pub(super) fn to_port(skb: &Skb, exit: Exit) -> Option<()> {
    if skb.ticket() == ON_SHORTCUT || !matches!(skb.ether_type(), ETHER_IPV4 | ETHER_IPV6) {
        return None;
    }
    let here = Processor::this()?;
    here.tally.received.ordinary += u64::from(skb.segments().max(1));
    if matches!(skb.ticket(), NO_TICKET | YOUNG) {
        return None;
    }
    here.load(skb, Link::Ethernet)?;
    here.read(skb, Link::Ethernet)?;
    if skb.ticket() == RESET {
        return here.note_reset();
    }
    // Ignore flooded and mirrored copies: the destination must be known to be behind this port.
    here.resident.of_receiver(&here.packet.flow, here.frame.part(START), skb.device());
    RESIDENTS.get(&here.resident)?;
    here.learn(skb, Link::Ethernet, exit).map(drop)
}

/// Handles a packet that leaves through the uplink or the overlay device. Returns `None` to let the packet
/// continue normally.
///
/// With VXLAN a sample comes here twice: at the VXLAN device, and then encapsulated at the uplink.
pub(super) fn to_network(skb: &mut Skb, link: Link) -> Option<Verdict> {
    let is_at_tunnel = |skb: &Skb| link == Link::Ethernet && skb.device() == SETTINGS.tunnel_device;
    if matches!(skb.ticket(), NO_TICKET | ON_SHORTCUT) || (skb.ticket() == YOUNG && !is_at_tunnel(skb)) {
        return None;
    }
    let here = Processor::this()?;
    here.load(skb, link)?;
    if link == Link::Bare {
        // An L3 device has no MAC addresses, so clear those of the previous packet from the buffer.
        put(&mut here.frame.0, START, [0; 12]);
    } else if SETTINGS.tunnel.wraps(here.frame.envelope(), inner_bytes(skb)) {
        here.learn_envelope(skb);
        return None;
    }
    here.read(skb, link)?;
    if skb.ticket() == RESET {
        SETTINGS.may_go_out(&here.packet.flow).then(|| here.note_reset());
        return None;
    }
    if skb.ticket() != YOUNG {
        let way = here.learn(skb, link, if link == Link::Bare { Exit::Bare } else { Exit::Frame })?;
        if !way.is_young || !is_at_tunnel(skb) {
            return None;
        }
        // A new connection takes its outer headers from the peer entry, so its own entry must not outlive
        // that one.
        let peer = here.way_to_peer(skb)?;
        way.term.until = way.term.until.min(peer.term.until);
        way.learn_envelope(here.frame.part(0), peer.uplink, peer.wrapped);
        return here.carry_out(skb, peer);
    }
    let peer = here.way_to_peer(skb)?;
    here.carry_out(skb, peer)
}

impl Processor {
    /// Records a RST that has passed the firewall, so that overlayd can report it to conntrack.
    ///
    /// Conntrack identifies a connection by its packets' tuples before NAT. This packet is already
    /// translated, but its reversed tuple is the one with which packets of the other direction arrive.
    fn note_reset(&mut self) -> Option<()> {
        self.connection.reply_to(&self.packet.flow);
        (self.packet.signal == Signal::Resets).then(|| RESETS.set(&self.connection, &self.ticket))
    }

    /// Updates the flow entry from a sampled packet. Returns the entry if the fast path can reproduce what
    /// the kernel did.
    fn learn(&mut self, skb: &Skb, link: Link, exit: Exit) -> Option<&'static mut Way> {
        let question = self.question(skb, link)?;
        // If the kernel has fragmented the sample or its outer packet, the flow is marked uncacheable below.
        // The kernel can report the path MTU to the sender only if the next packets take the slow path.
        let is_cut = self.packet.is_fragment && question.hash == skb.hash();
        if !is_cut && !question.is_about(&self.packet, skb.hash()) {
            return None;
        }
        let way = WAYS.get(&question.key)?;
        if skb.has_ipsec() || !question.is_as_expected(&self.packet, exit.is_port(), &SETTINGS) {
            way.refuse(&SETTINGS, kernel::ticks());
            return None;
        }
        way.priority = skb.priority();
        settle(self);
        let now = kernel::ticks();
        let answer =
            Answer { exit, device: skb.device(), addresses: self.frame.part(START), packet: &self.packet };
        way.learn(question, answer, &SETTINGS, now);
        way.release(skb.ticket());
        Some(way)
    }

    /// Records the outer headers of a sample that has passed the VXLAN device and now leaves through the
    /// uplink. A TCP sample also revalidates the outbound peer entry.
    fn learn_envelope(&mut self, skb: &Skb) -> Option<()> {
        self.read(skb, Link::Vxlan)?;
        let question = self.question(skb, Link::Vxlan)?;
        question.is_about(&self.packet, skb.hash()).then_some(())?;
        let way = WAYS.get(&question.key)?;
        way.is_young = false;
        if way.exit != Exit::Frame || way.rewrite.to != self.packet.flow {
            return None;
        }
        way.learn_envelope(self.frame.envelope(), skb.device(), question.term.longest);
        if !self.packet.is_plain || skb.has_ipsec() || skb.priority() != way.priority {
            way.wrapped = 0;
        }
        if self.packet.flow.protocol != TCP {
            return None;
        }
        self.set_peer_key(vxlan::inner_addresses(self.frame.envelope()), way.device);
        // Other flows can share these headers only if the programs can predict the kernel's choice of source
        // port.
        let is_usual = way.wrapped != 0 && SETTINGS.source_ports.is_chosen(self.frame.envelope(), skb.hash());
        let peer = self.renew_peer(question)?;
        peer.learn_envelope(self.frame.envelope(), skb.device(), question.term.longest);
        if !is_usual {
            peer.wrapped = 0;
        }
        Some(())
    }

    /// Builds the key of an outbound peer entry from the inner MAC addresses and the index of the VXLAN
    /// device.
    fn set_peer_key(&mut self, addresses: [u8; 12], device: u32) {
        self.peer_key.origin = Origin { addresses, device, host: [0; 4], entrance: Entrance::Network };
        settle(self);
    }

    /// Returns the peer entry for the frame's destination, if it is valid for the packet. Also copies its
    /// outer headers into the headroom of `self.frame`, with this flow's source port.
    fn way_to_peer(&mut self, skb: &mut Skb) -> Option<&'static mut Way> {
        (self.packet.flow.version == 4).then_some(())?;
        self.set_peer_key(*self.frame.part(START), skb.device());
        let peer = self.peer_way()?;
        let envelope = self.frame.0.first_chunk_mut()?;
        *envelope = peer.envelope;
        SETTINGS.source_ports.choose(envelope, skb.make_hash());
        settle(self);
        Some(peer)
    }
}
