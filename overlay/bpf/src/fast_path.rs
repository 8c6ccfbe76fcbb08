//! The interface between overlayd and the eBPF fast path: the sizes of the maps, the [`Settings`] that
//! overlayd writes, and the counters that it reads.

use core::net::IpAddr;

use crate::packet::{Address, Flow, HEAD_BYTES, Packet, TCP, UDP};
use crate::{read_at, value_barrier, vxlan};

/// The maximum number of known local endpoints (container addresses behind bridge ports).
pub const MAX_ENDPOINTS: u32 = 1 << 12;
/// The maximum number of TCP resets that overlayd has yet to report to conntrack.
pub const MAX_RESETS: u32 = 1 << 13;
/// The size of each CPU's ring of samples.
pub const SAMPLES_PER_CPU: u32 = 128;
/// The maximum number of CPUs that can use the fast path. The sample IDs of all CPUs must fit into 16 bits.
pub const MAX_CPUS: u32 = 511;

/// An IPv4 or IPv6 prefix. The default value contains no address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Prefix {
    /// The base address with all bits inverted, so that a prefix of all zeros matches nothing.
    inverted_base: Address,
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
        let words = |number: u128| {
            [0, 4, 8, 12].map(|offset| u32::from_ne_bytes(read_at(&number.to_be_bytes(), offset)))
        };
        Self { inverted_base: words(!(base & mask)), mask: words(mask) }
    }

    /// Compares the first `WORDS` words of the address, which is 1 for IPv4 and 4 for IPv6.
    fn contains<const WORDS: usize>(&self, address: &Address) -> bool {
        let difference = |word: usize| (address[word] & self.mask[word]) ^ !self.inverted_base[word];
        (0..WORDS).all(|word| value_barrier(difference(word).into()) == 0)
    }
}

/// The overlay's prefixes in one address family. The default value stands for a family that the overlay
/// lacks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Prefixes {
    /// The whole overlay network.
    pub network: Prefix,
    /// This host's subnet.
    pub local: Prefix,
}

impl Prefixes {
    /// Returns whether the overlay has this family. The mask of a host's subnet is never empty.
    fn is_configured(&self) -> bool {
        self.local.mask[0] != 0
    }

    /// Returns whether the address is in the overlay, and is not one of the first two of a host's subnet.
    /// Those belong to the host, which also masquerades external clients to them.
    fn is_container<const WORDS: usize>(&self, address: &Address) -> bool {
        let host_bits = |word: usize| {
            let lowest_bit = if word == WORDS - 1 { 1_u32.to_be() } else { 0 };
            address[word] & !self.local.mask[word] & !lowest_bit
        };
        self.network.contains::<WORDS>(address)
            && (0..WORDS).any(|word| value_barrier(host_bits(word).into()) != 0)
    }
}

/// The TCP and UDP ports whose packets a conntrack helper may inspect. Their flows stay on the slow path.
///
/// Each port is repeated in the four 16-bit lanes of a `u64`, so that it can be compared with four ports at
/// once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct HelperPorts([u64; Self::CAPACITY]);

impl HelperPorts {
    pub const CAPACITY: usize = 24;
    const ONE_PER_LANE: u64 = 0x0001_0001_0001_0001;

    /// Creates the set from the first [`Self::CAPACITY`] of `ports`.
    pub fn new(ports: impl IntoIterator<Item = u16>) -> Self {
        let mut ports = ports.into_iter().map(|port| u64::from(port.to_be()) * Self::ONE_PER_LANE);
        Self(core::array::from_fn(|_| ports.next().unwrap_or(0)))
    }

    /// Returns whether the source or destination port of either flow is in the set.
    pub fn matches_either(&self, one: &Flow, other: &Flow) -> bool {
        let ports =
            u64::from(u32::from_ne_bytes(one.ports)) << 32 | u64::from(u32::from_ne_bytes(other.ports));
        // After the XOR, a lane is 0 if its port matches. Subtracting 1 sets a previously clear top bit only
        // if a lane is 0.
        let zero_lanes = |lanes: u64| lanes.wrapping_sub(Self::ONE_PER_LANE) & !lanes;
        self.0.iter().fold(0, |found, port| value_barrier(found | zero_lanes(value_barrier(ports) ^ port)))
            & Self::ONE_PER_LANE << 15
            != 0
    }
}

/// A set of IP protocols.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct Protocols(u32);

impl Protocols {
    // Each value has one bit for each IP protocol number.
    pub const NONE: Self = Self(0);
    pub const TCP: Self = Self(1 << TCP);
    pub const UDP: Self = Self(1 << UDP);
    pub const ALL: Self = Self(u32::MAX);

    /// The result is arbitrary for protocols other than TCP and UDP, which are never eligible.
    fn includes(self, protocol: u8) -> bool {
        self.0 >> (protocol % 32) & 1 != 0
    }
}

/// The configuration of the fast path. overlayd writes it to a map, and the programs only read it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Settings {
    /// The time after which no packet is sampled, in nanoseconds of the monotonic clock. overlayd keeps
    /// extending it while it monitors the host, so the fast path turns itself off if overlayd stops or hangs.
    pub learning_deadline: u64,
    /// The time until which overlayd is expected to respond to notifications, on the same clock. It is later
    /// than `learning_deadline` only on an idle host, where the next packet has to wake overlayd.
    pub monitoring_deadline: u64,
    /// A generation number. Changing it invalidates all flow entries.
    pub epoch: u32,
    /// How long the result of a sample is valid.
    pub validity_jiffies: u32,
    pub ipv4: Prefixes,
    pub ipv6: Prefixes,
    pub tunnel: vxlan::Vtep,
    /// The interface index of the VXLAN device.
    pub tunnel_device: u32,
    pub source_ports: vxlan::SourcePorts,
    /// The `bpf_skb_adjust_room` flags for encapsulation that this kernel supports.
    pub encap_flags: u64,
    /// The `bpf_skb_adjust_room` flags for decapsulation that this kernel supports.
    pub decap_flags: u64,
    /// The protocols that may take the fast path.
    pub protocols: Protocols,
    /// Always 0. It is the key of the maps that have a single entry, because a key on the BPF stack would cost
    /// a speculation barrier.
    pub zero: u32,
    /// Non-zero if the overlay device is an L3 device that needs a route attached to each packet, as `ipip`
    /// does.
    pub needs_route: u32,
    /// Non-zero if packets must be detached from their socket, as they are on the slow path. This is needed
    /// if a qdisc tells flows apart by socket, as `fq` does.
    pub detach_socket: u32,
    pub helper_ports: HelperPorts,
}

/// `BPF_F_ADJ_ROOM_FIXED_GSO`: segments keep their length. The containers' MTU leaves room for the headers.
const FIXED_GSO: u64 = 1;
/// `BPF_F_ADJ_ROOM_ENCAP_L3_IPV4`, `_L4_UDP`, and 14 bytes of `_L2`.
const ENCAP_UDP: u64 = 2 | 0x10 | 14 << 56;
/// `BPF_F_ADJ_ROOM_ENCAP_L2_ETH`, since Linux 5.13. Without it, most NICs leave segmentation to the kernel.
const ENCAP_L2_ETH: u64 = 0x40;
/// `BPF_F_ADJ_ROOM_NO_CSUM_RESET`: checksums that the NIC has verified stay verified.
const NO_CSUM_RESET: u64 = 0x20;
/// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`: the kernel clears the packet's UDP tunnel state.
const DECAP_UDP: u64 = 0x400;

impl Settings {
    /// The candidates for `encap_flags`, best first.
    pub const ENCAP_FLAGS: [u64; 2] = [FIXED_GSO | ENCAP_UDP | ENCAP_L2_ETH, FIXED_GSO | ENCAP_UDP];
    /// The candidates for `decap_flags`, best first.
    pub const DECAP_FLAGS: [u64; 2] = [FIXED_GSO | NO_CSUM_RESET | DECAP_UDP, FIXED_GSO | NO_CSUM_RESET];

    /// Returns whether the programs can decapsulate coalesced (GRO) packets. A kernel without the flag would
    /// still treat them as tunnel packets, and would segment them incorrectly if the container forwarded
    /// them.
    pub fn can_decap_gro(&self) -> bool {
        self.decap_flags & DECAP_UDP != 0
    }

    /// Returns whether an address of this IP version is in this host's subnet.
    pub fn is_local(&self, address: &Address, version: u8) -> bool {
        if version == 4 {
            self.ipv4.local.contains::<1>(address)
        } else {
            self.ipv6.local.contains::<4>(address)
        }
    }

    /// Returns whether an address of this IP version may belong to a container on any host of the overlay.
    pub fn is_container(&self, address: &Address, version: u8) -> bool {
        if version == 4 { self.ipv4.is_container::<1>(address) } else { self.ipv6.is_container::<4>(address) }
    }

    /// Returns whether an address of this IP version belongs to another host's containers.
    fn is_remote(&self, address: &Address, version: u8) -> bool {
        self.is_container(address, version) && !self.is_local(address, version)
    }

    /// Returns whether the flow's destination keeps it on the slow path, unless NAT changes that destination.
    pub fn is_external(&self, flow: &Flow) -> bool {
        !self.is_container(&flow.destination, flow.version)
    }

    /// Returns whether [`Self::allows_inbound`] is certain to be false for the packet that begins with
    /// `head`. This saves parsing the host's own IPv4 traffic.
    pub fn ignores_inbound(&self, head: &[u8; HEAD_BYTES]) -> bool {
        let destination = [u32::from_ne_bytes(read_at(head, 16)), 0, 0, 0];
        head[0] >> 4 == 4 && !self.is_local(&destination, 4)
    }

    /// Returns whether a flow that arrives from the network may take the fast path to a container.
    pub fn allows_inbound(&self, flow: &Flow) -> bool {
        self.is_local(&flow.destination, flow.version) && self.is_remote(&flow.source, flow.version)
    }

    /// Returns whether a container's flow may take the fast path to the network. `flow` has the addresses
    /// after NAT.
    pub fn allows_outbound(&self, flow: &Flow) -> bool {
        self.is_remote(&flow.destination, flow.version)
    }

    /// Returns whether the overlay has this IP version. overlayd reads no firewall rules of another one.
    fn has_family(&self, version: u8) -> bool {
        if version == 4 { self.ipv4.is_configured() } else { self.ipv6.is_configured() }
    }

    /// Returns whether the packet is eligible for the fast path, and its protocol and IP version are enabled.
    pub fn allows_packet(&self, packet: &Packet) -> bool {
        packet.is_eligible
            && self.protocols.includes(packet.flow.protocol)
            && self.has_family(packet.flow.version)
    }
}

/// A summary of the hash maps, which all CPUs share. It lets the programs skip lookups that cannot find
/// anything. A lookup for a new connection is slow, because its hash bucket is rarely in the CPU's cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Activity {
    /// The number of TCP resets that the programs have recorded so far.
    pub resets: u64,
    /// The time in jiffies by which all flow entries with [`crate::sample::Ingress::Network`] expire.
    pub network_entries_expire_at: u64,
}

/// The number of packets that took each path. Every segment of a GSO packet is counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PathCounters {
    pub fast_path: u64,
    pub slow_path: u64,
}

/// One CPU's counters of the packets that local containers have sent and received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct CpuCounters {
    pub sent: PathCounters,
    pub received: PathCounters,
    /// Grows by one for each flow entry in each validity period in which the entry is used.
    pub flow_uses: u64,
}

/// overlayd's view of the programs' per-CPU state: the counters, followed by opaque scratch space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct RawCpuState {
    pub counters: CpuCounters,
    scratch: [[u64; 25]; 4],
}
