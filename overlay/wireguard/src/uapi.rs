//! The server side of WireGuard's cross-platform configuration protocol (UAPI): parses `set` requests, and
//! formats the response to `get`. Both consist of `key=value` lines.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_types::{Subnet, WireGuardKey};

/// A `set` request. `None` leaves a value as it is, and a key of all zeros removes the key.
#[derive(Default)]
pub(crate) struct Change {
    pub private_key: Option<[u8; 32]>,
    pub port: Option<u16>,
    pub replace_peers: bool,
    /// The changes in their order. A peer can occur several times.
    pub peers: Vec<(WireGuardKey, PeerChange)>,
}

#[derive(Default)]
pub(crate) struct PeerChange {
    pub remove: bool,
    pub update_only: bool,
    pub preshared_key: Option<[u8; 32]>,
    pub endpoint: Option<SocketAddr>,
    pub keepalive_s: Option<u16>,
    pub replace_allowed_ips: bool,
    pub allowed_ips: Vec<Subnet>,
}

impl Change {
    /// Parses the lines that follow `set=1`. Returns `None` if any of them is invalid or unsupported.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut change = Self::default();
        for line in text.lines() {
            let (key, value) = line.split_once('=')?;
            match (change.peers.last_mut(), key, value) {
                (_, "public_key", _) => {
                    change.peers.push((WireGuardKey(parse_key(value)?), PeerChange::default()));
                }
                (Some((_, peer)), ..) => peer.set(key, value)?,
                (None, "private_key", _) => change.private_key = Some(parse_key(value)?),
                (None, "listen_port", _) => change.port = Some(value.parse().ok()?),
                (None, "replace_peers", "true") => change.replace_peers = true,
                (None, "fwmark", "0") => {}
                (None, ..) => return None,
            }
        }
        Some(change)
    }
}

impl PeerChange {
    fn set(&mut self, key: &str, value: &str) -> Option<()> {
        match (key, value) {
            ("remove", "true") => self.remove = true,
            ("update_only", "true") => self.update_only = true,
            ("preshared_key", _) => self.preshared_key = Some(parse_key(value)?),
            ("endpoint", _) => self.endpoint = Some(value.parse().ok()?),
            ("persistent_keepalive_interval", _) => self.keepalive_s = Some(value.parse().ok()?),
            ("replace_allowed_ips", "true") => {
                self.replace_allowed_ips = true;
                self.allowed_ips.clear();
            }
            ("allowed_ip", _) => {
                let (address, length) = value.split_once('/')?;
                self.allowed_ips.push(Subnet::containing(address.parse().ok()?, length.parse().ok()?)?);
            }
            ("protocol_version", "1") => {}
            _ => return None,
        }
        Some(())
    }
}

fn parse_key(text: &str) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(text).ok()
}

/// The response to `get`. The protocol requires that it contains the secret keys.
pub(crate) struct Status {
    pub private_key: Option<[u8; 32]>,
    pub port: u16,
    pub peers: Vec<PeerStatus>,
}

pub(crate) struct PeerStatus {
    pub key: WireGuardKey,
    pub preshared_key: [u8; 32],
    pub endpoint: Option<SocketAddr>,
    pub keepalive_s: u16,
    /// The Unix time of the latest handshake, or zero if there was none.
    pub handshake: Duration,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub allowed_ips: Vec<Subnet>,
}

impl Status {
    pub(crate) fn write(&self, out: &mut impl std::io::Write) -> std::io::Result<()> {
        if let Some(key) = self.private_key {
            writeln!(out, "private_key={}", hex::encode(key))?;
        }
        writeln!(out, "listen_port={}", self.port)?;
        for peer in &self.peers {
            writeln!(out, "public_key={}", hex::encode(peer.key.0))?;
            writeln!(out, "preshared_key={}", hex::encode(peer.preshared_key))?;
            writeln!(out, "protocol_version=1")?;
            if let Some(endpoint) = peer.endpoint {
                writeln!(out, "endpoint={endpoint}")?;
            }
            writeln!(out, "last_handshake_time_sec={}", peer.handshake.as_secs())?;
            writeln!(out, "last_handshake_time_nsec={}", peer.handshake.subsec_nanos())?;
            writeln!(out, "tx_bytes={}", peer.sent_bytes)?;
            writeln!(out, "rx_bytes={}", peer.received_bytes)?;
            writeln!(out, "persistent_keepalive_interval={}", peer.keepalive_s)?;
            for subnet in &peer.allowed_ips {
                writeln!(out, "allowed_ip={subnet}")?;
            }
        }
        Ok(())
    }
}
