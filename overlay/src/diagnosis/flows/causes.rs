//! Turns a connection's symptom into its outcome. It names a cause only if this host has evidence for it.
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::wire::mesh::flows::Outcome;
use overlay_api::wire::mesh::reach::{Decision, Flow, Protocol, Reply, accepts};
use overlay_types::Subnet;

use super::recorder::{Symptom, has_any};
use crate::host::kernel::nftables::ISOLATION;
use crate::host::kernel::traced::RuleId;
use crate::netfilter::rules::unused;

/// The state of this host, shortly after the connections have failed.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// This host's subnets.
    pub own: Vec<Subnet>,
    /// The flows that network isolation has evaluated, in ascending order, and its reply.
    pub judged: (Vec<Flow>, Reply),
    /// The addresses for which nobody answers ARP or neighbour discovery.
    pub unresolved: BTreeSet<IpAddr>,
    /// The description of each rule that has dropped a packet.
    pub rules: BTreeMap<RuleId, String>,
}

impl Evidence {
    pub(super) fn explain(&self, flow: Flow, symptom: &Symptom) -> Outcome {
        let is_here = has_any(&self.own, &[flow.server]);
        let is_tcp = flow.port.protocol == Protocol::Tcp;
        let is_listening = self.is_listening(flow);

        match symptom {
            Symptom::Waiting => Outcome::Connecting,
            Symptom::Answered => Outcome::Connected,
            Symptom::NoReplica => Outcome::NoReplica,
            Symptom::Dropped(rule) => self.explain_drop(flow, rule),
            // The packet has passed this host's firewall, so the reset is the server's own.
            Symptom::Reset if is_here && is_listening != Some(true) => Outcome::NothingListens,
            Symptom::Reset => Outcome::Reset,
            Symptom::Silent if is_here && self.unresolved.contains(&flow.server) => Outcome::NoContainer,
            Symptom::Silent if is_tcp => Outcome::Unanswered,
            Symptom::Silent | Symptom::Vanished if is_listening == Some(false) => Outcome::NothingListens,
            Symptom::Silent => Outcome::Sent,
            Symptom::Vanished => Outcome::Failed,
        }
    }

    fn explain_drop(&self, flow: Flow, rule: &RuleId) -> Outcome {
        if rule.table.starts_with(unused::TABLE_PREFIX) {
            return Outcome::NoContainer;
        }

        // Isolation also drops spoofed packets, in other chains, and its rules may have changed since.
        let has_refused = |decision: &&Decision| {
            !decision.is_allowed
                && rule.table.starts_with(ISOLATION)
                && rule.chain.ends_with(&decision.side.to_string())
        };
        let decisions = self.position(flow).and_then(|index| self.judged.1.decisions.get(index));
        if let Some(Decision { side, by, .. }) = decisions.into_iter().flatten().find(has_refused) {
            return Outcome::Refused { side: *side, by: by.clone() };
        }

        let location = || format!("a rule in table {}, chain {}", rule.table, rule.chain);
        Outcome::Dropped { rule: self.rules.get(rule).cloned().unwrap_or_else(location) }
    }

    /// Returns whether the server has a socket for the flow, if this host can see its sockets.
    fn is_listening(&self, flow: Flow) -> Option<bool> {
        let listeners = self.judged.1.listeners.get(self.position(flow)?)?.as_ref()?;
        Some(accepts(listeners, flow.server))
    }

    fn position(&self, flow: Flow) -> Option<usize> {
        self.judged.0.binary_search(&flow).ok()
    }
}
