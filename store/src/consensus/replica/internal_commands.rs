//! Proposes the commands that no client has requested, when [`maintenance`](super::maintenance) says that
//! they are due and all members can apply them.

use std::collections::BTreeMap;

use raft::eraftpb::Entry;

use super::{MissingSecret, Now, ReadWaiter, Replica, ReplicaContext, time_to_live};
use crate::auth::change as users;
use crate::keyspace::v3;
use crate::state_machine::membership::ClusterApi;
use crate::state_machine::voters::Voters;
use crate::storage::raft_log::LogStore;
use crate::wire::command::{Command, CommandWithId, RequestId};
use crate::wire::raft_message;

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
        let level = common_level(&self.node.voters(), self.settings.member, &self.levels);
        self.lease_answerer.successors_wait = level >= Some(raft_message::LEASE_RESTART_DELAY);

        let all_can_apply = level >= Some(raft_message::LEASE_CHECKPOINTS);
        let times = (context.next_lease_end(), context.lease_checkpoint());
        let ops = self.maintenance.leases(now, self.applied, times, all_can_apply);
        let Some(last) = ops.last() else { return };
        let ends_ns = matches!(last, v3::request::V3Op::ExpireLeases(_)).then_some(now.steady_ns);
        let entry =
            |op| internal_entry(Command::V3(Box::new(v3::request::V3Request::internal(now.steady_ns, op))));
        if self.node.propose(ops.into_iter().map(entry)).is_ok() {
            self.maintenance.record_leases_proposed(self.node.last_index(), ends_ns);
        }
    }

    /// If this member is the leader, proposes the cluster version when it is unset or can be raised. As in
    /// etcd, this happens at the start of the term, so that it precedes the first client write.
    pub(super) fn propose_version(&mut self, context: &impl ReplicaContext) {
        if !self.node.leadership().is_leader {
            return;
        }
        let node = &self.node;
        let levels = &self.levels;
        let supported_api = || match common_level(&node.voters(), self.settings.member, levels) {
            None => ClusterApi::Undecided,
            Some(0) => ClusterApi::V2,
            Some(_) => ClusterApi::V3,
        };
        let Some(command) = self.maintenance.version(supported_api, || context.api()) else { return };
        if self.propose_internal(command.clone()) {
            self.maintenance.record_version_proposed(&command);
        }
    }

    /// If this member is the leader, proposes a token secret when the current one is missing or too short.
    /// Proposes nothing if a member is known not to support that command.
    fn propose_secret(&mut self, context: &impl ReplicaContext) {
        if !self.node.leadership().is_leader || self.maintenance.is_secret_in_flight(self.applied) {
            return;
        }
        let Some(MissingSecret { secret, is_urgent }) = context.missing_secret() else { return };
        // The level is unknown until every member has responded to a heartbeat, and a member that has not
        // responded may run a release that cannot apply the command. So only an urgent secret is proposed
        // while the level is unknown. A secret is urgent when it is missing after a restore from a backup,
        // and in that case the members were restored by a release that supports the command.
        let level = common_level(&self.node.voters(), self.settings.member, &self.levels);
        if level.map_or(!is_urgent, |level| level < raft_message::SECRETS) {
            return;
        }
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

/// Returns the lowest feature level in the cluster. Returns `None` while any peer has not responded to a
/// heartbeat, unless another peer is already known to have the lowest possible level, 0.
fn common_level(voters: &Voters, me: u64, levels: &BTreeMap<u64, u64>) -> Option<u64> {
    let mut common = Some(raft_message::OWN_LEVEL);
    for id in voters.voters.union(&voters.learners).filter(|id| **id != me) {
        match levels.get(id) {
            Some(0) => return Some(0),
            level => common = common.and_then(|common| Some(common.min(*level?))),
        }
    }
    common
}
