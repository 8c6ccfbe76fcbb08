//! The replicated requests of the v3 API, as protobuf, and their results.

use std::sync::Arc;

use etcd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, TxnRequest,
    TxnResponse,
};
use etcd_proto::mvccpb::KeyValue;

use super::records::{KeyRecord, Revision};
use crate::auth;

/// A change of the keyspace, as it is in the raft log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct V3Request {
    /// The leader's clock when it took the request, in nanoseconds; 0 where the time does not matter.
    #[prost(sfixed64, tag = "1")]
    pub now_ns: i64,
    #[prost(oneof = "V3Op", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 13, 14")]
    pub op: Option<V3Op>,
    /// The user who wants it; empty for a client that gives no name, and `None` for the store itself.
    #[prost(string, optional, tag = "11")]
    pub user: Option<String>,
}

impl V3Request {
    /// A request of the store itself.
    pub fn own(now_ns: i64, op: V3Op) -> V3Request {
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
    /// Compare, and then do one thing or the other.
    #[prost(message, tag = "4")]
    Txn(TxnRequest),
    /// Forget the history before a revision.
    #[prost(message, tag = "5")]
    Compact(CompactionRequest),
    #[prost(message, tag = "6")]
    GrantLease(GrantLease),
    /// End a lease, and delete its keys.
    #[prost(sfixed64, tag = "7")]
    RevokeLease(i64),
    /// Start the time of a lease anew.
    #[prost(sfixed64, tag = "8")]
    RenewLease(i64),
    /// Revoke expired leases, at most this many.
    #[prost(uint32, tag = "9")]
    EndLeases(u32),
    /// A new leader: start the time of all leases anew, by its clock.
    #[prost(message, tag = "10")]
    RestartLeases(()),
    /// Change users or roles.
    #[prost(message, tag = "12")]
    Users(auth::change::UserChange),
    /// The leader notes its clock, for its successor.
    #[prost(message, tag = "13")]
    CheckpointLeases(()),
    /// A new leader: give each lease the time that it had left at this moment of the former leader's clock.
    #[prost(sfixed64, tag = "14")]
    ResumeLeases(i64),
}

/// A lease to be granted.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GrantLease {
    /// Its id, not 0.
    #[prost(sfixed64, tag = "1")]
    pub id: i64,
    /// Its time to live in seconds.
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
}

impl V3Op {
    /// The operation's name in etcd, where etcd has the same one.
    pub fn name(&self) -> &'static str {
        match self {
            V3Op::Put(_) => "Put",
            V3Op::DeleteRange(_) => "DeleteRange",
            V3Op::Txn(_) => "Txn",
            V3Op::Compact(_) => "Compaction",
            V3Op::GrantLease(_) => "LeaseGrant",
            V3Op::RevokeLease(_) | V3Op::EndLeases(_) => "LeaseRevoke",
            V3Op::RenewLease(_) | V3Op::RestartLeases(()) => "LeaseRenew",
            V3Op::CheckpointLeases(()) | V3Op::ResumeLeases(_) => "LeaseCheckpoint",
            V3Op::Users(change) => change.name(),
        }
    }

    /// Whether a client cannot have it while a member's state is known to differ from the others', as in etcd: its answer could
    /// be wrong, and it would change what the members differ in.
    pub fn needs_equal_members(&self) -> bool {
        match self {
            V3Op::Put(_)
            | V3Op::DeleteRange(_)
            | V3Op::Txn(_)
            | V3Op::Compact(_)
            | V3Op::GrantLease(_)
            | V3Op::RevokeLease(_) => true,
            V3Op::RenewLease(_)
            | V3Op::EndLeases(_)
            | V3Op::RestartLeases(())
            | V3Op::CheckpointLeases(())
            | V3Op::ResumeLeases(_)
            | V3Op::Users(_) => false,
        }
    }

    /// Whether the leader's clock must go with it.
    pub fn needs_time(&self) -> bool {
        matches!(
            self,
            V3Op::GrantLease(_)
                | V3Op::RenewLease(_)
                | V3Op::EndLeases(_)
                | V3Op::RestartLeases(())
                | V3Op::CheckpointLeases(())
                | V3Op::ResumeLeases(_)
        )
    }
}

/// The answer to a request that was carried out. Headers hold the revision; the member that answers adds the rest.
#[derive(Debug, Clone, PartialEq)]
pub enum V3Answer {
    /// To [`V3Op::Put`].
    Put(PutResponse),
    /// To [`V3Op::DeleteRange`].
    DeleteRange(DeleteRangeResponse),
    /// To [`V3Op::Txn`].
    Txn(TxnResponse),
    /// To [`V3Op::GrantLease`], with the keyspace's revision at that moment.
    Granted { ttl_s: i64, revision: i64 },
    /// To [`V3Op::RenewLease`]: the time to live in seconds, 0 if there is no such lease.
    Renewed(i64),
    /// To [`V3Op::RevokeLease`]: the keyspace's revision after it, which has deleted the lease's keys if it had any.
    Revoked(i64),
    /// To [`V3Op::Compact`]: the keyspace's revision at that moment.
    Compacted(i64),
    /// To [`V3Op::EndLeases`]: how many.
    Expired(u64),
    /// To every other operation.
    Done,
}

/// A key that has changed.
#[derive(Debug, Clone, PartialEq)]
pub struct V3Change {
    pub at: Revision,
    /// The key after the change.
    pub record: Arc<KeyRecord>,
}

impl From<(Revision, Arc<KeyRecord>)> for V3Change {
    fn from((at, record): (Revision, Arc<KeyRecord>)) -> V3Change {
        V3Change { at, record }
    }
}

impl V3Change {
    /// The key with its new value; for a delete, only the key and the revision.
    pub fn kv(&self) -> &KeyValue {
        &self.record.kv
    }
}
