//! The responses of the `KV` service, before their key-value pairs are loaded.
//!
//! A small request can ask for far more data than a member has memory. Applying it therefore loads nothing,
//! and only notes which ranges the response contains, and at which point of the history. The member whose
//! client is waiting reads them from there later, within an [`Allowance`].

use etcd_proto::etcdserverpb::range_request::SortTarget;
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::response_op::Response as KvResponse;
use etcd_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};

use super::allowance::Allowance;
use super::index::KeyRange;
use super::pruning::HistoryHold;
use super::read::{LoadCost, Selection};
use super::records::{ArchiveError, Revision};
use super::write::{branch, header};
use super::{Keyspace, V3Error, V3Refusal, check, order};

/// The maximum encoded size of the fields that are added to a range or to the whole response later: the count
/// and the length prefixes, or the rest of the header.
const LATE_FIELD_BYTES: usize = 48;

/// A response without its key-value pairs, together with the ranges from which they come.
#[derive(Debug, Clone, PartialEq)]
pub struct UnloadedResponse {
    /// The response as far as it is known. Its headers contain only the revision.
    pub head: KvResponse,
    reads: Vec<RangeRead>,
    /// Keeps the history from which the ranges are read.
    hold: Option<HistoryHold>,
    /// The puts of a predicted transaction, sorted by key. Its ranges may return them too.
    future_puts: Vec<PutRequest>,
}

/// A range whose key-value pairs belong into a response.
#[derive(Debug, Clone, PartialEq)]
struct RangeRead {
    /// The position of the put, delete or range among those that the request has executed.
    operation: usize,
    request: RangeRequest,
    /// The read sees the changes before this one.
    before: Revision,
}

/// Collects the reads of a request. Each operation must be added, in the order of execution.
#[derive(Debug, Default)]
pub(super) struct RangeReads {
    reads: Vec<RangeRead>,
    operations: usize,
}

impl RangeReads {
    /// Adds a put. `now` is the position of the next change, here and in the other methods.
    pub(super) fn add_put(&mut self, put: &PutRequest, now: Revision) {
        if put.prev_kv {
            self.read(RangeRequest { key: put.key.clone(), ..RangeRequest::default() }, now);
        }
        self.operations += 1;
    }

    pub(super) fn add_delete(&mut self, delete: &DeleteRangeRequest, now: Revision) {
        if delete.prev_kv {
            let key = delete.key.clone();
            let range_end = delete.range_end.clone();
            self.read(RangeRequest { key, range_end, ..RangeRequest::default() }, now);
        }
        self.operations += 1;
    }

    pub(super) fn add_range(&mut self, range: RangeRequest, now: Revision) {
        let before = if range.revision > 0 { Revision::after(range.revision) } else { now };
        self.read(range, before);
        self.operations += 1;
    }

    fn read(&mut self, request: RangeRequest, before: Revision) {
        self.reads.push(RangeRead { operation: self.operations, request, before });
    }
}

/// The records that the ranges of an [`UnloadedResponse`] have found.
#[derive(Debug)]
pub struct ResponseSelection {
    ranges: Vec<Selection>,
    /// The cost of loading the whole response.
    pub cost: LoadCost,
}

impl Keyspace {
    /// Returns the unloaded response to a range request.
    ///
    /// # Errors
    /// Returns a [`V3Refusal`] if the revision cannot be read.
    pub fn plan_range(&self, request: &RangeRequest) -> Result<UnloadedResponse, V3Refusal> {
        let mut reads = RangeReads::default();
        let head = self.plan_range_into(request, &mut reads)?;
        Ok(UnloadedResponse { head, reads: reads.reads, hold: None, future_puts: Vec::new() })
    }

    /// Returns the unloaded response to a read-only transaction.
    ///
    /// # Errors
    /// Fails if a revision or a compared value cannot be read.
    pub fn plan_txn(&self, txn: &TxnRequest) -> Result<UnloadedResponse, V3Error> {
        let mut reads = RangeReads::default();
        let head =
            TxnResponse { header: Some(header(self.revision)), ..self.plan_txn_into(txn, &mut reads)? };
        Ok(UnloadedResponse {
            head: KvResponse::ResponseTxn(head),
            reads: reads.reads,
            hold: None,
            future_puts: Vec::new(),
        })
    }

    /// Returns a response that takes at least as much memory as that of a transaction which writes. Nothing
    /// is written.
    ///
    /// # Errors
    /// Fails as [`Keyspace::plan_txn`] does.
    pub fn predict_txn(&self, txn: &TxnRequest) -> Result<UnloadedResponse, V3Error> {
        let mut response = self.plan_txn(txn)?;
        response.future_puts = check::puts(txn).cloned().collect();
        response.future_puts.sort_unstable_by(|first, second| first.key.cmp(&second.key));
        // Once another write has changed one of its keys, such a range loads them all, like a sort by value.
        for RangeRead { request, .. } in &mut response.reads {
            if order::uses_creation(request) && !request.keys_only {
                request.set_sort_target(SortTarget::Value);
            }
        }
        Ok(response)
    }

    fn plan_range_into(
        &self,
        request: &RangeRequest,
        reads: &mut RangeReads,
    ) -> Result<KvResponse, V3Refusal> {
        self.resolve_revision(request.revision)?;
        reads.add_range(request.clone(), Revision::after(self.revision));
        Ok(empty_range(self.revision))
    }

    fn plan_txn_into(&self, txn: &TxnRequest, reads: &mut RangeReads) -> Result<TxnResponse, V3Error> {
        let now = Revision::after(self.revision);
        let succeeded = self.all_comparisons_hold(txn)?;
        let mut responses = Vec::new();
        for op in branch(txn, succeeded) {
            let response = match &op.request {
                Some(TxnOp::RequestRange(range)) => Some(self.plan_range_into(range, reads)?),
                Some(TxnOp::RequestTxn(inner)) => {
                    Some(KvResponse::ResponseTxn(self.plan_txn_into(inner, reads)?))
                }
                Some(TxnOp::RequestPut(put)) => {
                    reads.add_put(put, now);
                    Some(KvResponse::ResponsePut(PutResponse::default()))
                }
                Some(TxnOp::RequestDeleteRange(delete)) => {
                    reads.add_delete(delete, now);
                    Some(KvResponse::ResponseDeleteRange(DeleteRangeResponse::default()))
                }
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        // As in etcd, only the outermost transaction reports a revision.
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    /// Returns the unloaded response to a write. A write cannot be repeated if a compaction overtakes its
    /// response, so the response asks for the history to be kept.
    pub(super) fn response_to_write(&self, head: KvResponse, reads: RangeReads) -> UnloadedResponse {
        let hold = if reads.reads.is_empty() { None } else { Some(self.pruning.hold()) };
        UnloadedResponse { head, reads: reads.reads, hold, future_puts: Vec::new() }
    }
}

/// Returns the head of the response to a range.
pub(super) fn empty_range(revision: i64) -> KvResponse {
    KvResponse::ResponseRange(RangeResponse { header: Some(header(revision)), ..RangeResponse::default() })
}

impl UnloadedResponse {
    /// Whether [`UnloadedResponse::head`] is already the whole response.
    pub fn is_complete(&self) -> bool {
        self.reads.is_empty()
    }

    /// Whether this is the response to a transaction whose comparisons have held.
    pub fn has_succeeded(&self) -> bool {
        matches!(&self.head, KvResponse::ResponseTxn(txn) if txn.succeeded)
    }

    /// Returns the revision of the keyspace after the request.
    pub fn revision(&self) -> i64 {
        let header = match &self.head {
            KvResponse::ResponseRange(range) => range.header,
            KvResponse::ResponsePut(put) => put.header,
            KvResponse::ResponseDeleteRange(delete) => delete.header,
            KvResponse::ResponseTxn(txn) => txn.header,
        };
        header.map_or(0, |header| header.revision)
    }

    /// Finds the records of all ranges in the index.
    ///
    /// # Errors
    /// Returns [`V3Refusal::ResponseTooLarge`] if they exceed `allowance`, and [`V3Refusal::Compacted`] if
    /// their history has been pruned.
    pub fn select(
        &self,
        keyspace: &Keyspace,
        mut allowance: Allowance,
    ) -> Result<ResponseSelection, V3Refusal> {
        let mut cost = LoadCost { bytes: self.head.encoded_len() + LATE_FIELD_BYTES, reads: 0 };
        let mut ranges = Vec::with_capacity(self.reads.len());
        for read in &self.reads {
            if read.before.main <= keyspace.pruning.pruned() {
                return Err(V3Refusal::Compacted);
            }
            allowance.charge(1, 0)?;
            self.charge_future_puts(&read.request, &mut allowance)?;
            let selection = keyspace.select_before(&read.request, read.before, &mut allowance)?;
            cost.bytes += selection.load_cost().bytes + LATE_FIELD_BYTES;
            cost.reads += selection.load_cost().reads;
            ranges.push(selection);
        }
        Ok(ResponseSelection { ranges, cost })
    }

    fn charge_future_puts(&self, range: &RangeRequest, allowance: &mut Allowance) -> Result<(), V3Refusal> {
        if range.count_only || range.revision > 0 {
            return Ok(());
        }

        let keys = KeyRange::new(&range.key, &range.range_end);
        let first = self.future_puts.partition_point(|put| put.key < range.key);
        let mut puts = self.future_puts[first..].iter().take_while(|put| keys.contains(&put.key));
        puts.try_for_each(|put| {
            allowance.charge(1, if range.keys_only { put.key.len() } else { put.key.len() + put.value.len() })
        })
    }

    /// Loads the records that [`UnloadedResponse::select`] has found, and builds the response.
    ///
    /// # Errors
    /// Fails if a record cannot be read from the archive.
    pub fn load(&self, selection: ResponseSelection) -> Result<KvResponse, ArchiveError> {
        let mut response = self.head.clone();
        let mut operations = Vec::new();
        collect_operations(&mut response, &mut operations);

        for (read, selection) in self.reads.iter().zip(selection.ranges) {
            let mut found = selection.load(&read.request)?;
            match &mut *operations[read.operation] {
                KvResponse::ResponseRange(range) => *range = RangeResponse { header: range.header, ..found },
                KvResponse::ResponsePut(put) => put.prev_kv = found.kvs.pop(),
                KvResponse::ResponseDeleteRange(delete) => delete.prev_kvs = found.kvs,
                KvResponse::ResponseTxn(_) => unreachable!("a transaction is not an operation"),
            }
        }
        Ok(response)
    }

    /// Selects and loads the response in one call, whatever its size.
    ///
    /// # Errors
    /// Fails if the history has been pruned, or a record cannot be read.
    pub fn load_from(&self, keyspace: &Keyspace) -> Result<KvResponse, V3Error> {
        Ok(self.load(self.select(keyspace, Allowance::UNLIMITED)?)?)
    }
}

/// Appends the responses of all puts, deletes and ranges, in the order of their execution.
fn collect_operations<'a>(response: &'a mut KvResponse, operations: &mut Vec<&'a mut KvResponse>) {
    match response {
        KvResponse::ResponseTxn(txn) => {
            for inner in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
                collect_operations(inner, operations);
            }
        }
        operation => operations.push(operation),
    }
}
