//! Finds the replicas that have stopped or have left the overlay, so that their connections can be reset. This module
//! performs no I/O.
//!
//! A missing record proves nothing: it may have expired, or the store may have been restored. A replica has departed only
//! if this process has seen it leave a list that was complete before and after.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::Runtime;
use overlay_types::Subnet;

use super::balancer::Plan;
use crate::dns::table::Table;

#[derive(Debug, Default)]
pub(super) struct Departures {
    services: BTreeMap<String, History>,
    reloads: u64,
}

#[derive(Debug, Default)]
struct History {
    /// The addresses that were last seen in a complete list, each with its host and runtime.
    listed: BTreeMap<IpAddr, (Subnet, Runtime)>,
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

        for replica in table.replicas(name) {
            let runtime = replica.container.runtime;
            for address in replica.container.addresses() {
                self.departed.remove(&address);
                if table.lists_all_of(replica.host, runtime) {
                    self.listed.insert(address, (replica.host, runtime));
                }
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
    use crate::services::balancer::Service;

    fn published(list: Value) -> Records {
        let list: Option<List> = serde_json::from_value(list).unwrap();
        records::for_host(&LeaseName::parse("10.1.2.0-24").unwrap(), "web2", list.as_ref())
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
                let mut plan = Plan { vni: Vni::DEFAULT, ranges: Vec::new(), services };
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
