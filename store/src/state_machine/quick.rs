//! Recognizes the commands that are certain to be applied quickly: they read no disk, and the number of keys
//! that they touch does not depend on the data.

use etcd_proto::etcdserverpb::compare::CompareTarget;
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};

use super::Machine;
use crate::keyspace::v2::TreeOp;
use crate::keyspace::v3::request::V3Op;
use crate::wire::command::Command;

impl Machine {
    /// Whether a small command takes little time to apply to this state. Rare commands count as slow.
    pub fn is_quick(&self, command: &Command) -> bool {
        match command {
            Command::V2(op) => !matches!(op, TreeOp::Delete { recursive: true, .. }),
            Command::V3(request) => match &request.op {
                Some(V3Op::Put(put)) => self.is_quick_put(put),
                Some(V3Op::DeleteRange(delete)) => delete.range_end.is_empty(),
                Some(V3Op::Txn(txn)) => self.is_quick_txn(txn),
                Some(V3Op::GrantLease(_)) => true,
                _ => false,
            },
            _ => false,
        }
    }

    fn is_quick_put(&self, put: &PutRequest) -> bool {
        // With authentication, the lease's keys are sampled for the permissions of all users.
        let checks_lease = put.lease != 0 && self.keyspace.users().is_enabled;
        !put.ignore_value && !checks_lease
    }

    fn is_quick_txn(&self, txn: &TxnRequest) -> bool {
        let is_in_index =
            |compare: &Compare| compare.range_end.is_empty() && compare.target() != CompareTarget::Value;
        let is_quick_op = |op: &RequestOp| match &op.request {
            Some(TxnOp::RequestPut(put)) => self.is_quick_put(put),
            Some(TxnOp::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
            Some(TxnOp::RequestTxn(inner)) => self.is_quick_txn(inner),
            // A range is only noted for the response.
            Some(TxnOp::RequestRange(_)) | None => true,
        };
        txn.compare.iter().all(is_in_index) && txn.success.iter().chain(&txn.failure).all(is_quick_op)
    }
}
