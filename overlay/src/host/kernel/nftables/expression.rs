//! The matches and actions of an nftables rule, for [`super::table`]. They are encoded as `nft` encodes them,
//! so that `nft list` can display them. This module performs no I/O.

use std::net::IpAddr;
use std::time::Duration;

use nix::libc::IFNAMSIZ;
use overlay_types::{Family, Octets, Subnet};

use super::batch::{attribute, nested, number, text};
use crate::host::kernel::traced::UDP;

/// `NFT_REG32_00`, the first of the 32-bit registers.
const REGISTER: u32 = 8;
/// `NFT_META_MARK`.
const MARK: u32 = 3;

/// A header field or an item of packet metadata. A rule does not match a packet that lacks one of the rule's
/// fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    Source(Family),
    Destination(Family),
    SourcePort,
    DestinationPort,
    /// The port of an encapsulated or quoted packet, at this offset from the outer transport header.
    InnerPort(u32),
    IcmpType,
    /// The target address of an IPv6 neighbour solicitation or advertisement.
    NeighbourTarget,
    TcpFlags,
    /// The VNI of a VXLAN datagram (RFC 7348 section 5).
    Vni,
    /// The source MAC address of the Ethernet frame inside a VXLAN datagram.
    InnerSourceMac,
    SourceMac,
    DestinationMac,
    /// The EtherType on the wire, which is that of the VLAN tag if there is one.
    FrameType,
    /// The sender IP address of an ARP packet.
    ArpSender,
    /// The target IP address of an ARP packet.
    ArpTarget,
    /// The EtherType after a VLAN tag.
    PacketType,
    /// `NFPROTO_IPV4` or `NFPROTO_IPV6`.
    Family,
    /// The transport protocol (`meta l4proto`), such as TCP or UDP.
    Protocol,
    /// The name of the input interface (`iifname`). In a `bridge` table, this is the bridge port.
    InputInterface,
    /// The hardware type of the input interface (`iiftype`).
    InputType,
    /// The name of the output interface (`oifname`). In a `bridge` table, this is the bridge port.
    OutputInterface,
    /// The packet's firewall mark.
    Mark,
    /// The conntrack state (`ct state`), as a bit mask.
    State,
    /// The conntrack direction (`ct direction`), which is 1 for a reply.
    Direction,
    /// The conntrack status (`ct status`), as a bit mask.
    Status,
    /// The type of the source address (`fib saddr type`), which is `RTN_LOCAL` for an address of this host.
    SourceKind,
    /// The type of the destination address (`fib daddr type`).
    DestinationKind,
    /// The index of the input interface if the route to the source leads through it, and otherwise 0.
    ReversePath,
    /// The index of the input interface if the route to the destination leads back through it, and otherwise
    /// 0.
    HairpinPath,
    /// The destination port of the connection's first packet, before DNAT.
    OriginalPort,
    /// The destination of the connection's first packet, before DNAT.
    OriginalDestination(Family),
    /// The gateway of the packet's route, or else its destination (`rt nexthop`).
    NextHop(Family),
    /// A random number below this one (`numgen random`).
    Random(u32),
}

/// The source from which the kernel loads a field.
enum Location {
    /// The header (0 for Ethernet, 1 for IP, 2 for the transport header), and the offset in it.
    Packet(u32, u32),
    Meta(u32),
    Conntrack(u32),
    /// A part of the conntrack tuple of the original direction.
    OriginalTuple(u32),
    /// A route lookup: its result (`NFT_FIB_RESULT_*`), and its inputs (`NFTA_FIB_F_*`).
    Fib(u32, u32),
    /// An `NFT_RT_*` key.
    Route(u32),
    Random(u32),
}

/// The parameters of a token bucket, in packets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rate {
    pub per_second: u64,
    pub burst: u32,
}

impl Rate {
    /// Encodes a `limit` expression as an attribute of the type `kind`.
    fn encode(self, kind: u16) -> Vec<u8> {
        let [packets, seconds] = [self.per_second, 1].map(u64::to_be_bytes);
        let settings = [attribute(1, &packets), attribute(2, &seconds), number(3, self.burst)];
        nested(kind, &[text(1, "limit"), nested(2, &settings)])
    }
}

/// One match or action of a rule.
#[derive(Debug, Clone)]
pub(crate) enum Expression<'a> {
    IsUdp,
    /// A fragment of an IPv6 packet, other than the first.
    IsLaterFragment,
    /// A packet that a bridge forwards. This is the `physdev` match of iptables.
    IsBridged,
    Is(Field, Vec<u8>),
    IsNot(Field, Vec<u8>),
    /// Matches if the field lies in this inclusive range.
    Between(Field, Vec<u8>, Vec<u8>),
    Outside(Field, Vec<u8>, Vec<u8>),
    /// Matches if the field has any of these bits set.
    Has(Field, Vec<u8>),
    /// Matches if the bits of the field that are set in `mask` equal `value`, or else if they differ.
    Masked {
        field: Field,
        mask: Vec<u8>,
        value: Vec<u8>,
        is_equal: bool,
    },
    /// Matches if the named set contains the concatenated fields. If there are several, each is padded to 4
    /// bytes.
    In(Vec<Field>, &'a str),
    NotIn(Vec<Field>, &'a str),
    /// Looks up the field in this verdict map, and goes to the resulting chain.
    GotoBy(Field, &'a str),
    /// A packet counter with this initial value.
    Count(u64),
    /// Matches packets up to this rate.
    Limit(Rate),
    /// Matches packets up to this rate for each value of the fields. The named meter holds the buckets.
    LimitBy(Vec<Field>, &'a str, Rate),
    /// Counts the packet for its value of the field, in the named meter. An idle counter expires after this
    /// time.
    CountBy(Field, &'a str, Duration),
    /// Passes the packet to this [queue](crate::host::kernel::packet_queue).
    Queue(u16),
    /// Does the same with the `NFQUEUE` target of iptables, for kernels without `nft_queue`.
    XtablesQueue(u16),
    /// Makes the kernel report the packet's way through the rules (`meta nftrace set 1`).
    Trace,
    Accept,
    Drop,
    /// Rejects the packet with a TCP reset.
    Reset,
    /// Rejects the packet with the ICMP error "port unreachable", in a table of this family.
    PortUnreachable(Family),
    /// Translates the connection's source address to this address (SNAT).
    SourceNat(IpAddr),
    /// Translates the connection's source address to itself, so that no later rule can masquerade it.
    KeepSource(Family),
    /// Translates the connection's source address to that of the output interface.
    Masquerade,
    /// Does the same, and chooses the source port at random.
    RandomMasquerade,
    /// Translates the connection's destination to this address and, if given, port (DNAT).
    DestinationNat(IpAddr, Option<u16>),
    /// Gives this packet the destination address that it had before DNAT.
    RestoreDestination(Family),
    /// Replaces the prefix of this packet's destination address.
    SetDestinationPrefix(Subnet),
    /// Gives the bits of the packet's mark that are set in `mask` this value.
    SetMark {
        value: u32,
        mask: u32,
    },
    /// Gives a new connection the conntrack timeouts of this policy.
    SetTimeouts(&'a str),
    Goto(&'a str),
    Jump(&'a str),
    Return,
}

impl Field {
    /// Returns the field's location, its length in bytes, and the ID of its `nft` data type (0 if it cannot
    /// be a set key).
    fn location(self) -> (Location, u32, u32) {
        match self {
            Self::Source(Family::V4) => (Location::Packet(1, 12), 4, 7),
            Self::Source(Family::V6) => (Location::Packet(1, 8), 16, 8),
            Self::Destination(Family::V4) => (Location::Packet(1, 16), 4, 7),
            Self::Destination(Family::V6) => (Location::Packet(1, 24), 16, 8),
            Self::SourcePort => (Location::Packet(2, 0), 2, 13),
            Self::DestinationPort => (Location::Packet(2, 2), 2, 13),
            Self::InnerPort(offset) => (Location::Packet(2, offset), 2, 0),
            Self::IcmpType => (Location::Packet(2, 0), 1, 0),
            Self::NeighbourTarget => (Location::Packet(2, 8), 16, 0),
            Self::TcpFlags => (Location::Packet(2, 13), 1, 0),
            Self::Vni => (Location::Packet(2, 8 + 4), 3, 4),
            Self::InnerSourceMac => (Location::Packet(2, 8 + 8 + 6), 6, 9),
            Self::SourceMac => (Location::Packet(0, 6), 6, 9),
            Self::DestinationMac => (Location::Packet(0, 0), 6, 9),
            Self::FrameType => (Location::Packet(0, 12), 2, 0),
            Self::ArpSender => (Location::Packet(1, 14), 4, 7),
            Self::ArpTarget => (Location::Packet(1, 24), 4, 7),
            Self::PacketType => (Location::Meta(1), 2, 0),
            Self::Family => (Location::Meta(15), 1, 0),
            Self::Protocol => (Location::Meta(16), 1, 12),
            Self::InputInterface => (Location::Meta(6), 16, 41),
            Self::InputType => (Location::Meta(8), 2, 0),
            Self::OutputInterface => (Location::Meta(7), 16, 41),
            Self::Mark => (Location::Meta(MARK), 4, 0),
            Self::State => (Location::Conntrack(0), 4, 0),
            Self::Direction => (Location::Conntrack(1), 1, 0),
            Self::Status => (Location::Conntrack(2), 4, 0),
            Self::SourceKind => (Location::Fib(3, 1), 4, 0),
            Self::DestinationKind => (Location::Fib(3, 2), 4, 0),
            Self::ReversePath => (Location::Fib(1, 1 | 8), 4, 0),
            Self::HairpinPath => (Location::Fib(1, 2 | 8), 4, 0),
            Self::OriginalPort => (Location::OriginalTuple(12), 2, 0),
            Self::OriginalDestination(Family::V4) => (Location::OriginalTuple(20), 4, 7),
            Self::OriginalDestination(Family::V6) => (Location::OriginalTuple(22), 16, 8),
            Self::NextHop(Family::V4) => (Location::Route(1), 4, 7),
            Self::NextHop(Family::V6) => (Location::Route(2), 16, 8),
            Self::Random(limit) => (Location::Random(limit), 4, 0),
        }
    }

    fn registers(self) -> u32 {
        self.location().1.div_ceil(4)
    }

    /// Encodes the field as `nft` stores it for `typeof`: the IDs of the protocol and the field, or, for raw
    /// payload bytes, two zeros followed by the header, offset and length in bits. Only raw fields, and the
    /// fields concatenated with them, need this.
    fn type_of(self) -> Option<Vec<u8>> {
        let numbers = match (self, self.location()) {
            (Self::Source(Family::V4), _) => vec![12, 11],
            (Self::Source(Family::V6), _) => vec![13, 8],
            (Self::DestinationPort, _) => vec![6, 2],
            (Self::Vni | Self::InnerSourceMac, (Location::Packet(header, offset), length, _)) => {
                vec![0, 0, header + 1, 8 * offset, 8 * length]
            }
            _ => return None,
        };
        // `EXPR_PAYLOAD`.
        Some(expression_user_data(7, numbers.into_iter().map(|number: u32| number.to_ne_bytes().to_vec())))
    }
}

/// Encodes an address for a comparison or as a set key.
pub(crate) fn bytes(address: IpAddr) -> Vec<u8> {
    Octets::of(address).to_vec()
}

pub(crate) fn is_in(field: Field, subnet: Subnet) -> Expression<'static> {
    Expression::Between(field, bytes(subnet.base()), bytes(subnet.last()))
}

pub(crate) fn is_outside(field: Field, subnet: Subnet) -> Expression<'static> {
    Expression::Outside(field, bytes(subnet.base()), bytes(subnet.last()))
}

/// Like [`is_in`] or [`is_outside`], but `nft` lists the match as a prefix.
pub(crate) fn has_prefix(field: Field, subnet: Subnet, is_equal: bool) -> Expression<'static> {
    let mask = host_bits(subnet).into_iter().map(|byte| !byte).collect();
    Expression::Masked { field, mask, value: bytes(subnet.base()), is_equal }
}

/// Returns the bits in which the addresses of a subnet differ.
pub(crate) fn host_bits(subnet: Subnet) -> Vec<u8> {
    bytes(subnet.base()).iter().zip(bytes(subnet.last())).map(|(base, last)| base ^ last).collect()
}

/// Encodes an interface's name for a comparison or as a set key. Without its padding, a name is a prefix.
pub(crate) fn interface_name(name: impl AsRef<str>) -> Vec<u8> {
    name.as_ref().bytes().chain(std::iter::repeat(0)).take(IFNAMSIZ).collect()
}

/// Matches the packets of a connection that has had no reply yet (`ct state new`).
pub(crate) fn is_new() -> Expression<'static> {
    Expression::Has(Field::State, 8_u32.to_ne_bytes().to_vec())
}

/// Matches the packets of connections to which DNAT applies (`IPS_DST_NAT`).
pub(crate) fn has_destination_nat() -> Expression<'static> {
    Expression::Has(Field::Status, 0x20_u32.to_ne_bytes().to_vec())
}

/// `NFT_GOTO`.
pub(super) const GOTO: i32 = -4;

/// Encodes a verdict, as an attribute of a rule or of a map element.
pub(super) fn verdict(code: i32, chain: Option<&str>) -> Vec<u8> {
    let chain = chain.map_or_default(|chain| text(2, chain));
    nested(2, &[nested(2, &[number(1, code.cast_unsigned()), chain])])
}

impl Expression<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let data = |kind, value: &[u8]| nested(kind, &[attribute(1, value)]);
        let compare = |differs: bool, value: &[u8]| {
            expression("cmp", &[number(1, REGISTER), number(2, differs.into()), data(3, value)])
        };
        let look_up = |is_missing: bool, set| {
            expression("lookup", &[text(1, set), number(2, REGISTER), number(5, is_missing.into())])
        };
        // The verdict codes are `NF_DROP` (0), `NF_ACCEPT` (1), `NFT_JUMP` (-3), `NFT_GOTO` (-4) and
        // `NFT_RETURN` (-5).
        let set_verdict = |code, chain| expression("immediate", &[number(1, 0), verdict(code, chain)]);
        let has_any_bit = |mask: &[u8]| {
            let none = vec![0; mask.len()];
            [bitwise(mask, &none), compare(true, &none)].concat()
        };
        let range = |field, is_outside: bool, first, last| {
            let bounds = [number(1, REGISTER), number(2, is_outside.into()), data(3, first), data(4, last)];
            [load(&[field]), expression("range", &bounds)].concat()
        };
        match self {
            Self::IsUdp => Self::Is(Field::Protocol, vec![UDP]).encode(),
            Self::IsLaterFragment => {
                // The upper 13 bits of bytes 2 and 3 in the extension header 44 (RFC 8200 section 4.5).
                let offset = [number(1, REGISTER), attribute(2, &[44]), number(3, 2), number(4, 2)];
                [expression("exthdr", &offset), has_any_bit(&[0xff, 0xf8])].concat()
            }
            Self::IsBridged => is_bridged(),
            Self::Is(field, value) => [load(&[*field]), compare(false, value)].concat(),
            Self::IsNot(field, value) => [load(&[*field]), compare(true, value)].concat(),
            Self::In(fields, set) => [load(fields), look_up(false, set)].concat(),
            Self::NotIn(fields, set) => [load(fields), look_up(true, set)].concat(),
            Self::Count(packets) => counter(1, *packets),
            Self::Between(field, first, last) => range(*field, false, first, last),
            Self::Outside(field, first, last) => range(*field, true, first, last),
            Self::Has(field, bits) => [load(&[*field]), has_any_bit(bits)].concat(),
            Self::Masked { field, mask, value, is_equal } => {
                [load(&[*field]), bitwise(mask, &vec![0; mask.len()]), compare(!is_equal, value)].concat()
            }
            Self::GotoBy(field, map) => {
                [load(&[*field]), expression("lookup", &[text(1, map), number(2, REGISTER), number(3, 0)])]
                    .concat()
            }
            Self::Limit(rate) => rate.encode(1),
            Self::LimitBy(fields, meter, rate) => {
                // An idle bucket expires when it would be full again.
                let timeout_ms = (u64::from(rate.burst) * 1000).div_ceil(rate.per_second);
                update_meter(fields, meter, timeout_ms, rate.encode(7))
            }
            Self::CountBy(field, meter, timeout) => {
                update_meter(&[*field], meter, timeout.as_secs() * 1000, counter(7, 0))
            }
            Self::Queue(queue) => expression("queue", &[attribute(1, &queue.to_be_bytes())]),
            Self::XtablesQueue(queue) => {
                // This is `struct xt_NFQ_info_v3`: the first queue, the number of queues, flags and padding.
                let info = [*queue, 1, 0, 0].map(u16::to_ne_bytes).concat();
                expression("target", &[text(1, "NFQUEUE"), number(2, 3), attribute(3, &info)])
            }
            // Key 12 is `NFT_META_NFTRACE`.
            Self::Trace => {
                [store(REGISTER, &[1]), expression("meta", &[number(2, 12), number(3, REGISTER)])].concat()
            }
            Self::Accept => set_verdict(1, None),
            Self::Drop => set_verdict(0, None),
            Self::Reset => expression("reject", &[number(1, 1)]),
            Self::PortUnreachable(family) => {
                let code = if *family == Family::V4 { 3 } else { 4 };
                expression("reject", &[number(1, 0), attribute(2, &[code])])
            }
            Self::SourceNat(address) => nat(0, *address, None),
            Self::KeepSource(family) => {
                let settings =
                    [number(1, 0), number(2, super::family_number(*family).into()), number(3, REGISTER)];
                [load(&[Field::Source(*family)]), expression("nat", &settings)].concat()
            }
            Self::Masquerade => expression("masq", &[]),
            // `NF_NAT_RANGE_PROTO_RANDOM_FULLY`.
            Self::RandomMasquerade => expression("masq", &[number(1, 0x10)]),
            Self::DestinationNat(address, port) => nat(1, *address, *port),
            Self::RestoreDestination(family) => set_destination(Field::OriginalDestination, *family, &[]),
            Self::SetDestinationPrefix(to) => {
                set_destination(Field::Destination, to.family(), &bitwise(&host_bits(*to), &bytes(to.base())))
            }
            Self::SetMark { value, mask } => set_mark(*value, *mask),
            Self::SetTimeouts(name) => {
                expression("objref", &[number(1, super::TIMEOUT_POLICY), text(2, name)])
            }
            Self::Jump(chain) => set_verdict(-3, Some(chain)),
            Self::Goto(chain) => set_verdict(GOTO, Some(chain)),
            Self::Return => set_verdict(-5, None),
        }
    }
}

fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, data)])
}

/// Applies the encoded `state` of the fields' element in a meter, and creates that element if it is missing.
fn update_meter(fields: &[Field], meter: &str, timeout_ms: u64, state: Vec<u8>) -> Vec<u8> {
    // Operation 1 is `NFT_DYNSET_OP_UPDATE`.
    let update =
        [text(1, meter), number(3, 1), number(4, REGISTER), attribute(6, &timeout_ms.to_be_bytes()), state];
    [load(fields), expression("dynset", &update)].concat()
}

/// Stores a constant in a register.
fn store(register: u32, value: &[u8]) -> Vec<u8> {
    expression("immediate", &[number(1, register), nested(2, &[attribute(1, value)])])
}

/// Computes `register & mask ^ xor`.
fn bitwise(mask: &[u8], xor: &[u8]) -> Vec<u8> {
    let length = u32::try_from(mask.len()).unwrap_or(0);
    let [mask, xor] = [(4, mask), (5, xor)].map(|(kind, value)| nested(kind, &[attribute(1, value)]));
    expression("bitwise", &[number(1, REGISTER), number(2, REGISTER), number(3, length), mask, xor])
}

fn set_mark(value: u32, mask: u32) -> Vec<u8> {
    let value = value.to_ne_bytes();
    let mark = match !mask {
        0 => store(REGISTER, &value),
        kept => [load(&[Field::Mark]), bitwise(&kept.to_ne_bytes(), &value)].concat(),
    };
    [mark, expression("meta", &[number(2, MARK), number(3, REGISTER)])].concat()
}

fn is_bridged() -> Vec<u8> {
    // This is `struct xt_physdev_info` with `XT_PHYSDEV_OP_BRIDGED`.
    let mut info = [0; 72];
    info[65] = 4;
    expression("match", &[text(1, "physdev"), number(2, 0), attribute(3, &info)])
}

/// Encodes a translation of the source (`kind` 0) or the destination (`kind` 1).
fn nat(kind: u32, address: IpAddr, port: Option<u16>) -> Vec<u8> {
    const PORT_REGISTER: u32 = REGISTER + 4;
    let family = super::family_number(Family::of(address));
    let mut code = store(REGISTER, &Octets::of(address));
    let mut settings = vec![number(1, kind), number(2, family.into()), number(3, REGISTER)];
    if let Some(port) = port {
        code.extend(store(PORT_REGISTER, &port.to_be_bytes()));
        settings.push(number(5, PORT_REGISTER));
    }
    [code, expression("nat", &settings)].concat()
}

/// Loads a field, applies the encoded `operation` to it, and makes it the packet's destination address.
fn set_destination(field: fn(Family) -> Field, family: Family, operation: &[u8]) -> Vec<u8> {
    // Only IPv4 has a header checksum. Attribute 8 updates the checksum of the transport header.
    let (offset, length, checksum) = match family {
        Family::V4 => (16, 4, [number(6, 1), number(7, 10)].concat()),
        Family::V6 => (24, 16, Vec::new()),
    };
    let write =
        [number(5, REGISTER), number(2, 1), number(3, offset), number(4, length), checksum, number(8, 1)];
    [load(&[field(family)]), operation.to_vec(), expression("payload", &write)].concat()
}

/// Loads the fields into consecutive registers.
fn load(fields: &[Field]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut register = REGISTER;
    for field in fields {
        let to = number(1, register);
        bytes.extend(match field.location() {
            (Location::Packet(header, offset), length, _) => {
                expression("payload", &[to, number(2, header), number(3, offset), number(4, length)])
            }
            (Location::Meta(key), ..) => expression("meta", &[to, number(2, key)]),
            (Location::Conntrack(key), ..) => expression("ct", &[to, number(2, key)]),
            (Location::OriginalTuple(key), ..) => expression("ct", &[to, number(2, key), attribute(3, &[0])]),
            (Location::Fib(result, inputs), ..) => {
                expression("fib", &[to, number(2, result), number(3, inputs)])
            }
            (Location::Route(key), ..) => expression("rt", &[to, number(2, key)]),
            // Type 1 is `NFT_NG_RANDOM`.
            (Location::Random(limit), ..) => expression("numgen", &[to, number(2, limit), number(3, 1)]),
        });
        register += field.registers();
    }
    bytes
}

/// Encodes a counter as an attribute of the type `kind`.
pub(super) fn counter(kind: u16, packets: u64) -> Vec<u8> {
    nested(kind, &[text(1, "counter"), nested(2, &[attribute(2, &packets.to_be_bytes())])])
}

/// Encodes the attributes that describe a set's key. The kernel needs only the length. But without `typeof`,
/// `nft` could not load its own listing, so a saved ruleset that includes this table would fail to load.
/// Versions of `nft` that do not understand the annotation list the key by its data type.
pub(super) fn key_type(fields: &[Field]) -> Vec<u8> {
    let (length, byte_order, type_of) = if let [field] = fields {
        // `BYTEORDER_HOST_ENDIAN` or `BYTEORDER_BIG_ENDIAN`.
        (
            field.location().1,
            if matches!(field, Field::InputInterface | Field::OutputInterface) { 1 } else { 2_u32 },
            field.type_of(),
        )
    } else {
        let length = fields.iter().map(|field| 4 * field.registers()).sum();
        let parts: Option<Vec<_>> = fields.iter().map(|field| field.type_of()).collect();
        // `EXPR_CONCAT`.
        (length, 0, parts.map(|parts| expression_user_data(13, parts.into_iter())))
    };
    let data_type = fields.iter().fold(0, |all, field| all << 6 | field.location().2);
    let annotations =
        [user_data(0, &byte_order.to_ne_bytes()), type_of.map_or_default(|encoded| user_data(3, &encoded))]
            .concat();
    [number(4, data_type), number(5, length), attribute(13, &annotations)].concat()
}

fn expression_user_data(kind: u32, parts: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let parts: Vec<u8> = (0..).zip(parts).flat_map(|(index, part)| user_data(index, &part)).collect();
    [user_data(0, &kind.to_ne_bytes()), user_data(1, &parts)].concat()
}

/// Encodes an item of user data, which the kernel stores on behalf of `nft`: one byte each for type and
/// length, then the value.
pub(super) fn user_data(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, u8::try_from(value.len()).unwrap_or(u8::MAX)], value].concat()
}
