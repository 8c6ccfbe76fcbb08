//! What overlayd tells the programs at the VXLAN device, what they count, and whom they let in.

use core::net::IpAddr;

use crate::packet::{self, Address};

/// Most peers that the programs know.
pub const PEERS: u32 = 1 << 16;
/// Sockets among which the datagrams of a network are spread, where workers carry them.
pub const SOCKETS_EACH: u32 = 16;

/// The family of a peer's address on the underlay. The numbers are those of `BPF_F_TUNINFO_IPV6`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Underlay {
    V4 = 0,
    V6 = 1,
}

impl Underlay {
    #[must_use]
    pub fn other(self) -> Self {
        if self == Self::V4 { Self::V6 } else { Self::V4 }
    }
}

/// An address as in `struct bpf_tunnel_key`: IPv4 as a number in the first word, IPv6 as in a packet.
pub fn in_tunnel(address: IpAddr) -> Address {
    match address {
        IpAddr::V4(ip) => [ip.to_bits(), 0, 0, 0],
        IpAddr::V6(_) => packet::address(address),
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Settings {
    /// This host's address, from which the peers expect packets.
    pub local: Address,
    pub vni: u32,
    /// An [`Underlay`].
    pub underlay: u32,
    /// Not 0 if only packets are let in that come from a peer, and from its own host.
    pub checks_source: u32,
    /// Not 0 if the kernel can be told `local`: Linux 6.0.
    pub names_local: u32,
}

impl Settings {
    pub fn underlay(&self) -> Underlay {
        if self.underlay == 0 { Underlay::V4 } else { Underlay::V6 }
    }
}

/// The hardware address of a peer's VXLAN device, and the family of its underlay address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PeerKey(u64);

impl PeerKey {
    pub fn new(mac: [u8; 6], underlay: Underlay) -> Self {
        Self(u64::from_le_bytes([mac[0], mac[1], mac[2], mac[3], mac[4], mac[5], underlay as u8, 0]))
    }

    /// Where packets are counted that no peer has to do with: those for a single station, or those for a group.
    pub fn nobody(is_group: bool, underlay: Underlay) -> Self {
        Self::new([is_group.into(), 0, 0, 0, 0, 0], underlay)
    }

    /// Where the index of this family's device is, as the first word of an address.
    pub fn device(underlay: Underlay) -> Self {
        Self::new([1, 0, 0, 0, 0, 1], underlay)
    }
}

/// Whether a hardware address is one of many stations. No peer has such a one, nor the address 0.
pub fn is_group(address: [u8; 6]) -> bool {
    address[0] & 1 != 0
}

/// Whether a peer can have this hardware address. The others are the map's own keys.
pub fn is_station(address: [u8; 6]) -> bool {
    !is_group(address) && address != [0; 6]
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Traffic {
    /// As on the wire.
    pub frames: u64,
    pub bytes: u64,
    /// What they were inside this host.
    pub super_frames: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct KnownPeer {
    /// Its host's, [`in_tunnel`].
    pub address: Address,
    pub sent: Traffic,
    pub received: Traffic,
    /// Packets that another host has sent in its name.
    pub spoofed: u64,
}

/// What the source check says of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Accepted,
    /// In the name of a peer, from another host.
    Spoofed,
    /// In the name of nobody.
    Unknown,
}

/// Judges a packet from the host `sender`. `peer` is the address of the host in whose name it comes.
pub fn check_source(settings: &Settings, peer: Option<&Address>, sender: &Address) -> Source {
    match peer {
        _ if settings.checks_source == 0 => Source::Accepted,
        Some(peer) if peer == sender => Source::Accepted,
        Some(_) => Source::Spoofed,
        None => Source::Unknown,
    }
}
