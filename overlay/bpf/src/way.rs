//! What the shortcut asks of the host, what it learns from the answer, and when it uses that.
//!
//! A packet whose flow has no [`Way`] goes through the host as ever, and carries the number of a [`Question`]. If it comes out at the other
//! end as a router passes it on, the host has answered: the flow's next packets get the same headers and go to the same device.

use crate::packet::{Details, Flow, Packet, TCP};
use crate::shortcut::{Direction, Settings};
use crate::vxlan::{self, Envelope};

/// Every path carries packets of this length, so the host need not be asked for each length up to it.
const ALWAYS_FITS: u32 = 512;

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
    /// 1 if it is.
    pub is_wrapped: u32,
}

/// What a way is found by.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Key {
    pub flow: Flow,
    pub origin: Origin,
}

/// How a packet is handed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Exit {
    /// Not at all: the flow is left to the programs at the overlay's device.
    Later,
    /// It leaves by the device, with an Ethernet header.
    Frame,
    /// It arrives at the other end of the device, which is a container's port.
    Container,
    /// It leaves by the device in VXLAN.
    Tunnel,
    /// It leaves by a device that has no Ethernet headers.
    Bare,
}

/// What the host did with a packet of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Way {
    /// The headers before the packet, as many as the exit needs.
    pub headers: Envelope,
    /// The tick from which it no longer counts.
    pub until: u64,
    pub epoch: u32,
    /// The longest packet that is known to fit.
    pub longest: u32,
    pub device: u32,
    /// For the device's queue.
    pub priority: u32,
    pub exit: Exit,
    /// The identification of the next outer packet.
    pub id: u16,
}

/// A packet that is on the ordinary way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Question {
    pub key: Key,
    details: Details,
    /// Counted from now, so that a rule which is added while the packet is under way holds in time as well.
    until: u64,
    epoch: u32,
    longest: u32,
    /// A [`Direction`]; 0 once it is answered.
    direction: u32,
}

/// What becomes of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Shortcut,
    /// The ordinary way, with a question. The flow's way ends, so that later packets stay behind this one.
    Ask,
    /// The ordinary way. The flow's way ends likewise.
    Show,
    /// The way as it is says [`Exit::Later`].
    Pass,
}

impl Way {
    fn counts(&self, settings: &Settings, now: u64) -> bool {
        now < self.until && self.epoch == settings.epoch
    }

    pub fn end(&mut self) {
        self.until = 0;
    }

    /// Leaves the flow to later programs for the usual time.
    pub fn leave(&mut self, settings: &Settings, now: u64) {
        (self.exit, self.until, self.epoch) = (Exit::Later, now + u64::from(settings.ticks), settings.epoch);
    }

    /// Takes over what the host has done with the packet of a question. The headers are the caller's business.
    pub fn learn(&mut self, question: &Question, exit: Exit, device: u32, priority: u32) {
        (self.until, self.epoch, self.longest) = (question.until, question.epoch, question.longest);
        (self.exit, self.device, self.priority) = (exit, device, priority);
    }
}

/// Decides about a packet at the tick `now`, by what is known of its flow.
pub fn step(packet: &Packet, way: Option<&Way>, settings: &Settings, now: u64) -> Step {
    if !packet.is_plain || (packet.flow.protocol == TCP && settings.has_tcp == 0) {
        return Step::Show;
    }
    match way.filter(|way| way.counts(settings, now)) {
        Some(way) if way.exit == Exit::Later => Step::Pass,
        Some(way) if packet.longest <= way.longest => Step::Shortcut,
        _ => Step::Ask,
    }
}

/// Whether a packet of this length can take an exit at all.
pub fn fits(exit: Exit, bytes: u32) -> bool {
    exit != Exit::Tunnel || bytes <= vxlan::LONGEST
}

impl Question {
    pub fn new(key: &Key, packet: &Packet, direction: Direction, settings: &Settings, now: u64) -> Self {
        Self {
            key: *key,
            details: packet.details,
            until: now + u64::from(settings.ticks),
            epoch: settings.epoch,
            longest: packet.longest.max(ALWAYS_FITS),
            direction: direction as u32,
        }
    }

    /// Whether this is its packet, unchanged but for having passed so many routers.
    pub fn is_about(&self, packet: &Packet, direction: Direction, routers: u8) -> bool {
        let flow = Flow { hops: packet.flow.hops.wrapping_add(routers), ..packet.flow };
        self.direction == direction as u32
            && packet.is_plain
            && self.details == packet.details
            && self.key.flow == flow
    }

    /// No other packet can answer it from now on.
    pub fn close(&mut self) {
        self.direction = 0;
    }
}
