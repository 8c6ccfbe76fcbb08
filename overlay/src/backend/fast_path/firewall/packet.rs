//! Describes what a firewall rule can learn about a packet that could take the fast path: a UDP datagram, or
//! a TCP segment of an established connection without SYN, FIN or RST. It has no IP options or extension
//! headers, and is no fragment. This module performs no I/O.
//!
//! Everything that is not listed here is assumed to vary between the packets of a flow.

use overlay_bpf::packet::{TCP, UDP};
use overlay_types::Family;

use crate::host::kernel::nftables::family_number;
use crate::host::kernel::nftables::instruction::Operand;

/// The bit of the state `ESTABLISHED`, in both nftables and iptables.
const ESTABLISHED: u8 = 2;
/// The bits of the states that a UDP flow can have: `ESTABLISHED`, `RELATED` and `NEW`.
const UDP_STATES: u8 = 0b1110;
/// The TCP flags. FIN, SYN and RST are the three lowest bits.
const TCP_FLAGS: Byte = Byte { value: 0, per_flow: 0, per_packet: !0b111 };

/// A kind of traffic that the fast path can carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::backend::fast_path) enum Traffic {
    /// TCP between containers.
    Tcp,
    /// UDP between containers.
    Udp,
    /// The outer packets of VXLAN.
    Tunnel,
}

impl Traffic {
    pub(in crate::backend::fast_path) const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Tunnel];

    fn protocol(self) -> u8 {
        match self {
            Self::Tcp => TCP,
            Self::Udp | Self::Tunnel => UDP,
        }
    }

    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Tcp => "established connections",
            Self::Udp => "UDP flows",
            Self::Tunnel => "the host's own UDP flows",
        }
    }
}

/// What is known about each bit of a byte.
#[derive(Debug, Clone, Copy)]
pub(super) struct Byte {
    /// The bits that are in neither of the following masks.
    value: u8,
    /// The bits that differ between flows, but not between the packets of one flow.
    per_flow: u8,
    per_packet: u8,
}

impl Byte {
    pub(super) const PER_FLOW: Self = Self { value: 0, per_flow: 0xff, per_packet: 0 };
    pub(super) const PER_PACKET: Self = Self { value: 0, per_flow: 0, per_packet: 0xff };

    pub(super) fn known(value: u8) -> Self {
        Self { value, per_flow: 0, per_packet: 0 }
    }

    pub(super) fn masked(self, mask: u8, xor: u8) -> Self {
        Self {
            value: self.value & mask ^ xor,
            per_flow: self.per_flow & mask,
            per_packet: self.per_packet & mask,
        }
    }
}

/// For which packets a condition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holds {
    Never,
    Always,
    /// For all or none of a flow's packets, so that one sample decides for the others.
    PerFlow,
    PerPacket,
}

impl Holds {
    /// Evaluates an arbitrary condition on these bytes.
    pub(super) fn depending_on(bytes: &[Byte]) -> Self {
        if bytes.iter().any(|byte| byte.per_packet != 0) { Self::PerPacket } else { Self::PerFlow }
    }

    pub(super) fn if_equal(bytes: &[Byte], value: &[u8]) -> Self {
        let known_bits = |byte: &Byte| !(byte.per_flow | byte.per_packet);
        if bytes.iter().zip(value).any(|(byte, value)| (byte.value ^ value) & known_bits(byte) != 0) {
            return Self::Never;
        }
        if bytes.iter().all(|byte| known_bits(byte) == 0xff) {
            return Self::Always;
        }
        Self::depending_on(bytes)
    }

    pub(super) fn inverted_if(self, is_inverted: bool) -> Self {
        match self {
            Self::Never if is_inverted => Self::Always,
            Self::Always if is_inverted => Self::Never,
            _ => self,
        }
    }

    pub(super) fn and(self, other: Self) -> Self {
        let by_precedence = [Self::Never, Self::PerPacket, Self::PerFlow];
        by_precedence.into_iter().find(|result| [self, other].contains(result)).unwrap_or(Self::Always)
    }

    pub(super) fn or(self, other: Self) -> Self {
        self.inverted_if(true).and(other.inverted_if(true)).inverted_if(true)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Packet {
    pub family: Family,
    pub traffic: Traffic,
    /// Whether conntrack has certainly seen the packet already.
    pub is_tracked: bool,
    /// Whether the packet is in a table of the family `bridge`.
    pub is_bridged: bool,
}

impl Packet {
    fn is_tcp(self) -> bool {
        self.traffic.protocol() == TCP
    }

    /// Returns the operand's bytes, or `None` if the packet lacks it.
    pub(super) fn load(self, operand: &Operand) -> Option<Vec<Byte>> {
        Some(match operand {
            Operand::Constant(value) => value.iter().copied().map(Byte::known).collect(),
            Operand::Payload { header, offset, length } => {
                (*offset..offset + length).map(|offset| self.payload(*header, offset)).collect()
            }
            Operand::ExtensionHeader => return None,
            Operand::Meta(key) => self.meta(*key),
            Operand::Conntrack(key) => self.conntrack(*key),
            Operand::Route => vec![Byte::PER_FLOW; 16],
        })
    }

    #[expect(clippy::match_same_arms, reason = "each arm describes other fields")]
    fn payload(self, header: u32, offset: usize) -> Byte {
        // The flow cache's key has the MAC and IP addresses, the ports, the TTL and the DSCP value.
        match (header, self.family, offset) {
            (0, _, 0..14) | (2, _, 0..4) => Byte::PER_FLOW,
            (2, _, 13) if self.is_tcp() => TCP_FLAGS,
            (1, Family::V4, 9) | (1, Family::V6, 6) => Byte::known(self.traffic.protocol()),
            (1, Family::V4, 0 | 8 | 12..20) | (1, Family::V6, 0 | 7..40) => Byte::PER_FLOW,
            (1, Family::V4, 1) => Byte { value: 0, per_flow: 0xfc, per_packet: 0x03 },
            // The fragment offset and the flag "more fragments" are zero.
            (1, Family::V4, 6) => Byte::PER_PACKET.masked(0xc0, 0),
            (1, Family::V4, 7) => Byte::known(0),
            _ => Byte::PER_PACKET,
        }
    }

    fn meta(self, key: u32) -> Vec<Byte> {
        match key {
            // `protocol`.
            1 if self.family == Family::V4 => [0x08, 0x00].map(Byte::known).into(),
            1 => [0x86, 0xdd].map(Byte::known).into(),
            // `nfproto` and `l4proto`.
            15 if !self.is_bridged => vec![Byte::known(family_number(self.family))],
            16 => vec![Byte::known(self.traffic.protocol())],
            // The names and kinds of interfaces and bridges.
            6 | 7 | 17 | 18 | 26 | 27 => vec![Byte::PER_FLOW; 16],
            // `mark`, the indexes, types and groups of interfaces, `pkttype` and `ipsec`.
            3..=5 | 8 | 9 | 19 | 21 | 22 | 25 => vec![Byte::PER_FLOW; 4],
            _ => vec![Byte::PER_PACKET; 16],
        }
    }

    fn conntrack(self, key: u32) -> Vec<Byte> {
        match key {
            // `state`.
            0 if self.is_tracked && self.is_tcp() => {
                u32::from(ESTABLISHED).to_ne_bytes().map(Byte::known).into()
            }
            0 if self.is_tracked => {
                u32::from(UDP_STATES).to_ne_bytes().map(|bits| Byte::PER_FLOW.masked(bits, 0)).into()
            }
            // `state`, `direction`, `status`, `mark`, the protocols, the ports, `zone`, and the IPv4
            // addresses.
            0..=3 | 7 | 10..=12 | 17 | 19 | 20 => vec![Byte::PER_FLOW; 4],
            // `helper`, and the addresses that may be IPv6.
            6 | 8 | 9 | 21 | 22 => vec![Byte::PER_FLOW; 16],
            _ => vec![Byte::PER_PACKET; 16],
        }
    }

    /// Evaluates a match of iptables. Returns `None` if the match is unknown, or keeps state as `limit` does.
    pub(super) fn matches(self, name: &str, revision: u32, info: &[u8]) -> Option<Holds> {
        match name {
            "comment" => Some(Holds::Always),
            "tcp" if self.is_tcp() => matches_tcp(info),
            "udp" if !self.is_tcp() => Some(Holds::PerFlow),
            "tcp" | "udp" | "icmp" | "icmp6" | "sctp" | "rt" | "frag" | "hbh" | "dst" => Some(Holds::Never),
            "addrtype" | "connmark" | "devgroup" | "dscp" | "hl" | "iprange" | "mac" | "mark"
            | "multiport" | "physdev" | "pkttype" | "policy" | "rpfilter" | "ttl" => Some(Holds::PerFlow),
            "length" | "string" | "tcpmss" | "u32" => Some(Holds::PerPacket),
            // From revision 3 on, these bytes compare the counters of an element with limits.
            "set" if revision < 3 || info.get(8..40)? == [0; 32] => Some(Holds::PerFlow),
            "state" => Some(self.has_state(u32::from_ne_bytes(*info.first_chunk()?))),
            "conntrack" if (2..=3).contains(&revision) => self.matches_conntrack(info),
            _ => None,
        }
    }

    /// Evaluates a `struct xt_conntrack_mtinfo3`.
    fn matches_conntrack(self, info: &[u8]) -> Option<Holds> {
        const STATE: u16 = 1;
        const EXPIRES: u16 = 1 << 7;
        /// This flag only says that the rule was written with `-m state`.
        const STATE_ALIAS: u16 = 1 << 13;

        let field = |offset: usize| info.get(offset..)?.first_chunk().copied().map(u16::from_ne_bytes);
        let [tested, inverted, states] = [field(146)?, field(148)?, field(150)?];

        let mut result = Holds::Always;
        if tested & STATE != 0 {
            result = self.has_state(states.into()).inverted_if(inverted & STATE != 0);
        }
        if tested & !(STATE | STATE_ALIAS) != 0 {
            result = result.and(if tested & EXPIRES == 0 { Holds::PerFlow } else { Holds::PerPacket });
        }
        Some(result)
    }

    fn has_state(self, states: u32) -> Holds {
        const SNAT_OR_DNAT: u32 = 0xc0;

        let possible = u32::from(if self.is_tcp() { ESTABLISHED } else { UDP_STATES });
        if self.is_tracked && states & possible == possible {
            Holds::Always
        } else if self.is_tracked && states & (possible | SNAT_OR_DNAT) == 0 {
            Holds::Never
        } else {
            Holds::PerFlow
        }
    }
}

/// Evaluates a `struct xt_tcp`, which begins with two port ranges.
fn matches_tcp(info: &[u8]) -> Option<Holds> {
    const INVERTS_PORTS: u8 = 3;
    const INVERTS_FLAGS: u8 = 4;
    const ALL_PORTS: [u8; 8] = [0, 0, 0xff, 0xff, 0, 0, 0xff, 0xff];

    let [ports @ .., option, mask, flags, inverted] = *info.first_chunk::<12>()?;
    let mut result =
        Holds::if_equal(&[TCP_FLAGS.masked(mask, 0)], &[flags]).inverted_if(inverted & INVERTS_FLAGS != 0);
    if ports != ALL_PORTS || inverted & INVERTS_PORTS != 0 {
        result = result.and(Holds::PerFlow);
    }
    if option != 0 {
        result = result.and(Holds::PerPacket);
    }
    Some(result)
}
