//! Drives the `raft` crate: takes messages, ticks and proposals, and returns the effects to carry out, in
//! order.
//!
//! This is the only module that uses the state machine of `raft`. It owns the log through [`LogStore`], and
//! uses no sockets, clocks or threads. [`RaftNode::process`] enforces the order on which Raft's safety
//! depends:
//!
//! 1. messages that need no disk write are sent (a leader's appends, so that the followers write in parallel
//!    with the leader),
//! 2. entries and hard state go to the log, which may write them asynchronously,
//! 3. once they are durable, the messages that depend on them are sent.
//!
//! A message that carries a term must wait until that term is durable. The raft crate lets a leader send at
//! once, because a leader normally persists its term before it requests votes. But a sole voter requests no
//! votes. If it sent an unpersisted term to a learner and then crashed, it would lead the same term again,
//! with different entries at the same indexes.
//!
//! A snapshot from the leader follows the same order: the caller replaces the applied state with the
//! snapshot, the log is reset, and this member acknowledges the snapshot once both changes are durable.
//!
//! Committed entries and confirmed reads are returned at once. A committed entry is on the disks of a quorum,
//! so it need not be on this member's disk yet: after a restart, the member gets it from the others. Only the
//! checkpoint (the applied state on disk) must wait for the log (see [`check_log`]).
//!
//! The exception is a membership change in a cluster of two voters. A removed voter stops permanently. If the
//! remaining voter crashed and forgot that the change is committed, it would wait forever for the removed
//! voter's vote. So the remaining voter persists the commit index before it sends that index or applies the
//! change, and the removed voter applies the change only after it has received that commit index.

mod change;
mod failover;
mod follower_reads;
mod logger;
mod replication;
mod start;
mod storage;
mod validate;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, ReadState, SnapshotStatus, StateRole};

use crate::state_machine::Position;
pub use crate::state_machine::voters::RoleChange;
use crate::state_machine::voters::Voters;
use crate::storage::raft_log::{LogError, LogStore};
pub use change::{ChangeRefused, ConfigChange};
use failover::Failover;
use logger::WarningLimiter;
pub use replication::InFlight;
use replication::Window;
pub use start::{LogAlignment, LogMismatch, check_log};
use storage::RaftStorage;
pub use storage::SnapshotRequest;
use validate::RaftStatus;

/// Settings of one member.
#[derive(Debug, Clone)]
pub struct RaftNodeConfig {
    pub id: u64,
    /// Ticks without a leader before an election; at least five times `heartbeat_ticks`.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Replaces the randomized election timeout with this number of ticks, which makes simulations
    /// reproducible.
    pub fixed_election_ticks: Option<usize>,
}

/// The maximum size of uncommitted entries that a leader accepts.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
/// The maximum number of committed entries by which a learner may lag when it is promoted.
const MAX_PROMOTION_LAG: u64 = 1000;
/// The maximum size of committed entries returned at once.
const MAX_COMMITTED_BYTES: u64 = 16 << 20;

/// An error after which the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum RaftNodeError {
    /// The raft log failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The raft crate returned an error.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The raft log does not match the applied state.
    #[error(transparent)]
    LogMismatch(#[from] LogMismatch),
    /// A committed membership change cannot be decoded.
    #[error("raft entry {0} is a membership change that cannot be decoded; the raft log is damaged")]
    UndecodableChange(u64),
}

/// The proposal was not sent, because there is no leader or the leader is overloaded. It is safe to try
/// again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalDropped;

/// A message that no correct member sends, and what is wrong with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidMessage(pub &'static str);

/// The leader and the term, as far as this member knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The leader's id; 0 if none is known.
    pub leader: u64,
    /// Whether this member is the leader.
    pub is_leader: bool,
    pub term: u64,
}

/// The results of [`RaftNode::process`]. They must be carried out in the order of the fields.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to other members. They may be lost.
    pub messages: Vec<Message>,
    /// The snapshot that replaces the applied state.
    pub snapshot: Option<Snapshot>,
    /// Committed entries to apply, in order. The context of a membership change is set to the resulting
    /// configuration ([`Voters::decode`]), or is empty if the configuration has not changed.
    pub committed: Vec<Entry>,
    /// Reads that are linearizable once the entry at their index is applied.
    pub reads: Vec<ReadState>,
}

/// A `Ready` of the raft crate that the log has not made durable yet.
struct PendingReady {
    /// The number of the `Ready`.
    ready: u64,
    /// The number of appends that the log must have persisted for this `Ready` to be durable.
    appends: u64,
    /// The messages to send once this `Ready` is durable.
    messages: Vec<Message>,
}

/// One member of the raft group.
pub struct RaftNode<L: LogStore> {
    raw: RawNode<RaftStorage<L>>,
    warnings: Arc<WarningLimiter>,
    failover: Failover,
    /// On the leader, what is in flight to each follower.
    windows: BTreeMap<u64, Window>,
    max_in_flight: InFlight,
    pending_readies: VecDeque<PendingReady>,
    /// The number of the last `Ready` that must be durable before any message with a term is sent.
    messages_wait_for: u64,
    /// The number of the last `Ready` that must be durable before committed entries are returned.
    entries_wait_for: u64,
    /// Index of the last membership change, until a commit index that covers it is passed to the log. After a
    /// restart, this is the index of the last entry if that is uncommitted, because the entry may be a
    /// membership change.
    pending_change: Option<u64>,
    /// The highest commit index that another voter or a leader has sent since the start.
    peer_commit: u64,
    /// The term and the index of the last append response that accepted entries.
    last_acknowledged: (u64, u64),
    /// How many ReadIndex requests this member has handled as leader.
    read_sequence: u64,
    /// Index of the last committed entry that was returned to the caller.
    last_returned: u64,
    /// The applied index. The value that is reported to raft is capped at the last persisted entry.
    applied: u64,
}

impl<L: LogStore> RaftNode<L> {
    /// Creates a member whose state is applied up to `applied`. `voters` is the configuration in that state;
    /// it is empty for a member that is about to join, until it gets a snapshot.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`] if the log and the applied state do not belong together.
    pub fn new(
        config: &RaftNodeConfig,
        voters: impl Into<Voters>,
        applied: Position,
        mut log: L,
    ) -> Result<RaftNode<L>, RaftNodeError> {
        match check_log(&log, applied)? {
            LogAlignment::Continues if log.installing().is_some() => log.mark_install(None)?,
            LogAlignment::Continues => {}
            LogAlignment::NeedsReset => log.reset(applied, None)?,
        }

        let fixed = config.fixed_election_ticks;
        let raft_config = Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied: applied.index,
            // The crate sends only probes, which need no more than one entry: see `replication`.
            max_size_per_msg: 0,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: fixed.unwrap_or(0),
            max_election_tick: fixed.map_or(0, |ticks| ticks + 1),
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES,
            ..Config::default()
        };

        let storage = RaftStorage::new(log, change::to_conf_state(&voters.into()), applied);
        let warnings = Arc::new(WarningLimiter::default());
        let raw = RawNode::new(&raft_config, storage, &logger::to_tracing(config.id, &warnings))?;

        let log = &raw.raft.raft_log;
        let pending_change = if log.last_index() > log.committed { Some(log.last_index()) } else { None };
        Ok(RaftNode {
            raw,
            warnings,
            failover: Failover::default(),
            windows: BTreeMap::new(),
            max_in_flight: InFlight::UNLIMITED,
            pending_readies: VecDeque::new(),
            messages_wait_for: 0,
            entries_wait_for: 0,
            pending_change,
            peer_commit: 0,
            last_acknowledged: (0, 0),
            read_sequence: 0,
            last_returned: applied.index,
            applied: applied.index,
        })
    }

    /// Advances raft's clock by one tick.
    pub fn tick(&mut self) {
        self.warnings.tick();
        self.tick_failover();
        if self.can_campaign() || self.leadership().is_leader {
            self.raw.tick();
        }

        let in_use =
            self.raw.raft.prs().iter().any(|(_, progress)| progress.state == ProgressState::Snapshot);
        self.raw.mut_store().tick(in_use);
    }

    /// Handles a message from another member.
    ///
    /// # Errors
    /// Returns [`InvalidMessage`] if no correct member sends it. The message is ignored; the caller should
    /// log it, but not every time.
    pub fn step(&mut self, mut message: Message) -> Result<(), InvalidMessage> {
        self.validate(&message)?;
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !self.can_campaign() {
            return Ok(());
        }

        if message.get_msg_type() == MessageType::MsgReadIndex && self.confirms_leadership(&message) {
            self.respond_to_read(message.from, message.entries[0].data.clone());
            return Ok(());
        }
        if message.get_msg_type() == MessageType::MsgReadIndex
            && let Some(request) = message.entries.first_mut()
        {
            request.data = self.unique_context(request.data.to_vec()).into();
        }

        let raft = &self.raw.raft;
        if message.from == raft.leader_id || raft.prs().conf().voters().contains(message.from) {
            self.peer_commit = self.peer_commit.max(message.commit);
        }

        let should_step = self.observe_message(&message);
        if !should_step {
            return Ok(());
        }

        let is_append = message.get_msg_type() == MessageType::MsgAppend;
        let has_entries = !message.entries.is_empty();
        if is_append && message.index < self.committed() {
            self.skip_committed_entries(&mut message);
        }
        let committed = self.committed();
        if let Err(error) = self.step_and_track(message) {
            tracing::debug!(%error, "raft message ignored");
        }

        if is_append {
            let is_commit_notice = !has_entries && self.committed() > committed;
            self.drop_redundant_response(is_commit_notice);
        }
        Ok(())
    }

    /// Drops the response to an append that has only announced a commit, if it repeats the previous response.
    /// These responses would be up to a quarter of all messages.
    ///
    /// If the previous response was lost, the leader sends another append after each heartbeat. That append
    /// gets a response as soon as it commits nothing new.
    fn drop_redundant_response(&mut self, is_commit_notice: bool) {
        let Some(response) = self.raw.raft.msgs.last() else { return };
        if response.get_msg_type() != MessageType::MsgAppendResponse || response.reject {
            return;
        }

        let acknowledged = (response.term, response.index);
        let is_repeated = acknowledged == self.last_acknowledged;
        self.last_acknowledged = acknowledged;

        // A leader that removes itself waits for the commit index in the response.
        if is_commit_notice && is_repeated && self.pending_change.is_none() {
            self.raw.raft.msgs.pop();
        }
    }

    /// Returns whether this member may start an election.
    ///
    /// The whole log must be durable, including entries that raft has not passed to the log yet: a sole voter
    /// becomes the leader at once, and the crate panics if a new leader has unpersisted entries. The log must
    /// also contain all entries after the applied index, because an election reads them.
    fn can_campaign(&self) -> bool {
        let is_durable = self.is_persisted() && self.persisted_index() == self.last_index();
        is_durable && self.raw.raft.raft_log.applied >= self.log().truncated().index
    }

    /// Checks that a correct member could have sent this message.
    ///
    /// # Errors
    /// Returns [`InvalidMessage`] with the reason why the message is invalid.
    pub fn validate(&self, message: &Message) -> Result<(), InvalidMessage> {
        let raft = &self.raw.raft;
        let status = RaftStatus {
            term: raft.term,
            is_leader: raft.state == StateRole::Leader,
            committed: raft.raft_log.committed,
            last_index: raft.raft_log.last_index(),
            term_of: &|index| raft.raft_log.term(index).unwrap_or(0),
        };

        match validate::refusal_reason(message, &status) {
            Some(why) => Err(InvalidMessage(why)),
            None => Ok(()),
        }
    }

    /// Proposes entries in one message. A follower forwards it to the leader.
    ///
    /// # Errors
    /// Returns [`ProposalDropped`]: none of the entries has been proposed.
    pub fn propose(&mut self, entries: impl IntoIterator<Item = Entry>) -> Result<(), ProposalDropped> {
        if self.leadership().leader == 0 {
            return Err(ProposalDropped);
        }

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(entries.into_iter().collect::<Vec<_>>().into());
        self.raw.step(message).map_err(|_| ProposalDropped)
    }

    /// Queues a message that raft has not created itself.
    pub(super) fn send(&mut self, message: Message) {
        let from = self.raw.raft.id;
        self.raw.raft.msgs.push(Message { from, ..message });
    }

    /// Proposes a membership change. It takes effect when it is applied.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`]: the change has not been proposed.
    pub fn change_members(&mut self, change: &ConfigChange) -> Result<(), ChangeRefused> {
        if !self.leadership().is_leader {
            return Err(ChangeRefused::NotLeader);
        }
        if self.has_pending_change() {
            return Err(ChangeRefused::Pending);
        }

        let change = change.to_raft();
        change::check(self.raw.raft.prs(), &change)?;
        let proposed = self.raw.propose_conf_change(Vec::new(), change);
        proposed.map_err(|error| ChangeRefused::Invalid(error.to_string()))
    }

    /// Whether the log may have a membership change that is not applied yet.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Returns whether a learner is close enough to the commit index to be promoted. The result is meaningful
    /// only on the leader.
    pub fn has_caught_up(&self, id: u64) -> bool {
        let committed = self.raw.raft.raft_log.committed;
        self.raw.raft.prs().get(id).is_some_and(|progress| {
            let is_replicating = progress.state == ProgressState::Replicate && progress.recent_active;
            is_replicating && progress.matched + MAX_PROMOTION_LAG >= committed
        })
    }

    /// Returns whether the voters that are active and connected to this leader would still form a quorum
    /// after the removal of member `id`.
    pub fn has_quorum_without(&self, id: u64, is_connected: impl Fn(u64) -> bool) -> bool {
        let me = self.raw.raft.id;
        let members = self.raw.raft.prs();

        let mut remaining = 0;
        let mut active = 0;
        for (&other, progress) in members.iter() {
            if other == id || !members.conf().voters().contains(other) {
                continue;
            }
            remaining += 1;
            if other == me || (progress.recent_active && is_connected(other)) {
                active += 1;
            }
        }

        active > remaining / 2
    }

    /// Returns the current raft configuration.
    pub fn voters(&self) -> Voters {
        change::from_conf_state(&self.raw.raft.prs().conf().to_conf_state())
    }

    /// Sends a ReadIndex request, which asks the leader to confirm that it is still the leader. The response
    /// arrives as a [`ReadState`] whose context begins with `context`. It may be lost, so the caller must
    /// retry after a timeout.
    pub fn read_index(&mut self, context: Vec<u8>) {
        let context = self.unique_context(context);
        let queued_before = self.raw.raft.msgs.len();
        self.raw.read_index(context);
        self.add_term_to_read_request(queued_before);
    }

    /// If this member is the leader, appends a sequence number to the context of a ReadIndex request.
    ///
    /// The raft crate matches heartbeat responses to requests by their context alone, and confirms all
    /// earlier requests with them. If a repeated request had the same context, a late response to the first
    /// would confirm reads that began after that response was sent. By then another member may lead.
    fn unique_context(&mut self, mut context: Vec<u8>) -> Vec<u8> {
        if self.leadership().is_leader {
            self.read_sequence += 1;
            context.extend(self.read_sequence.to_be_bytes());
        }
        context
    }

    /// Starts an election now, unless this member is waiting for a disk write.
    pub fn campaign(&mut self) {
        if !self.can_campaign() {
            return;
        }
        if let Err(error) = self.raw.campaign() {
            tracing::debug!(%error, "cannot start an election");
        }
    }

    /// Transfers leadership to the most up-to-date voter, preferring active ones. `allowed_ids` limits the
    /// candidates. Returns the ID of the chosen voter, if there is one.
    pub fn transfer_leadership(&mut self, allowed_ids: Option<&[u64]>) -> Option<u64> {
        if !self.leadership().is_leader {
            return None;
        }

        let me = self.raw.raft.id;
        let members = self.raw.raft.prs();
        let is_candidate = |id: &u64| {
            *id != me
                && members.conf().voters().contains(*id)
                && allowed_ids.is_none_or(|wanted| wanted.contains(id))
        };
        let candidates = members.iter().filter(|(id, _)| is_candidate(id));
        let (&to, _) = candidates.max_by_key(|(_, progress)| (progress.recent_active, progress.matched))?;

        self.raw.transfer_leader(to);
        Some(to)
    }

    /// Index of the last committed entry.
    pub fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Whether another member has reported committed entries that are not in this member's log.
    pub fn lacks_committed_entries(&self) -> bool {
        self.peer_commit > self.last_index()
    }

    /// Whether a leadership transfer is in progress.
    pub fn is_transferring_leadership(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Tells raft that member `id` could not be reached.
    pub fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Tells raft whether the snapshot for member `id` was sent.
    pub fn report_snapshot(&mut self, id: u64, sent: bool) {
        self.raw.report_snapshot(id, if sent { SnapshotStatus::Finish } else { SnapshotStatus::Failure });
    }

    /// Returns the election timeout, in ticks.
    pub fn election_ticks(&self) -> u32 {
        u32::try_from(self.raw.raft.election_timeout()).unwrap_or(u32::MAX)
    }

    /// The leader and the term.
    pub fn leadership(&self) -> Leadership {
        let raft = &self.raw.raft;
        Leadership { leader: raft.leader_id, is_leader: raft.state == StateRole::Leader, term: raft.term }
    }

    pub fn log(&self) -> &L {
        &self.raw.store().log
    }

    #[cfg(test)]
    pub(crate) fn log_mut(&mut self) -> &mut L {
        &mut self.raw.mut_store().log
    }

    /// Index of the last entry, including entries that are not on disk yet.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Takes the request for a snapshot that a follower needs, if there is a new one.
    pub fn take_snapshot_request(&mut self) -> Option<SnapshotRequest> {
        self.raw.mut_store().take_request()
    }

    /// Returns the index after which followers still need entries: the last entry that all followers have,
    /// counting only those that are active or are being sent a snapshot. Returns `None` if there is no such
    /// follower, or if this member is not the leader.
    pub fn needed_after(&self) -> Option<u64> {
        if !self.leadership().is_leader {
            return None;
        }

        let me = self.raw.raft.id;
        let followers = self.raw.raft.prs().iter().filter(|(id, _)| **id != me);
        let needed = followers.filter_map(|(_, progress)| match progress.state {
            ProgressState::Snapshot => Some(progress.pending_snapshot),
            ProgressState::Replicate => Some(progress.matched),
            ProgressState::Probe if progress.recent_active => Some(progress.matched),
            ProgressState::Probe => None,
        });
        needed.min()
    }

    /// Returns the index of the snapshot that is kept for sending to followers, if there is one.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.raw.store().snapshot_index()
    }

    /// Provides the requested snapshot: the applied state at `position`. The messages to followers carry
    /// `data`, which may be empty if the state is transferred separately.
    pub fn provide_snapshot(&mut self, position: Position, data: Vec<u8>) {
        self.raw.mut_store().provide(position, data);
    }

    /// Drops entries up to and including `index`. The applied state up to `index` must be durable.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`].
    pub fn compact(&mut self, index: u64) -> Result<(), RaftNodeError> {
        Ok(self.raw.mut_store().compact(index)?)
    }

    /// Frees the disk space that the log has reserved, because the disk is nearly full.
    pub fn shrink(&mut self) {
        self.raw.mut_store().shrink();
    }

    /// Returns whether all writes that were passed to the log are durable.
    pub fn is_persisted(&self) -> bool {
        self.pending_readies.is_empty()
    }

    /// Returns whether all messages that carry a term are held until a disk write completes. The leader then
    /// gets no responses from this member, and sends it no entries.
    pub fn is_holding_messages(&self) -> bool {
        self.pending_readies.front().is_some_and(|pending| pending.ready <= self.messages_wait_for)
    }

    /// Index of the last entry that the log has made durable.
    pub fn persisted_index(&self) -> u64 {
        self.raw.raft.raft_log.persisted
    }

    /// Passes raft's `Ready` to the log, and returns its effects. `None` if raft has nothing ready.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub fn process(&mut self) -> Result<Option<Effects>, RaftNodeError> {
        let mut effects = Effects::default();
        let mut made_progress = self.advance_persisted(&mut effects.messages)?;
        self.advance_failover();
        self.replicate()?;

        if self.raw.has_ready() {
            made_progress = true;
            self.write(&mut effects)?;
            self.advance_persisted(&mut effects.messages)?;
            // A member must be told that its removal is committed before that change is applied below.
            self.replicate()?;
        }

        self.add_committed(&mut effects.committed)?;
        if !made_progress && effects.committed.is_empty() {
            return Ok(None);
        }
        Ok(Some(effects))
    }

    /// Returns the messages whose entries have become durable, and whether there is more to process.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub fn poll_log(&mut self) -> Result<(Vec<Message>, bool), RaftNodeError> {
        let mut messages = Vec::new();
        self.advance_persisted(&mut messages)?;
        self.advance_failover();

        let has_more = self.committed() > self.last_returned || !self.raw.raft.msgs.is_empty();
        Ok((messages, has_more))
    }

    /// Passes raft's `Ready` to the log. Adds to `effects` the messages that need not wait for the write, the
    /// confirmed reads, and the committed entries that the `Ready` contains, which are only those on this
    /// member's disk.
    fn write(&mut self, effects: &mut Effects) -> Result<(), RaftNodeError> {
        let mut ready = self.raw.ready();
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();

        // No message may carry a new term before that term is durable.
        if hard_state.as_ref().is_some_and(|new| new.term > self.log().hard_state().term) {
            self.messages_wait_for = ready.number();
        }

        if let Some(change) = entries.iter().rfind(|entry| is_change(entry)) {
            self.pending_change = Some(change.index);
        }
        let must_sync_commit = self.must_persist_commit();
        if must_sync_commit {
            self.messages_wait_for = ready.number();
            self.entries_wait_for = ready.number();
        }
        if self.pending_change.is_some_and(|index| index <= self.committed()) {
            self.pending_change = None;
        }

        if *ready.snapshot() != Snapshot::default() {
            let snapshot = ready.snapshot().clone();
            let meta = snapshot.get_metadata();
            let position = Position { index: meta.index, term: meta.term };
            self.last_returned = position.index;
            self.applied = position.index;
            self.raw.mut_store().install(position, meta.get_conf_state().clone(), hard_state.as_ref())?;
            effects.snapshot = Some(snapshot);
        }

        let log = &mut self.raw.mut_store().log;
        if !entries.is_empty() || hard_state.is_some() {
            log.append(entries, hard_state.as_ref(), ready.must_sync() || must_sync_commit)?;
        }
        let number = ready.number();
        self.pending_readies.push_back(PendingReady {
            ready: number,
            appends: log.appends_started(),
            messages: Vec::new(),
        });

        for message in ready.take_messages() {
            self.send_after(self.messages_wait_for, message, &mut effects.messages);
        }
        for message in ready.take_persisted_messages() {
            // Requests to the leader and heartbeat responses acknowledge no log entries, so they need not
            // wait for this write. As a result, a slow disk does not block reads.
            let after = match message.get_msg_type() {
                MessageType::MsgPropose | MessageType::MsgReadIndex => 0,
                MessageType::MsgHeartbeatResponse => self.messages_wait_for,
                _ => number,
            };
            self.send_after(after, message, &mut effects.messages);
        }

        effects.reads = ready.take_read_states();
        effects.committed = ready.take_committed_entries();
        self.raw.advance_append_async(ready);
        Ok(())
    }

    /// Returns whether a membership change in a cluster of two voters is committed, but that commit index is
    /// not in the log yet. Waiting for the disk costs no availability in this case, because two voters need
    /// both disks for every commit anyway.
    fn must_persist_commit(&self) -> bool {
        self.pending_change.is_some_and(|index| index <= self.committed()) && self.has_two_voters()
    }

    /// Returns whether `entry` must not be applied yet, because it removes this member from a cluster of two
    /// voters and the other voter may not know that it is committed. This happens when this member committed
    /// it as leader: no other member can tell the remaining voter.
    fn must_delay_own_removal(&self, entry: &Entry) -> bool {
        let raft = &self.raw.raft;
        entry.index > self.peer_commit
            && raft.promotable()
            && self.has_two_voters()
            && change::removes(&entry.data, raft.id)
    }

    fn has_two_voters(&self) -> bool {
        self.raw.raft.prs().conf().voters().ids().iter().count() == 2
    }

    /// Holds a message until the `Ready` with this number is durable. If it already is, adds the message to
    /// `send_now`.
    fn send_after(&mut self, ready: u64, message: Message, send_now: &mut Vec<Message>) {
        match self.pending_readies.binary_search_by_key(&ready, |pending| pending.ready) {
            Ok(at) => self.pending_readies[at].messages.push(message),
            Err(_) => send_now.push(message),
        }
    }

    /// Reports each `Ready` that has become durable to raft, and adds the messages that waited for it to
    /// `messages`. Returns whether any `Ready` has become durable.
    fn advance_persisted(&mut self, messages: &mut Vec<Message>) -> Result<bool, RaftNodeError> {
        let synced_appends = self.raw.mut_store().log.appends_synced()?;
        let mut has_advanced = false;
        while self.pending_readies.front().is_some_and(|pending| pending.appends <= synced_appends) {
            let Some(pending) = self.pending_readies.pop_front() else { break };
            has_advanced = true;
            self.raw.on_persist_ready(pending.ready);
            messages.extend(pending.messages);
        }

        if has_advanced {
            self.advance_applied();
        }
        Ok(has_advanced)
    }

    /// Turns `entries` into the next committed entries to apply, and applies their membership changes to
    /// raft. Drops the entries that were already returned, and reads from the log if the next committed entry
    /// is missing.
    fn add_committed(&mut self, entries: &mut Vec<Entry>) -> Result<(), RaftNodeError> {
        let is_syncing_commit =
            self.pending_readies.front().is_some_and(|pending| pending.ready <= self.entries_wait_for);
        if is_syncing_commit || self.must_persist_commit() {
            entries.clear();
            return Ok(());
        }

        entries.retain(|entry| entry.index > self.last_returned);
        let next = self.last_returned + 1;
        let committed = self.committed();
        if next <= committed && entries.first().is_none_or(|first| first.index != next) {
            *entries = self.log().entries(next, committed + 1, MAX_COMMITTED_BYTES)?;
        }

        // A change is proposed only after the previous one is applied, so only the commit of the last change
        // can be unknown to the other voter.
        let last_change = entries.iter().rposition(is_change);
        for (at, entry) in entries.iter_mut().enumerate() {
            if Some(at) == last_change && self.must_delay_own_removal(entry) {
                entries.truncate(at);
                break;
            }
            self.reconfigure(entry)?;
        }

        if let Some(last) = entries.last() {
            self.last_returned = last.index;
        }
        Ok(())
    }

    /// Applies a committed membership change, before any later entry is returned.
    fn reconfigure(&mut self, entry: &mut Entry) -> Result<(), RaftNodeError> {
        entry.context.clear();
        if !is_change(entry) {
            return Ok(());
        }

        let change = change::decode(&entry.data).ok_or(RaftNodeError::UndecodableChange(entry.index))?;
        match self.raw.apply_conf_change(&change) {
            Ok(conf_state) => {
                let voters = change::from_conf_state(&conf_state);
                tracing::info!(index = entry.index, ?voters, "the raft configuration has changed");
                entry.context = voters.encode().into();
                self.raw.mut_store().set_configuration(entry.index, conf_state);
            }
            // All members refuse the same change, because the result depends only on the previous
            // configuration.
            Err(error) => tracing::warn!(index = entry.index, %error, "a membership change has no effect"),
        }

        if self.leadership().is_leader && !self.raw.raft.promotable() {
            // A leader that is no longer a voter must step down; the raft crate leaves that to its user. The
            // remaining voters elect a new leader.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
        }
        Ok(())
    }

    /// Tells raft that the state is applied up to `index`.
    pub fn record_applied(&mut self, index: u64) {
        // The index may belong to the state before the last snapshot, so never move backwards.
        self.applied = self.applied.max(index);
        self.advance_applied();
    }

    fn advance_applied(&mut self) {
        let applied = self.applied.min(self.persisted_index()).min(self.committed());
        if applied > self.raw.raft.raft_log.applied {
            self.raw.advance_apply_to(applied);
        }
    }
}

/// Returns whether `entry` is a membership change.
fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

#[cfg(test)]
mod tests;
