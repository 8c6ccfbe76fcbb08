//! Keeps the host working while overlayd waits for the store's first answer.
//!
//! overlayd then starts from its [snapshot](crate::leases::snapshot). When the store answers, it repeats the
//! start-up with the current config and all checks against clones. Like any restart, that leaves the routes
//! in place.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use overlay_api::config::Config;
use overlay_api::wire::saved_subnet::SavedSubnet;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::watch::HostWatch;
use crate::host::{cni, saved_subnet};
use crate::leases::load_snapshot;
use crate::leases::source::{self, Connected, SourceError};
use crate::netfilter::after_reboot;

/// The store's head start. Docker keeps the subnet and the MTU with which it starts, so they should be
/// current.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the store after removing the overlay's routes to it. A connection attempt that began
/// with those routes has to time out first.
const STORE_TIMEOUT_WITHOUT_ROUTES: Duration = Duration::from_secs(15);

pub(super) type Connecting<'a> = BoxFuture<'a, Result<Connected, SourceError>>;

pub(super) struct StoreWait<'a> {
    pub(super) config: &'a Config,
    pub(super) netlink: &'a Netlink,
    pub(super) nftables: &'a Nftables,
    pub(super) endpoints: Vec<String>,
    /// The valid lease from before a reboot, unless this host has joined since.
    pub(super) saved: Option<&'a SavedSubnet>,
}

impl StoreWait<'_> {
    /// Returns the network in the store, or the saved one if the store is slow and the host can use its
    /// snapshot.
    pub(super) async fn first_network(
        &self,
        host_watch: &HostWatch,
        connecting: &mut Connecting<'_>,
    ) -> Result<Connected, SourceError> {
        if let Ok(connected) = timeout(STORE_TIMEOUT, &mut *connecting).await {
            return connected;
        }

        let has_subnet = match self.saved {
            Some(saved) => {
                saved_subnet::restore(self.config, saved, self.netlink, "the store does not answer").await
            }
            None => saved_subnet::has_joined(self.config),
        };
        cni::restore(self.config);

        let routes = host_watch.remove_routes_to_store(&self.endpoints).await;
        let wait = if routes.is_empty() { Duration::ZERO } else { STORE_TIMEOUT_WITHOUT_ROUTES };
        if let Ok(connected) = timeout(wait, &mut *connecting).await {
            return connected;
        }
        host_watch.restore_routes(routes).await;

        let endpoint = host_watch.endpoint();
        if has_subnet && let Some(saved) = self.saved_network(endpoint.public_ip) {
            return Ok(saved);
        }
        self.wait_without_tunnel(&endpoint.external.name, connecting).await
    }

    fn saved_network(&self, public_ip: IpAddr) -> Option<Connected> {
        let mut snapshot = load_snapshot(self.config)?;
        if SavedSubnet::parse(&snapshot.saved_subnet)?.public_ip != public_ip {
            return None;
        }

        // Without a reboot, the kernel still has all routes, and a restart of overlayd must not remove any.
        if !saved_subnet::has_joined(self.config) {
            snapshot.remove_expired(saved_subnet::now_s());
        }
        source::from_snapshot(snapshot, self.config)
    }

    pub(super) async fn wait_without_tunnel(
        &self,
        uplink: &str,
        connecting: &mut Connecting<'_>,
    ) -> Result<Connected, SourceError> {
        let mut tasks = JoinSet::new();
        if let Some(saved) = self.saved {
            after_reboot::maintain_rules(
                self.config,
                saved,
                Some(uplink),
                self.netlink,
                self.nftables,
                &mut tasks,
            )
            .await;
        }
        connecting.await
    }
}
