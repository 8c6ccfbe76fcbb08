//! What overlayd tells the shortcut's programs, and what they count.

use core::net::IpAddr;

use crate::packet::{Address, Flow, Packet, TCP};
use crate::{at, settled, vxlan};

/// Flows that the shortcut knows at once, each direction by itself. The one that was idle longest makes room.
pub const WAYS: u32 = 1 << 16;
/// Addresses behind ports that it knows.
pub const RESIDENTS: u32 = 1 << 12;
/// Connections that were reset, and that overlayd has not looked at yet.
pub const RESETS: u32 = 1 << 13;
/// Questions that each processor remembers, and the processors that can ask.
pub const QUESTIONS_EACH: u32 = 128;
pub const PROCESSORS: u32 = 511;

/// A range of addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Prefix {
    base: Address,
    mask: Address,
}

impl Prefix {
    /// All addresses that begin with the first `bits` of `base`.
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

/// The overlay's addresses of one family. The default has nothing that is not this host's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Addresses {
    pub network: Prefix,
    pub own: Prefix,
}

impl Addresses {
    fn is_elsewhere(&self, address: &Address) -> bool {
        self.network.contains(address) && !self.own.contains(address)
    }
}

/// Ports of TCP and UDP whose packets a helper of connection tracking may read. Each stands four times in its number, so
/// that four ports are compared at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct HelperPorts([u64; Self::MOST]);

impl HelperPorts {
    pub const MOST: usize = 24;
    const EACH: u64 = 0x0001_0001_0001_0001;

    /// The first [`Self::MOST`] of these.
    pub fn new(ports: impl IntoIterator<Item = u16>) -> Self {
        let mut ports = ports.into_iter().map(|port| u64::from(port.to_be()) * Self::EACH);
        Self(core::array::from_fn(|_| ports.next().unwrap_or(0)))
    }

    /// Whether either flow has one of them.
    pub fn concern(&self, one: &Flow, other: &Flow) -> bool {
        let ports =
            u64::from(u32::from_ne_bytes(one.ports)) << 32 | u64::from(u32::from_ne_bytes(other.ports));
        // Subtracting 1 sets a highest bit that was clear only in a part that is 0.
        let zeros = |parts: u64| parts.wrapping_sub(Self::EACH) & !parts;
        self.0.iter().fold(0, |found, port| settled(found | zeros(settled(ports) ^ port))) & Self::EACH << 15
            != 0
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Settings {
    /// Nothing is learnt after this time, in nanoseconds of the monotonic clock. overlayd puts it off while it watches the host.
    pub learns_until: u64,
    /// What was learnt with another number no longer counts.
    pub epoch: u32,
    /// For how many ticks of the kernel's clock an answer counts.
    pub ticks: u32,
    pub ipv4: Addresses,
    pub ipv6: Addresses,
    pub tunnel: vxlan::End,
    /// The index of that tunnel's device.
    pub tunnel_device: u32,
    pub source_ports: vxlan::SourcePorts,
    /// The flags of `bpf_skb_adjust_room` that this kernel takes, for putting the tunnel's headers on and for taking them off.
    pub wrap_flags: u64,
    pub unwrap_flags: u64,
    /// Not 0 if TCP may take the shortcut.
    pub has_tcp: u64,
    /// Not 0 if packets from and to addresses outside the overlay may take it.
    pub has_outside: u64,
    /// Not 0 if a device without Ethernet headers needs a route with each packet, as `ipip` does.
    pub needs_route: u32,
    /// Not 0 if a queue tells flows apart by their sockets, as `fq` does. On the ordinary way a packet loses its socket.
    pub hides_socket: u32,
    pub helper_ports: HelperPorts,
}

/// `BPF_F_ADJ_ROOM_FIXED_GSO`: segments keep their length. The containers' MTU leaves room for the headers.
const SAME_SEGMENTS: u64 = 1;
/// `BPF_F_ADJ_ROOM_ENCAP_L3_IPV4`, `_L4_UDP`, and 14 bytes of `_L2`.
const IN_UDP: u64 = 2 | 0x10 | 14 << 56;
/// `BPF_F_ADJ_ROOM_ENCAP_L2_ETH`, Linux 5.13. Without it most cards leave it to the kernel to cut the packet.
const AROUND_ETHERNET: u64 = 0x40;
/// `BPF_F_ADJ_ROOM_NO_CSUM_RESET`: what the card has checked stays checked.
const STAYS_CHECKED: u64 = 0x20;
/// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`: the kernel forgets that the packet was in a tunnel.
const OUT_OF_UDP: u64 = 0x400;

impl Settings {
    /// What to try for `wrap_flags`, the best first.
    pub const WRAP_FLAGS: [u64; 2] = [SAME_SEGMENTS | IN_UDP | AROUND_ETHERNET, SAME_SEGMENTS | IN_UDP];
    /// The same for `unwrap_flags`.
    pub const UNWRAP_FLAGS: [u64; 2] =
        [SAME_SEGMENTS | STAYS_CHECKED | OUT_OF_UDP, SAME_SEGMENTS | STAYS_CHECKED];

    /// Whether packets that the host has joined (GRO) can be taken out of the tunnel. Otherwise the kernel would still take them for the
    /// tunnel's, and cut them wrongly if the container passes them on.
    pub fn unwraps_joined(&self) -> bool {
        self.unwrap_flags & OUT_OF_UDP != 0
    }

    /// Whether an address of this version of IP is in this host's subnet.
    pub fn is_own(&self, address: &Address, version: u8) -> bool {
        if version == 4 { self.ipv4.own.contains(address) } else { self.ipv6.own.contains(address) }
    }

    /// Whether a flow that arrives from the network may take the shortcut to a container.
    pub fn may_come_in(&self, flow: &Flow) -> bool {
        let is_inside = |of: &Addresses| of.own.contains(&flow.destination) && of.is_elsewhere(&flow.source);
        self.has_outside != 0 || if flow.version == 4 { is_inside(&self.ipv4) } else { is_inside(&self.ipv6) }
    }

    /// Whether a container's flow, as the host has translated it, may take the shortcut to the network.
    pub fn may_go_out(&self, flow: &Flow) -> bool {
        let is_inside = |of: &Addresses| of.is_elsewhere(&flow.destination);
        self.has_outside != 0 || if flow.version == 4 { is_inside(&self.ipv4) } else { is_inside(&self.ipv6) }
    }

    /// Whether a packet can have to do with the shortcut at all.
    pub fn takes(&self, packet: &Packet) -> bool {
        packet.is_plain && (packet.flow.protocol != TCP || self.has_tcp != 0)
    }
}

/// Packets as on the wire, by the way that they took through the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Share {
    pub shortcut: u64,
    pub ordinary: u64,
}

/// What one processor has counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Tally {
    pub sent: Share,
    pub received: Share,
}

/// What the programs keep for each processor, as overlayd sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ProcessorBytes {
    pub tally: Tally,
    workspace: [[u64; 25]; 4],
}
