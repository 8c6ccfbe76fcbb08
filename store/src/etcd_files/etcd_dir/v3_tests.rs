//! Tests that the replay of etcd's v3 requests accepts and rejects the same requests as etcd did.

use etcd_proto::authpb::permission::Type;
use etcd_proto::authpb::{Permission, UserAddOptions};

use super::super::requests::{self, EntryContent as Read};
use super::super::wal::WalEntry;
use super::*;

impl EtcdV3Request {
    /// Creates a request from an unauthenticated client.
    pub(crate) fn anonymous(operation: EtcdV3Op) -> EtcdV3Request {
        EtcdV3Request { index: 1, header: EtcdHeader::default(), operation }
    }

    /// Creates a request from a user who was authenticated at `auth_revision`.
    fn by_user(operation: EtcdV3Op, user: &str, auth_revision: u64) -> EtcdV3Request {
        EtcdV3Request {
            index: 7,
            header: EtcdHeader { id: 5, user: user.to_owned(), auth_revision },
            operation,
        }
    }
}

fn read(data: &[u8]) -> Option<EtcdV3Request> {
    match requests::read(&WalEntry { kind: 0, term: 1, index: 7, data: data.to_vec() }) {
        Read::V3(logged) => Some(logged),
        Read::Nothing => None,
        Read::V2(_) => panic!("expected a v3 request"),
    }
}

fn put(key: &'static str) -> EtcdV3Op {
    EtcdV3Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })
}

fn add_user(name: &str, password: &str) -> EtcdV3Op {
    let name = name.to_owned();
    let password = password.to_owned();
    EtcdV3Op::AddUser(AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() })
}

fn grant_role(user: &str, role: &str) -> EtcdV3Op {
    EtcdV3Op::GrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
}

/// Builds a keyspace with authentication enabled and two users: root, and `u`, who may write the key `a`. The
/// resulting auth revision is 7.
fn with_users() -> (Replay, Keyspace) {
    let mut replay = Replay { auth_revision: 1, alarms: BTreeSet::new() };
    let mut keyspace = Keyspace::default();
    let perm = Permission { perm_type: Type::Write as i32, key: "a".into(), ..Permission::default() };
    let grant =
        EtcdV3Op::GrantPermission(AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(perm) });
    let role = EtcdV3Op::AddRole(AuthRoleAddRequest { name: "r".to_owned() });
    let steps = [
        add_user("root", "x"),
        add_user("u", "y"),
        role,
        grant,
        grant_role("u", "r"),
        grant_role("root", "root"),
    ];
    for step in steps.into_iter().chain([EtcdV3Op::EnableAuth(())]) {
        replay.apply(EtcdV3Request::anonymous(step), &mut keyspace).unwrap();
    }
    assert!(keyspace.users().is_enabled);
    (replay, keyspace)
}

#[test]
fn requests_are_decoded_with_etcd_field_numbers() {
    // `InternalRaftRequest { header: { ID: 5, username: "u", auth_revision: 3 }, … }`
    let header = b"\xa2\x06\x07\x08\x05\x12\x01u\x18\x03";
    for (data, expected) in [
        (&b"\x22\x03\x0a\x01a"[..], Some(put("a"))),
        (b"\x42\x04\x08\x3c\x10\x07", Some(EtcdV3Op::GrantLease(LeaseGrantRequest { ttl: 60, id: 7 }))),
        (b"\xc2\x3e\x00", Some(EtcdV3Op::EnableAuth(()))),
        (b"\x9a\x3f\x00", Some(EtcdV3Op::DisableAuth(()))),
        (b"\xe2\x44\x06\x0a\x01u\x12\x01p", Some(add_user("u", "p"))),
        (b"\x82\x45\x06\x0a\x01u\x12\x01r", Some(grant_role("u", "r"))),
        // A login and a lease checkpoint are ignored.
        (b"\xa2\x3f\x03\x0a\x01u", None),
        (b"\x5a\x00", None),
    ] {
        let expected = expected.map(|expected| EtcdV3Request::by_user(expected, "u", 3));
        assert_eq!(read(&[data, header].concat()), expected, "{data:x?}");
    }
}

#[test]
fn requests_are_authorized_against_the_users_at_apply_time() {
    for (name, revision, is_allowed) in
        [("u", 7, true), ("root", 7, true), ("u", 6, false), ("root", 6, false), ("", 0, false)]
    {
        let (mut replay, mut keyspace) = with_users();
        replay.apply(EtcdV3Request::by_user(put("a"), name, revision), &mut keyspace).unwrap();
        assert_eq!(keyspace.len(), usize::from(is_allowed), "{name} at {revision}");
        replay.apply(EtcdV3Request::by_user(put("b"), name, revision), &mut keyspace).unwrap();
        assert_eq!(keyspace.len(), if is_allowed && name == "root" { 2 } else { usize::from(is_allowed) });
    }
    let (mut replay, mut keyspace) = with_users();
    // Only root may change users, and a stale auth revision does not prevent that.
    replay.apply(EtcdV3Request::by_user(EtcdV3Op::DisableAuth(()), "u", 7), &mut keyspace).unwrap();
    assert!(keyspace.users().is_enabled);
    replay.apply(EtcdV3Request::by_user(add_user("v", "z"), "root", 1), &mut keyspace).unwrap();
    replay.apply(EtcdV3Request::by_user(put("a"), "u", 7), &mut keyspace).unwrap();
    assert!(
        keyspace.is_empty(),
        "the put must be rejected, because adding a user made its auth revision stale"
    );
    replay.apply(EtcdV3Request::by_user(EtcdV3Op::DisableAuth(()), "root", 8), &mut keyspace).unwrap();
    replay.apply(EtcdV3Request::anonymous(put("b")), &mut keyspace).unwrap();
    assert_eq!((keyspace.len(), replay.auth_revision), (1, 9));
}

#[test]
fn any_client_can_revoke_a_lease_without_keys() {
    let (mut replay, mut keyspace) = with_users();
    let revoke = |id| EtcdV3Op::RevokeLease(LeaseRevokeRequest { id });
    for id in [7, 8] {
        let grant = EtcdV3Op::GrantLease(LeaseGrantRequest { id, ttl: 60 });
        replay.apply(EtcdV3Request::anonymous(grant), &mut keyspace).unwrap();
    }
    let leased = EtcdV3Op::Put(PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() });
    replay.apply(EtcdV3Request::by_user(leased, "u", 7), &mut keyspace).unwrap();
    for id in [7, 8] {
        replay.apply(EtcdV3Request::anonymous(revoke(id)), &mut keyspace).unwrap();
    }
    assert!(keyspace.leases().get(7).is_some() && keyspace.leases().get(8).is_none());
}

#[test]
fn passwords_of_all_etcd_versions_replay_deterministically() {
    let (_, keyspace) = with_users();
    let users = |keyspace: &Keyspace| keyspace.users().users.clone();
    assert_eq!(users(&keyspace), users(&with_users().1));
    assert!(password::matches("y", &keyspace.users().users["u"].password));

    let (mut replay, mut keyspace) = with_users();
    let hash = "$2a$10$N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy";
    let hashed_password = BASE64_STANDARD.encode(hash);
    let with_hash =
        AuthUserAddRequest { name: "n".to_owned(), hashed_password, ..AuthUserAddRequest::default() };
    let options = Some(UserAddOptions { no_password: true });
    let without_password =
        AuthUserAddRequest { name: "c".to_owned(), options, ..AuthUserAddRequest::default() };
    let name = "c".to_owned();
    let password = "p".to_owned();
    let change = AuthUserChangePasswordRequest { name, password, ..AuthUserChangePasswordRequest::default() };
    let to_empty_password = AuthUserChangePasswordRequest { name: "u".to_owned(), ..Default::default() };
    for operation in [
        EtcdV3Op::AddUser(with_hash),
        EtcdV3Op::AddUser(without_password),
        EtcdV3Op::ChangePassword(change),
        EtcdV3Op::ChangePassword(to_empty_password),
    ] {
        replay.apply(EtcdV3Request::by_user(operation, "root", 7), &mut keyspace).unwrap();
    }
    assert_eq!((&*users(&keyspace)["n"].password, &*users(&keyspace)["c"].password), (hash, ""));
    assert_eq!(users(&keyspace)["u"].password, password::LOCKED);
    assert_eq!(replay.auth_revision, 11);
}

#[test]
fn active_alarms_reject_writes() {
    let mut replay = Replay { auth_revision: 1, alarms: BTreeSet::new() };
    let mut keyspace = Keyspace::default();
    let alarm = |action: AlarmAction, alarm: AlarmType| {
        EtcdV3Op::Alarm(AlarmRequest { action: action as i32, member_id: 3, alarm: alarm as i32 })
    };
    let delete = || EtcdV3Op::DeleteRange(DeleteRangeRequest { key: "a".into(), ..Default::default() });
    for (operation, expected_keys) in [
        (put("a"), 1),
        (alarm(AlarmAction::Activate, AlarmType::Nospace), 1),
        (put("b"), 1),
        (delete(), 0),
        (alarm(AlarmAction::Deactivate, AlarmType::Nospace), 0),
        (put("a"), 1),
        (alarm(AlarmAction::Activate, AlarmType::Corrupt), 1),
        (delete(), 1),
        (add_user("root", "x"), 1),
    ] {
        replay.apply(EtcdV3Request::anonymous(operation.clone()), &mut keyspace).unwrap();
        assert_eq!(keyspace.len(), expected_keys, "{operation:?}");
    }
    assert_eq!(keyspace.users().users.len(), 1);
}
