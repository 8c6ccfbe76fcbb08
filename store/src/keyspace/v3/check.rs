//! Validates v3 requests before they are replicated, and returns the same errors as etcd.

use std::collections::BTreeSet;

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::V3Refusal;
use super::index::KeyRange;

/// The default limit on the operations in a transaction (`--max-txn-ops`), as in etcd.
pub const MAX_TXN_OPS: usize = 128;

/// Checks a range request.
///
/// # Errors
/// Fails if the key is empty or a sort option is unknown.
pub fn range(request: &RangeRequest) -> Result<(), V3Refusal> {
    if request.key.is_empty() {
        return Err(V3Refusal::NoKey);
    }
    // These are the valid values of the protobuf enums `SortOrder` and `SortTarget`.
    if !(0..=2).contains(&request.sort_order) || !(0..=4).contains(&request.sort_target) {
        return Err(V3Refusal::InvalidSort);
    }
    Ok(())
}

/// Checks a put.
///
/// # Errors
/// Fails if the key is empty, or if a value or lease is given together with its `ignore_` flag.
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
/// Fails if the key is empty.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), V3Refusal> {
    if request.key.is_empty() { Err(V3Refusal::NoKey) } else { Ok(()) }
}

/// Checks a transaction, including nested ones. `max_ops` limits the number of comparisons and the length of
/// each branch.
///
/// # Errors
/// Fails if there are too many operations, an operation is invalid, or a key is written twice.
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), V3Refusal> {
    check_ops(request, max_ops)?;
    for branch in [&request.success, &request.failure] {
        collect_writes(branch)?;
    }
    Ok(())
}

/// A transaction that changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadOnlyTxn {
    /// Whether all its range reads are serializable, so that this member can serve them from its local state.
    pub are_serializable: bool,
}

/// Describes a read-only transaction. Returns `None` if either branch writes.
pub fn as_read_only(request: &TxnRequest) -> Option<ReadOnlyTxn> {
    let mut reads = ReadOnlyTxn { are_serializable: true };
    for op in request.success.iter().chain(&request.failure) {
        reads.are_serializable &= match &op.request {
            Some(TxnOp::RequestRange(range)) => range.serializable,
            Some(TxnOp::RequestTxn(inner)) => self::as_read_only(inner)?.are_serializable,
            Some(TxnOp::RequestPut(_) | TxnOp::RequestDeleteRange(_)) | None => return None,
        };
    }
    Some(reads)
}

/// Returns the puts in all branches of a transaction, including those of nested transactions.
pub fn puts(request: &TxnRequest) -> impl Iterator<Item = &PutRequest> {
    let mut ops = request.success.iter().chain(&request.failure);
    let mut nested: Vec<&TxnRequest> = Vec::new();
    std::iter::from_fn(move || {
        loop {
            let Some(op) = ops.next() else {
                let inner = nested.pop()?;
                ops = inner.success.iter().chain(&inner.failure);
                continue;
            };
            match &op.request {
                Some(TxnOp::RequestPut(put)) => return Some(put),
                Some(TxnOp::RequestTxn(inner)) => nested.push(inner),
                Some(TxnOp::RequestRange(_) | TxnOp::RequestDeleteRange(_)) | None => {}
            }
        }
    })
}

/// The operations of a transaction that read stored values, counted over all its branches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValueReads {
    /// The operations that return the value of one key.
    pub keys: usize,
    /// The operations that return the values of a range of keys.
    pub ranges: usize,
    /// The puts that copy a key's value with `ignore_value`.
    pub copies: usize,
}

impl ValueReads {
    /// Counts the operations of a transaction, including nested ones.
    pub fn of(request: &TxnRequest) -> ValueReads {
        let mut reads = ValueReads::default();
        reads.add(request);
        reads
    }

    fn add(&mut self, request: &TxnRequest) {
        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(TxnOp::RequestRange(range)) => self.add_range(&range.range_end),
                Some(TxnOp::RequestDeleteRange(delete)) if delete.prev_kv => {
                    self.add_range(&delete.range_end);
                }
                Some(TxnOp::RequestPut(put)) => {
                    self.keys += usize::from(put.prev_kv);
                    self.copies += usize::from(put.ignore_value);
                }
                Some(TxnOp::RequestTxn(inner)) => self.add(inner),
                Some(TxnOp::RequestDeleteRange(_)) | None => {}
            }
        }
    }

    fn add_range(&mut self, range_end: &[u8]) {
        if range_end.is_empty() {
            self.keys += 1;
        } else {
            self.ranges += 1;
        }
    }
}

fn check_ops(request: &TxnRequest, max_ops: usize) -> Result<(), V3Refusal> {
    let op_count = request.compare.len().max(request.success.len()).max(request.failure.len());
    if op_count > max_ops {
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
            Some(TxnOp::RequestTxn(inner)) => check_ops(inner, max_ops - op_count)?,
            None => return Err(V3Refusal::KeyNotFound),
        }
    }
    Ok(())
}

/// Returns the keys that `ops` put and the ranges that they delete, and rejects conflicts between them. No
/// execution path of a transaction may put a key twice, or both put and delete it. As in etcd, there are two
/// exceptions: a nested transaction may delete a key that an earlier one has put, and a deleted range without
/// an upper bound may contain any key.
fn collect_writes(ops: &[RequestOp]) -> Result<(BTreeSet<&[u8]>, Vec<KeyRange<'_>>), V3Refusal> {
    let mut puts = BTreeSet::<&[u8]>::new();
    let mut deletes = Vec::new();
    for op in ops {
        if let Some(TxnOp::RequestDeleteRange(delete)) = &op.request {
            deletes.extend(
                Some(KeyRange::new(&delete.key, &delete.range_end)).filter(|keys| !keys.is_unbounded()),
            );
        }
    }
    for op in ops {
        let Some(TxnOp::RequestTxn(inner)) = &op.request else { continue };
        // Only one branch of the nested transaction runs, so both may write the same key.
        let (mut inner_puts, mut inner_deletes) = collect_writes(&inner.success)?;
        let (other_puts, other_deletes) = collect_writes(&inner.failure)?;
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
