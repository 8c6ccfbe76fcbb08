//! Data types for the events of an nftables trace, which show the rule that drops a probe. [`super::trace`]
//! receives the events.

use std::net::{IpAddr, SocketAddr};

use overlay_types::Family;

/// IP protocol numbers.
pub(crate) const IP_IN_IP: u8 = 4;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// Returns the IP protocol number of ICMP in this family.
pub(crate) fn icmp(family: Family) -> u8 {
    match family {
        Family::V4 => 1,
        Family::V6 => 58,
    }
}

/// A rule of nftables, or the policy of a chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RuleId {
    /// The table's family, as `nft` spells it.
    pub(crate) family: &'static str,
    pub(crate) table: String,
    pub(crate) chain: String,
    /// The rule's handle, or `None` for the chain's policy.
    pub(crate) handle: Option<u64>,
}

/// The header fields and the direction of a traced packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TracedPacket {
    /// Whether the packet has an output interface. A forwarded packet has one after the routing decision.
    pub(crate) is_outgoing: bool,
    pub(crate) family: Family,
    /// The source and destination addresses, or `None` for ARP and neighbour discovery.
    pub(crate) ip: Option<[IpAddr; 2]>,
    /// The IP protocol number.
    pub(crate) protocol: u8,
    /// The source and destination ports, or zeros if there are none.
    pub(crate) ports: [u16; 2],
}

impl TracedPacket {
    /// Returns the source and the destination.
    pub(crate) fn ends(self) -> Option<[SocketAddr; 2]> {
        let addresses = self.ip?;
        Some([0, 1].map(|end| SocketAddr::new(addresses[end], self.ports[end])))
    }
}

/// The verdict of one rule or chain policy on a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TraceEvent {
    /// The trace ID, which all events of one packet share.
    pub(crate) id: u32,
    /// The packet's headers. Only the first event in each chain has them.
    pub(crate) packet: Option<TracedPacket>,
    pub(crate) rule: RuleId,
    /// Whether the packet was dropped, stolen, or queued to user space.
    pub(crate) is_dropped: bool,
}
