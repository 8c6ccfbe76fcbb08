//! Sends the leader's entries to each follower once, and no faster than the follower acknowledges them.
//!
//! The raft crate limits only the number of messages in flight, exceeds even that limit at each heartbeat,
//! and repeats the entries of a probe until one is answered. On a slow link, the copies fill the link and the
//! follower never catches up. So the work is divided:
//!
//! | state of the follower | sender | messages |
//! |---|---|---|
//! | `Probe`: the end of its log is unknown | the crate | appends without data |
//! | `Snapshot` | the crate | the snapshot |
//! | `Replicate` | this module | entries within a [`Window`], and new commit indexes |
//!
//! A follower slows the leader down by withholding its acknowledgements: see
//! [`backlog`](crate::consensus::replica::backlog).

use std::collections::VecDeque;

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{GetEntriesContext, ProgressState};

use crate::consensus::raft_node::{RaftNode, RaftNodeError};
use crate::storage::raft_log::LogStore;

/// The maximum size of the entries in one append. A single entry may exceed it.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
/// The maximum number of unacknowledged appends to one follower. It is well below the capacity of a peer's
/// send queue.
const MAX_MESSAGES: usize = 256;

/// An amount of entries that have been sent to a follower, but not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlight {
    pub entries: u64,
    /// The size of their data. As a limit, it may be exceeded by one entry.
    pub bytes: u64,
}

impl InFlight {
    pub(in crate::consensus::raft_node) const UNLIMITED: InFlight =
        InFlight { entries: u64::MAX, bytes: u64::MAX };

    /// Whether this amount can fill a window with the given limit. Each entry may be an append of its own.
    pub fn may_fill(self, limit: InFlight) -> bool {
        self.entries >= limit.entries.min(MAX_MESSAGES as u64) || self.bytes >= limit.bytes
    }
}

/// The leader's record of what it has sent to a follower since that follower entered the `Replicate` state.
#[derive(Debug, Default)]
pub(in crate::consensus::raft_node) struct Window {
    /// The last index and the size of each unacknowledged append.
    appends: VecDeque<(u64, u64)>,
    /// The total size of `appends`.
    bytes: u64,
    /// The commit index that the follower will know once it has received everything.
    announced_commit: u64,
    /// Whether the follower has missed entries, and has acknowledged none since. It may still be dropping
    /// them, so it gets only one at a time.
    is_recovering: bool,
    /// Whether an append is due even without entries. The follower rejects it if an earlier one was lost.
    is_check_due: bool,
}

impl Window {
    fn acknowledge(&mut self, matched: u64) {
        while let Some(&(last, bytes)) = self.appends.front()
            && last <= matched
        {
            self.appends.pop_front();
            self.bytes -= bytes;
            self.is_recovering = false;
        }
    }

    /// Returns how much more may be sent, in addition to the `unacknowledged` entries.
    fn room(&self, limit: InFlight, unacknowledged: u64) -> Option<InFlight> {
        let max_entries = if self.is_recovering { 1 } else { limit.entries };
        if unacknowledged >= max_entries || self.bytes >= limit.bytes || self.appends.len() >= MAX_MESSAGES {
            return None;
        }
        Some(InFlight { entries: max_entries - unacknowledged, bytes: limit.bytes - self.bytes })
    }

    fn record(&mut self, append: &Message) {
        let last = append.index + append.entries.len() as u64;
        self.announced_commit = append.commit.min(last);
        self.is_check_due = false;

        if !append.entries.is_empty() {
            let bytes = append.entries.iter().map(|entry| entry.data.len() as u64).sum();
            self.appends.push_back((last, bytes));
            self.bytes += bytes;
        }
    }
}

impl<L: LogStore> RaftNode<L> {
    /// Limits the entries that this member, as the leader, has in flight to each follower.
    pub fn limit_in_flight(&mut self, limit: InFlight) {
        self.max_in_flight = limit;
    }

    /// Passes a message to raft, and keeps the window of its sender in step with raft's view of that member.
    pub(in crate::consensus::raft_node) fn step_and_track(&mut self, message: Message) -> raft::Result<()> {
        let from = message.from;
        if !self.leadership().is_leader || message.term != self.raw.raft.term {
            return self.raw.step(message);
        }

        match message.get_msg_type() {
            MessageType::MsgAppendResponse if !message.reject => self.step_acknowledgement(message),
            MessageType::MsgHeartbeatResponse => {
                let last = self.last_index();
                let is_behind = self.raw.raft.prs().get(from).is_some_and(|progress| progress.matched < last);
                self.windows.entry(from).and_modify(|window| window.is_check_due |= is_behind);
                self.raw.step(message)
            }
            _ => self.raw.step(message),
        }
    }

    /// Handles a response that accepts an append. Only this puts a follower into the `Replicate` state.
    fn step_acknowledgement(&mut self, response: Message) -> raft::Result<()> {
        let (from, index) = (response.from, response.index);
        if self.state_of(from) == Some(ProgressState::Replicate) {
            return self.raw.step(response);
        }

        self.remove_data_from_probes();
        // Without a capacity, the crate sends nothing in the `Replicate` state.
        self.raw.raft.adjust_max_inflight_msgs(from, 0);
        let was_probing = self.state_of(from) == Some(ProgressState::Probe);
        self.raw.step(response)?;

        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else { return Ok(()) };
        // The crate ignores a response that acknowledges nothing new, although it answers the probe.
        let is_recovering = was_probing
            && progress.state == ProgressState::Probe
            && index == progress.matched
            && index + 1 == progress.next_idx;
        if is_recovering {
            progress.become_replicate();
        }
        self.windows.insert(from, Window { is_recovering, ..Window::default() });
        Ok(())
    }

    fn state_of(&self, id: u64) -> Option<ProgressState> {
        self.raw.raft.prs().get(id).map(|progress| progress.state)
    }

    /// Removes the entries from the queued probes, which may be rejected or repeated. The empty entry with
    /// which a leader begins its term stays, because that saves a round trip after an election.
    fn remove_data_from_probes(&mut self) {
        let mut messages = std::mem::take(&mut self.raw.raft.msgs);
        for message in &mut messages {
            if message.get_msg_type() == MessageType::MsgAppend
                && self.state_of(message.to) == Some(ProgressState::Probe)
                && message.entries.iter().any(|entry| !entry.data.is_empty())
            {
                message.entries.clear();
            }
        }
        self.raw.raft.msgs = messages;
    }

    /// Queues the appends that are due.
    pub(in crate::consensus::raft_node) fn replicate(&mut self) -> Result<(), RaftNodeError> {
        self.remove_data_from_probes();
        if !self.leadership().is_leader {
            self.windows.clear();
            return Ok(());
        }

        let mut windows = std::mem::take(&mut self.windows);
        windows.retain(|id, _| self.state_of(*id) == Some(ProgressState::Replicate));
        for (to, window) in &mut windows {
            while let Some(append) = self.next_append(*to, window)? {
                window.record(&append);
                self.send(append);
            }
        }
        self.windows = windows;
        Ok(())
    }

    /// Returns the next append for a follower in the `Replicate` state, and counts its entries as sent.
    fn next_append(&mut self, to: u64, window: &mut Window) -> Result<Option<Message>, RaftNodeError> {
        let raft = &self.raw.raft;
        let Some(progress) = raft.prs().get(to) else { return Ok(None) };
        let (matched, next) = (progress.matched, progress.next_idx);
        if next < raft.raft_log.first_index() {
            // The entries have been compacted. The crate finds that out too, and sends a snapshot.
            self.raw.report_unreachable(to);
            self.raw.raft.send_append(to);
            return Ok(None);
        }

        window.acknowledge(matched);
        let entries = match window.room(self.max_in_flight, next - 1 - matched) {
            Some(room) => self.entries_from(next, room)?,
            None => Vec::new(),
        };

        let commit = self.committed();
        let has_new_commit = commit.min(next - 1) > window.announced_commit;
        if entries.is_empty() && !has_new_commit && !window.is_check_due {
            return Ok(None);
        }

        let raft = &mut self.raw.raft;
        if let (Some(last), Some(progress)) = (entries.last(), raft.mut_prs().get_mut(to)) {
            progress.optimistic_update(last.index);
        }
        Ok(Some(Message {
            msg_type: MessageType::MsgAppend,
            to,
            term: raft.term,
            index: next - 1,
            log_term: raft.raft_log.term(next - 1)?,
            entries: entries.into(),
            commit,
            ..Message::default()
        }))
    }

    /// Reads as many entries from index `first` on as fit into `room` and into one message.
    fn entries_from(&self, first: u64, room: InFlight) -> raft::Result<Vec<Entry>> {
        let end = first.saturating_add(room.entries).min(self.last_index() + 1);
        let max_bytes = room.bytes.min(MAX_MESSAGE_BYTES);
        self.raw.raft.raft_log.slice(first, end, max_bytes, GetEntriesContext::empty(false))
    }
}
