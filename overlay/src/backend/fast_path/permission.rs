//! Decides which traffic may use the eBPF fast path, from the host's firewall rules. This module performs no
//! I/O.

use std::collections::BTreeMap;

use super::firewall::Traffic;

/// The reason for keeping traffic on the slow path until the rules have been read again.
pub(super) const RULES_ARE_CHANGING: &str = "the firewall rules are changing";

/// What is known about the host's rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Permission {
    /// The rule that needs every packet, by kind of traffic. It is `None` until the rules have been read.
    pub(super) unsafe_rules: Option<BTreeMap<Traffic, String>>,
    /// A table of `iptables-legacy`, whose rules are unknown.
    pub(super) legacy_table: Option<String>,
    /// Whether conntrack counts the packets of each connection.
    pub(super) has_accounting: bool,
}

impl Permission {
    /// Returns why the firewall keeps this kind of traffic on the slow path.
    pub(super) fn obstacle(&self, traffic: Traffic) -> Option<&str> {
        if self.has_accounting {
            return Some("conntrack counts packets: see `sysctl net.netfilter.nf_conntrack_acct`");
        }
        let Some(rules) = &self.unsafe_rules else { return Some(RULES_ARE_CHANGING) };
        rules.get(&traffic).or(self.legacy_table.as_ref()).map(String::as_str)
    }
}
