//! Finds the replicas to which the proxy of `cli ingress` must lose its connections. This module performs no
//! I/O, and callers pass in the current time.
//!
//! The proxy's kernel would retransmit a request to a dead host for 15 minutes. Caddy has no timeout that
//! spares slow replicas, and a sysctl would also apply to visitors. The decision does not need the store,
//! which may have failed with the same host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::domains::PROXY;
use overlay_types::Subnet;
use tokio::time::Instant;

use super::balancer::Plan;
use crate::catalog::table::{Liveness, Table};

/// How long a host must stay unresponsive. Caddy's `try_duration` is longer, so that it can then repeat a
/// request with another replica.
const TIMEOUT: Duration = Duration::from_secs(8);

/// The time at which the replicas of each unresponsive host count as lost.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<Subnet, Instant>);

impl Outages {
    /// Adds this host's proxy to a plan that was computed from `table`, and that has the departed replicas.
    pub(super) fn add_to(&mut self, plan: &mut Plan, table: &Table, now: Instant) {
        let earlier = std::mem::take(&mut self.0);
        let proxies = table.replicas(PROXY).filter(|proxy| proxy.is_local);
        plan.proxy.addresses = proxies.flat_map(|proxy| proxy.container.addresses()).collect();
        if plan.proxy.addresses.is_empty() {
            return;
        }

        let mut lost: BTreeSet<IpAddr> =
            plan.services.values().flat_map(|service| &service.gone).copied().collect();
        let mut present = BTreeSet::new();
        for replica in plan.services.keys().flat_map(|name| table.replicas(name)) {
            if !replica.is_local && table.is_answering(replica.host) == Some(false) {
                self.0.insert(replica.host, earlier.get(&replica.host).copied().unwrap_or(now + TIMEOUT));
            }

            if self.0.get(&replica.host).is_some_and(|deadline| *deadline <= now) {
                lost.extend(replica.container.addresses());
            } else if replica.liveness != Liveness::Gone {
                present.extend(replica.container.addresses());
            }
        }

        // A replica of another service may have the address of a departed one.
        plan.proxy.lost = &lost - &present;
    }

    /// Returns the next time after `now` at which the plan changes by itself.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        self.0.values().copied().filter(|deadline| *deadline > now).min()
    }
}
