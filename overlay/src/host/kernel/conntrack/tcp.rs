//! Reads conntrack's entries for TCP connections, and changes their timeouts.

use std::io;
use std::net::SocketAddr;

use netlink_sys::Socket;
use overlay_types::{Family, Subnet};

use super::{
    CHANGE, ESTABLISHED, HAS_SEEN_REPLY, LIST, ORIGINAL, REPLY, STATUS, TIMEOUT, message, parse_tuple, send,
    tcp_state, tuple,
};
use crate::host::kernel::bulk::{REQUEST_ACK, query};
use crate::host::kernel::nftables::PROTOCOL;
use crate::host::kernel::nftables::batch::{attribute, number};
use crate::host::kernel::requests::family_code;
use crate::host::kernel::responses;

const GET: [u16; 2] = [LIST[0], REQUEST_ACK];
/// `CTA_ZONE`.
const ZONE: u16 = 18;

/// Identifies the entry of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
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

/// Looks up connections by the source and destination of either direction. Returns the established ones.
///
/// # Errors
/// Fails if a netlink request fails.
pub(crate) fn find_established(directions: &[[SocketAddr; 2]]) -> io::Result<Vec<Connection>> {
    let socket = Socket::new(PROTOCOL)?;
    let mut connections = Vec::new();
    for [from, to] in directions {
        let family = family_code(Family::of(from.ip()));
        match query(&socket, GET, family, &tuple(ORIGINAL, *from, *to), parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => connections.extend(found?),
        }
    }
    Ok(connections)
}

/// Makes these entries expire after `seconds`, unless another packet arrives.
///
/// # Errors
/// Fails if the requests cannot be sent. Missing entries are not detected.
pub(crate) fn set_timeout(keys: &[Key], seconds: u32) -> io::Result<()> {
    let request = |key: &Key| {
        let [client, destination] = key.ends[0];
        let mut attributes = vec![tuple(ORIGINAL, client, destination), number(TIMEOUT, seconds)];
        // A kernel without zones rejects the attribute.
        if key.zone != 0 {
            attributes.push(attribute(ZONE, &key.zone.to_be_bytes()));
        }
        message(CHANGE, client.ip(), &attributes)
    };
    send(&keys.iter().map(request).collect::<Vec<_>>())
}

fn parse(entry: &[u8]) -> Option<Connection> {
    if tcp_state(entry)? != ESTABLISHED {
        return None;
    }

    let field = |kind| responses::attribute(entry, 4, kind);
    let integer = |kind| Some(u32::from_be_bytes(field(kind)?.try_into().ok()?));

    let key = Key {
        ends: [parse_tuple(field(ORIGINAL)?)?, parse_tuple(field(REPLY)?)?],
        zone: field(ZONE).and_then(<[u8]>::first_chunk).copied().map_or(0, u16::from_be_bytes),
    };
    Some(Connection {
        key,
        seconds_left: integer(TIMEOUT)?,
        is_answered: integer(STATUS)? & HAS_SEEN_REPLY != 0,
    })
}
