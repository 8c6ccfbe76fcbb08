//! The fallback server (`-dns-only`), which runs while the daemon is stopped. It does not use the store.
//!
//! Containers have no other name server, even for external names. The server also updates the discovery API and the
//! load balancer, which would otherwise send requests to whichever container reuses an address.

use std::future::pending;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use overlay_api::config::Config;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::local::LocalServices;
use super::{DaemonError, ShutdownSignals};
use crate::catalog::Catalog;
use crate::dns::Role;
use crate::host::claim::is_claimed;
use crate::host::saved_config::read_config;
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
        let balance = async {
            balance_until_daemon_starts(config, catalog).await;
            pending::<()>().await;
        };
        tokio::select! {
            _ = stop.wait() => {}
            () = balance => {}
        }
        local.stop().await;
        Ok(())
    })
}

/// Maintains the load balancer, if the daemon has left one. The daemon's unit stops this process first, but an
/// operator may also start the daemon by hand. The two must then not overwrite each other's rules.
async fn balance_until_daemon_starts(config: &Config, catalog: &Catalog) {
    let Some(network) = read_config(&config.persistent_file("config.json")) else { return };
    let vni = network.backend.vni();
    if !balancer::exists(vni) {
        return;
    }
    // The rules in dockerd's chains do not depend on the replicas.
    let settings = balancer::Settings { docker_rules: false, ..config.into() };
    let mut tasks = JoinSet::new();
    let _services = Services::start(settings, Some(catalog), Some(network), &mut tasks);
    while !is_claimed(vni) {
        sleep(POLL_INTERVAL).await;
    }
}
