//! Mirrors v3 leases during `cli migrate`: keeps each lease alive in the new store for as long as it exists
//! in the old one.
//!
//! If a lease expired in the new store, deleting its keys would use up a revision number that belongs to a
//! different change in the old store. Every lease is therefore renewed until the old store no longer has it
//! and its last key has been deleted.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use store_client::v3::Code;
use tokio::time::{Instant, sleep};

use super::Stores;
use super::store::StoreAccess;

/// How often to check for due renewals. etcd's shortest lease lasts 2 seconds.
const TICK: Duration = Duration::from_millis(200);
/// The delay before retrying a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of concurrent requests.
const MAX_CONCURRENCY: usize = 64;
/// The TTL for a lease that has ended in the old store, but is needed to replay earlier changes.
const ENDED_TTL_S: i64 = 60;

/// The leases in the new store that this command keeps alive.
pub(super) struct RenewedLeases {
    stores: Rc<Stores>,
    /// The time of the next renewal, by lease ID.
    due: RefCell<BTreeMap<i64, Instant>>,
}

impl RenewedLeases {
    pub(super) fn new(stores: Rc<Stores>) -> Self {
        Self { stores, due: RefCell::default() }
    }

    /// Starts to renew the leases that came with the backup.
    pub(super) async fn adopt_all(&mut self) -> Result<()> {
        let now = Instant::now();
        let ids = ids(&self.stores.failover).await?.unwrap_or_default();
        *self.due.get_mut() = ids.into_iter().map(|id| (id, now)).collect();
        Ok(())
    }

    /// Runs forever, renewing each lease after a third of its TTL.
    pub(super) async fn keep_alive(&self) -> Infallible {
        loop {
            let now = Instant::now();
            let due: Vec<i64> =
                self.due.borrow().iter().filter(|(_, due)| **due <= now).map(|(id, _)| *id).collect();
            self.renew_all(due).await;
            sleep(TICK).await;
        }
    }

    /// Grants each of the given leases that the new store does not have yet.
    pub(super) async fn ensure_granted(&self, ids: BTreeSet<i64>) -> Result<()> {
        let missing: Vec<i64> = ids.into_iter().filter(|id| !self.due.borrow().contains_key(id)).collect();
        stream::iter(missing).map(|id| self.grant(id)).buffer_unordered(MAX_CONCURRENCY).try_collect().await
    }

    /// Grants leases again that the new store has lost.
    pub(super) async fn grant_again(&self, ids: BTreeSet<i64>) -> Result<()> {
        self.due.borrow_mut().retain(|id, _| !ids.contains(id));
        self.ensure_granted(ids).await
    }

    /// Returns the IDs of the old store's leases, or `None` if it cannot list them.
    pub(super) async fn list_in_old_store(&self) -> Result<Option<BTreeSet<i64>>> {
        ids(&self.stores.old).await
    }

    /// Grants the leases that are new in the old store, and revokes those that have ended there. The caller
    /// must ensure that no key is attached to a lease while this runs.
    pub(super) async fn sync(&self, live_ids: Option<BTreeSet<i64>>) -> Result<()> {
        let Some(live_ids) = live_ids else { return Ok(()) };
        let ended: Vec<i64> = self.due.borrow().keys().filter(|id| !live_ids.contains(id)).copied().collect();
        self.ensure_granted(live_ids).await?;
        stream::iter(ended)
            .map(|id| self.revoke_if_unused(id))
            .buffer_unordered(MAX_CONCURRENCY)
            .try_collect()
            .await
    }

    /// Renews all leases a last time, so that they live until the clients use the new store.
    pub(super) async fn finish(&self) -> Result<()> {
        self.sync(self.list_in_old_store().await?).await?;
        let all = self.due.borrow().keys().copied().collect();
        self.renew_all(all).await;
        Ok(())
    }

    async fn renew_all(&self, ids: Vec<i64>) {
        stream::iter(ids).for_each_concurrent(MAX_CONCURRENCY, |id| self.renew(id)).await;
    }

    async fn renew(&self, id: i64) {
        let renewed = self.stores.failover.client.lease_keep_alive_once(id).await;
        let mut leases = self.due.borrow_mut();
        let delay = match renewed {
            // If the lease's expiry deleted any keys, the periodic revision check detects it.
            Err(error) if error.is_lease_not_found() => {
                leases.remove(&id);
                return;
            }
            Err(_) => RETRY_DELAY,
            Ok(answer) => Duration::from_secs(u64::try_from(answer.ttl).unwrap_or_default()) / 3,
        };
        if let Some(due) = leases.get_mut(&id) {
            *due = Instant::now() + delay;
        }
    }

    /// Grants a lease with its original TTL from the old store, so that its owner can keep renewing it.
    async fn grant(&self, id: i64) -> Result<()> {
        let ttl = match time_to_live(&self.stores.old, id, false).await?.granted_ttl {
            0 => ENDED_TTL_S,
            granted => granted,
        };
        let new = &self.stores.failover;
        match new.with_retry(|| new.client.lease_grant(LeaseGrantRequest { id, ttl })).await {
            Err(error) if !error.to_string().contains("lease already exists") => Err(new.explain(error)),
            _ => {
                self.due.borrow_mut().insert(id, Instant::now());
                Ok(())
            }
        }
    }

    /// Revokes a lease that has ended in the old store, once it has no keys in the new one.
    async fn revoke_if_unused(&self, id: i64) -> Result<()> {
        let new = &self.stores.failover;
        let lease = time_to_live(new, id, true).await?;
        if !lease.keys.is_empty() {
            return Ok(());
        }
        self.due.borrow_mut().remove(&id);
        match new.with_retry(|| new.client.lease_revoke(LeaseRevokeRequest { id })).await {
            Err(error) if !error.is_lease_not_found() => Err(new.explain(error)),
            _ => Ok(()),
        }
    }
}

async fn time_to_live(store: &StoreAccess, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse> {
    store
        .with_retry(|| store.client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys }))
        .await
        .map_err(|error| store.explain(error))
}

/// Returns the IDs of a store's leases, or `None` if it cannot list them (etcd before 3.3).
async fn ids(store: &StoreAccess) -> Result<Option<BTreeSet<i64>>> {
    match store.with_retry(|| store.client.lease_leases(LeaseLeasesRequest {})).await {
        Ok(answer) => Ok(Some(answer.leases.into_iter().map(|lease| lease.id).collect())),
        Err(error) if error.rpc_code() == Some(Code::Unimplemented) => Ok(None),
        Err(error) => Err(store.explain(error)),
    }
}
