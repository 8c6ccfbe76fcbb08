//! The tc programs of the eBPF fast path, with their maps and per-CPU state.
//!
//! Wherever packets enter the host's network stack, an ingress program looks them up in the flow cache. On a
//! hit it rewrites the packet and redirects it to the egress device. On a miss it tags the packet with a
//! sample ID, and lets it take the slow path. Wherever packets leave the stack, an egress program fills the
//! cache from these samples.
//!
//! ```text
//!             from_container  ----------------------------------->  leaving
//! container         |           bridge, netfilter, routing                     overlay device, uplink
//!             to_container    <-----------------------------------  arriving
//! ```
//!
//! | file | purpose |
//! |---|---|
//! | `ingress` | looks up a packet's flow entry, or samples the packet |
//! | `egress` | updates flow entries from sampled packets |
//! | `redirect` | rewrites, encapsulates or decapsulates a packet, and redirects it |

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
    /// The flow cache. It also holds the peer entries, which cache the VXLAN path to and from each remote
    /// host.
    WAYS: Map<Key, Way>;
    /// The samples, indexed by sample ID. Each CPU uses its own range as a ring, so no other CPU can
    /// overwrite the sample of a packet that is passing through the stack.
    QUESTIONS: Map<u32, Question>;
    /// The per-CPU state, indexed by CPU number.
    PROCESSORS: Map<u32, Processor>;
    /// The set of known local endpoints. The values are unused.
    RESIDENTS: Map<Resident, u32>;
    /// The set of TCP connections that were reset. The values are unused. Conntrack trusts a RST only if it
    /// has seen the preceding packets, so overlayd reads this set and updates conntrack itself.
    RESETS: Map<Flow, u32>;
}

/// A reserved sample ID that tags a packet on the fast path, so that the egress programs ignore it.
const ON_SHORTCUT: Ticket = Ticket::MAX;
/// A reserved sample ID that tags a TCP RST. The reset is recorded at egress, and thus only if the firewall
/// accepts it.
const RESET: Ticket = Ticket::MAX - 1;
/// A reserved sample ID that tags an unsampled packet of a new TCP connection. Such a packet may use a peer
/// entry.
const YOUNG: Ticket = Ticket::MAX - 2;

/// The counters and scratch space of one CPU. The programs keep their variables and map keys here, because
/// writes to the BPF stack are slow: see [`crate::compiler_barrier`].
#[repr(C)]
struct Processor {
    /// This field must come first, because overlayd reads it through [`RawCpuState`].
    tally: Tally,
    /// The key of the current packet's flow entry.
    key: Key,
    /// The key of a peer entry. Its `flow` is never written, and stays all zeros.
    peer_key: Key,
    /// The key for lookups in `RESETS`.
    connection: Flow,
    /// The current packet, parsed from `frame`.
    packet: Packet,
    /// The template for new entries. It starts as all zeros, which is an entry that has learned nothing.
    way: Way,
    /// The key for lookups in `PEERS`.
    peer: PeerKey,
    /// The key for lookups in the set of local endpoints.
    resident: Resident,
    /// The number of samples that this CPU has taken. It selects the next slot of the ring.
    asked: u32,
    /// The key for lookups in the map of samples. It also serves as the dummy value for the maps that are
    /// sets.
    ticket: u32,
    frame: Frame,
}

// Leave 64 spare bytes, so that the states of two CPUs never share a cache line.
const _: () = assert!(size_of::<Processor>() + 64 <= size_of::<ProcessorBytes>());

/// A copy of the current frame's headers, which begins at [`HEADROOM`]. The space before it is for prepending
/// the outer VXLAN headers.
#[repr(C, align(8))]
struct Frame([u8; START + ENVELOPE_BYTES + HEAD_BYTES]);

const START: usize = ENVELOPE_BYTES - ETHERNET_BYTES;

impl Frame {
    /// Returns the `N` bytes at `offset`. The offset must be a constant, so that the compiler removes the
    /// bounds check.
    fn part<const N: usize>(&self, place: usize) -> &[u8; N] {
        self.0[place..].first_chunk().unwrap_or(&[0; N])
    }

    /// Returns the first bytes of the frame, which are the outer headers if it is VXLAN.
    fn envelope(&self) -> &Envelope {
        self.part(START)
    }

    /// Returns the first bytes of the IP packet. For VXLAN that is the inner packet.
    fn head(&self, link: Link) -> &[u8; HEAD_BYTES] {
        self.part(link.place())
    }
}

/// The headers that precede the IP packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Ethernet,
    /// No headers, as at an `ipip` device.
    Bare,
    /// The outer VXLAN headers and the inner Ethernet header.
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

    /// Returns the offset of the IP packet in a [`FrameBuffer`]. For an L3 packet this leaves space for an
    /// Ethernet header.
    fn place(self) -> usize {
        START + if self == Self::Vxlan { ENVELOPE_BYTES } else { ETHERNET_BYTES }
    }
}

programs! {
    /// Runs at the ingress of a container's bridge port.
    fn from_container(skb: &mut Skb) {
        entrance::from_port(skb).unwrap_or(Verdict::GO_ON)
    }

    /// Runs at the egress of the uplink and of the overlay device.
    fn leaving(skb: &mut Skb) {
        exit::to_network(skb, Link::Ethernet).unwrap_or(Verdict::GO_ON)
    }

    /// Runs at the egress of an uplink or overlay device that has no Ethernet headers.
    fn leaving_bare(skb: &mut Skb) {
        exit::to_network(skb, Link::Bare).unwrap_or(Verdict::GO_ON)
    }

    /// Runs at the ingress of the uplink and of the overlay device.
    fn arriving(skb: &mut Skb) {
        entrance::from_network(skb, Link::Ethernet).unwrap_or(Verdict::GO_ON)
    }

    /// Runs at the ingress of an uplink or overlay device that has no Ethernet headers.
    fn arriving_bare(skb: &mut Skb) {
        entrance::from_network(skb, Link::Bare).unwrap_or(Verdict::GO_ON)
    }

    /// Runs at the egress of a bridge port whose peer device is in another network namespace.
    fn to_container(skb: &mut Skb) {
        exit::to_port(skb, Exit::Container);
        Verdict::GO_ON
    }

    /// Runs at the egress of any other bridge port.
    fn to_port(skb: &mut Skb) {
        exit::to_port(skb, Exit::Port);
        Verdict::GO_ON
    }

    /// Probes which `bpf_skb_adjust_room` flags the kernel supports. overlayd runs it on a test frame that is
    /// never sent. Bit 0 of the result is set if `encap_flags` work, and bit 1 if `decap_flags` do.
    fn try_flags(skb: &mut Skb) {
        let unwraps = skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.unwrap_flags).is_ok();
        let wraps = skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.wrap_flags).is_ok();
        Verdict(i64::from(wraps) + 2 * i64::from(unwraps))
    }
}

/// Returns the length of the inner IP packet, assuming that the frame is VXLAN.
fn inner_bytes(skb: &Skb) -> u32 {
    skb.bytes().saturating_sub(Link::Vxlan.bytes())
}

impl Processor {
    /// Returns the state of the CPU on which the program runs.
    fn this() -> Option<&'static mut Self> {
        PROCESSORS.get(&kernel::processor())
    }

    /// Copies the start of the packet into `self.frame`. Returns `None` if the packet is too short for an IP
    /// header.
    fn load(&mut self, skb: &Skb, link: Link) -> Option<()> {
        let room = &mut self.frame.0[link.place() - link.bytes() as usize..];
        let bytes = room.len().min(skb.bytes() as usize);
        (bytes >= IPV4_BYTES && skb.read(0, &mut room[..bytes]).is_ok()).then_some(())
    }

    /// Parses `self.frame` into `self.packet`. Returns `None` if the packet is not IP.
    fn read(&mut self, skb: &Skb, link: Link) -> Option<()> {
        let size = Size { bytes: skb.bytes().checked_sub(link.bytes())?, segment: skb.segment_bytes() };
        let ether_type = if link == Link::Vxlan { ETHER_IPV4 } else { skb.ether_type() };
        let is_ip = self.packet.read(ether_type, self.frame.head(link), size);
        // A firewall mark or a VLAN tag means that the host may treat the packet specially.
        self.packet.is_plain &= skb.mark() | skb.has_vlan_tag() == 0;
        is_ip.then_some(())
    }

    /// Returns the sample whose ID the packet carries, and parses the packet's fingerprint. The slot may have
    /// been reused, so the caller must check [`Sample::matches`].
    fn question(&mut self, skb: &Skb, link: Link) -> Option<&'static mut Question> {
        self.ticket = Some(skb.ticket()).filter(|ticket| *ticket != NO_TICKET)?.into();
        self.packet.read_details(self.frame.head(link));
        QUESTIONS.get(&self.ticket)
    }

    /// Creates or revalidates the peer entry at `self.peer_key`, after the kernel has encapsulated or
    /// decapsulated this sample.
    fn renew_peer(&mut self, question: &Question) -> Option<&'static mut Way> {
        if WAYS.get(&self.peer_key).is_none() {
            WAYS.set(&self.peer_key, &self.way);
        }
        let peer = WAYS.get(&self.peer_key)?;
        peer.renew(&question.term, Exit::Frame, &SETTINGS, kernel::ticks());
        Some(peer)
    }

    /// Returns the peer entry at `self.peer_key`, if it is valid for the current packet.
    fn peer_way(&self) -> Option<&'static mut Way> {
        WAYS.get(&self.peer_key).filter(|peer| peer.carries(&self.packet, &SETTINGS, kernel::ticks()))
    }
}
