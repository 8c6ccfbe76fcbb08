//! What the shortcut learns from the host's answers, and when it uses that.
//!
//! The ordinary way has queues that the shortcut lacks. So that no packet overtakes another, a flow's way is *held* from
//! the moment that a packet goes the ordinary way until the last such packet has come out.
//!
//! A *peer* has a way too, in each direction: what the host does with the tunnel's outer packets. Packets of a *young*
//! TCP connection take that one when they cannot take their own. The host's rules then see them as inner packets only.

use crate::packet::{Packet, Signal, TCP};
use crate::question::{NO_TICKET, Question, Term, Ticket};
use crate::rewrite::Rewrite;
use crate::shortcut::Settings;
use crate::vxlan::Envelope;
use crate::{at, settle};

/// A stream of TCP has no shorter packets than this.
const FULL_SEGMENT: u32 = 1200;
/// A flow stays held for so many answers to other packets than its last. A host that cannot keep up never sees the last
/// one come out.
const MOST_IN_QUEUES: u16 = 4096;

/// How a packet is handed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Not at all: the flow is left to the host, and to the programs at later devices.
    Later,
    /// It leaves by the uplink or the overlay's device, with an Ethernet header.
    Frame,
    /// The same by a device that has no Ethernet headers.
    Bare,
    /// It leaves by a container's port.
    Port,
    /// The same, or it [arrives at once](Way::arrives_at_once) at the port's other end.
    Container,
}

impl Exit {
    pub fn is_port(self) -> bool {
        matches!(self, Self::Port | Self::Container)
    }
}

/// Where and how a question's packet has come out.
#[derive(Debug, Clone, Copy)]
pub struct Answer<'a> {
    pub exit: Exit,
    pub device: u32,
    /// The frame's two hardware addresses; 0 at a bare device.
    pub addresses: &'a [u8; 12],
    pub packet: &'a Packet,
}

/// What the host did with a packet of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Way {
    pub term: Term,
    /// The tick of the last answer, but for those of a handshake, which may be overtaken.
    answered: u64,
    pub rewrite: Rewrite,
    pub addresses: [u8; 12],
    /// 0 until the first answer.
    pub device: u32,
    /// What the device's queues go by.
    pub priority: u32,
    pub hash: u32,
    /// The ticket of the last packet that went the ordinary way.
    last: Ticket,
    /// 0 unless it is held; then 1, and one more for each answer.
    held: u16,
    /// The identification of the next outer packet.
    pub id: u16,
    pub exit: Exit,
    /// Whether it is TCP in its first term, and no packet has gone the whole ordinary way. The peer's way would overtake
    /// that one.
    pub is_young: bool,
    /// If `device` is the tunnel's: the longest packet that has then left by `uplink`, in `envelope`.
    pub wrapped: u32,
    pub uplink: u32,
    pub envelope: Envelope,
}

/// What becomes of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Shortcut,
    /// The ordinary way, with a question.
    Ask,
    /// The ordinary way, without.
    Pass,
}

/// That of a flow of which nothing is known.
impl Default for Way {
    fn default() -> Self {
        Self {
            term: Term::default(),
            answered: 0,
            rewrite: Rewrite::default(),
            addresses: [0; 12],
            device: 0,
            priority: 0,
            hash: 0,
            last: NO_TICKET,
            held: 0,
            id: 0,
            exit: Exit::Later,
            is_young: true,
            wrapped: 0,
            uplink: 0,
            envelope: [0; 64],
        }
    }
}

impl Way {
    /// Decides about a packet of its flow at the tick `now`.
    pub fn step(&mut self, packet: &Packet, settings: &Settings, now: u64) -> Step {
        if matches!(packet.signal, Signal::Opens | Signal::Accepts) {
            self.forget();
        }
        settle(self);
        let counts = self.term.counts(settings, now);
        if !counts {
            self.is_young &= self.term.until == 0 && packet.flow.protocol == TCP;
        }
        settle(self);
        if !settings.takes(packet) {
            self.is_young = false;
            self.hold(NO_TICKET);
            return Step::Pass;
        }
        match packet.signal {
            // Its answer would say little: rules treat a connection's first packet in their own way.
            Signal::Opens => Step::Pass,
            // Connection tracking is to see the last acknowledgement too.
            Signal::Closes | Signal::Resets => {
                self.leave(settings, now);
                Step::Pass
            }
            _ if !counts => Step::Ask,
            _ if self.exit == Exit::Later => Step::Pass,
            _ if self.held == 0 && packet.longest <= self.term.longest => Step::Shortcut,
            _ => Step::Ask,
        }
    }

    /// Addresses and ports are in use for a new connection, which the host may lead elsewhere.
    pub fn forget(&mut self) {
        (self.term.until, self.device, self.uplink, self.is_young) = (0, 0, 0, true);
        self.hold(NO_TICKET);
    }

    /// Whether the host has seen all of the connection's packets, because none has been answered since its SYN.
    pub fn is_opening(&self) -> bool {
        self.term.until == 0 && self.held != 0
    }

    /// Whether a packet may skip the queue behind the container's port as well. Nothing says when that is empty, so the
    /// first packet to do so may overtake those that came together with it. That is left to TCP, which puts them in
    /// order, and to flows that send a short packet at a time and gain most.
    pub fn arrives_at_once(&self, now: u64) -> bool {
        self.exit == Exit::Container
            && self.rewrite.to.protocol == TCP
            && self.term.longest < FULL_SEGMENT
            && now > self.answered + 1
    }

    /// A packet goes the ordinary way, with this ticket.
    pub fn hold(&mut self, ticket: Ticket) {
        (self.last, self.held) = (ticket, self.held.max(1));
    }

    /// Leaves the flow to the host for a term, whatever that answers meanwhile.
    pub fn leave(&mut self, settings: &Settings, now: u64) {
        (self.exit, self.term) = (Exit::Later, Term::new(0, settings, now));
        self.hold(NO_TICKET);
    }

    /// The same after an answer that cannot be repeated.
    pub fn refuse(&mut self, settings: &Settings, now: u64) {
        self.is_young = false;
        self.leave(settings, now);
    }

    /// Notes an answer. One that differs from the last counts only when it is given again in the next term: it may be a
    /// rule's copy, or a packet that was not translated because it is damaged.
    pub fn learn(&mut self, question: &Question, answer: Answer<'_>, settings: &Settings, now: u64) {
        if self.device != answer.device
            || self.addresses != *answer.addresses
            || self.rewrite.to != answer.packet.flow
        {
            if self.device != 0 {
                self.refuse(settings, now);
            }
            (self.device, self.addresses) = (answer.device, *answer.addresses);
            self.rewrite.learn(&question.key.flow, &answer.packet.flow);
        }
        settle(self);
        self.renew(&question.term, answer.exit, settings, now);
        if answer.packet.has_data || !self.is_young {
            self.answered = now;
        }
    }

    /// Begins a term unless one is running. That one is not prolonged, or what was seen to fit before would never be
    /// asked for again.
    pub fn renew(&mut self, term: &Term, exit: Exit, settings: &Settings, now: u64) {
        if self.term.counts(settings, now) {
            self.term.longest = self.term.longest.max(term.longest);
        } else {
            (self.exit, self.wrapped, self.term) = (exit, 0, *term);
        }
    }

    /// The packet with this ticket has come out.
    pub fn release(&mut self, ticket: Ticket) {
        let is_free = ticket == self.last || self.held == 0 || self.held >= MOST_IN_QUEUES;
        self.held = if is_free { 0 } else { self.held + 1 };
    }

    /// Notes how a packet of this length has left the host behind the tunnel's device. As in [`Self::learn`], a new
    /// next hop has to be seen twice.
    pub fn learn_envelope(&mut self, envelope: &Envelope, uplink: u32, longest: u32) {
        let is_same = self.uplink == uplink && at::<8>(&self.envelope, 0) == at(envelope, 0);
        self.wrapped = if is_same || self.uplink == 0 { self.wrapped.max(longest) } else { 0 };
        (self.envelope, self.uplink) = (*envelope, uplink);
    }

    /// Whether this way of a peer takes the packet.
    pub fn carries(&self, packet: &Packet, settings: &Settings, now: u64) -> bool {
        packet.is_plain && packet.longest <= self.wrapped && self.term.counts(settings, now)
    }
}
