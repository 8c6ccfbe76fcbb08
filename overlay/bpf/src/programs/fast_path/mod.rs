//! The tc programs of the eBPF fast path, with their maps and per-CPU state.
//!
//! Wherever packets enter the host's network stack, an ingress program looks them up in the flow cache. On a
//! hit it rewrites the packet and redirects it to the egress device. On a miss it tags the packet with a
//! sample ID, and lets it take the slow path. Wherever packets leave the stack, an egress program fills the
//! cache from these samples.
//!
//! ```text
//!             from_container  ----------------------------------->  egress
//! container         |           bridge, netfilter, routing                     overlay device, uplink
//!             to_container    <-----------------------------------  ingress
//! ```
//!
//! | file | purpose |
//! |---|---|
//! | `ingress` | looks up a packet's flow entry, or samples the packet |
//! | `entries` | finds and creates flow entries |
//! | `egress` | updates flow entries from sampled packets |
//! | `redirect` | rewrites, encapsulates or decapsulates a packet, and redirects it |

mod egress;
mod entries;
mod ingress;
mod redirect;

use crate::endpoint::Endpoint;
use crate::external::ExternalDestination;
use crate::fast_path::{Activity, CpuCounters, RawCpuState, Settings};
use crate::flow_entry::{Egress, FlowEntry};
use crate::kernel::{self, Map, Notifier, Skb, Verdict, extern_maps, programs};
use crate::packet::{ETHER_IPV4, ETHERNET_BYTES, Flow, HEAD_BYTES, IPV4_BYTES, Packet, Size};
use crate::path_mtu::PathMtu;
use crate::sample::{FlowKey, NO_SAMPLE, Sample, SampleId};
use crate::tunnel::PeerKey;
use crate::vxlan::{OUTER_HEADER_BYTES, OVERHEAD_BYTES, OuterHeaders};
use crate::young::YoungFlow;

extern_maps! {
    SETTINGS: Settings;
    /// The flow cache. It also holds the peer entries, which cache the VXLAN path to and from each remote
    /// host.
    FLOWS: Map<FlowKey, FlowEntry>;
    /// The entries of TCP connections in their first validity period, indexed by slot.
    YOUNG_FLOWS: Map<u32, YoungFlow>;
    /// The packet sizes that new connections may use without a sample, indexed by slot.
    PATH_MTUS: Map<u32, PathMtu>;
    /// The samples, indexed by sample ID. Each CPU uses its own range as a ring, so no other CPU can
    /// overwrite the sample of a packet that is passing through the stack.
    SAMPLES: Map<u32, Sample>;
    /// The per-CPU state, in a per-CPU array with a single entry.
    CPU_STATES: Map<u32, CpuState>;
    /// The set of known local endpoints. The values are unused.
    ENDPOINTS: Map<Endpoint, u32>;
    /// The TCP connections that were reset, each with the time in jiffies until which a SYN with the same
    /// ports is dropped. Conntrack trusts a RST only if it has seen the preceding packets, so overlayd reads
    /// this map and updates conntrack itself.
    RESETS: Map<Flow, u64>;
    /// The value of [`Activity::resets`] when overlayd last found `RESETS` empty.
    REPORTED_RESETS: Map<u32, u64>;
    ACTIVITY: Map<u32, Activity>;
    /// The negative cache of external destinations, indexed by slot.
    EXTERNAL: Map<u32, ExternalDestination>;
    /// Tells overlayd on an idle host that a flow is waiting for the fast path.
    TRAFFIC_NOTIFIER: Notifier;
    /// Tells overlayd that `RESETS` has a new entry.
    RESET_NOTIFIER: Notifier;
}

/// A reserved sample ID that tags a packet on the fast path, so that the egress programs ignore it.
const TAG_FAST_PATH: SampleId = SampleId::MAX;
/// A reserved sample ID that tags a TCP RST. The reset is recorded at egress, and thus only if the firewall
/// accepts it.
const TAG_RESET: SampleId = SampleId::MAX - 1;
/// A reserved sample ID that tags an unsampled packet of a new TCP connection. Such a packet may use a peer
/// entry.
const TAG_NEW_CONNECTION: SampleId = SampleId::MAX - 2;

/// The counters and scratch space of one CPU. The programs keep their variables and map keys here, because
/// writes to the BPF stack are slow: see [`crate::compiler_barrier`].
#[repr(C)]
struct CpuState {
    /// This field must come first, because overlayd reads it through [`RawCpuState`].
    counters: CpuCounters,
    /// The key of the current packet's flow entry.
    key: FlowKey,
    /// The key of a peer entry. Its `flow` is never written, and stays all zeros.
    peer_key: FlowKey,
    /// The key for lookups in `RESETS`.
    reset_key: Flow,
    /// The value for a new entry of `RESETS`.
    reset_deadline: u64,
    /// The current packet, parsed from `frame`.
    packet: Packet,
    /// The template for new entries. It starts as all zeros, which is an entry that has learned nothing.
    blank_entry: FlowEntry,
    /// The key for lookups in `PEERS`.
    peer_mac: PeerKey,
    /// The key for lookups in the set of local endpoints.
    endpoint: Endpoint,
    /// The number of samples that this CPU has taken. It selects the next slot of the ring.
    sample_count: u32,
    /// The key for lookups in the map of samples. It also serves as the dummy value for `ENDPOINTS`.
    sample_id: u32,
    /// The key for lookups in `YOUNG_FLOWS`, `PATH_MTUS` and `EXTERNAL`.
    slot: u32,
    frame: FrameBuffer,
}

const _: () = assert!(size_of::<CpuState>() <= size_of::<RawCpuState>());

/// A copy of the current frame's headers, which begins at [`HEADROOM`]. The space before it is for prepending
/// the outer VXLAN headers.
#[repr(C, align(8))]
struct FrameBuffer([u8; HEADROOM + OUTER_HEADER_BYTES + HEAD_BYTES]);

const HEADROOM: usize = OUTER_HEADER_BYTES - ETHERNET_BYTES;

impl FrameBuffer {
    /// Returns the `N` bytes at `offset`. The offset must be a constant, so that the compiler removes the
    /// bounds check.
    fn bytes_at<const N: usize>(&self, offset: usize) -> &[u8; N] {
        self.0[offset..].first_chunk().unwrap_or(&[0; N])
    }

    /// Returns the first bytes of the frame, which are the outer headers if it is VXLAN.
    fn outer_headers(&self) -> &OuterHeaders {
        self.bytes_at(HEADROOM)
    }

    /// Returns the first bytes of the IP packet. For VXLAN that is the inner packet.
    fn head(&self, link: LinkType) -> &[u8; HEAD_BYTES] {
        self.bytes_at(link.ip_offset())
    }
}

/// The headers that precede the IP packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkType {
    Ethernet,
    /// No headers, as at an `ipip` device.
    L3,
    /// The outer VXLAN headers and the inner Ethernet header.
    Vxlan,
}

impl LinkType {
    fn header_len(self) -> u32 {
        match self {
            Self::Ethernet => 14,
            Self::L3 => 0,
            Self::Vxlan => 64,
        }
    }

    /// Returns the offset of the IP packet in a [`FrameBuffer`]. For an L3 packet this leaves space for an
    /// Ethernet header.
    fn ip_offset(self) -> usize {
        HEADROOM + if self == Self::Vxlan { OUTER_HEADER_BYTES } else { ETHERNET_BYTES }
    }
}

programs! {
    /// Runs at the ingress of a container's bridge port.
    fn from_container(skb: &mut Skb) {
        ingress::from_port(skb).unwrap_or(Verdict::CONTINUE)
    }

    /// Runs at the egress of the uplink and of the overlay device.
    fn egress(skb: &mut Skb) {
        egress::to_network(skb, LinkType::Ethernet).unwrap_or(Verdict::CONTINUE)
    }

    /// Runs at the egress of an uplink or overlay device that has no Ethernet headers.
    fn egress_l3(skb: &mut Skb) {
        egress::to_network(skb, LinkType::L3).unwrap_or(Verdict::CONTINUE)
    }

    /// Runs at the ingress of the uplink and of the overlay device.
    fn ingress(skb: &mut Skb) {
        ingress::from_network(skb, LinkType::Ethernet).unwrap_or(Verdict::CONTINUE)
    }

    /// Runs at the ingress of an uplink or overlay device that has no Ethernet headers.
    fn ingress_l3(skb: &mut Skb) {
        ingress::from_network(skb, LinkType::L3).unwrap_or(Verdict::CONTINUE)
    }

    /// Runs at the egress of a bridge port whose peer device is in another network namespace.
    fn to_container(skb: &mut Skb) {
        egress::to_port(skb, Egress::Container);
        Verdict::CONTINUE
    }

    /// Runs at the egress of any other bridge port.
    fn to_port(skb: &mut Skb) {
        egress::to_port(skb, Egress::Port);
        Verdict::CONTINUE
    }

    /// Probes which `bpf_skb_adjust_room` flags the kernel supports. overlayd runs it on a test frame that is
    /// never sent. Bit 0 of the result is set if `encap_flags` work, and bit 1 if `decap_flags` do.
    fn probe_flags(skb: &mut Skb) {
        let can_decap = skb.adjust_room(-i32::from(OVERHEAD_BYTES), SETTINGS.decap_flags).is_ok();
        let can_encap = skb.adjust_room(OVERHEAD_BYTES.into(), SETTINGS.encap_flags).is_ok();
        Verdict(i64::from(can_encap) + 2 * i64::from(can_decap))
    }
}

/// Returns whether overlayd is running and wants the fast path, even if it is idle.
fn is_monitored() -> bool {
    kernel::monotonic_ns() < SETTINGS.monitoring_deadline
}

/// Returns the length of the inner IP packet, assuming that the frame is VXLAN.
fn inner_bytes(skb: &Skb) -> u32 {
    skb.bytes().saturating_sub(LinkType::Vxlan.header_len())
}

impl CpuState {
    /// Returns the state of the CPU on which the program runs.
    fn current() -> Option<&'static mut Self> {
        CPU_STATES.get(&SETTINGS.zero)
    }

    /// Copies the start of the packet into `self.frame`. Returns `None` if the packet is too short for an IP
    /// header.
    fn load_headers(&mut self, skb: &Skb, link: LinkType) -> Option<()> {
        let buffer = &mut self.frame.0[link.ip_offset() - link.header_len() as usize..];
        let bytes = buffer.len().min(skb.bytes() as usize);
        (bytes >= IPV4_BYTES && skb.read(0, &mut buffer[..bytes]).is_ok()).then_some(())
    }

    /// Parses `self.frame` into `self.packet`. Returns `None` if the packet is not IP.
    fn parse(&mut self, skb: &Skb, link: LinkType) -> Option<()> {
        let size = Size { bytes: skb.bytes().checked_sub(link.header_len())?, gso_size: skb.gso_size() };
        let ether_type = if link == LinkType::Vxlan { ETHER_IPV4 } else { skb.ether_type() };
        let is_ip = self.packet.parse(ether_type, self.frame.head(link), size);
        // A firewall mark or a VLAN tag means that the host may treat the packet specially.
        self.packet.is_eligible &= skb.mark() | skb.has_vlan_tag() == 0;
        is_ip.then_some(())
    }

    /// Returns the sample whose ID the packet carries, and parses the packet's fingerprint. The slot may have
    /// been reused, so the caller must check [`Sample::matches`].
    fn sample(&mut self, skb: &Skb, link: LinkType) -> Option<&'static mut Sample> {
        self.sample_id = Some(skb.sample_id()).filter(|sample_id| *sample_id != NO_SAMPLE)?.into();
        self.packet.parse_fingerprint(self.frame.head(link));
        SAMPLES.get(&self.sample_id)
    }

    /// Creates or revalidates the peer entry at `self.peer_key`, after the kernel has encapsulated or
    /// decapsulated this sample.
    fn renew_peer_entry(&mut self, sample: &Sample) -> Option<&'static mut FlowEntry> {
        if FLOWS.get(&self.peer_key).is_none() {
            FLOWS.set(&self.peer_key, &self.blank_entry);
        }
        let peer = FLOWS.get(&self.peer_key)?;
        peer.renew(&sample.validity, Egress::Ethernet, &SETTINGS, kernel::jiffies());
        Some(peer)
    }

    /// Returns the peer entry at `self.peer_key`, if it is valid for the current packet.
    fn peer_entry(&self) -> Option<&'static mut FlowEntry> {
        FLOWS.get(&self.peer_key).filter(|peer| peer.can_tunnel(&self.packet, &SETTINGS, kernel::jiffies()))
    }
}
