//! Traffic generators for the data path tests, which verify the data that they receive.
//!
//! - [`tcp`] and [`udp`] send streams and datagrams of any size.
//! - [`pulse`] measures how long a path was interrupted, and [`numbered`] counts lost and reordered
//!   datagrams.
//! - [`connection`] and [`stamped`] keep a flow open while the test reconfigures the hosts.
//! - [`payload_filter`] shows whether a hook sees every packet of a flow.
//!
//! The sockets are opened inside the namespaces, and the threads belong to the test. Each byte of a stream is
//! determined by its offset, so loss, duplication, reordering and corruption are all detected.

pub mod connection;
pub mod first_packets;
pub mod numbered;
pub mod payload_filter;
pub mod pulse;
pub mod stamped;
pub mod tcp;
pub mod udp;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::OnceLock;

use anyhow::{Result, bail, ensure};

use crate::ns::Namespace;

/// The length of the pattern. It is prime, so no segment size divides it, and a misplaced segment never has
/// the expected bytes.
const PERIOD: usize = 65_521;

/// The sender and the receiver of a flow.
#[derive(Debug, Clone, Copy)]
pub struct Path<'a> {
    /// The sender.
    pub from: &'a Namespace,
    /// The receiver.
    pub to: &'a Namespace,
    /// The receiver's address.
    pub address: IpAddr,
}

/// The ports of a flow. The default lets the kernel choose them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ports {
    /// The receiver's port.
    pub listening: u16,
    /// The address that the sender connects to, if DNAT is to translate it to the receiver's.
    pub dialled: Option<SocketAddr>,
    /// The sender's port.
    pub source: u16,
}

impl Ports {
    /// Returns the address that the sender binds to.
    pub fn sender(self, path: Path<'_>) -> SocketAddr {
        match path.address {
            IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, self.source).into(),
            IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, self.source).into(),
        }
    }
}

/// Checks that no TCP or UDP packet has arrived with a bad checksum. TCP would hide that by retransmitting.
///
/// # Errors
/// Fails if one has.
pub fn check_no_checksum_errors(ns: &Namespace) -> Result<()> {
    let out = ns.run("nstat", "-as IpExtInCsumErrors TcpInCsumErrors UdpInCsumErrors Udp6InCsumErrors")?;
    ensure!(!out.ok()?.contains("Errors"), "{out}");
    Ok(())
}

/// Returns the fixed pseudo-random bytes that every stream repeats.
fn pattern() -> &'static [u8] {
    static PATTERN: OnceLock<Vec<u8>> = OnceLock::new();
    PATTERN.get_or_init(|| {
        let mut state = 0x2545_f491_4f6c_dd1d_u64;
        let step = |_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[3]
        };
        (0..PERIOD).map(step).collect()
    })
}

/// Checks that `bytes` match the pattern at `offset`.
fn check(bytes: &[u8], offset: u64) -> Result<()> {
    let mut at = usize::try_from(offset % PERIOD as u64)?;
    let mut rest = bytes;
    while !rest.is_empty() {
        let (part, after) = rest.split_at(rest.len().min(PERIOD - at));
        if part != &pattern()[at..at + part.len()] {
            let differs = part.iter().zip(&pattern()[at..]).position(|(a, b)| a != b).unwrap_or_default();
            bail!("byte {} is not what was sent", offset + (bytes.len() - rest.len() + differs) as u64);
        }
        rest = after;
        at = 0;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_in_the_wrong_place_is_found() {
        let twice = [pattern(), pattern()].concat();
        assert!(check(&twice[100..], 100).is_ok());
        assert!(check(&twice[100..], 100 + PERIOD as u64).is_ok());
        let mut changed = twice.clone();
        changed[PERIOD + 7] ^= 1;
        let error = check(&changed, 0).map_err(|e| e.to_string());
        assert_eq!(error, Err(format!("byte {} is not what was sent", PERIOD + 7)));
        // A duplicated or reordered segment.
        assert!(check(&twice[1448..2896], 0).is_err());
    }
}
