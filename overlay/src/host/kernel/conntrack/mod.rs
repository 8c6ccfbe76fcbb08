//! Lists, closes, recreates and deletes conntrack entries over netlink. The message and attribute numbers are
//! from `linux/netfilter/nfnetlink_conntrack.h`.

pub(crate) mod events;
pub(crate) mod tcp;

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_sys::Socket;
use overlay_types::{Family, Octets};
use serde::{Deserialize, Serialize};

use super::bulk::{REQUEST_ACK, REQUEST_DUMP, query, request};
use super::nftables::PROTOCOL;
use super::nftables::batch::{attribute, nested, number};
use super::requests::family_code;
use super::responses::{self, address};

/// Message types, each with its netlink flags. `CREATE` is `CHANGE` plus `NLM_F_CREATE` and `NLM_F_EXCL`.
const CHANGE: [u16; 2] = [0x100, 1];
const CREATE: [u16; 2] = [0x100, 0x601];
const LIST: [u16; 2] = [0x101, REQUEST_DUMP];
const DELETE: [u16; 2] = [0x102, 1];
const STATISTICS: [u16; 2] = [0x105, REQUEST_ACK];

/// Attributes of an entry.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const STATE: u16 = 4;
const SOURCE_NAT: u16 = 6;
const TIMEOUT: u16 = 7;
const DESTINATION_NAT: u16 = 13;
/// The attributes that are copied unchanged when an entry is recreated. The numbers stand for the helper, the
/// mark, the helper's two sequence number adjustments, the zone and the labels.
const COPIED: [u16; 9] = [ORIGINAL, STATUS, TIMEOUT, 5, 8, 15, 16, 18, 22];

/// Status bits (`IPS_*`).
const IS_RELATED: u32 = 1;
const HAS_SEEN_REPLY: u32 = 2;
const IS_ASSURED: u32 = 4;
const HAS_SOURCE_NAT: u32 = 0x10;
const HAS_DESTINATION_NAT: u32 = 0x20;

const TCP: u8 = 6;
/// TCP states (`TCP_CONNTRACK_*`).
const ESTABLISHED: u8 = 3;
const CLOSE: u8 = 8;
/// `IP_CT_TCP_FLAG_CLOSE_INIT`, with which a SYN replaces a closed entry.
const REPLACEABLE: u8 = 4;
/// `IP_CT_TCP_FLAG_BE_LIBERAL`, for an entry that has not seen the handshake and so does not know the window.
const LIBERAL: u8 = 8;
/// The kernel's timeout for a connection after a TCP reset.
pub(crate) const CLOSED_SECONDS: u32 = 10;

/// Makes the kernel load the conntrack module, by requesting its statistics. Packets are not tracked until a
/// rule needs conntrack.
///
/// # Errors
/// Fails if the kernel has no netlink interface for conntrack.
pub(crate) fn load() -> io::Result<()> {
    query(&Socket::new(PROTOCOL)?, STATISTICS, 0, &[], |_| Some(())).map(drop)
}

/// Closes the entries of these TCP connections, like `conntrack -U --state CLOSE`. NAT still applies to late
/// packets, but a new connection is evaluated against the firewall rules.
///
/// # Errors
/// Fails if the requests cannot be sent. Missing entries are not detected.
pub(crate) fn close(connections: &[[SocketAddr; 2]]) -> io::Result<()> {
    // The kernel finds an entry by the tuple of either direction.
    let closing = |[from, to]: &[SocketAddr; 2]| {
        let changes =
            [tuple(ORIGINAL, *from, *to), state(CLOSE, REPLACEABLE), number(TIMEOUT, CLOSED_SECONDS)];
        message(CHANGE, from.ip(), &changes)
    };
    send(&connections.iter().map(closing).collect::<Vec<_>>())
}

/// Preserves the connections that are masqueraded to `source` when the device with that address is replaced.
///
/// The kernel flushes masqueraded entries when their device goes down, and later packets would get a
/// different port or endpoint. So each entry is replaced by one with the same NAT mapping that is not tied to
/// a device.
///
/// # Errors
/// Fails if a netlink request fails.
pub(super) fn keep_masqueraded(source: IpAddr) -> io::Result<()> {
    let family = family_code(Family::of(source));
    send(&query(&Socket::new(PROTOCOL)?, LIST, family, &[], |entry| replacement(entry, source))?)
}

/// A conntrack entry for an open or recently closed connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub protocol: u8,
    pub client: SocketAddr,
    /// The source of the reply packets, that is, the destination after DNAT.
    pub server: SocketAddr,
    /// Whether DNAT applies, so that the client connected to an address other than `server`.
    pub is_translated: bool,
    /// Whether the TCP handshake has completed. Always true for other protocols, because a datagram may never
    /// get a reply.
    pub has_worked: bool,
    /// The encoded tuple of the original direction, which identifies the entry to the kernel.
    original: Vec<u8>,
}

impl Entry {
    /// Returns the address to which the client has sent its packets, before DNAT.
    pub(crate) fn destination(&self) -> Option<SocketAddr> {
        parse_tuple(&self.original).map(|[_, destination]| destination)
    }
}

/// Lists the entries that satisfy `is_wanted`. Protocols without ports are skipped.
///
/// # Errors
/// Fails if a netlink request fails.
pub(crate) fn list(is_wanted: impl Fn(&Entry) -> bool) -> io::Result<Vec<Entry>> {
    select(|entry, _| Some(entry).filter(&is_wanted))
}

/// How far the flow of an entry has progressed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    pub is_answered: bool,
    /// Whether it is a TCP connection that neither side has closed.
    pub is_established: bool,
}

/// Like [`list`], but returns the values that `choose` derives from the entries.
///
/// # Errors
/// Fails if a netlink request fails.
pub(crate) fn select<T>(choose: impl Fn(Entry, Progress) -> Option<T>) -> io::Result<Vec<T>> {
    query(&Socket::new(PROTOCOL)?, LIST, 0, &[], |entry| {
        let field = |kind| responses::attribute(entry, 4, kind);
        let original = field(ORIGINAL)?;
        let status = u32::from_be_bytes(field(STATUS)?.try_into().ok()?);
        let protocol = protocol(original)?;
        let [client, _] = parse_tuple(original)?;
        let [server, _] = parse_tuple(field(REPLY)?)?;
        let is_translated = status & HAS_DESTINATION_NAT != 0;
        let has_worked = protocol != TCP || status & IS_ASSURED != 0;
        let progress = Progress {
            is_answered: status & HAS_SEEN_REPLY != 0,
            is_established: tcp_state(entry) == Some(ESTABLISHED),
        };
        choose(
            Entry { protocol, client, server, is_translated, has_worked, original: original.to_vec() },
            progress,
        )
    })
}

/// Deletes these entries.
///
/// # Errors
/// Fails if the requests cannot be sent. Missing entries are not detected.
pub(crate) fn delete(entries: Vec<Entry>) -> io::Result<()> {
    let deletion = |entry: Entry| message(DELETE, entry.client.ip(), &[nested(ORIGINAL, &[entry.original])]);
    send(&entries.into_iter().map(deletion).collect::<Vec<_>>())
}

/// Returns a tuple's IP protocol number (`CTA_PROTO_NUM` in `CTA_TUPLE_PROTO`).
fn protocol(tuple: &[u8]) -> Option<u8> {
    responses::attribute(responses::attribute(tuple, 0, 2)?, 0, 1)?.first().copied()
}

/// Returns the TCP state of a dumped entry (`CTA_PROTOINFO_TCP_STATE` in `CTA_PROTOINFO_TCP`).
fn tcp_state(entry: &[u8]) -> Option<u8> {
    let tcp = responses::attribute(responses::attribute(entry, 4, STATE)?, 0, 1)?;
    responses::attribute(tcp, 0, 1)?.first().copied()
}

/// Builds the messages that delete and recreate a dumped entry, if it is an established TCP connection with
/// SNAT to `source`.
fn replacement(entry: &[u8], source: IpAddr) -> Option<Vec<u8>> {
    let field = |kind| responses::attribute(entry, 4, kind);
    let status = u32::from_be_bytes(field(STATUS)?.try_into().ok()?);
    let [client, original_destination] = parse_tuple(field(ORIGINAL)?)?;
    let [server, masqueraded] = parse_tuple(field(REPLY)?)?;
    if tcp_state(entry)? != ESTABLISHED
        || masqueraded.ip() != source
        || status & (HAS_SOURCE_NAT | IS_RELATED) != HAS_SOURCE_NAT
    {
        return None;
    }
    let mut parts: Vec<Vec<u8>> =
        COPIED.into_iter().filter_map(|kind| Some(attribute(kind, field(kind)?))).collect();
    let deletion = message(DELETE, source, &parts);
    parts.extend([state(ESTABLISHED, LIBERAL), nat_range(SOURCE_NAT, masqueraded)]);
    // The kernel applies the NAT mappings to the reply tuple. IPVS changes that tuple without a NAT mapping.
    if status & HAS_DESTINATION_NAT == 0 {
        parts.push(tuple(REPLY, server, client));
    } else {
        parts.extend([tuple(REPLY, original_destination, client), nat_range(DESTINATION_NAT, server)]);
    }
    Some([deletion, message(CREATE, source, &parts)].concat())
}

/// Parses the source and the destination of a tuple.
fn parse_tuple(tuple: &[u8]) -> Option<[SocketAddr; 2]> {
    let mut addresses = responses::attributes(responses::attribute(tuple, 0, 1)?, 0);
    let mut end = |kind| {
        let port = responses::attribute(responses::attribute(tuple, 0, 2)?, 0, kind)?;
        Some(SocketAddr::new(address(addresses.next()?.1)?, u16::from_be_bytes(port.try_into().ok()?)))
    };
    Some([end(2)?, end(3)?])
}

/// Encodes a TCP tuple.
fn tuple(kind: u16, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    protocol_tuple(kind, TCP, from, to)
}

/// Encodes the addresses in `CTA_TUPLE_IP` (1), and the protocol and ports in `CTA_TUPLE_PROTO` (2).
fn protocol_tuple(kind: u16, protocol: u8, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    // `CTA_IP_V4_SRC` or `CTA_IP_V6_SRC`. The destination attribute has the next number.
    let source = if from.is_ipv4() { 1 } else { 3 };
    let addresses = [attribute(source, &Octets::of(from.ip())), attribute(source + 1, &Octets::of(to.ip()))];
    nested(
        kind,
        &[nested(1, &addresses), nested(2, &[attribute(1, &[protocol]), port(2, from), port(3, to)])],
    )
}

/// Encodes a NAT range that consists of one address and one port.
fn nat_range(kind: u16, to: SocketAddr) -> Vec<u8> {
    // `CTA_NAT_V4_MINIP` or `CTA_NAT_V6_MINIP`.
    let lowest = attribute(if to.is_ipv4() { 1 } else { 4 }, &Octets::of(to.ip()));
    nested(kind, &[lowest, nested(3, &[port(1, to), port(2, to)])])
}

fn port(kind: u16, endpoint: SocketAddr) -> Vec<u8> {
    attribute(kind, &endpoint.port().to_be_bytes())
}

/// Encodes a TCP state, and a flag to set in both directions. Each flag byte is followed by its mask.
fn state(state: u8, flag: u8) -> Vec<u8> {
    nested(STATE, &[nested(1, &[attribute(1, &[state]), attribute(4, &[flag; 2]), attribute(5, &[flag; 2])])])
}

/// Encodes a request for an entry in the family of `address`. The kernel responds only if the request fails.
fn message(kind: [u16; 2], address: IpAddr, attributes: &[Vec<u8>]) -> Vec<u8> {
    request(kind, family_code(Family::of(address)), &attributes.concat())
}

fn send(messages: &[Vec<u8>]) -> io::Result<()> {
    let socket = Socket::new(PROTOCOL)?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    messages.chunks(128).try_for_each(|chunk| socket.send(&chunk.concat(), 0).map(drop))
}
