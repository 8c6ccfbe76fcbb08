//! What the shortcut asks of the host, what it learns from the answer, and when it uses that.
//!
//! A packet whose flow has no [`Way`] goes through the host as ever, and carries the number of a [`Question`]. If it comes out at the other
//! end as a router passes it on, the host has answered: the flow's next packets get the same headers and go to the same device.
//!
//! The ordinary way has queues that the shortcut lacks. So that no packet overtakes another, a flow's way is *held* from the moment that a
//! packet goes the ordinary way until the last such packet has come out.

use crate::packet::{Details, Flow, Packet, Signal, TCP};
use crate::shortcut::{Direction, Settings};
use crate::vxlan::{self, Envelope};

/// Every path carries packets of this length, so the host need not be asked for each length up to it.
const ALWAYS_FITS: u32 = 512;

/// A stream of TCP has no shorter packets than this.
const FULL_SEGMENT: u32 = 1200;
/// A flow stays held for so many answers to other packets than its last. A host that cannot keep up never sees the last one come out.
const MOST_IN_QUEUES: u16 = 4096;

/// The number of a question, which its packet carries.
pub type Ticket = u16;
pub const NO_TICKET: Ticket = 0;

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
    /// The same, and the device is a container's port, at whose other end it may [arrive at once](Way::arrives_at_once).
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
    /// The headers and the device of [`Exit::Tunnel`], and those of the other exits. A packet answers first with one and then with the other,
    /// while another processor may be using the way: it must not get a part of each.
    pub envelope: Envelope,
    pub uplink: u32,
    pub device: u32,
    pub ethernet: [u8; 16],
    /// The tick from which it no longer counts.
    until: u64,
    /// The tick of the last answer.
    answered: u64,
    epoch: u32,
    /// The longest packet that is known to fit.
    longest: u32,
    /// For the device's queue.
    pub priority: u32,
    pub exit: Exit,
    /// The identification of the next outer packet.
    pub id: u16,
    /// The ticket of the last packet that went the ordinary way.
    last: Ticket,
    /// 0 unless it is held; then 1, and one more for each answer.
    held: u16,
}

/// A packet that is on the ordinary way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Question {
    pub key: Key,
    details: Details,
    /// Counted from now, so that a rule which is added while the packet is under way holds in time as well.
    until: u64,
    epoch: u32,
    longest: u32,
    /// A [`Direction`].
    direction: u32,
}

/// What becomes of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Shortcut,
    /// The ordinary way, with a question.
    Ask,
    /// The ordinary way, without.
    Show,
    /// The way says [`Exit::Later`].
    Pass,
}

impl Way {
    /// That of a flow of which nothing is known.
    pub const UNKNOWN: Self = Self {
        envelope: [0; 64],
        uplink: 0,
        ethernet: [0; 16],
        until: 0,
        answered: 0,
        epoch: 0,
        longest: 0,
        device: 0,
        priority: 0,
        exit: Exit::Later,
        id: 0,
        last: NO_TICKET,
        held: 0,
    };

    fn counts(&self, settings: &Settings, now: u64) -> bool {
        now < self.until && self.epoch == settings.epoch
    }

    /// Whether a packet may skip the queue behind the container's port as well. Nothing says when that is empty, so the first packet to
    /// do so may overtake those that came together with it. That is left to TCP, which puts them in order, and to flows that send a
    /// short packet at a time and gain most.
    pub fn arrives_at_once(&self, protocol: u8, now: u64) -> bool {
        self.exit == Exit::Container
            && protocol == TCP
            && self.longest < FULL_SEGMENT
            && now > self.answered + 1
    }

    /// A packet goes the ordinary way, with this ticket.
    pub fn hold(&mut self, ticket: Ticket) {
        (self.last, self.held) = (ticket, self.held.max(1));
    }

    /// Leaves the flow to later programs for the usual time.
    pub fn leave(&mut self, settings: &Settings, now: u64) {
        (self.exit, self.until, self.epoch) = (Exit::Later, now + u64::from(settings.ticks), settings.epoch);
        self.hold(NO_TICKET);
    }

    /// The packet of a question has come out, perhaps not for the last time: it passes a tunnel's device before the uplink, and a copy
    /// that a rule makes leaves before it. Where and with which headers, the caller has noted.
    pub fn learn(&mut self, question: &Question, ticket: Ticket, exit: Exit, settings: &Settings, now: u64) {
        if self.exit != Exit::Later && self.counts(settings, now) {
            // Not for longer, or what was seen to fit before would never be asked for again.
            self.longest = self.longest.max(question.longest);
        } else {
            (self.until, self.epoch, self.longest) = (question.until, question.epoch, question.longest);
        }
        (self.exit, self.answered) = (exit, now);
        let is_free = ticket == self.last || self.held == 0 || self.held >= MOST_IN_QUEUES;
        self.held = if is_free { 0 } else { self.held + 1 };
    }
}

/// Decides about a packet at the tick `now`, by what is known of its flow.
pub fn step(packet: &Packet, way: &Way, settings: &Settings, now: u64) -> Step {
    if !packet.is_plain || (packet.flow.protocol == TCP && settings.has_tcp == 0) {
        return Step::Show;
    }
    if !way.counts(settings, now) {
        Step::Ask
    } else if way.exit == Exit::Later {
        Step::Pass
    } else if way.held == 0 && packet.longest <= way.longest && packet.signal == Signal::None {
        Step::Shortcut
    } else {
        Step::Ask
    }
}

/// Whether a packet of this length can take an exit at all.
pub fn fits(exit: Exit, bytes: u32) -> bool {
    exit != Exit::Tunnel || bytes <= vxlan::LONGEST
}

impl Question {
    /// Makes it one about this packet.
    pub fn ask(&mut self, key: &Key, packet: &Packet, direction: Direction, settings: &Settings, now: u64) {
        self.key = *key;
        self.details = packet.details;
        (self.until, self.epoch) = (now + u64::from(settings.ticks), settings.epoch);
        (self.longest, self.direction) = (packet.longest.max(ALWAYS_FITS), direction as u32);
    }

    /// Whether this is its packet, unchanged but for having passed so many routers.
    pub fn is_about(&self, packet: &Packet, direction: Direction, routers: u8) -> bool {
        let flow = Flow { hops: packet.flow.hops.wrapping_add(routers), ..packet.flow };
        self.direction == direction as u32
            && packet.is_plain
            && self.details == packet.details
            && self.key.flow == flow
    }
}
