//! Drives the `raft` crate: takes messages, ticks and proposals, and returns the effects to carry out, in
//! order.
//!
//! This is the only module that uses the state machine of `raft`. It owns the log through [`LogStore`], and
//! uses no sockets, clocks or threads.
//!
//! | Module | Job |
//! |---|---|
//! | [`start`], [`storage`], [`logger`] | Connecting the crate to the log and to `tracing` |
//! | [`validate`] | Refusing the messages that no correct member sends |
//! | [`persistence`] | The order of disk writes, messages and committed entries |
//! | [`members`], [`change`] | Membership changes |
//! | [`snapshots`] | Snapshots for followers, and compaction |
//! | [`deviations`] | Everything that changes the crate's behaviour |

mod change;
mod deviations;
mod logger;
mod members;
mod persistence;
mod snapshots;
mod start;
mod storage;
mod validate;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft::eraftpb::{Entry, Message, MessageType, Snapshot};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, ReadState, StateRole};

use crate::state_machine::Position;
pub use crate::state_machine::voters::RoleChange;
use crate::state_machine::voters::Voters;
use crate::storage::raft_log::{LogError, LogStore};
pub use change::{ChangeRefused, ConfigChange};
use deviations::failover::Failover;
pub use deviations::replication::InFlight;
use deviations::replication::Window;
use logger::WarningLimiter;
use persistence::PendingReady;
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

        if message.get_msg_type() == MessageType::MsgReadIndex
            && self.confirms_leadership(message.from, message.log_term)
        {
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
    fn validate(&self, message: &Message) -> Result<(), InvalidMessage> {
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
}

#[cfg(test)]
mod tests;
