//! Implements the logic of one member: how its raft thread handles inputs, and how its apply thread handles
//! committed entries.
//!
//! All decisions depend only on the inputs: events, the time, and lookups in the applied state. This module
//! uses no sockets, clocks, threads or randomness, so it is deterministic, and the simulator
//! (docs/dev/simulation.md) can run whole clusters of replicas on virtual time. The threads that call it and
//! perform the I/O are in [`crate::server::threads::driver`] and [`crate::server::threads::apply`].
//!
//! | module | responsibility |
//! |---|---|
//! | this module | runs the steps of a round in order, tracks leadership, and compacts the log |
//! | [`proposals`] | batches proposals, and holds them while no leader is reachable |
//! | [`in_flight`] | repeats the writes that were lost with a leader or a connection |
//! | [`visible_leader`] | hides short elections from clients |
//! | [`reads`] | batches linearizable reads into ReadIndex requests |
//! | [`lease_queries`] | asks the leader to renew a v3 lease or to report its TTL |
//! | [`lease_answers`] | answers those queries from the leader's memory |
//! | [`lease_barriers`] | finds the unapplied entries that a renewal must wait for |
//! | [`leases`] | carries the queries and the answers |
//! | [`time_to_live`] | computes expiry times from the leader's clock |
//! | [`maintenance`] | schedules the commands that no client has requested, such as key expiry |
//! | [`internal_commands`] | proposes those commands |
//! | [`membership`] | reconciles raft's configuration with the member list |
//! | [`compaction`] | decides how much of the log is kept |
//! | [`backlog`] | applies backpressure when too many entries are waiting to be applied |
//! | [`apply`] | applies entries, and decides when to write and sync the checkpoint |
//!
//! A *round* is one iteration of the raft thread's loop. The thread first passes in all pending inputs
//! ([`Replica::propose`], [`Replica::read`], [`Replica::step`], ...), which has no external effect yet. Then
//! one call of [`Replica::round`] writes the log, and returns the messages to send and the other results.
//! Finally the thread takes as many [`ApplyTask`]s as fit into the apply thread's queue. It reports the
//! applied index ([`Replica::record_applied`]) twice: before the inputs, because the index decides whether
//! entries are accepted, and after the round, because it decides which reads are served. The next round is
//! due when there is input, or at [`Replica::next_tick`].
//!
//! This module uses these terms:
//!
//! - The *checkpoint* is the applied state on disk.
//! - A *lease* is a lease of the v3 API. A *lease checkpoint* is a log entry that records the leader's clock,
//!   so that leases keep their remaining TTL across a leader change.
//! - A *promise* is the leader's acknowledgement of a lease renewal that has not been applied yet.
//! - A member's *feature level* says which commands it can apply and which rules it follows.

pub mod apply;
pub mod backlog;
pub mod compaction;
mod in_flight;
mod internal_commands;
mod lease_answers;
mod lease_barriers;
mod lease_queries;
mod leases;
mod levels;
pub mod maintenance;
pub mod membership;
pub mod proposals;
pub mod reads;
mod time_to_live;
mod visible_leader;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};

use crate::consensus::raft_node::{
    ChangeRefused, ConfigChange, InFlight, InvalidMessage, Leadership, RaftNode, RaftNodeError,
};
use crate::keyspace::v3::stored::LeaseTimes;
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::state_machine::Position;
use crate::state_machine::membership::ClusterApi;
use crate::state_machine::voters::{RoleChange, Voters};
use crate::storage::raft_log::LogStore;
use crate::wire::command::{Command, CommandWithId};
use crate::wire::peer_message::{Body, PeerMessage, ProposalHeader, StoreMessage};
pub use crate::wire::peer_message::{LeaseQuery, LeaseTtl};
use crate::wire::{embedded, raft_message};
use backlog::{Backlog, Unapplied};
use compaction::LogSizes;
use lease_answers::LeaseAnswerer;
pub use lease_answers::RESTART_DELAY;
use lease_queries::LeaseQueries;
pub use lease_queries::LeaseResults;
use levels::Levels;
use maintenance::MaintenanceScheduler;
use membership::Removal;
use proposals::Proposals;
pub use proposals::{Proposal, ProposalMemory, ProposalQueueFull};
use reads::QuorumReads;
pub use reads::ReadWaiter;
use time_to_live::LeaderClock;
use visible_leader::VisibleLeader;

/// Settings of one member.
#[derive(Debug, Clone)]
pub struct ReplicaSettings {
    /// This member's id.
    pub member: u64,
    /// The duration of one raft tick.
    pub tick: Duration,
    /// A random number that is drawn at every start. It distinguishes the ReadIndex requests and the
    /// proposals of this process from those that were sent before a restart.
    pub incarnation: u32,
    /// The cluster version that the leader sets once.
    pub cluster_version: &'static str,
    /// How often the leader proposes a consistency check, in which members compare their states. `None`
    /// disables the checks.
    pub check_period: Option<Duration>,
    /// The number of entries that a compaction keeps, so that a slightly lagging follower needs no snapshot.
    pub catch_up_entries: u64,
    /// The limit on committed but unapplied entries, at which this member stops accepting entries. The server
    /// uses [`backlog::MAX_UNAPPLIED`].
    pub max_unapplied: Unapplied,
    /// How long clients wait for a response.
    pub request_timeout: Duration,
    /// Whether the leader removes a member only if the remaining active voters form a quorum.
    pub strict_removals: bool,
    /// The maximum number of v2 nodes or leases that one entry expires. The server uses
    /// [`maintenance::EXPIRE_BATCH_SIZE`].
    pub expire_batch_size: u32,
    /// Whether leases keep their remaining time when this member becomes the leader.
    pub lease_checkpoints: bool,
    /// How long this member waits as a new leader before it restarts the TTLs of all leases. The server uses
    /// [`RESTART_DELAY`].
    pub lease_restart_delay: Duration,
}

/// The default for [`ReplicaSettings::catch_up_entries`]. etcd uses the same value.
pub const CATCH_UP_ENTRIES: u64 = 5000;

/// The number of ticks for which entries may wait without a commit before the leader concludes that no quorum
/// can persist them.
const COMMIT_TICKS: u32 = 10;

/// The number of ticks for which a member may be unable to accept entries before it sends its clients to
/// other members.
const STALLED_TICKS: u32 = 30;

/// The time, read once for a whole round.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// The monotonic clock, for timeouts.
    pub monotonic: Instant,
    /// The wall clock, in nanoseconds of Unix time, for the expiry of keys.
    pub wall_ns: i64,
    /// The monotonic clock as a timestamp, for leases: the wall clock at startup plus the monotonic time
    /// since then, in nanoseconds.
    pub steady_ns: i64,
}

/// A task for the apply thread, which carries tasks out in the order in which it gets them.
#[derive(Debug)]
pub enum ApplyTask {
    /// Apply these committed entries.
    Apply(Vec<Entry>),
    /// Take a snapshot of the state for a follower that is far behind, and pass it to
    /// [`Replica::provide_snapshot`].
    MakeSnapshot,
    /// Replace the state with this snapshot from the leader.
    Install(Snapshot),
}

/// The lookups that the replica needs during a round: the state of the peer connections, and the applied
/// state.
pub trait ReplicaContext {
    /// Whether there is a connection to this member. Without one, messages to it are lost. Must not block.
    fn is_connected(&self, member: u64) -> bool;

    /// When the next key of the applied state expires, in nanoseconds of Unix time; `None` if no key has an
    /// expiry time. Must not block.
    fn next_expiry(&self) -> Option<i64>;

    /// Returns when the next lease expires, by the leader's monotonic clock ([`Now::steady_ns`]), or `None`
    /// if there is no lease. Must not block.
    fn next_lease_end(&self) -> Option<i64>;

    /// Returns the time of the last lease checkpoint in the applied state, by the leader's monotonic clock.
    /// Must not block.
    fn lease_checkpoint(&self) -> Option<i64> {
        None
    }

    /// Returns the TTL and the expiry time of the lease in the applied state, if the lease exists and the
    /// query is permitted. Must not block.
    fn lease(&self, query: &LeaseQuery) -> Option<LeaseTimes>;

    /// Whether a user needs permissions for the keys of a lease in the applied state. Must not block.
    fn is_restricted(&self, user: &str) -> bool;

    /// Whether a client of this member still waits for the request with this number.
    fn is_awaited(&self, number: u64) -> bool;

    /// Generates a new secret for authentication tokens, if the applied state needs one. Must not block.
    fn missing_secret(&self) -> Option<Vec<u8>>;

    /// Returns the API that the cluster version in the applied state enables. Must not block.
    fn api(&self) -> ClusterApi;

    /// Returns the role changes that would make raft's configuration match the member list: see
    /// [`Machine::pending_role_changes`](crate::state_machine::Machine::pending_role_changes). Must not
    /// block.
    fn pending_role_changes(&self) -> Vec<RoleChange>;

    /// The command for the next consistency check, if there is anything to compare:
    /// [`ConsistencyChecks::next`](crate::state_machine::ConsistencyChecks::next).
    ///
    /// # Errors
    /// Returns [`StateBusy`] if the applied state is locked.
    fn next_consistency_check(&self) -> Result<Option<Command>, StateBusy>;

    /// The alarm that this member must raise or clear, if the applied state does not show it yet:
    /// [`ConsistencyChecks::pending_alarm`](crate::state_machine::ConsistencyChecks::pending_alarm).
    ///
    /// # Errors
    /// Returns [`StateBusy`] if the applied state is locked.
    fn pending_alarm(&self) -> Result<Option<Command>, StateBusy>;
}

/// The applied state is locked because the apply thread is changing it. A round does not wait for the lock,
/// because that would delay heartbeats; the next tick tries again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateBusy;

/// The results of a round. Its entries have been passed to the log, but may not be durable yet.
#[derive(Debug)]
pub struct RoundResult {
    /// Messages to other members, to be sent in this order. They may be lost.
    pub messages: Vec<PeerMessage>,
    /// The request numbers of the proposals that were refused because the queue is full: see
    /// [`ProposalQueueFull`].
    pub refused: Vec<u64>,
    /// The lease queries that the leader has answered from memory.
    pub leases: LeaseResults,
    /// The leader and the term that clients should see from now on, if they have changed.
    pub leadership: Option<Leadership>,
    /// Whether this member is the leader and has sent its heartbeats more than one interval late.
    pub is_late: bool,
}

/// The state and logic of one member's raft thread. `R` is the handle of a client that waits for a read.
pub struct Replica<L: LogStore, R> {
    node: RaftNode<L>,
    settings: ReplicaSettings,
    proposals: Proposals,
    /// Whether the held proposals should be tried again without waiting for the next tick.
    is_retry_due: bool,
    reads: QuorumReads<R>,
    lease_queries: LeaseQueries,
    lease_answerer: LeaseAnswerer,
    /// The lease queries and answers to send at the end of the round, each with its recipient.
    outbox: Vec<(u64, Body)>,
    maintenance: MaintenanceScheduler,
    backlog: Backlog,
    /// The commit index, and when it last changed or covered the whole log.
    last_commit: (u64, Instant),
    /// Set while this member accepts no entries: the last index that is both applied and persisted, and when
    /// that index last changed.
    blocked: Option<(u64, Instant)>,
    leadership: Leadership,
    visible_leader: VisibleLeader,
    applied: u64,
    log_sizes: LogSizes,
    refusal_throttle: LogThrottle<u64>,
    leader_clock: LeaderClock,
    levels: Levels,
    removal: Removal,
    /// The time of the last round.
    now: Instant,
    /// Whether the next round is due at once, because the backlog has cleared, more keys may be due to
    /// expire, or a lease query can go on.
    unblocked: bool,
    next_tick: Instant,
}

impl<L: LogStore, R: ReadWaiter> Replica<L, R> {
    /// Creates a member whose state is applied up to `applied`. Reads the whole log to measure its size.
    pub fn new(
        mut node: RaftNode<L>,
        applied: u64,
        settings: ReplicaSettings,
        now: Instant,
    ) -> Replica<L, R> {
        node.limit_in_flight(settings.max_unapplied.in_flight_limit());
        let log_sizes = LogSizes::measure(node.log(), applied).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot measure the raft log; its existing entries are not counted");
            LogSizes::empty_after(applied)
        });
        Replica {
            log_sizes,
            reads: QuorumReads::new(settings.member, settings.incarnation),
            proposals: Proposals::new(settings.member, settings.incarnation),
            is_retry_due: false,
            lease_queries: LeaseQueries::new(settings.tick),
            lease_answerer: LeaseAnswerer::default(),
            outbox: Vec::new(),
            last_commit: (0, now),
            blocked: None,
            maintenance: MaintenanceScheduler::new(&settings, now),
            backlog: Backlog::new(settings.max_unapplied, now),
            leadership: Leadership::default(),
            visible_leader: VisibleLeader::new(settings.tick * node.election_ticks()),
            applied,
            refusal_throttle: LogThrottle::new(),
            leader_clock: LeaderClock::default(),
            levels: Levels::default(),
            removal: Removal::default(),
            now,
            unblocked: false,
            next_tick: now + settings.tick,
            node,
            settings,
        }
    }

    /// Returns when the next round is due even without input. That is the next tick at the latest.
    pub fn next_tick(&self) -> Instant {
        if self.unblocked { self.now } else { self.next_tick }
    }

    /// The leader and the term, as far as this member knows.
    pub fn leadership(&self) -> Leadership {
        self.node.leadership()
    }

    /// How far the leader's clock is ahead of this member's, in nanoseconds. Clients are shown the remaining
    /// time to live of a key by the leader's clock.
    pub fn leader_ahead_ns(&self) -> i64 {
        self.leader_clock.ahead_ns
    }

    /// Index of the last committed entry.
    pub fn committed(&self) -> u64 {
        self.node.committed()
    }

    pub fn log(&self) -> &L {
        self.node.log()
    }

    /// Queues an entry to replicate. The next round proposes it together with the others, unless it is a
    /// lease renewal that the leader acknowledges from memory.
    pub fn propose(&mut self, mut proposal: Proposal) {
        match proposal.renewal.take() {
            Some(renewal) => self.lease_queries.enqueue(proposal.number, renewal, Some(proposal)),
            None => self.proposals.enqueue(proposal),
        }
    }

    /// Proposes a membership change. Returns before the change is committed; it is done once
    /// [`Replica::voters`] shows it.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`]: the change has not been proposed.
    pub fn change_members(&mut self, change: &ConfigChange) -> Result<(), ChangeRefused> {
        self.node.change_members(change)
    }

    /// Returns the current raft configuration of this member.
    pub fn voters(&self) -> Voters {
        self.node.voters()
    }

    /// Queues a linearizable read. [`Replica::record_applied`] returns it when the applied state can serve
    /// it.
    pub fn read(&mut self, waiter: R) {
        self.reads.enqueue(waiter);
    }

    /// Handles a message from another member.
    ///
    /// A proposal with an undecodable entry is refused, because every member would stop at that entry once it
    /// is committed. Entries from the leader are dropped if they overrun [the apply backlog](backlog).
    pub fn step(&mut self, message: PeerMessage, now: Now) {
        let message = match message {
            PeerMessage::Raft(message) => message,
            PeerMessage::Store(message) => return self.step_store(message, now),
        };

        self.levels.record(&message);
        if self.levels.refuses(&message) {
            self.refuse_old_peer(message.from);
            return;
        }
        match embedded::extract(message) {
            PeerMessage::Raft(message) => self.step_raft(message, now),
            PeerMessage::Store(message) => self.step_store(message, now),
        }
    }

    fn step_store(&mut self, message: StoreMessage, now: Now) {
        let StoreMessage { from, body, .. } = message;
        match body {
            Body::Proposal { header, entries } => {
                // A follower's responses may be waiting behind its large proposals.
                self.node.record_contact(from, header.term);
                self.step_proposal(from, Some(header), entries, now);
            }
            Body::LeaseQueries { term, queries } => self.step_lease_queries(from, term, queries, now),
            Body::LeaseAnswers { term, answers } => {
                // The next leader is asked again, so the answers of an earlier one are not needed.
                if term >= self.node.leadership().term {
                    self.lease_queries.record_answers(answers);
                }
            }
        }
    }

    fn step_raft(&mut self, message: Message, now: Now) {
        let from = message.from;
        let kind = message.get_msg_type();
        if kind == MessageType::MsgPropose {
            self.step_proposal(from, None, message.entries.into_vec(), now);
            return;
        }

        if kind == MessageType::MsgAppend && !message.entries.is_empty() {
            let is_admitted = self.backlog.admit(&message.entries, self.unapplied());
            if !is_admitted {
                return;
            }
        }

        let clock = raft_message::clock(&message);
        let term = message.term;
        if let Err(InvalidMessage(why)) = self.node.step(message) {
            self.log_refused(from, why);
            return;
        }

        let leadership = self.node.leadership();
        if kind == MessageType::MsgHeartbeat && leadership.leader == from && leadership.term == term {
            self.is_retry_due |= self.proposals.record_heartbeat(leadership);
            if let Some(leader_ns) = clock {
                self.leader_clock.observe(leader_ns, now.wall_ns);
            }
        }
    }

    /// Queues a proposal that a follower has forwarded, unless it is invalid.
    fn step_proposal(&mut self, from: u64, header: Option<ProposalHeader>, entries: Vec<Entry>, now: Now) {
        let is_command = |entry: &Entry| {
            entry.entry_type == EntryType::EntryNormal
                && time_to_live::has_valid_context(entry)
                && CommandWithId::decode(&entry.data).is_ok()
        };
        if !entries.iter().all(is_command) {
            self.log_refused(from, "it proposes an entry that is not a valid command");
            return;
        }

        let deadline = now.monotonic + self.settings.request_timeout;
        self.proposals.enqueue_forwarded(from, header, entries, self.node.leadership(), deadline);
    }

    /// Logs that member `id` is too old, and stops the stream of entries to it.
    fn refuse_old_peer(&mut self, id: u64) {
        self.node.report_unreachable(id);
        if let Some(Admitted { held_back }) = self.refusal_throttle.admit(self.now, &id, levels::TOO_OLD) {
            tracing::error!(peer = format_args!("{id:x}"), held_back, "{}", levels::TOO_OLD);
        }
    }

    /// Logs that a message from `from` was refused; repeated messages are throttled. The time of the last
    /// round is exact enough for the throttle.
    fn log_refused(&mut self, from: u64, why: &str) {
        if let Some(Admitted { held_back }) = self.refusal_throttle.admit(self.now, &from, why) {
            tracing::warn!(from = format_args!("{from:x}"), why, held_back, "raft message refused");
        }
    }

    /// Whether everything that was given to the log is durable.
    pub fn is_persisted(&self) -> bool {
        self.node.is_persisted()
    }

    /// Returns whether the backlog of unapplied or unpersisted entries is full, so that this member accepts
    /// no more entries.
    pub fn is_backlog_full(&self) -> bool {
        self.backlog.is_full(self.unapplied())
    }

    /// Whether this member has accepted no entries for a while, because of its disk. It can serve neither
    /// writes nor linearizable reads, and its watches get no events. Leases are still renewed.
    pub fn is_stalled(&self) -> bool {
        self.blocked.is_some_and(|(_, since)| self.now - since >= self.settings.tick * STALLED_TICKS)
    }

    fn track_stall(&mut self) {
        let is_blocked =
            self.node.is_holding_messages() || self.is_backlog_full() || self.may_have_paused_leader();
        if !is_blocked {
            self.blocked = None;
            return;
        }

        // A member that still makes progress is slow, but not stalled.
        let completed = self.completed_index();
        if self.blocked.is_none_or(|(before, _)| before != completed) {
            self.blocked = Some((completed, self.now));
        }
    }

    /// Whether the leader may be sending no more entries, because this follower cannot acknowledge those that
    /// are not on disk yet.
    fn may_have_paused_leader(&self) -> bool {
        // After a lost connection, the leader sends nothing until its probe is acknowledged.
        if !self.node.is_persisted() && self.node.lacks_committed_entries() {
            return true;
        }

        let persisted = self.node.persisted_index().max(self.log_sizes.first());
        let unacknowledged = InFlight {
            entries: self.log_sizes.last().saturating_sub(persisted),
            bytes: self.log_sizes.bytes_after(persisted),
        };
        !self.node.leadership().is_leader
            && unacknowledged.may_fill(self.settings.max_unapplied.in_flight_limit())
    }

    /// Returns the amount of committed entries that are not yet applied or not yet persisted. It includes the
    /// entries in the apply thread's queue.
    fn unapplied(&self) -> Unapplied {
        // While a snapshot is being installed, the log begins after it.
        let completed = self.completed_index().max(self.log_sizes.first());
        Unapplied {
            entries: self.log_sizes.last().saturating_sub(completed),
            bytes: self.log_sizes.bytes_after(completed),
        }
    }

    /// The index up to which entries are both applied and on disk.
    fn completed_index(&self) -> u64 {
        self.applied.min(self.node.persisted_index())
    }

    /// Tells raft that member `id` could not be reached.
    pub fn report_unreachable(&mut self, id: u64) {
        self.levels.record_disconnected(id);
        self.node.report_unreachable(id);
    }

    /// Reports a new connection to member `id`. The last messages on the previous one may have been lost.
    pub fn report_connected(&mut self, id: u64) {
        self.levels.record_disconnected(id);
        self.proposals.record_connected(id);
        if id == self.node.leadership().leader {
            self.reads.repeat();
            self.is_retry_due = true;
        }
    }

    /// Reports that member `id` has closed its connections in both directions, and refuses a new one.
    pub fn report_stopped(&mut self, id: u64) {
        self.node.report_stopped(id);
    }

    /// Tells raft whether the snapshot for member `to` was sent.
    pub fn report_snapshot(&mut self, to: u64, sent: bool) {
        self.node.report_snapshot(to, sent);
    }

    /// If this member is the leader, transfers leadership to the most up-to-date voter. `allowed_ids` limits
    /// the candidates.
    pub fn transfer_leadership(&mut self, allowed_ids: Option<&[u64]>) {
        if let Some(to) = self.node.transfer_leadership(allowed_ids) {
            tracing::info!(to = format_args!("{to:x}"), "transferring leadership");
        }
    }

    /// Compacts the log after a checkpoint sync has made the state up to `durable` durable. Keeps the entries
    /// that followers may still need.
    pub fn record_durable(&mut self, durable: u64) {
        let index = self.log_sizes.compaction_index(
            durable,
            self.settings.catch_up_entries,
            self.node.needed_after(),
        );
        self.compact(index);
    }

    /// Like [`Replica::record_durable`], for a disk that is nearly full: also drops entries that no follower
    /// is known to need, and frees the disk space that the log has reserved.
    pub fn shrink(&mut self, durable: u64) {
        self.compact(self.log_sizes.compaction_index_when_low(durable, self.node.needed_after()));
        self.node.shrink();
    }

    /// Compacts the log up to `index`, but never beyond the last entry that raft knows to be applied: an
    /// election reads the entries after that one.
    fn compact(&mut self, index: u64) {
        let index = index.min(self.applied);
        if index <= self.node.log().truncated().index {
            return;
        }

        match self.node.compact(index) {
            Ok(()) => {
                self.log_sizes.drop_until(index);
                let entries = self.log_sizes.last().saturating_sub(index);
                let bytes = self.log_sizes.bytes_after(index);
                tracing::info!(
                    index,
                    entries,
                    bytes,
                    "compacted the raft log; `entries` and `bytes` show what remains after `index`"
                );
            }
            Err(error) => tracing::error!(%error, "cannot compact the raft log"),
        }
    }

    /// Returns `(index, bytes)` for [`apply::EntryApplier::with_existing_log`], so that the existing log
    /// counts towards the next checkpoint sync.
    ///
    /// Both values exclude the catch-up allowance that a compaction keeps. `index` is the start of the log
    /// plus [`ReplicaSettings::catch_up_entries`], capped at the applied index. `bytes` is the size of all
    /// committed entries in the log minus [`compaction::CATCH_UP_BYTES`].
    pub fn log_since_checkpoint(&self) -> (u64, u64) {
        let truncated = self.node.log().truncated().index;
        let index = self.applied.min(truncated + self.settings.catch_up_entries);
        (index, self.log_sizes.bytes_after(truncated).saturating_sub(compaction::CATCH_UP_BYTES))
    }

    /// Returns the index of the snapshot that is kept for sending to followers, if there is one.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.node.snapshot_index()
    }

    /// Provides the snapshot that [`ApplyTask::MakeSnapshot`] asked for: the state at `position`. The raft
    /// messages to followers carry `data`, which may be empty if the state is transferred separately.
    pub fn provide_snapshot(&mut self, position: Position, data: Vec<u8>) {
        self.node.provide_snapshot(position, data);
    }

    /// Runs one round: proposes the queued entries, ticks, sends ReadIndex requests, and writes the log.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub fn round(&mut self, now: Now, context: &impl ReplicaContext) -> Result<RoundResult, RaftNodeError> {
        let mut messages = Vec::new();
        let mut refused = Vec::new();

        self.now = now.monotonic;
        self.backlog.clear_arrived();
        self.propose_version(context);
        self.proposals.resend(now, context);

        let was_backlog_full = self.is_backlog_full();
        if was_backlog_full {
            self.proposals.defer(&mut self.node, now, context);
        } else {
            refused.extend(self.proposals.propose_fresh(&mut self.node, now, context));
        }

        let is_late = self.leadership.is_leader && now.monotonic > self.next_tick + self.settings.tick;
        if now.monotonic >= self.next_tick {
            // After a pause of the whole process, one tick is enough. Missed ticks are not made up for,
            // because messages from other members must be handled before an election starts.
            self.next_tick = now.monotonic + self.settings.tick;
            self.node.tick();
            self.proposals.forget_abandoned(now.monotonic, context);
            if !was_backlog_full {
                refused.extend(self.proposals.retry_held(&mut self.node, now, context));
            }
            self.propose_maintenance(now, context);
            self.step_down_if_stuck();
            self.lease_queries.expire(now.monotonic, context);
        } else if self.unblocked {
            self.propose_expiry(now, context);
        }
        self.unblocked = false;

        // Loops until nothing is left to do: when the leader has answered a ReadIndex request, the next one
        // is sent in the same round, and held proposals go out as soon as a leader is known.
        loop {
            let has_sent_request = self.reads.send_request(&mut self.node, now.monotonic);
            let has_sent_query = self.advance_lease_queries(now, context);
            let had_effects = self.process(&mut messages)?;

            let has_leadership_changed = self.update_leadership();
            if has_leadership_changed {
                self.propose_version(context);
            }

            if self.is_retry_due {
                self.is_retry_due = false;
                refused.extend(self.proposals.retry_held(&mut self.node, now, context));
            } else if !has_sent_request && !has_sent_query && !had_effects {
                break;
            }
        }

        self.track_stall();
        if was_backlog_full && !self.is_backlog_full() {
            // The backlog has cleared in this round, so the next round is due at once.
            self.unblocked = true;
        }

        if let Some(wanted) = self.node.take_snapshot_request() {
            tracing::info!(at_least = wanted.index, "a follower is far behind: creating a snapshot");
            self.backlog.tasks.push_back(ApplyTask::MakeSnapshot);
        }

        let leadership = self.visible_leader.update(self.leadership, now.monotonic);
        let messages = self.prepare_to_send(messages, now.wall_ns);
        let leases = std::mem::take(&mut self.lease_queries.results);
        Ok(RoundResult { messages, refused, leases, leadership, is_late })
    }

    /// Returns the messages whose entries have become durable, and whether a round is due at once.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub fn poll_log(&mut self, wall_ns: i64) -> Result<(Vec<PeerMessage>, bool), RaftNodeError> {
        let (messages, is_due) = self.node.poll_log()?;
        Ok((self.prepare_to_send(messages, wall_ns), is_due))
    }

    /// Completes raft's messages, and adds the store's own. Those need not wait for the disk, because they
    /// acknowledge no entry and no vote.
    fn prepare_to_send(&mut self, mut messages: Vec<Message>, wall_ns: i64) -> Vec<PeerMessage> {
        self.backlog.pace_leader(&mut messages, self.node.leadership().term, self.unapplied());
        annotate_heartbeats(&mut messages, wall_ns);

        let from = self.settings.member;
        let bodies = self.outbox.drain(..).chain(self.proposals.outbox.drain(..));
        let own = bodies.map(|(to, body)| self.levels.for_recipient(StoreMessage { from, to, body }));
        messages.into_iter().map(PeerMessage::Raft).chain(own).collect()
    }

    /// Returns whether any work is waiting for entries to be applied. If so, the apply thread must trigger
    /// another round when it makes progress.
    pub fn waits_for_apply(&self) -> bool {
        let has_backlog = !self.backlog.tasks.is_empty() || self.is_backlog_full();
        let has_requests =
            self.reads.is_waiting_for_apply() || self.lease_answerer.waits_for_apply(self.applied);
        has_backlog || has_requests || self.maintenance.is_expiring()
    }

    /// Records that the state is applied up to `index`. Returns the reads that it can serve now.
    pub fn record_applied(&mut self, index: u64) -> Vec<R> {
        if index > self.applied {
            let was_backlog_full = self.is_backlog_full();
            let had_lease_queries = self.lease_answerer.waits_for_apply(self.applied);
            self.applied = index;
            self.node.record_applied(index);
            self.lease_answerer.barriers.record_applied(index);

            let has_backlog_cleared = was_backlog_full && !self.is_backlog_full();
            if has_backlog_cleared || had_lease_queries || self.maintenance.is_expiring() {
                self.unblocked = true;
            }
        }
        self.reads.take_ready(index)
    }

    /// Whether the snapshot at this index is still to be installed.
    pub fn is_install_pending(&self, index: u64) -> bool {
        self.backlog.tasks.iter().any(|task| match task {
            ApplyTask::Install(snapshot) => snapshot.get_metadata().index == index,
            ApplyTask::Apply(_) | ApplyTask::MakeSnapshot => false,
        })
    }

    /// Returns the tasks for the apply thread, in order. The caller removes as many as fit into that thread's
    /// queue, and leaves the rest for later.
    pub fn tasks(&mut self) -> &mut VecDeque<ApplyTask> {
        &mut self.backlog.tasks
    }

    /// Processes raft's pending effects, and collects the messages. Returns whether there were any effects.
    fn process(&mut self, messages: &mut Vec<Message>) -> Result<bool, RaftNodeError> {
        let Some(mut effects) = self.node.process()? else { return Ok(false) };
        messages.append(&mut effects.messages);
        self.is_retry_due |= self.proposals.recover_lost(&effects);

        if let Some(snapshot) = effects.snapshot {
            self.log_sizes = LogSizes::empty_after(snapshot.get_metadata().index);
            self.backlog.tasks.push_back(ApplyTask::Install(snapshot));
        }

        for read in effects.reads {
            let is_for_leases = self.lease_answerer.record_confirmation(&read.request_ctx);
            if !is_for_leases {
                self.reads.confirm(&read.request_ctx, read.index);
            }
        }

        for entry in &effects.committed {
            self.log_sizes.push(entry.index, compaction::entry_bytes(&entry.data));
            if self.leadership.is_leader {
                self.lease_answerer.barriers.record_committed(entry);
            }
        }
        if let Some(last) = effects.committed.last() {
            self.reads.record_committed(last.term);
            self.backlog.tasks.push_back(ApplyTask::Apply(effects.committed));
        }
        Ok(true)
    }

    /// Updates the known leader and term. Returns whether they have changed.
    fn update_leadership(&mut self) -> bool {
        let new = self.node.leadership();
        if new == self.leadership {
            return false;
        }

        self.leadership = new;
        self.is_retry_due = true;
        self.maintenance.reset(self.node.last_index(), self.now);
        self.lease_queries.repeat();
        self.lease_answerer = LeaseAnswerer::default();
        self.removal = Removal::default();
        if new.is_leader {
            self.leader_clock = LeaderClock::default();
        }
        true
    }

    /// Transfers leadership if this leader has stopped applying or persisting entries, because it already
    /// refuses proposals or soon will. It stays the leader if nothing is being committed either. In that case
    /// no quorum can write to disk, so no quorum can vote, and the cluster would have no leader to confirm
    /// reads and renew leases.
    fn step_down_if_stuck(&mut self) {
        let has_pending_work = self.is_backlog_full() || !self.node.is_persisted();
        let completed = self.completed_index();
        let unapplied = self.unapplied();
        let is_stuck =
            self.backlog.track_progress(has_pending_work, completed, unapplied, self.now, self.settings.tick);

        let committed = self.node.committed();
        if committed != self.last_commit.0 || committed == self.node.last_index() {
            self.last_commit = (committed, self.now);
        }
        let is_committing = self.now - self.last_commit.1 < self.settings.tick * COMMIT_TICKS;

        if is_stuck && is_committing && self.node.leadership().is_leader {
            let applied = self.applied;
            let saved = self.node.persisted_index();
            tracing::warn!(
                applied,
                saved,
                "this leader has stopped applying or persisting entries, so it is transferring leadership; \
                 check whether its disk is overloaded"
            );
            self.transfer_leadership(None);
        }
    }
}

/// Adds this member's clock to heartbeats, and its feature level to heartbeats and their responses.
fn annotate_heartbeats(messages: &mut [Message], wall_ns: i64) {
    for message in messages {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                raft_message::set_clock(message, wall_ns);
                raft_message::set_level(message, raft_message::OWN_LEVEL);
            }
            MessageType::MsgHeartbeatResponse => raft_message::set_level(message, raft_message::OWN_LEVEL),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod lease_tests;
