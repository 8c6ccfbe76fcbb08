//! Requests of the v3 API in etcd's log, and how they are carried out again where its database lacks them.
//!
//! A request is in the log before it is known whether it may be carried out. The users and the alarms of that moment decide, so
//! these change here with the keys.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{Context, SHA256};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, TxnRequest,
};
use prost::Message;

use crate::auth::change::{NewUser, UserChange, UserChangeKind};
use crate::auth::{Users, password};
use crate::etcd_files::bolt::{Bolt, BoltError};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};

/// The user of a request (`etcdserverpb.RequestHeader`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct EtcdHeader {
    /// Drawn by the member that took the request.
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    user: String,
    /// Up to which change of the users the user was looked at; 0 without one.
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// The operation, with the field numbers of `etcdserverpb.InternalRaftRequest`. Those that change neither keys nor users are left out:
/// reads, logins, and lease checkpoints, because all leases restart.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum EtcdV3Op {
    #[prost(message, tag = "4")]
    Put(PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(TxnRequest),
    #[prost(message, tag = "7")]
    Compact(CompactionRequest),
    #[prost(message, tag = "8")]
    GrantLease(LeaseGrantRequest),
    #[prost(message, tag = "9")]
    RevokeLease(LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(AlarmRequest),
    #[prost(message, tag = "1000")]
    EnableAuth(()),
    #[prost(message, tag = "1011")]
    DisableAuth(()),
    #[prost(message, tag = "1100")]
    AddUser(AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    DeleteUser(AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    ChangePassword(AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    GrantRole(AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    RevokeRole(AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    AddRole(AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    DeleteRole(AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    GrantPermission(AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RevokePermission(AuthRoleRevokePermissionRequest),
}

/// A request in the log.
#[derive(Debug, Clone, PartialEq)]
pub struct EtcdV3Request {
    /// The index of its entry.
    pub index: u64,
    pub(super) header: EtcdHeader,
    pub(super) wanted: EtcdV3Op,
}

/// The state, other than the keyspace, that decides whether a request is applied.
#[derive(Debug)]
pub struct Replay {
    /// Counts the changes of the users as etcd does.
    auth_revision: u64,
    /// The raised alarms, each with its member.
    alarms: BTreeSet<(u64, i32)>,
}

impl Replay {
    /// Goes on from where etcd's database is.
    ///
    /// # Errors
    /// [`BoltError`].
    pub fn from(database: &Bolt) -> Result<Replay, BoltError> {
        let mut alarms = BTreeSet::new();
        database.for_each("alarm", &mut |key, _| {
            alarms.extend(AlarmMember::decode(key).map(|raised| (raised.member_id, raised.alarm)));
            Ok::<_, BoltError>(())
        })?;
        let mut users = Users::default();
        database.for_each("auth", &mut |name, value| {
            // An error is reported where the users are read.
            let _ = users.read_setting(name, value);
            Ok::<_, BoltError>(())
        })?;
        Ok(Replay { auth_revision: users.revision.into(), alarms })
    }

    /// Does with the keyspace what etcd did. A request that was refused then is refused now.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn carry_out(&mut self, logged: EtcdV3Request, keyspace: &mut Keyspace) -> Result<(), ArchiveError> {
        if let EtcdV3Op::Alarm(asked) = &logged.wanted {
            self.change_alarm(asked);
            return Ok(());
        }
        if self.is_stopped(&logged.wanted) {
            return Ok(());
        }
        let enables = matches!(logged.wanted, EtcdV3Op::EnableAuth(()));
        let EtcdV3Request { header, .. } = &logged;
        let (user, auth_revision) = (header.user.clone(), header.auth_revision);
        let Some(op) = logged.op(keyspace.users()) else { return Ok(()) };
        let is_of_keys = match &op {
            V3Op::Put(_) | V3Op::DeleteRange(_) | V3Op::Txn(_) => true,
            V3Op::RevokeLease(id) => keyspace.leases().get(*id).is_some_and(|lease| lease.keys().count() > 0),
            _ => false,
        };
        // The users changed after the request was accepted, so etcd refused it.
        if is_of_keys && keyspace.users().is_enabled && auth_revision < self.auth_revision {
            return Ok(());
        }
        // All other requests were authorized before they went into the log.
        let user = Some(user).filter(|_| is_of_keys || matches!(op, V3Op::Users(_)));
        let before = keyspace.users().revision;
        drop(keyspace.apply(V3Request { user, ..V3Request::own(0, op) })?);
        // etcd does not count that users are required from now on.
        self.auth_revision += u64::from(keyspace.users().revision > before && !enables);
        Ok(())
    }

    fn change_alarm(&mut self, asked: &AlarmRequest) {
        let alarm = (asked.member_id, asked.alarm);
        if asked.action() == AlarmAction::Activate {
            self.alarms.insert(alarm);
        } else if asked.action() == AlarmAction::Deactivate {
            self.alarms.remove(&alarm);
        }
    }

    /// Whether an alarm is raised with which this is refused.
    fn is_stopped(&self, wanted: &EtcdV3Op) -> bool {
        let is_raised = |kind: AlarmType| self.alarms.iter().any(|(_, raised)| *raised == kind as i32);
        let (adds, is_of_users) = match wanted {
            EtcdV3Op::Put(_) | EtcdV3Op::GrantLease(_) => (true, false),
            EtcdV3Op::Txn(txn) => {
                let mut ops = txn.success.iter().chain(&txn.failure);
                (ops.any(|op| matches!(op.request, Some(TxnOp::RequestPut(_)))), false)
            }
            EtcdV3Op::DeleteRange(_) | EtcdV3Op::Compact(_) | EtcdV3Op::RevokeLease(_) => (false, false),
            _ => (false, true),
        };
        (adds && is_raised(AlarmType::Nospace)) || (!is_of_users && is_raised(AlarmType::Corrupt))
    }
}

impl EtcdV3Request {
    /// The equivalent operation; `None` if etcd refused it too.
    fn op(self, users: &Users) -> Option<V3Op> {
        let salt = self.salt();
        let kind = match self.wanted {
            EtcdV3Op::Put(put) => return Some(V3Op::Put(put)),
            EtcdV3Op::DeleteRange(delete) => return Some(V3Op::DeleteRange(delete)),
            EtcdV3Op::Txn(txn) => return Some(V3Op::Txn(txn)),
            EtcdV3Op::Compact(compact) => return Some(V3Op::Compact(compact)),
            EtcdV3Op::GrantLease(LeaseGrantRequest { ttl, id }) => {
                return Some(V3Op::GrantLease(GrantLease { id, ttl_s: ttl }));
            }
            EtcdV3Op::RevokeLease(revoke) => return Some(V3Op::RevokeLease(revoke.id)),
            EtcdV3Op::Alarm(_) => return None,
            // The members draw the secret.
            EtcdV3Op::EnableAuth(()) => UserChangeKind::Enable(Vec::new()),
            EtcdV3Op::DisableAuth(()) => UserChangeKind::Disable(()),
            EtcdV3Op::AddUser(asked) => {
                let has_none = asked.options.is_some_and(|options| options.no_password);
                let password = hashed(has_none, &asked.password, &asked.hashed_password, salt)?;
                UserChangeKind::AddUser(NewUser { name: asked.name, password })
            }
            EtcdV3Op::ChangePassword(AuthUserChangePasswordRequest { name, password, hashed_password }) => {
                // A user with only a certificate does not get a password by this.
                let has_none = users.users.get(&name).is_some_and(|user| user.password.is_empty());
                let hashed_password = hashed(has_none, &password, &hashed_password, salt)?;
                let password = String::new();
                UserChangeKind::ChangePassword(AuthUserChangePasswordRequest {
                    name,
                    password,
                    hashed_password,
                })
            }
            EtcdV3Op::DeleteUser(asked) => UserChangeKind::DeleteUser(asked.name),
            EtcdV3Op::GrantRole(asked) => UserChangeKind::GrantRole(asked),
            EtcdV3Op::RevokeRole(asked) => UserChangeKind::RevokeRole(asked),
            EtcdV3Op::AddRole(asked) => UserChangeKind::AddRole(asked.name),
            EtcdV3Op::DeleteRole(asked) => UserChangeKind::DeleteRole(asked.role),
            EtcdV3Op::GrantPermission(asked) => UserChangeKind::GrantPermission(asked),
            EtcdV3Op::RevokePermission(asked) => UserChangeKind::RevokePermission(asked),
        };
        Some(V3Op::Users(UserChange { kind: Some(kind) }))
    }

    /// A salt that only this request has. All members of a new cluster are made of the same log and must come to the same hash, so
    /// it is not drawn; and it says nothing of the password.
    fn salt(&self) -> [u8; password::SALT_BYTES] {
        let mut sum = Context::new(&SHA256);
        for number in [self.header.id, self.index] {
            sum.update(&number.to_be_bytes());
        }
        let sum = sum.finish();
        std::array::from_fn(|at| sum.as_ref()[at])
    }
}

/// The hash of a password: etcd 3.5 logs that, and earlier ones the password itself.
fn hashed(has_none: bool, plain: &str, hash: &str, salt: [u8; password::SALT_BYTES]) -> Option<String> {
    if has_none {
        return Some(String::new());
    }
    match (hash, plain) {
        ("", "") => return Some(password::LOCKED.to_owned()),
        ("", plain) => return Some(password::hash_with(plain, salt)),
        _ => {}
    }
    String::from_utf8(BASE64_STANDARD.decode(hash).ok()?).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "v3_tests.rs"]
mod tests;
