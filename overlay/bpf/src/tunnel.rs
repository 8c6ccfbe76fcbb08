//! The key and value types of the `PEERS` map, in which the eBPF programs count the VXLAN traffic to and from
//! each peer (another host of the overlay). overlayd adds the peers and reads the counters.

/// The maximum number of peers in the map.
pub const MAX_PEERS: u32 = 1 << 16;
/// The number of socket slots over which the user-space data path spreads the datagrams of one network.
pub const SOCKETS_PER_NETWORK: u32 = 16;

/// The MAC address of a peer's VXLAN device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PeerKey(u64);

impl PeerKey {
    pub fn new(mac: [u8; 6]) -> Self {
        Self(u64::from_le_bytes([mac[0], mac[1], mac[2], mac[3], mac[4], mac[5], 0, 0]))
    }

    /// Returns the reserved key that counts frames for which there is no peer. There is one for unicast, and
    /// one for multicast and broadcast. Bit 48 keeps both distinct from every MAC address.
    pub fn no_peer(is_multicast: bool) -> Self {
        Self(1 << 48 | u64::from(is_multicast))
    }
}

/// The traffic counters of one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Traffic {
    /// The number of frames on the wire. Every segment of a GSO packet is counted.
    pub frames: u64,
    pub bytes: u64,
    /// The number of packets inside this host, where a GSO or GRO packet counts once.
    pub super_frames: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PeerTraffic {
    pub sent: Traffic,
    pub received: Traffic,
}
