//! Measures the memory of the replicated data, and decides which commands would add to it.

use etcd_proto::etcdserverpb::PutRequest;

use super::Machine;
use crate::keyspace::NETWORK;
use crate::keyspace::v3::check;
use crate::keyspace::v3::request::V3Op;
use crate::wire::command::Command;

/// The key that the Kubernetes API server writes before each compaction.
const KUBERNETES_COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// The size of key and value up to which a put can be essential.
const ESSENTIAL_PUT_BYTES: usize = 4 << 10;
/// The TTL from which a new lease can be essential. A subnet's lasts for a day. An application whose puts are
/// refused may go on granting its own short leases, and must not use up the reserve with them.
const ESSENTIAL_TTL_S: i64 = 12 * 3600;
/// The most that a v3 put or a lease adds to the memory, without its key.
const V3_ITEM_BYTES: usize = 512;

/// Whether a command adds to [`Machine::data_memory`] without bound if clients repeat it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Growth {
    /// It does not: it frees memory, keeps keys alive, or serves to administer the cluster.
    None,
    /// It does, but the cluster fails without it. A host renews its subnet in v3 with a new lease and a put,
    /// and Kubernetes cannot compact without a put.
    Essential,
    Ordinary,
}

/// Returns an upper bound of what a command adds to [`Machine::data_memory`], without looking at the data.
pub fn max_growth(command: &Command) -> usize {
    let of_put = |put: &PutRequest| V3_ITEM_BYTES + put.key.len();
    match command {
        Command::V2(op) => op.max_growth(),
        Command::V3(request) => match &request.op {
            Some(V3Op::Put(put)) => of_put(put),
            Some(V3Op::Txn(txn)) => check::puts(txn).map(of_put).sum(),
            Some(V3Op::GrantLease(_)) => V3_ITEM_BYTES,
            _ => 0,
        },
        _ => 0,
    }
}

fn put_growth(put: &PutRequest) -> Growth {
    // flannel's prefix is a setting, so a subnet can be anywhere.
    let is_subnet = str::from_utf8(&put.key).is_ok_and(|key| key.contains("/subnets/"));
    let is_essential =
        is_subnet || put.key.starts_with(NETWORK.as_bytes()) || put.key == KUBERNETES_COMPACTION_KEY;
    let is_small = put.key.len() + put.value.len() <= ESSENTIAL_PUT_BYTES;
    if is_essential && is_small { Growth::Essential } else { Growth::Ordinary }
}

impl Machine {
    /// Returns the memory that the data of both keyspaces takes, in bytes.
    ///
    /// The v2 history counts with at most half of `limit`. No client can shorten it, so it must not keep a
    /// store full whose keys have been deleted.
    pub fn data_memory(&self, limit: usize) -> usize {
        self.keyspace.memory() + self.tree.memory() + self.tree.history().bytes().min(limit / 2)
    }

    /// Returns what a full store risks by accepting a command.
    pub fn growth(&self, command: &Command) -> Growth {
        match command {
            Command::V2(op) if self.tree.may_grow(op) => Growth::Ordinary,
            Command::V3(request) => match &request.op {
                Some(V3Op::Put(put)) => put_growth(put),
                Some(V3Op::Txn(txn)) => check::puts(txn).map(put_growth).max().unwrap_or(Growth::None),
                Some(V3Op::GrantLease(grant)) if grant.ttl_s >= ESSENTIAL_TTL_S => Growth::Essential,
                Some(V3Op::GrantLease(_)) => Growth::Ordinary,
                Some(
                    V3Op::DeleteRange(_)
                    | V3Op::Compact(_)
                    | V3Op::RevokeLease(_)
                    | V3Op::RenewLease(_)
                    | V3Op::ExpireLeases(_)
                    | V3Op::RestartLeases(())
                    | V3Op::CheckpointLeases(())
                    | V3Op::ResumeLeases(_)
                    | V3Op::Users(_),
                )
                | None => Growth::None,
            },
            Command::V2(_)
            | Command::Sync { .. }
            | Command::Expire { .. }
            | Command::Publish { .. }
            | Command::Check(_)
            | Command::Alarm { .. }
            | Command::Members(_)
            | Command::SetClusterVersion(_) => Growth::None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
    use etcd_proto::etcdserverpb::{RequestOp, TxnRequest};

    use super::*;
    use crate::keyspace::v2::TreeOp;
    use crate::keyspace::v3::request::{GrantLease, V3Request};
    use crate::state_machine::membership::Membership;

    fn set(path: &str, value_bytes: usize, refresh: bool) -> TreeOp {
        let value = "v".repeat(value_bytes);
        TreeOp::Set { path: path.to_owned(), dir: false, value, expires_ns: None, refresh }
    }

    #[test]
    fn v2_leases_can_be_renewed_and_certificates_revoked_without_growth() {
        let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        let empty = machine.tree.memory();
        machine.tree.apply(&set("/1/dir/lease", 100, false)).unwrap();
        machine.tree.apply(&set("/1/dir/large", 100_000, false)).unwrap();
        assert!(machine.tree.memory() > empty + 100_100);

        let delete = TreeOp::Delete { path: "/1/dir".to_owned(), dir: true, recursive: true };
        for (op, may_grow) in [
            (set("/1/dir/lease", 100, false), false),
            (set("/1/dir/lease", 200, false), true),
            (set("/1/dir/large", 0, true), false),
            (set("/1/dir/large", 100_000, false), true),
            (set("/1/dir/new", 0, false), true),
            (set("/3/revoked/host-1", 0, false), false),
            (delete.clone(), false),
        ] {
            let growth = machine.growth(&Command::V2(op.clone()));
            assert_eq!(growth != Growth::None, may_grow, "{:.80}", format!("{op:?}"));
        }

        machine.tree.apply(&delete).unwrap();
        assert_eq!(machine.tree.memory(), empty);
    }

    fn put(key: &str, value_bytes: usize) -> PutRequest {
        PutRequest { key: key.to_owned().into(), value: vec![0; value_bytes].into(), ..PutRequest::default() }
    }

    fn txn(puts: impl IntoIterator<Item = PutRequest>) -> V3Op {
        let success = puts.into_iter().map(|put| RequestOp { request: Some(TxnOp::RequestPut(put)) });
        V3Op::Txn(TxnRequest { success: success.collect(), ..TxnRequest::default() })
    }

    fn v3(op: V3Op) -> Command {
        Command::V3(Box::new(V3Request::internal(0, op)))
    }

    #[test]
    fn the_network_and_the_compaction_of_kubernetes_are_essential() {
        let machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        let subnet = || put("/coreos.com/network/subnets/10.1.2.0-24", 200);
        for (op, growth) in [
            (V3Op::GrantLease(GrantLease { id: 1, ttl_s: 24 * 3600 }), Growth::Essential),
            (V3Op::GrantLease(GrantLease { id: 1, ttl_s: 3600 }), Growth::Ordinary),
            (V3Op::Put(subnet()), Growth::Essential),
            (V3Op::Put(put("/kubernetes/network/subnets/10.1.2.0-24", 200)), Growth::Essential),
            (txn([put("compact_rev_key", 8)]), Growth::Essential),
            (V3Op::Put(put("/coreos.com/network/large", 5000)), Growth::Ordinary),
            (txn([subnet(), put("/registry/pods/a", 8)]), Growth::Ordinary),
            (txn([]), Growth::None),
        ] {
            assert_eq!(machine.growth(&v3(op.clone())), growth, "{:.120}", format!("{op:?}"));
        }
    }

    #[test]
    fn no_new_key_takes_more_than_its_estimate() {
        let deep = format!("/1{}", "/a-directory-whose-name-is-not-inline".repeat(40));
        let with_ttl = |path: &str, dir| {
            let (path, value) = (path.to_owned(), String::new());
            TreeOp::Create { path, dir, value, expires_ns: Some(1), in_order: false }
        };
        let v2_ops = [set("/1/a", 0, false), set("/1/b", 100_000, false), with_ttl(&deep, true)];
        let v3_ops = [
            V3Op::GrantLease(GrantLease { id: 1, ttl_s: 60 }),
            V3Op::Put(PutRequest { lease: 1, ..put(&deep, 0) }),
            txn((0..100).map(|number| put(&number.to_string(), 0))),
        ];

        let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        for command in v2_ops.map(Command::V2).into_iter().chain(v3_ops.map(v3)) {
            let before = machine.data_memory(usize::MAX);
            match command.clone() {
                Command::V2(op) => drop(machine.tree.apply(&op).unwrap()),
                Command::V3(request) => drop(machine.keyspace.apply(*request).unwrap().result.unwrap()),
                _ => unreachable!(),
            }
            let added = machine.data_memory(usize::MAX) - before;
            assert!((1..=max_growth(&command)).contains(&added), "{added}: {:.80}", format!("{command:?}"));
        }
    }
}
