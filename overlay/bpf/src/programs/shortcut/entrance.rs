//! Where packets come into the host: finds their way, or asks for it.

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

pub(super) fn from_port(skb: &mut Skb) -> Option<Verdict> {
    // A container can set one.
    skb.set_ticket(NO_TICKET);
    let here = Processor::this()?;
    here.load(skb, Link::Ethernet)?;
    if here.read(skb, Link::Ethernet).is_some() {
        if let Some(verdict) = here.forward(skb, Link::Ethernet, Entrance::Port) {
            here.tally.sent.shortcut += u64::from(here.packet.segments);
            return Some(verdict);
        }
        here.tally.sent.ordinary += u64::from(here.packet.segments);
        // Its flow asks once a term, which is often enough for what follows.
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

pub(super) fn from_network(skb: &mut Skb, link: Link) -> Option<Verdict> {
    // Where hosts are network namespaces, the ticket comes along. Any other may be another network's on this host.
    if skb.ticket() == ON_SHORTCUT {
        skb.set_ticket(NO_TICKET);
    }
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
        // The program at the uplink looks after it. An earlier connection may have left a way from here.
        if matches!(here.packet.signal, Signal::Opens | Signal::Accepts) {
            here.set_key(skb, link, Entrance::Network);
            WAYS.get(&here.key)?.forget();
        }
        return None;
    }
    skb.set_ticket(NO_TICKET);
    here.forward(skb, link, Entrance::Network)
}

/// A way for decrypted packets would let in the same ones unencrypted.
fn may_learn(skb: &Skb) -> bool {
    !skb.has_ipsec() && kernel::nanoseconds() < SETTINGS.learns_until
}

impl Processor {
    /// `Some` if the packet has its ticket from the uplink. If the host has taken it out of the tunnel, that is an answer
    /// for its peer.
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

    /// Sends the packet on if its way, or its peer's, is known. `None` leaves it to the host.
    fn forward(&mut self, skb: &mut Skb, link: Link, entrance: Entrance) -> Option<Verdict> {
        self.set_key(skb, link, entrance);
        let way = match WAYS.get(&self.key) {
            Some(way) => way,
            None => self.new_way(skb)?,
        };
        settle(self);
        let signal = self.packet.signal;
        match signal {
            // Connection tracking would take it for a part of the connection that was reset, and ask no rule. The client
            // sends it again.
            Signal::Opens if self.follows_reset(way) && kernel::nanoseconds() < SETTINGS.learns_until => {
                return Some(Verdict::DROP);
            }
            // Too late: overlayd would end the new connection's entry.
            Signal::Opens | Signal::Accepts if self.is_reset() => RESETS.remove(&self.connection),
            Signal::Resets if !way.is_opening() => skb.set_ticket(RESET),
            _ => {}
        }
        // Such packets are left to the program at the overlay's device, with all others of their flow so that they keep
        // their order.
        if link == Link::Vxlan && skb.segment_bytes() != 0 && !SETTINGS.unwraps_joined() {
            way.refuse(&SETTINGS, kernel::ticks());
            return None;
        }
        // Otherwise a queue would work it out from the changed headers, and take the asking packets for another flow.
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
        if link != Link::Vxlan || !way.is_young {
            return None;
        }
        way.is_young = false;
        self.peer_key.origin = self.key.origin;
        let until = self.peer_way()?.term.until;
        way.is_young = true;
        self.ticket = skb.ticket().into();
        if let Some(question) = QUESTIONS.get(&self.ticket) {
            (question.term.until, question.is_carried) = (until, true);
        }
        self.carry_in(skb)
    }

    /// Whether the packet's receiver has sent a reset of which overlayd has yet to tell connection tracking.
    fn is_reset(&mut self) -> bool {
        self.connection = self.packet.flow;
        (self.connection.class, self.connection.hops) = (0, 0);
        RESETS.get(&self.connection).is_some()
    }

    /// The same for either end of the connection that has had this way.
    fn follows_reset(&mut self, way: &Way) -> bool {
        way.device != 0 && {
            self.connection.reply_to(&way.rewrite.to);
            RESETS.get(&self.connection).is_some() || self.is_reset()
        }
    }

    /// Makes room for a new flow, if it will ask.
    fn new_way(&mut self, skb: &Skb) -> Option<&'static mut Way> {
        if !SETTINGS.takes(&self.packet) || !may_learn(skb) {
            return None;
        }
        self.way.is_young = true;
        // Far from the numbers of the host's own packets, and of other flows.
        self.way.id = kernel::random();
        WAYS.set(&self.key, &self.way);
        WAYS.get(&self.key)
    }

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
