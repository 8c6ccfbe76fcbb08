//! Lists and changes connection tracking's entries. The numbers of messages and attributes are those of
//! `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_sys::Socket;
use overlay_types::{Family, Octets};
use serde::{Deserialize, Serialize};

use super::answers::{self, address};
use super::bulk::{ALL, ONE, ask, request};
use super::nftables::PROTOCOL;
use super::nftables::batch::{attribute, nested, number};
use super::requests::code;

/// Messages, each with its flags. The first two differ in `NLM_F_CREATE` and `NLM_F_EXCL`.
const CHANGE: [u16; 2] = [0x100, 1];
const CREATE: [u16; 2] = [0x100, 0x601];
const LIST: [u16; 2] = [0x101, ALL];
const DELETE: [u16; 2] = [0x102, 1];
const STATISTICS: [u16; 2] = [0x105, ONE];

/// Attributes of an entry.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const STATE: u16 = 4;
const SOURCE_NAT: u16 = 6;
const TIMEOUT: u16 = 7;
const DESTINATION_NAT: u16 = 13;
/// Those that are set as they are listed: with the helper, the mark, the helper's two corrections of sequence numbers, the
/// zone and the labels.
const COPIED: [u16; 9] = [ORIGINAL, STATUS, TIMEOUT, 5, 8, 15, 16, 18, 22];

/// Bits of the status.
const IS_RELATED: u32 = 1;
const IS_ASSURED: u32 = 4;
const HAS_SOURCE_NAT: u32 = 0x10;
const HAS_DESTINATION_NAT: u32 = 0x20;

const TCP: u8 = 6;
/// Its states.
const ESTABLISHED: u8 = 3;
const CLOSE: u8 = 8;
/// `IP_CT_TCP_FLAG_CLOSE_INIT`, with which a SYN replaces a closed entry.
const REPLACEABLE: u8 = 4;
/// `IP_CT_TCP_FLAG_BE_LIBERAL`, for an entry that has not seen the handshake and so does not know the window.
const LIBERAL: u8 = 8;
/// What the kernel gives a connection that it has seen being reset.
const CLOSED_SECONDS: u32 = 10;

/// Has the kernel load connection tracking, by asking for its statistics. It sees no packet until a rule needs it.
pub(crate) fn load() {
    // The parameters show whether that has worked.
    let _ = Socket::new(PROTOCOL).and_then(|socket| ask(&socket, STATISTICS, 0, &[], |_| Some(())));
}

/// Closes the entries of these connections, as `conntrack -U --state CLOSE` does. Late packets are still translated, and
/// a new connection meets the rules.
///
/// # Errors
/// When the kernel cannot be asked. It is not looked at whether it had such entries.
pub(crate) fn close(connections: &[[SocketAddr; 2]]) -> io::Result<()> {
    // The kernel finds an entry by the tuple of either direction.
    let closing = |[from, to]: &[SocketAddr; 2]| {
        let changes =
            [tuple(ORIGINAL, *from, *to), state(CLOSE, REPLACEABLE), number(TIMEOUT, CLOSED_SECONDS)];
        message(CHANGE, from.ip(), &changes)
    };
    send(&connections.iter().map(closing).collect::<Vec<_>>())
}

/// Lets the connections that are masqueraded to this address outlast its device. The kernel forgets them when the device
/// goes down, and their next packets would get another port, or another endpoint. So each entry is replaced by one with
/// the same translation, which belongs to no device.
///
/// # Errors
/// When the kernel cannot be asked.
pub(super) fn keep_masqueraded(source: IpAddr) -> io::Result<()> {
    let family = code(Family::of(source));
    send(&ask(&Socket::new(PROTOCOL)?, LIST, family, &[], |entry| replacement(entry, source))?)
}

/// A connection that is open or has ended lately.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub protocol: u8,
    pub client: SocketAddr,
    /// The one that answers.
    pub server: SocketAddr,
    /// Whether the client has dialled another one.
    pub is_translated: bool,
    /// Whether TCP's handshake has succeeded. A datagram may never get a reply, so it always counts.
    pub has_worked: bool,
    /// The tuple by which the kernel finds it.
    original: Vec<u8>,
}

/// Lists the wanted entries of protocols with ports.
///
/// # Errors
/// When the kernel cannot be asked.
pub(crate) fn list(is_wanted: impl Fn(&Entry) -> bool) -> io::Result<Vec<Entry>> {
    ask(&Socket::new(PROTOCOL)?, LIST, 0, &[], |entry| {
        let listed = |kind| answers::attribute(entry, 4, kind);
        let (original, status) = (listed(ORIGINAL)?, u32::from_be_bytes(listed(STATUS)?.try_into().ok()?));
        let (protocol, [client, _], [server, _]) =
            (protocol(original)?, ends(original)?, ends(listed(REPLY)?)?);
        let (is_translated, has_worked) =
            (status & HAS_DESTINATION_NAT != 0, protocol != TCP || status & IS_ASSURED != 0);
        Some(Entry { protocol, client, server, is_translated, has_worked, original: original.to_vec() })
            .filter(&is_wanted)
    })
}

/// # Errors
/// When the kernel cannot be asked. It is not looked at whether it still had these entries.
pub(crate) fn delete(entries: Vec<Entry>) -> io::Result<()> {
    let deletion = |entry: Entry| message(DELETE, entry.client.ip(), &[nested(ORIGINAL, &[entry.original])]);
    send(&entries.into_iter().map(deletion).collect::<Vec<_>>())
}

fn protocol(tuple: &[u8]) -> Option<u8> {
    answers::attribute(answers::attribute(tuple, 0, 2)?, 0, 1)?.first().copied()
}

/// The messages that replace a listed entry, if it is an established connection with this translated source.
fn replacement(entry: &[u8], source: IpAddr) -> Option<Vec<u8>> {
    let listed = |kind| answers::attribute(entry, 4, kind);
    let status = u32::from_be_bytes(listed(STATUS)?.try_into().ok()?);
    let tcp_state = answers::attribute(answers::attribute(listed(STATE)?, 0, 1)?, 0, 1)?;
    let ([client, dialled], [server, masked]) = (ends(listed(ORIGINAL)?)?, ends(listed(REPLY)?)?);
    if tcp_state != [ESTABLISHED]
        || masked.ip() != source
        || status & (HAS_SOURCE_NAT | IS_RELATED) != HAS_SOURCE_NAT
    {
        return None;
    }
    let mut parts: Vec<Vec<u8>> =
        COPIED.into_iter().filter_map(|kind| Some(attribute(kind, listed(kind)?))).collect();
    let deletion = message(DELETE, source, &parts);
    parts.extend([state(ESTABLISHED, LIBERAL), translation(SOURCE_NAT, masked)]);
    // The kernel applies the translations to the reply's tuple. IPVS changes that tuple without one.
    if status & HAS_DESTINATION_NAT == 0 {
        parts.push(tuple(REPLY, server, client));
    } else {
        parts.extend([tuple(REPLY, dialled, client), translation(DESTINATION_NAT, server)]);
    }
    Some([deletion, message(CREATE, source, &parts)].concat())
}

/// The source and the destination of a listed tuple.
fn ends(tuple: &[u8]) -> Option<[SocketAddr; 2]> {
    let mut addresses = answers::attributes(answers::attribute(tuple, 0, 1)?, 0);
    let mut end = |kind| {
        let port = answers::attribute(answers::attribute(tuple, 0, 2)?, 0, kind)?;
        Some(SocketAddr::new(address(addresses.next()?.1)?, u16::from_be_bytes(port.try_into().ok()?)))
    };
    Some([end(2)?, end(3)?])
}

fn tuple(kind: u16, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    // `CTA_IP_V4_SRC` or `CTA_IP_V6_SRC`; that of the destination follows.
    let source = if from.is_ipv4() { 1 } else { 3 };
    let addresses = [attribute(source, &Octets::of(from.ip())), attribute(source + 1, &Octets::of(to.ip()))];
    nested(kind, &[nested(1, &addresses), nested(2, &[attribute(1, &[TCP]), port(2, from), port(3, to)])])
}

/// A range of one address and one port.
fn translation(kind: u16, to: SocketAddr) -> Vec<u8> {
    // `CTA_NAT_V4_MINIP` or `CTA_NAT_V6_MINIP`.
    let lowest = attribute(if to.is_ipv4() { 1 } else { 4 }, &Octets::of(to.ip()));
    nested(kind, &[lowest, nested(3, &[port(1, to), port(2, to)])])
}

fn port(kind: u16, of: SocketAddr) -> Vec<u8> {
    attribute(kind, &of.port().to_be_bytes())
}

/// TCP's state, and a flag to set in both directions. Each is followed by its mask.
fn state(state: u8, flag: u8) -> Vec<u8> {
    nested(STATE, &[nested(1, &[attribute(1, &[state]), attribute(4, &[flag; 2]), attribute(5, &[flag; 2])])])
}

/// A message about an entry of this address's family. The kernel answers it only if it refuses.
fn message(kind: [u16; 2], address: IpAddr, attributes: &[Vec<u8>]) -> Vec<u8> {
    request(kind, code(Family::of(address)), &attributes.concat())
}

fn send(messages: &[Vec<u8>]) -> io::Result<()> {
    let socket = Socket::new(PROTOCOL)?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    messages.chunks(128).try_for_each(|some| socket.send(&some.concat(), 0).map(drop))
}
