//! Translates the steps of the mirror, which keeps the overlay's keys equal in v2 and v3, into keyspace
//! operations for the leader to propose.

use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::{MirrorStep, Prefix, is_mirror_lease};
use crate::keyspace::v2::TreeOp;
use crate::keyspace::v3::request::{GrantLease, V3Op};

/// One write of a mirror step. If it is rejected or its condition fails, the rest of the step is skipped.
#[derive(Debug, Clone, PartialEq)]
pub enum MirrorWrite {
    /// A write to the v2 keyspace, with the TTL of the written node.
    V2(TreeOp, Option<i64>),
    /// A write to the v3 keyspace.
    V3(V3Op),
}

impl MirrorStep {
    /// Returns the writes that carry out the step for the key `name`, in order. `lease` is the ID for a new
    /// v3 lease, if one is needed, and `now_ns` is the wall clock.
    pub fn writes(self, prefix: &Prefix, name: &str, lease: i64, now_ns: i64) -> Vec<MirrorWrite> {
        let path = prefix.v2_path(name);
        let expires = |ttl_ns: Option<i64>| ttl_ns.map(|ttl_ns| now_ns.saturating_add(ttl_ns));
        let swap = |path, value, ttl_ns, index, refresh| {
            let prev_value = None;
            let prev_index = Some(index);
            let expires_ns = expires(ttl_ns);
            MirrorWrite::V2(
                TreeOp::CompareAndSwap { path, prev_value, prev_index, value, expires_ns, refresh },
                ttl_ns,
            )
        };
        match self {
            MirrorStep::WriteV2 { value, ttl_ns, index: Some(index) } => {
                vec![swap(path, value, ttl_ns, index, false)]
            }
            MirrorStep::WriteV2 { value, ttl_ns, index: None } => {
                let expires_ns = expires(ttl_ns);
                vec![MirrorWrite::V2(
                    TreeOp::Create { path, dir: false, value, expires_ns, in_order: false },
                    ttl_ns,
                )]
            }
            MirrorStep::ExtendV2 { ttl_ns, index } => {
                vec![swap(path, String::new(), Some(ttl_ns), index, true)]
            }
            MirrorStep::DeleteV2 { index, .. } => vec![swap(path, String::new(), Some(0), index, true)],
            MirrorStep::WriteV3 { value, ttl_s, revision, old_lease } => {
                let grant =
                    ttl_s.map(|ttl_s| MirrorWrite::V3(V3Op::GrantLease(GrantLease { id: lease, ttl_s })));
                let lease = if ttl_s.is_some() { lease } else { 0 };
                let key = prefix.v3_key(name);
                let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
                let write = guarded(key, revision, Request::RequestPut(put));
                grant.into_iter().chain([write]).chain(revoke(old_lease)).collect()
            }
            MirrorStep::ExtendV3 { lease } => vec![MirrorWrite::V3(V3Op::RenewLease(lease))],
            MirrorStep::DeleteV3 { revision, lease, .. } => {
                let key = prefix.v3_key(name);
                let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
                let write = guarded(key, revision, Request::RequestDeleteRange(delete));
                [write].into_iter().chain(revoke(lease)).collect()
            }
            MirrorStep::RecordSync(synced) => {
                let path = prefix.sync_record_path(name);
                let value = synced.encode();
                let set = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
                vec![MirrorWrite::V2(set, None)]
            }
            MirrorStep::DeleteSyncRecord => {
                let path = prefix.sync_record_path(name);
                vec![MirrorWrite::V2(TreeOp::Delete { path, dir: false, recursive: false }, None)]
            }
        }
    }
}

/// Wraps a request in a transaction that requires the key's mod revision to be `revision`. Zero means that
/// the key must not exist.
fn guarded(key: Bytes, revision: i64, request: Request) -> MirrorWrite {
    let compare = Compare {
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        key,
        ..Compare::default()
    };
    let success = vec![RequestOp { request: Some(request) }];
    MirrorWrite::V3(V3Op::Txn(TxnRequest { compare: vec![compare], success, failure: vec![] }))
}

/// Returns the write that revokes a v3 lease which no longer has a key, if the mirror granted it.
fn revoke(lease: i64) -> Option<MirrorWrite> {
    is_mirror_lease(lease).then_some(MirrorWrite::V3(V3Op::RevokeLease(lease)))
}
