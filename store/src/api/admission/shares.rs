//! A share for each host or connection, so that none of them takes everything.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// A semaphore for each client. Clients that hold no permit are forgotten.
#[derive(Debug)]
pub(crate) struct Shares<K = IpAddr> {
    each: usize,
    inner: Mutex<KnownClients<K>>,
}

#[derive(Debug)]
struct KnownClients<K> {
    permits: BTreeMap<K, Weak<Semaphore>>,
    /// The number at which unused ones are removed. Thousands of connections may wait, so not every new one searches them all.
    sweep_at: usize,
}

impl<K: Ord> Shares<K> {
    /// `each` permits for each client.
    pub(crate) fn new(each: usize) -> Shares<K> {
        Shares { each, inner: Mutex::new(KnownClients { permits: BTreeMap::new(), sweep_at: 0 }) }
    }

    /// How many permits each client has.
    pub(super) fn each(&self) -> usize {
        self.each
    }

    /// The permits of a client. [`host`](crate::net::host::host) tells hosts apart.
    pub(crate) fn of(&self, client: K) -> Arc<Semaphore> {
        let mut known = self.inner.lock();
        if let Some(permits) = known.permits.get(&client).and_then(Weak::upgrade) {
            return permits;
        }
        if known.permits.len() >= known.sweep_at {
            known.permits.retain(|_, permits| permits.strong_count() > 0);
            known.sweep_at = 2 * known.permits.len();
        }
        let permits = Arc::new(Semaphore::new(self.each));
        known.permits.insert(client, Arc::downgrade(&permits));
        permits
    }

    /// How many clients are known.
    #[cfg(test)]
    pub(super) fn known(&self) -> usize {
        self.inner.lock().permits.len()
    }
}
