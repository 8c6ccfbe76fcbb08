//! The replicated requests of the v3 API, as protobuf, and their results.

use std::sync::Arc;

use etcd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest};
use etcd_proto::mvccpb::KeyValue;

use super::records::{KeyRecord, Revision};
use super::response::UnloadedResponse;
use crate::auth;

/// A request that changes the keyspace, as stored in the Raft log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct V3Request {
    /// The leader's time when it received the request, in nanoseconds, or 0 if the operation needs no time.
    #[prost(sfixed64, tag = "1")]
    pub now_ns: i64,
    #[prost(oneof = "V3Op", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 13, 14")]
    pub op: Option<V3Op>,
    /// The requesting user. The name is empty for an unauthenticated client, and `None` for an internal
    /// request.
    #[prost(string, optional, tag = "11")]
    pub user: Option<String>,
}

impl V3Request {
    /// Creates a request that comes from the store itself and needs no authorization.
    pub fn internal(now_ns: i64, op: V3Op) -> V3Request {
        V3Request { now_ns, op: Some(op), user: None }
    }
}

/// The operation. The field numbers are stored on disk, and must never be reused.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum V3Op {
    #[prost(message, tag = "2")]
    Put(PutRequest),
    #[prost(message, tag = "3")]
    DeleteRange(DeleteRangeRequest),
    /// Evaluate comparisons, then run the success or the failure branch.
    #[prost(message, tag = "4")]
    Txn(TxnRequest),
    /// Discard the history before a revision.
    #[prost(message, tag = "5")]
    Compact(CompactionRequest),
    #[prost(message, tag = "6")]
    GrantLease(GrantLease),
    /// Revoke a lease and delete its keys.
    #[prost(sfixed64, tag = "7")]
    RevokeLease(i64),
    /// Reset a lease to its full TTL.
    #[prost(sfixed64, tag = "8")]
    RenewLease(i64),
    /// Revoke expired leases, at most this many.
    #[prost(uint32, tag = "9")]
    ExpireLeases(u32),
    /// Reset all leases to their full TTL. A new leader proposes this to move them to its own clock.
    #[prost(message, tag = "10")]
    RestartLeases(()),
    /// Change users or roles.
    #[prost(message, tag = "12")]
    Users(auth::change::UserChange),
    /// Record the leader's time, from which the next leader computes the remaining TTLs.
    #[prost(message, tag = "13")]
    CheckpointLeases(()),
    /// Give each lease the time that it had left at the given time of the previous leader's clock. A new
    /// leader proposes this.
    #[prost(sfixed64, tag = "14")]
    ResumeLeases(i64),
}

/// A lease to be granted.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GrantLease {
    /// The lease ID, which is never 0.
    #[prost(sfixed64, tag = "1")]
    pub id: i64,
    /// The TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
}

impl V3Op {
    /// Returns the name of the corresponding etcd operation.
    pub fn name(&self) -> &'static str {
        match self {
            V3Op::Put(_) => "Put",
            V3Op::DeleteRange(_) => "DeleteRange",
            V3Op::Txn(_) => "Txn",
            V3Op::Compact(_) => "Compaction",
            V3Op::GrantLease(_) => "LeaseGrant",
            V3Op::RevokeLease(_) | V3Op::ExpireLeases(_) => "LeaseRevoke",
            V3Op::RenewLease(_) | V3Op::RestartLeases(()) => "LeaseRenew",
            V3Op::CheckpointLeases(()) | V3Op::ResumeLeases(_) => "LeaseCheckpoint",
            V3Op::Users(change) => change.name(),
        }
    }

    /// Returns whether the operation is rejected while a member's state is known to have diverged, as in
    /// etcd. The response could be wrong, and the operation would change the diverged data.
    pub fn is_blocked_by_corruption(&self) -> bool {
        match self {
            V3Op::Put(_)
            | V3Op::DeleteRange(_)
            | V3Op::Txn(_)
            | V3Op::Compact(_)
            | V3Op::GrantLease(_)
            | V3Op::RevokeLease(_) => true,
            V3Op::RenewLease(_)
            | V3Op::ExpireLeases(_)
            | V3Op::RestartLeases(())
            | V3Op::CheckpointLeases(())
            | V3Op::ResumeLeases(_)
            | V3Op::Users(_) => false,
        }
    }

    /// Returns whether the request must carry the leader's time.
    pub fn needs_time(&self) -> bool {
        matches!(
            self,
            V3Op::GrantLease(_)
                | V3Op::RenewLease(_)
                | V3Op::ExpireLeases(_)
                | V3Op::RestartLeases(())
                | V3Op::CheckpointLeases(())
                | V3Op::ResumeLeases(_)
        )
    }
}

/// The response to an applied request. Headers contain only the revision, and the responding member fills in
/// the rest.
#[derive(Debug, Clone, PartialEq)]
pub enum V3Response {
    /// The response to [`V3Op::Put`], [`V3Op::DeleteRange`] or [`V3Op::Txn`].
    Kv(UnloadedResponse),
    /// The response to [`V3Op::GrantLease`], with the keyspace's revision at that moment.
    Granted { ttl_s: i64, revision: i64 },
    /// The response to [`V3Op::RenewLease`]: the time to live in seconds, 0 if there is no such lease.
    Renewed(i64),
    /// The response to [`V3Op::RevokeLease`]: the keyspace's revision after the lease's keys, if any, were
    /// deleted.
    Revoked(i64),
    /// The response to [`V3Op::Compact`]: the keyspace's revision at that moment.
    Compacted(i64),
    /// The response to [`V3Op::ExpireLeases`]: the number of expired leases.
    Expired(u64),
    /// The response to every other operation.
    Done,
}

/// A key that has changed.
#[derive(Debug, Clone, PartialEq)]
pub struct V3Change {
    pub at: Revision,
    /// The key after the change.
    pub record: Arc<KeyRecord>,
}

impl V3Change {
    /// The key with its new value; for a delete, only the key and the revision.
    pub fn kv(&self) -> &KeyValue {
        &self.record.kv
    }
}
