//! The shortcut: wherever packets come into the host one program sends them on or asks for their way, and wherever they
//! go out one sees what the host has answered.
//!
//! ```text
//!             from_container  ----------------------------------->  leaving
//! container         |           bridge, packet filter, routes                  overlay's device, uplink
//!             to_container    <-----------------------------------  arriving
//! ```
//!
//! | file | holds |
//! |---|---|
//! | `entrance` | finds a packet's way, or asks for it |
//! | `exit` | learns from the answers |
//! | `carrying` | changes a packet and hands it over |

mod carrying;
mod entrance;
mod exit;

use crate::kernel::{self, Map, Skb, Verdict, given, programs};
use crate::packet::{ETHER_IPV4, ETHERNET_BYTES, Flow, HEAD_BYTES, IPV4_BYTES, Packet, Size};
use crate::question::{Key, NO_TICKET, Question, Ticket};
use crate::resident::Resident;
use crate::shortcut::{ProcessorBytes, Settings, Tally};
use crate::tunnel::PeerKey;
use crate::vxlan::{ENVELOPE_BYTES, Envelope, OVERHEAD_BYTES};
use crate::way::{Exit, Way};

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
/// That of a young connection's packet that asks nothing.
const YOUNG: Ticket = Ticket::MAX - 2;

/// What the programs keep for each processor. They work here and not on the stack: see [`crate::settle`].
#[repr(C)]
struct Processor {
    /// First, because overlayd reads no more.
    tally: Tally,
    key: Key,
    /// That of a peer's way. Its flow is never written.
    peer_key: Key,
    /// A key of `RESETS`.
    connection: Flow,
    packet: Packet,
    /// For a new flow. It begins as zeros, which know nothing.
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

/// Room for the tunnel's headers, and from [`START`] on the beginning of a frame.
#[repr(C, align(8))]
struct Frame([u8; START + ENVELOPE_BYTES + HEAD_BYTES]);

const START: usize = ENVELOPE_BYTES - ETHERNET_BYTES;

impl Frame {
    /// The place is a constant, so the compiler sees that they are there.
    fn part<const N: usize>(&self, place: usize) -> &[u8; N] {
        self.0[place..].first_chunk().unwrap_or(&[0; N])
    }

    fn envelope(&self) -> &Envelope {
        self.part(START)
    }

    fn head(&self, link: Link) -> &[u8; HEAD_BYTES] {
        self.part(link.place())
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
        START + if self == Self::Vxlan { ENVELOPE_BYTES } else { ETHERNET_BYTES }
    }
}

programs! {
    /// For what comes in by a container's port.
    fn from_container(skb: &mut Skb) {
        entrance::from_port(skb).unwrap_or(Verdict::GO_ON)
    }

    /// For what leaves by the uplink, or by the overlay's device.
    fn leaving(skb: &mut Skb) {
        exit::to_network(skb, Link::Ethernet).unwrap_or(Verdict::GO_ON)
    }

    /// The same for a device without Ethernet headers.
    fn leaving_bare(skb: &mut Skb) {
        exit::to_network(skb, Link::Bare).unwrap_or(Verdict::GO_ON)
    }

    /// For what comes in by the uplink, or by the overlay's device.
    fn arriving(skb: &mut Skb) {
        entrance::from_network(skb, Link::Ethernet).unwrap_or(Verdict::GO_ON)
    }

    /// The same for a device without Ethernet headers.
    fn arriving_bare(skb: &mut Skb) {
        entrance::from_network(skb, Link::Bare).unwrap_or(Verdict::GO_ON)
    }

    /// For what leaves by a port whose other end is a device in another network namespace.
    fn to_container(skb: &mut Skb) {
        exit::to_port(skb, Exit::Container);
        Verdict::GO_ON
    }

    /// For what leaves by any other port.
    fn to_port(skb: &mut Skb) {
        exit::to_port(skb, Exit::Port);
        Verdict::GO_ON
    }

    /// overlayd runs it on a frame that is not sent. Returns 1 if the kernel takes the flags for wrapping, plus 2 if those for unwrapping.
    fn try_flags(skb: &mut Skb) {
        let unwraps = skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.unwrap_flags).is_ok();
        let wraps = skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.wrap_flags).is_ok();
        Verdict(i64::from(wraps) + 2 * i64::from(unwraps))
    }
}

/// How long the packet is if the frame is VXLAN.
fn inner_bytes(skb: &Skb) -> u32 {
    skb.bytes().saturating_sub(Link::Vxlan.bytes())
}

impl Processor {
    fn this() -> Option<&'static mut Self> {
        PROCESSORS.get(&kernel::processor())
    }

    /// Copies the beginning of the frame.
    fn load(&mut self, skb: &Skb, link: Link) -> Option<()> {
        let room = &mut self.frame.0[link.place() - link.bytes() as usize..];
        let bytes = room.len().min(skb.bytes() as usize);
        (bytes >= IPV4_BYTES && skb.read(0, &mut room[..bytes]).is_ok()).then_some(())
    }

    /// Reads the packet in the frame, if it is IP.
    fn read(&mut self, skb: &Skb, link: Link) -> Option<()> {
        let size = Size { bytes: skb.bytes().checked_sub(link.bytes())?, segment: skb.segment_bytes() };
        let ether_type = if link == Link::Vxlan { ETHER_IPV4 } else { skb.ether_type() };
        let is_ip = self.packet.read(ether_type, self.frame.head(link), size);
        // A mark says that the host has plans for it.
        self.packet.is_plain &= skb.mark() | skb.has_vlan_tag() == 0;
        is_ip.then_some(())
    }

    /// The question whose ticket the packet has. It may be about another packet by now.
    fn question(&mut self, skb: &Skb, link: Link) -> Option<&'static mut Question> {
        self.ticket = Some(skb.ticket()).filter(|ticket| *ticket != NO_TICKET)?.into();
        self.packet.read_details(self.frame.head(link));
        QUESTIONS.get(&self.ticket)
    }

    /// The way of `peer_key`, for which the host has just answered this question.
    fn renew_peer(&mut self, question: &Question) -> Option<&'static mut Way> {
        if WAYS.get(&self.peer_key).is_none() {
            WAYS.set(&self.peer_key, &self.way);
        }
        let peer = WAYS.get(&self.peer_key)?;
        peer.renew(&question.term, Exit::Frame, &SETTINGS, kernel::ticks());
        Some(peer)
    }

    /// The way of `peer_key`, if the packet can take it.
    fn peer_way(&self) -> Option<&'static mut Way> {
        WAYS.get(&self.peer_key).filter(|peer| peer.carries(&self.packet, &SETTINGS, kernel::ticks()))
    }
}
