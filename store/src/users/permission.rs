//! Checks a user's permissions for keys and key ranges.

use etcd_proto::authpb::permission::Type;
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::{UserRefusal, Users};
use crate::mvcc::lease::V3Leases;
use crate::mvcc::request::V3Op;

/// The kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyAccess {
    /// Reading or comparing values.
    Read,
    /// Putting or deleting.
    Write,
}

/// A half-open range of keys; `None` means no upper end.
type Interval<'a> = (&'a [u8], Option<Vec<u8>>);

/// The range that the fields `key` and `range_end` stand for.
fn interval<'a>(key: &'a [u8], range_end: &[u8]) -> Interval<'a> {
    match range_end {
        // The smallest greater key is this one with a zero byte appended.
        [] => (key, Some([key, &[0]].concat())),
        [0] => (key, None),
        end => (key, Some(end.to_vec())),
    }
}

impl Users {
    /// Checks that the user exists, if authentication is enabled.
    ///
    /// # Errors
    /// [`UserRefusal`].
    pub fn check_user(&self, name: &str) -> Result<(), UserRefusal> {
        self.check_known(name)?;
        if !self.is_enabled || self.users.contains_key(name) { Ok(()) } else { Err(UserRefusal::Denied) }
    }

    /// Checks that the client has a user name, if authentication is enabled. Applying an entry depends on this rule, so it must stay
    /// the same in every release.
    ///
    /// # Errors
    /// [`UserRefusal::NoName`].
    fn check_known(&self, name: &str) -> Result<(), UserRefusal> {
        if self.is_enabled && name.is_empty() { Err(UserRefusal::NoName) } else { Ok(()) }
    }

    /// Checks that a user may change users, members and the store itself.
    ///
    /// # Errors
    /// [`UserRefusal`].
    pub fn check_root(&self, name: &str) -> Result<(), UserRefusal> {
        self.check_known(name)?;
        if !self.is_enabled || self.is_root(name) { Ok(()) } else { Err(UserRefusal::Denied) }
    }

    /// Checks that a user has this access to all keys of a range.
    ///
    /// # Errors
    /// [`UserRefusal`].
    pub fn check(
        &self,
        name: &str,
        access: KeyAccess,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), UserRefusal> {
        self.check_known(name)?;
        if !self.is_enabled || self.is_root(name) || self.covers(name, access, key, range_end) {
            return Ok(());
        }
        Err(UserRefusal::Denied)
    }

    /// Whether the permissions of a user's roles, taken together, leave no gap in a range.
    fn covers(&self, name: &str, access: KeyAccess, key: &[u8], range_end: &[u8]) -> bool {
        let permits = |kind: Type| match access {
            KeyAccess::Read => kind != Type::Write,
            KeyAccess::Write => kind != Type::Read,
        };
        let Some(user) = self.users.get(name) else { return false };
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let permissions = roles.flat_map(|role| &role.permissions).filter(|one| permits(one.perm_type()));
        let mut given: Vec<Interval<'_>> =
            permissions.map(|one| interval(&one.key, &one.range_end)).collect();
        given.sort_unstable();
        let (mut covered, until) = {
            let (from, until) = interval(key, range_end);
            (from.to_vec(), until)
        };
        for (from, end) in given {
            if *from > *covered {
                break;
            }
            let Some(end) = end else { return true };
            covered = covered.max(end);
            if until.as_ref().is_some_and(|until| covered >= *until) {
                return true;
            }
        }
        false
    }

    /// Checks a user's permissions for a replicated request.
    ///
    /// # Errors
    /// [`UserRefusal`].
    pub fn check_op(&self, name: &str, op: &V3Op, leases: &V3Leases) -> Result<(), UserRefusal> {
        if !self.is_enabled {
            return Ok(());
        }
        match op {
            V3Op::Put(put) => self.check_put(name, put, leases),
            V3Op::DeleteRange(delete) => self.check_delete(name, delete),
            V3Op::Txn(txn) => self.check_txn(name, txn, leases),
            V3Op::RevokeLease(id) | V3Op::RenewLease(id) => {
                self.check_known(name)?;
                self.check_lease(name, KeyAccess::Write, *id, leases)
            }
            V3Op::GrantLease(_) => self.check_known(name),
            V3Op::Compact(_) | V3Op::Users(_) | V3Op::EndLeases(_) | V3Op::RestartLeases(()) => {
                self.check_root(name)
            }
        }
    }

    /// Checks both branches of a transaction, including nested transactions.
    ///
    /// # Errors
    /// [`UserRefusal`].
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
    /// [`UserRefusal`].
    pub fn check_lease(
        &self,
        name: &str,
        access: KeyAccess,
        id: i64,
        leases: &V3Leases,
    ) -> Result<(), UserRefusal> {
        let Some(lease) = leases.get(id).filter(|_| self.is_enabled && !self.is_root(name)) else {
            return Ok(());
        };
        lease.keys().try_for_each(|key| self.check(name, access, key, &[]))
    }

    fn check_put(&self, name: &str, put: &PutRequest, leases: &V3Leases) -> Result<(), UserRefusal> {
        self.check(name, KeyAccess::Write, &put.key, &[])?;
        // Whoever revokes the lease deletes its other keys too.
        self.check_lease(name, KeyAccess::Write, put.lease, leases)?;
        if put.prev_kv { self.check(name, KeyAccess::Read, &put.key, &[]) } else { Ok(()) }
    }

    fn check_delete(&self, name: &str, delete: &DeleteRangeRequest) -> Result<(), UserRefusal> {
        let DeleteRangeRequest { key, range_end, prev_kv } = delete;
        self.check(name, KeyAccess::Write, key, range_end)?;
        if *prev_kv { self.check(name, KeyAccess::Read, key, range_end) } else { Ok(()) }
    }
}
