//! Implements the queue that the `Lock` and `Election` services share: keys below a name, ordered by creation
//! revision. The owner of the oldest key holds the lock or is the leader. Each key has a lease, so a client
//! that has died does not block the others.
//!
//! The keys and requests match the recipes of etcd's Go client, so both implementations can take part in the
//! same lock or election. The exception is that a repeated call writes its existing key again. The clean-up
//! of an earlier, cancelled call may arrive late, and the new modification revision keeps it from deleting
//! that key.

use std::future::poll_fn;

use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::response_op::Response as KvResponse;
use etcd_proto::etcdserverpb::watch_create_request::FilterType;
use etcd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, WatchCreateRequest,
};

use super::caller::Caller;
use super::{kv, lease};
use crate::api::clients::request::follow_up;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::permission::KeyAccess;
use crate::keyspace::v3::request::V3Op;
use crate::keyspace::v3::watch::NotificationContent;
use crate::shared::watch_inbox::WatchStream;

/// The time to live of a lease that is granted because the client names none, as in etcd.
const SESSION_TTL_S: i64 = 60;

/// A client's key in the queue below a name. Dropping it deletes the key, unless [`QueuedKey::keep`] was
/// called or a later call has taken the key over.
pub(super) struct QueuedKey {
    caller: Caller,
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// The revision at which the key was created.
    pub(super) created: i64,
    /// The revision at which this call wrote the key.
    written: i64,
    prefix: Bytes,
    is_kept: bool,
}

impl QueuedKey {
    /// Creates the key for a lease, or takes over the existing one, which keeps its place in the queue.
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
        let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..PutRequest::default() };
        // etcd's recipes drop the gRPC code of this error, so do the same.
        let response = kv::put(caller, put).await.map_err(|status| match status.code {
            GrpcCode::NotFound => GrpcStatus::new(GrpcCode::Unknown, status.message),
            _ => status,
        })?;
        let written = response.revision();
        let KvResponse::ResponsePut(response) =
            response.load_from(&caller.shared().machine.read_async().await.keyspace)?
        else {
            return Err(GrpcStatus::unexpected_result());
        };
        let created = response.prev_kv.map_or(written, |previous| previous.create_revision);
        Ok(QueuedKey { caller: caller.clone(), key, lease, created, written, prefix, is_kept: false })
    }

    /// Waits until all older keys have been deleted.
    ///
    /// If the member stops first, the key stays in the queue. The client repeats its call on another member
    /// and finds the key there, so a late delete could take away a lock that the client has since acquired.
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
                let found = self
                    .local_range(&RangeRequest {
                        max_create_revision: self.created - 1,
                        sort_order: SortOrder::Descend as i32,
                        ..oldest(&self.prefix)
                    })
                    .await?;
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
    pub(super) async fn still_exists(&self) -> Result<bool, GrpcStatus> {
        let get = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        Ok(self.local_range(&get).await?.kvs.iter().any(|kv| kv.create_revision == self.created))
    }

    /// Prevents the key from being deleted on drop.
    pub(super) fn keep(&mut self) {
        self.is_kept = true;
    }

    async fn local_range(&self, request: &RangeRequest) -> Result<RangeResponse, GrpcStatus> {
        local_range(&self.caller, request).await
    }
}

impl Drop for QueuedKey {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let caller = self.caller.clone();
        let clean_up = clean_up_txn(&self.prefix, &self.key, self.created, self.written);
        // There is no runtime while this member stops.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(follow_up(async move {
            // If the delete fails, the key is removed when its lease expires.
            let _ = caller.propose(V3Op::Txn(clean_up)).await;
        }));
    }
}

/// Builds the transaction that deletes a queued key if it has not changed since the revision `written`, and
/// if no other call can have acquired the lock with it.
fn clean_up_txn(prefix: &Bytes, key: &Bytes, created: i64, written: i64) -> TxnRequest {
    let delete = Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() });
    let delete_if_unchanged = if_equal(key, CompareTarget::Mod, TargetUnion::ModRevision(written), delete);
    if written == created {
        return delete_if_unchanged;
    }

    // An earlier call has created the key. Once the key is the oldest one, that call may have returned.
    let is_oldest = Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Create as i32,
        key: prefix.clone(),
        range_end: oldest(prefix).range_end,
        target_union: Some(TargetUnion::CreateRevision(created - 1)),
    };
    TxnRequest {
        compare: vec![is_oldest],
        success: Vec::new(),
        failure: vec![RequestOp { request: Some(Request::RequestTxn(delete_if_unchanged)) }],
    }
}

/// Reads a range from this member's local state, which is at least as new as the member's last response.
pub(super) async fn local_range(
    caller: &Caller,
    request: &RangeRequest,
) -> Result<RangeResponse, GrpcStatus> {
    let selection = {
        let machine = caller.shared().machine.read_async().await;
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

/// Builds a transaction that runs `then` if the key was created at `revision`. Revision 0 means that the key
/// does not exist.
pub(super) fn if_created_at(key: &Bytes, revision: i64, then: Request) -> TxnRequest {
    if_equal(key, CompareTarget::Create, TargetUnion::CreateRevision(revision), then)
}

fn if_equal(key: &Bytes, target: CompareTarget, expected: TargetUnion, then: Request) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key.clone(),
        target_union: Some(expected),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(then) }],
        failure: Vec::new(),
    }
}

/// Returns an error with the code `Unknown`. etcd implements these calls with its Go client, whose errors
/// have no gRPC code.
pub(super) fn failed(text: &'static str) -> GrpcStatus {
    GrpcStatus::new(GrpcCode::Unknown, text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::api::testing;
    use crate::keyspace::v3::request::V3Request;
    use crate::state_machine::{Machine, Position};
    use crate::wire::command::{Command, CommandWithId, RequestId};

    const KEY: Bytes = Bytes::from_static(b"lock/7");
    const HOLDER: Bytes = Bytes::from_static(b"lock/8");

    /// Applies a request, and returns the new revision.
    fn apply(machine: &mut Machine, op: V3Op) -> i64 {
        let command = Command::V3(Box::new(V3Request::internal(0, op)));
        let entry = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
        machine.apply(Position { index: machine.applied.index + 1, term: 1 }, &entry).unwrap();
        machine.keyspace.revision()
    }

    fn enqueue(machine: &mut Machine, key: Bytes) -> i64 {
        apply(machine, V3Op::Put(PutRequest { key, ..PutRequest::default() }))
    }

    fn clean_up(machine: &mut Machine, created: i64, written: i64) {
        apply(machine, V3Op::Txn(clean_up_txn(&"lock/".into(), &KEY, created, written)));
    }

    fn create_revision(machine: &Machine) -> Option<i64> {
        let found = machine.keyspace.range(&RangeRequest { key: KEY, ..RangeRequest::default() }).unwrap();
        found.kvs.first().map(|kv| kv.create_revision)
    }

    #[test]
    fn late_clean_up_leaves_the_key_of_a_repeated_call() {
        let mut machine = testing::machine();
        enqueue(&mut machine, HOLDER);
        let cancelled = enqueue(&mut machine, KEY);
        let repeated = enqueue(&mut machine, KEY);

        clean_up(&mut machine, cancelled, cancelled);
        assert_eq!(create_revision(&machine), Some(cancelled), "the key must keep its place in the queue");

        clean_up(&mut machine, cancelled, repeated);
        assert_eq!(create_revision(&machine), None);

        let recreated = enqueue(&mut machine, KEY);
        clean_up(&mut machine, cancelled, repeated);
        assert_eq!(create_revision(&machine), Some(recreated));
    }

    #[test]
    fn clean_up_never_releases_the_lock_of_an_earlier_call() {
        let mut machine = testing::machine();
        enqueue(&mut machine, HOLDER);
        let earlier = enqueue(&mut machine, KEY);
        let cancelled = enqueue(&mut machine, KEY);
        enqueue(&mut machine, "lock/9".into());
        apply(&mut machine, V3Op::Txn(if_created_at(&HOLDER, earlier - 1, unlock(HOLDER))));

        clean_up(&mut machine, earlier, cancelled);
        assert_eq!(create_revision(&machine), Some(earlier));
    }

    #[test]
    fn clean_up_releases_a_lock_that_only_the_cancelled_call_has_asked_for() {
        let mut machine = testing::machine();
        let cancelled = enqueue(&mut machine, KEY);

        clean_up(&mut machine, cancelled, cancelled);
        assert_eq!(create_revision(&machine), None);
    }

    fn unlock(key: Bytes) -> Request {
        Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
    }
}
