//! Parses the kernel's socket tables, such as `/proc/PID/net/tcp`, which show where a container listens. This module
//! performs no I/O.

use std::net::{IpAddr, SocketAddr};

use crate::wire::mesh::reach::Protocol;

/// The state `TCP_LISTEN`.
const LISTEN: &str = "0A";
/// The state `TCP_CLOSE`, which a UDP socket has unless it is connected.
const UNCONNECTED: &str = "07";

/// Returns the address and the inode of the socket in a line of a table, if it accepts new clients.
pub fn listener(line: &str, protocol: Protocol) -> Option<(SocketAddr, &str)> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, state, _, _, _, _, _, inode, ..] = columns[..] else { return None };
    if !matches!((protocol, state), (Protocol::Tcp, LISTEN) | (Protocol::Udp, UNCONNECTED)) {
        return None;
    }

    // The address consists of 32-bit words in the host's byte order.
    let (address, port) = local.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };

    Some((SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?), inode))
}
