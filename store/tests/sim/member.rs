//! A simulated member: the production replica and state machine, with fakes of the log, the checkpoint and
//! the threads.
//!
//! It performs the same steps as the raft, apply and checkpoint threads in `server::threads`, in the same
//! order. But the time is passed in, the threads run as events of the simulator, and outgoing messages are
//! collected with their send times.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::eraftpb::{EntryType, MessageType};
use store::auth::token::{SECRET_BYTES, TokenSecret};
use store::consensus::raft_node::{Leadership, RaftNode, RaftNodeConfig};
use store::consensus::replica::apply::{Due, EntryApplier};
use store::consensus::replica::backlog::Unapplied;
use store::consensus::replica::{
    ApplyTask, LeaseQuery, Now, Proposal, RESTART_DELAY, ReadWaiter, Replica, ReplicaContext,
    ReplicaSettings, StateBusy,
};
use store::keyspace::v2::Hub;
use store::keyspace::v3::request::{V3Change, V3Op};
use store::keyspace::v3::stored::LeaseTimes;
use store::keyspace::v3::watch::Watches;
use store::state_machine::membership::ClusterApi;
use store::state_machine::voters::{RoleChange, Voters};
use store::state_machine::{CommandEffect, CommandResponse, Machine, Position};
use store::storage::checkpoint::Delta;
use store::storage::raft_log::LogStore as _;
use store::wire::command::{Command, CommandWithId, RequestId};
use store::wire::peer_message::PeerMessage;

use crate::checks::{Checks, Violation, hash};
use crate::disk::{SimCheckpoint, SimLog};
use crate::mutant::Mutant;
use crate::rng::SimRng;
use crate::time::{MICRO, MILLI, Nanos, SECOND};
use crate::v3::NotificationQueue;
use crate::watchers::Sink;

/// Length of a tick.
pub(crate) const TICK: Nanos = 20 * MILLI;
/// The number of entries between checkpoint syncs. It is small, like `CATCH_UP_ENTRIES`, so that followers
/// often need a snapshot.
const SNAPSHOT_COUNT: u64 = 60;
const CATCH_UP_ENTRIES: u64 = 25;
/// The capacity of the apply thread's queue. It is small, so that the backlog is exercised.
const TASK_QUEUE: usize = 3;
/// The backlog limit. It is small, so that members sometimes refuse entries.
pub(crate) const MAX_UNAPPLIED: Unapplied = Unapplied { entries: 40, bytes: 1 << 20 };
/// The maximum number of keys that one entry expires.
const EXPIRE_BATCH_SIZE: u32 = 2;
/// Wall time at the beginning of a run: 2020.
const EPOCH_NS: i64 = 1_577_836_800_000_000_000;

/// A client's read, identified by the index of its operation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SimReader(pub(crate) usize);

impl ReadWaiter for SimReader {
    fn is_gone(&self) -> bool {
        false
    }
}

/// An input for a member's raft thread.
pub(crate) enum SimInput {
    Propose(Proposal),
    Read(SimReader),
    Peer(PeerMessage),
    Unreachable(u64),
    PeerConnected(u64),
    PeerStopped(u64),
    SnapshotSent { to: u64, sent: bool },
    Durable(u64),
    TransferLeadership,
    Wake,
}

/// The outputs of one raft round or one apply task.
#[derive(Default)]
pub(crate) struct Results {
    /// The outgoing messages, each with its send time.
    pub(crate) outgoing: Vec<(Nanos, PeerMessage)>,
    /// The responses to clients, each with the index of its operation.
    pub(crate) responses: Vec<(usize, CommandResponse)>,
    /// Operations that were refused.
    pub(crate) refused: Vec<usize>,
    /// The reads that can now be served.
    pub(crate) reads: Vec<usize>,
    /// Whether a checkpoint sync is due.
    pub(crate) sync_checkpoint: bool,
    /// A snapshot has replaced the state, and ended the watches.
    pub(crate) installed: Option<SnapshotInstall>,
    /// The number of appends that arrived while the apply backlog was full.
    pub(crate) excess_appends: u64,
    /// The number of forwarded proposals that were deferred because the apply backlog was full.
    pub(crate) deferred_proposals: u64,
    /// The number of lease renewals that the leader acknowledged from memory.
    pub(crate) promised: u64,
    /// The number of `Expire` entries that reached the batch limit.
    pub(crate) full_expiry_batches: u64,
    /// Whether leadership was transferred because the apply backlog was full.
    pub(crate) transferred_leadership: bool,
}

/// A snapshot that is being written to disk.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotInstall {
    /// The snapshot's raft index.
    pub(crate) index: u64,
    /// When the checkpoint write starts, and when it is durable.
    pub(crate) written: (Nanos, Nanos),
}

/// The in-memory state of a member's process, which is lost in a crash.
pub(crate) struct RunningMember {
    pub(crate) replica: Replica<SimLog, SimReader>,
    pub(crate) state: MemberState,
    pub(crate) inputs: VecDeque<SimInput>,
    /// When the raft thread wakes next.
    pub(crate) wakes_at: Nanos,
    /// The time until which the raft thread is busy.
    pub(crate) busy_until: Nanos,
    /// The raft configuration before the last round.
    voters_before: Voters,
}

/// The state of a member outside its raft thread: the state machine, the apply queue, the waiting clients and
/// the watches.
pub(crate) struct MemberState {
    id: u64,
    pub(crate) machine: Machine,
    applier: EntryApplier,
    /// Index of the last membership change that was applied since the start.
    pub(crate) last_change: u64,
    /// The tasks of the apply thread, each with its earliest start time.
    pub(crate) tasks: VecDeque<(Nanos, ApplyTask)>,
    /// Operations that wait for the request with this number.
    pub(crate) waiters: BTreeMap<u64, usize>,
    /// The pending requests that belong to no client operation, such as bulk writes. Nobody cancels them.
    background: BTreeSet<u64>,
    /// The pending renewals by request number, each with its lease ID and the time at which this member
    /// received it.
    renewals: BTreeMap<u64, (i64, Nanos)>,
    pub(crate) hub: Hub<Sink>,
    /// The watches of the v3 keyspace. `streams` counts the streams that have been opened.
    pub(crate) watches: Watches<NotificationQueue>,
    pub(crate) streams: u64,
    raft_waits_for_apply: bool,
    next_number: u64,
    snapshot: Option<(Position, Vec<u8>)>,
    /// The index of the v2 tree at the last checkpoint write.
    written: u64,
    /// The index of the last committed entry that was applied or is covered by an installed snapshot.
    applied_index: u64,
    /// Up to which index entries were applied before they were committed (the planted bug).
    applied_early: u64,
    mutant: Option<Mutant>,
    by_list: bool,
}

/// The parameters with which a member starts.
pub(crate) struct StartParams<'a> {
    pub(crate) id: u64,
    pub(crate) election_ticks: usize,
    pub(crate) log: &'a SimLog,
    pub(crate) checkpoint: &'a SimCheckpoint,
    pub(crate) nonce: u32,
    pub(crate) now: Nanos,
    pub(crate) base: Instant,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) by_list: bool,
}

/// Converts a virtual time to an `Instant`.
pub(crate) fn at(base: Instant, time: Nanos) -> Instant {
    base + Duration::from_nanos(time)
}

impl RunningMember {
    pub(crate) fn start(start: &StartParams<'_>) -> Result<RunningMember, Violation> {
        let mut machine = start.checkpoint.load()?;
        if start.mutant == Some(Mutant::TtlLostOnRestart) {
            machine = crate::mutant::without_expiries(machine)?;
        }
        let config = RaftNodeConfig {
            id: start.id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            fixed_election_ticks: Some(start.election_ticks),
        };
        let voters = machine.membership.voters.clone();
        let is_alone = voters.is_only(start.id);
        let mut node = RaftNode::new(&config, voters, machine.applied, start.log.clone())
            .map_err(|error| format!("member {} cannot start: {error}", start.id))?;
        if is_alone {
            node.campaign();
        }
        let settings = ReplicaSettings {
            lease_checkpoints: false,
            lease_restart_delay: match start.mutant {
                Some(Mutant::LeasesRestartAtOnce) => Duration::ZERO,
                _ => RESTART_DELAY,
            },
            member: start.id,
            tick: Duration::from_nanos(TICK),
            incarnation: start.nonce,
            cluster_version: "3.5.0",
            check_period: Some(Duration::from_millis(400)),
            catch_up_entries: CATCH_UP_ENTRIES,
            max_unapplied: MAX_UNAPPLIED,
            request_timeout: Duration::from_secs(5),
            strict_removals: true,
            expire_batch_size: EXPIRE_BATCH_SIZE,
        };
        let replica = Replica::new(node, machine.applied.index, settings, at(start.base, start.now));
        let state = MemberState {
            id: start.id,
            applier: EntryApplier::new(SNAPSHOT_COUNT, machine.applied.index),
            last_change: 0,
            tasks: VecDeque::new(),
            waiters: BTreeMap::new(),
            background: BTreeSet::new(),
            renewals: BTreeMap::new(),
            hub: Hub::default(),
            watches: {
                let mut watches = Watches::new(u64::from(start.nonce), usize::MAX);
                watches.skip(machine.keyspace.revision());
                watches
            },
            streams: 0,
            raft_waits_for_apply: false,
            next_number: u64::from(start.nonce) << 32,
            snapshot: None,
            written: machine.tree.index(),
            applied_index: machine.applied.index,
            applied_early: machine.applied.index,
            mutant: start.mutant,
            by_list: start.by_list,
            machine,
        };
        let voters_before = replica.voters();
        Ok(RunningMember {
            replica,
            state,
            inputs: VecDeque::new(),
            wakes_at: Nanos::MAX,
            busy_until: start.now,
            voters_before,
        })
    }

    /// Returns the raft configurations before and after the last round. The member may have counted a quorum
    /// in either.
    pub(crate) fn configurations(&self) -> [Voters; 2] {
        [self.voters_before.clone(), self.replica.voters()]
    }

    /// Queues a proposal. The client operation `op`, if there is one, receives the result.
    pub(crate) fn propose(
        &mut self,
        command: Command,
        ttl_ns: Option<i64>,
        op: Option<usize>,
        deadline: Instant,
    ) -> RequestId {
        let ttl_ns = ttl_ns.filter(|_| self.state.mutant != Some(Mutant::TtlByOwnClock));
        let number = self.state.next_number;
        self.state.next_number += 1;
        let id = RequestId { member: self.state.id, number };
        let renewal = LeaseQuery::from_command(&command);
        let data = Bytes::from(CommandWithId { id, command }.encode());
        if let Some(op) = op {
            self.state.waiters.insert(number, op);
        } else {
            self.state.background.insert(number);
        }
        self.inputs.push_back(SimInput::Propose(Proposal {
            number,
            data,
            ttl_ns,
            deadline,
            renewal,
            memory: None,
        }));
        id
    }

    /// One round of the raft thread, as in `server::threads::driver`.
    pub(crate) fn round(&mut self, context: &mut SimContext<'_>) -> Result<Results, Violation> {
        context.log.begin(context.now);
        self.voters_before = self.replica.voters();
        let last_before = self.replica.log().last_index();
        let mut results = Results::default();
        let mut transfer_requested = false;
        let now = Now {
            monotonic: at(context.base, context.now),
            wall_ns: wall_ns(context.now, context.clock_offset_ns),
            steady_ns: wall_ns(context.now, 0),
        };
        self.report_applied(&mut results);
        while let Some(input) = self.inputs.pop_front() {
            transfer_requested |= matches!(input, SimInput::TransferLeadership);
            self.count_backpressure(&input, &mut results);
            if let SimInput::Propose(Proposal { number, renewal: Some(renewal), .. }) = &input {
                self.state.renewals.insert(*number, (renewal.lease(), context.now));
            }
            self.handle_input(input, now);
        }
        let round = self.replica.round(now, &self.state);
        let outcome = round.map_err(|error| format!("member {}: {error}", self.state.id))?;
        for message in &outcome.messages {
            if message.is_proposal() {
                message.entries().iter().for_each(|entry| context.checks.on_proposed(self.state.id, entry));
            }
        }
        let send_at = context.log.clock();
        results.outgoing.extend(outcome.messages.into_iter().map(|message| (send_at, message)));
        let Leadership { is_leader, term, .. } = self.replica.leadership();
        if is_leader {
            let log = self.replica.log();
            let new = log.entries(last_before.min(log.last_index()) + 1, log.last_index() + 1, u64::MAX);
            for entry in new.map_err(|error| error.to_string())?.iter().filter(|entry| entry.term == term) {
                context.checks.on_proposed(self.state.id, entry);
                context.checks.on_leader_append(self.state.id, entry, now.wall_ns);
            }
        }
        let is_transfer = |(_, message): &(Nanos, PeerMessage)| message.is_raft(MessageType::MsgTimeoutNow);
        results.transferred_leadership =
            !transfer_requested && self.replica.is_backlog_full() && results.outgoing.iter().any(is_transfer);
        for (number, ttl_s) in outcome.leases.promises {
            self.state.background.remove(&number);
            if let Some((lease, requested_at)) = self.state.renewals.remove(&number) {
                results.promised += 1;
                context.checks.v3.record_promise(lease, requested_at + ttl_s.unsigned_abs() * SECOND)?;
            }
        }
        for number in outcome.refused {
            results.refused.extend(self.state.waiters.remove(&number));
        }
        if let Some((position, data)) = self.state.snapshot.take() {
            self.replica.provide_snapshot(position, data);
        }
        let waiting = self.replica.tasks();
        while self.state.tasks.len() < TASK_QUEUE
            && let Some(task) = waiting.pop_front()
        {
            self.state.tasks.push_back((context.log.clock(), task));
        }
        self.state.raft_waits_for_apply = self.replica.waits_for_apply();
        self.report_applied(&mut results);
        if self.state.mutant == Some(Mutant::ApplyBeforeCommit) {
            self.apply_uncommitted(context, &mut results)?;
        }
        self.busy_until = context.log.clock();
        Ok(results)
    }

    fn report_applied(&mut self, results: &mut Results) {
        let applied = self.state.applied_index;
        results.reads.extend(self.replica.record_applied(applied).into_iter().map(|SimReader(op)| op));
    }

    fn count_backpressure(&self, input: &SimInput, results: &mut Results) {
        let SimInput::Peer(message) = input else { return };
        if self.replica.is_backlog_full() {
            let appends = message.is_raft(MessageType::MsgAppend) && !message.entries().is_empty();
            let is_forwarded = message.is_proposal() && self.replica.leadership().is_leader;
            results.excess_appends += u64::from(appends);
            results.deferred_proposals += u64::from(is_forwarded);
        }
    }

    fn handle_input(&mut self, input: SimInput, now: Now) {
        match input {
            SimInput::Propose(proposal) => self.replica.propose(proposal),
            SimInput::Read(reader) => self.replica.read(reader),
            SimInput::Peer(message) => self.replica.step(message, now),
            SimInput::Unreachable(id) => self.replica.report_unreachable(id),
            SimInput::PeerConnected(id) => self.replica.report_connected(id),
            SimInput::PeerStopped(id) => self.replica.report_stopped(id),
            SimInput::SnapshotSent { to, sent } => self.replica.report_snapshot(to, sent),
            SimInput::Durable(index) => self.replica.record_durable(index),
            SimInput::TransferLeadership => self.replica.transfer_leadership(None),
            SimInput::Wake => {}
        }
    }

    /// Implements the planted bug that applies entries as soon as they are in the log.
    fn apply_uncommitted(
        &mut self,
        context: &mut SimContext<'_>,
        results: &mut Results,
    ) -> Result<(), Violation> {
        let from = self.state.machine.applied.index + 1;
        let to = self.replica.log().last_index() + 1;
        if self.state.tasks.is_empty() && from < to && from > self.replica.log().truncated().index {
            let entries =
                self.replica.log().entries(from, to, u64::MAX).map_err(|error| error.to_string())?;
            self.state.applied_early = to - 1;
            self.state.apply(entries, context, results)?;
        }
        Ok(())
    }
}

/// The clock, disks, checkers and RNG that a member uses during one event.
pub(crate) struct SimContext<'a> {
    pub(crate) now: Nanos,
    pub(crate) base: Instant,
    pub(crate) clock_offset_ns: i64,
    pub(crate) log: SimLog,
    pub(crate) checkpoint: &'a mut SimCheckpoint,
    pub(crate) checks: &'a mut Checks,
    pub(crate) rng: &'a mut SimRng,
}

/// A member's wall clock.
pub(crate) fn wall_ns(now: Nanos, clock_offset_ns: i64) -> i64 {
    EPOCH_NS + clock_offset_ns + i64::try_from(now).unwrap_or(i64::MAX)
}

impl ReplicaContext for MemberState {
    /// The simulated network drops messages without reporting a lost connection.
    fn is_connected(&self, _: u64) -> bool {
        true
    }

    fn next_expiry(&self) -> Option<i64> {
        self.machine.tree.next_expiry()
    }

    fn next_lease_end(&self) -> Option<i64> {
        self.machine.keyspace.leases().next_expiry()
    }

    fn lease(&self, query: &LeaseQuery) -> Option<LeaseTimes> {
        query.look_up(&self.machine)
    }

    fn is_restricted(&self, user: &str) -> bool {
        self.machine.keyspace.users().is_restricted(user)
    }

    fn is_awaited(&self, number: u64) -> bool {
        self.mutant == Some(Mutant::CancellationIgnored)
            || self.waiters.contains_key(&number)
            || self.background.contains(&number)
    }

    fn missing_secret(&self) -> Option<Vec<u8>> {
        let secret = self.machine.keyspace.users().token_secret();
        (secret != TokenSecret::Valid).then(|| vec![1; SECRET_BYTES])
    }

    fn api(&self) -> ClusterApi {
        self.machine.membership.api()
    }

    fn pending_role_changes(&self) -> Vec<RoleChange> {
        if self.by_list { self.machine.pending_role_changes() } else { Vec::new() }
    }

    fn next_consistency_check(&self) -> Result<Option<Command>, StateBusy> {
        Ok(self.machine.checks.next())
    }

    fn pending_alarm(&self) -> Result<Option<Command>, StateBusy> {
        Ok(self.machine.checks.pending_alarm(self.id, &self.machine.alarms))
    }
}

impl MemberState {
    /// Runs the next task of the apply thread, as in `server::threads::apply`. Returns whether the raft
    /// thread must be woken.
    pub(crate) fn next_task(
        &mut self,
        context: &mut SimContext<'_>,
        results: &mut Results,
    ) -> Result<bool, Violation> {
        let Some((_, task)) = self.tasks.pop_front() else { return Ok(false) };
        let wakes = matches!(task, ApplyTask::MakeSnapshot);
        self.run_task(task, context, results)?;
        Ok(wakes || self.raft_waits_for_apply)
    }

    fn run_task(
        &mut self,
        task: ApplyTask,
        context: &mut SimContext<'_>,
        results: &mut Results,
    ) -> Result<(), Violation> {
        match task {
            ApplyTask::Apply(mut entries) => {
                self.applied_index = entries.last().map_or(self.applied_index, |entry| entry.index);
                entries.retain(|entry| entry.index > self.applied_early);
                self.apply(entries, context, results)
            }
            ApplyTask::MakeSnapshot => {
                self.snapshot = Some((self.machine.applied, self.machine.snapshot()));
                Ok(())
            }
            ApplyTask::Install(snapshot) => {
                let machine =
                    Machine::from_snapshot(snapshot.get_data()).map_err(|error| error.to_string())?;
                results.installed = Some(self.install(machine, context));
                Ok(())
            }
        }
    }

    /// Applies the entries one at a time, so that the checkers see each state.
    fn apply(
        &mut self,
        entries: Vec<raft::eraftpb::Entry>,
        context: &mut SimContext<'_>,
        results: &mut Results,
    ) -> Result<(), Violation> {
        for entry in entries {
            let index = entry.index;
            let term = entry.term;
            let next = self.machine.applied.index + 1;
            if index != next {
                return Err(format!(
                    "member {} applies entry {index}, but the next entry is {next}",
                    self.id
                ));
            }
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.last_change = index;
            }
            let content = hash(&[&term.to_be_bytes(), &entry.data]);
            let envelope = CommandWithId::decode(&entry.data).ok();
            let request = envelope.as_ref().map(|envelope| envelope.id).filter(|id| id.member != 0);
            if let Some(request) = request {
                context.checks.on_request_applied(request, index, context.now);
                if request.member == self.id {
                    self.renewals.remove(&request.number);
                    self.background.remove(&request.number);
                }
            }
            let ends_leases = |command: &Command| {
                matches!(
                    command,
                    Command::V3(request) if matches!(request.op, Some(V3Op::ExpireLeases(_)))
                )
            };
            let by_lease = envelope.is_some_and(|envelope| ends_leases(&envelope.command));
            let leases = self.machine.keyspace.leases().iter();
            let expiring: Vec<i64> = leases.filter(|_| by_lease).map(|(id, _)| id).collect();
            let mut v3_changes = Vec::new();
            let hub = &mut self.hub;
            let checks = &mut *context.checks;
            let id = self.id;
            let mut outcome = 0;
            let full_batches = &mut results.full_expiry_batches;
            let mut record_effect = |effect: &CommandEffect| {
                if let CommandEffect::Expired(gone) = effect {
                    *full_batches += u64::from(gone.len() == EXPIRE_BATCH_SIZE as usize);
                }
                if let CommandEffect::Checked(verdict) = effect {
                    checks.on_consistency_check(id, *verdict);
                }
                if let CommandEffect::V3(change) = effect {
                    checks.on_v3_changes(id, &change.changes, by_lease, context.now);
                    v3_changes.extend_from_slice(&change.changes);
                    outcome = hash(&[format!("{:?}", change.result).as_bytes()]);
                    if change.result.is_err() {
                        checks.without_effect.extend(request);
                    }
                }
                for change in effect.outcomes() {
                    hub.notify(change);
                    checks.on_v2_event(id, &change.event, context.now);
                    outcome = hash(&[&u64::to_be_bytes(outcome), &change.event.index().to_be_bytes()]);
                }
            };
            let applied = self.applier.apply(&mut self.machine, &entry).map_err(|error| error.to_string())?;
            if let Some(Ok(effect)) = applied.as_ref().map(|applied| &applied.result) {
                record_effect(effect);
            }
            for id in expiring.into_iter().filter(|id| self.machine.keyspace.leases().get(*id).is_none()) {
                context.checks.v3.record_expiry(id, context.now)?;
            }
            self.notify_watches(v3_changes)?;
            context.checks.on_apply(self.id, index, content, outcome);
            context.checks.check_digest(self.id, &self.machine);
            if let Some(applied) = applied.filter(|applied| applied.id.member == self.id)
                && let Some(op) = self.waiters.remove(&applied.id.number)
            {
                results
                    .responses
                    .push((op, crate::v3::load_response(&self.machine, applied.into_response())?));
            }
            if self.applier.checkpoint_sync_due(&self.machine) != Due::No {
                results.sync_checkpoint = true;
                self.applier.record_checkpoint_sync(index);
            }
        }
        Ok(())
    }

    /// Passes changes to the v3 watches, as the server's watch thread does.
    pub(crate) fn notify_watches(&mut self, changes: Vec<V3Change>) -> Result<(), Violation> {
        let keyspace = &self.machine.keyspace;
        let prev_kv = |change: &V3Change, max_bytes| keyspace.prev_kv_within(change, max_bytes);
        self.watches.dispatch(changes, prev_kv).map_err(|error| error.to_string())?;
        self.watches.catch_up(|| keyspace, READ_BATCH_SIZE).map_err(|error| error.to_string())
    }

    /// Replaces the state with a snapshot, and then the checkpoint, as the server's checkpoint thread does.
    fn install(&mut self, mut machine: Machine, context: &mut SimContext<'_>) -> SnapshotInstall {
        let now = context.now;
        let index = machine.applied.index;
        let begun =
            now.max(context.log.marked(machine.applied)).max(context.checkpoint.free_at(now).unwrap_or(0));
        let is_slow = context.rng.per_mille(300);
        let done = begun + context.rng.between(MILLI, if is_slow { 2 * SECOND } else { 20 * MILLI });
        context.checkpoint.replace(&machine, begun, done);
        context.log.on_checkpoint_replaced(done);
        machine.tree.take_dirty();
        self.applier.record_checkpoint_sync(index);
        self.written = machine.tree.index();
        self.applied_index = machine.applied.index;
        self.applied_early = self.applied_early.max(machine.applied.index);
        self.machine = machine;
        self.hub.clear();
        self.watches.skip(self.machine.keyspace.revision());
        context.checks.check_full_state(self.id, &self.machine);
        SnapshotInstall { index, written: (begun, done) }
    }

    /// Writes the changes to the checkpoint, starting at `begun`, as the server's checkpoint thread does.
    /// Returns the checkpoint's new applied index.
    pub(crate) fn write_checkpoint(
        &mut self,
        checkpoint: &mut SimCheckpoint,
        sync: bool,
        (now, begun): (Nanos, Nanos),
        duration: Nanos,
    ) -> u64 {
        checkpoint.settle(now);
        self.machine.keyspace.prune(PRUNED_KEYS);
        let delta = Delta::take(&mut self.machine, self.written);
        self.written = delta.snapshot().tree().index();
        let index = delta.snapshot().applied().index;
        checkpoint.write(delta, sync, begun, begun + duration);
        index
    }
}

/// The number of keys whose compacted revisions are pruned at each checkpoint write. It is small, so that the
/// members' pruning progress differs.
const PRUNED_KEYS: usize = 5;

/// The maximum number of changes that watches read from the history at once.
const READ_BATCH_SIZE: usize = 7;

/// How long the apply thread takes for a batch.
pub(crate) fn apply_time(rng: &mut SimRng) -> Nanos {
    if rng.per_mille(20) { rng.between(MILLI, 50 * MILLI) } else { rng.between(20 * MICRO, 400 * MICRO) }
}
