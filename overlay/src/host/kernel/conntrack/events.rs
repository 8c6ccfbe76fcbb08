//! Reads how far connections have progressed, from conntrack's events and entries, for `cli flows`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_sys::Socket;
use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::Family;

use super::{
    CLOSE, CREATE, DELETE, ESTABLISHED, HAS_SEEN_REPLY, IS_ASSURED, LIST, ORIGINAL, REPLY, STATUS,
    parse_tuple, protocol, protocol_tuple, tcp_state,
};
use crate::host::kernel::bulk::{REQUEST_ACK, query};
use crate::host::kernel::nftables::{self, PROTOCOL};
use crate::host::kernel::requests::family_code;
use crate::host::kernel::responses::{ResponseMessage, attribute};

/// `TCP_CONNTRACK_SYN_SENT`.
const SYN_SENT: u8 = 1;

/// Identifies a connection by its first packet, before any NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tuple {
    pub protocol: Protocol,
    pub client: SocketAddr,
    pub destination: SocketAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Only the client has sent something.
    Unanswered,
    /// A TCP entry is neither at the start of a handshake nor known to work. Conntrack may have picked the
    /// connection up midway.
    Incomplete,
    /// The first reply was a TCP reset.
    Reset,
    Open,
    /// The connection has worked, and at least one end has closed it.
    Closed,
}

/// A connection as conntrack knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tracked {
    pub tuple: Tuple,
    /// The destination after DNAT.
    pub server: SocketAddr,
    /// The client's address after SNAT.
    pub source: IpAddr,
    pub stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// A connection's first packet has passed all firewall rules. A dropped packet creates no entry.
    Created(Tracked),
    Destroyed(Tracked),
}

/// Parses an event. Returns `None` for any other message, and for protocols without ports.
pub(in crate::host::kernel) fn parse_change(message: &ResponseMessage<'_>) -> Option<Change> {
    if message.kind == CREATE[0] {
        parse(message.body).map(Change::Created)
    } else if message.kind == DELETE[0] {
        parse(message.body).map(Change::Destroyed)
    } else {
        None
    }
}

/// Passes each entry to `visit`.
pub(crate) fn for_each(mut visit: impl FnMut(Tracked)) -> io::Result<()> {
    let visit_entry = |entry: &[u8]| {
        visit(parse(entry)?);
        None::<()>
    };
    query(&Socket::new(PROTOCOL)?, LIST, 0, &[], visit_entry).map(drop)
}

/// Looks up the entry of each connection.
pub(crate) fn find(tuples: &[Tuple]) -> io::Result<Vec<Option<Tracked>>> {
    let socket = Socket::new(PROTOCOL)?;
    let find_one = |&Tuple { protocol, client, destination }: &Tuple| {
        let family = family_code(Family::of(client.ip()));
        let selector = protocol_tuple(ORIGINAL, protocol as u8, client, destination);
        match query(&socket, [LIST[0], REQUEST_ACK], family, &selector, parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => Ok(found?.pop()),
        }
    };
    tuples.iter().map(find_one).collect()
}

fn parse(entry: &[u8]) -> Option<Tracked> {
    let original = attribute(entry, 4, ORIGINAL)?;
    let protocol = Protocol::from_number(protocol(original)?)?;
    let [client, destination] = parse_tuple(original)?;
    let [server, source] = parse_tuple(attribute(entry, 4, REPLY)?)?;

    let status = nftables::value(entry.get(4..)?, STATUS)?;
    let is_answered = status & HAS_SEEN_REPLY != 0;
    let stage = match (protocol, tcp_state(entry)) {
        (Protocol::Udp | Protocol::Sctp, _) if is_answered => Stage::Open,
        (Protocol::Udp | Protocol::Sctp, _) | (_, Some(SYN_SENT)) => Stage::Unanswered,
        (_, Some(ESTABLISHED)) if status & IS_ASSURED != 0 => Stage::Open,
        _ if status & IS_ASSURED != 0 => Stage::Closed,
        // Before Linux 5.11, the event of a destroyed entry lacks its state.
        (_, Some(CLOSE) | None) if !is_answered => Stage::Reset,
        _ => Stage::Incomplete,
    };
    Some(Tracked { tuple: Tuple { protocol, client, destination }, server, source: source.ip(), stage })
}
