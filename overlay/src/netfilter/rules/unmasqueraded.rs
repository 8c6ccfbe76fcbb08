//! Adds the rules of `NonMasqueradeCIDRs` to the other rules. This module performs no I/O.
//!
//! Each destination gets a rule that returns before any masquerading. Its replies are then addressed to the
//! container itself, so they must also get past the `raw` rules with which dockerd 28 and later drop such
//! packets. Those rules also keep other machines from a port that is published only on 127.0.0.1, so a TCP
//! SYN stays subject to them. They precede conntrack, so in other protocols any packet may be a reply. A
//! later rule therefore drops the new flows of those protocols.
//!
//! The other hosts stay masqueraded. They would drop a container's address that arrives outside the tunnel.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_api::runtimes::slices::{DOCKER_BRIDGE, NAMED_BRIDGE};
use overlay_types::Subnet;

use super::iptables::ChainRules;
use super::rule::Rule;
use super::scope::{RuleScope, owner_comment};
use super::table::{Chain, Table};
use super::{FirewallConfig, docker_table};

/// The destinations that this host does not masquerade, in one address family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Unmasqueraded {
    destinations: Vec<Subnet>,
    /// The other hosts' addresses within those destinations.
    hosts: BTreeSet<IpAddr>,
}

impl Unmasqueraded {
    /// Selects those of the `configured` destinations that apply to these rules.
    pub(crate) fn new(
        wanted: &FirewallConfig,
        configured: &BTreeSet<Subnet>,
        hosts: impl Iterator<Item = IpAddr>,
    ) -> Self {
        let applies =
            |destination: &Subnet| wanted.ip_masq && destination.family() == wanted.network.family();
        let destinations: Vec<Subnet> = configured.iter().copied().filter(applies).collect();
        let is_listed = |host: &IpAddr| destinations.iter().any(|destination| destination.contains(*host));
        Self { hosts: hosts.filter(is_listed).collect(), destinations }
    }

    fn exceptions(&self, wanted: &FirewallConfig) -> impl Iterator<Item = Rule> {
        let sources = match wanted.scope {
            RuleScope::Network => vec![wanted.network],
            RuleScope::Subnet { former } => [wanted.subnet].into_iter().chain(former).collect(),
        };
        let random_ports = wanted.random_ports;
        sources.into_iter().flat_map(move |source| {
            let to = move |destination| Rule::new().source(source).destination(destination);
            let to_hosts = self.hosts.iter().flat_map(move |host| {
                let rule = to(Subnet::host(*host)).masquerade();
                if random_ports { rule.with_random_udp_ports() } else { vec![rule] }
            });
            to_hosts.chain(self.destinations.iter().map(move |destination| to(*destination).leave_chain()))
        })
    }

    /// Returns the conditions that match the destinations' possible replies, each with a description.
    fn replies(&self) -> impl Iterator<Item = (Rule, String)> {
        self.destinations.iter().flat_map(|source| {
            let from = Rule::new().source(*source);
            [
                (from.clone().tcp_after_syn(), format!("TCP replies from {source}")),
                (from.not_tcp(), format!("other protocols from {source}")),
            ]
        })
    }

    /// Returns the rules that drop what [`Self::replies`] has let pass although it is no reply, each with a
    /// description. The overlay's own packets must be accepted first, because a destination may contain it.
    fn new_flow_drops(&self, subnet: Subnet) -> Vec<(Rule, String)> {
        let mut drops = Vec::new();
        for source in &self.destinations {
            for bridge in [DOCKER_BRIDGE, NAMED_BRIDGE] {
                let into_bridge = Rule::new().source(*source).not_input(bridge).output(bridge);
                let rule = into_bridge.not_tcp().new_to(subnet).drop_uncounted();
                drops.push((rule, format!("new flows from {source} to {bridge}")));
            }
        }
        drops
    }

    pub(crate) fn add_to_iptables(&self, wanted: &FirewallConfig, chains: &mut [ChainRules]) {
        let render = |rule: Rule| rule.comment(owner_comment(wanted.network)).for_iptables();
        let accept = |(replies, _): (Rule, String)| replies.destination(wanted.subnet).accept();
        let has_raw_rules = wanted.docker && chains.iter().any(|chain| chain.table == "raw");
        for chain in chains {
            match chain.table {
                "nat" => drop(chain.rules.splice(..0, self.exceptions(wanted).map(render))),
                "filter" if has_raw_rules && chain.chain == "DOCKER-USER" => {
                    let drops = self.new_flow_drops(wanted.subnet);
                    chain.rules.extend(drops.into_iter().map(|(rule, _)| render(rule)));
                }
                "raw" if has_raw_rules => {
                    chain.rules.extend(self.replies().map(accept).map(render));
                }
                _ => {}
            }
        }
    }

    /// Adds the exceptions to [our own table](super::nftables::table).
    pub(crate) fn add_to_nftables(&self, wanted: &FirewallConfig, table: &mut Table) {
        for chain in table.chains.iter_mut().filter(|chain| chain.kind == "nat") {
            chain.rules.splice(..0, self.exceptions(wanted));
        }
    }

    /// Adds the replies to [the table that bypasses dockerd's](docker_table::table).
    pub(crate) fn add_to_docker_table(&self, wanted: &FirewallConfig, table: &mut Table) {
        for (name, _, rewrite) in docker_table::raw_chains(wanted.subnet) {
            let bypass = |(replies, text): (Rule, String)| replies.nft_only(rewrite.clone()).comment(text);
            for chain in table.chains.iter_mut().filter(|chain| chain.name == name) {
                chain.rules.extend(self.replies().map(bypass));
            }
        }

        if !self.destinations.is_empty() {
            let mut rules = Vec::new();
            for device in docker_table::devices(wanted) {
                let from_overlay = Rule::new().source(wanted.network).input(&device).accept();
                rules.push(from_overlay.comment(format!("the overlay's packets from {device}")));
            }
            let drops = self.new_flow_drops(wanted.subnet);
            rules.extend(drops.into_iter().map(|(rule, text)| rule.comment(text)));
            table.chains.push(Chain::filter("new-flows", "forward", -1, rules));
        }
    }
}
