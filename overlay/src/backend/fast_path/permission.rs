//! Decides which traffic may use the eBPF fast path, from the operator's settings and the host's firewall
//! rules. This module performs no I/O.

use std::collections::BTreeMap;

use overlay_bpf::fast_path::Protocols;

use super::firewall::{Policy, Traffic};

/// The reason for keeping traffic on the slow path until the rules have been read again.
pub(super) const RULES_ARE_CHANGING: &str = "the firewall rules are changing";

/// The policy for external traffic, and what is known about the host's rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Permission {
    pub(super) external: Policy,
    /// The rule that needs every packet, by kind of traffic. It is `None` until the rules have been read.
    pub(super) unsafe_rules: Option<BTreeMap<Traffic, String>>,
    /// A table of `iptables-legacy`, whose rules are unknown.
    pub(super) legacy_table: Option<String>,
}

impl Permission {
    pub(super) fn new(external: Policy) -> Self {
        Self { external, unsafe_rules: None, legacy_table: None }
    }

    fn policy(&self, traffic: Traffic) -> Policy {
        if traffic == Traffic::External { self.external } else { Policy::WhenSafe }
    }

    /// Returns the kinds of traffic that depend on the firewall rules.
    pub(super) fn analysed_traffic(&self) -> Vec<Traffic> {
        let all = [Traffic::Tcp, Traffic::Udp, Traffic::External, Traffic::Tunnel];
        all.into_iter().filter(|traffic| self.policy(*traffic) == Policy::WhenSafe).collect()
    }

    /// Returns why the firewall keeps this kind of traffic on the slow path.
    pub(super) fn obstacle(&self, traffic: Traffic) -> Option<&str> {
        if self.policy(traffic) != Policy::WhenSafe {
            return None;
        }

        let Some(rules) = &self.unsafe_rules else { return Some(RULES_ARE_CHANGING) };
        rules.get(&traffic).or(self.legacy_table.as_ref()).map(String::as_str)
    }

    /// Returns the protocols whose external flows may use the fast path, or the reason why none may.
    pub(super) fn external_flows(&self, are_rules_current: bool) -> Result<Protocols, &str> {
        match self.external {
            Policy::Always => return Ok(Protocols::ALL),
            Policy::Never => {
                return Err("Backend.ExternalFastPath or -datapath-fast-path-external is false");
            }
            Policy::WhenSafe => {}
        }

        if let Some(reason) = self.obstacle(Traffic::External) {
            return Err(reason);
        }
        if !are_rules_current {
            return Err(RULES_ARE_CHANGING);
        }
        Ok(Protocols::TCP)
    }
}
