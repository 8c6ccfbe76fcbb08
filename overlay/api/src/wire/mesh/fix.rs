//! The typed form of the fix for a fault. overlayd renders it for its log, and `cli` validates it and renders
//! it for the operator. This module performs no I/O.

use overlay_types::{Family, Subnet};
use serde::{Deserialize, Serialize};

use super::firewall_fix::{Firewall, Packets};

/// The prefix of a fix whose command lasts only until the next boot.
pub const UNTIL_BOOT: &str = "until the next boot, ";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fix {
    /// Only the fault's text describes the fix.
    Described,
    /// The fault's text describes a fix that may include a restart of overlayd.
    RestartOverlayd,
    /// The CNI bridge keeps a previous subnet until its pods are recreated.
    RecreatePods,
    EnableForwarding(Family),
    /// Enables IPv4 forwarding on this interface.
    ForwardFrom(String),
    /// Switches reverse path filtering from strict to loose on this interface.
    LoosenRpFilter(String),
    BringUpBridge(String),
    /// Routes this destination by the main table.
    BypassVpn(Subnet),
    /// Lets the group with this ID list the tables of `iptables-legacy`.
    ShareLegacyTables(u32, Family),
    RaiseConntrackMax(u64),
    Accept(Firewall, Vec<Packets>),
}

impl Fix {
    /// Returns the instruction to run the fix's command, if it has one. `place` is empty, or ` on HOST`.
    pub fn instruction(&self, place: &str) -> Option<String> {
        // In sysctl keys, a dot in an interface name is written as a slash.
        let set =
            |device: &str, value| format!("sysctl -w net.ipv4.conf.{}.{value}", device.replace('.', "/"));
        let command = match self {
            Self::Described | Self::RestartOverlayd | Self::RecreatePods => return None,
            Self::EnableForwarding(Family::V4) => "sysctl -w net.ipv4.ip_forward=1".to_owned(),
            Self::EnableForwarding(Family::V6) => "sysctl -w net.ipv6.conf.all.forwarding=1".to_owned(),
            Self::ForwardFrom(device) => set(device, "forwarding=1"),
            Self::LoosenRpFilter(device) => set(device, "rp_filter=2"),
            Self::BringUpBridge(bridge) => format!("ip link set {bridge} up"),
            Self::BypassVpn(destination) => crate::vpn::bypass_command(*destination),
            Self::ShareLegacyTables(group, Family::V4) => format!("chgrp {group} /proc/net/ip_tables_names"),
            Self::ShareLegacyTables(group, Family::V6) => format!("chgrp {group} /proc/net/ip6_tables_names"),
            Self::RaiseConntrackMax(limit) => format!("sysctl -w net.netfilter.nf_conntrack_max={limit}"),
            Self::Accept(firewall, packets) => firewall.commands(packets)?,
        };

        let persistence = match self {
            // The bridge is brought up when it is created at the next boot.
            Self::BringUpBridge(_) | Self::Accept(Firewall::Firewalld | Firewall::Ufw { .. }, _) => "",
            Self::Accept(Firewall::Nft { .. }, _) => {
                "add the same rules to the file that makes the table, and "
            }
            Self::Accept(Firewall::Iptables { file: Some(file), .. }, _) => {
                &format!("add the same rules to {file}, and ")
            }
            _ => UNTIL_BOOT,
        };
        Some(format!("{persistence}run{place}: {command}"))
    }
}
