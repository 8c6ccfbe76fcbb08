//! Detects local containers that have just taken over an address from another service behind a proxy. This module
//! performs no I/O.
//!
//! Docker reuses an address at once, while a proxy may still be retrying requests for its previous owner. Both
//! containers admit the proxy, so their labels alone would let the wrong application respond.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_api::containers::{Container, Health, List, Name};
use tokio::time::Instant;

/// How long a proxy may keep using an address after its container has gone. This covers the update of its routes
/// and three attempts of one second each. A longer time would overlap the next step of a rolling update.
pub(crate) const COOLDOWN_MS: u64 = 4000;
const COOLDOWN: Duration = Duration::from_millis(COOLDOWN_MS);

/// An address, and the service or container that has it.
type Assignment = (IpAddr, Option<Name>);

#[derive(Debug, Default)]
pub(super) struct ReusedAddresses {
    /// The addresses of the containers that the discovery API lists.
    current: BTreeSet<Assignment>,
    /// The assignments that have recently ended, each with the end of its cooldown.
    ended: BTreeMap<Assignment, Instant>,
}

fn assignments(container: &Container) -> impl Iterator<Item = Assignment> {
    let owner = container.service_name().or_else(|| container.own_name());
    container.addresses().map(move |address| (address, owner.clone()))
}

impl ReusedAddresses {
    /// Records the host's current list, and marks the labelled containers whose address is cooling down.
    pub(super) fn mark(&mut self, list: &mut List, now: Instant) {
        let current = list.with_listing().flat_map(assignments).collect();
        self.ended.extend(self.current.difference(&current).map(|it| (it.clone(), now + COOLDOWN)));
        self.current = current;
        let labelled_guests = list.guests().into_iter().filter(|(_, guest)| guest.allow.is_some());
        let owners: BTreeSet<_> = labelled_guests.map(|(owner, _)| owner.id.clone()).collect();
        for container in list.containers.iter_mut().filter(|it| it.allow.is_some() || owners.contains(&it.id))
        {
            if !assignments(container).any(|it| self.is_reused(&it)) {
                continue;
            }
            container.has_reused_address = true;
            // The container refuses the proxy for now, so the proxy must use its other replicas.
            if !container.listings.is_empty() && container.health.is_ready() {
                container.health = Health::Starting;
            }
            for listing in container.listings.iter_mut().filter(|it| it.health.is_ready()) {
                Arc::make_mut(listing).health = Health::Starting;
            }
        }
    }

    fn is_reused(&self, (address, owner): &Assignment) -> bool {
        let earlier = self.ended.range((*address, None)..).map(|(assignment, _)| assignment);
        earlier.take_while(|(other, _)| other == address).any(|(_, other)| other != owner)
    }

    /// Ends the cooldowns that are over, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let before = self.ended.len();
        self.ended.retain(|_, until| now < *until);
        self.ended.len() < before
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    /// Lists one container of `project`, always at the same address, and returns whether it is held back.
    fn is_held(addresses: &mut ReusedAddresses, project: &str, now: Instant) -> bool {
        let listing = json!({
            "id": project, "name": project, "health": "healthy", "prefixes": "traefik.", "labels": {}, "ports": [],
        });
        let container = json!({
            "id": project, "runtime": "docker", "allow": "@proxy", "listings": [listing],
            "compose": {"project": project, "service": "web"},
            "networks": [{"name": "weft", "addresses": ["10.1.1.2"]}],
        });
        let mut list =
            List { containers: vec![serde_json::from_value(container).unwrap()], ..List::default() };
        addresses.expire(now);
        addresses.mark(&mut list, now);
        let Container { has_reused_address, health, listings, .. } = &list.containers[0];
        assert_eq!([health.is_ready(), listings[0].health.is_ready()], [!has_reused_address; 2]);
        *has_reused_address
    }

    #[test]
    fn only_another_service_waits_for_the_cooldown_of_an_address() {
        let addresses = &mut ReusedAddresses::default();
        let start = Instant::now();
        assert!(!is_held(addresses, "blog", start));
        addresses.mark(&mut List::default(), start);
        assert!(!is_held(addresses, "blog", start));
        assert!(is_held(addresses, "wiki", start + COOLDOWN / 2));
        assert!(is_held(addresses, "wiki", start + COOLDOWN));
        assert!(!is_held(addresses, "wiki", start + COOLDOWN * 3 / 2));
    }
}
