//! The rules for POSTROUTING and FORWARD, which come in two sets, depending on whether the addresses of the overlay network are the
//! overlay's alone.

use std::iter::once;
use std::net::{Ipv4Addr, Ipv6Addr};

use overlay_api::host_networks::{HostNetworks, Reached, is_overlay_device};
use overlay_types::{Family, Subnet};

use super::FirewallConfig;
use super::rule::Rule;

/// The mark of the packets that kube-proxy is going to masquerade.
const KUBE_PROXY_MARK: u32 = 0x4000;

/// By what the rules tell the overlay's packets from others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Basis {
    /// By the addresses of the overlay network.
    Network,
    /// By this host's subnet and the overlay's device, because the host has networks of its own inside the overlay network: what goes
    /// on there must be left alone.
    Subnet {
        /// The host's subnet of before, while containers are there.
        former: Option<Subnet>,
    },
}

/// What fits a host, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BasisChoice {
    /// By what the rules are to go.
    pub basis: Basis,
    /// A network of the host's own inside the overlay network, if there is one.
    pub inside: Option<Reached>,
    /// Whether several bridges share the host's subnet.
    pub is_divided: bool,
}

impl BasisChoice {
    /// What fits a host with the subnet `own`, and these networks.
    pub(crate) fn of(networks: &HostNetworks, own: Subnet) -> Self {
        let inside = networks.inside_besides(own).cloned();
        let by_subnet = Basis::Subnet { former: networks.former(own) };
        let basis = if inside.is_some() { by_subnet } else { Basis::Network };
        Self { basis, inside, is_divided: networks.is_divided(own) }
    }

    /// Says what the rules go by from now on, and why.
    pub(crate) fn explain(&self, wanted: &FirewallConfig) -> String {
        let FirewallConfig { network, subnet, .. } = wanted;
        match &self.inside {
            None => format!(
                "this host has no other network inside {network} any more: the packet filter rules are for all of it again"
            ),
            Some(reached) => format!(
                "{reached}, overlaps the overlay network {network}: the packet filter rules are for the subnet {subnet} and \
                 the device {} only",
                wanted.device
            ),
        }
    }
}

impl FirewallConfig {
    /// The rules for POSTROUTING, whether they are turned on or not.
    pub(super) fn masquerade(&self) -> Vec<Rule> {
        let (n, s, d) = (self.network, self.subnet, self.device.as_str());
        let into_tunnel = |rule: Rule| is_overlay_device(d).then(|| rule.destination(n).output(d));
        let of_kube_proxy =
            into_tunnel(Rule::new()).map(|rule| rule.mark_bits(KUBE_PROXY_MARK).leave_chain());
        let Basis::Subnet { former } = self.basis else {
            let [first @ .., last] = flannels_masquerade(n, s);
            return first.into_iter().chain(of_kube_proxy).chain([last]).collect();
        };
        let own = || once(s).chain(former);
        own()
            .map(|own| Rule::new().destination(own).not_output(d).leave_chain())
            .chain(into_tunnel(Rule::new().source(s).leave_chain()))
            .chain(own().map(|own| Rule::new().source(own).not_destination(multicast(n)).masquerade()))
            .chain(of_kube_proxy)
            .chain(into_tunnel(Rule::new().not_source(s).masquerade()))
            .collect()
    }

    /// The rules for FORWARD, whether they are turned on or not.
    pub(super) fn accept(&self) -> Vec<Rule> {
        let (n, s, d) = (self.network, self.subnet, self.device.as_str());
        let Basis::Subnet { former } = self.basis else { return flannels_accept(n).into() };
        let of_own = |own| [Rule::new().source(own).not_input(d), Rule::new().destination(own).not_output(d)];
        let of_others = [Rule::new().source(n).input(d), Rule::new().destination(n).output(d)];
        let of_others = of_others.into_iter().filter(|_| is_overlay_device(d));
        once(s).chain(former).flat_map(of_own).chain(of_others).map(Rule::accept).collect()
    }

    /// Makes rules recognisable as ours in chains that others use as well. Those that are flannel's stay as they are.
    pub(super) fn marked(&self, rules: Vec<Rule>) -> Vec<Rule> {
        let (n, s) = (self.network, self.subnet);
        let is_flannels = |rule: &Rule| self.basis == Basis::Network && flannels(n, s).any(|it| it == *rule);
        rules.into_iter().map(|rule| if is_flannels(&rule) { rule } else { rule.comment(mark(n)) }).collect()
    }
}

/// Where packets for groups of hosts go, in the family of this network.
fn multicast(network: Subnet) -> Subnet {
    let groups = match network.family() {
        Family::V4 => Subnet::new(Ipv4Addr::new(224, 0, 0, 0).into(), 4),
        Family::V6 => Subnet::new(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8),
    };
    groups.expect("both are the first address of their prefix")
}

fn flannels_masquerade(n: Subnet, s: Subnet) -> [Rule; 4] {
    [
        Rule::new().source(n).destination(n).leave_chain(),
        Rule::new().source(n).not_destination(multicast(n)).masquerade(),
        Rule::new().not_source(n).destination(s).leave_chain(),
        Rule::new().not_source(n).destination(n).masquerade(),
    ]
}

fn flannels_accept(n: Subnet) -> [Rule; 2] {
    [Rule::new().source(n).accept(), Rule::new().destination(n).accept()]
}

fn flannels(n: Subnet, s: Subnet) -> impl Iterator<Item = Rule> {
    flannels_masquerade(n, s).into_iter().chain(flannels_accept(n))
}

/// A comment that names the network. With a dot, a colon or a slash in it `iptables` would print it in quotes.
pub(super) fn mark(network: Subnet) -> String {
    format!("overlayd-{network}").replace(['.', ':', '/'], "-")
}

fn has_mark(network: Subnet, rule: &str) -> bool {
    rule.contains(&format!(" --comment {} -j ", mark(network)))
}

/// Whether a rule is one of either set for this network, whichever subnet and device the host had when it was made.
pub(super) fn is_made_for(network: Subnet, rule: &str) -> bool {
    let mut named = rule.split(' ').filter_map(|word| word.parse().ok());
    let is_flannels = |subnet| {
        network.contains_subnet(subnet) && flannels(network, subnet).any(|it| it.for_iptables() == rule)
    };
    has_mark(network, rule) || named.any(is_flannels)
}

/// Whether a rule is one of [`FirewallConfig::entry_rules`] for this network, whichever subnet and device it names.
pub(super) fn lets_in(network: Subnet, rule: &str) -> bool {
    let to = rule.strip_prefix(&format!("-s {network} -d ")).and_then(|rest| rest.strip_suffix(" -j ACCEPT"));
    let of_tunnel = to.and_then(|to| to.split_once(" -i "));
    has_mark(network, rule)
        || of_tunnel.is_some_and(|(to, device)| to.parse::<Subnet>().is_ok() && is_overlay_device(device))
}
