//! The interface between overlayd and the eBPF fast path: the sizes of the maps, the [`Settings`] that
//! overlayd writes, and the counters that it reads.

use core::net::IpAddr;

use crate::packet::{Address, Flow, Packet, TCP};
use crate::{at, settled, vxlan};

/// The capacity of the flow cache. Each direction of a connection takes one entry, and the least recently
/// used entry is evicted.
pub const WAYS: u32 = 1 << 16;
/// The maximum number of known local endpoints (container addresses behind bridge ports).
pub const RESIDENTS: u32 = 1 << 12;
/// The maximum number of TCP resets that overlayd has yet to report to conntrack.
pub const RESETS: u32 = 1 << 13;
/// The size of each CPU's ring of samples.
pub const QUESTIONS_EACH: u32 = 128;
/// The maximum number of CPUs that can use the fast path. The sample IDs of all CPUs must fit into 16 bits.
pub const PROCESSORS: u32 = 511;

/// An IPv4 or IPv6 prefix.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Prefix {
    base: Address,
    mask: Address,
}

impl Prefix {
    /// Creates the prefix `base/bits`.
    pub fn new(base: IpAddr, bits: u8) -> Self {
        let mask = !u128::MAX.checked_shr(bits.into()).unwrap_or(0);
        let base = match base {
            IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
            IpAddr::V6(ip) => ip.to_bits(),
        };
        let words =
            |number: u128| [0, 4, 8, 12].map(|place| u32::from_ne_bytes(at(&number.to_be_bytes(), place)));
        Self { base: words(base & mask), mask: words(mask) }
    }

    fn contains(&self, address: &Address) -> bool {
        (0..4).fold(0, |differ, word| differ | (address[word] & self.mask[word]) ^ self.base[word]) == 0
    }
}

/// The overlay's prefixes in one address family. With the default value, every address is local and none is
/// remote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Addresses {
    /// The whole overlay network.
    pub network: Prefix,
    /// This host's subnet.
    pub own: Prefix,
}

impl Addresses {
    /// Returns whether the address is in the overlay, but outside this host's subnet.
    fn is_elsewhere(&self, address: &Address) -> bool {
        self.network.contains(address) && !self.own.contains(address)
    }
}

/// The TCP and UDP ports whose packets a conntrack helper may inspect. Their flows stay on the slow path.
///
/// Each port is repeated in the four 16-bit lanes of a `u64`, so that it can be compared with four ports at
/// once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct HelperPorts([u64; Self::MOST]);

impl HelperPorts {
    pub const MOST: usize = 24;
    const EACH: u64 = 0x0001_0001_0001_0001;

    /// Creates the set from the first [`Self::CAPACITY`] of `ports`.
    pub fn new(ports: impl IntoIterator<Item = u16>) -> Self {
        let mut ports = ports.into_iter().map(|port| u64::from(port.to_be()) * Self::EACH);
        Self(core::array::from_fn(|_| ports.next().unwrap_or(0)))
    }

    /// Returns whether the source or destination port of either flow is in the set.
    pub fn concern(&self, one: &Flow, other: &Flow) -> bool {
        let ports =
            u64::from(u32::from_ne_bytes(one.ports)) << 32 | u64::from(u32::from_ne_bytes(other.ports));
        // After the XOR, a lane is 0 if its port matches. Subtracting 1 sets a previously clear top bit only
        // if a lane is 0.
        let zeros = |parts: u64| parts.wrapping_sub(Self::EACH) & !parts;
        self.0.iter().fold(0, |found, port| settled(found | zeros(settled(ports) ^ port))) & Self::EACH << 15
            != 0
    }
}

/// The configuration of the fast path. overlayd writes it to a map, and the programs only read it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Settings {
    /// The time after which no packet is sampled, in nanoseconds of the monotonic clock. overlayd keeps
    /// extending it while it monitors the host, so the fast path turns itself off if overlayd stops or hangs.
    pub learns_until: u64,
    /// A generation number. Changing it invalidates all flow entries.
    pub epoch: u32,
    /// How long the result of a sample is valid.
    pub ticks: u32,
    pub ipv4: Addresses,
    pub ipv6: Addresses,
    pub tunnel: vxlan::End,
    /// The interface index of the VXLAN device.
    pub tunnel_device: u32,
    pub source_ports: vxlan::SourcePorts,
    /// The `bpf_skb_adjust_room` flags for encapsulation that this kernel supports.
    pub wrap_flags: u64,
    /// The `bpf_skb_adjust_room` flags for decapsulation that this kernel supports.
    pub unwrap_flags: u64,
    /// Non-zero if TCP may take the fast path.
    pub has_tcp: u64,
    /// Non-zero if packets from and to addresses outside the overlay may take the fast path.
    pub has_outside: u64,
    /// Non-zero if the overlay device is an L3 device that needs a route attached to each packet, as `ipip`
    /// does.
    pub needs_route: u32,
    /// Non-zero if packets must be detached from their socket, as they are on the slow path. This is needed
    /// if a qdisc tells flows apart by socket, as `fq` does.
    pub hides_socket: u32,
    pub helper_ports: HelperPorts,
}

/// `BPF_F_ADJ_ROOM_FIXED_GSO`: segments keep their length. The containers' MTU leaves room for the headers.
const SAME_SEGMENTS: u64 = 1;
/// `BPF_F_ADJ_ROOM_ENCAP_L3_IPV4`, `_L4_UDP`, and 14 bytes of `_L2`.
const IN_UDP: u64 = 2 | 0x10 | 14 << 56;
/// `BPF_F_ADJ_ROOM_ENCAP_L2_ETH`, since Linux 5.13. Without it, most NICs leave segmentation to the kernel.
const AROUND_ETHERNET: u64 = 0x40;
/// `BPF_F_ADJ_ROOM_NO_CSUM_RESET`: checksums that the NIC has verified stay verified.
const STAYS_CHECKED: u64 = 0x20;
/// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`: the kernel clears the packet's UDP tunnel state.
const OUT_OF_UDP: u64 = 0x400;

impl Settings {
    /// The candidates for `encap_flags`, best first.
    pub const WRAP_FLAGS: [u64; 2] = [SAME_SEGMENTS | IN_UDP | AROUND_ETHERNET, SAME_SEGMENTS | IN_UDP];
    /// The candidates for `decap_flags`, best first.
    pub const UNWRAP_FLAGS: [u64; 2] =
        [SAME_SEGMENTS | STAYS_CHECKED | OUT_OF_UDP, SAME_SEGMENTS | STAYS_CHECKED];

    /// Returns whether the programs can decapsulate coalesced (GRO) packets. A kernel without the flag would
    /// still treat them as tunnel packets, and would segment them incorrectly if the container forwarded
    /// them.
    pub fn unwraps_joined(&self) -> bool {
        self.unwrap_flags & OUT_OF_UDP != 0
    }

    /// Returns whether an address of this IP version is in this host's subnet.
    pub fn is_own(&self, address: &Address, version: u8) -> bool {
        if version == 4 { self.ipv4.own.contains(address) } else { self.ipv6.own.contains(address) }
    }

    /// Returns whether a flow that arrives from the network may take the fast path to a container.
    pub fn may_come_in(&self, flow: &Flow) -> bool {
        let is_inside = |of: &Addresses| of.own.contains(&flow.destination) && of.is_elsewhere(&flow.source);
        self.has_outside != 0 || if flow.version == 4 { is_inside(&self.ipv4) } else { is_inside(&self.ipv6) }
    }

    /// Returns whether a container's flow may take the fast path to the network. `flow` has the addresses
    /// after NAT.
    pub fn may_go_out(&self, flow: &Flow) -> bool {
        let is_inside = |of: &Addresses| of.is_elsewhere(&flow.destination);
        self.has_outside != 0 || if flow.version == 4 { is_inside(&self.ipv4) } else { is_inside(&self.ipv6) }
    }

    /// Returns whether the packet is eligible for the fast path, and its protocol is enabled.
    pub fn takes(&self, packet: &Packet) -> bool {
        packet.is_plain && (packet.flow.protocol != TCP || self.has_tcp != 0)
    }
}

/// The number of packets that took each path. Every segment of a GSO packet is counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Share {
    pub shortcut: u64,
    pub ordinary: u64,
}

/// One CPU's counters of the packets that local containers have sent and received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Tally {
    pub sent: Share,
    pub received: Share,
}

/// overlayd's view of the programs' per-CPU state: the counters, followed by opaque scratch space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ProcessorBytes {
    pub tally: Tally,
    workspace: [[u64; 25]; 4],
}
