//! Applies the restrictions of a worker host to its v2 writes, for a network whose config is a v2 key. A TTL
//! takes the place of a v3 lease, and `prevIndex` or `prevExist=false` that of a comparison.

use bytes::Bytes;
use etcd_proto::mvccpb::KeyValue;

use super::{Keys, Subnets, WorkerHost, WorkerKey, WorkerRefusal};
use crate::keyspace::v2::{Tree, TreeOp};
use crate::keyspace::v3::Keyspace;
use crate::wire::v2::user_path;

impl WorkerHost<'_> {
    /// Checks a v2 write against keyspaces that contain every write acknowledged before it. If its
    /// `prevIndex` does not match now, it is rewritten so that it never does.
    ///
    /// # Errors
    /// Returns [`WorkerRefusal`].
    pub fn restrict_v2(self, op: &mut TreeOp, tree: &Tree, keyspace: &Keyspace) -> Result<(), WorkerRefusal> {
        let subnets = Subnets { network: self.network(), keys: Keys::V2(tree) };
        if !subnets.has_config()? {
            return Err(WorkerRefusal::Write);
        }

        match op {
            TreeOp::Create { path, dir: false, in_order: false, value, expires_ns } => {
                match self.v2_key(path)? {
                    WorkerKey::Subnet(name) => {
                        // `--mirror-overlay` may not have copied another host's v3 key yet, and would
                        // replace it.
                        let in_use = Subnets::in_use(self.network(), tree, keyspace)?;
                        if matches!(in_use.keys, Keys::V3(_))
                            && in_use.named(name)?.is_some_and(|subnet| !self.owns(&subnet))
                        {
                            return Err(WorkerRefusal::Write);
                        }
                        self.check_v2_value(value, subnets)
                    }
                    key if expires_ns.is_some() => self.check_diagnosis_key(key, subnets),
                    _ => Err(WorkerRefusal::Write),
                }
            }
            TreeOp::Set { path, dir: false, refresh: false, expires_ns: Some(_), .. } => {
                self.check_diagnosis_key(self.v2_key(path)?, subnets)
            }
            TreeOp::Set { path, dir: true, refresh: false, expires_ns: Some(_), .. } => {
                match self.v2_key(path)? {
                    WorkerKey::Results => Ok(()),
                    _ => Err(WorkerRefusal::Write),
                }
            }
            TreeOp::CompareAndSwap { path, prev_index: Some(index), value, refresh: false, .. } => {
                self.check_v2_subnet(path, index, subnets)?;
                self.check_v2_value(value, subnets)
            }
            TreeOp::CompareAndDelete { path, prev_index: Some(index), .. } => {
                self.check_v2_subnet(path, index, subnets)
            }
            TreeOp::Delete { path, .. } => match self.v2_key(path)? {
                WorkerKey::Request | WorkerKey::Results => Ok(()),
                _ => Err(WorkerRefusal::Write),
            },
            _ => Err(WorkerRefusal::Write),
        }
    }

    /// Checks the value of a subnet lease. Only its address shows who owns a v2 key, so the host could not
    /// renew a lease with the address that it merely connects from.
    fn check_v2_value(self, value: &str, subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        self.check_subnet_value(value.as_bytes(), subnets)?;
        let written = KeyValue { value: Bytes::copy_from_slice(value.as_bytes()), ..KeyValue::default() };
        if self.owns(&written) { Ok(()) } else { Err(WorkerRefusal::UncertifiedAddress) }
    }

    /// Checks that a comparison with `index` can only succeed if `path` is a subnet of this host.
    fn check_v2_subnet(self, path: &str, index: &mut u64, subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        let WorkerKey::Subnet(name) = self.v2_key(path)? else { return Err(WorkerRefusal::Write) };
        if !self.is_own_version(name, index.cast_signed(), subnets)? {
            // No key has this index, so the comparison always fails.
            *index = u64::MAX;
        }
        Ok(())
    }

    fn v2_key(self, path: &str) -> Result<WorkerKey<'_>, WorkerRefusal> {
        WorkerKey::parse(self.network(), user_path(path).as_bytes()).ok_or(WorkerRefusal::Write)
    }
}
