//! What the programs count for each peer.

/// Most peers that the programs know.
pub const PEERS: u32 = 1 << 16;
/// Sockets among which the datagrams of a network are spread, where workers carry them.
pub const SOCKETS_EACH: u32 = 16;

/// The hardware address of a peer's VXLAN device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PeerKey(u64);

impl PeerKey {
    pub fn new(mac: [u8; 6]) -> Self {
        Self(u64::from_le_bytes([mac[0], mac[1], mac[2], mac[3], mac[4], mac[5], 0, 0]))
    }

    /// Where packets for no peer are counted: those for a single station, or those for a group.
    pub fn nobody(is_group: bool) -> Self {
        Self(1 << 48 | u64::from(is_group))
    }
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
    pub sent: Traffic,
    pub received: Traffic,
}
