//! Measures the memory of the replicated data, and decides which commands would add to it.

use super::Machine;
use crate::keyspace::v3::check;
use crate::keyspace::v3::request::V3Op;
use crate::wire::command::Command;

impl Machine {
    /// Returns the memory that the data of both keyspaces takes, in bytes.
    ///
    /// The v2 history counts with at most half of `limit`. No client can shorten it, so it must not keep a
    /// store full whose keys have been deleted.
    pub fn data_memory(&self, limit: usize) -> usize {
        self.keyspace.memory() + self.tree.memory() + self.tree.history().bytes().min(limit / 2)
    }

    /// Returns whether a command may add to [`Machine::data_memory`] without bound if clients repeat it. The
    /// other commands free memory, keep keys alive, or serve to administer the cluster.
    pub fn may_grow(&self, command: &Command) -> bool {
        match command {
            Command::V2(op) => self.tree.may_grow(op),
            Command::V3(request) => match &request.op {
                Some(V3Op::Put(_) | V3Op::GrantLease(_)) => true,
                Some(V3Op::Txn(txn)) => check::has_puts(txn),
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
                | None => false,
            },
            Command::Sync { .. }
            | Command::Expire { .. }
            | Command::Publish { .. }
            | Command::Check(_)
            | Command::Alarm { .. }
            | Command::Members(_)
            | Command::SetClusterVersion(_) => false,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::keyspace::v2::TreeOp;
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
            assert_eq!(machine.may_grow(&Command::V2(op.clone())), may_grow, "{:.80}", format!("{op:?}"));
        }

        machine.tree.apply(&delete).unwrap();
        assert_eq!(machine.tree.memory(), empty);
    }
}
