//! Implements etcd's gRPC service `Lock`, a distributed mutex. Each client creates a key below the lock's
//! name, and the oldest key holds the lock.

use bytes::Bytes;
use etcd_proto::etcdserverpb::DeleteRangeRequest;
use etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::caller::Caller;
use super::kv;
use super::recipe::{QueuedKey, failed};
use crate::api::grpc_status::GrpcStatus;

/// Waits until the lease holds the lock. The key in the response exists for as long as the lock is held.
pub(super) async fn lock(caller: &Caller, request: LockRequest) -> Result<LockResponse, GrpcStatus> {
    let mut waiter = QueuedKey::enqueue(caller, &request.name, request.lease, Bytes::new()).await?;
    // The name is a slice of the request's buffer, which may be much larger.
    drop(request);

    waiter.wait().await?;
    if !waiter.still_exists().await? {
        return Err(failed("mutex: session is expired"));
    }
    waiter.keep();
    Ok(LockResponse { header: caller.header_now(), key: waiter.key.clone() })
}

/// Releases the lock by deleting its key.
pub(super) async fn unlock(caller: &Caller, request: UnlockRequest) -> Result<UnlockResponse, GrpcStatus> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let revision = kv::delete_range(caller, delete).await?.revision();
    Ok(UnlockResponse { header: caller.header(revision) })
}
