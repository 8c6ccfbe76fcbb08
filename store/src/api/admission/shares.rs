//! Per-client semaphores for admission control. Each host or connection gets a fixed share of a resource, so
//! that none can take all of it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// A semaphore for each client. Clients that hold no permit are forgotten.
#[derive(Debug)]
pub(crate) struct Shares<K = IpAddr> {
    per_client: usize,
    inner: Mutex<KnownClients<K>>,
}

#[derive(Debug)]
struct KnownClients<K> {
    permits: BTreeMap<K, Weak<Semaphore>>,
    /// The map size at which unused entries are removed. Thousands of connections may be waiting, so the map
    /// is not scanned for each new one.
    sweep_at: usize,
}

impl<K: Ord> Shares<K> {
    /// Creates shares of `per_client` permits each.
    pub(crate) fn new(per_client: usize) -> Shares<K> {
        Shares { per_client, inner: Mutex::new(KnownClients { permits: BTreeMap::new(), sweep_at: 0 }) }
    }

    /// Returns the number of permits that each client has.
    pub(super) fn per_client(&self) -> usize {
        self.per_client
    }

    /// Returns a client's semaphore. To key by host, pass the result of [`host`](crate::net::host::host).
    pub(crate) fn for_client(&self, client: K) -> Arc<Semaphore> {
        let mut known = self.inner.lock();
        if let Some(permits) = known.permits.get(&client).and_then(Weak::upgrade) {
            return permits;
        }
        if known.permits.len() >= known.sweep_at {
            known.permits.retain(|_, permits| permits.strong_count() > 0);
            known.sweep_at = 2 * known.permits.len();
        }
        let permits = Arc::new(Semaphore::new(self.per_client));
        known.permits.insert(client, Arc::downgrade(&permits));
        permits
    }

    /// Returns the number of clients in the map.
    #[cfg(test)]
    pub(super) fn client_count(&self) -> usize {
        self.inner.lock().permits.len()
    }
}
