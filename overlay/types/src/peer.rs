//! The other hosts of the overlay, and how packets reach them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::host_id::{HostId, VtepMac};
use crate::site;

/// Another host of the overlay, as its lease describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub id: HostId,
    /// The peer's underlay address.
    pub public_ip: IpAddr,
    /// The peer's UDP port, if its lease has one.
    pub port: Option<u16>,
    /// The peer's location, if it cannot be reached at `public_ip`.
    pub nat: Option<site::BehindNat>,
}

/// How containers' packets are encapsulated between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encapsulation {
    /// UDP to this port.
    Udp(u16),
    /// IP protocol 4.
    IpInIp,
    /// No encapsulation: packets are routed with the containers' addresses.
    Direct,
}

impl Encapsulation {
    /// The UDP port; 0 without UDP.
    pub fn port(self) -> u16 {
        if let Self::Udp(port) = self { port } else { 0 }
    }
}

/// Which routes between the hosts a backend needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Routing {
    /// A tunnel, but peers in the same LAN are routed directly.
    DirectInLan,
    /// No router may be between the hosts.
    OneLan,
    /// The operator routes the hosts' subnets.
    Operator,
    /// The cloud's routers have a route to each host's subnet.
    Cloud,
    /// A tunnel: any routes to the hosts' public addresses will do.
    #[default]
    #[serde(other)]
    Tunnel,
}

impl Routing {
    /// Returns whether overlayd leaves routing between hosts to others, so that the host's own routes into
    /// the overlay network are expected.
    pub fn uses_host_routes(self) -> bool {
        matches!(self, Self::Operator | Self::Cloud)
    }
}

/// Another host of a VXLAN network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VxlanPeer {
    /// The MAC address of the peer's VTEP.
    pub mac: VtepMac,
    /// The peer's underlay address.
    pub public_ip: IpAddr,
}

impl VxlanPeer {
    /// Converts a peer. Returns `None` if it is not a VXLAN peer.
    pub fn from_peer(peer: &Peer) -> Option<Self> {
        let HostId::Vtep(mac) = peer.id else { return None };
        Some(Self { mac, public_ip: peer.public_ip })
    }
}

impl From<VxlanPeer> for Peer {
    fn from(peer: VxlanPeer) -> Self {
        Self { id: HostId::Vtep(peer.mac), public_ip: peer.public_ip, port: None, nat: None }
    }
}
