//! The masquerading (POSTROUTING) and forwarding (FORWARD) rules. There are two sets. The default set, which
//! is flannel's, matches the whole overlay network. The other set matches only this host's subnet and the
//! overlay device, and is used if the host has other networks inside the overlay's address range.
//!
//! In the code, `n` is the overlay network, `s` is this host's subnet, and `d` is the overlay device.

use std::iter::once;
use std::net::{Ipv4Addr, Ipv6Addr};

use overlay_api::host_networks::{HostNetworks, ReachableNetwork, is_overlay_device};
use overlay_types::{Family, Subnet};

use super::FirewallConfig;
use super::rule::Rule;

/// The mark of the packets that kube-proxy is going to masquerade.
const KUBE_PROXY_MARK: u32 = 0x4000;

/// How the rules distinguish overlay traffic from other traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuleScope {
    /// The rules match the addresses of the whole overlay network.
    Network,
    /// The rules match this host's subnet and the overlay device, because the host has other networks inside
    /// the overlay network whose traffic must not be affected.
    Subnet {
        /// The host's previous subnet, while containers still use it.
        former: Option<Subnet>,
    },
}

/// The rule scope that suits a host, together with the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScopeChoice {
    /// The chosen scope.
    pub scope: RuleScope,
    /// A network of the host's own inside the overlay network, if there is one.
    pub inside: Option<ReachableNetwork>,
    /// Whether several bridges share the host's subnet.
    pub is_divided: bool,
}

impl ScopeChoice {
    /// Chooses the scope for a host with these networks and the subnet `own`.
    pub(crate) fn for_host(networks: &HostNetworks, own: Subnet) -> Self {
        let inside = networks.overlap_outside(own).cloned();
        let by_subnet = RuleScope::Subnet { former: networks.previous_subnet(own) };
        let scope = if inside.is_some() { by_subnet } else { RuleScope::Network };
        Self { scope, inside, is_divided: networks.is_divided(own) }
    }

    /// Returns a log message that explains the new scope.
    pub(crate) fn explain(&self, wanted: &FirewallConfig) -> String {
        let FirewallConfig { network, subnet, .. } = wanted;
        match &self.inside {
            None => format!(
                "this host has no other network inside {network} any more: the firewall rules cover all of \
                 it again"
            ),
            Some(reached) => format!(
                "{reached}, overlaps the overlay network {network}: the firewall rules are for the subnet \
                 {subnet} and the device {} only",
                wanted.device
            ),
        }
    }
}

impl FirewallConfig {
    /// Returns the rules for POSTROUTING, regardless of whether they are enabled.
    pub(super) fn masquerade(&self) -> Vec<Rule> {
        let rules = self.port_preserving_masquerade();
        if self.random_ports {
            rules.into_iter().flat_map(Rule::with_random_udp_ports).collect()
        } else {
            rules
        }
    }

    /// Like [`Self::masquerade`], but with the comments that the rules need in a shared chain.
    pub(super) fn commented_masquerade(&self) -> Vec<Rule> {
        let rules = self.masquerade();
        if !self.random_ports {
            return self.with_owner_comment(rules);
        }

        // flanneld deletes and appends the rules that it recognises, so none may be identical to its own.
        rules.into_iter().map(|rule| rule.comment(owner_comment(self.network))).collect()
    }

    fn port_preserving_masquerade(&self) -> Vec<Rule> {
        let n = self.network;
        let s = self.subnet;
        let d = self.device.as_str();
        let into_tunnel = |rule: Rule| is_overlay_device(d).then(|| rule.destination(n).output(d));
        let kube_proxy_rule =
            into_tunnel(Rule::new()).map(|rule| rule.mark_bits(KUBE_PROXY_MARK).leave_chain());
        let RuleScope::Subnet { former } = self.scope else {
            let [first @ .., last] = flannel_masquerade_rules(n, s);
            return first.into_iter().chain(kube_proxy_rule).chain([last]).collect();
        };
        let own = || once(s).chain(former);
        own()
            .map(|own| Rule::new().destination(own).not_output(d).leave_chain())
            .chain(into_tunnel(Rule::new().source(s).leave_chain()))
            .chain(own().map(|own| Rule::new().source(own).not_destination(multicast(n)).masquerade()))
            .chain(kube_proxy_rule)
            .chain(into_tunnel(Rule::new().not_source(s).masquerade()))
            .collect()
    }

    /// Returns the rules for FORWARD, regardless of whether they are enabled.
    pub(super) fn accept(&self) -> Vec<Rule> {
        let n = self.network;
        let s = self.subnet;
        let d = self.device.as_str();
        let RuleScope::Subnet { former } = self.scope else { return flannel_accept_rules(n).into() };
        let local_rules =
            |own| [Rule::new().source(own).not_input(d), Rule::new().destination(own).not_output(d)];
        let tunnel_rules = [Rule::new().source(n).input(d), Rule::new().destination(n).output(d)];
        let tunnel_rules = tunnel_rules.into_iter().filter(|_| is_overlay_device(d));
        once(s).chain(former).flat_map(local_rules).chain(tunnel_rules).map(Rule::accept).collect()
    }

    /// Adds our comment to the rules, so that they can be recognised in shared chains. Rules that are
    /// identical to flannel's get no comment.
    pub(super) fn with_owner_comment(&self, rules: Vec<Rule>) -> Vec<Rule> {
        let n = self.network;
        let s = self.subnet;
        let is_flannels =
            |rule: &Rule| self.scope == RuleScope::Network && flannel_rules(n, s).any(|known| known == *rule);
        rules
            .into_iter()
            .map(|rule| if is_flannels(&rule) { rule } else { rule.comment(owner_comment(n)) })
            .collect()
    }
}

/// Returns the multicast range of this network's address family.
fn multicast(network: Subnet) -> Subnet {
    let groups = match network.family() {
        Family::V4 => Subnet::new(Ipv4Addr::new(224, 0, 0, 0).into(), 4),
        Family::V6 => Subnet::new(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8),
    };
    groups.expect("both multicast prefixes are valid")
}

fn flannel_masquerade_rules(n: Subnet, s: Subnet) -> [Rule; 4] {
    [
        Rule::new().source(n).destination(n).leave_chain(),
        Rule::new().source(n).not_destination(multicast(n)).masquerade(),
        Rule::new().not_source(n).destination(s).leave_chain(),
        Rule::new().not_source(n).destination(n).masquerade(),
    ]
}

fn flannel_accept_rules(n: Subnet) -> [Rule; 2] {
    [Rule::new().source(n).accept(), Rule::new().destination(n).accept()]
}

fn flannel_rules(n: Subnet, s: Subnet) -> impl Iterator<Item = Rule> {
    flannel_masquerade_rules(n, s).into_iter().chain(flannel_accept_rules(n))
}

/// Returns the rule comment that identifies our rules for `network`. It avoids dots, colons and slashes,
/// which would make `iptables` print it in quotes.
pub(super) fn owner_comment(network: Subnet) -> String {
    format!("overlayd-{network}").replace(['.', ':', '/'], "-")
}

pub(super) fn has_owner_comment(network: Subnet, rule: &str) -> bool {
    rule.contains(&format!(" --comment {} -j ", owner_comment(network)))
}

/// Returns whether a rule belongs to either set for this network, whichever subnet and device the host had
/// when it was installed.
pub(super) fn belongs_to_network(network: Subnet, rule: &str) -> bool {
    // flannel 0.11 to 0.16 has the rules of 0.10 with this option.
    let rule = rule.strip_suffix(" --random-fully").unwrap_or(rule);
    has_owner_comment(network, rule) || is_flannels(network, rule)
}

/// Returns whether flannel 0.10 has this rule, for any subnet of the network.
fn is_flannels(network: Subnet, rule: &str) -> bool {
    let mut named = rule.split(' ').filter_map(|word| word.parse().ok());
    let has_rule = |subnet| {
        network.contains_subnet(subnet)
            && flannel_rules(network, subnet).any(|known| known.for_iptables() == rule)
    };
    named.any(has_rule)
}

/// Returns flannel's equivalent of one of our commented rules, if it has one.
pub(super) fn flannels_equivalent(network: Subnet, rule: &str) -> Option<String> {
    let comment = format!(" -m comment --comment {}", owner_comment(network));
    let plain = rule.replace(&comment, "").replace(" --random-fully", "");
    is_flannels(network, &plain).then_some(plain)
}

/// Returns whether a rule is one of [`FirewallConfig::ingress_rules`] for this network, whichever subnet and
/// device it names.
pub(super) fn is_ingress_rule(network: Subnet, rule: &str) -> bool {
    let to = rule.strip_prefix(&format!("-s {network} -d ")).and_then(|rest| rest.strip_suffix(" -j ACCEPT"));
    let subnet_and_device = to.and_then(|to| to.split_once(" -i "));
    has_owner_comment(network, rule)
        || subnet_and_device
            .is_some_and(|(to, device)| to.parse::<Subnet>().is_ok() && is_overlay_device(device))
}
