//! Adds the rules of `NonMasqueradeCIDRs` to the other rules. This module performs no I/O.
//!
//! Each destination gets a rule that returns before any masquerading. Its replies are then addressed to the
//! container itself, so they must also get past the `raw` rules with which dockerd 28 and later drop such
//! packets. Those rules precede conntrack, and cannot tell a reply from a new connection.

use std::collections::BTreeSet;

use overlay_types::Subnet;

use super::iptables::ChainRules;
use super::rule::Rule;
use super::scope::{RuleScope, owner_comment};
use super::table::Table;
use super::{FirewallConfig, docker_table};

/// The destinations that this host does not masquerade, in one address family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Unmasqueraded(Vec<Subnet>);

impl Unmasqueraded {
    /// Selects those of the `configured` destinations that apply to these rules.
    pub(crate) fn new(wanted: &FirewallConfig, configured: &BTreeSet<Subnet>) -> Self {
        let applies =
            |destination: &Subnet| wanted.ip_masq && destination.family() == wanted.network.family();
        Self(configured.iter().copied().filter(applies).collect())
    }

    fn exceptions(&self, wanted: &FirewallConfig) -> impl Iterator<Item = Rule> {
        let sources = match wanted.scope {
            RuleScope::Network => vec![wanted.network],
            RuleScope::Subnet { former } => [wanted.subnet].into_iter().chain(former).collect(),
        };
        sources.into_iter().flat_map(|source| {
            self.0
                .iter()
                .map(move |destination| Rule::new().source(source).destination(*destination).leave_chain())
        })
    }

    pub(crate) fn add_to_iptables(&self, wanted: &FirewallConfig, chains: &mut [ChainRules]) {
        let render = |rule: Rule| rule.comment(owner_comment(wanted.network)).for_iptables();
        let replies_from = |source: &Subnet| Rule::new().source(*source).destination(wanted.subnet).accept();
        for chain in chains {
            match chain.table {
                "nat" => drop(chain.rules.splice(..0, self.exceptions(wanted).map(render))),
                "raw" if wanted.docker => chain.rules.extend(self.0.iter().map(replies_from).map(render)),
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
            let replies_from = |source: &Subnet| {
                Rule::new().source(*source).nft_only(rewrite.clone()).comment(format!("from {source}"))
            };
            for chain in table.chains.iter_mut().filter(|chain| chain.name == name) {
                chain.rules.extend(self.0.iter().map(replies_from));
            }
        }
    }
}
