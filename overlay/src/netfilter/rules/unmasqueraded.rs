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
use super::rule::{Rule, add_rules};
use super::scope::{RuleScope, owner_comment};
use super::{FirewallConfig, docker_table};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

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

    /// Returns the rules that precede those for masquerading.
    pub(super) fn exceptions(&self, wanted: &FirewallConfig) -> impl Iterator<Item = Rule> {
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

    /// Returns the conditions that match the destinations' possible replies.
    pub(super) fn replies(&self) -> impl Iterator<Item = Rule> {
        let from = self.destinations.iter().map(|source| Rule::new().source(*source));
        from.flat_map(|from| [from.clone().tcp_after_syn(), from.not_tcp()])
    }

    /// Returns the rules that drop what [`Self::replies`] has let pass although it is no reply. The overlay's
    /// own packets must be accepted first, because a destination may contain it.
    fn new_flow_drops(&self, subnet: Subnet) -> Vec<Rule> {
        let mut drops = Vec::new();
        for source in &self.destinations {
            for bridge in [DOCKER_BRIDGE, NAMED_BRIDGE] {
                let into_bridge = Rule::new().source(*source).not_input(bridge).output(bridge);
                drops.push(into_bridge.not_tcp().new_to(subnet).drop_uncounted());
            }
        }
        drops
    }

    pub(crate) fn add_to_iptables(&self, wanted: &FirewallConfig, chains: &mut [ChainRules]) {
        let render = |rule: Rule| rule.comment(owner_comment(wanted.network)).for_iptables();
        let accept = |replies: Rule| replies.destination(wanted.subnet).accept();
        let has_raw_rules = wanted.docker && chains.iter().any(|chain| chain.table == "raw");
        for chain in chains {
            match chain.table {
                "nat" => drop(chain.rules.splice(..0, self.exceptions(wanted).map(render))),
                "filter" if has_raw_rules && chain.chain == "DOCKER-USER" => {
                    chain.rules.extend(self.new_flow_drops(wanted.subnet).into_iter().map(render));
                }
                "raw" if has_raw_rules => {
                    chain.rules.extend(self.replies().map(accept).map(render));
                }
                _ => {}
            }
        }
    }

    /// Adds the drops of new flows to [the table that bypasses dockerd's](docker_table::layout).
    pub(super) fn add_new_flow_drops(&self, wanted: &FirewallConfig, layout: &mut Layout) {
        if self.destinations.is_empty() {
            return;
        }
        let chain = layout.base_chain("new-flows", Hook::Forward, -1);
        add_rules(chain, docker_table::overlay_packets(wanted).map(Rule::accept));
        add_rules(chain, self.new_flow_drops(wanted.subnet));
    }
}
