//! Tells connection tracking that connections have ended, as `conntrack -U --state CLOSE` does.

use std::io;
use std::net::SocketAddr;

use netlink_sys::Socket;

use super::nftables::PROTOCOL;
use super::requests::{NESTED, append, code};
use crate::types::{Family, Octets};

/// `NFNL_SUBSYS_CTNETLINK` and `IPCTNL_MSG_CT_NEW`, which without `NLM_F_CREATE` changes an entry.
const CHANGE: u16 = 1 << 8;
/// `NLM_F_REQUEST`.
const REQUEST: u16 = 1;
const TCP: u8 = 6;
/// What the kernel gives a connection that it has seen being reset.
const SECONDS: u32 = 10;

/// `TCP_CONNTRACK_CLOSE`.
const CLOSE: u8 = 8;
/// `IP_CT_TCP_FLAG_CLOSE_INIT`, with which a SYN replaces a closed entry.
const REPLACEABLE: u8 = 4;

/// Closes the entries of these TCP connections. Late packets are still translated, and a new connection meets the rules.
///
/// # Errors
/// When the kernel cannot be asked. It is not looked at whether it had such entries.
pub(crate) fn close(connections: &[[SocketAddr; 2]]) -> io::Result<()> {
    let socket = Socket::new(PROTOCOL)?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    for some in connections.chunks(128) {
        socket.send(&some.iter().flat_map(|[from, to]| request(*from, *to)).collect::<Vec<u8>>(), 0)?;
    }
    Ok(())
}

/// The kernel finds an entry by the tuple of either direction.
fn request(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let nested = |attributes: &[(u16, &[u8])]| {
        let mut bytes = Vec::new();
        append(&mut bytes, attributes);
        bytes
    };
    // `CTA_IP_V4_SRC` or `CTA_IP_V6_SRC`; that of the destination follows.
    let source = if from.is_ipv4() { 1 } else { 3 };
    let addresses = nested(&[(source, &Octets::of(from.ip())), (source + 1, &Octets::of(to.ip()))]);
    let ports = nested(&[(1, &[TCP]), (2, &from.port().to_be_bytes()), (3, &to.port().to_be_bytes())]);
    let tuple = nested(&[(NESTED + 1, &addresses), (NESTED + 2, &ports)]);
    // `CTA_PROTOINFO_TCP`, with its state, and the flags of the original direction with their mask.
    let state = nested(&[(NESTED + 1, &nested(&[(1, &[CLOSE]), (4, &[REPLACEABLE; 2])]))]);
    // `CTA_TUPLE_ORIG`, `CTA_PROTOINFO` and `CTA_TIMEOUT`.
    let body = nested(&[(NESTED + 1, &tuple), (NESTED + 4, &state), (7, &SECONDS.to_be_bytes())]);
    let length = u32::try_from(20 + body.len()).unwrap_or(0).to_ne_bytes();
    let family = [code(Family::of(from.ip())), 0, 0, 0];
    [&length[..], &CHANGE.to_ne_bytes(), &REQUEST.to_ne_bytes(), &[0; 8], &family, &body].concat()
}
