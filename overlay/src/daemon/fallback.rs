//! The fallback server (`-dns-only`), which runs while the daemon is stopped. It does not use the store.
//!
//! Containers have no other name server, even for external names. The server also updates the discovery API,
//! the load balancer and the isolation rules, which would otherwise apply to whichever container reuses an
//! address.

use std::future::pending;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::wire::lease::Lease;
use overlay_types::Family;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::local::LocalServices;
use super::{DaemonError, ShutdownSignals};
use crate::catalog::Catalog;
use crate::dns::Role;
use crate::host::claim::is_claimed;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::saved_config::read_config;
use crate::host::system::file;
use crate::isolation::Isolation;
use crate::leases::load_snapshot;
use crate::services::{Services, balancer};

/// How often to check whether a daemon has started.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the fallback server until SIGTERM or SIGINT. Returns immediately without `-dns`.
///
/// # Errors
/// Fails if the signals cannot be caught.
pub fn run_fallback_dns(config: &Config) -> LocalBoxFuture<'_, Result<(), DaemonError>> {
    Box::pin(async move {
        let mut stop = ShutdownSignals::new().map_err(DaemonError::Signal)?;
        let local = LocalServices::start(config, Role::Fallback, Vec::new());
        let Some(catalog) = &local.catalog else { return Ok(()) };
        let rules = async {
            maintain_rules_until_daemon_starts(config, catalog, &local.kernel).await;
            local.kernel.nftables.release_socket();
            pending::<()>().await;
        };
        tokio::select! {
            _ = stop.wait() => {}
            () = rules => {}
        }
        local.stop(async {}).await;
        Ok(())
    })
}

/// Maintains the load balancer and network isolation. The daemon's unit stops this process first, but an
/// operator may also start the daemon by hand. The two must then not overwrite each other's rules, so this
/// process then gives up its tables.
async fn maintain_rules_until_daemon_starts(config: &Config, catalog: &Catalog, kernel: &balancer::Kernel) {
    let Some(network) = read_config(&config.persistent_file("config.json")) else { return };
    let vni = network.backend.vni();

    if is_claimed(vni) {
        return;
    }

    // Isolation comes first, because without a handover its tables have no owner, and a flush removes them.
    let mut tasks = JoinSet::new();
    start_isolation(config, &kernel.nftables, catalog, &network, &mut tasks).await;

    // During a restart of the daemon, this process ends before it has rewritten the load balancer.
    sleep(POLL_INTERVAL).await;

    // The rules in dockerd's chains do not depend on the replicas.
    let settings = balancer::Settings { docker_rules: false, ..config.into() };
    // A flush may have removed the load balancer. A host that is leaving its cluster has no snapshot either.
    let needs_balancer = balancer::exists(&kernel.nftables, vni) || load_snapshot(config).is_some();
    let _services = if needs_balancer && !is_claimed(vni) {
        Some(Services::start(settings, Some(catalog), Some(network), kernel.clone(), &mut tasks))
    } else {
        None
    };

    while !is_claimed(vni) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts network isolation, unless there is no snapshot because the host is leaving its cluster.
async fn start_isolation(
    config: &Config,
    nftables: &Nftables,
    catalog: &Catalog,
    network: &NetworkConfig,
    tasks: &mut JoinSet<()>,
) {
    let Some(snapshot) = load_snapshot(config) else { return nftables.release_socket() };

    let isolation = Isolation::start(config, nftables, Some(catalog), None, tasks);

    let leases: Vec<Lease> =
        snapshot.peers().flat_map(|lease| [lease.ipv6_lease(), Some(lease)]).flatten().collect();
    for family in Family::ALL {
        let peers = leases.iter().filter(|lease| lease.subnet.family() == family && lease.value.is_valid());
        isolation.set_hosts(family, peers.map(|lease| lease.value.public_ip).collect()).await;
    }
    isolation.configure(network, &file::read(&config.subnet_file, false).unwrap_or_default()).await;
}
