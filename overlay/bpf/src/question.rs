//! Sampled packets, from which the eBPF fast path learns how the kernel forwards a flow.
//!
//! A packet whose flow has no valid entry in the flow cache takes the slow path (bridge, netfilter and
//! routing). The ingress program records its headers in a [`Sample`], and tags the packet with the sample's
//! ID. The egress program compares the packet with that record, and caches the result if the fast path can
//! reproduce it.

use crate::packet::{Details, Flow, Packet};
use crate::shortcut::Settings;

/// Packets up to this length fit the MTU of every path, so any sample validates at least this length.
const ALWAYS_FITS: u32 = 512;

/// The index of a [`Sample`] in its map. The sampled packet carries it in `tc_index`.
pub type Ticket = u16;
pub const NO_TICKET: Ticket = 0;

/// How a packet enters the host's network stack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum Entrance {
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
    pub addresses: [u8; 12],
    /// The index of the ingress device.
    pub device: u32,
    /// The outer source address if the packet is still encapsulated, otherwise zero.
    pub host: [u8; 4],
    pub entrance: Entrance,
}

/// The key of the flow cache. In the key of a peer entry, which covers all flows to or from another host,
/// `flow` is all zeros.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Key {
    pub flow: Flow,
    pub origin: Origin,
}

/// How long the result of a sample is valid, and up to which packet size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Term {
    /// The expiry time in jiffies. It is measured from the moment of sampling, so that a firewall rule that
    /// is added while the packet is in flight also takes effect in time.
    pub until: u64,
    /// The value of [`Settings::epoch`] when the packet was sampled.
    epoch: u32,
    /// The length of the largest packet that is known to fit the path's MTU.
    pub longest: u32,
}

impl Term {
    pub fn new(longest: u32, settings: &Settings, now: u64) -> Self {
        Self {
            until: now + u64::from(settings.ticks),
            epoch: settings.epoch,
            longest: longest.max(ALWAYS_FITS),
        }
    }

    pub fn counts(&self, settings: &Settings, now: u64) -> bool {
        now < self.until && self.epoch == settings.epoch
    }
}

/// The record of a sampled packet, taken at ingress before the packet enters the slow path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Question {
    pub key: Key,
    pub details: Details,
    pub term: Term,
    /// The kernel's flow hash. It stays the same when NAT changes the packet's addresses and ports.
    pub hash: u32,
    /// Whether the fast path decapsulated the packet with a peer entry. The kernel has then not seen the
    /// outer packet, so this sample must not revalidate that entry.
    pub is_carried: bool,
}

impl Question {
    /// Returns whether `packet` is the packet that was sampled. The sample ID alone does not prove that,
    /// because it can be reused while a packet waits in a queue. The headers alone do not either, because a
    /// container can forge them.
    pub fn is_about(&self, packet: &Packet, hash: u32) -> bool {
        let (before, after) = (&self.key.flow, &packet.flow);
        self.details == packet.details
            && (before.protocol, before.version) == (after.protocol, after.version)
            && self.hash == hash
    }

    /// Returns whether the fast path may reproduce what the kernel did to the sampled packet. The kernel must
    /// only have bridged or routed it, and translated its addresses and ports. `packet` is the packet at
    /// egress, and `to_port` says whether it goes to a local container.
    pub fn is_as_expected(&self, packet: &Packet, to_port: bool, settings: &Settings) -> bool {
        let (before, after) = (&self.key.flow, &packet.flow);
        let from_port = self.key.origin.entrance == Entrance::Port;
        // Routing decrements the TTL by 1. Bridging between two local containers leaves it unchanged.
        let hops = before.hops.wrapping_sub(after.hops);
        packet.is_plain
            && before.class == after.class
            && (hops == 1 || (hops == 0 && from_port && to_port))
            && (to_port || (from_port && settings.may_go_out(after)))
            && !settings.helper_ports.concern(before, after)
    }
}
