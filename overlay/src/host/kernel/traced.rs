//! The events of an nftables trace. [`super::trace`] receives them.

use std::net::IpAddr;

use overlay_types::Family;

/// Numbers of protocols.
pub(crate) const IP_IN_IP: u8 = 4;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// That of ICMP.
pub(crate) fn icmp(family: Family) -> u8 {
    match family {
        Family::V4 => 1,
        Family::V6 => 58,
    }
}

/// A rule of nftables, or the policy of a chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RuleId {
    /// As `nft` calls it.
    pub(crate) family: &'static str,
    pub(crate) table: String,
    pub(crate) chain: String,
    /// `None` stands for the policy.
    pub(crate) handle: Option<u64>,
}

/// The beginning of a packet, and the way that it takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TracedPacket {
    /// Whether it is on its way out. What is forwarded is too, once the kernel knows where it goes.
    pub(crate) leaves: bool,
    pub(crate) family: Family,
    /// Sender and receiver; `None` if it asks for a hardware address, or tells one.
    pub(crate) ip: Option<[IpAddr; 2]>,
    /// The number of the protocol in it.
    pub(crate) protocol: u8,
    /// The ports of the sender and of the receiver, if it has some.
    pub(crate) ports: [u16; 2],
}

/// What a rule or policy has done with a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TraceEvent {
    /// The same for all events of a packet.
    pub(crate) id: u32,
    /// Only the first event in each chain has it.
    pub(crate) packet: Option<TracedPacket>,
    pub(crate) rule: RuleId,
    /// Whether that was its end: it is dropped, or given to a program.
    pub(crate) is_dropped: bool,
}
