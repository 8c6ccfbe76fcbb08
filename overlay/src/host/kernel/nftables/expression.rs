//! The parts of a rule for [`super::table`], encoded as `nft` encodes them, so that it can list them. No I/O.

use super::batch::{attribute, expression, is, nested, number, text};
use crate::host::kernel::traced::UDP;
use crate::types::Family;

/// `NFT_REG32_00`, the first of the registers of 4 bytes.
const REGISTER: u32 = 8;

/// Bytes of a packet. A rule does not match a packet that is too short for one of its fields.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Field {
    Source(Family),
    DestinationPort,
    /// The VNI of a VXLAN datagram (RFC 7348 section 5).
    Vni,
    /// The source of the Ethernet frame in it.
    InnerSourceMac,
}

#[derive(Debug)]
pub(crate) enum Expression {
    IsUdp,
    /// A fragment of an IPv6 packet, other than the first.
    IsLaterFragment,
    Is(Field, Vec<u8>),
    IsNot(Field, Vec<u8>),
    /// The fields, each padded to 4 bytes if there are several, are a key of this set.
    In(Vec<Field>, &'static str),
    NotIn(Vec<Field>, &'static str),
    /// Counts packets from this number on.
    Count(u64),
    Accept,
    Drop,
    Goto(&'static str),
}

impl Field {
    /// The header (1 for IP, 2 for UDP), and the offset and length in bytes.
    fn place(self) -> [u32; 3] {
        match self {
            Self::Source(Family::V4) => [1, 12, 4],
            Self::Source(Family::V6) => [1, 8, 16],
            Self::DestinationPort => [2, 2, 2],
            Self::Vni => [2, 8 + 4, 3],
            Self::InnerSourceMac => [2, 8 + 8 + 6, 6],
        }
    }

    fn registers(self) -> u32 {
        self.place()[2].div_ceil(4)
    }

    /// The number by which `nft` knows `ipv4_addr`, `ipv6_addr`, `inet_service`, `integer` or `ether_addr`.
    fn data_type(self) -> u32 {
        match self {
            Self::Source(Family::V4) => 7,
            Self::Source(Family::V6) => 8,
            Self::DestinationPort => 13,
            Self::Vni => 4,
            Self::InnerSourceMac => 9,
        }
    }

    /// How `nft` stores the field after `typeof`: its numbers for the protocol and the field, or two zeros and
    /// the place in bits.
    fn type_of(self) -> Vec<u8> {
        let [header, offset, length] = self.place();
        let numbers = match self {
            Self::Source(Family::V4) => vec![12, 11],
            Self::Source(Family::V6) => vec![13, 8],
            Self::DestinationPort => vec![6, 2],
            Self::Vni | Self::InnerSourceMac => vec![0, 0, header + 1, 8 * offset, 8 * length],
        };
        // `EXPR_PAYLOAD`.
        expression_note(7, numbers.into_iter().map(|number: u32| number.to_ne_bytes().to_vec()))
    }
}

impl Expression {
    pub(super) fn encode(&self) -> Vec<u8> {
        let data = |kind, value: &[u8]| nested(kind, &[attribute(1, value)]);
        let compare = |differs: bool, value: &[u8]| {
            expression("cmp", &[number(1, REGISTER), number(2, differs.into()), data(3, value)])
        };
        let look_up = |is_missing: bool, set| {
            expression("lookup", &[text(1, set), number(2, REGISTER), number(5, is_missing.into())])
        };
        let verdict = |code: i32, chain: Vec<u8>| {
            let verdict = nested(2, &[number(1, code.cast_unsigned()), chain]);
            expression("immediate", &[number(1, 0), nested(2, &[verdict])])
        };
        match self {
            Self::IsUdp => is(UDP),
            Self::IsLaterFragment => {
                // The upper 13 bits of bytes 2 and 3 in the extension header 44 (RFC 8200 section 4.5).
                let offset = [number(1, REGISTER), attribute(2, &[44]), number(3, 2), number(4, 2)];
                let in_place = [number(1, REGISTER), number(2, REGISTER), number(3, 2)].concat();
                let mask = [in_place, data(4, &[0xff, 0xf8]), data(5, &[0, 0])];
                [expression("exthdr", &offset), expression("bitwise", &mask), compare(true, &[0, 0])].concat()
            }
            Self::Is(field, value) => [load(&[*field]), compare(false, value)].concat(),
            Self::IsNot(field, value) => [load(&[*field]), compare(true, value)].concat(),
            Self::In(fields, set) => [load(fields), look_up(false, set)].concat(),
            Self::NotIn(fields, set) => [load(fields), look_up(true, set)].concat(),
            Self::Count(packets) => counter(1, *packets),
            Self::Accept => verdict(1, Vec::new()),
            Self::Drop => verdict(0, Vec::new()),
            Self::Goto(chain) => verdict(-4, text(2, chain)),
        }
    }
}

/// Loads the fields into consecutive registers.
fn load(fields: &[Field]) -> Vec<u8> {
    let (mut bytes, mut register) = (Vec::new(), REGISTER);
    for field in fields {
        let [header, offset, length] = field.place();
        let place = [number(1, register), number(2, header), number(3, offset), number(4, length)];
        bytes.extend(expression("payload", &place));
        register += field.registers();
    }
    bytes
}

/// A counter, as an attribute of this kind.
pub(super) fn counter(kind: u16, packets: u64) -> Vec<u8> {
    nested(kind, &[text(1, "counter"), nested(2, &[attribute(2, &packets.to_be_bytes())])])
}

/// The attributes of a set that describe its key. The kernel needs only the length. Without `typeof`, `nft`
/// would refuse to load its own listing, and with it a firewall that somebody has saved. Versions that do not
/// understand it list the key by its data type.
pub(super) fn key_type(fields: &[Field]) -> Vec<u8> {
    let (length, byte_order, type_of) = if let [field] = fields {
        // `BYTEORDER_BIG_ENDIAN`.
        (field.place()[2], 2_u32, field.type_of())
    } else {
        let length = fields.iter().map(|field| 4 * field.registers()).sum();
        // `EXPR_CONCAT`.
        (length, 0, expression_note(13, fields.iter().map(|field| field.type_of())))
    };
    let data_type = fields.iter().fold(0, |all, field| all << 6 | field.data_type());
    let notes = [note(0, &byte_order.to_ne_bytes()), note(3, &type_of)].concat();
    [number(4, data_type), number(5, length), attribute(13, &notes)].concat()
}

fn expression_note(kind: u32, parts: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let parts: Vec<u8> = (0..).zip(parts).flat_map(|(place, part)| note(place, &part)).collect();
    [note(0, &kind.to_ne_bytes()), note(1, &parts)].concat()
}

/// User data, which the kernel stores for `nft`: a byte each for kind and length, then the value.
pub(super) fn note(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, u8::try_from(value.len()).unwrap_or(u8::MAX)], value].concat()
}
