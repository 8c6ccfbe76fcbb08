//! Describes a firewall rule that drops overlay traffic, and chooses the fix that allows the traffic.
//! The result appears in `cli ping-mesh` and in overlayd's log.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_api::host_networks::is_overlay_device;
use overlay_api::wire::mesh::{Fault, Firewall, Fix, PORT, Packets};
use overlay_api::wire::problem::Code;
use overlay_types::{Encapsulation, Family, Subnet};

use super::drops::TrafficKind;
use crate::host::kernel::nftables::{DIRECT, SOURCES};
use crate::netfilter::rules::docker_table::DOCKER_TABLE;
use crate::netfilter::rules::{FirewallConfig, tunnel_only};

/// The fix if overlayd's own forwarding rules were turned off.
const FIX_FORWARD_RULES: &str = "leave out -docker-forward-rules=false and -iptables-forward-rules=false";

/// The fix if overlayd's own filter stops packets from leaving unencrypted. That filter must never be opened.
const FIX_TUNNEL_BYPASS: &str =
    "remove the route that bypasses the encrypted tunnel: `ip rule` and `ip route show table all` show it";

/// The fix if overlayd's source check drops the packets. A rule added to that table would be overwritten.
const FIX_WRONG_SOURCE: &str = "give the sending host a -public-ip that its packets arrive from, or give \
    this one -datapath-source-check=false";

/// The fix if the source check of direct routes drops the packets.
const FIX_WRONG_MAC: &str = "switch to the tunnel with `cli cluster up --no-direct-routing`, or give this \
    host -datapath-source-check=false";

/// The name prefixes of the tables and chains that enforce Kubernetes network policies.
const POLICY_PREFIXES: [&str; 6] =
    ["kube-network-policies", "KUBE-NWPLCY", "KUBE-POD-FW", "cali", "CILIUM", "WEAVE-NPC"];
const FIX_NETWORK_POLICY: &str =
    "change the network policy that creates this rule, unless it is meant to drop these packets";

/// Up to this many peers get one command each. More peers get a single command for their common network.
const MAX_INDIVIDUAL_PEERS: usize = 4;

/// The packets that other hosts send to this one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tunnel<'a> {
    pub(crate) encapsulation: Encapsulation,
    /// The peers' underlay addresses, from their leases.
    pub(crate) peers: &'a [IpAddr],
}

impl Tunnel<'_> {
    /// Returns the source networks to allow. The list is empty if the peers are too many and too far apart
    /// for one rule.
    fn senders(self, rule: &Rule) -> Vec<Subnet> {
        let mut peers: BTreeSet<IpAddr> = self.peers.iter().copied().collect();
        if let Some(only) = rule.only_sender() {
            peers = [only].into();
        }
        let (Some(first), Some(last), true) =
            (peers.first(), peers.last(), peers.len() > MAX_INDIVIDUAL_PEERS)
        else {
            return peers.into_iter().map(Subnet::host).collect();
        };
        // Never allow a network larger than one site: /16 for IPv4, or /48 for IPv6.
        let lengths = if first.is_ipv4() { 16..32 } else { 48..128 };
        let mut networks = lengths.rev().filter_map(|len| Subnet::containing(*first, len));
        Vec::from_iter(networks.find(|network| network.contains(*last)))
    }
}

/// A rule that drops something, or the policy of a chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rule {
    /// The tool that manages the rule: `iptables`, `iptables-nft`, `iptables-legacy`, their IPv6 equivalents,
    /// or `nft`.
    pub(crate) program: &'static str,
    /// The family of the rule's table, for `nft`.
    pub(crate) family: &'static str,
    pub(crate) table: String,
    pub(crate) chain: String,
    /// The position in the chain, starting at 1, or 0 for the chain's policy.
    pub(crate) number: usize,
    /// The nftables handle, unless the rule is the first in its chain.
    pub(crate) handle: Option<u64>,
    /// The rule as `program` prints it.
    pub(crate) text: String,
    /// The rules that precede this one in the chain.
    pub(crate) before: Vec<String>,
    /// The file from which the host restores its iptables rules at boot.
    pub(crate) file: Option<&'static str>,
}

/// A firewall front end that regenerates its rules, so that changes must be made through it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FirewallManager {
    Firewalld,
    Ufw,
}

/// Builds the description and the fix for a rule that dropped these kinds of traffic.
pub(crate) fn fault(
    rule: &Rule,
    kinds: &BTreeSet<TrafficKind>,
    config: &FirewallConfig,
    tunnel: Tunnel<'_>,
) -> Fault {
    let Rule { program, family, table, chain, text, .. } = rule;
    let concerns_some = kinds
        .iter()
        .all(|kind| matches!(kind, TrafficKind::Container(_) | TrafficKind::Tcp | TrafficKind::Dns));
    let concerns_tunnel =
        kinds.iter().all(|kind| matches!(kind, TrafficKind::TunnelIngress | TrafficKind::TunnelEgress));
    let traffic = kinds.first().map_or_else(String::new, |kind| describe_traffic(*kind, kinds.len() - 1));
    let what = match (*program, table.as_str()) {
        _ if table.starts_with(SOURCES) => {
            format!("the source check drops {traffic} from an address that is not in the sender's lease")
        }
        _ if table.starts_with(DIRECT) => {
            format!("the source check drops {traffic} from a MAC address that no host answers with")
        }
        ("nft", _) => format!("nftables drops {traffic}: `{text}` in table {family} {table}, chain {chain}"),
        (_, "filter") => format!("{program} drops {traffic}: `{chain} {text}`"),
        _ => format!("{program} drops {traffic}: `{chain} {text}` in table {table}"),
    };
    let fault = match advice(rule, kinds, config, tunnel) {
        Some(advice) => Fault::new(Code::PacketFilter, what, advice),
        None => Fault::with_fix(Code::PacketFilter, what, accept(rule, kinds, config, tunnel)),
    };
    Fault { concerns_some, concerns_tunnel, ..fault }
}

/// Returns the drops of a rule that count as faults.
///
/// A drop for an individual container counts only if the rule names its address, as dockerd's rules do.
/// Otherwise it is taken as intentional, like a Kubernetes network policy.
///
/// If there is no probe endpoint, `probed` lists the probed addresses, one of which is unused. A rule that
/// dropped the probes to all of them affects all containers. `kinds` may hold further addresses, because
/// other hosts send probes too.
pub(crate) fn relevant_drops(
    rule: &Rule,
    kinds: &BTreeSet<TrafficKind>,
    probed: Option<&[IpAddr]>,
) -> BTreeSet<TrafficKind> {
    let is_dropped = |to: &IpAddr| kinds.contains(&TrafficKind::Container(*to));
    let drops_all = probed.is_some_and(|probed| !probed.is_empty() && probed.iter().all(is_dropped));
    let mentions = |to: &IpAddr| rule.text.split([' ', '/', ',']).any(|word| word == to.to_string());
    let relevant = kinds.iter().filter_map(|kind| match kind {
        TrafficKind::Container(to) if mentions(to) => Some(*kind),
        TrafficKind::Container(_) => drops_all.then_some(TrafficKind::Containers),
        TrafficKind::TcpProbes => None,
        kind => Some(*kind),
    });
    relevant.collect()
}

fn describe_traffic(kind: TrafficKind, more: usize) -> String {
    match kind {
        TrafficKind::TunnelIngress => "tunnel packets from other hosts".to_owned(),
        TrafficKind::TunnelEgress => "tunnel packets from this host".to_owned(),
        TrafficKind::Tcp => "TCP between containers of different hosts".to_owned(),
        TrafficKind::Arp => "ARP or neighbour discovery for containers".to_owned(),
        TrafficKind::Containers => "packets between containers of different hosts".to_owned(),
        TrafficKind::Container(to) if more == 0 => format!("packets from other hosts' containers to {to}"),
        TrafficKind::Container(to) => format!("packets from other hosts' containers to {to} and {more} more"),
        TrafficKind::Dns => "the DNS queries of containers".to_owned(),
        TrafficKind::TcpProbes => "the TCP probes of this host".to_owned(),
        TrafficKind::Echoes => "the probes of other hosts".to_owned(),
    }
}

/// Returns the advice for a rule that no command should bypass.
fn advice(
    rule: &Rule,
    kinds: &BTreeSet<TrafficKind>,
    config: &FirewallConfig,
    tunnel: Tunnel<'_>,
) -> Option<String> {
    let Rule { table, chain, .. } = rule;
    let is_docker_rule = table == DOCKER_TABLE
        || (chain.starts_with("DOCKER") && chain != "DOCKER-USER")
        || kinds.iter().all(|kind| matches!(kind, TrafficKind::Container(_)));
    if tunnel_only::is_ours(table, chain) {
        return Some(FIX_TUNNEL_BYPASS.to_owned());
    }
    if POLICY_PREFIXES.iter().any(|name| table.starts_with(name) || chain.starts_with(name)) {
        return Some(FIX_NETWORK_POLICY.to_owned());
    }
    if table.starts_with(SOURCES) {
        return Some(FIX_WRONG_SOURCE.to_owned());
    }
    if table.starts_with(DIRECT) {
        return Some(FIX_WRONG_MAC.to_owned());
    }
    if is_docker_rule && !config.docker {
        return Some(FIX_FORWARD_RULES.to_owned());
    }
    if tunnel.encapsulation != Encapsulation::Direct
        && kinds.contains(&TrafficKind::TunnelIngress)
        && tunnel.senders(rule).is_empty()
    {
        let packets = match tunnel.encapsulation {
            Encapsulation::Udp(port) => format!("UDP port {port}"),
            _ => "IP protocol 4".to_owned(),
        };
        return Some(format!("before that rule, allow {packets} from the address of each other host"));
    }
    None
}

/// Returns the fix that lets the traffic past the rule.
fn accept(rule: &Rule, kinds: &BTreeSet<TrafficKind>, config: &FirewallConfig, tunnel: Tunnel<'_>) -> Fix {
    let network = config.network;
    let encapsulation = |kind: TrafficKind| match kind {
        TrafficKind::TunnelIngress | TrafficKind::TunnelEgress => tunnel.encapsulation,
        TrafficKind::Echoes => Encapsulation::Udp(PORT),
        _ => Encapsulation::Direct,
    };
    let firewall = rule.firewall(kinds.iter().any(|kind| encapsulation(*kind) == Encapsulation::IpInIp));

    let senders = |kind: TrafficKind| match (kind, tunnel.encapsulation) {
        (TrafficKind::TunnelIngress, Encapsulation::Udp(_) | Encapsulation::IpInIp) => {
            tunnel.senders(rule).into_iter().map(Some).collect()
        }
        (TrafficKind::Echoes, _) => vec![Some(network)],
        _ => vec![None],
    };
    // Any other interface also carries other traffic, and must be matched by network.
    let has_own_device = config.uplink.is_none() && is_overlay_device(config.device.as_str());
    let packets = |kind: TrafficKind, from| match (encapsulation(kind), &firewall, kind) {
        (Encapsulation::Udp(port), ..) => Packets::Udp(from, port),
        (Encapsulation::IpInIp, ..) => Packets::IpInIp(from),
        (.., TrafficKind::Dns) if firewall != Firewall::Firewalld => Packets::Dns(network),
        (_, Firewall::Ufw { .. }, _) if has_own_device => Packets::Through(config.device.to_string()),
        (_, Firewall::Firewalld | Firewall::Ufw { .. }, _) => Packets::Within(network),
        (.., TrafficKind::Arp) if network.family() == Family::V6 => Packets::NeighbourDiscovery,
        (_, Firewall::Nft { .. }, TrafficKind::Arp) => Packets::Arp,
        _ => Packets::Within(network),
    };

    let mut accepted = Vec::new();
    for &kind in kinds {
        for packets in senders(kind).into_iter().map(|from| packets(kind, from)) {
            if !accepted.contains(&packets) {
                accepted.push(packets);
            }
        }
    }
    Fix::Accept(firewall, accepted)
}

impl Rule {
    /// Names the rule and its place in a phrase.
    pub(crate) fn describe(&self) -> String {
        let Self { program, family, table, chain, text, .. } = self;
        if *program == "nft" {
            return format!("the nftables rule `{text}` in table {family} {table}, chain {chain}");
        }
        format!("the {program} rule `{chain} {text}` in table {table}")
    }

    /// Returns the tool that can accept packets before this rule.
    fn firewall(&self, is_ip_in_ip: bool) -> Firewall {
        let Self { program, family, table, chain, number, handle, file, .. } = self.clone();
        let file = match self.manager() {
            Some(FirewallManager::Firewalld) => return Firewall::Firewalld,
            // ufw's commands do not support IP-in-IP.
            Some(FirewallManager::Ufw) if is_ip_in_ip => Some("/etc/ufw/before.rules"),
            Some(FirewallManager::Ufw) => return Firewall::Ufw { is_user_rule: chain.contains("-user-") },
            None => file,
        };

        if program == "nft" {
            return Firewall::Nft { family: family.to_owned(), table, chain, is_policy: number == 0, handle };
        }
        Firewall::Iptables { program: program.into(), table, chain, number, file: file.map(str::to_owned) }
    }

    /// Returns the source address, if this is an iptables rule that matches a single sender.
    fn only_sender(&self) -> Option<IpAddr> {
        let source = self.text.strip_prefix("-s ").filter(|_| self.manager().is_none())?.split(' ').next()?;
        source
            .strip_suffix("/32")
            .filter(|address| !address.contains(':'))
            .or(source.strip_suffix("/128"))?
            .parse()
            .ok()
    }

    /// Detects the firewall manager from the names of the rule's table and chain, or of a chain that an
    /// earlier rule jumps to.
    fn manager(&self) -> Option<FirewallManager> {
        if self.program == "nft" {
            return (self.table == "firewalld").then_some(FirewallManager::Firewalld);
        }
        if self.table != "filter" {
            return None;
        }
        let jump_targets = self.before.iter().filter_map(|rule| Some(rule.rsplit_once("-j ")?.1));
        std::iter::once(self.chain.as_str()).chain(jump_targets).find_map(|chain| {
            let begins = |starts: &[&str]| starts.iter().any(|start| chain.starts_with(start));
            if chain.ends_with("_ZONES") || begins(&["IN_", "FWDI_", "FWDO_"]) {
                Some(FirewallManager::Firewalld)
            } else {
                begins(&["ufw-", "ufw6-"]).then_some(FirewallManager::Ufw)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netfilter::rules::tests::wanted;

    const PEER: &[IpAddr] = &[IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2))];
    const VXLAN: Tunnel<'_> = Tunnel { encapsulation: Encapsulation::Udp(8472), peers: PEER };

    fn messages(rule: &Rule, kinds: &[TrafficKind]) -> [String; 2] {
        let fault = fault(rule, &kinds.iter().copied().collect(), &wanted("172.17.71.0/24"), VXLAN);
        [fault.what, fault.fix]
    }

    fn filter(chain: &str, number: usize, text: &str) -> Rule {
        let [table, chain, text] = ["filter", chain, text].map(str::to_owned);
        Rule { program: "iptables", family: "ip", table, chain, number, text, ..Rule::default() }
    }

    #[test]
    fn dropping_one_peers_tunnel_does_not_count_as_blocking_all_containers() {
        let cuts_off = |rule: Rule, kind| {
            fault(&rule, &[kind].into(), &wanted("172.17.71.0/24"), VXLAN).blocks_all_containers()
        };
        assert!(!cuts_off(filter("INPUT", 1, "-s 192.168.31.65/32 -j DROP"), TrafficKind::TunnelIngress));
        assert!(cuts_off(filter("FORWARD", 1, "-j DROP"), TrafficKind::Containers));
    }

    #[test]
    fn fix_allows_only_the_peers_addresses() {
        let fix = |text: &str, peers: &[[u8; 4]]| {
            let peers: Vec<IpAddr> = peers.iter().copied().map(IpAddr::from).collect();
            let tunnel = Tunnel { peers: &peers, ..VXLAN };
            fault(
                &filter("INPUT", 2, text),
                &[TrafficKind::TunnelIngress].into(),
                &wanted("172.17.71.0/24"),
                tunnel,
            )
            .fix
        };
        let senders = |text, peers| {
            let fix = fix(text, peers);
            fix.split(" -s ").skip(1).filter_map(|rest| rest.split(' ').next()).collect::<Vec<_>>().join(" ")
        };
        let peers = [1, 2, 3, 4, 9].map(|last| [10, 0, 0, last]);
        assert_eq!(senders("-j DROP", &peers[..2]), "10.0.0.1/32 10.0.0.2/32");
        assert_eq!(senders("-j DROP", &peers), "10.0.0.0/28");
        assert_eq!(senders("-s 10.0.0.1/32 -j DROP", &peers), "10.0.0.1/32");
        let mut apart = peers;
        apart[0] = [198, 51, 100, 7];
        assert!(fix("-j DROP", &apart).starts_with("before that rule, allow UDP port 8472 from"));
    }

    #[test]
    fn a_rule_is_named_with_the_command_that_lets_packets_through() {
        let forward = filter("FORWARD", 3, "-j DROP");
        assert_eq!(
            messages(&forward, &[TrafficKind::Containers]),
            [
                "iptables drops packets between containers of different hosts: `FORWARD -j DROP`",
                "until the next boot, run: iptables -I FORWARD 3 -s 172.17.0.0/16 -d 172.17.0.0/16 -j ACCEPT"
            ]
        );
        let kept = Rule { file: Some("/etc/iptables/rules.v4"), table: "raw".to_owned(), ..forward };
        assert_eq!(
            messages(&kept, &[TrafficKind::TunnelIngress]),
            [
                "iptables drops tunnel packets from other hosts: `FORWARD -j DROP` in table raw",
                "add the same rules to /etc/iptables/rules.v4, and run: iptables -t raw -I FORWARD 3 -s \
                 10.0.0.2/32 -p udp --dport 8472 -j ACCEPT"
            ]
        );
        let guard = Rule {
            program: "nft",
            family: "bridge",
            table: "guard".to_owned(),
            ..filter("input", 0, "policy drop")
        };
        assert_eq!(
            messages(&guard, &[TrafficKind::Containers, TrafficKind::Arp]),
            [
                "nftables drops packets between containers of different hosts: `policy drop` in table bridge \
                 guard, chain input",
                "add the same rules to the file that makes the table, and run: nft add rule bridge guard \
                 input ip saddr 172.17.0.0/16 ip daddr 172.17.0.0/16 accept && nft add rule bridge guard \
                 input ether type arp accept"
            ]
        );
    }

    #[test]
    fn policy_for_individual_containers_is_not_a_fault() {
        let ip = |last| IpAddr::from([172, 17, 71, last]);
        let kind = |last| TrafficKind::Container(ip(last));
        let relevant = |text: &str, probed: Option<&[IpAddr]>| {
            relevant_drops(&filter("x", 1, text), &[kind(2), kind(3)].into(), probed)
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(relevant("-d 172.17.71.2/32 ! -i docker0 -j DROP", None), [kind(2)]);
        assert_eq!(relevant("-j DROP", None), []);
        assert_eq!(relevant("-j DROP", Some(&[])), []);
        assert_eq!(relevant("-j DROP", Some(&[ip(2), ip(3), ip(4)])), []);
        assert_eq!(relevant("-j DROP", Some(&[ip(2), ip(3)])), [TrafficKind::Containers]);
        assert_eq!(
            relevant("-j DROP", Some(&[ip(2)])),
            [TrafficKind::Containers],
            "drops of another host's probes must not change the result"
        );
    }

    #[test]
    fn command_matches_the_backends_encapsulation() {
        let fix = |rule: &Rule, encapsulation| {
            fault(
                rule,
                &[TrafficKind::TunnelIngress].into(),
                &wanted("172.17.71.0/24"),
                Tunnel { encapsulation, ..VXLAN },
            )
            .fix
        };
        let policy = filter("INPUT", 0, "policy DROP");
        assert!(
            fix(&policy, Encapsulation::IpInIp)
                .ends_with("run: iptables -A INPUT -s 10.0.0.2/32 -p 4 -j ACCEPT")
        );
        assert!(
            fix(&policy, Encapsulation::Direct)
                .ends_with("INPUT -s 172.17.0.0/16 -d 172.17.0.0/16 -j ACCEPT")
        );
        let nft = Rule { program: "nft", ..policy.clone() };
        assert!(
            fix(&nft, Encapsulation::IpInIp)
                .ends_with("run: nft add rule ip filter INPUT ip saddr 10.0.0.2/32 meta l4proto 4 accept")
        );
        let firewalld = Rule { table: "firewalld".to_owned(), ..nft };
        assert!(fix(&firewalld, Encapsulation::IpInIp).starts_with(
            "run: firewall-cmd --permanent --add-rich-rule='rule family=ipv4 source address=10.0.0.2/32 \
             protocol value=4 accept' &&"
        ));
        let ufw = Rule { before: vec!["-j ufw-before-input".to_owned()], ..policy };
        assert_eq!(
            fix(&ufw, Encapsulation::IpInIp),
            "add the same rules to /etc/ufw/before.rules, and run: iptables -A INPUT -s 10.0.0.2/32 -p 4 -j \
             ACCEPT"
        );
    }

    #[test]
    fn fix_never_opens_the_filter_of_an_encrypted_network() {
        assert_eq!(
            messages(&filter("OVERLAYD-TUNNEL-OUT", 2, "-j DROP"), &[TrafficKind::Containers])[1],
            FIX_TUNNEL_BYPASS
        );
    }

    #[test]
    fn fix_uses_the_firewall_managers_commands() {
        let ufw =
            Rule { before: vec!["-j ufw-before-input".to_owned()], ..filter("INPUT", 0, "policy DROP") };
        let allow = "allow in proto udp from 10.0.0.2/32 to any port 8472";
        assert_eq!(messages(&ufw, &[TrafficKind::TunnelIngress])[1], format!("run: ufw prepend {allow}"));
        assert_eq!(
            messages(
                &filter("ufw-user-input", 1, "-p udp --dport 8472 -j DROP"),
                &[TrafficKind::TunnelIngress]
            )[1],
            format!("run: ufw {allow} && ufw delete {allow} && ufw prepend {allow}")
        );
        let firewalld = Rule { program: "nft", table: "firewalld".to_owned(), ..filter("x", 1, "drop") };
        assert_eq!(
            messages(&firewalld, &[TrafficKind::Containers])[1],
            "run: firewall-cmd --permanent --zone=trusted --add-source=172.17.0.0/16 && firewall-cmd --reload"
        );
    }
}
