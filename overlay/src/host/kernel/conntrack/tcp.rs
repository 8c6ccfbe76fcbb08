//! Reads and changes the states and timeouts of conntrack's entries for TCP connections.

use std::io;
use std::net::SocketAddr;

use netlink_sys::Socket;
use overlay_types::Family;

use super::{
    CHANGE, CLOSE, ESTABLISHED, IS_ASSURED, LIBERAL, LIST, ORIGINAL, REPLY, STATE, STATUS, TIMEOUT,
    parse_tuple, tcp_state,
};
use crate::host::kernel::bulk::{REQUEST_ACK, query};
use crate::host::kernel::nftables::PROTOCOL;
use crate::host::kernel::nftables::batch::{attribute, nested, number};
use crate::host::kernel::requests::family_code;
use crate::host::kernel::responses;

const GET: [u16; 2] = [LIST[0], REQUEST_ACK];
const UPDATE: [u16; 2] = [CHANGE[0], REQUEST_ACK];
/// `CTA_ZONE`.
const ZONE: u16 = 18;
/// `CTA_PROTOINFO_TCP_FLAGS_ORIGINAL` and `CTA_PROTOINFO_TCP_FLAGS_REPLY`.
const FLAGS: [u16; 2] = [4, 5];
/// `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED`.
const UNACKNOWLEDGED: u8 = 0x10;
/// The flags that both directions have with [`Delivery::Stalled`]. `LIBERAL` only serves as a mark that
/// survives a restart of overlayd, because a sysctl already has its effect.
const STALLED: u8 = UNACKNOWLEDGED | LIBERAL;

/// A state after the handshake (`TCP_CONNTRACK_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum State {
    Established = ESTABLISHED,
    FinWait = 4,
    CloseWait = 5,
    LastAck = 6,
    TimeWait = 7,
    Close = CLOSE,
}

/// Whether an entry waits for an acknowledgement. If so, each packet gives it only a short timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Acknowledged,
    /// Conntrack has seen data, but not its acknowledgement.
    Unacknowledged,
    /// overlayd has found that one end does not respond.
    Stalled,
}

/// The parts of an entry that decide when it expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tracking {
    pub state: State,
    pub delivery: Delivery,
    pub seconds_left: u32,
}

/// The entry of a connection that has completed its handshake, and is not in `TIME_WAIT`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    /// The source and destination with which the client's and the server's packets arrive, before NAT.
    pub directions: [[SocketAddr; 2]; 2],
    pub tracking: Tracking,
}

/// Changes each entry for which `correct` returns new values.
///
/// # Errors
/// Fails if a netlink request fails.
pub(crate) fn update(correct: impl Fn(&Connection) -> Option<Tracking>) -> io::Result<()> {
    let socket = Socket::new(PROTOCOL)?;
    let wrong_entries = query(&socket, LIST, 0, &[], |entry| {
        let connection = parse(entry)?;
        correct(&connection)?;
        Some((family_code(Family::of(connection.directions[0][0].ip())), key(entry)?))
    })?;

    // The kernel has no conditional update, and a listing takes long. So read each entry again just before
    // changing it.
    let update_entry = |family, key: &[u8]| {
        let Some(connection) = query(&socket, GET, family, key, parse)?.pop() else { return Ok(()) };
        let Some(wanted) = correct(&connection) else { return Ok(()) };
        let attributes = [key, &changes(connection.tracking, wanted)].concat();
        query(&socket, UPDATE, family, &attributes, |_| Some(())).map(drop)
    };
    for (family, key) in wrong_entries {
        match update_entry(family, &key) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

fn parse(entry: &[u8]) -> Option<Connection> {
    let field = |kind| responses::attribute(entry, 4, kind);
    let integer = |kind| Some(u32::from_be_bytes(field(kind)?.try_into().ok()?));

    let code = tcp_state(entry)?;
    let states = [State::Established, State::FinWait, State::CloseWait, State::LastAck, State::Close];
    let state = states.into_iter().find(|state| *state as u8 == code)?;
    if integer(STATUS)? & IS_ASSURED == 0 {
        return None;
    }

    let tcp = responses::attribute(field(STATE)?, 0, 1)?;
    let flags = |kind| responses::attribute(tcp, 0, kind)?.first().copied();
    let (original, reply) = (flags(FLAGS[0])?, flags(FLAGS[1])?);
    let delivery = if original & reply & STALLED == STALLED {
        Delivery::Stalled
    } else if (original | reply) & UNACKNOWLEDGED != 0 {
        Delivery::Unacknowledged
    } else {
        Delivery::Acknowledged
    };

    Some(Connection {
        directions: [parse_tuple(field(ORIGINAL)?)?, parse_tuple(field(REPLY)?)?],
        tracking: Tracking { state, delivery, seconds_left: integer(TIMEOUT)? },
    })
}

/// Returns the attributes that identify a listed entry to the kernel.
fn key(entry: &[u8]) -> Option<Vec<u8>> {
    let mut key = nested(ORIGINAL, &[responses::attribute(entry, 4, ORIGINAL)?.to_vec()]);
    if let Some(zone) = responses::attribute(entry, 4, ZONE) {
        key.extend(attribute(ZONE, zone));
    }
    Some(key)
}

/// Encodes only the values that differ, because a packet may change the others at any moment.
fn changes(current: Tracking, wanted: Tracking) -> Vec<u8> {
    let mut tcp = Vec::new();
    if wanted.state != current.state {
        tcp.push(attribute(1, &[wanted.state as u8]));
    }
    if wanted.delivery != current.delivery {
        let flags_and_mask = match wanted.delivery {
            Delivery::Acknowledged => [0, UNACKNOWLEDGED],
            Delivery::Unacknowledged => [UNACKNOWLEDGED, STALLED],
            Delivery::Stalled => [STALLED, STALLED],
        };
        tcp.extend(FLAGS.map(|kind| attribute(kind, &flags_and_mask)));
    }

    let mut changes = nested(STATE, &[nested(1, &tcp)]);
    if wanted.seconds_left != current.seconds_left {
        changes.extend(number(TIMEOUT, wanted.seconds_left));
    }
    changes
}
