//! Finds the replicas that have stopped or have left the overlay, so that their connections can be reset.
//! This module performs no I/O.
//!
//! A missing record proves nothing: it may have expired, or the store may have been restored. A replica has
//! departed only if this process has seen it leave a list that was complete before and after, or if a newer
//! record contradicts its address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::{Runtime, Text};
use overlay_types::Subnet;

use super::balancer::Plan;
use crate::catalog::table::Table;

#[derive(Debug, Default)]
pub(super) struct Departures {
    services: BTreeMap<String, History>,
    reloads: u64,
}

#[derive(Debug, Default)]
struct History {
    /// The addresses that were last seen in a complete list, each with its host and runtime.
    listed: BTreeMap<IpAddr, (Subnet, Runtime)>,
    /// The addresses of all replicas that have not departed, each with its host and its container's ID.
    owners: BTreeMap<IpAddr, (Subnet, Text)>,
    departed: BTreeSet<IpAddr>,
}

impl Departures {
    /// Adds the departed replicas to a plan that was computed from `table`.
    pub(super) fn add_to(&mut self, plan: &mut Plan, table: &Table) {
        if self.reloads != table.reloads() {
            self.reloads = table.reloads();
            self.services.clear();
        }
        self.services.retain(|name, _| plan.services.contains_key(name));

        for (name, service) in &mut plan.services {
            let history = self.services.entry(name.clone()).or_default();
            history.update(name, table);
            service.gone.extend(&history.departed);
        }
    }
}

impl History {
    fn update(&mut self, name: &str, table: &Table) {
        for (address, (host, runtime)) in std::mem::take(&mut self.listed) {
            if table.lists_all_of(host, runtime) {
                self.departed.insert(address);
            }
        }

        let mut absent = std::mem::take(&mut self.owners);
        for replica in table.replicas(name) {
            let runtime = replica.container.runtime;
            for address in replica.container.addresses() {
                absent.remove(&address);
                self.owners.insert(address, (replica.host, replica.container.id.clone()));
                self.departed.remove(&address);
                if table.lists_all_of(replica.host, runtime) {
                    self.listed.insert(address, (replica.host, runtime));
                }
            }
        }

        // After a power cut, a host's containers can come back with each other's addresses.
        for (address, (host, id)) in absent {
            let mut claims = table.claims_of(host).filter(|claim| !table.is_stale(claim));
            if claims
                .any(|claim| claim.address == address || claim.key.rsplit('/').next() == Some(id.as_str()))
            {
                self.departed.insert(address);
            }
            if !self.departed.contains(&address) {
                self.owners.insert(address, (host, id));
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_api::containers::List;
    use overlay_api::dns::records::{self, Records};
    use overlay_api::wire::lease::LeaseName;
    use overlay_types::Vni;
    use serde_json::{Value, json};

    use super::*;
    use crate::services::balancer::{Proxy, Service};

    fn published(list: Value) -> Records {
        let list: Option<List> = serde_json::from_value(list).unwrap();
        records::for_host(&LeaseName::parse("10.1.2.0-24").unwrap(), "web2", list.as_ref())
    }

    #[test]
    fn replica_departs_if_its_host_returns_with_other_addresses() {
        let running = |service: &str, address: &str| {
            published(json!({"answered": ["docker"], "containers": [{
                "id": service, "runtime": "docker",
                "compose": {"project": "shop", "service": service, "replica": 1},
                "networks": [{"name": "weft", "addresses": [address]}],
            }]}))
        };

        for (service, address, expected) in
            [("db", "10.1.2.2", 0), ("db", "10.1.2.3", 1), ("web", "10.1.2.2", 1), ("web", "10.1.2.3", 0)]
        {
            let mut table = Table::default();
            table.set_peers(["10.1.2.0/24".parse().unwrap()].into());

            let mut history = History::default();
            for later in [running("db", "10.1.2.2"), Records::new(), running(service, address)] {
                table.apply_all(records::changes(table.records(), &later));
                history.update("db.shop", &table);
            }
            assert_eq!(history.departed.len(), expected, "{service} at {address}");
        }
    }

    #[test]
    fn replica_departs_only_from_a_complete_list_that_was_not_reloaded() {
        let running = published(json!({"answered": ["docker"], "containers": [{
            "id": "web", "runtime": "docker", "compose": {"project": "shop", "service": "web", "replica": 1},
            "networks": [{"name": "weft", "addresses": ["10.1.2.2"]}],
        }]}));
        let stopped = published(json!({"answered": ["docker"], "containers": []}));

        for (later, is_reload, expected) in [
            (&stopped, false, 1),
            (&stopped, true, 0),
            (&running, false, 0),
            (&Records::new(), false, 0),
            (&published(Value::Null), false, 0),
            (&published(json!({"containers": []})), false, 0),
            (&published(json!({"answered": ["docker"], "left_out": 1, "containers": []})), false, 0),
        ] {
            let mut departures = Departures::default();
            let mut count_gone = |table: &Table| {
                let services = [("web.shop".to_owned(), Service::default())].into();
                let mut plan =
                    Plan { vni: Vni::DEFAULT, ranges: Vec::new(), services, proxy: Proxy::default() };
                departures.add_to(&mut plan, table);
                plan.services["web.shop"].gone.len()
            };

            let mut table = Table::default();
            table.set_peers(["10.1.2.0/24".parse().unwrap()].into());
            table.set_records(&running);
            assert_eq!(count_gone(&table), 0);

            if is_reload {
                table.set_records(later);
            } else {
                table.apply_all(records::changes(&running, later));
            }
            assert_eq!(count_gone(&table), expected, "{later:?}");

            table.apply_all(records::changes(later, &running));
            assert_eq!(count_gone(&table), 0, "the address belongs to a replica again");
        }
    }
}
