//! Decodes the expressions of an nftables rule, as the kernel lists them. This module performs no I/O.
//!
//! The attribute numbers are from `linux/netfilter/nf_tables.h`.

use super::{text, value};
use crate::host::kernel::responses::{attribute, attributes};

/// The offset of a register in the kernel's array of registers, in bytes.
pub(crate) type Register = usize;
/// The register that holds a rule's verdict.
pub(crate) const VERDICT_REGISTER: Register = 0;

/// One expression of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Instruction {
    Load {
        operand: Operand,
        to: Register,
    },
    /// Computes `from & mask ^ xor`.
    Bitwise {
        from: Register,
        to: Register,
        mask: Vec<u8>,
        xor: Vec<u8>,
    },
    Equals {
        from: Register,
        value: Vec<u8>,
        is_inverted: bool,
    },
    ConvertByteOrder {
        from: Register,
        to: Register,
        length: usize,
    },
    /// Compares a value of `length` bytes with one or two bounds.
    Range {
        from: Register,
        length: usize,
    },
    /// Looks up a key in a set, or in a map whose value goes `to` a register.
    Lookup {
        from: Register,
        set: String,
        to: Option<Register>,
        is_inverted: bool,
    },
    /// Sets the mark of the packet or of its connection.
    SetMark {
        from: Register,
    },
    /// An anonymous counter, with its number of packets.
    Count(u64),
    /// A reference to a named object of this `NFT_OBJECT_*` type. A reference through a map has no type.
    Object(Option<u32>),
    Verdict(Verdict),
    /// A match of iptables, with its C structure.
    Match {
        name: String,
        revision: u32,
        info: Vec<u8>,
    },
    /// A target of iptables, with its C structure.
    Target(String, Vec<u8>),
    /// Any other expression, by its name.
    Other(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operand {
    Constant(Vec<u8>),
    /// Bytes of a header: 0 is Ethernet, 1 is IP, and 2 is the transport header.
    Payload {
        header: u32,
        offset: usize,
        length: usize,
    },
    /// A field of an IPv6 extension header.
    ExtensionHeader,
    /// An `NFT_META_*` key.
    Meta(u32),
    /// An `NFT_CT_*` key.
    Conntrack(u32),
    /// The result of a route lookup.
    Route,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accept,
    /// `drop` or `reject`.
    Drop,
    Continue,
    Return,
    Jump(String),
    Goto(String),
}

/// `NFT_META_MARK`, which is also `NFT_CT_MARK`.
const MARK: u32 = 3;

/// Decodes `NFTA_RULE_EXPRESSIONS`.
pub(super) fn decode_all(expressions: &[u8]) -> Vec<Instruction> {
    let mut instructions = Vec::new();
    for (_, expression) in attributes(expressions, 0) {
        let name = text(attribute(expression, 0, 1).unwrap_or_default());
        let data = attribute(expression, 0, 2).unwrap_or_default();
        instructions.push(decode(&name, data).unwrap_or(Instruction::Other(name)));
    }
    instructions
}

fn decode(name: &str, data: &[u8]) -> Option<Instruction> {
    let raw = |kind| attribute(data, 0, kind);
    let number = |kind| value(data, kind);
    let size = |kind| usize::try_from(number(kind)?).ok();
    let register = |kind| size(kind).map(register_offset);
    let string = |kind| raw(kind).map(text);
    let bytes = |kind| decode_bytes(raw(kind)?);
    // An expression that writes to the packet has no destination register.
    let load = |operand| Some(Instruction::Load { operand, to: register(1)? });

    Some(match name {
        "immediate" if register(1)? == VERDICT_REGISTER => Instruction::Verdict(decode_verdict(raw(2)?)?),
        "immediate" => load(Operand::Constant(bytes(2)?))?,
        "payload" => load(Operand::Payload { header: number(2)?, offset: size(3)?, length: size(4)? })?,
        // With flags or another operation, it tests for a header's presence or reads TCP options.
        "exthdr" if number(5)? == 0 && number(6)? == 0 => load(Operand::ExtensionHeader)?,
        "meta" if register(1).is_some() => load(Operand::Meta(number(2)?))?,
        "meta" if number(2)? == MARK => Instruction::SetMark { from: register(3)? },
        "ct" if register(1).is_some() => load(Operand::Conntrack(number(2)?))?,
        "ct" if number(2)? == MARK => Instruction::SetMark { from: register(4)? },
        "fib" => load(Operand::Route)?,
        "bitwise" => {
            Instruction::Bitwise { from: register(1)?, to: register(2)?, mask: bytes(4)?, xor: bytes(5)? }
        }
        "cmp" if number(2)? <= 1 => {
            Instruction::Equals { from: register(1)?, value: bytes(3)?, is_inverted: number(2)? == 1 }
        }
        "cmp" | "range" => Instruction::Range { from: register(1)?, length: bytes(3)?.len() },
        "lookup" => Instruction::Lookup {
            set: string(1)?,
            from: register(2)?,
            to: register(3),
            is_inverted: number(5) == Some(1),
        },
        "byteorder" => {
            Instruction::ConvertByteOrder { from: register(1)?, to: register(2)?, length: size(4)? }
        }
        "counter" => Instruction::Count(u64::from_be_bytes(*raw(2)?.first_chunk()?)),
        "objref" => Instruction::Object(number(1)),
        "reject" => Instruction::Verdict(Verdict::Drop),
        "match" => Instruction::Match { name: string(1)?, revision: number(2)?, info: raw(3)?.to_vec() },
        "target" => Instruction::Target(string(1)?, raw(3)?.to_vec()),
        _ => return None,
    })
}

/// Registers 0 to 4 have 16 bytes each. Registers 8 to 23 divide the last four of them into words.
fn register_offset(number: usize) -> Register {
    if number <= 4 { 16 * number } else { 4 * (number - 4) }
}

/// Decodes a nested `NFTA_DATA_VALUE`.
pub(super) fn decode_bytes(data: &[u8]) -> Option<Vec<u8>> {
    attribute(data, 0, 1).map(<[u8]>::to_vec)
}

/// Decodes a nested `NFTA_DATA_VERDICT`.
pub(super) fn decode_verdict(data: &[u8]) -> Option<Verdict> {
    let verdict = attribute(data, 0, 2)?;
    let chain = attribute(verdict, 0, 2).map(text);

    match value(verdict, 1)?.cast_signed() {
        0 => Some(Verdict::Drop),
        1 => Some(Verdict::Accept),
        -1 => Some(Verdict::Continue),
        -3 => chain.map(Verdict::Jump),
        -4 => chain.map(Verdict::Goto),
        -5 => Some(Verdict::Return),
        _ => None,
    }
}
