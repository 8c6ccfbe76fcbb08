//! Finds the ipsets that count packets. The numbers are from `linux/netfilter/ipset/ip_set.h`.

use std::collections::BTreeSet;
use std::io;

use netlink_sys::Socket;

use super::bulk::{REQUEST_DUMP, query};
use super::nftables::batch::{attribute, number};
use super::nftables::{PROTOCOL, value};
use super::responses;

/// `NFNL_SUBSYS_IPSET` and `IPSET_CMD_LIST`.
const LIST: u16 = (6 << 8) | 7;
/// `IPSET_ATTR_FLAGS` with `NLA_F_NET_BYTEORDER`, and its flag that omits the elements.
const FLAGS: u16 = 0x4006;
const ONLY_HEADERS: u32 = 4;
const DATA: u16 = 7;
const INDEX: u16 = 11;
/// `IPSET_ATTR_CADT_FLAGS`, and one of its flags.
const OPTIONS: u16 = 8;
const WITH_COUNTERS: u32 = 8;

/// Returns the indexes, by which rules refer to them, of the sets that were created with `counters`.
pub(super) fn with_counters() -> io::Result<BTreeSet<u16>> {
    // Version 7 of the protocol (Linux 5.0) lists the indexes.
    let request = [attribute(1, &[7]), number(FLAGS, ONLY_HEADERS)].concat();
    let read = |set: &[u8]| {
        let options = value(responses::attribute(set, 4, DATA)?, OPTIONS)?;
        let index = u16::from_be_bytes(*responses::attribute(set, 4, INDEX)?.first_chunk()?);
        (options & WITH_COUNTERS != 0).then_some(index)
    };
    Ok(query(&Socket::new(PROTOCOL)?, [LIST, REQUEST_DUMP], 0, &request, read)?.into_iter().collect())
}
