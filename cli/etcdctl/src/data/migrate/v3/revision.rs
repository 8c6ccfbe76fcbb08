//! Builds the transactions that replay one store's revisions in another. Pure. All changes of a transaction share one revision, and each
//! transaction with changes takes the next number. So one transaction for each revision gives the keys the same revisions and versions.
//!
//! A transaction's comparisons let it take effect only once, and only after the previous revision. So several can be in flight: one that
//! arrives too early, twice, or after another client's write does nothing.

use std::collections::BTreeSet;
use std::ops::Bound;

use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use etcd_proto::mvccpb::{Event, KeyValue, event::EventType};

/// How many operations a store takes in one transaction by default (`--max-txn-ops`).
const MOST_OPS: usize = 128;

/// The changes of one revision, in their order.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct MigratedRevision {
    pub(super) number: i64,
    changes: Vec<KeyChange>,
}

#[derive(Debug, Clone, PartialEq)]
struct KeyChange {
    /// After a deletion only the key.
    kv: KeyValue,
    is_delete: bool,
}

/// Groups the events of a watch by revision. The events of one revision follow each other.
pub(super) fn revisions(events: Vec<Event>) -> Vec<MigratedRevision> {
    let mut revisions: Vec<MigratedRevision> = Vec::new();
    for event in events {
        let is_delete = event.r#type() == EventType::Delete;
        let Some(kv) = event.kv else { continue };
        let number = kv.mod_revision;
        let change = KeyChange { kv, is_delete };
        match revisions.last_mut().filter(|last| last.number == number) {
            Some(last) => last.changes.push(change),
            None => revisions.push(MigratedRevision { number, changes: vec![change] }),
        }
    }
    revisions
}

/// How many of these revisions can be under way at the same time, so that each takes effect only after the one before.
///
/// One with [very many changes](MigratedRevision::range_of_many) must be the first. One that deletes a key which another of them created
/// must be the last: the key is missing both before and after, so its absence proves no order.
pub(super) fn sent_together(revisions: &[MigratedRevision]) -> usize {
    let mut created = BTreeSet::new();
    for (at, revision) in revisions.iter().enumerate() {
        if at > 0 && revision.range_of_many().is_some() {
            return at;
        }
        if revision.mark().is_some_and(|mark| mark.is_delete && created.contains(&*mark.kv.key)) {
            return at + 1;
        }
        created.extend(
            revision.changes.iter().filter(|change| change.kv.version == 1).map(|change| &*change.kv.key),
        );
    }
    revisions.len()
}

impl MigratedRevision {
    /// The leases of the keys that it puts.
    pub(super) fn leases(&self) -> BTreeSet<i64> {
        self.changes.iter().map(|change| change.kv.lease).filter(|lease| *lease != 0).collect()
    }

    /// A key that this revision changes twice. In etcd a transaction can delete a range and then put one of its keys, which cannot be
    /// replayed.
    pub(super) fn key_changed_twice(&self) -> Option<&[u8]> {
        let mut keys = BTreeSet::new();
        self.changes.iter().map(|change| &*change.kv.key).find(|key| !keys.insert(*key))
    }

    /// The range of keys that it deletes, if it has more changes than a transaction takes. With the keys that the new store has in this
    /// range, [`MigratedRevision::request`] can delete many in one operation.
    pub(super) fn range_of_many(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        if self.changes.len() <= MOST_OPS {
            return None;
        }
        let mut deleted: Vec<&[u8]> =
            self.changes.iter().filter(|change| change.is_delete).map(|change| &*change.kv.key).collect();
        deleted.sort_unstable();
        Some((deleted.first()?.to_vec(), after(deleted.last()?)))
    }

    /// The change that shows whether a store has this revision: the last key that was put, because it keeps the revision's number.
    fn mark(&self) -> Option<&KeyChange> {
        self.changes.iter().rfind(|change| !change.is_delete).or(self.changes.last())
    }

    /// A key that it puts; `None` if it only deletes.
    pub(super) fn written(&self) -> Option<&[u8]> {
        self.mark().filter(|mark| !mark.is_delete).map(|mark| &*mark.kv.key)
    }

    /// A condition that is true in a store that has this revision and no later one, but not in one that has only earlier ones. For a
    /// revision that only deletes, this is so since the deleted key was created.
    pub(super) fn applied_condition(&self) -> Option<Compare> {
        let KeyChange { kv, is_delete } = self.mark()?;
        Some(if *is_delete {
            compare(kv, CompareTarget::Version, CompareResult::Equal, TargetUnion::Version(0))
        } else {
            compare(kv, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(self.number))
        })
    }

    /// A condition that is true in a store that has the revision before, but not this one.
    fn next_condition(&self) -> Option<Compare> {
        let KeyChange { kv, is_delete } = self.changes.first()?;
        Some(if *is_delete {
            compare(kv, CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(0))
        } else {
            compare(kv, CompareTarget::Version, CompareResult::Equal, TargetUnion::Version(kv.version - 1))
        })
    }

    /// The transaction that replays this revision if `before` holds. `present` are the store's keys in the [range of many
    /// changes](Self::range_of_many).
    pub(super) fn request(&self, before: Option<&Compare>, present: &[KeyValue]) -> TxnRequest {
        TxnRequest {
            compare: before.cloned().into_iter().chain(self.next_condition()).collect(),
            success: nested(self.operations(present), MOST_OPS),
            failure: Vec::new(),
        }
    }

    /// The operations in the order of the changes. Neighbouring deletions become one if no key between them stays, or is put in the same
    /// transaction.
    fn operations(&self, present: &[KeyValue]) -> Vec<RequestOp> {
        let puts = self.changes.iter().filter(|change| !change.is_delete).map(|change| &*change.kv.key);
        let keys: BTreeSet<&[u8]> = present.iter().map(|kv| &*kv.key).chain(puts).collect();
        let next_to =
            |key: &[u8]| keys.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next().copied();
        let mut requests = Vec::new();
        let mut last_deleted: Option<&[u8]> = None;
        for KeyChange { kv, is_delete } in &self.changes {
            let (key, last) = (&*kv.key, last_deleted.take());
            if !is_delete {
                requests.push(Request::RequestPut(PutRequest {
                    key: kv.key.clone(),
                    value: kv.value.clone(),
                    lease: kv.lease,
                    ..PutRequest::default()
                }));
                continue;
            }
            last_deleted = Some(key);
            if let Some(Request::RequestDeleteRange(range)) = requests.last_mut()
                && last.and_then(next_to) == Some(key)
            {
                range.range_end = after(key).into();
                continue;
            }
            requests.push(Request::RequestDeleteRange(DeleteRangeRequest {
                key: kv.key.clone(),
                ..DeleteRangeRequest::default()
            }));
        }
        requests.into_iter().map(operation).collect()
    }
}

/// The first possible key after this one.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn compare(kv: &KeyValue, target: CompareTarget, result: CompareResult, wanted: TargetUnion) -> Compare {
    Compare {
        result: result.into(),
        target: target.into(),
        key: kv.key.clone(),
        target_union: Some(wanted),
        ..Compare::default()
    }
}

/// Packs operations into nested transactions if there are more than `most`. A nested transaction's limit is `most` minus the operations of
/// its parent.
fn nested(mut operations: Vec<RequestOp>, most: usize) -> Vec<RequestOp> {
    let groups = most / 2;
    if operations.len() <= most || groups == 0 {
        return operations;
    }
    let size = operations.len().div_ceil(groups);
    let mut transactions = Vec::with_capacity(groups);
    while !operations.is_empty() {
        let rest = operations.split_off(size.min(operations.len()));
        let success = nested(operations, most - groups);
        transactions.push(operation(Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() })));
        operations = rest;
    }
    transactions
}

#[cfg(test)]
#[path = "revision_tests.rs"]
mod tests;
