//! Refuses a write before it is proposed if it would need more memory than a member has. The client then
//! loses nothing, whereas a write that has been applied cannot be undone for lack of a response.

use std::sync::Arc;

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};

use super::caller::Caller;
use super::large::{Plan, check_planned};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::keyspace::v3::check::ValueReads;
use crate::keyspace::v3::{Keyspace, V3Refusal};
use crate::os::host_memory;
use crate::shared::limits::MAX_COPIED_BYTES;

/// The number of single values that a write may read unchecked. Kubernetes' writes read one.
const UNCHECKED_VALUES: usize = 4;

/// Checks that the response to a delete would fit.
pub(super) async fn check_delete(caller: &Caller, delete: &DeleteRangeRequest) -> Result<(), GrpcStatus> {
    if !delete.prev_kv || delete.range_end.is_empty() {
        return Ok(());
    }
    let op = RequestOp { request: Some(TxnOp::RequestDeleteRange(delete.clone())) };
    // Boxed, so that the futures of small writes stay small.
    Box::pin(check_response(caller, TxnRequest { success: vec![op], ..TxnRequest::default() })).await
}

/// Checks that the values which a transaction copies or returns would fit.
pub(super) async fn check_txn(caller: &Caller, txn: &TxnRequest) -> Result<(), GrpcStatus> {
    let reads = ValueReads::of(txn);
    if reads.copies > UNCHECKED_VALUES {
        Box::pin(check_copies(caller, txn)).await?;
    }
    if reads.ranges > 0 || reads.keys > UNCHECKED_VALUES {
        Box::pin(check_response(caller, txn.clone())).await?;
    }
    Ok(())
}

async fn check_copies(caller: &Caller, txn: &TxnRequest) -> Result<(), GrpcStatus> {
    // Nothing limits the copies once the write is in the log, so this member must know all earlier values.
    caller.linearize().await?;
    let bytes = {
        let keyspace = &caller.shared().machine.read_async().await.keyspace;
        keyspace.users().check_txn(&caller.user, txn, keyspace.leases())?;
        keyspace.copied_bytes(txn)
    };

    // Every member loads the copies. A budget is an eighth of its memory, and its data has three eighths.
    let limit = host_memory::cap_budget(MAX_COPIED_BYTES).min(caller.shared().memory.lowest_limit() / 3);
    if bytes <= limit {
        return Ok(());
    }
    let text = format!(
        "etcdserver: the transaction would copy {bytes} bytes with `ignore_value`, and the limit is {limit}: \
         split it into smaller transactions"
    );
    Err(GrpcStatus::new(GrpcCode::ResourceExhausted, text))
}

/// Predicts the response from the current state. Any error other than its size is left to the write itself.
async fn check_response(caller: &Caller, txn: TxnRequest) -> Result<(), GrpcStatus> {
    let user = caller.user.clone();
    let plan: Plan = Arc::new(move |keyspace: &Keyspace| {
        keyspace.users().check_txn(&user, &txn, keyspace.leases()).map_err(V3Refusal::from)?;
        keyspace.predict_txn(&txn).map(Arc::new)
    });
    let is_too_large = async || {
        let checked = check_planned(caller, Arc::clone(&plan)).await;
        checked.is_err_and(|error| error.is_refusal(V3Refusal::ResponseTooLarge))
    };

    if !is_too_large().await {
        return Ok(());
    }
    // This member may still have keys whose deletion the client has seen acknowledged.
    caller.linearize().await?;
    if !is_too_large().await {
        return Ok(());
    }
    let GrpcStatus { code, message } = V3Refusal::ResponseTooLarge.into();
    Err(GrpcStatus::new(code, format!("{message}; nothing was written")))
}
