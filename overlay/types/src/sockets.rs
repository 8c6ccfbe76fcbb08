//! Parses the kernel's tables of TCP and UDP sockets, such as `/proc/net/tcp`. This module performs no I/O.

use std::net::{IpAddr, SocketAddr};

/// The state `TCP_LISTEN`.
const LISTEN: &str = "0A";
/// The state `TCP_CLOSE`, which a UDP socket has unless it is connected.
const UNCONNECTED: &str = "07";
/// The states `TCP_FIN_WAIT2` and `TCP_TIME_WAIT`, in which the peer has received everything.
const DELIVERED: [&str; 2] = ["05", "06"];

pub struct Socket<'a> {
    pub address: SocketAddr,
    pub remote: SocketAddr,
    /// Whether the socket accepts new clients.
    pub is_listening: bool,
    /// Whether the socket is a connection whose peer may still expect data.
    pub is_open: bool,
    /// The ID of the user who has created the socket.
    pub uid: u32,
    pub inode: &'a str,
}

/// Parses a line of a table. Returns `None` for the heading.
pub fn parse(line: &str) -> Option<Socket<'_>> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, local, remote, state, _, _, _, uid, _, inode, ..] = columns[..] else { return None };
    let is_listening = state == LISTEN || state == UNCONNECTED && remote.ends_with(":0000");

    let is_open = state != LISTEN && state != UNCONNECTED && !DELIVERED.contains(&state);
    let (address, remote) = (parse_address(local)?, parse_address(remote)?);
    Some(Socket { address, remote, is_listening, is_open, uid: uid.parse().ok()?, inode })
}

fn parse_address(text: &str) -> Option<SocketAddr> {
    // The address consists of 32-bit words in the host's byte order.
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}
