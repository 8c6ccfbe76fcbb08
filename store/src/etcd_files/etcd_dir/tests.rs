//! Tests the parsing of etcd's WAL and snapshot files, and the replay of v2 requests and membership changes.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;

use super::wal::{
    CRC, ENTRY, HARD_STATE, IDENTITY, SNAPSHOT, WalHardState, WalIdentity, WalRecord, WalSnapshot,
};
use super::*;
use crate::etcd_files::bolt::{Bucket, ElementVisitor, Layout};
use crate::keyspace::v2::TreeOp;

fn record(kind: i64, crc: u32, data: &[u8]) -> Vec<u8> {
    WalRecord { kind, crc, data: data.to_vec() }.framed()
}

fn entry(index: u64, data: &[u8]) -> Vec<u8> {
    WalEntry { kind: 0, term: 1, index, data: data.to_vec() }.encode_to_vec()
}

/// Builds a WAL file with these entries, continuing the running checksum `crc`. Also returns the new
/// checksum.
fn file(mut crc: u32, entries: &[Vec<u8>]) -> (Vec<u8>, u32) {
    let mut file = record(CRC, crc, b"");
    for data in entries {
        crc = crc32c::crc32c_append(crc, data);
        file.extend(record(ENTRY, crc, data));
    }
    (file, crc)
}

#[test]
fn log_spans_files_and_only_the_last_may_be_torn() {
    let (one, crc) = file(0, &[entry(1, b"a"), entry(2, b"b"), entry(3, b"lost")]);
    // Another leader wrote entry 3 again.
    let (two, _) = file(crc, &[entry(3, b"c"), entry(4, b"dd")]);
    let read = |one: &[u8], two: &[u8]| {
        let mut log = WalContent::default();
        log.read(one, false)?;
        log.read(two, true)?;
        Ok::<_, &str>(log.entries.into_iter().map(|entry| entry.data).collect::<Vec<_>>())
    };
    let all = [b"a".to_vec(), b"b".to_vec(), b"c".to_vec(), b"dd".to_vec()];
    assert_eq!(read(&one, &[two.clone(), vec![0; 64]].concat()).unwrap(), all);
    for cut in two.len() - 20..two.len() - 8 {
        assert_eq!(read(&one, &two[..cut]).unwrap(), all[..3]);
    }
    assert_eq!(read(&one[..one.len() - 10], &two), Err("it is damaged"));
    let mut bad = one.clone();
    bad[30] ^= 1;
    assert_eq!(read(&bad, &two), Err("it is damaged"));

    // Even in the last file, only a record with an unwritten sector counts as torn.
    let long = entry(5, &[7; 2000]);
    let (three, _) = file(0, &[entry(1, b"a"), long, entry(6, b"e")]);
    let read_modified = |change: &dyn Fn(&mut [u8])| {
        let mut changed = three.clone();
        change(&mut changed);
        read(&[], &changed)
    };
    assert_eq!(read_modified(&|_| {}).unwrap().len(), 3);
    assert_eq!(read_modified(&|file| file[1024..1536].fill(0)).unwrap(), all[..1]);
    assert_eq!(read_modified(&|file| file[1100] ^= 1), Err("it is damaged"));
}

#[test]
fn only_the_v3_requests_that_are_not_needed_lose_their_data() {
    // A `PutRequest` of the key `a`, in an `InternalRaftRequest`.
    const PUT_A: &[u8] = b"\x22\x03\x0a\x01a";
    let (file, _) = file(0, &[entry(1, PUT_A), entry(2, SET_A), entry(3, PUT_A)]);
    let mut log = WalContent::with_v3_after(2);
    log.read(&file[..], true).unwrap();

    let kept: Vec<&[u8]> = log.entries.iter().map(|entry| &entry.data[..]).collect();
    assert_eq!(kept, [&[][..], SET_A, PUT_A]);
    assert_eq!(log.checksums[&1], log.checksums[&3]);
}

#[test]
fn directory_without_a_log_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let error = read(dir.path()).unwrap_err().to_string();
    assert!(error.contains("is not a data directory of etcd"), "{error}");
}

#[test]
fn damaged_and_missing_files_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let member = dir.path().join("member");
    std::fs::create_dir_all(member.join("wal")).unwrap();
    std::fs::create_dir_all(member.join("snap")).unwrap();
    let log = member.join("wal/0000000000000000-0000000000000000.wal");
    std::fs::write(&log, file(0, &[entry(7, b"")]).0).unwrap();
    assert!(read(dir.path()).unwrap_err().to_string().contains("entries 1 to 6"));
    std::fs::write(member.join("snap/0000000000000001-0000000000000006.snap"), "no snapshot").unwrap();
    let error = read(dir.path()).unwrap_err().to_string();
    assert!(error.contains("0006.snap: it is damaged"), "{error}");
}

/// A v2 request that sets `/1/a` to `b`.
const SET_A: &[u8] = b"\x08\x01\x12\x03PUT\x1a\x04/1/a\x22\x01b";

/// Creates the directory of member 1 of cluster 7, whose log has these entries.
fn member_with(entries: &[WalEntry], commit: u64) -> tempfile::TempDir {
    member_with_snapshots(entries, &[], commit)
}

fn member_with_snapshots(entries: &[WalEntry], snapshots: &[WalSnapshot], commit: u64) -> tempfile::TempDir {
    let mut records = vec![(IDENTITY, WalIdentity { member: 1, cluster: 7 }.encode_to_vec())];
    records.extend(entries.iter().map(|entry| (ENTRY, entry.encode_to_vec())));
    records.extend(snapshots.iter().map(|snapshot| (SNAPSHOT, snapshot.encode_to_vec())));
    records.push((HARD_STATE, WalHardState { term: 1, commit }.encode_to_vec()));
    let mut crc = 0;
    let mut log = Vec::new();
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        log.extend(record(kind, crc, &data));
    }

    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("snap")).unwrap();
    fs::create_dir(dir.path().join("wal")).unwrap();
    fs::write(dir.path().join("wal/0000000000000000-0000000000000000.wal"), log).unwrap();
    dir
}

#[test]
fn entries_after_the_commit_index_are_applied() {
    let add = |node: u64| {
        let member = format!(r#"{{"peerURLs":["http://{node}"]}}"#).into();
        let data = members::ConfChange { kind: 0, node, member }.encode_to_vec();
        WalEntry { kind: 1, term: 1, index: node, data }
    };
    let set = WalEntry { kind: 0, term: 2, index: 4, data: SET_A.to_vec() };
    let Contents { tree, log, .. } = read(member_with(&[add(1), add(2), add(3), set], 2).path()).unwrap();
    assert!(tree.get("/1/a", false).is_ok());
    assert_eq!((log.cluster, log.member), (7, 1));
    assert_eq!(log.last, EntryId { term: 2, index: 4 });
    assert_eq!(log.voter_sets, [BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])]);
}

#[test]
fn tail_of_the_newest_log_replaces_entries_that_were_never_committed() {
    let empty = |term, index| WalEntry { kind: 0, term, index, data: Vec::new() };
    let set = WalEntry { kind: 0, term: 2, index: 3, data: SET_A.to_vec() };
    let newest = member_with(&[empty(1, 1), empty(2, 2), set], 3);
    let behind = member_with(&[1, 2, 3, 4].map(|index| empty(1, index)), 1);

    let tail = tail_after(newest.path(), 1).unwrap().unwrap();
    let Contents { tree, log, .. } = read_with_tail(behind.path(), &tail).unwrap();
    assert!(tree.get("/1/a", false).is_ok());
    assert_eq!(log.last, EntryId { term: 2, index: 3 });

    let too_short = tail_after(newest.path(), 2).unwrap().unwrap();
    let far_behind = member_with(&[empty(1, 1)], 1);
    assert!(matches!(read_with_tail(far_behind.path(), &too_short), Err(EtcdDirError::Gap(2, 2))));
}

#[test]
fn snapshot_from_the_leader_replaces_the_log_and_the_database() {
    let never_committed = |index| WalEntry { kind: 0, term: 1, index, data: SET_A.to_vec() };
    let dir = member_with(&[1, 2, 3].map(never_committed), 2);
    let keys = r#"{"CurrentIndex": 0, "Root": {"CreatedIndex": 0, "ModifiedIndex": 0, "Value": "",
        "ExpireTime": "0001-01-01T00:00:00Z", "Children": {}}}"#;
    let data =
        EtcdSnapshot { data: keys.into(), metadata: Some(Metadata { voters: None, index: 2, term: 5 }) };
    let data = data.encode_to_vec();
    let snapshot = SnapFile { crc: crc32c::crc32c(&data), data }.encode_to_vec();
    fs::write(dir.path().join("snap/0000000000000005-0000000000000002.snap"), snapshot).unwrap();
    let received = dir.path().join("snap/0000000000000002.snap.db");
    fs::write(&received, "").unwrap();
    fs::write(dir.path().join("snap/db"), "").unwrap();

    let Contents { tree, database, log, .. } = read(dir.path()).unwrap();
    assert!(tree.get("/1/a", false).is_err());
    assert_eq!(database, Some(received));
    assert_eq!(log.last, EntryId { term: 5, index: 2 });
    assert_eq!(tail_after(dir.path(), 1).unwrap(), None);
}

/// The `meta` bucket of etcd's database.
struct Meta {
    applied: u64,
    storage_version: Option<&'static str>,
}

impl Bucket for Meta {
    fn for_each(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        visit(b"consistent_index", &self.applied.to_be_bytes())?;
        self.storage_version.map_or(Ok(()), |version| visit(b"storageVersion", version.as_bytes()))
    }
}

#[test]
fn snapshot_file_is_not_needed_if_the_database_has_all_keys() {
    let snapshot = |index| {
        let members = Some(ConfState { voters: vec![1, 2, 0xab], learners: vec![4] });
        WalSnapshot { index, term: 2, members }
    };
    let entries = [51, 52, 53].map(|index| WalEntry { kind: 0, term: 2, index, data: Vec::new() });
    // The last snapshot is beyond the commit index.
    let dir = member_with_snapshots(&entries, &[40, 52, 60].map(snapshot), 53);
    let read_with = |applied, storage_version| {
        let meta = Meta { applied, storage_version };
        let layout = Layout::new([("meta", &meta as &dyn Bucket)]).unwrap();
        layout.write(&mut fs::File::create(dir.path().join("snap/db")).unwrap()).unwrap();
        read(dir.path())
    };

    let log = read_with(52, Some("3.8.0")).unwrap().log;
    assert_eq!(log.last, EntryId { term: 2, index: 53 });
    assert_eq!(log.voter_sets, [BTreeSet::from([1, 2, 0xab])]);

    assert!(matches!(read_with(45, Some("3.8.0")), Err(EtcdDirError::Gap(1, 50))), "the database is behind");
    assert!(matches!(read_with(52, None), Err(EtcdDirError::Gap(1, 50))), "v2 keys may be missing");
}

#[test]
fn directory_from_etcdutl_is_recognized_without_a_snapshot_file() {
    let member = br#"{"id":1,"name":"a","peerURLs":["http://a"]}"#.to_vec();
    let data = members::ConfChange { kind: 0, node: 1, member }.encode_to_vec();
    let added = [WalEntry { kind: 1, term: 1, index: 1, data }];
    for (index, is_restored) in [(1, true), (0, false)] {
        let dir = member_with_snapshots(&added, &[WalSnapshot { index, term: index, members: None }], 1);
        assert_eq!(restored_members(dir.path(), &dir.path().join("wal")).is_some(), is_restored);
    }
}

#[test]
fn invalid_utf8_is_replaced_as_in_etcd() {
    let data = b"\x08\x01\x12\x03PUT\x1a\x04/1/a\x22\x02b\xff";
    let EntryContent::V2(steps) =
        requests::read(&WalEntry { kind: 0, term: 1, index: 1, data: data.to_vec() })
    else {
        panic!("expected a v2 request")
    };
    assert!(matches!(
        &steps[..],
        [requests::TreeChange::Change(TreeOp::Set { value, .. })] if value == "b\u{fffd}"
    ));
}

#[test]
fn rejected_membership_changes_do_not_advance_the_index() {
    let add = 0;
    let remove = 1;
    let update = 2;
    let add_learner = 3;
    let a = r#"{"id":1,"peerURLs":["http://a"]}"#;
    let c = r#"{"id":3,"peerURLs":["http://c"],"isLearner":true}"#;
    let promoted = r#"{"id":3,"peerURLs":null,"isPromote":true}"#;
    let mut tree = Tree::new();
    // Each case has the kind of change, the member's ID and JSON, and the expected increase of the v2 index.
    for (kind, node, member, events) in [
        (add, 1, a, 1),
        (add, 2, a, 0),
        (remove, 9, "", 0),
        (update, 9, a, 0),
        (add, 9, promoted, 0),
        (add_learner, 3, c, 1),
        (update, 3, a, 0),
        (add, 3, promoted, 1),
        (add, 3, promoted, 0),
        (update, 1, a, 1),
        (remove, 3, "", 2),
        (add_learner, 3, c, 0),
    ] {
        let before = tree.index();
        let change = members::ConfChange { kind, node, member: member.into() };
        change.apply(&mut tree);
        assert_eq!(tree.index() - before, events, "{change:?}");
    }
}

#[test]
fn unwrapped_etcd_2_entries_are_decoded() {
    // The bytes encode `Request { ID: 1, Method: method, Path: "/1/a", Val: "b", Dir: false
    // }`, which must not be mistaken for an `InternalRaftRequest`.
    let read = |method: &[u8]| {
        let data = [b"\x08\x01\x12", method, b"\x1a\x04/1/a\x22\x01b\x28\x00"].concat();
        match requests::read(&WalEntry { kind: 0, term: 1, index: 1, data }) {
            EntryContent::V2(steps) => steps,
            _ => panic!("expected a v2 request"),
        }
    };
    let path = "/1/a".to_owned();
    let value = "b".to_owned();
    let create = TreeOp::Create {
        path: path.clone(),
        dir: false,
        value: value.clone(),
        expires_ns: None,
        in_order: true,
    };
    assert_eq!(read(b"\x04POST"), [requests::TreeChange::Change(create)]);
    let set = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
    assert_eq!(read(b"\x03PUT"), [requests::TreeChange::Change(set)]);
}
