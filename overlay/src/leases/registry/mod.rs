//! Accesses the overlay's keys in the store: reads the network config and the leases, writes this host's
//! lease, and watches for changes.
//!
//! It maps the store's errors to the replies that [`super::lease`] acts on, and decides nothing else. All
//! reads are quorum reads.
//! [`Keys`] hides which of the two APIs the network uses.

mod error;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use overlay_api::config::network::NetworkConfig;
use overlay_api::keys::{Changes, Condition, Keys, is_gap};
use overlay_api::leases::events::{self, InvalidKey, LeaseEvent, Listing};
use overlay_api::wire::config_keys::unknown_keys;
use overlay_api::wire::lease::{Lease, LeaseName, LeaseValue, TTL_S, lease_key, leases_dir};
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use store_client::{ClientError, Node, Response};
use tokio::sync::mpsc;
use tracing::info;

pub(crate) use self::error::RegistryError;
use self::error::error_reply;
use super::lease::{LeaseRequest, Reply};
use crate::problem::stats::{measured, record_contact};
use crate::problem::{Problems, log_info, log_only};

/// How long a watch may be silent before the store is checked with a quorum read. A member that hangs or is
/// cut off cannot answer that, so the client moves to another member, and the watch continues there after the
/// last event.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of idle checks after which all leases are listed again, as a safeguard against missed events.
/// It is multiplied by the number of leases divided by `LEASES_PER_RESYNC`, so that a host's read rate does
/// not grow with the network.
const IDLE_CHECKS_PER_RESYNC: usize = 5;
const LEASES_PER_RESYNC: usize = 100;
/// How many changes a v2 watch may lag before all leases are listed again. It delivers one change per
/// request, which takes as long as listing `LEASES_PER_CHANGE` leases.
const MAX_WATCH_LAG: u64 = 32;
const LEASES_PER_CHANGE: u64 = 16;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The overlay's view of the store.
#[derive(Clone)]
pub struct Registry {
    keys: Keys,
    prefix: String,
    idle_timeout: Duration,
    cached: Arc<Mutex<CachedListing>>,
    /// The name of this host's lease.
    own: Arc<OnceLock<LeaseName>>,
}

/// A listing that is cached for the next start-up step, because with thousands of leases reading it is the
/// slowest part. It may be slightly stale: writes are conditional, and the watch continues after its index.
#[derive(Default)]
enum CachedListing {
    #[default]
    Nothing,
    /// Read by the duplicate check, for the lease state machine's first `List` request.
    ForLease(Listing),
    /// Read by the lease state machine, for the start of the watch.
    ForWatch(Listing),
}

/// A message from the lease watch to the main loop.
#[derive(Debug)]
pub enum Update {
    /// All leases, at the start or after missed events.
    All(Listing),
    /// One event, and its index.
    One(LeaseEvent, u64),
}

impl Registry {
    /// Creates a registry for the keys below `prefix`.
    pub fn new(keys: Keys, prefix: &str) -> Self {
        let prefix = prefix.trim_end_matches('/').to_owned();
        Self { keys, prefix, idle_timeout: IDLE_TIMEOUT, cached: Arc::default(), own: Arc::default() }
    }

    /// The key prefix, without a trailing slash.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the keyspace that the registry reads and writes.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Reads and checks the network configuration; returns its text as well.
    ///
    /// # Errors
    /// Fails if it cannot be read or used.
    pub async fn network_config(&self) -> Result<(NetworkConfig, String), RegistryError> {
        let key = format!("{}/config", self.prefix);
        let node = match self.keys.get(&key).await {
            Ok(response) => response.node.unwrap_or_default(),
            Err(error) => return Err(RegistryError::new(&self.keys, key, error)),
        };
        let Some(text) = node.value else { return Err(RegistryError::Directory(key)) };

        for unknown in unknown_keys(&text) {
            log_only(Code::ConfigUnknownKey, &unknown.to_string());
        }
        let config =
            NetworkConfig::parse(&text).map_err(|error| RegistryError::Config { key: key.clone(), error })?;
        if config.is_backend_missing {
            info!(
                "the backend is vxlan, because {key} does not specify one; if a host of this network runs \
                 flanneld before 0.29, which defaults to udp, add \"Backend\": {{\"Type\": \"vxlan\"}}"
            );
        }
        Ok((config, text))
    }

    /// Reads all leases. A missing directory gives an empty list.
    ///
    /// # Errors
    /// Fails if the store does not answer.
    pub async fn list(&self) -> Result<Listing, ClientError> {
        events::listing_or_empty(measured(self.keys.list(&leases_dir(&self.prefix), false)).await)
    }

    /// Like [`Self::list`], but also caches the result for the lease state machine's next `List` request.
    ///
    /// # Errors
    /// Fails if the store does not answer.
    pub async fn list_and_cache(&self) -> Result<Listing, ClientError> {
        let listing = self.list().await?;
        *self.cached() = CachedListing::ForLease(listing.clone());
        Ok(listing)
    }

    fn cached(&self) -> MutexGuard<'_, CachedListing> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds our new lease to the cached listing from which the watch starts. The watch will report it once
    /// more.
    fn cache_own_lease(&self, name: LeaseName, value: &LeaseValue, written: &Result<Node, ClientError>) {
        let Ok(node) = written else { return };
        let _ = self.own.set(name.clone());

        if let CachedListing::ForWatch(listing) = &mut *self.cached() {
            let ttl_s = node.ttl.and_then(|s| u64::try_from(s).ok());
            let Node { modified_index, created_index, .. } = *node;
            listing.leases.retain(|lease| lease.subnet != name.subnet);
            let LeaseName { subnet, rest } = name;
            let value = value.clone();
            listing.leases.push(Lease { subnet, rest, value, ttl_s, modified_index, created_index });
        }
    }

    /// Performs one request of the lease state machine. `value` is our lease's value, and `ipv6` its IPv6
    /// subnet.
    pub async fn perform(&self, request: &LeaseRequest, value: &LeaseValue, ipv6: Option<Subnet>) -> Reply {
        let name = |subnet| LeaseName::new(subnet, ipv6);
        let key = |subnet| lease_key(&self.prefix, name(subnet));
        match request {
            LeaseRequest::List => {
                let cached = std::mem::take(&mut *self.cached());
                let listing = match cached {
                    CachedListing::ForLease(listing) => Ok(listing),
                    CachedListing::Nothing | CachedListing::ForWatch(_) => self.list().await,
                };
                match listing {
                    Ok(listing) => {
                        listing.invalid.iter().for_each(warn_of_invalid);
                        *self.cached() = CachedListing::ForWatch(listing.clone());
                        Reply::Listed { claimed: listing.claimed().collect(), leases: listing.leases }
                    }
                    Err(error) => error_reply(error),
                }
            }
            LeaseRequest::Create(subnet) => {
                let key = key(*subnet);
                let ttl_s = Some(TTL_S);
                let outcome = measured(self.keys.put(&key, value.to_json(), ttl_s, Condition::Absent)).await;
                self.cache_own_lease(name(*subnet), value, &outcome);
                write_reply(outcome)
            }
            LeaseRequest::Update { subnet, prev_index, ttl_s } => {
                let key = key(*subnet);
                let condition = Condition::Unchanged(*prev_index);
                let outcome = measured(self.keys.put(&key, value.to_json(), *ttl_s, condition)).await;
                self.cache_own_lease(name(*subnet), value, &outcome);
                write_reply(outcome)
            }
            LeaseRequest::Rename { name: old, prev_index, ttl_s } => {
                let old_key = lease_key(&self.prefix, old.clone());
                let delete = || self.keys.delete(&old_key, *prev_index);
                // An IPv4-only flannel removes its route when either key is deleted, so the new key is
                // written last. A dual-stack network has no such flannel; there the new key is written first,
                // so that peers always see one of the two.
                if ipv6.is_none()
                    && let Err(error) = delete().await
                {
                    return error_reply(error);
                }

                let subnet = old.subnet;
                let condition = Condition::Absent;
                let outcome = measured(self.keys.put(&key(subnet), value.to_json(), *ttl_s, condition)).await;
                if ipv6.is_some()
                    && outcome.is_ok()
                    && let Err(error) = delete().await
                {
                    return error_reply(error);
                }

                self.cache_own_lease(name(subnet), value, &outcome);
                write_reply(outcome)
            }
            LeaseRequest::Delete { name, prev_index } => {
                let deleted = self.keys.delete(&lease_key(&self.prefix, name.clone()), *prev_index).await;
                deleted.map_or_else(error_reply, |()| Reply::Deleted)
            }
            LeaseRequest::Read(subnet) => match self.keys.get(&key(*subnet)).await {
                Ok(response) => {
                    let lease = events::lease(&response.node.unwrap_or_default());
                    let unreadable = |InvalidKey { index, why, .. }| Reply::Unreadable { index, why };
                    lease.map_or_else(unreadable, Reply::Found)
                }
                Err(error) => error_reply(error),
            },
        }
    }

    /// Watches all leases: sends a complete listing first, then single events; a new listing after a gap or
    /// an outage, and from time to time. Ends when the receiver is dropped.
    pub async fn watch(self, updates: mpsc::Sender<Update>) {
        let dir = leases_dir(&self.prefix);
        let mut changes: Option<Changes> = None;
        let mut idle_checks = 0;
        let mut checks_per_resync = IDLE_CHECKS_PER_RESYNC;
        let mut max_lag = MAX_WATCH_LAG;
        let mut failing = Problems::new(Code::StoreAway);
        let mut cached = Some(std::mem::take(&mut *self.cached()));

        loop {
            let update = match &mut changes {
                None => {
                    let listing = match cached.take() {
                        Some(CachedListing::ForWatch(listing)) => Ok(listing),
                        _ => self
                            .list()
                            .await
                            .inspect(|listing| listing.invalid.iter().for_each(warn_of_invalid)),
                    };
                    match listing {
                        Ok(listing) => {
                            changes = Some(self.keys.watch(&dir, listing.index));
                            max_lag = MAX_WATCH_LAG + listing.leases.len() as u64 / LEASES_PER_CHANGE;
                            checks_per_resync = IDLE_CHECKS_PER_RESYNC
                                * listing.leases.len().div_ceil(LEASES_PER_RESYNC).max(1);
                            Ok(Some(Update::All(listing)))
                        }
                        Err(error) => Err(error),
                    }
                }
                Some(watch) => match tokio::time::timeout(self.idle_timeout, watch.next()).await {
                    Ok(Ok(response)) => {
                        idle_checks = 0;
                        let index = watch.index();
                        let is_behind = response.etcd_index.saturating_sub(index) > max_lag;
                        if is_behind && matches!(self.keys, Keys::V2(_)) {
                            changes = None;
                        }
                        Ok(Some(self.decode_update(&response, index).await))
                    }
                    Ok(Err(error)) => Err(error),
                    Err(_) if idle_checks + 1 >= checks_per_resync => {
                        changes = None;
                        idle_checks = 0;
                        continue;
                    }
                    Err(_) => {
                        idle_checks += 1;
                        match self.index().await {
                            // The index is lower than before: the store was restored or replaced. List again.
                            Ok(store_index) if store_index < watch.index() => {
                                changes = None;
                                Ok(None)
                            }
                            Ok(_) => Ok(None),
                            Err(error) => Err(error),
                        }
                    }
                },
            };

            if update.is_ok() {
                record_contact();
            }
            match update {
                Ok(None) => {}
                Ok(Some(update)) => {
                    let Ok(()) = updates.send(update).await else { return };
                }
                Err(error) if is_gap(&error) => {
                    let line =
                        "reading all leases again: the store no longer has the changes since the last event";
                    log_info(line);
                    changes = None;
                    continue;
                }
                Err(error) => {
                    // No endpoint answered. Events may be lost by then, or the store replaced: list again.
                    changes = None;
                    failing.warn(&format!("Watch subnets: {error}"));
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }

            let was_failing = failing.resolve();
            if was_failing {
                log_info("the lease watch has recovered");
            }
        }
    }

    /// Returns the store's current index, using a quorum read.
    async fn index(&self) -> Result<u64, ClientError> {
        match measured(self.keys.get(&format!("{}/config", self.prefix))).await {
            Ok(response) => Ok(response.etcd_index),
            // Error 100 is "Key not found", which also carries the index.
            Err(ClientError::Api { code: 100, index, .. }) => Ok(index),
            Err(error) => Err(error),
        }
    }

    async fn decode_update(&self, response: &Response, index: u64) -> Update {
        let mut event = events::event(&self.prefix, response);
        match &mut event {
            LeaseEvent::Invalid(invalid) => warn_of_invalid(invalid),
            // Our lease's TTL decides when it is renewed, and v3 events do not carry it.
            LeaseEvent::Put(lease)
                if self.own.get().is_some_and(|own| lease.name() == *own)
                    && matches!(self.keys, Keys::V3(_)) =>
            {
                let read = self.keys.get(&lease_key(&self.prefix, lease.name())).await;
                let node = read.ok().and_then(|response| response.node);
                if let Some(current) = node.and_then(|node| events::lease(&node).ok()) {
                    *lease = current;
                }
            }
            LeaseEvent::Put(_) | LeaseEvent::Removed(_) | LeaseEvent::AllRemoved | LeaseEvent::Unrelated => {}
        }
        Update::One(event, index)
    }
}

fn warn_of_invalid(key: &InvalidKey) {
    log_only(Code::LeaseIgnored, &format!("ignoring a key that is not a lease: {}: {}", key.key, key.why));
}

fn write_reply(outcome: Result<Node, ClientError>) -> Reply {
    outcome.map_or_else(error_reply, |node| Reply::Written {
        modified_index: node.modified_index,
        ttl_s: node.ttl.map(|s| u64::try_from(s).unwrap_or(0)),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
