#![allow(clippy::unwrap_used, reason = "tests")]

//! Compares responses that are loaded later with a model that builds them at once, in the plainest way.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::response_op::Response as KvResponse;
use etcd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use etcd_proto::mvccpb::KeyValue;
use proptest::prelude::*;

use super::allowance::{Allowance, ResponseFormat};
use super::index::KeyRange;
use super::request::{V3Op, V3Request, V3Response};
use super::response::UnloadedResponse;
use super::tests::MemoryArchive;
use super::write::header;
use super::{Keyspace, V3Error, V3Refusal, order};

/// A full copy of the keys at each revision, from revision 0 on.
#[derive(Debug)]
struct Model(Vec<BTreeMap<Bytes, KeyValue>>);

/// A transaction that the model is executing.
struct ModelTxn<'a> {
    past: &'a [BTreeMap<Bytes, KeyValue>],
    keys: BTreeMap<Bytes, KeyValue>,
    has_written: bool,
}

impl Model {
    fn run(&mut self, txn: &TxnRequest) -> KvResponse {
        let mut run = ModelTxn { past: &self.0, keys: self.0.last().unwrap().clone(), has_written: false };
        let response = run.txn(txn);
        let response = TxnResponse { header: Some(run.header()), ..response };
        if run.has_written {
            self.0.push(run.keys);
        }
        KvResponse::ResponseTxn(response)
    }
}

impl ModelTxn<'_> {
    fn header(&self) -> ResponseHeader {
        header(i64::try_from(self.past.len()).unwrap() - i64::from(!self.has_written))
    }

    fn txn(&mut self, txn: &TxnRequest) -> TxnResponse {
        let respond = |op: &RequestOp| ResponseOp { response: op.request.as_ref().map(|op| self.op(op)) };
        let responses = txn.success.iter().map(respond).collect();
        TxnResponse { header: Some(ResponseHeader::default()), succeeded: true, responses }
    }

    fn op(&mut self, op: &TxnOp) -> KvResponse {
        match op {
            TxnOp::RequestTxn(inner) => KvResponse::ResponseTxn(self.txn(inner)),
            TxnOp::RequestRange(range) => KvResponse::ResponseRange(self.range(range)),
            TxnOp::RequestPut(put) => {
                self.has_written = true;
                let revision = self.header().revision;
                let old = self.keys.get(&put.key).cloned();
                let kv = KeyValue {
                    key: put.key.clone(),
                    value: put.value.clone(),
                    create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
                    mod_revision: revision,
                    version: old.as_ref().map_or(1, |old| old.version + 1),
                    lease: 0,
                };
                self.keys.insert(put.key.clone(), kv);
                let prev_kv = if put.prev_kv { old } else { None };
                KvResponse::ResponsePut(PutResponse { header: Some(self.header()), prev_kv })
            }
            TxnOp::RequestDeleteRange(delete) => {
                let range = KeyRange::new(&delete.key, &delete.range_end);
                let old: Vec<_> = self.keys.values().filter(|kv| range.contains(&kv.key)).cloned().collect();
                self.keys.retain(|key, _| !range.contains(key));
                self.has_written |= !old.is_empty();
                let deleted = i64::try_from(old.len()).unwrap();
                let prev_kvs = if delete.prev_kv { old } else { Vec::new() };
                let header = Some(self.header());
                KvResponse::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
        }
    }

    fn range(&self, request: &RangeRequest) -> RangeResponse {
        let revision = usize::try_from(request.revision).unwrap();
        let keys = if revision == 0 { &self.keys } else { &self.past[revision] };
        let range = KeyRange::new(&request.key, &request.range_end);
        let mut kvs: Vec<_> = keys.values().filter(|kv| range.contains(&kv.key)).cloned().collect();
        let count = i64::try_from(kvs.len()).unwrap();

        let is_within = |number, min, max| number >= min && (max == 0 || number <= max);
        kvs.retain(|kv| {
            !request.count_only
                && is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && is_within(kv.create_revision, request.min_create_revision, request.max_create_revision)
        });
        kvs.sort_by(|one, other| {
            let order = match request.sort_target() {
                SortTarget::Key => one.key.cmp(&other.key),
                SortTarget::Version => one.version.cmp(&other.version),
                SortTarget::Create => one.create_revision.cmp(&other.create_revision),
                SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
                SortTarget::Value => one.value.cmp(&other.value),
            };
            if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
        });

        let limit = if request.limit > 0 { usize::try_from(request.limit).unwrap() } else { usize::MAX };
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        RangeResponse { header: Some(self.header()), kvs, more, count }
    }
}

fn key() -> impl Strategy<Value = Bytes> {
    "[a-h]".prop_map(Bytes::from)
}

fn range_end() -> impl Strategy<Value = Bytes> {
    "[c-i\\x00]?".prop_map(Bytes::from)
}

/// The large values make a sort by value take several batches.
fn put() -> impl Strategy<Value = TxnOp> {
    let value = (0..3_u8, prop_oneof![4 => Just(1), 1 => Just(150_000)]);
    (key(), value, any::<bool>()).prop_map(|(key, (byte, length), prev_kv)| {
        TxnOp::RequestPut(PutRequest { key, value: vec![byte; length].into(), prev_kv, ..Default::default() })
    })
}

fn range() -> impl Strategy<Value = TxnOp> {
    let sometimes = || prop_oneof![4 => Just(0), 1 => 1..12_i64];
    let filters = [sometimes(), sometimes(), sometimes(), sometimes()];
    let flags = (any::<bool>(), prop::bool::weighted(0.1));
    ((key(), range_end()), (sometimes(), -1..4_i64), (0..3, 0..5), filters, flags).prop_map(
        |((key, range_end), (revision, limit), (sort_order, sort_target), filters, flags)| {
            TxnOp::RequestRange(RangeRequest {
                key,
                range_end,
                revision,
                limit,
                sort_order,
                sort_target,
                min_mod_revision: filters[0],
                max_mod_revision: filters[1],
                min_create_revision: filters[2],
                max_create_revision: filters[3],
                keys_only: flags.0,
                count_only: flags.1,
                serializable: false,
            })
        },
    )
}

fn txn_of(ops: Vec<TxnOp>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn txn() -> impl Strategy<Value = TxnRequest> {
    let delete = (key(), range_end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| {
        TxnOp::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
    });
    let op = prop_oneof![8 => put(), 8 => range(), 1 => delete].prop_recursive(2, 8, 3, |inner| {
        prop::collection::vec(inner, 0..4).prop_map(|ops| TxnOp::RequestTxn(txn_of(ops)))
    });
    prop::collection::vec(op, 0..5).prop_map(txn_of)
}

fn write(keyspace: &mut Keyspace, txn: TxnRequest) -> Result<UnloadedResponse, V3Refusal> {
    let response = keyspace.apply(V3Request::internal(0, V3Op::Txn(txn))).unwrap().result?;
    let V3Response::Kv(response) = response else { panic!("{response:?}") };
    Ok(response)
}

fn compact(keyspace: &mut Keyspace) {
    let request = CompactionRequest { revision: keyspace.revision(), physical: false };
    keyspace.apply(V3Request::internal(0, V3Op::Compact(request))).unwrap();
}

proptest! {
    #[test]
    fn a_response_is_the_same_whenever_it_is_loaded(
        steps in prop::collection::vec((txn(), prop::bool::weighted(0.3)), 1..25),
    ) {
        let mut keyspace = Keyspace::default();
        let archive = MemoryArchive::default();
        keyspace.records_mut().set_archive(Arc::new(archive.clone()));
        let mut model = Model(vec![BTreeMap::new(); 2]);
        let mut responses = Vec::new();
        for (txn, is_archived) in steps {
            let planned = keyspace.plan_txn(&txn);
            let Ok(response) = write(&mut keyspace, txn.clone()) else { continue };
            let expected = model.run(&txn);
            if super::check::as_read_only(&txn).is_some() {
                prop_assert_eq!(&planned.unwrap().load_from(&keyspace).unwrap(), &expected);
            }
            prop_assert_eq!(&response.load_from(&keyspace).unwrap(), &expected);
            responses.push((response, expected));
            if is_archived {
                archive.write(&mut keyspace);
            }
        }

        compact(&mut keyspace);
        while keyspace.prune(3).is_some() {}
        archive.write(&mut keyspace);
        for (response, expected) in &responses {
            let selection = response.select(&keyspace, Allowance::UNLIMITED).unwrap();
            prop_assert!(selection.cost.bytes >= expected.encoded_len() - 4, "{:?}", selection.cost);
            prop_assert_eq!(&response.load(selection).unwrap(), expected);
        }

        // If the member prunes all the same, a response may be lost, but it is never wrong.
        keyspace.release_history();
        while keyspace.prune(3).is_some() {}
        archive.write(&mut keyspace);
        for (response, expected) in &responses {
            match response.load_from(&keyspace) {
                Ok(loaded) => prop_assert_eq!(&loaded, expected),
                Err(error) => prop_assert!(matches!(error, V3Error::Refused(V3Refusal::Compacted))),
            }
        }
    }

    #[test]
    fn the_lowest_ranks_equal_the_start_of_a_stable_sort(
        ranks in prop::collection::vec(-20..20_i64, 0..400),
        wanted in 1..12_usize,
    ) {
        let items = || ranks.iter().copied().zip(0..);
        let mut expected: Vec<(i64, usize)> = items().collect();
        expected.sort_unstable();
        let expected: Vec<usize> = expected.into_iter().take(wanted).map(|(_, position)| position).collect();
        let found: Vec<usize> = order::lowest_ranked(items(), wanted, wanted).unwrap().collect();
        prop_assert_eq!(found, expected);
        prop_assert_eq!(order::lowest_ranked(items(), 50, 49).is_err(), ranks.len() >= 50);
    }
}

/// Returns a keyspace with a hundred archived values of 10 kB, and a request for all of them.
fn archived_keys() -> (Keyspace, RangeRequest) {
    let mut keyspace = Keyspace::default();
    let archive = MemoryArchive::default();
    keyspace.records_mut().set_archive(Arc::new(archive.clone()));
    for number in 0..100 {
        let key = format!("k{number}").into();
        let put = PutRequest { key, value: vec![number; 10_000].into(), ..PutRequest::default() };
        write(&mut keyspace, txn_of(vec![TxnOp::RequestPut(put)])).unwrap();
    }
    archive.write(&mut keyspace);
    (keyspace, RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() })
}

#[test]
fn a_sorted_range_needs_memory_only_for_its_result() {
    let (keyspace, all) = archived_keys();
    let allowance = Allowance::new(100_000, ResponseFormat::PROTOBUF);
    for sort_target in 0..5 {
        let sorted = RangeRequest { sort_target, sort_order: SortOrder::Descend as i32, ..all.clone() };
        let select = |limit| {
            let response = keyspace.plan_range(&RangeRequest { limit, ..sorted.clone() }).unwrap();
            response.select(&keyspace, allowance).map(|selection| selection.cost.reads)
        };
        let reads = if sorted.sort_target() == SortTarget::Value { 100 } else { 2 };
        assert_eq!(select(2), Ok(reads), "{sorted:?}");
        assert_eq!(select(0), Err(V3Refusal::ResponseTooLarge), "{sorted:?}");
    }
}

#[test]
fn only_responses_from_before_a_compaction_delay_its_pruning() {
    let (mut keyspace, all) = archived_keys();
    let read = txn_of(vec![TxnOp::RequestRange(all)]);
    let earlier = write(&mut keyspace, read.clone()).unwrap();
    assert_eq!(keyspace.history_held_at(), None);

    compact(&mut keyspace);
    let later = write(&mut keyspace, read).unwrap();
    while keyspace.prune(10).is_some() {}
    assert_eq!(keyspace.history_held_at(), Some(0));
    assert!(!keyspace.has_removed(keyspace.compacted()));
    drop(earlier);
    assert_eq!(keyspace.history_held_at(), None);
    while keyspace.prune(10).is_some() {}
    assert!(keyspace.has_removed(keyspace.compacted()));
    assert!(later.load_from(&keyspace).is_ok());
}

#[test]
fn a_large_list_keeps_its_revision_through_compactions() {
    let (mut keyspace, all) = archived_keys();
    let expected = keyspace.range(&all).unwrap().kvs;
    let mut cursor = Some(keyspace.open_if_large(&all, 0).unwrap().unwrap().cursor);
    let mut listed = Vec::new();
    while let Some(rest) = cursor {
        let put = PutRequest { key: "k99".into(), ..PutRequest::default() };
        write(&mut keyspace, txn_of(vec![TxnOp::RequestPut(put)])).unwrap();
        compact(&mut keyspace);
        while keyspace.prune(10).is_some() {}

        // A snapshot has only what the last compaction has left.
        let mut records = 0;
        let counted = keyspace.freeze(0).for_each(|_, _| {
            records += 1;
            Ok::<_, V3Error>(())
        });
        assert_eq!(counted.map(|()| records).unwrap(), 100);

        let size = super::chunks::ChunkSize { keys: 30, bytes: usize::MAX };
        let (chunk, rest) = keyspace.select_chunk(rest, size).unwrap().load().unwrap();
        listed.extend(chunk.kvs);
        cursor = rest;
    }
    assert!(listed.eq(&expected), "the list has {} keys", listed.len());

    let held_memory = keyspace.memory();
    while keyspace.prune(10).is_some() {}
    assert!(keyspace.memory() < held_memory);
}

/// Every member applies each entry, and replays it after a restart, whatever the size of its response.
#[test]
fn applying_a_request_loads_no_part_of_its_response() {
    let (mut keyspace, all) = archived_keys();
    keyspace.records_mut().set_archive(Arc::new(MemoryArchive::default()));
    let put = PutRequest { key: "k1".into(), prev_kv: true, ..PutRequest::default() };
    let delete = DeleteRangeRequest { key: "k2".into(), range_end: "l".into(), prev_kv: true };
    let ops = vec![TxnOp::RequestRange(all), TxnOp::RequestPut(put), TxnOp::RequestDeleteRange(delete)];

    let response = write(&mut keyspace, txn_of(ops)).unwrap();
    assert_eq!(keyspace.len(), 12);
    assert!(matches!(response.load_from(&keyspace), Err(V3Error::Archive(_))), "the records must be missing");
}
