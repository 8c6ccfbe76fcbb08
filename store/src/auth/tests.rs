#![allow(clippy::unwrap_used, reason = "tests")]
//! Tests changes of v3 users and roles, permission checks and tokens.

use etcd_proto::authpb::Permission;
use etcd_proto::authpb::permission::Type;
use etcd_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, PutRequest,
};
use proptest::prelude::*;

use super::change::{NewUser, UserChange, UserChangeKind};
use super::password::LOCKED;
use super::permission::KeyAccess;
use super::token::{SECRET_BYTES, TokenSecret};
use super::{ROOT, UserRefusal, Users};
use crate::keyspace::v3::lease::V3Leases;
use crate::keyspace::v3::request::V3Op;

fn change(users: &mut Users, kind: UserChangeKind) -> Result<bool, UserRefusal> {
    users.change(UserChange { kind: Some(kind) })
}

fn add(name: &str) -> UserChangeKind {
    UserChangeKind::AddUser(NewUser { name: name.to_owned(), password: format!("hash of {name}") })
}

fn grant_role(user: &str, role: &str) -> UserChangeKind {
    UserChangeKind::GrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
}

fn permission(perm_type: Type, key: &[u8], range_end: &[u8]) -> Permission {
    Permission { perm_type: perm_type as i32, key: key.to_vec().into(), range_end: range_end.to_vec().into() }
}

fn grant(role: &str, perm: Permission) -> UserChangeKind {
    UserChangeKind::GrantPermission(AuthRoleGrantPermissionRequest {
        name: role.to_owned(),
        perm: Some(perm),
    })
}

/// Returns users with authentication enabled: root, and `u` with the role `r`.
fn users() -> Users {
    let mut users = Users::default();
    let role = UserChangeKind::AddRole("r".to_owned());
    let enable = UserChangeKind::Enable(vec![7; 32]);
    for kind in [add(ROOT), add("u"), role, grant_role(ROOT, ROOT), grant_role("u", "r"), enable] {
        assert!(change(&mut users, kind).unwrap());
    }
    users
}

#[test]
fn invalid_changes_fail_with_etcds_errors() {
    let mut users = Users::default();
    let text = |refused: Result<bool, UserRefusal>| refused.unwrap_err().to_string();
    assert_eq!(
        text(change(&mut users, UserChangeKind::Enable(vec![]))),
        "etcdserver: root user does not exist"
    );
    change(&mut users, add(ROOT)).unwrap();
    assert_eq!(
        text(change(&mut users, UserChangeKind::Enable(vec![]))),
        "etcdserver: root user does not have root role"
    );
    assert_eq!(change(&mut users, grant_role("x", "y")), Err(UserRefusal::NoUser));
    assert_eq!(change(&mut users, grant_role(ROOT, "y")), Err(UserRefusal::NoRole));

    let mut users = self::users();
    assert_eq!(users.revision, 6);
    let name = || ROOT.to_owned();
    let revoke = |name: &str, role: &str| {
        UserChangeKind::RevokeRole(AuthUserRevokeRoleRequest { name: name.to_owned(), role: role.to_owned() })
    };
    for (kind, refusal) in [
        (add(""), UserRefusal::NoName),
        (add("u"), UserRefusal::UserExists),
        (UserChangeKind::AddRole("r".to_owned()), UserRefusal::RoleExists),
        (UserChangeKind::DeleteUser(name()), UserRefusal::InvalidManagement),
        (UserChangeKind::DeleteRole(name()), UserRefusal::InvalidManagement),
        (revoke(ROOT, ROOT), UserRefusal::InvalidManagement),
        (revoke("u", "s"), UserRefusal::RoleNotGranted),
        (grant("r", permission(Type::Read, b"b", b"a")), UserRefusal::InvalidManagement),
        (grant("r", permission(Type::Read, b"", b"")), UserRefusal::InvalidManagement),
    ] {
        assert_eq!(change(&mut users, kind.clone()), Err(refusal), "{kind:?}");
    }
    assert_eq!(
        change(&mut users, grant_role("u", "r")),
        Ok(false),
        "granting a role again must change nothing"
    );
    assert_eq!(users, self::users(), "a rejected change must modify nothing");
    assert_eq!(change(&mut users, UserChangeKind::DeleteRole("r".to_owned())), Ok(true));
    assert!(users.users["u"].roles.is_empty());
}

#[test]
fn adjacent_permissions_are_combined() {
    let mut users = users();
    for perm in [
        permission(Type::Read, b"a", b"c"),
        permission(Type::Readwrite, b"c", b"e"),
        permission(Type::Write, b"x", b""),
        permission(Type::Read, b"y", b"\0"),
    ] {
        change(&mut users, grant("r", perm)).unwrap();
    }
    let is_allowed =
        |access, key: &str, end: &str| users.check("u", access, key.as_bytes(), end.as_bytes()).is_ok();
    assert!(
        is_allowed(KeyAccess::Read, "a", "e")
            && is_allowed(KeyAccess::Read, "b", "")
            && is_allowed(KeyAccess::Read, "z", "\0")
    );
    assert!(
        !is_allowed(KeyAccess::Read, "a", "f")
            && !is_allowed(KeyAccess::Read, "x", "")
            && !is_allowed(KeyAccess::Read, "a", "\0")
    );
    assert!(
        is_allowed(KeyAccess::Write, "d", "")
            && is_allowed(KeyAccess::Write, "x", "")
            && !is_allowed(KeyAccess::Write, "x", "x0")
    );
    assert_eq!(users.check("u", KeyAccess::Read, b"q", b""), Err(UserRefusal::Denied));
    assert_eq!(users.check("", KeyAccess::Read, b"a", b""), Err(UserRefusal::NoName));
    assert_eq!(users.check(ROOT, KeyAccess::Write, b"\0", b"\0"), Ok(()));
    assert_eq!(users.check_root("u"), Err(UserRefusal::Denied));

    let revoked =
        AuthRoleRevokePermissionRequest { role: "r".into(), key: "c".into(), range_end: "e".into() };
    assert_eq!(change(&mut users, UserChangeKind::RevokePermission(revoked.clone())), Ok(true));
    assert_eq!(
        change(&mut users, UserChangeKind::RevokePermission(revoked)),
        Err(UserRefusal::PermissionNotGranted)
    );
    assert!(users.check("u", KeyAccess::Read, b"a", b"e").is_err());
}

#[test]
fn using_a_lease_requires_write_permission_on_its_keys() {
    let mut users = users();
    change(&mut users, grant("r", permission(Type::Write, b"a", b""))).unwrap();
    let mut keyspace = crate::keyspace::v3::Keyspace::default();
    for op in [
        V3Op::GrantLease(crate::keyspace::v3::request::GrantLease { id: 7, ttl_s: 60 }),
        V3Op::Put(PutRequest { key: "b".into(), lease: 7, ..PutRequest::default() }),
    ] {
        keyspace.apply(crate::keyspace::v3::request::V3Request::internal(0, op)).unwrap().result.unwrap();
    }
    let put =
        |lease, prev_kv| V3Op::Put(PutRequest { key: "a".into(), lease, prev_kv, ..PutRequest::default() });
    assert_eq!(users.check_op("u", &put(7, false), keyspace.leases()), Err(UserRefusal::Denied));
    assert_eq!(users.check_op("u", &put(8, false), keyspace.leases()), Ok(()));
    assert_eq!(
        users.check_op("u", &put(0, true), keyspace.leases()),
        Err(UserRefusal::Denied),
        "prev_kv must require read permission"
    );
    assert_eq!(users.check_op("u", &V3Op::RevokeLease(7), keyspace.leases()), Err(UserRefusal::Denied));
    assert_eq!(users.check_op(ROOT, &V3Op::RevokeLease(7), keyspace.leases()), Ok(()));
    users.is_enabled = false;
    assert_eq!(users.check_op("", &put(7, true), &V3Leases::default()), Ok(()));
}

#[test]
fn token_is_valid_until_the_password_changes() {
    let mut users = users();
    let token = users.token("u", 12).unwrap();
    let claims = users.check_token(&token).unwrap();
    assert_eq!((&*claims.name, claims.issued_s), ("u", 12));
    assert_eq!(users.token("x", 12), Err(UserRefusal::WrongPassword));
    // Changing the name or the issue time invalidates the signature.
    for other in [users.token(ROOT, 12).unwrap(), users.token("u", 13).unwrap()] {
        assert_eq!(users.check_token(&[&token[..44], &other[44..]].concat()), None);
    }
    let hashed_password = "another".to_owned();
    let name = "u".to_owned();
    let other = AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() };
    change(&mut users, UserChangeKind::ChangePassword(other)).unwrap();
    assert_eq!(users.check_token(&token), None);
}

#[test]
fn short_secret_is_replaced_only_once() {
    let mut users = users();
    let token = users.token("u", 12).unwrap();
    assert_eq!(users.token_secret(), TokenSecret::Short, "a 32-byte secret must count as short");
    assert_eq!(change(&mut users, UserChangeKind::RenewSecret(vec![1; SECRET_BYTES])), Ok(true));
    assert!(users.token_secret() == TokenSecret::Valid && users.check_token(&token).is_none());
    let token = users.token("u", 12).unwrap();
    assert_eq!(change(&mut users, UserChangeKind::RenewSecret(vec![2; SECRET_BYTES])), Ok(false));
    assert!(users.check_token(&token).is_some(), "a second renewal by another leader must be ignored");
    change(&mut users, UserChangeKind::Disable(())).unwrap();
    assert_eq!(users.token_secret(), TokenSecret::Valid);
}

#[test]
fn empty_password_locks_and_certificate_only_user_gets_no_password() {
    let mut users = users();
    let certificate_only = NewUser { name: "c".to_owned(), password: String::new() };
    change(&mut users, UserChangeKind::AddUser(certificate_only)).unwrap();
    for (name, password, expected) in [
        ("u", "p", None),
        ("u", "", Some(LOCKED)),
        ("c", "p", Some("")),
        ("c", "", Some("")),
        ("x", "p", None),
    ] {
        assert_eq!(users.hash_override(name, password), expected, "{name} {password:?}");
    }
}

#[test]
fn undecodable_users_deny_all_access() {
    assert_eq!(Users::from_stored(b"\xff").check("", KeyAccess::Read, b"a", b""), Err(UserRefusal::NoName));
    assert_eq!(Users::from_stored(b""), Users::default());
}

proptest! {
    /// Checking a range gives the same result as checking each of its keys.
    #[test]
    fn a_range_is_permitted_if_each_of_its_keys_is(
        given in proptest::collection::vec((0u8..12, 0u8..12), 0..6),
        (from, length) in (0u8..12, 1u8..12),
    ) {
        let mut users = users();
        for (key, end) in &given {
            let _ = change(&mut users, grant("r", permission(Type::Read, &[*key + 1], &[*end + 1])));
        }
        let may = |key: u8, end: &[u8]| users.check("u", KeyAccess::Read, &[key + 1], end).is_ok();
        let each = (from..from + length).all(|key| may(key, &[]));
        prop_assert_eq!(may(from, &[from + length + 1]), each);
    }

    #[test]
    fn random_text_is_not_a_valid_token(token in ".*") {
        prop_assert_eq!(users().check_token(&token), None);
    }
}
