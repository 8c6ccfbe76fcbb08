//! Validates a request before it is replicated, with etcd's errors.

use std::collections::BTreeSet;

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::V3Refusal;
use super::index::KeyRange;

/// The most operations of a transaction, as in etcd: `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;

/// Checks a range request.
///
/// # Errors
/// [`V3Refusal`].
pub fn range(request: &RangeRequest) -> Result<(), V3Refusal> {
    if request.key.is_empty() {
        return Err(V3Refusal::NoKey);
    }
    if !(0..=2).contains(&request.sort_order) || !(0..=4).contains(&request.sort_target) {
        return Err(V3Refusal::InvalidSort);
    }
    Ok(())
}

/// Checks a put.
///
/// # Errors
/// [`V3Refusal`].
pub fn put(request: &PutRequest) -> Result<(), V3Refusal> {
    if request.key.is_empty() {
        return Err(V3Refusal::NoKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(V3Refusal::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(V3Refusal::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete.
///
/// # Errors
/// [`V3Refusal`].
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), V3Refusal> {
    if request.key.is_empty() { Err(V3Refusal::NoKey) } else { Ok(()) }
}

/// Checks a transaction with those inside it. `max_ops` limits the comparisons and each branch.
///
/// # Errors
/// [`V3Refusal`].
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), V3Refusal> {
    sizes(request, max_ops)?;
    for branch in [&request.success, &request.failure] {
        writes(branch)?;
    }
    Ok(())
}

/// A transaction that changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadOnlyTxn {
    /// Whether each of its ranges may be read as this member has it.
    pub are_serializable: bool,
}

/// The reads of a transaction, if it is read-only.
pub fn reads(request: &TxnRequest) -> Option<ReadOnlyTxn> {
    let mut reads = ReadOnlyTxn { are_serializable: true };
    for op in request.success.iter().chain(&request.failure) {
        reads.are_serializable &= match &op.request {
            Some(TxnOp::RequestRange(range)) => range.serializable,
            Some(TxnOp::RequestTxn(inner)) => self::reads(inner)?.are_serializable,
            Some(TxnOp::RequestPut(_) | TxnOp::RequestDeleteRange(_)) | None => return None,
        };
    }
    Some(reads)
}

/// Whether a transaction may write keys, rather than only delete or read them.
pub fn puts(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(TxnOp::RequestPut(_)) => true,
        Some(TxnOp::RequestTxn(inner)) => puts(inner),
        Some(TxnOp::RequestRange(_) | TxnOp::RequestDeleteRange(_)) | None => false,
    })
}

fn sizes(request: &TxnRequest, max_ops: usize) -> Result<(), V3Refusal> {
    let most = request.compare.len().max(request.success.len()).max(request.failure.len());
    if most > max_ops {
        return Err(V3Refusal::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(V3Refusal::NoKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(TxnOp::RequestRange(inner)) => range(inner)?,
            Some(TxnOp::RequestPut(inner)) => put(inner)?,
            Some(TxnOp::RequestDeleteRange(inner)) => delete_range(inner)?,
            // A nested transaction shares the limit with its parent.
            Some(TxnOp::RequestTxn(inner)) => sizes(inner, max_ops - most)?,
            None => return Err(V3Refusal::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that operations put, and the ranges that they delete. In one course that the transaction can take no key may be put
/// twice, or be put and deleted. As in etcd there are two exceptions: a transaction within it may delete what one before it has put,
/// and a range without an end may have any key in it.
fn writes(ops: &[RequestOp]) -> Result<(BTreeSet<&[u8]>, Vec<KeyRange<'_>>), V3Refusal> {
    let (mut puts, mut deletes) = (BTreeSet::<&[u8]>::new(), Vec::new());
    for op in ops {
        if let Some(TxnOp::RequestDeleteRange(delete)) = &op.request {
            deletes.extend(
                Some(KeyRange::new(&delete.key, &delete.range_end)).filter(|keys| !keys.is_endless()),
            );
        }
    }
    for op in ops {
        let Some(TxnOp::RequestTxn(inner)) = &op.request else { continue };
        // Only one of its branches is carried out, so both may write the same.
        let (mut inner_puts, mut inner_deletes) = writes(&inner.success)?;
        let (other_puts, other_deletes) = writes(&inner.failure)?;
        inner_puts.extend(other_puts);
        inner_deletes.extend(other_deletes);
        let is_deleted = |key: &[u8]| deletes.iter().any(|deleted: &KeyRange<'_>| deleted.contains(key));
        if inner_puts.iter().any(|key| puts.contains(key) || is_deleted(key)) {
            return Err(V3Refusal::DuplicateKey);
        }
        puts.extend(inner_puts);
        deletes.extend(inner_deletes);
    }
    for op in ops {
        let Some(TxnOp::RequestPut(put)) = &op.request else { continue };
        let key = &*put.key;
        if deletes.iter().any(|deleted| deleted.contains(key)) || !puts.insert(key) {
            return Err(V3Refusal::DuplicateKey);
        }
    }
    Ok((puts, deletes))
}
