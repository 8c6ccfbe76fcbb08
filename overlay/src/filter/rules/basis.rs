//! The rules for POSTROUTING and FORWARD, which come in two sets, depending on whether the addresses of the overlay network are the
//! overlay's alone. They are written as `iptables -S` prints them, without `-A CHAIN`.

use std::iter::once;

use super::FirewallConfig;
use crate::host::underlay::networks::{HostNetworks, Reached, is_overlay_device};
use crate::types::{Family, Subnet};

/// Matches the packets that kube-proxy is going to masquerade.
pub(super) const KUBE_PROXY_MARK: &str = "-m mark --mark 0x4000/0x4000";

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
    pub(super) fn masquerade(&self) -> Vec<String> {
        let Self { network: n, subnet: s, .. } = self;
        let d = self.device;
        let of_tunnel = |rule: String| is_overlay_device(d.as_str()).then_some(rule);
        let of_kube_proxy = of_tunnel(format!("-d {n} -o {d} {KUBE_PROXY_MARK} -j RETURN"));
        let Basis::Subnet { former } = self.basis else {
            let mut rules = flannels_masquerade(*n, *s);
            let last = rules.pop();
            return rules.into_iter().chain(of_kube_proxy).chain(last).collect();
        };
        let own = || once(*s).chain(former);
        let mut rules: Vec<String> = own().map(|own| format!("-d {own} ! -o {d} -j RETURN")).collect();
        rules.extend(of_tunnel(format!("-s {s} -d {n} -o {d} -j RETURN")));
        let group = multicast(*n);
        rules.extend(own().map(|own| format!("-s {own} ! -d {group} -j MASQUERADE")));
        rules.extend(of_kube_proxy);
        rules.extend(of_tunnel(format!("! -s {s} -d {n} -o {d} -j MASQUERADE")));
        rules
    }

    /// The rules for FORWARD, whether they are turned on or not.
    pub(super) fn accept(&self) -> Vec<String> {
        let Self { network: n, subnet: s, .. } = self;
        let Basis::Subnet { former } = self.basis else { return flannels_accept(*n) };
        let d = self.device;
        let of_own = |own| [format!("-s {own} ! -i {d} -j ACCEPT"), format!("-d {own} ! -o {d} -j ACCEPT")];
        let of_others = [format!("-s {n} -i {d} -j ACCEPT"), format!("-d {n} -o {d} -j ACCEPT")];
        let of_others = of_others.into_iter().filter(|_| is_overlay_device(d.as_str()));
        once(*s).chain(former).flat_map(of_own).chain(of_others).collect()
    }

    /// Makes rules recognisable as ours in chains that others use as well. Those that are flannel's stay as they are.
    pub(super) fn marked(&self, rules: Vec<String>) -> Vec<String> {
        let is_flannels = |rule: &str| self.basis == Basis::Network && !rule.contains(KUBE_PROXY_MARK);
        rules
            .into_iter()
            .map(|rule| if is_flannels(&rule) { rule } else { marked(self.network, &rule) })
            .collect()
    }
}

pub(super) fn marked(network: Subnet, rule: &str) -> String {
    rule.replace(" -j ", &mark(network))
}

/// Where packets for groups of hosts go, in the family of this network.
fn multicast(network: Subnet) -> &'static str {
    match network.family() {
        Family::V4 => "224.0.0.0/4",
        Family::V6 => "ff00::/8",
    }
}

fn flannels_masquerade(n: Subnet, s: Subnet) -> Vec<String> {
    vec![
        format!("-s {n} -d {n} -j RETURN"),
        format!("-s {n} ! -d {} -j MASQUERADE", multicast(n)),
        format!("! -s {n} -d {s} -j RETURN"),
        format!("! -s {n} -d {n} -j MASQUERADE"),
    ]
}

fn flannels_accept(n: Subnet) -> Vec<String> {
    vec![format!("-s {n} -j ACCEPT"), format!("-d {n} -j ACCEPT")]
}

/// A comment that names the network, and ` -j `. With a dot, a colon or a slash in it `iptables` would print it in quotes.
fn mark(network: Subnet) -> String {
    let network = network.to_string().replace(['.', ':', '/'], "-");
    format!(" -m comment --comment overlayd-{network} -j ")
}

/// Whether a rule is one of either set for this network, whichever subnet and device the host had when it was made.
pub(super) fn is_made_for(network: Subnet, rule: &str) -> bool {
    let mut named = rule.split(' ').filter_map(|word| word.parse().ok());
    let is_flannels = |subnet| {
        let rules = [flannels_masquerade(network, subnet), flannels_accept(network)];
        network.contains_subnet(subnet) && rules.iter().flatten().any(|flannels| flannels == rule)
    };
    rule.contains(&mark(network)) || named.any(is_flannels)
}

/// Whether a rule is one of [`FirewallConfig::entry_rules`] for this network, whichever subnet and device it names.
pub(super) fn lets_in(network: Subnet, rule: &str) -> bool {
    let to = rule.strip_prefix(&format!("-s {network} -d ")).and_then(|rest| rest.strip_suffix(" -j ACCEPT"));
    let of_tunnel = to.and_then(|to| to.split_once(" -i "));
    rule.contains(&mark(network))
        || of_tunnel.is_some_and(|(to, device)| to.parse::<Subnet>().is_ok() && is_overlay_device(device))
}
