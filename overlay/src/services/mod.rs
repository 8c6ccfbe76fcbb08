//! Stable service addresses: a virtual IP for each service, which every host balances over its replicas.
//! `docs/dev/services.md` explains the design, and [`overlay_api::services`] has the formats.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | `planner` | turns the catalog into the load balancer's plan | |
//! | `departures` | finds the replicas that have stopped | yes |
//! | `outages` | finds the replicas that the proxy of `cli ingress` has lost | yes |
//! | [`balancer`] | programs the kernel | |
//! | `registrar` | writes new addresses and active instances to the store | |
//! | `failover` | decides which instance of a single-instance service becomes active | yes |

pub(crate) mod balancer;
mod departures;
mod failover;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
mod outages;
mod planner;
mod registrar;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt as _;
use futures_util::future::select_all;
use overlay_api::config::network::NetworkConfig;
use overlay_api::services::hosts::{BalancerFacts, MAX_NETWORKS};
use overlay_types::{Family, Subnet};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) use self::registrar::Registrar;
use crate::catalog::Catalog;
use crate::catalog::table::{InstalledReplicas, Origin, Table};

/// A handle to the tasks that maintain this host's load balancer. They do not need the store.
pub(crate) struct Services {
    network: watch::Sender<Option<NetworkConfig>>,
}

impl Services {
    /// Starts the tasks. They use the `saved` network config until [`Self::configure`] is called.
    pub(crate) fn start(
        settings: balancer::Settings,
        catalog: Option<&Catalog>,
        saved: Option<NetworkConfig>,
        kernel: balancer::Kernel,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let (network, network_rx) = watch::channel(saved);
        let (plans, plans_rx) = watch::channel(None);
        tasks.spawn(match catalog {
            Some(catalog) => {
                planner::run(catalog.subscribe().1, catalog.liveness_checks(), network_rx, plans).boxed()
            }
            None => planner::run_without_dns(network_rx, plans).boxed(),
        });
        let receipts = watch::Sender::default();
        if let Some(catalog) = catalog {
            let (_, table) = catalog.subscribe();
            tasks.spawn(report_installed(receipts.subscribe(), table, catalog.installed_reporter()).boxed());
        }
        tasks.spawn(balancer::run_with_receipts(settings, plans_rx, receipts, kernel));
        Self { network }
    }

    pub(crate) fn configure(&self, network: &NetworkConfig) {
        self.network.send_replace(Some(network.clone()));
    }
}

/// Tells the DNS server which replicas the kernel has, so that it hands out no address before that address
/// works.
async fn report_installed(
    mut receipts: watch::Receiver<balancer::Receipts>,
    mut table: watch::Receiver<Table>,
    report: impl Fn(InstalledReplicas),
) {
    // The kernel may still have the previous process's rules, so queries do not wait while the store is
    // unreachable.
    let has_store = async { table.wait_for(|table| table.origin() == Origin::Store).await.is_ok() };
    tokio::select! {
        _ = has_store => {}
        _ = receipts.changed() => {}
    }
    loop {
        let installed = installed_replicas(&receipts.borrow_and_update());
        report(installed);
        if receipts.changed().await.is_err() {
            return;
        }
    }
}

fn installed_replicas(receipts: &balancer::Receipts) -> InstalledReplicas {
    let mut installed = BTreeMap::new();
    for (family, plan) in receipts {
        for service in plan.services.values() {
            let address = service.addresses.iter().find(|address| Family::of(**address) == *family);
            installed.extend(address.map(|address| (*address, service.replicas.clone())));
        }
    }
    installed
}

/// Adds the host's own networks to its published `facts`, and returns a task that keeps them up to date.
/// `networks` has one entry for each address family.
pub(crate) fn publish_networks(
    mut networks: Vec<watch::Receiver<BTreeSet<Subnet>>>,
    facts: watch::Sender<BalancerFacts>,
) -> impl Future<Output = ()> {
    facts.send_modify(|facts| facts.binds_ports = true);

    let publish = move |networks: &[watch::Receiver<BTreeSet<Subnet>>]| {
        let all = networks.iter().flat_map(|family| family.borrow().clone()).take(MAX_NETWORKS).collect();
        facts.send_modify(|facts| facts.networks = all);
    };
    publish(&networks);
    async move {
        while select_all(networks.iter_mut().map(|family| Box::pin(family.changed()))).await.0.is_ok() {
            publish(&networks);
        }
    }
}
