//! The entries of the eBPF fast path's flow cache, and the decision which path a packet takes.
//!
//! A [`FlowEntry`] records what the slow path (the kernel's bridge, netfilter and routing) did with a sampled
//! packet. It is valid for about a second, and then the flow is sampled again.
//!
//! The slow path has queues that the fast path bypasses. To prevent reordering, an entry is *held* from the
//! moment that a packet of its flow enters the slow path until the last such packet has left it. A held entry
//! is not used.
//!
//! The cache also has a *peer entry* for each remote host and direction, which records what the kernel does
//! with the outer VXLAN packets. A *new* TCP connection (see [`FlowEntry::is_new_connection`]) uses the peer
//! entry while it cannot use its own. The host's firewall then sees only the inner packets.

use crate::packet::{Packet, Signal, TCP};
use crate::question::{NO_TICKET, Question, Term, Ticket};
use crate::rewrite::Rewrite;
use crate::shortcut::Settings;
use crate::vxlan::Envelope;
use crate::{at, settle};

/// A bulk TCP transfer has packets of at least this length.
const FULL_SEGMENT: u32 = 1200;
/// A hold ends after this many samples have completed, even if later ones are still in flight. On an
/// overloaded host the slow path never drains, so the hold would otherwise last forever.
const MOST_IN_QUEUES: u16 = 4096;

/// Where the fast path redirects a flow's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The packets are not redirected. The kernel handles them, and so may the programs at later devices.
    Later,
    /// To the uplink or the overlay device, with an Ethernet header.
    Frame,
    /// To an uplink or overlay device that has no Ethernet headers, such as `ipip`.
    Bare,
    /// To a container's bridge port.
    Port,
    /// To a bridge port whose peer device is in another network namespace. Packets [may be delivered
    /// directly](FlowEntry::can_redirect_peer) to that device.
    Container,
}

impl Exit {
    pub fn is_port(self) -> bool {
        matches!(self, Self::Port | Self::Container)
    }
}

/// Where a sampled packet left the slow path, and with which headers.
#[derive(Debug, Clone, Copy)]
pub struct Answer<'a> {
    pub exit: Exit,
    pub device: u32,
    /// The frame's destination and source MAC addresses, or zeros at an L3 device.
    pub addresses: &'a [u8; 12],
    pub packet: &'a Packet,
}

/// An entry of the flow cache: how the kernel forwarded a sampled packet of the flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Way {
    pub term: Term,
    /// When the last sample completed, in jiffies. Handshake packets do not update it, because overtaking
    /// them is harmless.
    answered: u64,
    pub rewrite: Rewrite,
    /// The destination and source MAC addresses at egress.
    pub addresses: [u8; 12],
    /// The index of the egress device, or 0 until the first sample completes.
    pub device: u32,
    /// The sampled packet's `skb->priority`, by which the device's qdisc classifies packets.
    pub priority: u32,
    /// The sampled packet's flow hash, by which the device selects a queue.
    pub hash: u32,
    /// The sample ID of the last packet that entered the slow path, or `NO_SAMPLE` if that packet was not
    /// sampled.
    last: Ticket,
    /// 0 if the entry is not held. Otherwise 1 plus the number of samples that have completed during the
    /// hold.
    held: u16,
    /// The IPv4 identification field of the next outer packet.
    pub id: u16,
    pub exit: Exit,
    /// Whether the flow may use a peer entry. That is true for a TCP connection in its first validity period,
    /// until one of its packets takes the entire slow path, including the kernel's VXLAN code. Packets that
    /// use the peer entry could overtake that packet.
    pub is_young: bool,
    /// The length of the largest packet that the fast path may encapsulate itself, or 0 for none. If `device`
    /// is the VXLAN device, this is the largest sample that has then left through `uplink` with
    /// `outer_headers`. In an inbound peer entry it limits decapsulation instead.
    pub wrapped: u32,
    /// The index of the device through which the encapsulated sample left the host, or 0 if it is unknown.
    pub uplink: u32,
    pub envelope: Envelope,
}

/// The path that a packet takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The packet is rewritten and redirected as its flow entry says.
    Shortcut,
    /// The packet takes the slow path as a sample.
    Ask,
    /// The packet takes the slow path, and is not sampled.
    Pass,
}

/// The default entry describes a flow about which nothing has been learned.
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
    /// Decides which path a packet of this flow takes, and updates the entry's connection state. `now` is in
    /// jiffies.
    pub fn step(&mut self, packet: &Packet, settings: &Settings, now: u64) -> Step {
        if matches!(packet.signal, Signal::Opens | Signal::Accepts) {
            self.forget();
        }
        settle(self);
        let counts = self.term.counts(settings, now);
        if !counts {
            // An expiry time of 0 means that the first validity period has not begun yet.
            self.is_young &= self.term.until == 0 && packet.flow.protocol == TCP;
        }
        settle(self);
        if !settings.takes(packet) {
            self.is_young = false;
            self.hold(NO_TICKET);
            return Step::Pass;
        }
        match packet.signal {
            // A SYN is a poor sample, because firewall rules treat the first packet of a connection
            // specially.
            Signal::Opens => Step::Pass,
            // Keep the flow on the slow path, so that conntrack also sees the final ACK.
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

    /// Discards what was learned. A new connection is reusing the addresses and ports, and the kernel may
    /// forward it elsewhere.
    pub fn forget(&mut self) {
        (self.term.until, self.device, self.uplink, self.is_young) = (0, 0, 0, true);
        self.hold(NO_TICKET);
    }

    /// Returns whether no sample has completed since the connection's SYN. If so, conntrack has seen all of
    /// its packets.
    pub fn is_opening(&self) -> bool {
        self.term.until == 0 && self.held != 0
    }

    /// Returns whether a packet may be delivered with `bpf_redirect_peer`, which also bypasses the queue
    /// behind the container's port.
    ///
    /// The programs cannot tell when that queue is empty, so the first such packet may overtake packets that
    /// arrived together with it. This is therefore limited to TCP, which restores the order, and to flows
    /// that send one small packet at a time, which gain the most.
    pub fn arrives_at_once(&self, now: u64) -> bool {
        self.exit == Exit::Container
            && self.rewrite.to.protocol == TCP
            && self.term.longest < FULL_SEGMENT
            && now > self.answered + 1
    }

    /// Holds the entry because a packet with this sample ID enters the slow path. See [`Self::release`].
    pub fn hold(&mut self, ticket: Ticket) {
        (self.last, self.held) = (ticket, self.held.max(1));
    }

    /// Keeps the flow on the slow path for one validity period, regardless of samples that complete in the
    /// meantime.
    pub fn leave(&mut self, settings: &Settings, now: u64) {
        (self.exit, self.term) = (Exit::Later, Term::new(0, settings, now));
        self.hold(NO_TICKET);
    }

    /// Suspends the entry after a result that the fast path cannot reproduce. The flow also stops using the
    /// peer entry.
    pub fn refuse(&mut self, settings: &Settings, now: u64) {
        self.is_young = false;
        self.leave(settings, now);
    }

    /// Records the result of a sample. A result that differs from the previous one is used only if the next
    /// validity period confirms it. It might come from a copy that a rule has made, or from a corrupt packet
    /// that NAT has skipped.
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

    /// Starts a new validity period, or only raises the size limit if the entry is still valid. A running
    /// period is never extended, because samples of small packets would then keep large packets from ever
    /// being revalidated.
    pub fn renew(&mut self, term: &Term, exit: Exit, settings: &Settings, now: u64) {
        if self.term.counts(settings, now) {
            self.term.longest = self.term.longest.max(term.longest);
        } else {
            (self.exit, self.wrapped, self.term) = (exit, 0, *term);
        }
    }

    /// Records that the packet with this sample ID has left the slow path. The hold ends if no packet has
    /// entered after it.
    pub fn release(&mut self, ticket: Ticket) {
        let is_free = ticket == self.last || self.held == 0 || self.held >= MOST_IN_QUEUES;
        self.held = if is_free { 0 } else { self.held + 1 };
    }

    /// Records the outer headers and the uplink with which an encapsulated sample of `max_len` bytes left the
    /// host. As in [`Self::learn`], a changed next hop is used only after it has been seen twice.
    pub fn learn_envelope(&mut self, envelope: &Envelope, uplink: u32, longest: u32) {
        // The outer headers begin with the MAC address of the next hop.
        let is_same = self.uplink == uplink && at::<8>(&self.envelope, 0) == at(envelope, 0);
        self.wrapped = if is_same || self.uplink == 0 { self.wrapped.max(longest) } else { 0 };
        (self.envelope, self.uplink) = (*envelope, uplink);
    }

    /// Returns whether this peer entry is valid for encapsulating or decapsulating the packet.
    pub fn carries(&self, packet: &Packet, settings: &Settings, now: u64) -> bool {
        packet.is_plain && packet.longest <= self.wrapped && self.term.counts(settings, now)
    }
}
