//! The shortcut: at each end of the host one program sends packets on or asks for their way, and one sees what the host has answered.
//!
//! ```text
//!             from_container  ----------------------------------->  leaving
//! container                     bridge, packet filter, routes                  overlay's device, uplink
//!             to_container    <-----------------------------------  arriving
//! ```

use super::{PEERS, count};
use crate::kernel::{self, Map, Refused, Skb, Verdict, given, programs};
use crate::packet::{
    ETHER_IPV4, ETHERNET_BYTES, Flow, HEAD_BYTES, HOP_BYTES, IPV4_BYTES, IPV6_HOP_IN_SUM, Packet, Signal,
    Size, one_hop_on,
};
use crate::resident::{FRAME_BYTES, Resident};
use crate::shortcut::{Direction, ProcessorBytes, QUESTIONS_EACH, Settings, Tally};
use crate::tunnel::{KnownPeer, PeerKey};
use crate::vxlan::{self, ENVELOPE_BYTES, Envelope, OVERHEAD_BYTES};
use crate::way::{Exit, Key, NO_TICKET, Origin, Question, Step, Ticket, Way, fits, step};
use crate::{at, put, settle};

given! {
    SETTINGS: Settings;
    WAYS: Map<Key, Way>;
    /// By ticket. Each processor writes to its own, in turn, so nobody can replace the question of a packet that is passing the host.
    QUESTIONS: Map<u32, Question>;
    PROCESSORS: Map<u32, Processor>;
    /// The values of these two mean nothing.
    RESIDENTS: Map<Resident, u32>;
    /// Connection tracking believes a reset only if it has seen the packets before it, so overlayd tells it of these.
    RESETS: Map<Flow, u32>;
}

/// The ticket of a packet that is on the shortcut.
const ON_SHORTCUT: Ticket = Ticket::MAX;
/// That of a reset, which counts only if the host lets it through.
const RESET: Ticket = Ticket::MAX - 1;

/// What the programs keep for each processor. They work here and not on the stack: see [`settle`].
#[repr(C)]
struct Processor {
    /// First, because overlayd reads no more.
    tally: Tally,
    key: Key,
    packet: Packet,
    /// For a new flow.
    way: Way,
    peer: PeerKey,
    resident: Resident,
    asked: u32,
    /// A key of `QUESTIONS`.
    ticket: u32,
    frame: Frame,
}

// The next processor's begins in another line of the cache.
const _: () = assert!(size_of::<Processor>() + 64 <= size_of::<ProcessorBytes>());

/// The beginning of a frame.
#[repr(C)]
struct Frame([u8; ENVELOPE_BYTES + HEAD_BYTES]);

impl Frame {
    fn envelope(&self) -> &Envelope {
        self.0.first_chunk().unwrap_or(&[0; ENVELOPE_BYTES])
    }

    fn start(&self) -> &[u8; FRAME_BYTES] {
        self.0.first_chunk().unwrap_or(&[0; FRAME_BYTES])
    }

    /// The packet behind headers of this length.
    fn head(&self, headers: usize) -> &[u8; HEAD_BYTES] {
        self.0[headers..].first_chunk().unwrap_or(&[0; HEAD_BYTES])
    }
}

/// What is before a packet at a device.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Ethernet,
    Bare,
    Vxlan,
}

impl Link {
    fn bytes(self) -> u32 {
        match self {
            Self::Ethernet => 14,
            Self::Bare => 0,
            Self::Vxlan => 64,
        }
    }

    /// Where the packet is in a [`Frame`].
    fn place(self) -> usize {
        if self == Self::Vxlan { ENVELOPE_BYTES } else { ETHERNET_BYTES }
    }
}

programs! {
    /// For what comes in by a container's port.
    fn from_container(skb: &mut Skb) {
        send(skb).unwrap_or(Verdict::GO_ON)
    }

    /// For what leaves by the uplink, or by the overlay's device.
    fn leaving(skb: &mut Skb) {
        see_leaving(skb, Link::Ethernet);
        Verdict::GO_ON
    }

    /// The same for a device without Ethernet headers.
    fn leaving_bare(skb: &mut Skb) {
        see_leaving(skb, Link::Bare);
        Verdict::GO_ON
    }

    /// For what comes in by the uplink, or by the overlay's device.
    fn arriving(skb: &mut Skb) {
        receive(skb, Link::Ethernet).unwrap_or(Verdict::GO_ON)
    }

    /// The same for a device without Ethernet headers.
    fn arriving_bare(skb: &mut Skb) {
        receive(skb, Link::Bare).unwrap_or(Verdict::GO_ON)
    }

    /// For what leaves by a port whose other end is a device in another network namespace.
    fn to_container(skb: &mut Skb) {
        see_arriving(skb, Exit::Container);
        Verdict::GO_ON
    }

    /// For what leaves by any other port.
    fn to_port(skb: &mut Skb) {
        see_arriving(skb, Exit::Frame);
        Verdict::GO_ON
    }

    /// overlayd runs it on a frame that is not sent. Returns 1 if the kernel takes the flags for wrapping, plus 2 if those for unwrapping.
    fn try_flags(skb: &mut Skb) {
        let unwraps = skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.unwrap_flags).is_ok();
        let wraps = skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.wrap_flags).is_ok();
        Verdict(i64::from(wraps) + 2 * i64::from(unwraps))
    }
}

fn send(skb: &mut Skb) -> Option<Verdict> {
    let here = Processor::with(skb, Link::Ethernet)?;
    if here.read(skb, Link::Ethernet, Direction::Out).is_some() {
        if let Some(verdict) = here.forward(skb, Link::Ethernet, Direction::Out) {
            here.tally.sent.shortcut += u64::from(here.packet.segments);
            return Some(verdict);
        }
        here.tally.sent.ordinary += u64::from(here.packet.segments);
    }
    let version = here.resident.of_sender(skb.ether_type(), here.frame.start(), skb.device())?;
    if SETTINGS.is_own(&here.resident.address, version) && RESIDENTS.get(&here.resident).is_none() {
        RESIDENTS.set(&here.resident, &here.ticket);
    }
    None
}

fn receive(skb: &mut Skb, link: Link) -> Option<Verdict> {
    if skb.addressee() != 0 {
        return None;
    }
    let here = Processor::with(skb, link)?;
    let verdict = if link == Link::Ethernet
        && SETTINGS.tunnel.receives(here.frame.envelope(), inner_bytes(skb))
    {
        here.read(skb, Link::Vxlan, Direction::In)?;
        here.packet.is_plain &= !vxlan::is_marked(here.frame.envelope(), here.frame.head(ENVELOPE_BYTES)[1]);
        here.forward(skb, Link::Vxlan, Direction::In)
    } else {
        here.read(skb, link, Direction::In)?;
        // The program at the uplink waits for the answer, which makes the way shorter still.
        let asked = here.question(skb, link, Direction::In, 0);
        if asked.is_some_and(|question| question.key.origin.device != skb.device()) {
            return None;
        }
        here.forward(skb, link, Direction::In)
    }?;
    here.tally.received.shortcut += u64::from(here.packet.segments);
    Some(verdict)
}

fn see_leaving(skb: &Skb, link: Link) -> Option<()> {
    if matches!(skb.ticket(), NO_TICKET | ON_SHORTCUT) {
        return None;
    }
    let here = Processor::with(skb, link)?;
    if link == Link::Bare {
        here.answer_leaving(skb, link, Exit::Bare)
    } else if SETTINGS.tunnel.wraps(here.frame.envelope(), inner_bytes(skb))
        && here.answer_leaving(skb, Link::Vxlan, Exit::Tunnel).is_some()
    {
        Some(())
    } else {
        here.answer_leaving(skb, link, Exit::Frame)
    }
}

fn see_arriving(skb: &Skb, exit: Exit) -> Option<()> {
    if skb.ticket() == ON_SHORTCUT {
        return None;
    }
    let here = Processor::with(skb, Link::Ethernet)?;
    here.read(skb, Link::Ethernet, Direction::In)?;
    here.tally.received.ordinary += u64::from(here.packet.segments);
    here.note_reset()?;
    let question = here.question(skb, Link::Ethernet, Direction::In, 1)?;
    here.resident.of_receiver(&here.packet.flow, here.frame.start(), skb.device());
    RESIDENTS.get(&here.resident)?;
    here.learn(skb, question, exit);
    Some(())
}

/// Writes the packet's key of `RESETS` to `room`.
fn connection<'a>(room: &'a mut Flow, packet: &Packet) -> &'a Flow {
    *room = packet.flow;
    (room.class, room.hops) = (0, 0);
    room
}

/// A way for decrypted packets would let in the same ones unencrypted.
fn may_learn(skb: &Skb) -> bool {
    !skb.has_ipsec() && kernel::nanoseconds() < SETTINGS.learns_until
}

/// How long the packet is if the frame is VXLAN.
fn inner_bytes(skb: &Skb) -> u32 {
    skb.bytes().saturating_sub(Link::Vxlan.bytes())
}

impl Processor {
    /// This processor's, with the beginning of the frame.
    fn with(skb: &Skb, link: Link) -> Option<&'static mut Self> {
        let here = PROCESSORS.get(&kernel::processor())?;
        let room = if link == Link::Bare { &mut here.frame.0[ETHERNET_BYTES..] } else { &mut here.frame.0 };
        let bytes = room.len().min(skb.bytes() as usize);
        (bytes >= IPV4_BYTES && skb.read(0, &mut room[..bytes]).is_ok()).then_some(here)
    }

    /// Reads the packet in the frame, if it goes this way.
    fn read(&mut self, skb: &Skb, link: Link, direction: Direction) -> Option<()> {
        let size = Size { bytes: skb.bytes().checked_sub(link.bytes())?, segment: skb.segment_bytes() };
        let ether_type = if link == Link::Vxlan { ETHER_IPV4 } else { skb.ether_type() };
        let is_ip = self.packet.read(ether_type, self.frame.head(link.place()), size);
        // A mark says that the host has plans for it.
        self.packet.is_plain &= skb.mark() | skb.has_vlan_tag() == 0;
        (is_ip && SETTINGS.goes(&self.packet.flow, direction)).then_some(())
    }

    /// Sends the packet on if its way is known. `None` leaves it to the host.
    fn forward(&mut self, skb: &mut Skb, link: Link, direction: Direction) -> Option<Verdict> {
        if matches!(self.packet.signal, Signal::Opens | Signal::Accepts) {
            // The addresses and ports are in use again.
            RESETS.remove(connection(&mut self.key.flow, &self.packet));
        }
        let (device, envelope) = (skb.device(), self.frame.envelope());
        self.key.flow = self.packet.flow;
        self.key.origin = match link {
            Link::Ethernet => Origin { addresses: at(envelope, 0), device, ..Origin::default() },
            Link::Bare => Origin { device, ..Origin::default() },
            Link::Vxlan => Origin {
                addresses: vxlan::inner_addresses(envelope),
                device,
                host: vxlan::sender(envelope),
                is_wrapped: 1,
            },
        };
        settle(self);
        skb.set_ticket(if self.packet.signal == Signal::Resets { RESET } else { NO_TICKET });
        // Such packets are left to the program at the overlay's device, with all others of their flow so that they keep their order.
        let is_joined = link == Link::Vxlan && skb.segment_bytes() != 0 && !SETTINGS.unwraps_joined();
        let way = match WAYS.get(&self.key) {
            Some(way) => way,
            None if is_joined => return None,
            None => self.new_way(skb)?,
        };
        if is_joined {
            way.leave(&SETTINGS, kernel::ticks());
            return None;
        }
        match step(&self.packet, way, &SETTINGS, kernel::ticks()) {
            Step::Shortcut => return self.take(skb, link, way),
            Step::Ask if may_learn(skb) => way.hold(self.ask(skb, link, direction)),
            Step::Ask | Step::Show => way.hold(NO_TICKET),
            Step::Pass => {}
        }
        None
    }

    /// Makes room for a new flow, if its packet will ask.
    fn new_way(&mut self, skb: &Skb) -> Option<&'static mut Way> {
        self.way = Way::UNKNOWN;
        if step(&self.packet, &self.way, &SETTINGS, 0) != Step::Ask || !may_learn(skb) {
            return None;
        }
        // Far from the numbers of the host's own packets, and of other flows.
        self.way.id = kernel::random();
        WAYS.set(&self.key, &self.way);
        WAYS.get(&self.key)
    }

    fn ask(&mut self, skb: &mut Skb, link: Link, direction: Direction) -> Ticket {
        self.packet.read_details(self.frame.head(link.place()));
        self.asked = self.asked.wrapping_add(1);
        self.ticket = 1 + kernel::processor() * QUESTIONS_EACH + self.asked % QUESTIONS_EACH;
        if let Some(question) = QUESTIONS.get(&self.ticket) {
            question.ask(&self.key, &self.packet, direction, &SETTINGS, kernel::ticks());
            skb.set_ticket(Ticket::try_from(self.ticket).unwrap_or(NO_TICKET));
        }
        skb.ticket()
    }

    /// The question about this packet, which has passed so many routers since.
    fn question(
        &mut self,
        skb: &Skb,
        link: Link,
        direction: Direction,
        routers: u8,
    ) -> Option<&'static mut Question> {
        self.ticket = Some(skb.ticket()).filter(|ticket| *ticket != NO_TICKET)?.into();
        self.packet.read_details(self.frame.head(link.place()));
        QUESTIONS.get(&self.ticket).filter(|question| question.is_about(&self.packet, direction, routers))
    }

    fn answer_leaving(&mut self, skb: &Skb, link: Link, exit: Exit) -> Option<()> {
        self.read(skb, link, Direction::Out)?;
        self.note_reset()?;
        let question = self.question(skb, link, Direction::Out, 1)?;
        self.learn(skb, question, exit);
        Some(())
    }

    /// The packet has passed the host. `None` if it is a reset.
    fn note_reset(&mut self) -> Option<()> {
        if self.packet.signal != Signal::Resets {
            return Some(());
        }
        RESETS.set(connection(&mut self.key.flow, &self.packet), &self.ticket);
        None
    }

    fn learn(&self, skb: &Skb, question: &Question, exit: Exit) {
        if let Some(way) = WAYS.get(&question.key).filter(|_| !skb.has_ipsec()) {
            if exit == Exit::Tunnel {
                way.envelope = *self.frame.envelope();
                way.uplink = skb.device();
            } else {
                (way.ethernet, way.device) = (at(&self.frame.0, 0), skb.device());
            }
            way.priority = skb.priority();
            settle(way);
            way.learn(question, skb.ticket(), exit, &SETTINGS, kernel::ticks());
        }
    }

    /// Gives the packet the headers of its way, and hands it over. `None` if it is as it was.
    fn take(&mut self, skb: &mut Skb, link: Link, way: &mut Way) -> Option<Verdict> {
        let exit = way.exit;
        if !fits(exit, skb.bytes().wrapping_sub(link.bytes())) {
            return None;
        }
        let written = match (link, exit) {
            (Link::Ethernet, Exit::Tunnel) => {
                let peer = self.peer(at(&vxlan::inner_addresses(&way.envelope), 0))?;
                skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.wrap_flags).ok()?;
                count(
                    &mut peer.sent,
                    self.packet.segments,
                    self.packet.wire_bytes + 14 * self.packet.segments,
                );
                self.write_tunnel(skb, way)
            }
            (Link::Ethernet, _) => self.write_frame(skb, link, way),
            (Link::Bare, _) => {
                skb.add_header(ETHERNET_BYTES).ok()?;
                self.write_frame(skb, link, way)
            }
            (Link::Vxlan, _) => {
                let peer = self.peer(at(&self.key.origin.addresses, 6))?;
                skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.unwrap_flags).ok()?;
                skb.drop_checked_checksum();
                count(&mut peer.received, self.packet.segments, skb.bytes());
                self.write_frame(skb, link, way)
            }
        };
        if written.is_err() {
            return Some(Verdict::DROP);
        }
        skb.set_priority(way.priority);
        skb.set_ticket(ON_SHORTCUT);
        Some(match exit {
            Exit::Tunnel => kernel::send_by(way.uplink),
            Exit::Bare if SETTINGS.needs_route != 0 => kernel::route_by(way.device),
            // Before Linux 5.13 the kernel would lose the header that was just added.
            _ if link != Link::Bare && way.arrives_at_once(self.packet.flow.protocol, kernel::ticks()) => {
                kernel::arrive_behind(way.device)
            }
            _ => kernel::send_by(way.device),
        })
    }

    /// Puts the beginning of the packet, as a router passes it on, from its place in the frame to that for another link.
    fn move_head(&mut self, from: Link, to: Link) {
        let head = at::<HOP_BYTES>(&self.frame.0, from.place());
        put(&mut self.frame.0, to.place(), head);
        settle(self);
        if let Some(head) = self.frame.0[to.place()..].first_chunk_mut() {
            one_hop_on(head);
        }
        settle(self);
    }

    /// Writes the way's outer headers into the room that there is for them, and the beginning of the packet.
    fn write_tunnel(&mut self, skb: &mut Skb, way: &mut Way) -> Result<(), Refused> {
        self.move_head(Link::Ethernet, Link::Vxlan);
        let class = self.frame.0[ENVELOPE_BYTES + 1];
        let envelope = self.frame.0.first_chunk_mut().ok_or(Refused)?;
        *envelope = way.envelope;
        settle(envelope);
        vxlan::fill_in(envelope, inner_bytes(skb), class, way.id);
        way.id = way.id.wrapping_add(u16::try_from(self.packet.segments).unwrap_or(1));
        skb.write(&self.frame.0[..ENVELOPE_BYTES + HOP_BYTES])
    }

    /// Writes the way's Ethernet header, which a bare device takes off again, and the beginning of the packet.
    fn write_frame(&mut self, skb: &mut Skb, link: Link, way: &Way) -> Result<(), Refused> {
        self.move_head(link, Link::Ethernet);
        if way.exit != Exit::Bare {
            put(&mut self.frame.0, 0, at::<ETHERNET_BYTES>(&way.ethernet, 0));
        }
        if self.packet.flow.version == 6 {
            skb.add_to_sum(IPV6_HOP_IN_SUM);
        }
        skb.write(&self.frame.0[..ETHERNET_BYTES + HOP_BYTES])
    }

    /// The programs at the overlay's device decide about the packets of a host that is no peer.
    fn peer(&mut self, address: [u8; 6]) -> Option<&'static mut KnownPeer> {
        self.peer = PeerKey::new(address);
        PEERS.get(&self.peer)
    }
}
