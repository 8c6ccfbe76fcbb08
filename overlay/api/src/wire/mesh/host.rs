//! What a report says about the way of containers' packets: about the host itself, and about the way to each peer.

use std::net::IpAddr;

use overlay_types::{Routing, Wrapping};
use serde::{Deserialize, Serialize};

use crate::wire::problem::Code;

/// A host, as far as containers' packets pass through it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostState {
    /// The UDP port of the tunnel, or 0.
    pub port: u16,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ip_in_ip: bool,
    #[serde(default)]
    pub routing: Routing,
    /// Whether it answers the [port test](overlay::diagnosis::rounds::port_check); `None` if its backend needs none, and from an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers_port_test: Option<bool>,
    /// The VXLAN network identifier; `None` from an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vni: Option<u32>,
    /// The MTU that containers are to use.
    pub mtu: u16,
    /// That of their bridge, if it is less. No longer packets are probed from there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge_mtu: Option<u16>,
    /// `None` where packets to other hosts are not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// Why the way of its containers was not probed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprobed: Option<Unprobed>,
    /// Whether a packet filter drops the echoes to this host that come through the tunnel. Containers do not need them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drops_echoes: bool,
    /// Where there was no probe: whether something on this host keeps all containers' packets from passing, as it seems.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cuts_off: bool,
    /// What keeps packets from passing. Where all of the host's own probes pass, only what drops containers' packets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<Fault>,
}

impl HostState {
    pub fn wrapping(&self) -> Wrapping {
        match self.port {
            0 if self.is_ip_in_ip => Wrapping::IpInIp,
            0 => Wrapping::Bare,
            port => Wrapping::Udp(port),
        }
    }

    /// Whether `PersistentKeepaliveInterval` is set there.
    pub fn has_wireguard_keepalives(&self) -> bool {
        self.encryption.is_some_and(|keys| keys.keepalive_s > 0)
    }
}

/// How packets between a host and its peers are encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// With how many of the peers it has agreed on a key.
    pub peers: usize,
    /// How long ago it has done so with each of them at least, in seconds.
    pub oldest_handshake_s: u64,
    /// Seconds between the keepalives that it sends to all peers; 0 for none.
    #[serde(default)]
    pub keepalive_s: u16,
    /// Whether the packet filter is in place that lets the overlay's addresses pass through the tunnel only. Earlier releases have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_tunnel_only: Option<bool>,
    /// Tells apart the preshared keys of two hosts' devices, without showing them. `None` without peers, and from earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub psk_fingerprint: Option<u32>,
}

/// Why there is no stand-in for a container on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum Unprobed {
    /// No bridge for containers yet: dockerd has not started.
    NoBridge,
    /// The bridge has other addresses than the subnet's, so that no container is in the subnet.
    OtherAddress { bridge: String, addresses: Vec<IpAddr> },
    /// A container has the address.
    Taken { address: IpAddr },
    /// The stand-in could not be made.
    Failed { error: String },
    /// Something that a later release knows.
    #[serde(other)]
    Unknown,
}

/// Something that keeps packets from passing, and what mends it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    #[serde(default)]
    pub code: Code,
    pub what: String,
    /// What to do, with the command after `run: `, if one helps. Empty if `what` says that too.
    pub cure: String,
    /// Whether it keeps packets only from some containers, so that probes pass all the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub concerns_some: bool,
    /// Whether it only may do so, and was named for want of another explanation on this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_guess: bool,
    /// Whether it drops only the tunnel's own packets. Echoes that pass to a peer show that it spares that peer.
    #[serde(skip)]
    pub concerns_tunnel: bool,
}

impl Fault {
    /// One that is certain, and concerns all containers.
    pub fn new(code: Code, what: impl Into<String>, cure: impl Into<String>) -> Self {
        Self { code, what: what.into(), cure: cure.into(), ..Self::default() }
    }

    /// What it is and what mends it, as in the log.
    pub fn in_words(&self) -> String {
        let Self { what, cure, .. } = self;
        if cure.is_empty() { what.clone() } else { format!("{what}; {}", with_purpose(FIX, cure)) }
    }

    /// Whether it keeps all containers' packets from passing, also where the tunnel works.
    pub fn cuts_containers_off(&self) -> bool {
        !(self.concerns_some || self.is_guess || self.concerns_tunnel)
    }
}

/// What a cure begins with whose command counts only until the next boot.
pub const UNTIL_BOOT: &str = "until the next boot, ";

/// What most cures are for.
pub const FIX: &str = "to fix that";

/// Says what a cure is for: "to fix that, restart it", "to fix that until the next boot, run: x".
pub fn with_purpose(purpose: &str, cure: &str) -> String {
    let comma = if cure.starts_with(UNTIL_BOOT) { " " } else { ", " };
    format!("{purpose}{comma}{cure}")
}

/// What is known about the way to a peer besides the echoes through the tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathDetails {
    /// The peer's echoes that came through the tunnel.
    pub heard: u32,
    /// Whether the peer answers a ping on the underlay. Asked only when it does not answer through the tunnel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers_ping: Option<bool>,
    /// Whether the peer is reached without a router. Asked only when it does not answer, and the backend's routes depend on that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_in_lan: Option<bool>,
    /// Whether the peer has answered the [port test](overlay::diagnosis::rounds::port_check); `None` if it was not seen to take part in the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_port_open: Option<bool>,
    /// Whether the peer answers the [keepalives](overlay::diagnosis::rounds::keepalive) that follow a silence; `None` until that is seen, and if none are sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_open_when_idle: Option<bool>,
    /// Whether WireGuard has counted packets to and from the peer during the probes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_encrypted: bool,
    /// The way between containers, if there is a stand-in on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub containers: Option<Crossing>,
}

/// The way between a container of this host and one of a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crossing {
    /// Length of the longest packet that came back, in bytes; 0 if none did. The MTU if all do.
    pub longest: u16,
    /// Whether time ran out before it was known that no longer packet comes back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unfinished: bool,
    pub rtt_us: Option<u64>,
    /// The peer's packets that arrived.
    pub heard: u32,
    /// Whether packets come back that take this host's shortcut; `None` if it has none, or that was not found out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_shortcut: Option<bool>,
}
