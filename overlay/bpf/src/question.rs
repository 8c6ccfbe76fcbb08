//! What the shortcut asks of the host, and which answers it can repeat.
//!
//! A packet whose flow has no way goes through the host as ever, and carries the number of a [`Question`]. Where it
//! comes out, it is the host's answer.

use crate::packet::{Details, Flow, Packet};
use crate::shortcut::Settings;

/// Every path carries packets of this length, so the host need not be asked for each length up to it.
const ALWAYS_FITS: u32 = 512;

/// The number of a question, which its packet carries.
pub type Ticket = u16;
pub const NO_TICKET: Ticket = 0;

/// How a packet comes into the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum Entrance {
    /// By the uplink, or by the overlay's device.
    #[default]
    Network,
    /// By the uplink, and still in VXLAN.
    Tunnel,
    /// By a container's port.
    Port,
}

/// Where a packet comes from. Whoever sends another's flow from elsewhere has to ask for himself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Origin {
    /// The frame's two hardware addresses; in a tunnel, the inner ones.
    pub addresses: [u8; 12],
    /// The index of the device.
    pub device: u32,
    /// Who has sent it through the tunnel, if it is still in there.
    pub host: [u8; 4],
    pub entrance: Entrance,
}

/// What a way is found by. That of a peer has the default flow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Key {
    pub flow: Flow,
    pub origin: Origin,
}

/// For how long an answer counts, and for which packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Term {
    /// The tick from which it no longer counts. That is reckoned from the question, so that a rule which is added while
    /// the packet is under way holds in time as well.
    pub until: u64,
    epoch: u32,
    /// The longest packet that is known to fit.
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

/// A packet that is on the ordinary way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Question {
    pub key: Key,
    pub details: Details,
    pub term: Term,
    /// The kernel's hash of the flow. It stays with the packet when the host changes addresses and ports.
    pub hash: u32,
    /// Whether the packet has come out of the tunnel by its peer's way, and so says nothing new about that.
    pub is_carried: bool,
}

impl Question {
    /// Whether this is its packet. The ticket alone does not say so: it is used again while a packet waits in a queue.
    /// Nor do the headers, which a container can imitate.
    pub fn is_about(&self, packet: &Packet, hash: u32) -> bool {
        let (before, after) = (&self.key.flow, &packet.flow);
        self.details == packet.details
            && (before.protocol, before.version) == (after.protocol, after.version)
            && self.hash == hash
    }

    /// Whether the host has done no more with its packet than the shortcut repeats: bridged or routed it, and replaced
    /// addresses and ports. `to_port` says whether it goes to a container.
    pub fn is_as_expected(&self, packet: &Packet, to_port: bool, settings: &Settings) -> bool {
        let (before, after) = (&self.key.flow, &packet.flow);
        let from_port = self.key.origin.entrance == Entrance::Port;
        let hops = before.hops.wrapping_sub(after.hops);
        packet.is_plain
            && before.class == after.class
            && (hops == 1 || (hops == 0 && from_port && to_port))
            && (to_port || (from_port && settings.may_go_out(after)))
            && !settings.helper_ports.concern(before, after)
    }
}
