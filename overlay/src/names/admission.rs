//! Who may ask besides this host's subnets, and how much of overlayd each client may hold.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use overlay_types::Subnet;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::host::kernel::netlink::Netlink;
use crate::host::system::mutex::lock;

/// The least time between two readings of the host's interfaces, however many strangers ask.
const SPACING: Duration = Duration::from_millis(500);
/// How long a reading counts.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The host's own addresses, and the networks of its containers' bridges. dockerd's `--dns` holds for all its networks, also for those
/// outside the overlay.
#[derive(Debug, Default)]
pub(super) struct LocalNetworks {
    /// With the time at which the reading began.
    known: Mutex<Option<(Instant, Vec<Subnet>)>>,
    reading: tokio::sync::Mutex<()>,
}

impl LocalNetworks {
    /// Whether the address was among them a short while ago.
    pub(super) fn had(&self, address: IpAddr) -> bool {
        let known = lock(&self.known);
        let recent = known.as_ref().filter(|(read, _)| read.elapsed() < MAX_AGE);
        recent.is_some_and(|(_, networks)| networks.iter().any(|network| network.contains(address)))
    }

    /// Whether it is among them now: a container may ask right after its bridge was made.
    pub(super) async fn has(&self, address: IpAddr) -> bool {
        let asked = Instant::now();
        let _reading = self.reading.lock().await;
        let last = lock(&self.known).as_ref().map(|(read, _)| *read);
        if !self.had(address) && last.is_none_or(|read| read < asked) {
            sleep_until(last.map_or(asked, |read| read + SPACING)).await;
            let read = Instant::now();
            let networks = async { Netlink::open()?.local_networks().await }.await;
            let networks =
                networks.inspect_err(|error| debug!("only the overlay may ask for names: {error}"));
            *lock(&self.known) = Some((read, networks.unwrap_or_default()));
        }
        self.had(address)
    }
}

/// Bounds what is under way, so that one client cannot take all.
#[derive(Debug)]
pub(super) struct Quota {
    total: usize,
    each: usize,
    used: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

/// One unit of a [`Quota`], until it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    client: IpAddr,
    used: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

impl Quota {
    pub(super) fn new(total: usize, each: usize) -> Self {
        Self { total, each, used: Arc::default() }
    }

    pub(super) fn take(&self, client: IpAddr) -> Option<Permit> {
        let mut used = lock(&self.used);
        if used.values().sum::<usize>() >= self.total || used.get(&client).is_some_and(|n| *n >= self.each) {
            return None;
        }
        *used.entry(client).or_default() += 1;
        Some(Permit { client, used: Arc::clone(&self.used) })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = lock(&self.used);
        if let Some(count @ 2..) = used.remove(&self.client) {
            used.insert(self.client, count - 1);
        }
    }
}
