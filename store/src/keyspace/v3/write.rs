//! Applies write requests to the v3 keyspace: puts, deletes, transactions, compactions and lease operations.
//!
//! All changes of a request share one revision. A request is fully validated before anything is changed.
//! The key-value pairs of its response are [loaded later](super::response).

use std::sync::Arc;

use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::response_op::Response as TxnAnswer;
use etcd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use etcd_proto::mvccpb::KeyValue;

use super::changes::LARGE_REVISION_BYTES;
use super::history::{LatestVersion, RecordHash};
use super::index::KeyRange;
use super::records::{ArchiveError, KeyRecord, Revision};
use super::request::{V3Change, V3Op, V3Request, V3Response};
use super::response::{RangeReads, empty_range};
use super::stored::{USERS_KEY, users_record};
use super::{KeyBytes, Keyspace, V3Error, V3Refusal};

/// The number of keys that a delete looks up at a time, so that it needs no list of all of them.
const DELETE_BATCH_KEYS: usize = if cfg!(test) { 2 } else { 1024 };
/// The number of a revision's changes after which its deletions wait for the disk as a list of keys.
const WHOLE_DELETIONS: u32 = if cfg!(test) { 1 } else { 8 };

/// The changes that one request has made. The size of the request limits its puts, but not its deletions.
#[derive(Debug, Default)]
pub(super) struct ChangeList {
    pub(super) listed: Vec<V3Change>,
    /// The memory of the deletions in `listed`.
    deletion_bytes: usize,
    pub(super) unlisted_deletions: usize,
}

impl Keyspace {
    /// Executes a request and appends its changes to `changes`.
    pub(super) fn execute(
        &mut self,
        request: V3Request,
        changes: &mut ChangeList,
    ) -> Result<V3Response, V3Error> {
        let V3Request { now_ns, op, user } = request;
        let Some(op) = op else { return Ok(V3Response::Done) };
        if let Some(user) = user {
            self.users.check_op(&user, &op, &self.leases).map_err(V3Refusal::from)?;
        }
        match op {
            V3Op::Put(put) => {
                self.check_put(&put)?;
                self.write_kv(changes, |write| write.put(put).map(TxnAnswer::ResponsePut))
            }
            V3Op::DeleteRange(delete) => self
                .write_kv(changes, |write| Ok(TxnAnswer::ResponseDeleteRange(write.delete_range(&delete)))),
            V3Op::Txn(txn) => {
                let mut taken = Vec::new();
                self.choose_branches(&txn, &mut taken)?;
                self.check_txn(&txn, &mut taken.iter().copied())?;
                self.write_kv(changes, |write| {
                    let mut response = write.txn(txn, &mut taken.into_iter())?;
                    response.header = Some(header(write.revision()));
                    Ok(TxnAnswer::ResponseTxn(response))
                })
            }
            V3Op::Compact(compact) => {
                self.compact(compact.revision)?;
                Ok(V3Response::Compacted(self.revision))
            }
            V3Op::GrantLease(grant) => {
                self.leases.grant(grant.id, grant.ttl_s, now_ns)?;
                Ok(V3Response::Granted { ttl_s: grant.ttl_s, revision: self.revision })
            }
            V3Op::RenewLease(id) => Ok(V3Response::Renewed(self.leases.renew(id, now_ns).unwrap_or(0))),
            V3Op::RevokeLease(id) => {
                self.leases.get(id).ok_or(V3Refusal::LeaseNotFound)?;
                self.revoke_lease(id, changes)?;
                Ok(V3Response::Revoked(self.revision))
            }
            V3Op::ExpireLeases(limit) => {
                let mut expired = 0;
                for _ in 0..limit {
                    let Some(id) = self.leases.next_expired(now_ns) else { break };
                    self.revoke_lease(id, changes)?;
                    expired += 1;
                }
                Ok(V3Response::Expired(expired))
            }
            V3Op::RestartLeases(()) => {
                self.leases.renew_all(now_ns);
                Ok(V3Response::Done)
            }
            V3Op::CheckpointLeases(()) => {
                self.leases.set_checkpoint(now_ns);
                Ok(V3Response::Done)
            }
            V3Op::ResumeLeases(until_ns) => {
                self.leases.resume_all(until_ns, now_ns);
                Ok(V3Response::Done)
            }
            V3Op::Users(change) => {
                // Even a refused change copies the users, and the views of leases would keep the old copy.
                self.leases.record_change_of_users();
                if Arc::make_mut(&mut self.users).change(change).map_err(V3Refusal::from)? {
                    self.put_users();
                }
                Ok(V3Response::Done)
            }
        }
    }

    fn compact(&mut self, revision: i64) -> Result<(), V3Refusal> {
        if revision <= self.compacted {
            return Err(V3Refusal::Compacted);
        }
        if revision > self.revision {
            return Err(V3Refusal::FutureRevision);
        }
        self.pruning.record_compaction(self.compacted);
        self.compacted = revision;
        Ok(())
    }

    /// Advances the revision by `count` without changing any key, and compacts all earlier revisions. After a
    /// restore, this ensures that clients which have seen revisions newer than the backup never see a
    /// revision twice, and must read all keys again. Returns the new revision, or `None` if it would leave
    /// too few revisions for later writes.
    pub fn bump_revision(&mut self, count: i64) -> Option<i64> {
        let revision = self.revision.checked_add(count).filter(|revision| *revision <= i64::MAX / 2)?;
        self.revision = revision;
        self.pruning.record_compaction(self.compacted);
        self.compacted = revision;
        Some(revision)
    }

    /// Revokes a lease and deletes its keys, in one revision.
    fn revoke_lease(&mut self, id: i64, changes: &mut ChangeList) -> Result<(), ArchiveError> {
        let Some(lease) = self.leases.take(id) else { return Ok(()) };
        self.write(changes, |write| {
            lease.keys().for_each(|key| write.delete(key));
            Ok(())
        })
    }

    /// Runs a put, a delete or a transaction, and returns its response.
    fn write_kv(
        &mut self,
        changes: &mut ChangeList,
        run: impl FnOnce(&mut RevisionWriter<'_>) -> Result<TxnAnswer, ArchiveError>,
    ) -> Result<V3Response, V3Error> {
        let (head, reads) =
            self.write(changes, |write| Ok((run(write)?, std::mem::take(&mut write.reads))))?;
        Ok(V3Response::Kv(self.response_to_write(head, reads)))
    }

    /// Runs `make_changes` with the next revision, which is used up only if something changes.
    fn write<T>(
        &mut self,
        changes: &mut ChangeList,
        make_changes: impl FnOnce(&mut RevisionWriter<'_>) -> Result<T, ArchiveError>,
    ) -> Result<T, ArchiveError> {
        let reads = RangeReads::default();
        let mut write = RevisionWriter { main: self.revision + 1, sub: 0, keyspace: self, changes, reads };
        let result = make_changes(&mut write);
        if write.sub > 0 {
            self.revision += 1;
        }
        result
    }

    /// Stores the users as the value of their key. Unlike a client's write, this keeps the revision and
    /// notifies no watch.
    fn put_users(&mut self) {
        let before = self.latest(USERS_KEY).map(|before| (before.created, before.version));
        let (at, record) = users_record(&self.users, self.revision, before);
        self.index_change(at, &record);
        self.records.push(at, Arc::new(record));
    }

    /// Adds a change to the index and to the leases. Returns the shared key.
    fn index_change(&mut self, at: Revision, record: &KeyRecord) -> KeyBytes {
        let Keyspace { index, leases, sum, .. } = self;
        let (key, before, latest) = index.push(at, record, RecordHash::of(record));
        if let Some(before) = before {
            *sum = sum.wrapping_sub(before.hash);
            leases.detach(before.lease, &key);
        }
        if let Some(latest) = latest {
            *sum = sum.wrapping_add(latest.hash);
            leases.attach(latest.lease, &key);
        }
        key
    }

    fn latest(&self, key: &[u8]) -> Option<LatestVersion> {
        self.index.get(key)?.latest()
    }

    /// Returns the size of the stored values that a transaction may copy with `ignore_value`, whichever
    /// branches it takes. Every member must load them to apply it.
    pub fn copied_bytes(&self, txn: &TxnRequest) -> usize {
        let now = Revision::after(self.revision);
        let of_op = |op: &RequestOp| match &op.request {
            Some(TxnOp::RequestPut(put)) if put.ignore_value => {
                let current = self.index.get(&put.key).and_then(|history| history.visible_before(now));
                current.map_or(0, |(_, bytes)| bytes)
            }
            Some(TxnOp::RequestTxn(inner)) => self.copied_bytes(inner),
            _ => 0,
        };
        let of_branch = |succeeds| branch(txn, succeeds).iter().map(of_op).sum::<usize>();
        of_branch(true).max(of_branch(false))
    }

    /// Checks that the key and the lease on which a put depends exist.
    fn check_put(&self, put: &PutRequest) -> Result<(), V3Refusal> {
        if (put.ignore_value || put.ignore_lease) && self.latest(&put.key).is_none() {
            return Err(V3Refusal::KeyNotFound);
        }
        if put.lease != 0 && self.leases.get(put.lease).is_none() {
            return Err(V3Refusal::LeaseNotFound);
        }
        Ok(())
    }

    /// Evaluates the comparisons of a transaction and of the nested transactions in its chosen branch, and
    /// appends the results to `taken`. All comparisons see the state before the transaction.
    fn choose_branches(&self, txn: &TxnRequest, taken: &mut Vec<bool>) -> Result<(), ArchiveError> {
        let succeeds = self.all_comparisons_hold(txn)?;
        taken.push(succeeds);
        for op in branch(txn, succeeds) {
            if let Some(TxnOp::RequestTxn(inner)) = &op.request {
                self.choose_branches(inner, taken)?;
            }
        }
        Ok(())
    }

    /// Checks that all operations in the chosen branches can be executed.
    fn check_txn(&self, txn: &TxnRequest, taken: &mut impl Iterator<Item = bool>) -> Result<(), V3Refusal> {
        for op in branch(txn, taken.next().unwrap_or_default()) {
            match &op.request {
                Some(TxnOp::RequestPut(put)) => self.check_put(put)?,
                Some(TxnOp::RequestRange(range)) => {
                    self.resolve_revision(range.revision)?;
                }
                Some(TxnOp::RequestTxn(inner)) => self.check_txn(inner, taken)?,
                Some(TxnOp::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Whether all comparisons of a transaction hold.
    pub(super) fn all_comparisons_hold(&self, txn: &TxnRequest) -> Result<bool, ArchiveError> {
        for compare in &txn.compare {
            if !self.comparison_holds(compare)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether a comparison holds for every key in its range. An empty range is compared like a
    /// missing key.
    fn comparison_holds(&self, compare: &Compare) -> Result<bool, ArchiveError> {
        let mut is_empty = true;
        for (_, history) in self.index.range(KeyRange::new(&compare.key, &compare.range_end)) {
            let Some(latest) = history.latest() else { continue };
            is_empty = false;
            let holds = if compare.target() == CompareTarget::Value {
                let record = self.records.get(latest.at)?;
                record.is_some_and(|record| matches(compare, &record.kv))
            } else {
                let LatestVersion { at, created, version, lease, .. } = latest;
                let create_revision = created;
                let mod_revision = at.main;
                matches(
                    compare,
                    &KeyValue { create_revision, mod_revision, version, lease, ..KeyValue::default() },
                )
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(!is_empty || (compare.target() != CompareTarget::Value && matches(compare, &KeyValue::default())))
    }
}

fn matches(compare: &Compare, kv: &KeyValue) -> bool {
    let operand = compare.target_union.as_ref();
    // An operand whose type does not match the target is treated as absent.
    let order =
        match compare.target() {
            CompareTarget::Version => {
                kv.version.cmp(if let Some(TargetUnion::Version(number)) = operand { number } else { &0 })
            }
            CompareTarget::Create => kv
                .create_revision
                .cmp(if let Some(TargetUnion::CreateRevision(number)) = operand { number } else { &0 }),
            CompareTarget::Mod => kv
                .mod_revision
                .cmp(if let Some(TargetUnion::ModRevision(number)) = operand { number } else { &0 }),
            CompareTarget::Lease => {
                kv.lease.cmp(if let Some(TargetUnion::Lease(number)) = operand { number } else { &0 })
            }
            CompareTarget::Value => {
                (*kv.value).cmp(if let Some(TargetUnion::Value(value)) = operand { value } else { &[] })
            }
        };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}

/// Returns the success or the failure branch of a transaction.
pub(super) fn branch(txn: &TxnRequest, succeeds: bool) -> &[RequestOp] {
    if succeeds { &txn.success } else { &txn.failure }
}

pub(super) fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..ResponseHeader::default() }
}

/// Writes the changes of one revision and assigns their sub-revisions.
struct RevisionWriter<'a> {
    keyspace: &'a mut Keyspace,
    changes: &'a mut ChangeList,
    reads: RangeReads,
    main: i64,
    sub: u32,
}

impl RevisionWriter<'_> {
    /// Returns the revision to report in a response within a transaction: the new revision once something has
    /// changed, and otherwise the previous one.
    fn revision(&self) -> i64 {
        if self.sub > 0 { self.main } else { self.main - 1 }
    }

    fn next_change(&self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }

    fn put(&mut self, put: PutRequest) -> Result<PutResponse, ArchiveError> {
        self.reads.add_put(&put, self.next_change());
        let before = self.keyspace.latest(&put.key);
        let kept = match before {
            Some(latest) if put.ignore_value => self.keyspace.records.get(latest.at)?,
            _ => None,
        };
        let value = kept.map_or(put.value, |old| old.kv.value.clone());
        let lease = if put.ignore_lease { before.map_or(0, |before| before.lease) } else { put.lease };
        let kv = KeyValue {
            key: put.key,
            create_revision: before.map_or(self.main, |before| before.created),
            mod_revision: self.main,
            version: before.map_or(0, |before| before.version) + 1,
            value,
            lease,
        };
        self.push(KeyRecord { kv, is_delete: false });
        Ok(PutResponse { header: Some(header(self.main)), prev_kv: None })
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        self.reads.add_delete(delete, self.next_change());
        let first_sub = self.sub;
        let mut from = KeyBytes::from(&*delete.key);
        loop {
            let range = self.keyspace.index.range(KeyRange::new(&from, &delete.range_end));
            let existing = range.filter(|(_, history)| history.latest().is_some()).take(DELETE_BATCH_KEYS);
            let mut batch: Vec<KeyBytes> = existing.map(|(key, _)| KeyBytes::clone(key)).collect();
            for key in &batch {
                self.delete(key);
            }
            if batch.len() < DELETE_BATCH_KEYS {
                break;
            }
            // This key no longer exists, so the next batch begins after it.
            from = batch.swap_remove(DELETE_BATCH_KEYS - 1);
        }
        let deleted = i64::from(self.sub - first_sub);
        DeleteRangeResponse { header: Some(header(self.revision())), deleted, prev_kvs: Vec::new() }
    }

    fn delete(&mut self, key: &KeyBytes) {
        let record = KeyRecord::deletion(key, self.main);
        let at = self.next_change();
        self.sub += 1;
        let key = self.keyspace.index_change(at, &record);

        let record = Arc::new(record);
        if at.sub < WHOLE_DELETIONS {
            self.keyspace.records.push(at, Arc::clone(&record));
        } else {
            self.keyspace.records.push_deletion(at, key);
        }

        if self.changes.deletion_bytes < LARGE_REVISION_BYTES {
            self.changes.deletion_bytes += record.memory();
            self.changes.listed.push(V3Change { at, record });
        } else {
            self.changes.unlisted_deletions += 1;
        }
    }

    fn txn(
        &mut self,
        txn: TxnRequest,
        taken: &mut impl Iterator<Item = bool>,
    ) -> Result<TxnResponse, ArchiveError> {
        let succeeded = taken.next().unwrap_or_default();
        let ops = if succeeded { txn.success } else { txn.failure };
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match op.request {
                Some(TxnOp::RequestPut(put)) => Some(TxnAnswer::ResponsePut(self.put(put)?)),
                Some(TxnOp::RequestDeleteRange(delete)) => {
                    Some(TxnAnswer::ResponseDeleteRange(self.delete_range(&delete)))
                }
                Some(TxnOp::RequestRange(range)) => Some(self.range(range)),
                Some(TxnOp::RequestTxn(inner)) => {
                    let mut response = self.txn(inner, taken)?;
                    // The header of a nested transaction is empty, as in etcd.
                    response.header = Some(ResponseHeader::default());
                    Some(TxnAnswer::ResponseTxn(response))
                }
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse { header: None, succeeded, responses })
    }

    /// Notes a range for the response. It includes the transaction's own earlier writes.
    fn range(&mut self, range: RangeRequest) -> TxnAnswer {
        self.reads.add_range(range, self.next_change());
        empty_range(self.revision())
    }

    fn push(&mut self, record: KeyRecord) {
        let at = self.next_change();
        self.sub += 1;
        self.keyspace.index_change(at, &record);
        let record = Arc::new(record);
        self.keyspace.records.push(at, Arc::clone(&record));
        self.changes.listed.push(V3Change { at, record });
    }
}
