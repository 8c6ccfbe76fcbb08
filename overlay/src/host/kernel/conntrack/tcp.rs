//! Reads conntrack's entries for TCP connections, and changes their timeouts and flags.

use std::io;
use std::net::SocketAddr;

use netlink_sys::Socket;
use overlay_types::{Family, Subnet};

use super::{
    CHANGE, CLOSE, ESTABLISHED, HAS_SEEN_REPLY, LIBERAL, LIST, ORIGINAL, REPLY, STATE, STATUS, TIMEOUT,
    message, parse_tuple, send, tcp_state, tuple,
};
use crate::host::kernel::bulk::{REQUEST_ACK, query};
use crate::host::kernel::nftables::PROTOCOL;
use crate::host::kernel::nftables::batch::{attribute, nested, number};
use crate::host::kernel::requests::family_code;
use crate::host::kernel::responses;

const GET: [u16; 2] = [LIST[0], REQUEST_ACK];
/// `CTA_ZONE`.
const ZONE: u16 = 18;
/// More TCP states (`TCP_CONNTRACK_*`).
const FIN_WAIT: u8 = 4;
const CLOSE_WAIT: u8 = 5;
const LAST_ACK: u8 = 6;
const TIME_WAIT: u8 = 7;

/// Identifies the entry of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    /// The local and the remote address of the client's socket, and those of the server's socket. NAT makes
    /// the two pairs differ.
    pub ends: [[SocketAddr; 2]; 2],
    pub zone: u16,
}

impl Key {
    /// Returns whether the client or the server has an address in one of these subnets.
    pub(crate) fn has_end_in(&self, subnets: &[Subnet]) -> bool {
        self.ends.iter().any(|[local, _]| subnets.iter().any(|subnet| subnet.contains(local.ip())))
    }
}

/// An entry in the state `ESTABLISHED`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub key: Key,
    pub seconds_left: u32,
    /// Whether conntrack has seen packets in both directions.
    pub is_answered: bool,
}

/// Passes each established connection to `visit`.
///
/// # Errors
/// Fails if a netlink request fails.
pub(crate) fn for_each_established(mut visit: impl FnMut(Connection)) -> io::Result<()> {
    let visit_entry = |entry: &[u8]| {
        visit(parse(entry)?);
        None::<()>
    };
    query(&Socket::new(PROTOCOL)?, LIST, 0, &[], visit_entry).map(drop)
}

/// What an entry's TCP state says about its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Opening,
    Established,
    /// Conntrack has seen a FIN or a RST.
    Closing,
    /// Both ends have closed the connection in order (`TIME_WAIT`).
    Finished,
}

/// Looks up single entries.
pub(crate) struct Lookup(Socket);

impl Lookup {
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub(crate) fn open() -> io::Result<Self> {
        Socket::new(PROTOCOL).map(Self)
    }

    /// Finds an entry by the source and destination of either direction.
    ///
    /// # Errors
    /// Fails if the netlink request fails.
    pub(crate) fn find(&self, direction: [SocketAddr; 2], zone: u16) -> io::Result<Option<(Key, Stage)>> {
        let family = family_code(Family::of(direction[0].ip()));
        let parse = |entry: &[u8]| Some((parse_key(entry)?, parse_stage(entry)?));
        match query(&self.0, GET, family, &identify(direction, zone), parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => Ok(found?.pop()),
        }
    }
}

/// Makes these entries expire after `seconds`, unless another packet arrives.
///
/// # Errors
/// Fails if the requests cannot be sent. Missing entries are not detected.
pub(crate) fn set_timeout(keys: &[Key], seconds: u32) -> io::Result<()> {
    let request = |key: &Key| {
        let [client, _] = key.ends[0];
        message(CHANGE, client.ip(), &[identify(key.ends[0], key.zone), number(TIMEOUT, seconds)])
    };
    send(&keys.iter().map(request).collect::<Vec<_>>())
}

/// Makes the current entries independent of the sysctls that the eBPF fast path raises. Each accepts packets
/// outside its window from now on, and forgets which data it has seen acknowledged. Once packets have
/// bypassed an entry, conntrack may never learn that again.
///
/// # Errors
/// Fails if the entries cannot be listed, or the requests cannot be sent.
pub(crate) fn forget_windows() -> io::Result<()> {
    /// `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED` and `IP_CT_TCP_FLAG_MAXACK_SET`.
    const FORGOTTEN: u8 = 0x10 | 0x20;

    // The flags of each direction are followed by their mask.
    let flags = [4, 5].map(|direction| attribute(direction, &[LIBERAL, LIBERAL | FORGOTTEN]));
    let change = nested(STATE, &[nested(1, &flags)]);
    let request = |entry: &[u8]| {
        let key = tcp_state(entry).and(parse_key(entry))?;
        let [client, _] = key.ends[0];
        Some(message(CHANGE, client.ip(), &[identify(key.ends[0], key.zone), change.clone()]))
    };
    send(&query(&Socket::new(PROTOCOL)?, LIST, 0, &[], request)?)
}

/// Encodes the attributes that select an entry.
fn identify([from, to]: [SocketAddr; 2], zone: u16) -> Vec<u8> {
    let mut attributes = tuple(ORIGINAL, from, to);
    // A kernel without zones rejects the attribute.
    if zone != 0 {
        attributes.extend(attribute(ZONE, &zone.to_be_bytes()));
    }
    attributes
}

fn parse_stage(entry: &[u8]) -> Option<Stage> {
    Some(match tcp_state(entry)? {
        ESTABLISHED => Stage::Established,
        FIN_WAIT | CLOSE_WAIT | LAST_ACK | CLOSE => Stage::Closing,
        TIME_WAIT => Stage::Finished,
        _ => Stage::Opening,
    })
}

fn parse_key(entry: &[u8]) -> Option<Key> {
    let field = |kind| responses::attribute(entry, 4, kind);
    Some(Key {
        ends: [parse_tuple(field(ORIGINAL)?)?, parse_tuple(field(REPLY)?)?],
        zone: field(ZONE).and_then(<[u8]>::first_chunk).copied().map_or(0, u16::from_be_bytes),
    })
}

fn parse(entry: &[u8]) -> Option<Connection> {
    if tcp_state(entry)? != ESTABLISHED {
        return None;
    }

    let integer = |kind| Some(u32::from_be_bytes(responses::attribute(entry, 4, kind)?.try_into().ok()?));
    Some(Connection {
        key: parse_key(entry)?,
        seconds_left: integer(TIMEOUT)?,
        is_answered: integer(STATUS)? & HAS_SEEN_REPLY != 0,
    })
}
