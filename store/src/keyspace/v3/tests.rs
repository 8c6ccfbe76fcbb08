#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests of the v3 keyspace, including a comparison with a model that keeps a full copy of every revision.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::response_op::Response as TxnAnswer;
use etcd_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, TxnResponse,
};
use proptest::prelude::*;
use prost::Message as _;

use super::chunks::{ChunkSize, MeasuredRange};
use super::records::{Archive, KeyRecord};
use super::request::{GrantLease, V3Op};
use super::stored::{KeyspaceRestorer, StoredLeases};
use super::*;

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..PutRequest::default()
    }
}

fn range(key: &str, end: &str, revision: i64) -> RangeRequest {
    let key = key.to_owned().into();
    let range_end = end.to_owned().into();
    RangeRequest { key, range_end, revision, ..RangeRequest::default() }
}

fn apply(keyspace: &mut Keyspace, op: V3Op) -> V3Outcome {
    keyspace.apply(V3Request::internal(0, op)).unwrap()
}

fn txn_response(keyspace: &Keyspace, outcome: &V3Outcome) -> TxnResponse {
    let Ok(V3Response::Kv(response)) = &outcome.result else { panic!("{outcome:?}") };
    let TxnAnswer::ResponseTxn(response) = response.load_from(keyspace).unwrap() else { panic!() };
    response
}

fn ops(ops: impl IntoIterator<Item = TxnOp>) -> Vec<RequestOp> {
    ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect()
}

/// Wraps an operation in a nested transaction.
fn in_nested_txn(op: TxnOp) -> TxnOp {
    TxnOp::RequestTxn(TxnRequest { success: ops([op]), ..TxnRequest::default() })
}

/// An archive in memory.
#[derive(Debug, Default, Clone)]
pub(super) struct MemoryArchive(Arc<Mutex<BTreeMap<Revision, KeyRecord>>>);

impl Archive for MemoryArchive {
    fn get(&self, at: Revision) -> Result<Option<KeyRecord>, ArchiveError> {
        Ok(self.0.lock().unwrap().get(&at).cloned())
    }
    fn scan(
        &self,
        from: Revision,
        visit: &mut dyn FnMut(Revision, KeyRecord) -> bool,
    ) -> Result<(), ArchiveError> {
        for (at, record) in self.0.lock().unwrap().range(from..) {
            if !visit(*at, record.clone()) {
                break;
            }
        }
        Ok(())
    }
    fn view(&self) -> Arc<dyn Archive> {
        Arc::new(MemoryArchive(Arc::new(Mutex::new(self.0.lock().unwrap().clone()))))
    }
}

impl MemoryArchive {
    pub(super) fn write(&self, keyspace: &mut Keyspace) {
        let unwritten = keyspace.records_mut().take_unwritten();
        let mut records = self.0.lock().unwrap();
        for (at, record) in unwritten.added.iter() {
            records.insert(at, (*record).clone());
        }
        for at in unwritten.removed.iter() {
            records.remove(at);
        }
        drop(records);
        keyspace.records_mut().forget_written();
    }
}

/// A delete is the way out of a full store, so it must need almost no memory.
#[test]
fn a_delete_of_many_keys_takes_little_memory_and_loses_no_change() {
    const KEYS: usize = 60_000;
    let delete_all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    for delete in [V3Op::DeleteRange(delete_all), V3Op::RevokeLease(7)] {
        let archive = MemoryArchive::default();
        let mut keyspace = Keyspace::default();
        keyspace.records_mut().set_archive(Arc::new(archive.clone()));
        apply(&mut keyspace, V3Op::GrantLease(GrantLease { id: 7, ttl_s: 60 }));
        let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number:05}")).collect();
        for key in &keys {
            apply(&mut keyspace, V3Op::Put(PutRequest { lease: 7, ..put(key, "v") }));
        }
        archive.write(&mut keyspace);
        let memory = keyspace.memory();

        let outcome = apply(&mut keyspace, delete);
        assert_eq!(outcome.changes.len() + outcome.unlisted_deletions, KEYS);
        assert!(keyspace.is_empty());
        assert!(keyspace.memory() <= memory);
        assert!(keyspace.records().unwritten_memory() <= 17 * KEYS);

        let revision = keyspace.revision();
        let in_memory = keyspace.changes_since(revision, usize::MAX).unwrap();
        assert!(in_memory.iter().map(|change| &*change.kv().key).eq(keys.iter().map(String::as_bytes)));
        archive.write(&mut keyspace);
        assert!(keyspace.changes_since(revision, usize::MAX).unwrap() == in_memory, "the archive differs");

        // The newest revision is the furthest that a client can compact while no write is accepted.
        apply(&mut keyspace, V3Op::RevokeLease(7));
        apply(&mut keyspace, V3Op::Compact(CompactionRequest { revision, physical: false }));
        while keyspace.prune(1000).is_some() {}
        archive.write(&mut keyspace);
        assert!(keyspace.memory() < memory / 5, "{} of {memory} bytes are left", keyspace.memory());
        assert_eq!(keyspace.freeze(0).thaw().unwrap().memory(), keyspace.memory());
        assert!(keyspace.changes_since(revision, usize::MAX).unwrap() == in_memory, "a deletion is lost");

        keyspace.bump_revision(1).unwrap();
        while keyspace.prune(1000).is_some() {}
        assert_eq!(keyspace.memory(), 0);
    }
}

#[test]
fn only_effective_writes_increment_the_revision() {
    let mut keyspace = Keyspace::default();
    let Ok(V3Response::Kv(first)) = apply(&mut keyspace, V3Op::Put(put("a", "1"))).result else { panic!() };
    assert_eq!(first.revision(), 2);
    let delete = |key: &'static str| DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
    let nothing = apply(&mut keyspace, V3Op::DeleteRange(delete("b")));
    assert!(nothing.changes.is_empty() && keyspace.revision() == 2);
    let deleted = apply(&mut keyspace, V3Op::DeleteRange(delete("a")));
    assert!(deleted.changes[0].record.is_delete && keyspace.revision() == 3);
    apply(&mut keyspace, V3Op::Put(put("a", "2")));
    let found = keyspace.range(&range("a", "", 0)).unwrap();
    let kv = &found.kvs[0];
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version, found.count), (4, 4, 1, 1));
    assert_eq!(keyspace.range(&range("a", "", 3)).unwrap().kvs, []);
    assert!(matches!(keyspace.range(&range("a", "", 5)), Err(V3Error::Refused(V3Refusal::FutureRevision))));
}

#[test]
fn transaction_reads_its_own_writes_and_uses_one_revision() {
    let mut keyspace = Keyspace::default();
    apply(&mut keyspace, V3Op::Put(put("a", "1")));
    let is_new = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: "b".into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };
    let everything = || TxnOp::RequestRange(range("\0", "\0", 0));
    let delete = DeleteRangeRequest { key: "a".into(), prev_kv: true, ..DeleteRangeRequest::default() };
    let txn = TxnRequest {
        compare: vec![is_new.clone()],
        success: ops([
            everything(),
            TxnOp::RequestPut(put("b", "2")),
            everything(),
            TxnOp::RequestDeleteRange(delete),
            everything(),
        ]),
        failure: vec![],
    };
    let outcome = apply(&mut keyspace, V3Op::Txn(txn.clone()));
    let response = txn_response(&keyspace, &outcome);
    assert!(response.succeeded && response.header.unwrap().revision == 3);
    assert_eq!(
        outcome.changes.iter().map(|change| (change.at.main, change.at.sub)).collect::<Vec<_>>(),
        [(3, 0), (3, 1)]
    );
    let keys = |at: usize| match response.responses[at].response.as_ref().unwrap() {
        TxnAnswer::ResponseRange(found) => {
            (found.header.unwrap().revision, found.kvs.iter().map(|kv| kv.key.clone()).collect::<Vec<_>>())
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(keys(0), (2, vec!["a".into()]));
    assert_eq!(keys(2), (3, vec!["a".into(), "b".into()]));
    assert_eq!(keys(4), (3, vec!["b".into()]));
    let outcome = apply(&mut keyspace, V3Op::Txn(txn));
    let again = txn_response(&keyspace, &outcome);
    assert!(!again.succeeded && again.responses.is_empty() && keyspace.revision() == 3);
}

#[test]
fn transaction_selection_is_unaffected_by_later_writes() {
    let mut keyspace = Keyspace::default();
    let archive = MemoryArchive::default();
    keyspace.records_mut().set_archive(Arc::new(archive.clone()));
    apply(&mut keyspace, V3Op::Put(put("a", "1")));
    archive.write(&mut keyspace);
    apply(&mut keyspace, V3Op::Put(put("b", "2")));
    let exists = Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Version as i32,
        key: "b".into(),
        ..Compare::default()
    };
    let everything = || TxnOp::RequestRange(range("\0", "\0", 0));
    let inner =
        TxnRequest { compare: vec![exists], success: ops([everything()]), failure: ops([everything()]) };
    let txn = TxnRequest { success: ops([everything(), TxnOp::RequestTxn(inner)]), ..TxnRequest::default() };
    let response = keyspace.plan_txn(&txn).unwrap();
    let selection = response.select(&keyspace, allowance::Allowance::UNLIMITED).unwrap();
    let range_cost = keyspace.select(&range("\0", "\0", 0)).unwrap().load_cost();
    assert_eq!(range_cost.reads, 1);
    assert_eq!(selection.cost.reads, 2);
    assert!(selection.cost.bytes > 2 * range_cost.bytes);
    let expected = keyspace.range(&range("\0", "\0", 0)).unwrap();
    assert_eq!(expected.kvs.len(), 2);

    apply(&mut keyspace, V3Op::Put(put("a", "3")));
    let TxnAnswer::ResponseTxn(answer) = response.load(selection).unwrap() else { panic!() };
    assert!(answer.succeeded && answer.header.unwrap().revision == 3);
    let found: Vec<_> = answer.responses.into_iter().map(|response| response.response.unwrap()).collect();
    let [TxnAnswer::ResponseRange(outer), TxnAnswer::ResponseTxn(inner)] = &found[..] else { panic!() };
    assert_eq!(*outer, expected);
    assert!(inner.succeeded);
    assert_eq!(inner.responses[0].response, Some(TxnAnswer::ResponseRange(expected)));
}

#[test]
fn expired_lease_deletes_its_keys_in_one_revision() {
    let mut keyspace = Keyspace::default();
    let timed = |now_ns, op| V3Request::internal(now_ns, op);
    let second = 1_000_000_000;
    let grant = V3Op::GrantLease(GrantLease { id: 7, ttl_s: 10 });
    assert_eq!(
        keyspace.apply(timed(second, grant.clone())).unwrap().result,
        Ok(V3Response::Granted { ttl_s: 10, revision: 1 })
    );
    assert_eq!(apply(&mut keyspace, grant).result, Err(V3Refusal::LeaseExists));
    for key in ["a", "b", "c"] {
        apply(&mut keyspace, V3Op::Put(PutRequest { lease: 7, ..put(key, "1") }));
    }
    apply(&mut keyspace, V3Op::Put(put("b", "free")));
    assert_eq!(keyspace.leases().get(7).unwrap().keys().count(), 2);
    assert_eq!(keyspace.leases().next_expiry(), Some(11 * second));
    keyspace.apply(timed(5 * second, V3Op::RenewLease(7))).unwrap();
    assert!(keyspace.apply(timed(14 * second, V3Op::ExpireLeases(9))).unwrap().changes.is_empty());
    let ended = keyspace.apply(timed(15 * second, V3Op::ExpireLeases(9))).unwrap();
    assert_eq!(ended.changes.iter().map(|change| change.at.main).collect::<Vec<_>>(), [6, 6]);
    assert!(keyspace.leases().is_empty());
    let put = V3Op::Put(PutRequest { lease: 7, ..put("a", "1") });
    assert_eq!(apply(&mut keyspace, put).result, Err(V3Refusal::LeaseNotFound));
    assert_eq!(apply(&mut keyspace, V3Op::RenewLease(7)).result, Ok(V3Response::Renewed(0)));
}

#[test]
fn requests_are_checked_as_in_etcd() {
    let txn_of = |inner: Vec<RequestOp>| TxnRequest { success: inner, ..TxnRequest::default() };
    let a = || TxnOp::RequestPut(put("a", "1"));
    let delete = |end: &'static str| {
        TxnOp::RequestDeleteRange(DeleteRangeRequest {
            key: "a".into(),
            range_end: end.into(),
            prev_kv: false,
        })
    };
    let nested =
        TxnOp::RequestTxn(TxnRequest { success: ops([a()]), failure: ops([a()]), ..TxnRequest::default() });
    for (txn, expected) in [
        (txn_of(ops([a()])), Ok(())),
        (txn_of(ops([a(), a()])), Err(V3Refusal::DuplicateKey)),
        (txn_of(ops([a(), delete("b")])), Err(V3Refusal::DuplicateKey)),
        (txn_of(ops([a(), delete("\0")])), Ok(())),
        (txn_of(ops([in_nested_txn(a()), in_nested_txn(delete("b"))])), Ok(())),
        (txn_of(ops([in_nested_txn(delete("b")), in_nested_txn(a())])), Err(V3Refusal::DuplicateKey)),
        (txn_of(ops([in_nested_txn(delete("b")), a()])), Err(V3Refusal::DuplicateKey)),
        (txn_of(ops([in_nested_txn(a()), delete("b")])), Err(V3Refusal::DuplicateKey)),
        (txn_of(ops([in_nested_txn(a()), in_nested_txn(a())])), Err(V3Refusal::DuplicateKey)),
        (txn_of(ops([nested.clone()])), Ok(())),
        (txn_of(ops([nested, a()])), Err(V3Refusal::DuplicateKey)),
        (
            txn_of(ops((0..129).map(|n| TxnOp::RequestPut(put(&n.to_string(), ""))))),
            Err(V3Refusal::TooManyOps),
        ),
        (txn_of(ops([TxnOp::RequestPut(put("", ""))])), Err(V3Refusal::NoKey)),
    ] {
        assert_eq!(check::txn(&txn, check::MAX_TXN_OPS), expected, "{txn:?}");
    }
    assert_eq!(
        check::put(&PutRequest { ignore_value: true, ..put("a", "1") }),
        Err(V3Refusal::ValueProvided)
    );
    assert_eq!(
        check::range(&RangeRequest { sort_order: 9, ..range("a", "", 0) }),
        Err(V3Refusal::InvalidSort)
    );
}

#[test]
fn revisions_that_are_skipped_count_as_compacted() {
    let mut keyspace = Keyspace::default();
    apply(&mut keyspace, V3Op::Put(put("a", "1")));
    apply(&mut keyspace, V3Op::Put(put("a", "2")));
    assert_eq!(keyspace.bump_revision(1000), Some(1003));
    let found = keyspace.range(&range("a", "", 0)).unwrap();
    assert_eq!((found.header.unwrap().revision, found.kvs[0].mod_revision), (1003, 3));
    for revision in [3, 1002] {
        let read = keyspace.range(&range("a", "", revision)).err();
        let watched = keyspace.changes_since(revision, 9).err();
        for refused in [read, watched] {
            assert!(matches!(refused, Some(V3Error::Refused(V3Refusal::Compacted))), "{refused:?}");
        }
    }
    assert!(keyspace.changes_since(1003, 9).unwrap().is_empty());
    assert_eq!(apply(&mut keyspace, V3Op::Put(put("b", "1"))).changes[0].at.main, 1004);
    assert_eq!(
        keyspace.bump_revision(i64::MAX - 1004),
        None,
        "a bump that leaves no revisions for later writes must fail"
    );
}

/// One step of the model-based test.
#[derive(Debug, Clone)]
enum KeyspaceStep {
    /// Puts a key (the first field) with a value (the second).
    Put(u8, u8),
    /// Deletes a range, given as its first key and its length.
    Delete(u8, u8),
    /// Puts two keys with the same value in one transaction.
    PutTwo(u8, u8, u8),
    /// Puts and deletes a key in the same revision.
    PutAndDelete(u8, u8),
    /// Compacts at this many revisions before the current one.
    Compact(u8),
    /// Prunes this many keys.
    Prune(u8),
    /// Writes the records to the archive.
    Write,
}

fn step() -> impl Strategy<Value = KeyspaceStep> {
    prop_oneof![
        6 => (0..8u8, any::<u8>()).prop_map(|(key, value)| KeyspaceStep::Put(key, value)),
        2 => (0..8u8, 0..4u8).prop_map(|(key, more)| KeyspaceStep::Delete(key, more)),
        2 => (0..8u8, 0..8u8, any::<u8>()).prop_map(|(a, b, value)| KeyspaceStep::PutTwo(a, b, value)),
        1 => (0..8u8, any::<u8>()).prop_map(|(key, value)| KeyspaceStep::PutAndDelete(key, value)),
        1 => (0..8u8).prop_map(KeyspaceStep::Compact),
        1 => (1..5u8).prop_map(KeyspaceStep::Prune),
        1 => Just(KeyspaceStep::Write),
    ]
}

fn name(key: u8) -> String {
    format!("k{key}")
}

type ModelState = BTreeMap<String, KeyValue>;

/// Checks how many keys each range has at each revision that can be read.
fn check_counts(keyspace: &Keyspace, states: &BTreeMap<i64, ModelState>) -> Result<(), TestCaseError> {
    for (revision, state) in states.iter().filter(|(revision, _)| **revision >= keyspace.compacted()) {
        for (from, end) in (0..8u8).flat_map(|from| (from + 1..9).map(move |end| (name(from), name(end)))) {
            let request = RangeRequest { count_only: true, ..range(&from, &end, *revision) };
            let count = usize::try_from(keyspace.range(&request).unwrap().count).unwrap();
            let expected = state.range(from.clone()..end.clone()).count();
            prop_assert_eq!(count, expected, "{}..{} at {}", from, end, revision);
        }
    }
    Ok(())
}

/// Puts a key in the model's state of a revision.
fn set(state: &mut ModelState, revision: i64, key: u8, value: u8) {
    let name = name(key);
    let before = state.get(&name).cloned().unwrap_or_default();
    let create_revision = if before.version == 0 { revision } else { before.create_revision };
    let kv = KeyValue {
        key: name.clone().into(),
        value: value.to_string().into(),
        create_revision,
        mod_revision: revision,
        version: before.version + 1,
        lease: 0,
    };
    state.insert(name, kv);
}

proptest! {
    #[test]
    fn every_uncompacted_revision_matches_the_model(steps in proptest::collection::vec(step(), 1..80)) {
        let mut keyspace = Keyspace::default();
        let archive = MemoryArchive::default();
        keyspace.records_mut().set_archive(Arc::new(archive.clone()));
        let mut states: BTreeMap<i64, ModelState> = BTreeMap::from([(FIRST_REVISION, ModelState::new())]);
        let mut changes = Vec::new();
        for step in steps {
            let revision = keyspace.revision();
            let mut state = states[&revision].clone();
            let outcome = match step {
                KeyspaceStep::Put(key, value) => {
                    set(&mut state, revision + 1, key, value);
                    apply(&mut keyspace, V3Op::Put(put(&name(key), &value.to_string())))
                }
                KeyspaceStep::PutTwo(a, b, value) if a != b => {
                    set(&mut state, revision + 1, a, value);
                    set(&mut state, revision + 1, b, value);
                    let success =
                        ops([a, b].map(|key| TxnOp::RequestPut(put(&name(key), &value.to_string()))));
                    apply(&mut keyspace, V3Op::Txn(TxnRequest { success, ..TxnRequest::default() }))
                }
                KeyspaceStep::PutAndDelete(key, value) => {
                    state.remove(&name(key));
                    let delete =
                        DeleteRangeRequest { key: name(key).into(), ..DeleteRangeRequest::default() };
                    let put = TxnOp::RequestPut(put(&name(key), &value.to_string()));
                    let success = ops([put, TxnOp::RequestDeleteRange(delete)].map(in_nested_txn));
                    let txn = TxnRequest { success, ..TxnRequest::default() };
                    prop_assert_eq!(check::txn(&txn, check::MAX_TXN_OPS), Ok(()));
                    apply(&mut keyspace, V3Op::Txn(txn))
                }
                KeyspaceStep::Delete(key, more) => {
                    let (key, range_end) = (name(key), name(key + more));
                    state.retain(|name, _| *name < key || *name >= range_end);
                    let key = key.into();
                    let range_end = range_end.into();
                    apply(
                        &mut keyspace,
                        V3Op::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }),
                    )
                }
                KeyspaceStep::Compact(back) => {
                    let request = CompactionRequest { revision: revision - i64::from(back), physical: false };
                    apply(&mut keyspace, V3Op::Compact(request))
                }
                KeyspaceStep::Prune(keys) => {
                    keyspace.prune(usize::from(keys));
                    continue;
                }
                KeyspaceStep::PutTwo(..) | KeyspaceStep::Write => {
                    archive.write(&mut keyspace);
                    continue;
                }
            };
            prop_assert_eq!(keyspace.revision(), revision + i64::from(!outcome.changes.is_empty()));
            states.insert(keyspace.revision(), state);
            changes.extend(outcome.changes);
        }
        for (revision, state) in &states {
            match keyspace.range(&range("\0", "\0", *revision)) {
                Ok(found) => {
                    let expected: Vec<_> = state.values().cloned().collect();
                    prop_assert_eq!(found.kvs, expected, "at {}", revision);
                }
                Err(V3Error::Refused(V3Refusal::Compacted)) => prop_assert!(*revision < keyspace.compacted()),
                Err(other) => return Err(TestCaseError::fail(other.to_string())),
            }
        }
        check_counts(&keyspace, &states)?;
        let from = keyspace.compacted().max(FIRST_REVISION + 1);
        let wanted: Vec<V3Change> = changes.iter().filter(|change| change.at.main >= from).cloned().collect();
        prop_assert_eq!(&keyspace.changes_since(from, usize::MAX).unwrap(), &wanted);
        for change in &wanted {
            let before = keyspace.prev_kv(&change.kv().key, change.at.main).unwrap();
            let key = std::str::from_utf8(&change.kv().key).unwrap();
            let was = states.range(..change.at.main).next_back().and_then(|(_, state)| state.get(key));
            let is_known = change.at.main > keyspace.compacted().max(FIRST_REVISION);
            prop_assert_eq!(before.as_ref(), was.filter(|_| is_known));
        }
        // A snapshot depends only on the logical state, not on the progress of pruning and archiving.
        let before = snapshot_records(&keyspace);
        archive.write(&mut keyspace);
        prop_assert_eq!(&snapshot_records(&keyspace), &before);
        while keyspace.prune(1).is_some() {}
        prop_assert_eq!(&snapshot_records(&keyspace), &before);
        // The archive has the same records as the snapshot, and restoring them yields the same keyspace.
        archive.write(&mut keyspace);
        let stored: Vec<(Revision, KeyRecord)> = archive.0.lock().unwrap().clone().into_iter().collect();
        prop_assert_eq!(&stored, &before);
        let mut restoring = KeyspaceRestorer::new(&keyspace.summary(0), &StoredLeases::new());
        for (at, record) in &stored {
            restoring.add(*at, record);
        }
        let mut restored = restoring.finish();
        prop_assert_eq!(restored.digest(), keyspace.digest());
        check_counts(&restored, &states)?;
        prop_assert_eq!(restored.hash_until(0), keyspace.hash_until(0));
        // Both still know every record, so a compaction leaves only those of the live keys.
        restored.records_mut().set_archive(Arc::new(archive.clone()));
        for keyspace in [&mut keyspace, &mut restored] {
            keyspace.bump_revision(1).unwrap();
            prop_assert_eq!(snapshot_records(keyspace).len(), keyspace.len());
            while keyspace.prune(1).is_some() {
                prop_assert_eq!(snapshot_records(keyspace).len(), keyspace.len());
            }
        }
    }
}

fn snapshot_records(keyspace: &Keyspace) -> Vec<(Revision, KeyRecord)> {
    let mut records = Vec::new();
    let result = keyspace.freeze(0).for_each(|at, record| {
        let mut stored = Vec::new();
        stored::encode(at, record, &mut stored);
        records.push(stored::decode(&stored).unwrap());
        Ok::<_, ArchiveError>(())
    });
    result.unwrap();
    records
}

proptest! {
    /// Some records are in the archive, and keys change between the chunks.
    #[test]
    fn range_chunks_respect_limits_and_add_up_to_the_response(
        writes in proptest::collection::vec(
            ("[a-d\\x00]{1,2}", proptest::option::of("v{0,40}"), any::<bool>()), 0..40,
        ),
        (key, end) in ("[a-c\\x00]", "[a-e\\x00]?"),
        (back, limit, keys_only, count_only) in
            (0..5_i64, -1..9_i64, any::<bool>(), proptest::bool::weighted(0.1)),
        (keys, bytes) in (1..6_usize, 1..80_usize),
    ) {
        let mut keyspace = Keyspace::default();
        let archive = MemoryArchive::default();
        keyspace.records_mut().set_archive(Arc::new(archive.clone()));
        let write = |keyspace: &mut Keyspace, (key, value, is_archived): &(String, Option<String>, bool)| {
            let delete = DeleteRangeRequest { key: key.clone().into(), ..DeleteRangeRequest::default() };
            apply(
                keyspace,
                value.as_ref().map_or(V3Op::DeleteRange(delete), |value| V3Op::Put(put(key, value))),
            );
            if *is_archived {
                archive.write(keyspace);
            }
        };
        let (before, meanwhile) = writes.split_at(writes.len() * 3 / 4);
        for step in before {
            write(&mut keyspace, step);
        }
        let revision = if back == 0 { 0 } else { keyspace.revision() - back };
        let request = RangeRequest { limit, keys_only, count_only, ..range(&key, &end, revision) };
        let whole = keyspace.range(&request).unwrap();

        let mut cursor = keyspace.open_range(&request).unwrap();
        let mut kvs = Vec::new();
        let mut meanwhile = meanwhile.iter();
        let mut last = loop {
            if let Some(step) = meanwhile.next() {
                write(&mut keyspace, step);
            }
            let (chunk, rest) =
                keyspace.select_chunk(cursor, ChunkSize { keys, bytes }).unwrap().load().unwrap();
            let before_last: usize =
                chunk.kvs.iter().rev().skip(1).map(|kv| kv.key.len() + kv.value.len()).sum();
            prop_assert!(chunk.kvs.len() <= keys && before_last < bytes);
            kvs.extend_from_slice(&chunk.kvs);
            let Some(rest) = rest else { break chunk };
            prop_assert_eq!((chunk.header, chunk.count, chunk.more), (None, 0, false));
            cursor = rest;
        };
        last.kvs = kvs;
        prop_assert_eq!(last, whole);

        // A measured range has the predicted size. If the member prunes in spite of it, it may lose keys, but
        // never gains others.
        let request = RangeRequest { revision: 0, ..request };
        let whole = keyspace.range(&request).unwrap();
        if let Some(MeasuredRange { head, bytes: expected, cursor }) =
            keyspace.open_if_large(&request, 0).unwrap()
        {
            prop_assert_eq!(head.encoded_len() + expected, whole.encoded_len());
            meanwhile.for_each(|step| write(&mut keyspace, step));
            let revision = keyspace.revision();
            apply(&mut keyspace, V3Op::Compact(CompactionRequest { revision, physical: false }));
            keyspace.release_history();
            while keyspace.prune(usize::MAX).is_some() {}
            let mut rest = Some(cursor);
            let mut kvs = Vec::new();
            while let Some(cursor) = rest {
                let chunk;
                (chunk, rest) =
                    keyspace.select_chunk(cursor, ChunkSize { keys, bytes }).unwrap().load().unwrap();
                kvs.extend(chunk.kvs);
            }
            prop_assert!(kvs.iter().all(|kv| whole.kvs.contains(kv)));
            let is_unchanged = revision == head.header.unwrap().revision;
            let merged = RangeResponse { kvs, ..head };
            prop_assert!(!is_unchanged || merged == whole);
        }
    }
}

#[test]
fn keys_only_range_does_not_load_or_retain_values() {
    let mut keyspace = Keyspace::default();
    let archive = MemoryArchive::default();
    keyspace.records_mut().set_archive(Arc::new(archive.clone()));
    for _ in 0..2 {
        apply(&mut keyspace, V3Op::Put(put("a", &"v".repeat(10_000))));
    }
    archive.write(&mut keyspace);
    assert!(keyspace.select(&range("a", "b", 0)).unwrap().load_cost().bytes > 10_000);
    for (revision, reads) in [(3, 0), (2, 1)] {
        let request = RangeRequest { keys_only: true, ..range("a", "b", revision) };
        let cost = keyspace.select(&request).unwrap().load_cost();
        assert!(cost.reads == reads && cost.bytes < 100, "{cost:?}");
        let whole = keyspace.range(&range("a", "b", revision)).unwrap().kvs.remove(0);
        assert_eq!(keyspace.range(&request).unwrap().kvs, [KeyValue { value: Bytes::new(), ..whole }]);
    }
}
