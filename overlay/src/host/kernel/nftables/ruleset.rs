//! Reads the tables and rules of all programs as plain data, including those of `iptables-nft`.
//!
//! The attribute numbers are from `linux/netfilter/nf_tables.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use netlink_sys::Socket;

use super::instruction::{Instruction, Verdict, decode_all, decode_bytes, decode_verdict};
use super::{
    ARP, GET_CHAIN, GET_ELEMENTS, GET_RULE, GET_SET, GET_TABLE, NETDEV, PROTOCOL, REQUEST_DUMP, TABLE, batch,
    empty_without_nftables, family_name, list, query, text, value,
};
use crate::host::kernel::ipsets;
use crate::host::kernel::responses::{attribute, attributes};

/// The name prefix of overlayd's own tables.
const OWN_TABLES: &str = "overlayd-";
/// The size of `struct nfgenmsg`, which precedes the attributes.
const HEADER_BYTES: usize = 4;
const TABLE_DORMANT: u32 = 1;
const SET_ANONYMOUS: u32 = 1;
const SET_INTERVAL: u32 = 4;
const DATA_VERDICT: u32 = 0xffff_ff00;

#[derive(Debug, Default)]
pub(crate) struct Table {
    /// An `NFPROTO_*` number.
    pub family: u8,
    pub name: String,
    is_dormant: bool,
    /// The base chains, except those of the type `nat`, which see only the first packet of a connection.
    pub base_chains: Vec<BaseChain>,
    /// The rules of each chain that has any.
    pub rules: BTreeMap<String, Vec<Rule>>,
    pub sets: BTreeMap<String, Set>,
    /// The indexes of the host's ipsets with counters, if this table uses any ipset.
    pub counting_ipsets: BTreeSet<u16>,
}

#[derive(Debug, Clone)]
pub(crate) struct BaseChain {
    pub name: String,
    pub hook: u32,
    pub priority: i32,
    /// Whether the chain's policy is `accept`.
    pub accepts: bool,
}

#[derive(Debug)]
pub(crate) struct Rule {
    pub handle: u64,
    pub instructions: Vec<Instruction>,
}

#[derive(Debug)]
pub(crate) struct Set {
    pub key_length: usize,
    /// Whether a lookup updates a counter, a limit or a quota.
    pub is_stateful: bool,
    /// Whether `elements` has every key that a lookup can find.
    pub is_exact: bool,
    /// The keys, with their values if those are verdicts. They are read only for anonymous sets and verdict
    /// maps, because a blocklist can have millions.
    pub elements: Vec<(Vec<u8>, Option<Verdict>)>,
}

/// Lists all tables, without their contents.
pub(crate) fn tables(socket: &Socket) -> io::Result<Vec<Table>> {
    empty_without_nftables(query(socket, [GET_TABLE, REQUEST_DUMP], 0, &[], |message| {
        let table = message.get(HEADER_BYTES..)?;
        let name = text(attribute(table, 0, TABLE)?);
        let is_dormant = value(table, 2).is_some_and(|flags| flags & TABLE_DORMANT != 0);
        Some(Table { family: *message.first()?, name, is_dormant, ..Table::default() })
    }))
}

/// Lists overlayd's own tables, without their contents.
pub(crate) fn own_tables() -> io::Result<Vec<Table>> {
    let mut tables = empty_without_nftables(Socket::new(PROTOCOL).and_then(|socket| tables(&socket)))?;
    tables.retain(|table| table.name.starts_with(OWN_TABLES));
    Ok(tables)
}

/// Passes each rule to `select`, with the names of its family, table and chain, and keeps only the results.
/// `path` names a table, a table and a chain, or nothing. The family 0 stands for all families.
pub(crate) fn rules<T>(
    socket: &Socket,
    family: u8,
    path: &[&str],
    select: impl Fn([String; 3], Rule) -> Option<T>,
) -> io::Result<Vec<T>> {
    let filter: Vec<u8> = (TABLE..).zip(path).flat_map(|(kind, name)| batch::text(kind, name)).collect();
    query(socket, [GET_RULE, REQUEST_DUMP], family, &filter, |message| {
        let field = |kind| attribute(message, HEADER_BYTES, kind);
        let names = [family_name(*message.first()?)?.to_owned(), text(field(TABLE)?), text(field(2)?)];
        let handle = u64::from_be_bytes(*field(3)?.first_chunk()?);
        select(names, Rule { handle, instructions: decode_all(field(4)?) })
    })
}

/// Returns the active tables that filter IP packets in the host's network stack or in its bridges.
pub(crate) fn foreign_tables() -> io::Result<Vec<Table>> {
    let socket = Socket::new(PROTOCOL)?;
    let base_chains = list(GET_CHAIN, 0, decode_base_chain)?;
    let mut tables = tables(&socket)?;
    tables.retain(|table| ![ARP, NETDEV].contains(&table.family) && !table.name.starts_with(OWN_TABLES));
    for table in &mut tables {
        let own =
            base_chains.iter().filter(|(family, name, _)| *family == table.family && *name == table.name);
        table.base_chains = own.map(|(.., chain)| chain.clone()).collect();
    }
    tables.retain(|table| !table.is_dormant && !table.base_chains.is_empty());

    for table in &mut tables {
        let with_chain = |[.., chain]: [String; 3], rule| Some((chain, rule));
        for (chain, rule) in rules(&socket, table.family, &[&table.name], with_chain)? {
            table.rules.entry(chain).or_default().push(rule);
        }

        let mut steps = table.rules.values().flatten().flat_map(|rule| &rule.instructions);
        if steps.any(|step| matches!(step, Instruction::Match { name, .. } if name == "set")) {
            table.counting_ipsets = ipsets::with_counters()?;
        }
        let filter = batch::text(TABLE, &table.name);
        let copy = |message: &[u8]| message.get(HEADER_BYTES..).map(<[u8]>::to_vec);
        for set in query(&socket, [GET_SET, REQUEST_DUMP], table.family, &filter, copy)? {
            let name = text(attribute(&set, 0, 2).unwrap_or_default());
            let set = read_set(&socket, table, &name, &set)?;
            table.sets.insert(name, set);
        }
    }
    Ok(tables)
}

/// Returns the chain with its table's family and name.
fn decode_base_chain(message: &[u8]) -> Option<(u8, String, BaseChain)> {
    let string = |kind| attribute(message, HEADER_BYTES, kind).map(text);
    let hook = attribute(message, HEADER_BYTES, 4)?;
    if string(7)? == "nat" {
        return None;
    }

    let chain = BaseChain {
        name: string(3)?,
        hook: value(hook, 1)?,
        priority: value(hook, 2)?.cast_signed(),
        accepts: value(message.get(HEADER_BYTES..)?, 5) == Some(1),
    };
    Some((*message.first()?, string(TABLE)?, chain))
}

fn read_set(socket: &Socket, table: &Table, name: &str, description: &[u8]) -> io::Result<Set> {
    let has_any = |body: &[u8], kinds: [u16; 2]| attributes(body, 0).any(|(kind, _)| kinds.contains(&kind));
    let flags = value(description, 3).unwrap_or(0);
    let mut set = Set {
        key_length: value(description, 5).unwrap_or(0) as usize,
        // `NFTA_SET_EXPR` and `NFTA_SET_EXPRESSIONS`.
        is_stateful: has_any(description, [17, 18]),
        is_exact: flags & (SET_ANONYMOUS | SET_INTERVAL) == SET_ANONYMOUS,
        elements: Vec::new(),
    };
    if flags & SET_ANONYMOUS == 0 && value(description, 6) != Some(DATA_VERDICT) {
        return Ok(set);
    }

    let filter = [batch::text(TABLE, &table.name), batch::text(2, name)].concat();
    let copy = |message: &[u8]| attribute(message, HEADER_BYTES, 3).map(<[u8]>::to_vec);
    let lists = query(socket, [GET_ELEMENTS, REQUEST_DUMP], table.family, &filter, copy)?;
    for (_, element) in lists.iter().flat_map(|list| attributes(list, 0)) {
        // `NFTA_SET_ELEM_EXPR` and `NFTA_SET_ELEM_EXPRESSIONS`.
        set.is_stateful |= has_any(element, [7, 11]);

        // The catch-all element has no key.
        let key = attribute(element, 0, 1).and_then(decode_bytes).unwrap_or_default();
        set.is_exact &= !key.is_empty();
        set.elements.push((key, attribute(element, 0, 2).and_then(decode_verdict)));
    }
    Ok(set)
}
