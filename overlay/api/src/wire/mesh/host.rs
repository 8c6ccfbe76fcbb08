//! The parts of a `cli ping-mesh` report that describe the path of container traffic: the state of the
//! reporting host, and the path to each peer.

use std::net::IpAddr;

use overlay_types::{Encapsulation, Routing, Subnet};
use serde::{Deserialize, Deserializer, Serialize};

use super::fix::{Fix, UNTIL_BOOT};
use crate::wire::problem::Code;

/// The state of a host that affects container traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent fields of a report")]
pub struct HostState {
    /// The UDP port of the tunnel, or 0.
    pub port: u16,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ip_in_ip: bool,
    pub routing: Routing,
    /// Whether the host responds to the test of the tunnel's port. It is `None` if the backend needs no such
    /// test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers_port_test: Option<bool>,
    /// Always set. Without it, the `cli` of release 0.7.0 ignores the result of the TCP test.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_tcp: bool,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The MTU that containers are to use.
    pub mtu: u16,
    /// The MTU of the container bridge, if it is smaller than `mtu`. The host sends no larger probes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge_mtu: Option<u16>,
    /// The encryption state, or `None` if packets to other hosts are not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// The reason why the container path was not probed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprobed: Option<Unprobed>,
    /// Whether a firewall drops echoes that reach this host through the tunnel. Containers do not depend on
    /// them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drops_echoes: bool,
    /// If the container path was not probed, whether something on this host appears to block all container
    /// traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cuts_off: bool,
    /// The faults that block packets. If all of the host's own probes pass, only faults that drop container
    /// traffic are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<Fault>,
}

impl HostState {
    pub fn encapsulation(&self) -> Encapsulation {
        match self.port {
            0 if self.is_ip_in_ip => Encapsulation::IpInIp,
            0 => Encapsulation::Direct,
            port => Encapsulation::Udp(port),
        }
    }

    /// Returns whether `PersistentKeepaliveInterval` is set on the host.
    pub fn has_wireguard_keepalives(&self) -> bool {
        self.encryption.is_some_and(|keys| keys.keepalive_s > 0)
    }
}

/// How packets between a host and its peers are encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// The number of peers with a completed handshake.
    pub peers: usize,
    /// The age in seconds of the oldest of those peers' latest handshakes.
    pub oldest_handshake_s: u64,
    /// The interval of the host's keepalives to all peers in seconds, or 0 if they are disabled.
    pub keepalive_s: u16,
    /// Whether the firewall rules that confine overlay addresses to the tunnel are installed.
    pub is_tunnel_only: bool,
    /// A fingerprint for comparing the hosts' preshared keys without revealing them. It is `None` without
    /// peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub psk_fingerprint: Option<u32>,
}

/// The reason why a host has no probe endpoint, the emulated container that probes the container path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum Unprobed {
    /// The container bridge does not exist yet, because dockerd has not started.
    NoBridge,
    /// The bridge's addresses are outside the host's subnet, so no container is in the subnet.
    OtherAddress { bridge: String, addresses: Vec<IpAddr> },
    /// A container is using the probe address.
    Taken { address: IpAddr },
    /// The probe endpoint could not be created.
    Failed { error: String },
    /// A reason that only a later release knows.
    #[serde(other)]
    Unknown,
}

/// A problem that blocks packets, and its fix.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent fields of a report")]
pub struct Fault {
    pub code: Code,
    pub what: String,
    /// The fix, with any command after `run: `. It is empty if `what` already includes the fix.
    #[serde(rename = "cure")]
    pub fix: String,
    /// The fix as `cli` reads it. It is `None` in `cli`'s JSON output.
    #[serde(default, deserialize_with = "read_fix", skip_serializing_if = "Option::is_none")]
    pub typed_fix: Option<Fix>,
    /// Whether the fault affects only some containers or protocols, so that the probes between hosts still
    /// pass.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub concerns_some: bool,
    /// Whether the fault is only a possible cause, reported because no other explanation was found on this
    /// host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_guess: bool,
    /// Whether the fault drops only the tunnel's outer packets. A successful echo to a peer shows that this
    /// peer is not affected.
    #[serde(skip)]
    pub concerns_tunnel: bool,
    /// Whether the fault was taken from overlayd's list of problems.
    #[serde(skip)]
    pub is_listed: bool,
}

/// Reads a fix that only a later release knows as [`Fix::Described`], so that the report stays readable.
fn read_fix<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Fix>, D::Error> {
    let value = serde_json::Value::deserialize(deserializer)?;
    Ok(Some(Fix::deserialize(value).unwrap_or(Fix::Described)))
}

impl Fault {
    /// Creates a confirmed fault that affects all containers.
    pub fn new(code: Code, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { code, what: what.into(), fix: fix.into(), typed_fix: Some(Fix::Described), ..Self::default() }
    }

    /// Like [`Self::new`], for a fix that has a typed form.
    pub fn with_fix(code: Code, what: impl Into<String>, fix: Fix) -> Self {
        let text = fix.instruction("").unwrap_or_default();
        Self { typed_fix: Some(fix), ..Self::new(code, what, text) }
    }

    /// Formats the fault and its fix as they appear in the log.
    pub fn describe(&self) -> String {
        let Self { what, fix, .. } = self;
        if fix.is_empty() { what.clone() } else { format!("{what}; {}", with_purpose(FIX, fix)) }
    }

    /// Returns whether the fault blocks all container traffic, even if the tunnel works.
    pub fn blocks_all_containers(&self) -> bool {
        !(self.concerns_some || self.is_guess || self.concerns_tunnel)
    }
}

/// The default `purpose` for [`with_purpose`].
pub const FIX: &str = "to fix that";

/// Prefixes a fix with its purpose, as in "to fix that, restart it" or "to fix that until the next boot, run:
/// x".
pub fn with_purpose(purpose: &str, fix: &str) -> String {
    let comma = if fix.starts_with(UNTIL_BOOT) { " " } else { ", " };
    format!("{purpose}{comma}{fix}")
}

/// Findings about the path to a peer, in addition to the results of the echoes through the tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathDetails {
    /// The number of echoes received from the peer through the tunnel.
    pub heard: u32,
    /// Whether the peer responds to a ping on the underlay. This is tested only if it does not respond
    /// through the tunnel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers_ping: Option<bool>,
    /// Whether the peer is reachable without a router. This is checked only if the peer does not respond and
    /// the backend's routes depend on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_in_lan: Option<bool>,
    /// Whether the peer responded to the test of the tunnel's port. It is `None` if the peer was not seen to
    /// take part in the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_port_open: Option<bool>,
    /// Whether the peer responds to keepalives after an idle period. It is `None` until that is known, and if
    /// no keepalives are sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_open_when_idle: Option<bool>,
    /// Whether WireGuard has counted packets to and from the peer during the probes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_encrypted: bool,
    /// Whether the port test ended without a result, for example because a host was late.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_port_untested: bool,
    /// The subnet of the host that relays the packets between two sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<Subnet>,
    /// The result for the container path, if this host has a probe endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub containers: Option<ContainerPath>,
}

/// The result of probing the path between a container on this host and a container on a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerPath {
    /// The size in bytes of the largest probe that got a reply. It is 0 if none did, and the MTU if all did.
    pub longest: u16,
    /// Whether time ran out before larger sizes were ruled out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unfinished: bool,
    pub rtt_us: Option<u64>,
    /// The number of packets received from the peer.
    pub heard: u32,
    /// Whether probes through this host's eBPF fast path get replies. It is `None` if the host has no fast
    /// path or the result is unknown.
    #[serde(rename = "by_shortcut", default, skip_serializing_if = "Option::is_none")]
    pub by_fast_path: Option<bool>,
    /// Whether this host has a fast path, but its test ended without a result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fast_path_untested: bool,
    /// Whether a TCP connection to the peer's probe endpoint has carried several segments. It is `None` if
    /// that was not tested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub carries_tcp: Option<bool>,
}
