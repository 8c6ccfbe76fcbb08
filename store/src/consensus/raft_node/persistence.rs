//! Passes raft's output to the log, and releases messages and committed entries when that is safe.
//!
//! [`RaftNode::process`] enforces the order on which Raft's safety depends:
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
//! checkpoint (the applied state on disk) must wait for the log (see [`check_log`](super::check_log)).
//!
//! The exception is a membership change in a cluster of two voters. A removed voter stops permanently. If the
//! remaining voter crashed and forgot that the change is committed, it would wait forever for the removed
//! voter's vote. So the remaining voter persists the commit index before it sends that index or applies the
//! change, and the removed voter applies the change only after it has received that commit index.

use raft::eraftpb::{Entry, Message, MessageType, Snapshot};

use super::members::is_change;
use super::{Effects, MAX_COMMITTED_BYTES, RaftNode, RaftNodeError, change};
use crate::state_machine::Position;
use crate::storage::raft_log::LogStore;

/// A `Ready` of the raft crate that the log has not made durable yet.
pub(super) struct PendingReady {
    /// The number of the `Ready`.
    ready: u64,
    /// The number of appends that the log must have persisted for this `Ready` to be durable.
    appends: u64,
    /// The messages to send once this `Ready` is durable.
    messages: Vec<Message>,
}

impl<L: LogStore> RaftNode<L> {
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
