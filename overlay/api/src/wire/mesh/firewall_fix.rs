//! Builds the iptables, nft, ufw or firewalld commands that let packets past a rule. This module performs no
//! I/O.

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

/// The tool that manages a rule, and the rule's place. Packets are accepted just before it, so that earlier
/// rules still drop what they are meant to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firewall {
    Firewalld,
    Ufw { is_user_rule: bool },
    Nft { family: String, table: String, chain: String, is_policy: bool, handle: Option<u64> },
    Iptables { program: String, table: String, chain: String, number: usize, file: Option<String> },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Packets {
    /// UDP from these senders to this port. Without senders, the packets are outgoing.
    Udp(Option<Subnet>, u16),
    IpInIp(Option<Subnet>),
    /// All packets between the addresses of this network.
    Within(Subnet),
    /// All packets that are forwarded to or from this interface.
    Through(String),
    /// DNS queries to this network from anywhere, because containers outside the overlay use the same server.
    Dns(Subnet),
    Arp,
    NeighbourDiscovery,
}

impl Firewall {
    /// Returns the commands that accept these packets, or `None` if this tool cannot match all of them.
    pub(super) fn commands(&self, packets: &[Packets]) -> Option<String> {
        let mut commands =
            packets.iter().map(|packet| self.accept(packet)).collect::<Option<Vec<_>>>()?.concat();
        if *self == Self::Firewalld {
            commands.push("firewall-cmd --reload".to_owned());
        }
        Some(commands.join(" && "))
    }

    fn accept(&self, packets: &Packets) -> Option<Vec<String>> {
        Some(match self {
            Self::Firewalld => vec![format!("firewall-cmd --permanent {}", packets.for_firewalld()?)],
            Self::Ufw { is_user_rule } => {
                // `ufw prepend` does nothing if a user rule matches the same packets, whatever its action. So
                // first replace that rule with a plain `allow`, and delete it.
                let verbs: &[&str] = if *is_user_rule { &["", " delete", " prepend"] } else { &[" prepend"] };
                let kind =
                    if matches!(packets, Packets::Within(_) | Packets::Through(_)) { " route" } else { "" };
                let allow = |rule| verbs.iter().map(move |verb| format!("ufw{kind}{verb} allow {rule}"));
                packets.for_ufw()?.into_iter().flat_map(allow).collect()
            }
            Self::Nft { family, table, chain, is_policy, handle } => {
                let verb = if *is_policy { "add" } else { "insert" };
                let position = handle.map_or_default(|handle| format!(" position {handle}"));
                let accept =
                    |rule| format!("nft {verb} rule {family} {table} {chain}{position} {rule} accept");
                packets.for_nft(family)?.into_iter().map(accept).collect()
            }
            Self::Iptables { program, table, chain, number, .. } => {
                let table = if table == "filter" { String::new() } else { format!(" -t {table}") };
                // The number 0 stands for the chain's policy.
                let place = if *number == 0 { format!("-A {chain}") } else { format!("-I {chain} {number}") };
                let accept = |rule| format!("{program}{table} {place} {rule} -j ACCEPT");
                packets.for_iptables()?.into_iter().map(accept).collect()
            }
        })
    }
}

impl Packets {
    fn for_firewalld(&self) -> Option<String> {
        let (from, packets) = match self {
            Self::Udp(from, port) => (from, format!("port port={port} protocol=udp")),
            Self::IpInIp(from) => (from, "protocol value=4".to_owned()),
            Self::Within(network) => return Some(format!("--zone=trusted --add-source={network}")),
            _ => return None,
        };
        let family = |from: Subnet| if from.base().is_ipv4() { "ipv4" } else { "ipv6" };
        let from = from.map(|from| format!(" family={} source address={from}", family(from)));
        Some(format!("--add-rich-rule='rule{} {packets} accept'", from.unwrap_or_default()))
    }

    fn for_ufw(&self) -> Option<Vec<String>> {
        Some(match self {
            Self::Udp(Some(from), port) => vec![format!("in proto udp from {from} to any port {port}")],
            Self::Udp(None, port) => vec![format!("out {port}/udp")],
            Self::Within(network) => vec![format!("from {network} to {network}")],
            Self::Through(device) => vec![format!("in on {device}"), format!("out on {device}")],
            Self::Dns(network) => vec![format!("in to {network} port 53")],
            _ => return None,
        })
    }

    fn for_nft(&self, table_family: &str) -> Option<Vec<String>> {
        let ip = |network: Subnet| if network.base().is_ipv4() { "ip" } else { "ip6" };
        let source =
            |from: Option<_>| from.map_or_default(|network| format!("{} saddr {network} ", ip(network)));
        Some(match *self {
            Self::Udp(from, port) => vec![format!("{}udp dport {port}", source(from))],
            Self::IpInIp(from) => vec![format!("{}meta l4proto 4", source(from))],
            Self::Within(network) => vec![format!("{0} saddr {network} {0} daddr {network}", ip(network))],
            Self::Dns(to) => {
                ["udp", "tcp"].map(|protocol| format!("{} daddr {to} {protocol} dport 53", ip(to))).into()
            }
            Self::Arp if table_family == "arp" => vec!["arp ptype ip".to_owned()],
            Self::Arp => vec!["ether type arp".to_owned()],
            Self::NeighbourDiscovery => vec!["meta l4proto ipv6-icmp".to_owned()],
            Self::Through(_) => return None,
        })
    }

    fn for_iptables(&self) -> Option<Vec<String>> {
        let source = |from: Option<Subnet>| from.map_or_default(|from| format!("-s {from} "));
        Some(match *self {
            Self::Udp(from, port) => vec![format!("{}-p udp --dport {port}", source(from))],
            Self::IpInIp(from) => vec![format!("{}-p 4", source(from))],
            Self::Within(network) => vec![format!("-s {network} -d {network}")],
            Self::Dns(to) => {
                ["udp", "tcp"].map(|protocol| format!("-d {to} -p {protocol} --dport 53")).into()
            }
            Self::NeighbourDiscovery => vec!["-p ipv6-icmp".to_owned()],
            Self::Arp | Self::Through(_) => return None,
        })
    }
}
