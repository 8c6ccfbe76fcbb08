//! Sampled packets, from which the eBPF fast path learns how the kernel forwards a flow.
//!
//! A packet whose flow has no valid entry in the flow cache takes the slow path (bridge, netfilter and
//! routing). The ingress program records its headers in a [`Sample`], and tags the packet with the sample's
//! ID. The egress program compares the packet with that record, and caches the result if the fast path can
//! reproduce it.

use crate::fast_path::Settings;
use crate::packet::{Fingerprint, Flow, Packet};

/// Packets up to this length fit the MTU of every path, so any sample validates at least this length.
pub const MIN_PATH_MTU: u32 = 512;

/// The index of a [`Sample`] in its map. The sampled packet carries it in `tc_index`.
pub type SampleId = u16;
pub const NO_SAMPLE: SampleId = 0;

/// How a packet enters the host's network stack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum Ingress {
    /// Through the uplink or the overlay device.
    #[default]
    Network,
    /// Through the uplink, still encapsulated in VXLAN.
    Tunnel,
    /// Through a container's bridge port.
    Port,
}

/// Where a packet comes from. The origin is part of the [`FlowKey`], so spoofed packets from elsewhere miss
/// the flow cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Origin {
    /// The frame's destination and source MAC addresses. For a VXLAN packet they are the inner ones.
    pub macs: [u8; 12],
    /// The index of the ingress device.
    pub device: u32,
    /// The outer source address if the packet is still encapsulated, otherwise zero.
    pub outer_source: [u8; 4],
    pub ingress: Ingress,
}

/// The key of the flow cache. In the key of a peer entry, which covers all flows to or from another host,
/// `flow` is all zeros.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct FlowKey {
    pub flow: Flow,
    pub origin: Origin,
}

/// How long the result of a sample is valid, and up to which packet size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Validity {
    /// The expiry time in jiffies. It is measured from the moment of sampling, so that a firewall rule that
    /// is added while the packet is in flight also takes effect in time.
    pub expires_at: u64,
    /// The value of [`Settings::epoch`] when the packet was sampled.
    epoch: u32,
    /// The length of the largest packet that is known to fit the path's MTU.
    pub max_len: u32,
}

impl Validity {
    pub fn new(max_len: u32, settings: &Settings, now: u64) -> Self {
        Self {
            expires_at: now + u64::from(settings.validity_jiffies),
            epoch: settings.epoch,
            max_len: max_len.max(MIN_PATH_MTU),
        }
    }

    pub fn is_valid(&self, settings: &Settings, now: u64) -> bool {
        now < self.expires_at && self.epoch == settings.epoch
    }
}

/// The record of a sampled packet, taken at ingress before the packet enters the slow path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Sample {
    pub key: FlowKey,
    pub fingerprint: Fingerprint,
    pub validity: Validity,
    /// The kernel's flow hash. It stays the same when NAT changes the packet's addresses and ports.
    pub hash: u32,
    /// Whether the fast path decapsulated the packet with a peer entry. The kernel has then not seen the
    /// outer packet, so this sample must not revalidate that entry.
    pub used_peer_entry: bool,
}

impl Sample {
    /// Returns whether `packet` is the packet that was sampled. The sample ID alone does not prove that,
    /// because it can be reused while a packet waits in a queue. The headers alone do not either, because a
    /// container can forge them.
    pub fn matches(&self, packet: &Packet, hash: u32) -> bool {
        let before = &self.key.flow;
        let after = &packet.flow;
        self.fingerprint == packet.fingerprint
            && (before.protocol, before.version) == (after.protocol, after.version)
            && self.hash == hash
    }

    /// Returns whether a container's packet is on its way to the external address that it was sent to. A
    /// translated destination does not count, because a Service may have other endpoints inside the overlay.
    pub fn has_left_overlay(&self, packet: &Packet, settings: &Settings) -> bool {
        self.key.origin.ingress == Ingress::Port
            && self.key.flow.destination == packet.flow.destination
            && settings.is_external(&packet.flow)
    }

    /// Returns whether the fast path may reproduce what the kernel did to the sampled packet. The kernel must
    /// only have bridged or routed it, and translated its addresses and ports. `packet` is the packet at
    /// egress, and `to_port` says whether it goes to a local container.
    pub fn is_cacheable(&self, packet: &Packet, to_port: bool, settings: &Settings) -> bool {
        let before = &self.key.flow;
        let after = &packet.flow;
        let from_port = self.key.origin.ingress == Ingress::Port;
        // Routing decrements the TTL by 1. Bridging between two local containers leaves it unchanged.
        let ttl_decrement = before.ttl.wrapping_sub(after.ttl);
        packet.is_eligible
            // The source before NAT and the destination after NAT are the flow's real ends. Unless both are
            // containers, the flow has the host's short timeouts, and conntrack must see all of its packets.
            && settings.is_container(&before.source, before.version)
            && settings.is_container(&after.destination, after.version)
            && settings.is_local(&before.source, before.version) == from_port
            && settings.is_local(&after.destination, after.version) == to_port
            && (from_port || to_port)
            && before.class == after.class
            && (ttl_decrement == 1 || (ttl_decrement == 0 && from_port && to_port))
            && !settings.helper_ports.matches_either(before, after)
    }
}
