//! Defines the overlay's firewall rules, and computes the steps that install them. These modules perform no
//! I/O: [`super::reconciler`] runs `iptables`, and the [owner](crate::host::kernel::nftables::owner) writes
//! the nftables tables.
//!
//! | file | contents |
//! |---|---|
//! | this one | the desired rules of each chain |
//! | [`rule`] | a rule for both `iptables` and nftables |
//! | [`scope`] | the two alternative rule sets for POSTROUTING and FORWARD |
//! | [`iptables`] | the placement of our rules in chains that other programs share |
//! | [`unmasqueraded`] | the exceptions to masquerading |
//! | [`nftables`] | the same rules as a table of nftables |
//! | [`docker_table`] | the rules that bypass the drops in dockerd's nftables table |
//! | [`services`] | the rules that let the load balancer's connections pass dockerd's rules |
//! | [`tunnel_only`], [`mangle`] | the filter of an encrypted network, which is independent of the rules above |
//! | [`sources`] | the source check of VXLAN, which is also independent |
//! | [`direct`] | the table of `StrictDirectRouting` |
//! | [`unpublished`] | the table of `PublishedPortsOnly` |
//! | [`unused`] | the table that drops the packets for unused addresses |
//!
//! N is the overlay network, S this host's subnet, D the overlay's device:
//!
//! | table, chain | first set (default) | second set, if the host has networks of its own inside N |
//! |---|---|---|
//! | nat POSTROUTING | `-s N -d N -j RETURN` | `-d S ! -o D -j RETURN` |
//! | | `-s N ! -d 224.0.0.0/4 -j MASQUERADE` | `-s S -d N -o D -j RETURN` |
//! | | `! -s N -d S -j RETURN` | `-s S ! -d 224.0.0.0/4 -j MASQUERADE` |
//! | | `-d N -o D -m mark --mark 0x4000/0x4000 -j RETURN` | the same |
//! | | `! -s N -d N -j MASQUERADE` | `! -s S -d N -o D -j MASQUERADE` |
//! | filter FORWARD | `-s N -j ACCEPT` | `-s S ! -i D -j ACCEPT` |
//! | | `-d N -j ACCEPT` | `-d S ! -o D -j ACCEPT` |
//! | | | `-s N -i D -j ACCEPT` |
//! | | | `-d N -o D -j ACCEPT` |
//! | filter DOCKER-USER, raw PREROUTING | `-s N -d S -i D -j ACCEPT` | the same |
//! | | `-s S -d S -i B -j ACCEPT` for each bridge B, if S is [divided](overlay_api::runtimes::slices) | the same |
//! | filter INPUT, with `-dns` | `-d <first address of S> -p udp --dport 53 -j ACCEPT`, and for TCP | the same |
//!
//! If peers in the same LAN are routed directly, the `-d S -i D` rule exists for the uplink too. Without any
//! tunnel, D is the uplink, which also carries the LAN's packets. The second set then has no `-i D` and
//! `-o D` rules, and containers' packets leave with this host's address.
//!
//! The first set's rules in POSTROUTING and FORWARD are flannel v0.10's, and are appended as flannel does,
//! with three exceptions. In FORWARD they go before a rule that ends the chain for every packet, such as the
//! REJECT of `CentOS`. In DOCKER-USER they also go before a rule that ends it for the overlay's packets, such
//! as those of `ufw-docker`. In POSTROUTING they go before a container runtime's rules that masquerade S. A
//! rule that replaces one of ours takes its position.
//!
//! By default, a copy with `-p udp` and `--random-fully` precedes each MASQUERADE rule. All rules in
//! POSTROUTING then carry a comment that names N. flanneld ignores such rules, so it cannot move a RETURN
//! behind the MASQUERADE rule that it must precede.
//!
//! The rule with the mark exempts packets that kube-proxy has marked, so that kube-proxy masquerades them
//! itself and clears the mark. Otherwise the tunnel's outer packet would inherit the mark, and would be
//! masqueraded too. Newer flannel releases return for every marked packet, but do so in their own chain.
//!
//! The second set has no counterpart in flannel. Its rules carry a comment that names N, to distinguish them
//! from similar rules of other programs. The host's previous subnet gets the same rules as S while containers
//! still use it. This set treats a LAN that has addresses in N like any other LAN:
//!
//! | packets | FORWARD | source |
//! |---|---|---|
//! | between containers, here or of different hosts | accepted | unchanged |
//! | from containers here to the LAN, or elsewhere | accepted | this host's address, because there is no return route to S |
//! | from the LAN, or elsewhere, to containers here | accepted | unchanged |
//! | from the LAN, or elsewhere, through this host to other hosts' containers | accepted | D's address, as flannel does for sources outside N |
//! | from the LAN to the LAN, or elsewhere | left to others' rules | unchanged, unless other rules change it |
//!
//! The rule in DOCKER-USER and raw PREROUTING is needed from dockerd 28 on, which drops packets that do not
//! arrive through its own bridge. It drops them in its chain `DOCKER`, which precedes our rules in FORWARD,
//! and for each container in raw PREROUTING.
//!
//! Departures from flannel v0.10: overlayd removes the `-d S` rule of an earlier subnet, the rules of an
//! earlier network, and the masquerade rules once `-ip-masq` is off. It also restores the order of its rules.

use overlay_api::host_networks::is_overlay_device;
use overlay_api::runtimes::slices;
use overlay_api::wire::dns;
use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{DeviceName, Subnet, Vni};

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod basis_tests;
pub(super) mod direct;
pub(crate) mod docker_table;
pub(super) mod iptables;
pub(super) mod mangle;
pub(crate) mod nftables;
mod rule;
pub(super) mod scope;
pub(crate) mod services;
pub(crate) mod sources;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests;
pub(crate) mod tunnel_only;
pub(super) mod unmasqueraded;
pub(crate) mod unpublished;
pub(crate) mod unused;

use self::iptables::{ChainRules, Position, RuleListing, Stale};
use self::rule::Rule;
use self::scope::{RuleScope, is_ingress_rule, owner_comment};

/// The inputs that determine the forwarding and masquerading rules of one network and address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each bool enables an independent group of rules")]
pub(crate) struct FirewallConfig {
    pub network: Subnet,
    pub subnet: Subnet,
    /// Distinguishes the rules of different networks on this host.
    pub vni: Vni,
    /// The device that the overlay's packets come from and go to.
    pub device: DeviceName,
    /// The interface on which packets of directly routed peers arrive.
    pub uplink: Option<DeviceName>,
    /// Which of the two rule sets to install.
    pub scope: RuleScope,
    pub ip_masq: bool,
    /// Whether masquerading chooses UDP's source ports at random. Otherwise two containers that use the same
    /// port at the same moment can get the same translation, and the kernel drops one of their packets.
    ///
    /// TCP repeats such a packet, and keeps its ports. A connection can then get the same translation again
    /// after the kernel has flushed it, as it does when the uplink restarts.
    pub random_ports: bool,
    /// Whether to accept the overlay's traffic in FORWARD.
    pub forward: bool,
    /// Whether to also accept the overlay's traffic in the chains where dockerd would drop it.
    pub docker: bool,
    /// Whether to accept DNS queries for [`crate::dns`], which checks its clients itself.
    pub dns: bool,
    /// Whether several bridges share the subnet. dockerd would isolate them from each other.
    pub is_divided: bool,
}

impl FirewallConfig {
    /// Returns the devices on which the overlay's packets arrive.
    fn ingress_devices(&self) -> impl Iterator<Item = DeviceName> {
        std::iter::once(self.device).chain(self.uplink)
    }

    /// The bridges that share the subnet.
    fn bridges(&self) -> &'static [&'static str] {
        if self.is_divided { &slices::BRIDGES } else { &[] }
    }

    /// Returns rules that accept packets between the bridges that share the subnet. If the packet `is_routed`
    /// already, so that its output interface is known, traffic within a bridge is left to dockerd (`--icc`).
    fn bridge_rules(&self, is_routed: bool) -> Vec<Rule> {
        let Self { network, subnet, .. } = *self;
        let rule = |bridge: &&str| {
            let rule =
                Rule::new().source(subnet).destination(subnet).input(bridge).comment(owner_comment(network));
            if is_routed { rule.not_output(bridge).accept() } else { rule.accept() }
        };
        self.bridges().iter().map(rule).collect()
    }

    /// Returns rules that accept packets from the overlay to our subnet, if they arrive on one of
    /// [`Self::ingress_devices`].
    fn ingress_rules(&self) -> Vec<Rule> {
        let Self { network, subnet, .. } = *self;
        let rule = |device: DeviceName| {
            let rule = Rule::new().source(network).destination(subnet).input(device.as_str()).accept();
            // Tag the rule with our comment unless the device is ours, because another program may have the
            // same rule.
            if is_overlay_device(device.as_str()) { rule } else { rule.comment(owner_comment(network)) }
        };
        self.ingress_devices().map(rule).collect()
    }

    fn dns_rules(&self) -> Vec<Rule> {
        let address = Subnet::host(dns::server_address(self.subnet));
        let rule = |protocol| Rule::new().destination(address).port(protocol, dns::PORT).accept();
        [Protocol::Udp, Protocol::Tcp]
            .map(|protocol| rule(protocol).comment(owner_comment(self.network)))
            .into()
    }
}

/// Whether dockerd's rules drop packets that arrive on devices other than its bridges.
pub(crate) fn dockerd_drops(filter: &RuleListing<'_>) -> bool {
    filter.has("DOCKER-USER") && filter.rules("DOCKER").iter().any(|rule| rule.ends_with("-j DROP"))
}

/// Returns the chains, each with our rules for it. `previous` is an earlier network whose rules are to be
/// removed. `filter` is the current content of the table `filter`.
pub(crate) fn chains(
    wanted: &FirewallConfig,
    previous: Option<Subnet>,
    filter: &RuleListing<'_>,
) -> Vec<ChainRules> {
    let FirewallConfig { network, subnet, .. } = *wanted;
    let networks: Vec<Subnet> = std::iter::once(network).chain(previous.filter(|p| *p != network)).collect();
    let chain = |table, chain, position, rules: Option<Vec<Rule>>| ChainRules {
        table,
        chain,
        rules: rules.iter().flatten().map(Rule::for_iptables).collect(),
        position,
        stale: Stale::ForwardingRules(networks.clone()),
    };
    let masquerade = wanted.ip_masq.then(|| wanted.commented_masquerade());
    let forward = wanted.forward.then(|| wanted.with_owner_comment(wanted.accept()));
    let mut chains = vec![
        chain("nat", "POSTROUTING", Position::BeforeMasquerade(subnet), masquerade),
        chain("filter", "FORWARD", Position::BeforeCatchAll, forward),
    ];
    let drops = dockerd_drops(filter);
    let ingress_chain = |table, name, position| {
        let mut rules = if drops { wanted.ingress_rules() } else { Vec::new() };
        // Every version of dockerd isolates its bridges from each other.
        rules.extend(wanted.bridge_rules(table == "filter"));
        let stale = Stale::IngressRules(networks.clone());
        ChainRules { stale, ..chain(table, name, position, wanted.docker.then_some(rules)) }
    };
    if filter.has("DOCKER-USER") {
        let devices = wanted.ingress_devices().map(|device| device.to_string()).collect();
        let position = Position::BeforeReturn { devices, from: network, to: subnet };
        chains.push(ingress_chain("filter", "DOCKER-USER", position));
    }
    if drops {
        chains.push(ingress_chain("raw", "PREROUTING", Position::BeforeDropsTo(subnet)));
    }
    let is_ours = |rule: &&str| networks.iter().any(|network| is_ingress_rule(*network, rule));
    if wanted.dns || filter.rules("INPUT").iter().any(is_ours) {
        let input =
            chain("filter", "INPUT", Position::BeforeCatchAll, wanted.dns.then(|| wanted.dns_rules()));
        chains.push(ChainRules { stale: Stale::IngressRules(networks.clone()), ..input });
    }
    chains
}
