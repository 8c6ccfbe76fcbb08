//! The ingress side of the eBPF fast path, which runs where packets enter the host's network stack.
//!
//! A packet with a valid entry in the flow cache is redirected to its egress device. Any other packet takes
//! the slow path (bridge, netfilter and routing). It may be tagged as a *sample*, from which the egress
//! programs then learn the entry. A *peer entry* caches only the VXLAN step for one remote host, and serves
//! new TCP connections that cannot use their own entry yet.
//!
//! The functions that return `Option<Verdict>` return `None` to leave the packet on the slow path.

use super::{
    Link, ON_SHORTCUT, Processor, QUESTIONS, RESET, RESETS, RESIDENTS, SETTINGS, START, WAYS, YOUNG,
    inner_bytes,
};
use crate::kernel::{self, Skb, Verdict};
use crate::packet::{Signal, TCP};
use crate::question::{Entrance, NO_TICKET, Origin, Term, Ticket};
use crate::shortcut::QUESTIONS_EACH;
use crate::way::{Step, Way};
use crate::{at, settle, vxlan};

/// Handles a packet from a local container, and records which addresses are behind the container's bridge
/// port.
pub(super) fn from_port(skb: &mut Skb) -> Option<Verdict> {
    // Clear the sample ID, because a container can forge `tc_index`.
    skb.set_ticket(NO_TICKET);
    let here = Processor::this()?;
    here.load(skb, Link::Ethernet)?;
    if here.read(skb, Link::Ethernet).is_some() {
        if let Some(verdict) = here.forward(skb, Link::Ethernet, Entrance::Port) {
            here.tally.sent.shortcut += u64::from(here.packet.segments);
            return Some(verdict);
        }
        here.tally.sent.ordinary += u64::from(here.packet.segments);
        // Each flow is sampled once a second. That is often enough to record its endpoint below, so skip the
        // unsampled packets.
        if here.packet.is_plain && matches!(skb.ticket(), NO_TICKET | YOUNG) {
            return None;
        }
    }
    let version = here.resident.of_sender(skb.ether_type(), here.frame.part(START), skb.device())?;
    if SETTINGS.is_own(&here.resident.address, version) && RESIDENTS.get(&here.resident).is_none() {
        RESIDENTS.set(&here.resident, &here.ticket);
    }
    None
}

/// Handles a packet that arrives at the uplink or the overlay device. A VXLAN packet on the slow path comes
/// here twice: encapsulated at the uplink, and decapsulated at the VXLAN device.
pub(super) fn from_network(skb: &mut Skb, link: Link) -> Option<Verdict> {
    // If the hosts are network namespaces on one machine, the sender's tag arrives with the packet. Keep any
    // other ID, because it may belong to another overlay network on this host.
    if skb.ticket() == ON_SHORTCUT {
        skb.set_ticket(NO_TICKET);
    }
    // Ignore frames that are not addressed to this host (`PACKET_HOST`).
    if skb.addressee() != 0 {
        return None;
    }
    let here = Processor::this()?;
    here.load(skb, link)?;
    if link == Link::Ethernet && SETTINGS.tunnel.receives(here.frame.envelope(), inner_bytes(skb)) {
        here.read(skb, Link::Vxlan).filter(|()| SETTINGS.may_come_in(&here.packet.flow))?;
        here.packet.is_plain &= !vxlan::is_marked(here.frame.envelope(), here.frame.head(Link::Vxlan)[1]);
        skb.set_ticket(NO_TICKET);
        return here.forward(skb, Link::Vxlan, Entrance::Tunnel);
    }
    here.read(skb, link).filter(|()| SETTINGS.may_come_in(&here.packet.flow))?;
    if link == Link::Ethernet && here.see_unwrapped(skb).is_some() {
        // The program at the uplink already tracks this flow. But an earlier connection with the same
        // addresses and ports may have left an entry for this device.
        if matches!(here.packet.signal, Signal::Opens | Signal::Accepts) {
            here.set_key(skb, link, Entrance::Network);
            WAYS.get(&here.key)?.forget();
        }
        return None;
    }
    skb.set_ticket(NO_TICKET);
    here.forward(skb, link, Entrance::Network)
}

/// Returns whether the packet may be sampled. Learning stops when overlayd no longer extends the deadline.
/// Packets that `IPsec` has decrypted are never sampled, because their entry would also admit the same
/// packets unencrypted.
fn may_learn(skb: &Skb) -> bool {
    !skb.has_ipsec() && kernel::nanoseconds() < SETTINGS.learns_until
}

impl Processor {
    /// Returns `Some` if the program at the uplink has already tagged this packet, before decapsulation. If
    /// the packet is a TCP sample that the kernel has decapsulated, it also revalidates the inbound peer
    /// entry.
    fn see_unwrapped(&mut self, skb: &Skb) -> Option<()> {
        if skb.ticket() == YOUNG {
            return (skb.device() == SETTINGS.tunnel_device).then_some(());
        }
        let question = self.question(skb, Link::Ethernet)?;
        if question.key.origin.entrance != Entrance::Tunnel || !question.is_about(&self.packet, skb.hash()) {
            return None;
        }
        if !question.is_carried
            && self.packet.is_plain
            && self.packet.flow.protocol == TCP
            && self.packet.flow == question.key.flow
            && skb.device() == SETTINGS.tunnel_device
        {
            self.peer_key.origin = question.key.origin;
            let peer = self.renew_peer(question)?;
            peer.wrapped = peer.term.longest;
        }
        Some(())
    }

    /// Builds the flow cache key of the current packet in `self.key`.
    fn set_key(&mut self, skb: &Skb, link: Link, entrance: Entrance) {
        let (device, envelope) = (skb.device(), self.frame.envelope());
        self.key.flow = self.packet.flow;
        let (addresses, host) = match link {
            Link::Ethernet => (at(envelope, 0), [0; 4]),
            Link::Bare => ([0; 12], [0; 4]),
            Link::Vxlan => (vxlan::inner_addresses(envelope), vxlan::sender(envelope)),
        };
        self.key.origin = Origin { addresses, device, host, entrance };
        settle(self);
    }

    /// Redirects the packet if its flow entry or its peer entry allows that, and samples it if the flow needs
    /// revalidation. Returns `None` to leave the packet on the slow path.
    fn forward(&mut self, skb: &mut Skb, link: Link, entrance: Entrance) -> Option<Verdict> {
        self.set_key(skb, link, entrance);
        let way = match WAYS.get(&self.key) {
            Some(way) => way,
            None => self.new_way(skb)?,
        };
        settle(self);
        let signal = self.packet.signal;
        match signal {
            // This SYN reuses the ports of a connection whose reset overlayd has not reported yet. Conntrack
            // would treat it as part of the old connection, and skip the firewall rules. Drop it, and the
            // client retransmits it.
            Signal::Opens if self.follows_reset(way) && kernel::nanoseconds() < SETTINGS.learns_until => {
                return Some(Verdict::DROP);
            }
            // It is too late to report the old reset: overlayd would close the conntrack entry of the new
            // connection.
            Signal::Opens | Signal::Accepts if self.is_reset() => RESETS.remove(&self.connection),
            // Conntrack may have missed packets and ignore this RST, so have the egress program record it.
            Signal::Resets if !way.is_opening() => skb.set_ticket(RESET),
            _ => {}
        }
        // This kernel cannot decapsulate GRO packets in eBPF. Leave them to the program at the overlay
        // device, together with the rest of their flow, so that the packets stay in order.
        if link == Link::Vxlan && skb.segment_bytes() != 0 && !SETTINGS.unwraps_joined() {
            way.refuse(&SETTINGS, kernel::ticks());
            return None;
        }
        // Reuse the hash of the samples. Otherwise a qdisc would compute one from the rewritten headers, and
        // treat the sampled and the redirected packets as different flows.
        if entrance == Entrance::Port && skb.hash() == 0 && way.hash != 0 {
            skb.set_hash(way.hash);
        }
        match way.step(&self.packet, &SETTINGS, kernel::ticks()) {
            Step::Shortcut => return self.take(skb, link, way),
            Step::Ask if may_learn(skb) => self.ask(skb, link, way),
            Step::Ask => way.hold(NO_TICKET),
            Step::Pass if way.is_young && skb.ticket() == NO_TICKET => skb.set_ticket(YOUNG),
            Step::Pass => return None,
        }
        // The inner packet takes the slow path. A new connection can still skip the kernel's decapsulation by
        // using the peer entry.
        if link != Link::Vxlan || !way.is_young {
            return None;
        }
        // If there is no valid peer entry, `?` returns with the flag cleared. This packet then takes the
        // entire slow path, and later packets must not overtake it.
        way.is_young = false;
        self.peer_key.origin = self.key.origin;
        let until = self.peer_way()?.term.until;
        way.is_young = true;
        // The firewall does not see this outer packet, so the sample's result must expire with the peer
        // entry.
        self.ticket = skb.ticket().into();
        if let Some(question) = QUESTIONS.get(&self.ticket) {
            (question.term.until, question.is_carried) = (until, true);
        }
        self.carry_in(skb)
    }

    /// Returns whether the packet's receiver has sent a RST that overlayd has yet to report to conntrack.
    /// Leaves the key in `self.reset_key`.
    fn is_reset(&mut self) -> bool {
        self.connection = self.packet.flow;
        (self.connection.class, self.connection.hops) = (0, 0);
        RESETS.get(&self.connection).is_some()
    }

    /// Returns whether either end of the entry's previous connection has sent a RST that overlayd has yet to
    /// report to conntrack.
    fn follows_reset(&mut self, way: &Way) -> bool {
        way.device != 0 && {
            self.connection.reply_to(&way.rewrite.to);
            RESETS.get(&self.connection).is_some() || self.is_reset()
        }
    }

    /// Inserts a blank entry for a new flow, unless the packet cannot be sampled.
    fn new_way(&mut self, skb: &Skb) -> Option<&'static mut Way> {
        if !SETTINGS.takes(&self.packet) || !may_learn(skb) {
            return None;
        }
        self.way.is_young = true;
        // Start at a random IP ID, to avoid the IDs of the kernel's own packets and of other flows.
        self.way.id = kernel::random();
        WAYS.set(&self.key, &self.way);
        WAYS.get(&self.key)
    }

    /// Records the packet in the next slot of this CPU's ring of samples, and tags it with the slot's ID. The
    /// entry is held, so the flow stays on the slow path until the packet reaches an egress program.
    fn ask(&mut self, skb: &mut Skb, link: Link, way: &mut Way) {
        self.packet.read_details(self.frame.head(link));
        self.asked = self.asked.wrapping_add(1);
        self.ticket = 1 + kernel::processor() * QUESTIONS_EACH + self.asked % QUESTIONS_EACH;
        way.hash = skb.make_hash();
        if let Some(question) = QUESTIONS.get(&self.ticket) {
            question.key = self.key;
            settle(question);
            question.details = self.packet.details;
            (question.hash, question.is_carried) = (way.hash, false);
            settle(question);
            question.term = Term::new(self.packet.longest, &SETTINGS, kernel::ticks());
            skb.set_ticket(Ticket::try_from(self.ticket).unwrap_or(NO_TICKET));
        }
        way.hold(skb.ticket());
    }
}
