//! Adds the rules of `NonMasqueradeCIDRs` to the other rules. This module performs no I/O.
//!
//! Each destination gets a rule that returns before any masquerading. Its replies are then addressed to the
//! container itself, so they must also get past the `raw` rules with which dockerd 28 and later drop such
//! packets. Those rules also keep other machines from a port that is published only on 127.0.0.1, so a TCP
//! SYN stays subject to them. They precede conntrack, so in other protocols any packet may be a reply.
//!
//! The other hosts stay masqueraded. They would drop a container's address that arrives outside the tunnel.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_types::Subnet;

use super::iptables::ChainRules;
use super::rule::Rule;
use super::scope::{RuleScope, owner_comment};
use super::table::Table;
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

    pub(crate) fn add_to_iptables(&self, wanted: &FirewallConfig, chains: &mut [ChainRules]) {
        let render = |rule: Rule| rule.comment(owner_comment(wanted.network)).for_iptables();
        let accept = |(replies, _): (Rule, String)| replies.destination(wanted.subnet).accept();
        for chain in chains {
            match chain.table {
                "nat" => drop(chain.rules.splice(..0, self.exceptions(wanted).map(render))),
                "raw" if wanted.docker => {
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
    }
}
