//! The egress side of the eBPF fast path, which runs where packets leave the host's network stack.
//!
//! The ingress programs tag some packets as *samples* before they take the slow path (bridge, netfilter and
//! routing). This module records the egress device and the final headers of each sample in the flow cache. It
//! also maintains the outbound *peer entries*, which cache the outer VXLAN headers for each remote host, and
//! uses them to encapsulate the packets of new TCP connections.

use super::entries::find_entry;
use super::{
    ACTIVITY, CpuState, ENDPOINTS, EXTERNAL, HEADROOM, LinkType, PATH_MTUS, RESET_NOTIFIER, RESETS, SETTINGS,
    TAG_FAST_PATH, TAG_NEW_CONNECTION, TAG_RESET, inner_bytes,
};
use crate::external::ExternalDestination;
use crate::flow_entry::{Egress, FlowEntry, SampleResult};
use crate::kernel::{self, Skb, Verdict};
use crate::packet::{ETHER_IPV4, ETHER_IPV6, TCP, TcpEvent};
use crate::path_mtu::PathMtu;
use crate::sample::{Ingress, MIN_PATH_MTU, NO_SAMPLE, Origin};
use crate::{compiler_barrier, vxlan, write_at};

/// Counts a slow-path packet that leaves through a container's bridge port, and learns from it if it is a
/// sample. The packet is never changed, and the result only serves for early returns.
pub(super) fn to_port(skb: &Skb, egress: Egress) -> Option<()> {
    if skb.sample_id() == TAG_FAST_PATH || !matches!(skb.ether_type(), ETHER_IPV4 | ETHER_IPV6) {
        return None;
    }
    let cpu = CpuState::current()?;
    cpu.counters.received.slow_path += u64::from(skb.segments().max(1));
    if matches!(skb.sample_id(), NO_SAMPLE | TAG_NEW_CONNECTION) {
        return None;
    }
    cpu.load_headers(skb, LinkType::Ethernet)?;
    cpu.parse(skb, LinkType::Ethernet)?;
    if skb.sample_id() == TAG_RESET {
        return cpu.record_reset();
    }
    // Ignore flooded and mirrored copies: the destination must be known to be behind this port.
    cpu.endpoint.set_to_receiver(&cpu.packet.flow, cpu.frame.bytes_at(HEADROOM), skb.device());
    ENDPOINTS.get(&cpu.endpoint)?;
    cpu.learn(skb, LinkType::Ethernet, egress).map(drop)
}

/// Handles a packet that leaves through the uplink or the overlay device. Returns `None` to let the packet
/// continue normally.
///
/// With VXLAN a sample comes here twice: at the VXLAN device, and then encapsulated at the uplink.
pub(super) fn to_network(skb: &mut Skb, link: LinkType) -> Option<Verdict> {
    let is_at_tunnel = |skb: &Skb| link == LinkType::Ethernet && skb.device() == SETTINGS.tunnel_device;
    if matches!(skb.sample_id(), NO_SAMPLE | TAG_FAST_PATH)
        || (skb.sample_id() == TAG_NEW_CONNECTION && !is_at_tunnel(skb))
    {
        return None;
    }
    let cpu = CpuState::current()?;
    cpu.load_headers(skb, link)?;
    if link == LinkType::L3 {
        // An L3 device has no MAC addresses, so clear those of the previous packet from the buffer.
        write_at(&mut cpu.frame.0, HEADROOM, [0; 12]);
    } else if SETTINGS.tunnel.matches(cpu.frame.outer_headers(), inner_bytes(skb)) {
        cpu.learn_outer_headers(skb);
        return None;
    }
    cpu.parse(skb, link)?;
    if skb.sample_id() == TAG_RESET {
        SETTINGS.allows_outbound(&cpu.packet.flow).then(|| cpu.record_reset());
        return None;
    }
    if skb.sample_id() != TAG_NEW_CONNECTION {
        let entry = cpu.learn(skb, link, if link == LinkType::L3 { Egress::L3 } else { Egress::Ethernet })?;
        if !entry.is_new_connection || !is_at_tunnel(skb) {
            return None;
        }
        // A new connection takes its outer headers from the peer entry, so its own entry must not outlive
        // that one.
        let peer = cpu.prepare_peer_headers(skb)?;
        entry.validity.expires_at = entry.validity.expires_at.min(peer.validity.expires_at);
        entry.learn_outer_headers(cpu.frame.bytes_at(0), peer.uplink, peer.max_encap_len);
        return cpu.encapsulate_for_peer(skb, peer);
    }
    let peer = cpu.prepare_peer_headers(skb)?;
    cpu.encapsulate_for_peer(skb, peer)
}

impl CpuState {
    /// Records a RST that has passed the firewall, so that overlayd can report it to conntrack.
    ///
    /// Conntrack identifies a connection by its packets' tuples before NAT. This packet is already
    /// translated, but its reversed tuple is the one with which packets of the other direction arrive.
    fn record_reset(&mut self) -> Option<()> {
        self.reset_key.set_to_reply_of(&self.packet.flow);
        if self.packet.tcp_event != TcpEvent::Reset {
            return None;
        }
        // A validity period is shorter than the second after which a client retransmits its SYN.
        self.reset_deadline = kernel::jiffies() + u64::from(SETTINGS.validity_jiffies);
        RESETS.set(&self.reset_key, &self.reset_deadline);
        // Count the reset only now, so that overlayd never sees the new count together with an empty set.
        kernel::atomic_add(&mut ACTIVITY.get(&SETTINGS.zero)?.resets, 1);
        RESET_NOTIFIER.notify(&SETTINGS.zero);
        Some(())
    }

    /// Updates the flow entry from a sampled packet. Returns the entry if the fast path can reproduce what
    /// the kernel did.
    fn learn(&mut self, skb: &Skb, link: LinkType, egress: Egress) -> Option<&'static mut FlowEntry> {
        let sample = self.sample(skb, link)?;
        // If the kernel has fragmented the sample or its outer packet, the flow is marked uncacheable below.
        // The kernel can report the path MTU to the sender only if the next packets take the slow path.
        let was_fragmented = self.packet.is_fragment && sample.hash == skb.hash();
        if !was_fragmented && !sample.matches(&self.packet, skb.hash()) {
            return None;
        }
        let entry = find_entry(&sample.key, &mut self.slot)?;
        if skb.has_ipsec() || !sample.is_cacheable(&self.packet, egress.is_port(), &SETTINGS) {
            entry.mark_uncacheable(&SETTINGS, kernel::jiffies());
            if self.packet.is_fragment {
                self.slot = PathMtu::slot(&sample.key.flow, entry);
                PATH_MTUS.get(&self.slot)?.revoke();
            }
            if !egress.is_port() && sample.has_left_overlay(&self.packet, &SETTINGS) {
                self.slot = ExternalDestination::slot(&sample.key);
                EXTERNAL.get(&self.slot)?.insert(&sample.key, &SETTINGS, kernel::jiffies());
            }
            return None;
        }
        entry.priority = skb.priority();
        compiler_barrier(self);
        let now = kernel::jiffies();
        let result = SampleResult {
            egress,
            device: skb.device(),
            macs: self.frame.bytes_at(HEADROOM),
            packet: &self.packet,
        };
        entry.learn(sample, result, &SETTINGS, now);
        entry.release(skb.sample_id());
        if sample.validity.max_len > MIN_PATH_MTU && entry.server_port != 0 {
            self.slot = PathMtu::slot(&sample.key.flow, entry);
            PATH_MTUS.get(&self.slot)?.record(
                &sample.key.flow,
                entry,
                &sample.validity,
                &SETTINGS,
                kernel::jiffies(),
            );
        }
        Some(entry)
    }

    /// Records the outer headers of a sample that has passed the VXLAN device and now leaves through the
    /// uplink. A TCP sample also revalidates the outbound peer entry.
    fn learn_outer_headers(&mut self, skb: &Skb) -> Option<()> {
        self.parse(skb, LinkType::Vxlan)?;
        let sample = self.sample(skb, LinkType::Vxlan)?;
        sample.matches(&self.packet, skb.hash()).then_some(())?;
        let entry = find_entry(&sample.key, &mut self.slot)?;
        entry.is_new_connection = false;
        if entry.egress != Egress::Ethernet || entry.rewrite.to != self.packet.flow {
            return None;
        }
        entry.learn_outer_headers(self.frame.outer_headers(), skb.device(), sample.validity.max_len);
        if !self.packet.is_eligible || skb.has_ipsec() || skb.priority() != entry.priority {
            entry.max_encap_len = 0;
        }
        if self.packet.flow.protocol != TCP {
            return None;
        }
        self.set_peer_key(vxlan::inner_macs(self.frame.outer_headers()), entry.device);
        // Other flows can share these headers only if the programs can predict the kernel's choice of source
        // port.
        let is_shareable =
            entry.max_encap_len != 0 && SETTINGS.source_ports.matches(self.frame.outer_headers(), skb.hash());
        let peer = self.renew_peer_entry(sample)?;
        peer.learn_outer_headers(self.frame.outer_headers(), skb.device(), sample.validity.max_len);
        if !is_shareable {
            peer.max_encap_len = 0;
        }
        Some(())
    }

    /// Builds the key of an outbound peer entry from the inner MAC addresses and the index of the VXLAN
    /// device.
    fn set_peer_key(&mut self, macs: [u8; 12], device: u32) {
        self.peer_key.origin = Origin { macs, device, outer_source: [0; 4], ingress: Ingress::Network };
        compiler_barrier(self);
    }

    /// Returns the peer entry for the frame's destination, if it is valid for the packet. Also copies its
    /// outer headers into the headroom of `self.frame`, with this flow's source port.
    fn prepare_peer_headers(&mut self, skb: &mut Skb) -> Option<&'static mut FlowEntry> {
        (self.packet.flow.version == 4).then_some(())?;
        self.set_peer_key(*self.frame.bytes_at(HEADROOM), skb.device());
        let peer = self.peer_entry()?;
        let outer = self.frame.0.first_chunk_mut()?;
        *outer = peer.outer_headers;
        SETTINGS.source_ports.set_port(outer, skb.get_hash_recalc());
        compiler_barrier(self);
        Some(peer)
    }
}
