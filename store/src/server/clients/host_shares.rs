//! A share for each host, so that none of them takes everything.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// A semaphore for each host. Hosts that hold no permit are forgotten.
#[derive(Debug)]
pub(super) struct HostShares {
    each: usize,
    hosts: Mutex<BTreeMap<IpAddr, Weak<Semaphore>>>,
}

impl HostShares {
    /// `each` permits for each host.
    pub(super) fn new(each: usize) -> HostShares {
        HostShares { each, hosts: Mutex::default() }
    }

    /// How many permits each host has.
    pub(super) fn each(&self) -> usize {
        self.each
    }

    /// The permits of a host, which [`host`](crate::server::host::host) tells apart from others.
    pub(super) fn of(&self, host: IpAddr) -> Arc<Semaphore> {
        let mut hosts = self.hosts.lock();
        if let Some(permits) = hosts.get(&host).and_then(Weak::upgrade) {
            return permits;
        }
        hosts.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(self.each));
        hosts.insert(host, Arc::downgrade(&permits));
        permits
    }

    /// How many hosts are known.
    #[cfg(test)]
    pub(super) fn known(&self) -> usize {
        self.hosts.lock().len()
    }
}
