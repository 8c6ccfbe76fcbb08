//! The network's requirements on the hosts, and the commands that they justify. [`super::fix`] explains why a
//! reported fix must be validated. This module performs no I/O.

use std::time::Duration;

use overlay_api::{
    config::network::NetworkConfig,
    runtimes::RUNTIME_BRIDGES,
    wire::mesh::{Firewall, Fix, PORT, Packets},
};
use overlay_types::{Encapsulation, Subnet};

use crate::health::isolation::IsolationMode;

const IPTABLES: [&str; 6] =
    ["iptables", "iptables-legacy", "iptables-nft", "ip6tables", "ip6tables-legacy", "ip6tables-nft"];
/// The files from which hosts restore their iptables rules at boot.
pub(super) const RULE_FILES: [&str; 5] = [
    "/etc/ufw/before.rules",
    "/etc/iptables/rules.v4",
    "/etc/iptables/rules.v6",
    "/etc/sysconfig/iptables",
    "/etc/sysconfig/ip6tables",
];

/// A lower bound for `nf_conntrack_max`, which is below the limit of any kernel.
const MIN_CONNTRACK_MAX: u64 = 1024;
/// A reported limit could be below the current one, which only the host knows, so this command replaces it.
pub(super) const DOUBLE_CONNTRACK_MAX: &str =
    "sysctl -w net.netfilter.nf_conntrack_max=$((2 * $(sysctl -n net.netfilter.nf_conntrack_max)))";

/// The requirements that the network config and its backend place on the hosts. They are empty if there is no
/// valid config.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Requirements {
    pub(super) networks: Vec<Subnet>,
    pub(super) encapsulations: Vec<Encapsulation>,
    pub(crate) is_encrypted: bool,
    pub(super) keepalive_interval: Option<Duration>,
    /// Whether the subnets are Kubernetes podCIDRs, in which case some fixes differ.
    pub(crate) is_kubernetes: bool,
    /// Whether `cli cluster` manages the hosts, and so configures their Docker.
    pub(crate) is_managed: bool,
    pub(crate) isolation: IsolationMode,
}

impl Requirements {
    pub(crate) fn from_config(config: &NetworkConfig) -> Self {
        let backend = &config.backend;
        Self {
            networks: config.networks().collect(),
            encapsulations: config.encapsulations(),
            is_encrypted: backend.is_encrypted(),
            keepalive_interval: backend.keepalive_interval(),
            is_kubernetes: false,
            is_managed: false,
            isolation: if config.is_isolated { IsolationMode::Isolation } else { IsolationMode::Labels },
        }
    }

    /// Marks the requirements as those of a Kubernetes cluster.
    pub(crate) fn in_kubernetes(self) -> Self {
        Self { is_kubernetes: true, ..self }
    }

    /// Returns whether `port` is the tunnel port or the probe port.
    fn uses_port(&self, port: u16) -> bool {
        port == PORT || self.encapsulations.contains(&Encapsulation::Udp(port))
    }

    pub(super) fn allows_command(&self, fix: &Fix) -> bool {
        match fix {
            Fix::Described | Fix::RestartOverlayd | Fix::RecreatePods => false,
            Fix::EnableForwarding(_) | Fix::ShareLegacyTables(..) => true,
            Fix::ForwardFrom(device) => RUNTIME_BRIDGES.contains(&device.as_str()) || is_tunnel(device),
            Fix::LoosenRpFilter(device) => is_device(device),
            Fix::BringUpBridge(bridge) => RUNTIME_BRIDGES.contains(&bridge.as_str()),
            // A wider network could take all of the host's traffic out of its VPN.
            Fix::BypassVpn(to) => self.networks.contains(to) || *to == Subnet::host(to.base()),
            Fix::RaiseConntrackMax(limit) => *limit >= MIN_CONNTRACK_MAX,
            Fix::Accept(firewall, packets) => {
                let is_allowed = |packets| self.allows_packets(firewall, packets);
                is_safe_firewall(firewall) && !packets.is_empty() && packets.iter().all(is_allowed)
            }
        }
    }

    /// Any sender is safe, because it only narrows what the command opens.
    fn allows_packets(&self, firewall: &Firewall, packets: &Packets) -> bool {
        match packets {
            // A rich rule applies to incoming packets, so this one would admit every sender.
            Packets::Udp(None, _) | Packets::IpInIp(None) if *firewall == Firewall::Firewalld => false,
            Packets::Udp(_, port) => self.uses_port(*port),
            Packets::IpInIp(_) => self.encapsulations.contains(&Encapsulation::IpInIp),
            Packets::Within(network) | Packets::Dns(network) => self.networks.contains(network),
            Packets::Through(device) => is_tunnel(device),
            Packets::Arp | Packets::NeighbourDiscovery => true,
        }
    }
}

fn is_safe_firewall(firewall: &Firewall) -> bool {
    match firewall {
        Firewall::Firewalld | Firewall::Ufw { .. } => true,
        Firewall::Nft { family, table, chain, .. } => {
            [family, table, chain].iter().all(|name| is_safe_name(name))
        }
        Firewall::Iptables { program, table, chain, file, .. } => {
            IPTABLES.contains(&program.as_str())
                && ["filter", "raw", "mangle", "security"].contains(&table.as_str())
                && is_safe_name(chain)
                && file.as_deref().is_none_or(|file| RULE_FILES.contains(&file))
        }
    }
}

/// Returns whether `name` selects a single interface in a sysctl key.
fn is_device(name: &str) -> bool {
    is_safe_name(name) && !name.starts_with('.') && !["all", "default"].contains(&name)
}

/// Returns whether `device` is the name of a backend's tunnel device.
fn is_tunnel(device: &str) -> bool {
    is_safe_name(device) && device.starts_with("flannel")
}

/// Returns whether `word` cannot be interpreted as shell syntax or as an option.
fn is_safe_name(word: &str) -> bool {
    !word.is_empty()
        && !word.starts_with('-')
        && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
}
