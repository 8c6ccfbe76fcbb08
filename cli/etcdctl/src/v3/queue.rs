//! The wait queue behind `cli lock` and `cli elect`. Each contender puts a key under a common prefix, and the
//! owner of the oldest key holds the lock or is the leader. Every other contender waits for the key before
//! its own to be deleted.
//!
//! Each key is attached to a lease, so a crashed process does not block the queue. The algorithm is that of
//! the `concurrency` package in etcd's client, and interoperates with its locks and elections.

use std::time::Duration;

use etcd_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, WatchCreateRequest,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::{KeyValue, event::EventType},
};
use store_client::{
    ClientError,
    v3::{Client, end_of_prefix},
};
use tokio::time::{Instant, timeout_at};

use super::{OutageNotice, error::V3CommandError, watch};

/// One process's key in a queue. [`QueueEntry::leave`] deletes it; otherwise it stays until its lease ends.
pub(super) struct QueueEntry {
    client: Client,
    /// The name of the queue, with a slash at its end.
    prefix: Vec<u8>,
    lease: i64,
    time_to_live: Duration,
}

impl QueueEntry {
    /// Grants the lease for an entry, which is not in the queue yet.
    pub(super) async fn with_lease(client: &Client, name: &[u8], ttl_s: i64) -> Result<Self, ClientError> {
        let lease = client.lease_grant(LeaseGrantRequest { ttl: ttl_s, id: 0 }).await?;
        let time_to_live = Duration::from_secs(u64::try_from(lease.ttl).unwrap_or_default());
        Ok(Self { client: client.clone(), prefix: prefix(name), lease: lease.id, time_to_live })
    }

    /// Returns this entry's key: the prefix followed by the lease ID.
    pub(super) fn key(&self) -> Vec<u8> {
        [self.prefix.as_slice(), format!("{:x}", self.lease).as_bytes()].concat()
    }

    /// Joins the queue and waits until this entry is at its head. Returns the store's revision at that point.
    pub(super) async fn wait(&self, value: Vec<u8>) -> Result<i64, ClientError> {
        let put = PutRequest {
            key: self.key().into(),
            value: value.into(),
            lease: self.lease,
            ..PutRequest::default()
        };
        let own_revision = self.client.put(put).await?.header.map_or(0, |header| header.revision);
        loop {
            let predecessor = RangeRequest {
                max_create_revision: own_revision - 1,
                ..first_by_creation(&self.prefix, SortOrder::Descend)
            };
            let answer = self.client.range(predecessor).await?;
            let revision = answer.header.map_or(0, |header| header.revision);
            match answer.kvs.first() {
                Some(kv) => wait_for_deletion(&self.client, kv, revision).await?,
                None => return Ok(revision),
            }
        }
    }

    /// Keeps the lease alive. Returns an error once it has expired, or may have expired because the store was
    /// unreachable for a whole TTL.
    pub(super) async fn until_lost(&self) -> V3CommandError {
        let mut renewals = self.client.lease_keep_alive(self.lease);
        let mut outage = OutageNotice::default();
        let mut end = self.expiry();
        loop {
            match timeout_at(end, renewals.next()).await {
                Ok(Ok(_)) => {
                    outage.clear();
                    end = self.expiry();
                }
                Ok(Err(error)) if error.is_unavailable() => outage.report(&error),
                Ok(Err(error)) => return V3CommandError::Expired(error.to_string()),
                Err(_) => {
                    let time = self.time_to_live;
                    return V3CommandError::Expired(format!("the store was unreachable for {time:?}"));
                }
            }
        }
    }

    fn expiry(&self) -> Instant {
        Instant::now() + self.time_to_live
    }

    /// Leaves the queue, so that the next entry moves up.
    pub(super) async fn leave(&self) -> Result<(), ClientError> {
        match self.client.lease_revoke(LeaseRevokeRequest { id: self.lease }).await {
            Err(error) if !error.is_lease_not_found() => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns the key prefix of the queue with this name.
pub(super) fn prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// Builds a request for the key at one end of a queue: the newest in descending order, or the oldest in
/// ascending order.
pub(super) fn first_by_creation(prefix: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.to_vec().into(),
        range_end: end_of_prefix(prefix).into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// Waits for the deletion of a key that existed at `revision`.
async fn wait_for_deletion(client: &Client, kv: &KeyValue, revision: i64) -> Result<(), ClientError> {
    let request = WatchCreateRequest {
        key: kv.key.clone(),
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    };
    let mut changes = client.watch(request);
    let mut outage = OutageNotice::default();
    loop {
        match watch::next(&mut changes, &mut outage).await {
            Ok(answer) if answer.events.iter().any(|event| event.r#type() == EventType::Delete) => {
                return Ok(());
            }
            Ok(_) => {}
            // After a compaction, let the caller read the queue again.
            Err(error) if error.is_compacted() => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}
