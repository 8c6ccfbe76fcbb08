//! Authorizes v3 requests. A user needs permissions on the keys that a request names, and on the keys
//! attached to any lease that it uses.

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::lease::{LeaseKeys, LeaseView, V3Leases};
use super::request::V3Op;
use crate::auth::permission::KeyAccess;
use crate::auth::{UserRefusal, Users};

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

        lease.keys().try_for_each(|key| self.check(name, access, key, &[]))
    }

    /// Returns whether `lease` shows that a user may renew it. If not, [`Users::check_op`] decides.
    pub fn certainly_permits_renewal(&self, name: &str, lease: &LeaseView) -> bool {
        let may_write = |key: &[u8], end: &[u8]| self.check(name, KeyAccess::Write, key, end).is_ok();
        let may_write_keys = match &lease.keys {
            LeaseKeys::All(keys) => keys.iter().all(|key| may_write(key, &[])),
            LeaseKeys::Between(bounds) => may_write(&bounds[0], &bounds[1]) && may_write(&bounds[1], &[]),
        };
        may_write_keys && self.check_has_name(name).is_ok()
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
