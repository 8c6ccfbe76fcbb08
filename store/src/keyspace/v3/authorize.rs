//! Authorizes v3 requests. A user needs permissions on the keys that a request names, and on the keys
//! attached to any lease that it uses.

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::lease::{LeaseView, V3Leases};
use super::request::V3Op;
use crate::auth::permission::KeyAccess;
use crate::auth::{UserRefusal, Users};

impl LeaseView {
    /// Returns whether a user may renew the lease. The result is that of [`Users::check_op`].
    pub fn may_be_renewed_by(&self, name: &str) -> bool {
        let may_write = |key: &[u8]| self.users.check(name, KeyAccess::Write, key, &[]).is_ok();
        self.users.check_has_name(name).is_ok() && self.keys.iter().all(|key| may_write(key))
    }
}

impl Users {
    /// Checks a user's permissions for a replicated request.
    ///
    /// # Errors
    /// Fails if the user lacks a required permission.
    pub fn check_op(&self, name: &str, op: &V3Op, leases: &V3Leases) -> Result<(), UserRefusal> {
        if !self.is_enabled {
            return Ok(());
        }

        match op {
            V3Op::Put(put) => self.check_put(name, put, leases),
            V3Op::DeleteRange(delete) => self.check_delete(name, delete),
            V3Op::Txn(txn) => self.check_txn(name, txn, leases),
            V3Op::RevokeLease(id) | V3Op::RenewLease(id) => {
                self.check_has_name(name)?;
                self.check_lease(name, KeyAccess::Write, *id, leases)
            }
            V3Op::GrantLease(_) => self.check_has_name(name),
            V3Op::Compact(_)
            | V3Op::Users(_)
            | V3Op::ExpireLeases(_)
            | V3Op::RestartLeases(())
            | V3Op::CheckpointLeases(())
            | V3Op::ResumeLeases(_) => self.check_root(name),
        }
    }

    /// Checks both branches of a transaction, including nested transactions.
    ///
    /// # Errors
    /// Fails if the user lacks a required permission.
    pub fn check_txn(&self, name: &str, txn: &TxnRequest, leases: &V3Leases) -> Result<(), UserRefusal> {
        for compare in &txn.compare {
            self.check(name, KeyAccess::Read, &compare.key, &compare.range_end)?;
        }

        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(TxnOp::RequestRange(range)) => {
                    self.check(name, KeyAccess::Read, &range.key, &range.range_end)?;
                }
                Some(TxnOp::RequestPut(put)) => self.check_put(name, put, leases)?,
                Some(TxnOp::RequestDeleteRange(delete)) => self.check_delete(name, delete)?,
                Some(TxnOp::RequestTxn(inner)) => self.check_txn(name, inner, leases)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks that a user has this access to all keys of a lease.
    ///
    /// # Errors
    /// Fails if the user lacks the permission for any of the keys.
    pub fn check_lease(
        &self,
        name: &str,
        access: KeyAccess,
        id: i64,
        leases: &V3Leases,
    ) -> Result<(), UserRefusal> {
        let Some(lease) = leases.get(id) else { return Ok(()) };
        if !self.is_restricted(name) {
            return Ok(());
        }

        lease.sample_keys(self).into_iter().try_for_each(|key| self.check(name, access, key, &[]))
    }

    fn check_put(&self, name: &str, put: &PutRequest, leases: &V3Leases) -> Result<(), UserRefusal> {
        self.check(name, KeyAccess::Write, &put.key, &[])?;
        // Revoking the lease deletes all its keys, so the user needs write access to the other keys too.
        self.check_lease(name, KeyAccess::Write, put.lease, leases)?;
        if put.prev_kv { self.check(name, KeyAccess::Read, &put.key, &[]) } else { Ok(()) }
    }

    fn check_delete(&self, name: &str, delete: &DeleteRangeRequest) -> Result<(), UserRefusal> {
        let DeleteRangeRequest { key, range_end, prev_kv } = delete;
        self.check(name, KeyAccess::Write, key, range_end)?;
        if *prev_kv { self.check(name, KeyAccess::Read, key, range_end) } else { Ok(()) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::authpb::Permission;
    use etcd_proto::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthUserGrantRoleRequest};
    use proptest::prelude::*;

    use super::*;
    use crate::auth::change::{NewUser, UserChange, UserChangeKind};
    use crate::keyspace::v3::Keyspace;
    use crate::keyspace::v3::request::{GrantLease, V3Request};

    const NAMES: [&str; 3] = ["root", "ann", "bob"];

    fn change(kind: UserChangeKind) -> V3Op {
        V3Op::Users(UserChange { kind: Some(kind) })
    }

    fn setup() -> impl Iterator<Item = V3Op> {
        let users = NAMES.map(str::to_owned).into_iter().flat_map(|name| {
            [
                UserChangeKind::AddUser(NewUser { name: name.clone(), password: String::new() }),
                UserChangeKind::AddRole(name.clone()),
                UserChangeKind::GrantRole(AuthUserGrantRoleRequest { user: name.clone(), role: name }),
            ]
        });
        let grant = V3Op::GrantLease(GrantLease { id: 1, ttl_s: 60 });
        [grant].into_iter().chain(users.chain([UserChangeKind::Enable(vec![1; 48])]).map(change))
    }

    fn put_or_permission() -> impl Strategy<Value = V3Op> {
        let put = "[b-d][a-c\\x00]{0,2}"
            .prop_map(|key| V3Op::Put(PutRequest { key: key.into(), lease: 1, ..PutRequest::default() }));
        let grant =
            (1..3usize, 0..3, "[a-d][a-c]?", "\\x00?|[b-e][a-c]?").prop_map(|(role, perm_type, key, end)| {
                let perm = Some(Permission { perm_type, key: key.into(), range_end: end.into() });
                let name = NAMES[role].to_owned();
                change(UserChangeKind::GrantPermission(AuthRoleGrantPermissionRequest { name, perm }))
            });
        prop_oneof![2 => put, 1 => grant]
    }

    proptest! {
        #[test]
        fn a_sample_of_keys_decides_as_all_keys_do(ops in prop::collection::vec(put_or_permission(), 0..60)) {
            let mut keyspace = Keyspace::default();
            let mut view = None;
            for op in setup().chain(ops) {
                keyspace.apply(V3Request::internal(0, op)).unwrap();
                for (_, changed) in keyspace.take_unpublished_leases() {
                    view = changed;
                }

                let (users, leases) = (keyspace.users(), keyspace.leases());
                for name in NAMES.into_iter().chain([""]) {
                    let mut keys = leases.get(1).unwrap().keys();
                    let expected = users.check_has_name(name).is_ok()
                        && keys.all(|key| users.check(name, KeyAccess::Write, key, &[]).is_ok());
                    prop_assert_eq!(users.check_op(name, &V3Op::RenewLease(1), leases).is_ok(), expected);
                    prop_assert_eq!(view.as_ref().unwrap().may_be_renewed_by(name), expected);
                }
            }
        }
    }
}
