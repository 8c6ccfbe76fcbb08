//! Tests that backups preserve both keyspaces, the v3 leases and the users.

use std::sync::Arc;

use etcd_proto::etcdserverpb::{AuthUserGrantRoleRequest, CompactionRequest, DeleteRangeRequest, PutRequest};

use super::*;
use crate::auth::UserRefusal;
use crate::auth::change::{NewUser, UserChange, UserChangeKind};
use crate::keyspace::v2::TreeOp;
use crate::keyspace::v3::records::RecentRecords;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
use crate::state_machine::Position;
use crate::state_machine::membership::{Member, Membership};
use crate::storage::fingerprint::fingerprint;
use crate::wire::command::{Command, CommandWithId, RequestId};

fn machine(commands: impl IntoIterator<Item = Command>) -> Machine {
    let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
    let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
    for command in commands {
        let position = Position { index: machine.applied.index + 1, term: 1 };
        let data = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
        machine.apply(position, &data).unwrap();
    }
    machine
}

fn v3(op: V3Op) -> Command {
    Command::V3(Box::new(V3Request::internal(SECOND_NS, op)))
}

fn put(key: &str, value: &str, lease: i64) -> Command {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    v3(V3Op::Put(PutRequest { key, value, lease, ..PutRequest::default() }))
}

/// Writes a backup of `machine` and reads it back, including the v3 records.
fn round_trip(machine: &Machine) -> Restored {
    let mut file = tempfile::tempfile().unwrap();
    let snapshot = machine.freeze_whole();
    let mut reported_size = 0;
    write(&snapshot, |bytes, _| reported_size = bytes, &mut file).unwrap();
    assert_eq!(file.metadata().unwrap().len(), reported_size + SHA256_BYTES as u64);
    let mut records = RecentRecords::new();
    let database = Bolt::open(file).unwrap();
    let mut restored = read(&database, &mut |at, record| {
        records.insert(at, Arc::new(record));
        Ok(())
    })
    .unwrap();
    restored.keyspace.records_mut().load(records);
    restored
}

#[test]
fn container_addresses_are_not_restored() {
    let key = |suffix: &str| format!("{NETWORK}/names/10.1.2.0-24{suffix}");
    let leases = [7, 8, 9].map(|id| v3(V3Op::GrantLease(GrantLease { id, ttl_s: 60 })));
    let records = [put(&key("/+services"), "", 0), put(&key(""), "", 7), put(&key("/1f"), "", 8)];
    let machine = machine(leases.into_iter().chain(records).chain([put("other", "", 8)]));
    let keyspace = round_trip(&machine).keyspace;
    assert_eq!(keyspace.len(), 2);

    // The host publishes its records again when it finds that their lease is gone.
    let kept: BTreeSet<i64> = keyspace.leases().iter().map(|(id, _)| id).collect();
    assert_eq!(kept, BTreeSet::from([8, 9]));
    assert_eq!(keyspace.revision(), machine.keyspace.revision());
}

#[test]
fn both_keyspaces_are_restored_with_their_history() {
    let set = |n: u32| {
        let path = format!("/1/d/{n}");
        let value = "v".repeat(3000);
        Command::V2(TreeOp::Set {
            path,
            dir: false,
            value,
            expires_ns: Some(i64::from(n) + 1),
            refresh: false,
        })
    };
    let delete = |key: &str| {
        v3(V3Op::DeleteRange(DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() }))
    };
    let compact = v3(V3Op::Compact(CompactionRequest { revision: 4, physical: false }));
    let lease = v3(V3Op::GrantLease(GrantLease { id: 7, ttl_s: 60 }));
    let v3_commands =
        [lease, put("a", "1", 0), put("b", "2", 7), delete("a"), put("a", "3", 0), compact, put("b", "4", 7)];
    let machine = machine((0..1000).map(set).chain(v3_commands));
    let Restored { tree, keyspace } = round_trip(&machine);
    let tree = tree.unwrap();
    assert_eq!((tree.digest(), tree.index()), (machine.tree.digest(), machine.tree.index()));
    let before = &machine.keyspace;
    assert_eq!((keyspace.revision(), keyspace.compacted()), (before.revision(), before.compacted()));
    assert_eq!(keyspace.hash_until(0), before.hash_until(0));
    let keys: Vec<Vec<u8>> = keyspace.leases().get(7).unwrap().keys().map(|key| key.to_vec()).collect();
    assert_eq!(keys, [b"b"]);
    assert_eq!(keyspace.changes_since(4, 100).unwrap().len(), before.changes_since(4, 100).unwrap().len());
}

#[test]
fn fingerprint_is_computed_from_the_bucket_contents() {
    let machine = machine([put("a", "1", 0), put("b", "2", 0), put("b", "3", 0)]);
    let mut file = tempfile::tempfile().unwrap();
    let mut size = 0;
    write(&machine.freeze_whole(), |bytes, _| size = bytes, &mut file).unwrap();
    let database = Bolt::open(file).unwrap();
    let mut hashed_bytes = Vec::new();
    for (name, _) in BUCKETS {
        hashed_bytes.extend_from_slice(name.as_bytes());
        let bucket_exists = database.for_each(name, &mut |key, value| {
            hashed_bytes.extend([key, value].concat());
            Ok::<_, BoltError>(())
        });
        assert!(bucket_exists.unwrap(), "{name}");
    }
    let found = fingerprint(&database).unwrap();
    assert_eq!(found.hash, crc32c::crc32c(&hashed_bytes));
    assert_eq!((found.revision, found.keys, found.bytes), (4, 2, size));
}

/// `etcdutl snapshot restore --bump-revision` writes a revision without a key and schedules a compaction at
/// that revision.
#[test]
fn bumped_etcd_revision_is_preserved() {
    struct Elements(Vec<(Vec<u8>, Vec<u8>)>);
    impl Bucket for Elements {
        fn for_each(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
            self.0.iter().try_for_each(|(key, value)| visit(key, value))
        }
    }
    let at = |main| revision_key(Revision { main, sub: 0 }, false);
    let kv =
        KeyValue { key: "a".into(), create_revision: 2, mod_revision: 2, version: 1, ..KeyValue::default() };
    let keys = Elements(vec![(at(2), kv.encode_to_vec()), (at(1002), Vec::new())]);
    let meta = Elements(vec![(SCHEDULED_COMPACTION_KEY.into(), at(1002))]);
    let layout = Layout::new([("key", &keys as &dyn Bucket), ("meta", &meta)]).unwrap();
    let mut file = tempfile::tempfile().unwrap();
    layout.write(&mut file).unwrap();
    let Restored { keyspace, .. } = read(&Bolt::open(file).unwrap(), &mut |_, _| Ok(())).unwrap();
    assert_eq!((keyspace.revision(), keyspace.compacted(), keyspace.len()), (1002, 1002, 1));
    assert!(keyspace.users().users.is_empty() && !keyspace.users().is_enabled);
}

#[test]
fn users_are_restored_and_authentication_stays_enabled() {
    let user = |name: &str| {
        UserChangeKind::AddUser(NewUser { name: name.to_owned(), password: format!("hash of {name}") })
    };
    let root = || "root".to_owned();
    let grant = UserChangeKind::GrantRole(AuthUserGrantRoleRequest { user: root(), role: root() });
    let changes = [
        user("root"),
        user("u"),
        UserChangeKind::AddRole("r".to_owned()),
        grant,
        UserChangeKind::Enable(vec![7; 32]),
    ];
    let change = |kind| v3(V3Op::Users(UserChange { kind: Some(kind) }));
    let machine = machine([put("a", "1", 0)].into_iter().chain(changes.map(change)));
    let before = machine.keyspace.users();
    assert_eq!((before.is_enabled, before.revision), (true, 5));
    assert_eq!(machine.keyspace.revision(), 2, "as in etcd, changes to users must not increase the revision");
    let Restored { keyspace, .. } = round_trip(&machine);
    let users = keyspace.users();
    assert_eq!((&users.users, &users.roles), (&before.users, &before.roles));
    assert_eq!((users.is_enabled, users.revision), (true, 5));
    // A backup cannot be used to forge tokens: it omits the secret, and the members generate a new one.
    assert_eq!(users.token_secret(), crate::auth::token::TokenSecret::Missing);
    assert_eq!(users.token("u", 1), Err(UserRefusal::NoSecret));
    assert!(users.check_token(&before.token("u", 1).unwrap()).is_none());
    // A snapshot for another member includes the users, because they are stored as a v3 record.
    assert_eq!(machine.keyspace.freeze(0).thaw().unwrap().users(), before);
}

#[test]
fn empty_store_can_be_backed_up_and_restored() {
    let Restored { tree, keyspace } = round_trip(&machine([]));
    assert!(tree.is_some() && keyspace.is_untouched());
}
