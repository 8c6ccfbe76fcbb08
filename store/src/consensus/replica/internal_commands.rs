//! Proposes the commands that no client has requested, when [`maintenance`](super::maintenance) says that
//! they are due.

use raft::eraftpb::Entry;

use super::{Now, ReadWaiter, Replica, ReplicaContext, time_to_live};
use crate::auth::change as users;
use crate::keyspace::v3;
use crate::state_machine::membership::ClusterApi;
use crate::storage::raft_log::LogStore;
use crate::wire::command::{Command, CommandWithId, RequestId};

impl<L: LogStore, R: ReadWaiter> Replica<L, R> {
    /// Proposes the maintenance commands that are due at this tick. Every member proposes its own alarms. The
    /// leader also proposes key expiry, lease operations, a token secret, consistency checks, and changes to
    /// raft's configuration.
    pub(super) fn propose_maintenance(&mut self, now: Now, context: &impl ReplicaContext) {
        if let Some(command) = self.maintenance.pending_alarm(now, || context.pending_alarm()) {
            self.propose_internal(command);
        }
        self.propose_expiry(now, context);
        self.propose_leases(now, context);
        self.propose_secret(context);
        if !self.node.leadership().is_leader || self.is_backlog_full() {
            return;
        }
        if let Some(command) = self.maintenance.check(now, || context.next_consistency_check()) {
            self.propose_internal(command);
        }
        self.reconcile_members(context);
    }

    /// If this member is the leader, proposes an `Expire` command for v2 keys when one is due.
    pub(super) fn propose_expiry(&mut self, now: Now, context: &impl ReplicaContext) {
        if !self.node.leadership().is_leader || self.is_backlog_full() {
            return;
        }
        let Some(command) = self.maintenance.expire(now, self.applied, context.next_expiry()) else { return };
        let Command::Expire { now_ns, .. } = command else { return };
        if self.propose_internal(command) {
            self.maintenance.record_expiry_proposed(self.node.last_index(), now_ns);
        }
    }

    /// If this member is the leader, proposes the lease operations that are due: it restarts or resumes all
    /// TTLs once per term, writes lease checkpoints and the promised renewals, and revokes expired leases.
    fn propose_leases(&mut self, now: Now, context: &impl ReplicaContext) {
        if !self.node.leadership().is_leader || self.is_backlog_full() || context.api() != ClusterApi::V3 {
            return;
        }

        let times = (context.next_lease_end(), context.lease_checkpoint());
        let ops = self.maintenance.leases(now, self.applied, times);
        let Some(last) = ops.last() else { return };
        let ends_ns = matches!(last, v3::request::V3Op::ExpireLeases(_)).then_some(now.steady_ns);
        if self.propose_lease_ops(ops, now) {
            self.maintenance.record_leases_proposed(self.node.last_index(), ends_ns);
        }
    }

    /// Proposes lease operations with this leader's clock. Returns whether raft accepted them.
    pub(super) fn propose_lease_ops(&mut self, ops: Vec<v3::request::V3Op>, now: Now) -> bool {
        let entry =
            |op| internal_entry(Command::V3(Box::new(v3::request::V3Request::internal(now.steady_ns, op))));
        self.node.propose(ops.into_iter().map(entry)).is_ok()
    }

    /// If this member is the leader, proposes the cluster version when it is unset or can be raised. As in
    /// etcd, this happens at the start of the term, so that it precedes the first client write.
    pub(super) fn propose_version(&mut self, context: &impl ReplicaContext) {
        if !self.node.leadership().is_leader {
            return;
        }
        let Some(command) = self.maintenance.version(|| context.api()) else { return };
        if self.propose_internal(command) {
            self.maintenance.record_version_proposed();
        }
    }

    /// If this member is the leader, proposes a token secret when the current one is missing or too short.
    fn propose_secret(&mut self, context: &impl ReplicaContext) {
        if !self.node.leadership().is_leader || self.maintenance.is_secret_in_flight(self.applied) {
            return;
        }
        let Some(secret) = context.missing_secret() else { return };
        let change = users::UserChange { kind: Some(users::UserChangeKind::RenewSecret(secret)) };
        let request = v3::request::V3Request::internal(0, v3::request::V3Op::Users(change));
        if self.propose_internal(Command::V3(Box::new(request))) {
            self.maintenance.record_secret_proposed(self.node.last_index());
        }
    }

    /// Proposes a command that no client waits for. Returns whether raft accepted it.
    pub(super) fn propose_internal(&mut self, command: Command) -> bool {
        self.node.propose([internal_entry(command)]).is_ok()
    }
}

/// Creates the entry for a command that no client waits for. Its request ID has member 0 and number 0.
fn internal_entry(command: Command) -> Entry {
    let id = RequestId { member: 0, number: 0 };
    time_to_live::entry(CommandWithId { id, command }.encode().into(), None)
}
