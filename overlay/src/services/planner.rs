//! Computes the load balancer's [`Plan`] from the catalog, whenever the table changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use overlay_api::config::network::NetworkConfig;
use overlay_api::services::hosts::Host;
use overlay_api::services::pool::families;
use overlay_api::services::ports::{self, PortMapping};
use overlay_types::Subnet;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::balancer::{Plan, Proxy, PublishedPort, Range, Service};
use super::departures::Departures;
use super::outages::Outages;
use crate::catalog::table::{Backends, Origin, Table};
use crate::catalog::{LivenessChecks, Scope};

/// How long the first plan waits for the store and for the liveness checks. The kernel still has the previous
/// process's plan, which may be newer than the saved records.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// After each plan, the task rests this many times as long as the plan took, which bounds its CPU time.
const REST_FACTOR: u32 = 10;
const MIN_REST: Duration = Duration::from_millis(10);
const MAX_REST: Duration = Duration::from_millis(250);

pub(super) async fn run(
    mut table: watch::Receiver<Table>,
    checks: LivenessChecks,
    mut network: watch::Receiver<Option<NetworkConfig>>,
    plans: watch::Sender<Option<Plan>>,
) {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let mut checked = Arc::default();
    let mut departures = Departures::default();
    let mut outages = Outages::default();
    loop {
        let started = Instant::now();
        let registry = Arc::clone(table.borrow_and_update().registry());
        if !Arc::ptr_eq(&registry, &checked) {
            checks.set(Scope::Services(registry.assigned().map(|(name, _)| name.clone()).collect()));
            checked = registry;
        }
        let may_wait = started < deadline && plans.borrow().is_none();
        if let Some(network) = &*network.borrow_and_update() {
            let table = table.borrow();
            if is_known(&table) && (!may_wait || is_settled(&table)) {
                let mut plan = plan(&table, network);
                departures.add_to(&mut plan, &table);
                outages.add_to(&mut plan, &table, started);
                if plans.borrow().as_ref() != Some(&plan) {
                    plans.send_replace(Some(plan));
                }
            }
        }
        sleep((started.elapsed() * REST_FACTOR).clamp(MIN_REST, MAX_REST)).await;
        tokio::select! {
            Ok(()) = table.changed() => {}
            Ok(()) = network.changed() => {}
            () = sleep_until(deadline), if may_wait => {}
            Some(()) = OptionFuture::from(outages.next_deadline(started).map(sleep_until)) => {}
            else => return,
        }
    }
}

/// Removes the load balancer that an earlier run with DNS may have left. Its replicas would become stale.
pub(super) async fn run_without_dns(
    mut network: watch::Receiver<Option<NetworkConfig>>,
    plans: watch::Sender<Option<Plan>>,
) {
    while network.changed().await.is_ok() {
        plans.send_replace(
            network.borrow_and_update().as_ref().map(|network| plan(&Table::default(), network)),
        );
    }
}

/// Returns whether the table has the services and their replicas, from the store or from files.
fn is_known(table: &Table) -> bool {
    let has_records = match table.origin() {
        Origin::Store => true,
        Origin::EarlierProcess => table.is_complete(),
        Origin::EarlierBoot => table.registry().version() > 0,
    };
    has_records && table.knows_local_containers() && !table.own_subnets().is_empty()
}

/// Returns whether there is no reason to delay the first plan.
fn is_settled(table: &Table) -> bool {
    let mut replicas = table.registry().assigned().flat_map(|(name, _)| table.replicas(name.as_str()));
    match table.origin() {
        Origin::Store => replicas.all(|replica| replica.is_checked),
        Origin::EarlierProcess => false,
        Origin::EarlierBoot => true,
    }
}

/// Returns the plan for this host. It omits the addresses and ports that would capture other traffic, which
/// `cli health` reports.
pub(super) fn plan(table: &Table, network: &NetworkConfig) -> Plan {
    let ranges = ranges(table, network);
    let reserved = ports::reserved(network);
    let is_free = |mapping: &&PortMapping| reserved.iter().all(|(port, _)| *port != mapping.host);
    let mut services = BTreeMap::new();
    for (name, record) in table.registry().assigned() {
        let Backends { replicas, draining, failing, replaced } = table.backends(name.as_str());
        let addresses =
            record.addresses.iter().filter(|ip| ranges.iter().any(|range| range.services.contains(**ip)));
        let published = record.published.iter().filter(is_free).map(|port| PublishedPort {
            protocol: port.host.protocol,
            host_port: port.host.number,
            target_port: port.target,
            bound_to: port.bound_to,
        });
        let service = Service {
            addresses: addresses.copied().collect(),
            replicas,
            draining,
            failing,
            gone: replaced,
            is_single: record.single.is_some(),
            published: published.collect(),
        };
        if !service.addresses.is_empty() {
            services.insert(name.to_string(), service);
        }
    }
    Plan { vni: network.backend.vni(), ranges, services, proxy: Proxy::default() }
}

/// Returns the host-sized subnets that contain service addresses, unless this host reaches something else
/// there.
fn ranges(table: &Table, config: &NetworkConfig) -> Vec<Range> {
    let this_host = table.own_subnets().first().and_then(|own| table.hosts().get(own));
    let is_free = |subnet: &Subnet| {
        let leased = table.peers().iter().chain(table.own_subnets()).copied();
        !leased.chain(this_host.into_iter().flat_map(Host::networks)).any(|network| network.overlaps(*subnet))
    };
    let mut ranges = Vec::new();
    for (network, leasable) in families(config) {
        let Some(&own) = table.own_subnets().iter().find(|own| network.contains_subnet(**own)) else {
            continue;
        };
        let addresses = table.registry().services.values().flat_map(|service| &service.addresses);
        let subnets: BTreeSet<Subnet> = addresses
            .filter(|address| network.contains(**address))
            .filter_map(|address| Subnet::containing(*address, leasable.len))
            .collect();
        ranges.extend(subnets.into_iter().filter(is_free).map(|services| Range { services, network, own }));
    }
    ranges
}
