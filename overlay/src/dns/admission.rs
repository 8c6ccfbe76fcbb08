//! Admission control for the DNS server.
//!
//! Clients in this host's overlay subnets are always served. [`LocalNetworks`] decides which other clients
//! are local and may send queries too. [`Quota`] limits the concurrent queries or connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use overlay_types::Subnet;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::host::kernel::netlink::Netlink;
use crate::host::system::mutex::lock;

/// The minimum time between two scans of the host's interfaces, however many unknown clients send queries.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// How long the result of a scan is valid.
const MAX_AGE: Duration = Duration::from_secs(60);

/// A cache of the host's own addresses and the networks of its container bridges. They are admitted because
/// dockerd's `--dns` applies to all Docker networks, including those outside the overlay.
#[derive(Debug, Default)]
pub(super) struct LocalNetworks {
    /// The start time of the last scan, and the networks that it found.
    cache: Mutex<Option<(Instant, Vec<Subnet>)>>,
    refresh_lock: tokio::sync::Mutex<()>,
}

impl LocalNetworks {
    /// Returns whether the cache is still valid and contains the address.
    pub(super) fn contains_cached(&self, address: IpAddr) -> bool {
        let known = lock(&self.cache);
        let recent = known.as_ref().filter(|(scanned_at, _)| scanned_at.elapsed() < MAX_AGE);
        recent.is_some_and(|(_, networks)| networks.iter().any(|network| network.contains(address)))
    }

    /// Returns whether the address is local. A cache miss triggers a new scan, because a container may send a
    /// query right after its bridge was created.
    pub(super) async fn contains(&self, address: IpAddr) -> bool {
        let requested_at = Instant::now();
        let _refresh_guard = self.refresh_lock.lock().await;
        let last_scan = lock(&self.cache).as_ref().map(|(scanned_at, _)| *scanned_at);
        if !self.contains_cached(address) && last_scan.is_none_or(|scanned_at| scanned_at < requested_at) {
            sleep_until(last_scan.map_or(requested_at, |scanned_at| scanned_at + MIN_REFRESH_INTERVAL)).await;
            let scanned_at = Instant::now();
            let networks = async { Netlink::open()?.local_networks().await }.await;
            let networks = networks.inspect_err(|error| {
                debug!(
                    "cannot list the local networks, so only overlay addresses may send DNS queries: {error}"
                );
            });
            *lock(&self.cache) = Some((scanned_at, networks.unwrap_or_default()));
        }
        self.contains_cached(address)
    }
}

/// Limits concurrent operations, in total and per client, so that one client cannot starve the others.
#[derive(Debug)]
pub(super) struct Quota {
    total: usize,
    per_client: usize,
    usage: Arc<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    by_client: Mutex<BTreeMap<IpAddr, usize>>,
    released: Notify,
}

/// One unit of a [`Quota`]. Dropping it releases the unit.
#[derive(Debug)]
pub(super) struct Permit {
    client: IpAddr,
    usage: Arc<Usage>,
}

impl Quota {
    pub(super) fn new(total: usize, per_client: usize) -> Self {
        Self { total, per_client, usage: Arc::default() }
    }

    /// Waits until the client may have another unit.
    pub(super) async fn acquire(&self, client: IpAddr) -> Permit {
        loop {
            // Subscribe first, so that a release during the attempt is not missed.
            let released = self.usage.released.notified();
            if let Some(permit) = self.try_acquire(client) {
                return permit;
            }
            released.await;
        }
    }

    pub(super) fn try_acquire(&self, client: IpAddr) -> Option<Permit> {
        let mut used = lock(&self.usage.by_client);
        if used.values().sum::<usize>() >= self.total
            || used.get(&client).is_some_and(|n| *n >= self.per_client)
        {
            return None;
        }
        *used.entry(client).or_default() += 1;
        Some(Permit { client, usage: Arc::clone(&self.usage) })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = lock(&self.usage.by_client);
        if let Some(count @ 2..) = used.remove(&self.client) {
            used.insert(self.client, count - 1);
        }
        // Wake all, because the first in line may be at its own client's limit.
        self.usage.released.notify_waiters();
    }
}
