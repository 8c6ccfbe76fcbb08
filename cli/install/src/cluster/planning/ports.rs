//! Selects the ports that must be open between hosts, and turns failed port and MTU probes into findings.
//! This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use cli_common::hosts::Host;
use cli_protocol::cluster::{
    ports::{CLUSTER_PORTS, commands},
    wire::{AllowRule, Firewall, Port, Reachability},
};
use cli_ssh::finding::Finding;
use overlay_api::vpn::{self, is_public};
use overlay_types::Subnet;

use super::inspected::InspectedHost;

/// An MTU that nearly every network carries.
const SAFE_MTU: u16 = 1280;

/// Returns the ports on this host that other hosts must be able to reach.
pub(crate) fn required(host: &Host, machine: &InspectedHost) -> Vec<Port> {
    let store_ports = &CLUSTER_PORTS[..2];
    [if host.is_store { store_ports } else { &[] }, &machine.tunnel_ports.ports].concat()
}

/// The result of one host's probe of another host's port.
#[derive(Debug)]
pub(crate) struct ProbeResult {
    pub(crate) from: String,
    /// The receiver's [`Host::reached_at`], which is unique, unlike the probed address.
    pub(crate) to: Ipv4Addr,
    pub(crate) reached: Reachability,
}

impl ProbeResult {
    pub(crate) fn is_blocked_at(&self, host: &Host) -> bool {
        !self.reached.arrives && self.to == host.reached_at()
    }
}

/// Reports blocked ports between hosts, and a small path MTU.
pub(crate) fn findings(hosts: &[(&Host, &InspectedHost)], probes: &[ProbeResult]) -> Vec<Finding> {
    // A VPN also captures the replies to other hosts' probes, so open ports would look closed.
    let captured = captured_routes(probes);
    if !captured.is_empty() {
        return captured;
    }

    let mut blocked: BTreeMap<(Ipv4Addr, Port), Vec<&str>> = BTreeMap::new();
    for ProbeResult { from, to, reached } in probes.iter().filter(|probes| !probes.reached.arrives) {
        blocked.entry((*to, reached.target.port)).or_default().push(from);
    }
    // Ports of one host that are blocked for the same senders share a finding.
    let mut grouped: BTreeMap<(Ipv4Addr, Vec<&str>), Vec<Port>> = BTreeMap::new();
    for ((address, port), from) in blocked {
        grouped.entry((address, from)).or_default().push(port);
    }
    let found = grouped.into_iter().filter_map(|((address, from), ports)| {
        let (host, inspected) = hosts.iter().find(|(host, _)| host.reached_at() == address)?;
        let name = &host.name;
        if from == [name.as_str()] {
            let text = format!(
                "it cannot reach itself at its public address, which its store member requires. Enable \
                 hairpin NAT in the router, or run this on {name} now and at each boot: iptables -t nat -A \
                 OUTPUT -d {address} -j DNAT --to {}",
                host.address
            );
            return Some(Finding::problem("ports", name, text));
        }
        let them = if ports.len() == 1 { "it" } else { "them" };
        let fix = match inspected.facts.firewall.filter(|_| inspected.firewall_to_open.is_none()) {
            Some(firewall) => {
                let command = allow_command(firewall, &advised_rules(&ports, host, hosts));
                format!("`cli cluster up --open-ports` opens {them}, or on {name}: {command}")
            }
            None => {
                format!("Open {them} in the firewall of {name}, and in whatever is between the hosts")
            }
        };
        let senders =
            hosts.iter().map(|(other, _)| *other).filter(|other| from.contains(&other.name.as_str()));
        let hint = nat_hint(host, senders);
        let address = host.address_for(host)?;
        let text =
            format!("{} of {address} cannot be reached from {}. {fix}{hint}", list(&ports), from.join(", "));
        Some(Finding::problem("ports", name, text))
    });
    let small_mtu = path_mtu(probes).map(|mtu| {
        let text = format!(
            "packets larger than {mtu} bytes are dropped between the hosts, so containers get a smaller MTU"
        );
        Finding::warning("length", "all hosts", text)
    });
    found.chain(mtu_black_holes(hosts, probes)).chain(small_mtu).collect()
}

/// Returns further advice if hosts on the internet fail to reach a private address.
fn nat_hint<'a>(host: &Host, mut senders: impl Iterator<Item = &'a Host>) -> &'static str {
    let is_private = host.site.is_none() && !is_public(host.reached_at());
    if is_private && senders.any(|sender| sender.site.is_some() || is_public(sender.reached_at())) {
        ". If it is behind NAT, see `cli help sites`"
    } else {
        ""
    }
}

/// Reports the hosts whose probes were lost in a VPN.
fn captured_routes(probes: &[ProbeResult]) -> Vec<Finding> {
    let mut by_sender = BTreeMap::new();
    for ProbeResult { from, reached, .. } in probes {
        if let Some(vpn) = reached.captured_by {
            by_sender
                .entry(from)
                .or_insert((vpn, BTreeSet::new()))
                .1
                .insert(Subnet::host(reached.target.address));
        }
    }

    let mut findings = Vec::new();
    for (name, (vpn, destinations)) in by_sender {
        let commands: Vec<String> = destinations.into_iter().map(vpn::bypass_command).collect();
        let cause = vpn.describe_capture("other hosts");
        let text = format!("{cause}. Run this on {name} now and at each boot: {}", commands.join(" && "));
        findings.push(Finding::problem("ports", name, text));
    }
    findings
}

/// Reports hosts behind an MTU black hole. Lowering the overlay's MTU does not help the store's own TCP
/// connections.
fn mtu_black_holes(hosts: &[(&Host, &InspectedHost)], probes: &[ProbeResult]) -> Vec<Finding> {
    let mut pairs: Vec<[&str; 2]> = Vec::new();
    for ProbeResult { from, to, .. } in probes.iter().filter(|probes| probes.reached.hangs) {
        let to = hosts.iter().find(|(host, _)| host.reached_at() == *to);
        pairs.extend(to.map(|(to, _)| [from.as_str(), to.name.as_str()]));
    }
    let mtu = path_mtu(probes).unwrap_or(SAFE_MTU);
    let mut found = Vec::new();
    // TCP uses the smaller MTU of its two ends, so it is enough to fix the hosts that occur in the most
    // pairs.
    while let Some((Host { name, address, .. }, inspected)) = hosts
        .iter()
        .max_by_key(|(host, _)| pairs.iter().filter(|pair| pair.contains(&host.name.as_str())).count())
        .filter(|_| !pairs.is_empty())
    {
        let affected_pairs = pairs.extract_if(.., |pair| pair.contains(&name.as_str()));
        let others: BTreeSet<&str> = affected_pairs.flatten().filter(|other| other != name).collect();
        let device = inspected.facts.addresses.iter().find(|known| known.ip == *address);
        let text = format!(
            "large packets between it and {} are silently dropped, so connections to the store would hang. \
             Run this on {name}, and persist it in its network settings: ip link set {} mtu {mtu}",
            Vec::from_iter(others).join(", "),
            device.map_or("INTERFACE", |known| &known.interface),
        );
        found.push(Finding::problem("length", name, text));
    }
    found
}

/// Returns the smallest path MTU between two hosts, if it is below the MTU of their interfaces. A new network
/// gets this MTU.
pub(crate) fn path_mtu(probes: &[ProbeResult]) -> Option<u16> {
    probes.iter().filter_map(|probes| probes.reached.path_mtu).min()
}

/// Returns the rules that the operator is advised to add. The store's ports require certificates, but VXLAN
/// accepts packets from anyone who reaches its port.
fn advised_rules(ports: &[Port], host: &Host, hosts: &[(&Host, &InspectedHost)]) -> Vec<AllowRule> {
    let others = hosts.iter().map(|(other, _)| *other).filter(|other| *other != host);
    let mut rules = Vec::new();
    for &port in ports {
        match port {
            Port::Tcp(_) => rules.push(AllowRule::Port(port)),
            Port::Udp(_) => rules.extend(rules_for(host, port, others.clone())),
        }
    }
    rules
}

/// Returns the rules that let these `senders` reach a port of `host`.
pub(crate) fn rules_for<'a>(
    host: &Host,
    port: Port,
    senders: impl Iterator<Item = &'a Host>,
) -> Vec<AllowRule> {
    let senders = senders.filter(|sender| host.address_for(sender).is_some());
    let rules: Option<_> = senders
        .map(|sender| Some(AllowRule::PortFrom(port, Subnet::host(sender.address_for(host)?))))
        .collect();
    // The address of a NAT router can change at any time.
    rules.unwrap_or_else(|| vec![AllowRule::Port(port)])
}

/// Returns one shell command line that adds these rules, for the operator to run.
pub(crate) fn allow_command(firewall: Firewall, rules: &[AllowRule]) -> String {
    let commands = rules.iter().flat_map(|rule| commands(firewall, *rule, true));
    commands.collect::<Vec<_>>().join(" && ")
}

pub(super) fn list(ports: &[Port]) -> String {
    ports.iter().map(Port::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use cli_protocol::cluster::{
        ports::{OVERLAY, arguments},
        wire::ProbeTarget,
    };

    use super::*;

    #[test]
    fn blocked_ports_are_reported_once_with_all_senders() {
        let name = "web1".to_owned();
        let address = Ipv4Addr::new(10, 0, 0, 1);
        let host = Host { ssh: name.clone(), name, address, public: None, site: None, is_store: true };
        let mut inspected = InspectedHost::default();
        inspected.facts.firewall = Some(Firewall::Ufw);
        // Each case is the sender, the port, whether the probe arrives, and the path MTU if it is reduced.
        let probes = [
            ("web2", Port::Udp(8472), false, None),
            ("web3", Port::Udp(8472), false, None),
            ("web2", Port::Tcp(2379), true, None),
            ("web2", Port::Tcp(2380), false, None),
            ("web3", Port::Tcp(2380), false, None),
            ("web4", Port::Udp(8472), true, Some(1400)),
        ]
        .map(|(from, port, arrives, path_mtu)| ProbeResult {
            from: from.to_owned(),
            to: address,
            reached: Reachability {
                target: ProbeTarget { address, port },
                arrives,
                path_mtu,
                hangs: false,
                captured_by: None,
            },
        });
        let other = Host { address: Ipv4Addr::new(10, 0, 0, 2), ..host.clone() };
        let found = findings(&[(&host, &inspected), (&other, &inspected)], &probes);
        assert_eq!(found.iter().map(|finding| finding.check).collect::<Vec<_>>(), ["ports", "length"]);
        assert_eq!(found[0].host, "web1");
        assert_eq!(
            found[0].text,
            "2380/tcp, 8472/udp of 10.0.0.1 cannot be reached from web2, web3. `cli cluster up --open-ports` \
             opens them, or on web1: ufw allow 2380/tcp && ufw allow from 10.0.0.2 to any port 8472 proto udp"
        );
        assert_eq!((path_mtu(&probes), path_mtu(&probes[..3])), (Some(1400), None));
        // Once the ports have been opened in ufw, the advice no longer suggests that.
        inspected.firewall_to_open = inspected.facts.firewall;
        assert!(findings(&[(&host, &inspected)], &probes)[0].text.ends_with("whatever is between the hosts"));
    }

    #[test]
    fn mtu_black_hole_is_reported_for_the_host_on_most_failing_paths() {
        let hosts = [1, 2, 3].map(|last| {
            let name = format!("web{last}");
            Host {
                ssh: name.clone(),
                name,
                address: Ipv4Addr::new(10, 0, 0, last),
                public: None,
                site: None,
                is_store: true,
            }
        });
        let probes = [(0, 1), (1, 0), (2, 1), (1, 2)].map(|(from, to): (usize, usize)| {
            let target = ProbeTarget { address: hosts[to].address, port: Port::Tcp(2380) };
            ProbeResult {
                from: hosts[from].name.clone(),
                to: target.address,
                reached: Reachability {
                    target,
                    arrives: true,
                    path_mtu: None,
                    hangs: true,
                    captured_by: None,
                },
            }
        });
        let inspected = InspectedHost::default();
        let found = findings(&hosts.each_ref().map(|host| (host, &inspected)), &probes);
        assert_eq!(
            found.iter().map(|finding| (finding.host.as_str(), finding.is_problem)).collect::<Vec<_>>(),
            [("web2", true)]
        );
        assert!(
            found[0].text.starts_with("large packets between it and web1, web3 are silently dropped"),
            "{}",
            found[0].text
        );
    }

    #[test]
    fn probes_that_a_vpn_captures_are_not_reported_as_closed_ports() {
        let probes = CLUSTER_PORTS.map(|port| {
            let target = ProbeTarget { address: Ipv4Addr::new(10, 0, 0, 1), port };
            let captured_by = Some(vpn::Vpn::Tailscale);
            let reached = Reachability { target, arrives: false, path_mtu: None, hangs: false, captured_by };
            ProbeResult { from: "web2".to_owned(), to: target.address, reached }
        });
        let text = "an exit node or an accepted route of Tailscale captures the packets to other hosts. Run \
            this on web2 now and at each boot: ip rule add to 10.0.0.1/32 lookup main priority 99";
        assert_eq!(findings(&[], &probes), [Finding::problem("ports", "web2", text)]);
    }

    #[test]
    fn firewalld_runtime_and_permanent_configs_change_without_a_reload() {
        let network = Subnet::new([172, 17, 0, 0].into(), 16).unwrap_or(Subnet::ANY);
        let removal = commands(Firewall::Firewalld, AllowRule::PortFrom(OVERLAY, network), false);
        let rule = "rule family=ipv4 source address=172.17.0.0/16 port port=8472 protocol=udp accept";
        assert_eq!(arguments(&removal[1]), ["firewall-cmd", "--remove-rich-rule", rule]);
        assert_eq!(
            allow_command(Firewall::Firewalld, &[AllowRule::Network(network), AllowRule::Port(OVERLAY)]),
            "firewall-cmd --permanent --zone=trusted --add-source=172.17.0.0/16 && firewall-cmd \
             --zone=trusted --add-source=172.17.0.0/16 && firewall-cmd --permanent --add-port=8472/udp && \
             firewall-cmd --add-port=8472/udp"
        );
    }
}
