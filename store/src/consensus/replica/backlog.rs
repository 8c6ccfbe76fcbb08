//! Provides backpressure: a member accepts no more entries while too many are committed but not yet applied
//! or not yet persisted.
//!
//! The apply thread may be slow, and so may the disk. Entries that are committed meanwhile wait in memory, so
//! their number is limited:
//!
//! | source of entries | while the backlog is full |
//! |---|---|
//! | entries from the leader | not acknowledged, so the leader stops once it has [its limit](Unapplied::in_flight_limit) in flight. Heartbeats are answered, so there is no election |
//! | entries far beyond the limit | dropped before raft sees them. To raft they are lost messages, which the leader sends again |
//! | proposals | stay [queued](super::proposals); a leader proposes nothing on its own |
//!
//! A leader that has pending work but makes no progress transfers leadership: after [`STUCK_TICKS`] if the
//! backlog has reached half of the limit, otherwise after [`SMALL_BACKLOG_STUCK_TICKS`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft::eraftpb::{Entry, Message, MessageType};

use super::ApplyTask;
use super::compaction::entry_bytes;
use crate::consensus::raft_node::InFlight;

/// An amount of committed entries that are not yet applied or not yet persisted. When it is used as a limit,
/// reaching either field reaches the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unapplied {
    pub entries: u64,
    pub bytes: u64,
}

impl Unapplied {
    /// Returns how much a leader may have in flight to a follower whose backlog has this limit. The follower
    /// still admits that much when it stops acknowledging, with room to spare for its uncommitted entries.
    /// The share of bytes is smaller, because heartbeats wait behind them on a slow link.
    pub(super) fn in_flight_limit(self) -> InFlight {
        InFlight { entries: self.entries / 4, bytes: self.bytes / 8 }
    }
}

/// The limit on entries that are waiting to be applied. The backlog may exceed it by the entries in flight,
/// and by the uncommitted entries in the log, because those can still be committed. They take at most 64 MiB
/// if the leader obeys its own limit on uncommitted entries.
pub const MAX_UNAPPLIED: Unapplied = Unapplied { entries: 16 * 1024, bytes: 64 << 20 };
/// The number of ticks without progress after which a leader whose backlog is at least half full transfers
/// leadership. It retries at the same interval.
const STUCK_TICKS: u32 = 30;
/// Replaces [`STUCK_TICKS`] while the backlog is less than half full. While the leader's disk stalls, the
/// other members commit its entries, so no client notices. A transfer would hurt its own clients, because the
/// former leader gets no entries until it has persisted the new term.
const SMALL_BACKLOG_STUCK_TICKS: u32 = 300;

/// The tasks that wait for the apply thread, and the state of the backpressure.
#[derive(Debug)]
pub(super) struct Backlog {
    max: Unapplied,
    /// Tasks that do not fit into the queue of the apply thread yet. The raft thread does not block on that
    /// queue, because heartbeats must go on.
    pub(super) tasks: VecDeque<ApplyTask>,
    /// The highest acknowledgement that the leader has not been sent, because the backlog was full.
    withheld: Option<Message>,
    /// Entries received since the last round. They may be committed in the next one, so they count already.
    arrived: Unapplied,
    /// The last index that is both applied and persisted, and the last time at which it changed or no work
    /// was pending.
    last_progress: (u64, Instant),
}

impl Backlog {
    pub(super) fn new(max: Unapplied, now: Instant) -> Backlog {
        Backlog {
            max,
            tasks: VecDeque::new(),
            withheld: None,
            arrived: Unapplied { entries: 0, bytes: 0 },
            last_progress: (0, now),
        }
    }

    /// Whether the limit is reached, given the committed entries that are not applied.
    pub(super) fn is_full(&self, unapplied: Unapplied) -> bool {
        self.reaches(self.max, unapplied)
    }

    /// Removes the responses to appends from the outgoing `messages` while the backlog is full,
    /// and adds the highest acknowledgement afterwards. `term` is this member's current term.
    pub(super) fn pace_leader(&mut self, messages: &mut Vec<Message>, term: u64, unapplied: Unapplied) {
        self.withheld.take_if(|withheld| withheld.term != term);
        if !self.is_full(unapplied) {
            if let Some(withheld) = self.withheld.take() {
                messages.insert(0, withheld);
            }
            return;
        }

        // A rejection is dropped, because the leader asks again after each heartbeat.
        let is_response = |message: &mut Message| message.get_msg_type() == MessageType::MsgAppendResponse;
        let responses = messages.extract_if(.., is_response);
        let acknowledgements = responses.filter(|response| !response.reject && response.term == term);
        self.withheld = acknowledgements.chain(self.withheld.take()).max_by_key(|response| response.index);
    }

    /// Returns the backlog at which entries are dropped. It leaves room for the entries in flight.
    fn refusal_limit(&self) -> Unapplied {
        Unapplied { entries: self.max.entries * 3 / 2, bytes: self.max.bytes * 3 / 2 }
    }

    fn half_limit(&self) -> Unapplied {
        Unapplied { entries: self.max.entries / 2, bytes: self.max.bytes / 2 }
    }

    fn reaches(&self, bound: Unapplied, unapplied: Unapplied) -> bool {
        unapplied.entries + self.arrived.entries >= bound.entries
            || unapplied.bytes + self.arrived.bytes >= bound.bytes
    }

    /// Whether `entries` from the leader may go into the log, given the committed entries that are not
    /// applied.
    pub(super) fn admit(&mut self, entries: &[Entry], unapplied: Unapplied) -> bool {
        if self.reaches(self.refusal_limit(), unapplied) {
            return false;
        }

        self.arrived.entries += entries.len() as u64;
        self.arrived.bytes += bytes(entries);
        true
    }

    /// Stops counting received entries separately: they are in the log now, and count as unapplied once
    /// committed.
    pub(super) fn clear_arrived(&mut self) {
        self.arrived = Unapplied { entries: 0, bytes: 0 };
    }

    /// Returns whether the leader should transfer leadership, because work is pending and `completed`, the
    /// last index that is applied and persisted, has not advanced for too long. Returning `true` restarts the
    /// timer.
    pub(super) fn track_progress(
        &mut self,
        has_pending_work: bool,
        completed: u64,
        unapplied: Unapplied,
        now: Instant,
        tick: Duration,
    ) -> bool {
        let (last_completed, since) = self.last_progress;
        let ticks =
            if self.reaches(self.half_limit(), unapplied) { STUCK_TICKS } else { SMALL_BACKLOG_STUCK_TICKS };
        let stuck = has_pending_work
            && completed == last_completed
            && now.saturating_duration_since(since) >= tick * ticks;
        if stuck || !has_pending_work || completed != last_completed {
            self.last_progress = (completed, now);
        }
        stuck
    }
}

fn bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry_bytes(&entry.data)).sum()
}
