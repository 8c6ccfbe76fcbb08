//! The gRPC service `KV`: range, put, delete, transactions and compaction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use etcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};

use super::caller::Caller;
use super::large::{Urgency, encode_planned, serialize_kv};
use super::messages::UnaryResponse;
use super::{range_stream, write_size};
use crate::api::authorize::{ReadKind, check_v3_reader};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::worker_access::{self, Subnets};
use crate::auth::UserRefusal;
use crate::auth::permission::KeyAccess;
use crate::keyspace::v3::request::{V3Op, V3Response};
use crate::keyspace::v3::response::UnloadedResponse;
use crate::keyspace::v3::{Keyspace, V3Refusal, check};
use crate::os::clock::now;
use crate::shared::limits::{MAX_UNCHUNKED_RANGE_BYTES, UNCOUNTED_BYTES};

/// Reads keys. Returns the encoded response.
pub(super) async fn range(caller: &Caller, request: RangeRequest) -> Result<UnaryResponse, GrpcStatus> {
    check::range(&request)?;
    caller.check_worker(|worker| worker.check_read(&request.key, &request.range_end))?;
    if !request.serializable {
        caller.linearize().await?;
    }
    if let Err(error) = check_v3_reader(&caller.api, &caller.credentials, ReadKind::Once).await {
        // etcd's clients take a member for healthy if it denies this read with exactly etcd's message.
        let is_health_check = worker_access::is_health_check(&request.key, &request.range_end);
        return Err(if is_health_check { UserRefusal::Denied.into() } else { error.into() });
    }

    let started_at = now();
    let response = read_range(caller, request).await;
    caller.shared().metrics.keyspace.time_range(response.is_ok(), now() - started_at);
    response
}

async fn read_range(caller: &Caller, request: RangeRequest) -> Result<UnaryResponse, GrpcStatus> {
    let metrics = &caller.shared().metrics.keyspace;
    let user = caller.user.clone();
    let authorize = move |keyspace: &Keyspace, request: &RangeRequest| {
        keyspace.users().check(&user, KeyAccess::Read, &request.key, &request.range_end)
    };

    if caller.json.is_none() && !request.range_end.is_empty() {
        let large = {
            let keyspace = &caller.shared().machine.read_async().await.keyspace;
            authorize(keyspace, &request)?;
            keyspace.open_if_large(&request, MAX_UNCHUNKED_RANGE_BYTES)?
        };
        if let Some(large) = large {
            metrics.count_range();
            return range_stream::chunked_response(caller, large);
        }
    }

    let plan = move |keyspace: &Keyspace| {
        authorize(keyspace, &request).map_err(V3Refusal::from)?;
        Ok(Arc::new(keyspace.plan_range(&request)?))
    };
    let encoded = encode_planned(caller, Arc::new(plan), Urgency::Read).await?;
    metrics.count_range();
    Ok(UnaryResponse::Whole(encoded))
}

pub(super) async fn put(caller: &Caller, request: PutRequest) -> Result<UnloadedResponse, GrpcStatus> {
    check::put(&request)?;
    caller.check_quota().await?;
    propose(caller, V3Op::Put(request)).await
}

pub(super) async fn delete_range(
    caller: &Caller,
    request: DeleteRangeRequest,
) -> Result<UnloadedResponse, GrpcStatus> {
    check::delete_range(&request)?;
    write_size::check_delete(caller, &request).await?;
    propose(caller, V3Op::DeleteRange(request)).await
}

async fn propose(caller: &Caller, op: V3Op) -> Result<UnloadedResponse, GrpcStatus> {
    match caller.propose(op).await? {
        V3Response::Kv(response) => Ok(response),
        _ => Err(GrpcStatus::unexpected_result()),
    }
}

/// Loads and encodes the response to a write that has been applied.
pub(super) async fn encode_written(caller: &Caller, response: UnloadedResponse) -> Result<Bytes, GrpcStatus> {
    if response.is_complete() && response.head.encoded_len() <= UNCOUNTED_BYTES {
        return serialize_kv(caller, response.head);
    }

    let revision = response.revision();
    let response = Arc::new(response);
    let plan = move |_: &Keyspace| Ok(Arc::clone(&response));
    encode_planned(caller, Arc::new(plan), Urgency::CompletedWrite).await.map_err(|error| {
        let why = if error.is_refusal(V3Refusal::ResponseTooLarge) {
            "is too large for this member's memory"
        } else if error.is_refusal(V3Refusal::Compacted) {
            "was compacted while it waited for memory"
        } else {
            return error.into();
        };
        // Clients do not repeat a write after this code.
        let text =
            format!("etcdserver: the write was applied at revision {revision}, but its response {why}");
        GrpcStatus::new(GrpcCode::ResourceExhausted, text)
    })
}

/// Runs a transaction. A read-only one is not replicated. Returns the encoded response.
pub(super) async fn txn(caller: &Caller, request: TxnRequest) -> Result<Bytes, GrpcStatus> {
    let request_type = if check::as_read_only(&request).is_some() { "ReadonlyTxn" } else { "Txn" };
    let started_at = now();
    let response = run_txn(caller, request).await;
    caller.shared().metrics.calls.time_request(request_type, response.is_ok(), started_at);
    response
}

async fn run_txn(caller: &Caller, mut request: TxnRequest) -> Result<Bytes, GrpcStatus> {
    if caller.credentials.worker_host().is_some() {
        // Boxed, so that the futures of other transactions stay small.
        Box::pin(restrict_for_worker(caller, &mut request)).await?;
    }

    let Some(reads) = check::as_read_only(&request) else {
        let response = write_txn(caller, request).await?;
        return encode_written(caller, response).await;
    };

    check::txn(&request, caller.api.v3.max_txn_ops)?;
    if !reads.are_serializable {
        caller.linearize().await?;
    }

    // The plan is made again after a wait for memory, but the transaction counts once.
    let is_counted = AtomicBool::new(false);
    let (shared, user) = (Arc::clone(caller.shared()), caller.user.clone());
    let plan = move |keyspace: &Keyspace| {
        keyspace.users().check_txn(&user, &request, keyspace.leases()).map_err(V3Refusal::from)?;
        let response = keyspace.plan_txn(&request)?;
        let was_counted = is_counted.swap(true, Ordering::Relaxed);
        if !was_counted {
            shared.metrics.keyspace.count_response(&response.head);
        }
        Ok(Arc::new(response))
    };
    Ok(encode_planned(caller, Arc::new(plan), Urgency::Read).await?)
}

/// Checks a worker host's transaction. This must happen before it is proposed, because members of earlier
/// releases apply every log entry.
async fn restrict_for_worker(caller: &Caller, request: &mut TxnRequest) -> Result<(), GrpcStatus> {
    check::txn(request, caller.api.v3.max_txn_ops)?;
    caller.linearize().await?;
    let machine = caller.shared().machine.read_async().await;
    caller.check_worker(|worker| {
        worker.restrict_txn(request, Subnets::in_use(worker.network(), &machine.tree, &machine.keyspace)?)
    })
}

/// Replicates a transaction that may write.
pub(super) async fn write_txn(caller: &Caller, request: TxnRequest) -> Result<UnloadedResponse, GrpcStatus> {
    check::txn(&request, caller.api.v3.max_txn_ops)?;
    if check::puts(&request).next().is_some() {
        caller.check_quota().await?;
    }
    write_size::check_txn(caller, &request).await?;
    propose(caller, V3Op::Txn(request)).await
}

/// Compacts the history before a revision. Memory and disk space are freed a little later, even if the client
/// asks to wait for that (`physical`): no reader can tell the difference.
pub(super) async fn compact(
    caller: &Caller,
    request: CompactionRequest,
) -> Result<CompactionResponse, GrpcStatus> {
    let V3Response::Compacted(revision) = caller.propose(V3Op::Compact(request)).await? else {
        return Err(GrpcStatus::unexpected_result());
    };
    Ok(CompactionResponse { header: caller.header(revision) })
}
