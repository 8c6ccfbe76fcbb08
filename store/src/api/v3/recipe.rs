//! Implements the queue that the `Lock` and `Election` services share: keys below a name, ordered by creation
//! revision. The owner of the oldest key holds the lock or is the leader. Each key has a lease, so a client
//! that has died does not block the others.
//!
//! The keys and requests match the recipes of etcd's Go client, so both implementations can take part in the
//! same lock or election.

use std::future::poll_fn;

use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::response_op::Response;
use etcd_proto::etcdserverpb::watch_create_request::FilterType;
use etcd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, WatchCreateRequest,
};

use super::caller::Caller;
use super::{kv, lease};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::permission::KeyAccess;
use crate::keyspace::v3::request::V3Op;
use crate::keyspace::v3::watch::NotificationContent;
use crate::shared::watch_inbox::WatchStream;

/// The time to live of a lease that is granted because the client names none, as in etcd.
const SESSION_TTL_S: i64 = 60;

/// A client's key in the queue below a name. Dropping it deletes the key, unless [`QueuedKey::keep`] was
/// called.
pub(super) struct QueuedKey {
    caller: Caller,
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// The revision at which the key was created.
    pub(super) created: i64,
    /// The key's value, if the key already existed.
    pub(super) previous_value: Option<Bytes>,
    prefix: Bytes,
    is_kept: bool,
}

impl QueuedKey {
    /// Creates the key for a lease, or finds the existing one.
    pub(super) async fn enqueue(
        caller: &Caller,
        name: &Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<QueuedKey, GrpcStatus> {
        let lease = if lease == 0 {
            lease::grant(caller, LeaseGrantRequest { ttl: SESSION_TTL_S, id: 0 }).await?.id
        } else {
            lease
        };
        let prefix = prefix(name);
        let key = Bytes::from([&prefix[..], format!("{lease:x}").as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let txn = if_created_at(&key, 0, Request::RequestPut(put), Some(Request::RequestRange(get)));
        // etcd's recipes drop the gRPC code of this error, so do the same.
        let txn_response = kv::write_txn(caller, txn).await.map_err(|status| match status.code {
            GrpcCode::NotFound => GrpcStatus::new(GrpcCode::Unknown, status.message),
            _ => status,
        })?;
        let revision = txn_response.header.map_or(0, |header| header.revision);
        let found = txn_response.responses.into_iter().find_map(|response| match response.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        let (created, previous_value) =
            found.map_or((revision, None), |found| (found.create_revision, Some(found.value)));
        Ok(QueuedKey { caller: caller.clone(), key, lease, created, previous_value, prefix, is_kept: false })
    }

    /// Waits until all older keys have been deleted.
    ///
    /// If the member stops first, the key stays in the queue. The client repeats its call on another member and
    /// finds the key there, so a late delete could take away a lock that the client has since acquired.
    pub(super) async fn wait(&mut self) -> Result<(), GrpcStatus> {
        tokio::select! {
            biased;
            result = self.wait_for_predecessors() => return result,
            () = self.caller.connection.draining() => {}
        }
        self.keep();
        Err(GrpcStatus::stopped())
    }

    async fn wait_for_predecessors(&self) -> Result<(), GrpcStatus> {
        let mut permit = None;
        loop {
            let (revision, predecessor) = {
                let found = self.local_range(&RangeRequest {
                    max_create_revision: self.created - 1,
                    sort_order: SortOrder::Descend as i32,
                    ..oldest(&self.prefix)
                })?;
                (found.header.map_or(0, |header| header.revision), found.kvs.into_iter().next())
            };
            let Some(predecessor) = predecessor else { return Ok(()) };
            // Waiters must not take all streams of their connection, because the holder needs one to unlock.
            if permit.is_none() {
                permit = Some(self.caller.take_stream()?);
            }
            let watch = WatchCreateRequest {
                key: predecessor.key,
                start_revision: revision + 1,
                filters: vec![FilterType::Noput as i32],
                ..WatchCreateRequest::default()
            };
            let stream = WatchStream::open(&self.caller.shared().watches, &self.caller.connection.watches);
            stream.create(watch);
            loop {
                match poll_fn(|cx| stream.poll_next(cx)).await.content {
                    NotificationContent::Created => {}
                    NotificationContent::Refused(refusal) => {
                        return Err(GrpcStatus::new(GrpcCode::ResourceExhausted, refusal.to_string()));
                    }
                    _ => break,
                }
            }
        }
    }

    /// Returns whether the key still exists. Its lease may have expired.
    pub(super) fn still_exists(&self) -> Result<bool, GrpcStatus> {
        let get = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        Ok(self.local_range(&get)?.kvs.iter().any(|kv| kv.create_revision == self.created))
    }

    /// Prevents the key from being deleted on drop.
    pub(super) fn keep(&mut self) {
        self.is_kept = true;
    }

    fn local_range(&self, request: &RangeRequest) -> Result<RangeResponse, GrpcStatus> {
        local_range(&self.caller, request)
    }
}

impl Drop for QueuedKey {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let caller = self.caller.clone();
        let key = self.key.clone();
        // There is no runtime while this member stops.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            // If the delete fails, the key is removed when its lease expires.
            let _ = caller
                .propose(V3Op::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }))
                .await;
        });
    }
}

/// Reads a range from this member's local state, which is at least as new as the member's last response.
pub(super) fn local_range(caller: &Caller, request: &RangeRequest) -> Result<RangeResponse, GrpcStatus> {
    let selection = {
        let machine = caller.shared().machine.read();
        machine.keyspace.users().check(&caller.user, KeyAccess::Read, &request.key, &request.range_end)?;
        machine.keyspace.select(request)?
    };
    Ok(selection.load(request)?)
}

/// Returns the prefix of all keys below a name.
pub(super) fn prefix(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// Builds a request for the oldest key below a prefix.
pub(super) fn oldest(prefix: &Bytes) -> RangeRequest {
    let mut range_end = prefix.to_vec();
    // The prefix ends with a slash.
    if let Some(last) = range_end.last_mut() {
        *last += 1;
    }
    RangeRequest {
        key: prefix.clone(),
        range_end: range_end.into(),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..RangeRequest::default()
    }
}

/// Builds a transaction that runs `then` if the key was created at `revision`, and `or` otherwise. Revision 0
/// means that the key does not exist.
pub(super) fn if_created_at(key: &Bytes, revision: i64, then: Request, or: Option<Request>) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    };
    let op = |request| RequestOp { request: Some(request) };
    TxnRequest { compare: vec![compare], success: vec![op(then)], failure: or.map(op).into_iter().collect() }
}

/// Returns an error with the code `Unknown`. etcd implements these calls with its Go client, whose errors
/// have no gRPC code.
pub(super) fn failed(text: &'static str) -> GrpcStatus {
    GrpcStatus::new(GrpcCode::Unknown, text)
}
