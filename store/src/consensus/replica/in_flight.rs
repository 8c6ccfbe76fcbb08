//! Proposes a write again if it was lost with a leader or a connection, so that it is applied exactly once
//! (docs/dev/failover.md).
//!
//! Each attempt to propose a write is bound to one term, and two rules keep it from being applied twice:
//!
//! 1. Only the leader of that term appends it, and only once ([`ReceivedAttempts`]). So an attempt can be
//!    sent any number of times.
//! 2. A new attempt begins only when an entry of a later term has been committed without the write
//!    ([`InFlight::record_committed`]). Terms never decrease along the log, so the earlier attempt can no
//!    longer be committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use raft::eraftpb::Entry;

use crate::wire::command::CommandWithId;
use crate::wire::peer_message::ProposalHeader;

/// An attempt to commit the write of one of this member's clients.
#[derive(Debug)]
pub(super) struct Attempt {
    /// The number of the client's request.
    pub(super) number: u64,
    /// The entry as it is forwarded. It has the term of the attempt, and its sequence number as the index.
    pub(super) entry: Entry,
    pub(super) deadline: Instant,
}

/// The attempts of this member whose outcome is not known yet.
#[derive(Debug)]
pub(super) struct InFlight {
    member: u64,
    incarnation: u32,
    /// The attempts, by the number of their request.
    attempts: BTreeMap<u64, Attempt>,
    next_sequence: u64,
    /// No attempt in flight has a lower sequence number.
    lowest_sequence: u64,
    /// The term of the last committed entry.
    committed_term: u64,
}

impl InFlight {
    pub(super) fn new(member: u64, incarnation: u32) -> InFlight {
        let attempts = BTreeMap::new();
        InFlight { member, incarnation, attempts, next_sequence: 0, lowest_sequence: 0, committed_term: 0 }
    }

    /// Begins an attempt in `term`, and returns its entry.
    pub(super) fn begin(&mut self, term: u64, number: u64, entry: &Entry, deadline: Instant) -> Entry {
        let entry = Entry { term, index: self.next_sequence, ..entry.clone() };
        self.next_sequence += 1;
        self.attempts.insert(number, Attempt { number, entry: entry.clone(), deadline });
        entry
    }

    /// Returns the header of a message that forwards attempts of `term`.
    pub(super) fn header(&self, term: u64) -> ProposalHeader {
        ProposalHeader { term, incarnation: self.incarnation.into(), lowest_sequence: self.lowest_sequence }
    }

    /// Returns the entries of the attempts in `term`.
    pub(super) fn entries(&self, term: u64) -> Vec<Entry> {
        self.attempts
            .values()
            .map(|attempt| &attempt.entry)
            .filter(|entry| entry.term == term)
            .cloned()
            .collect()
    }

    /// Records the next committed entries, and returns the attempts that have certainly failed.
    pub(super) fn record_committed(&mut self, entries: &[Entry]) -> Vec<Attempt> {
        for entry in entries {
            if self.attempts.is_empty() {
                break;
            }
            if let Some(id) = CommandWithId::decode_id(&entry.data).filter(|id| id.member == self.member) {
                self.attempts.remove(&id.number);
            }
        }
        let Some(last) = entries.last().filter(|last| last.term > self.committed_term) else {
            return Vec::new();
        };
        self.committed_term = last.term;
        let attempts = std::mem::take(&mut self.attempts).into_iter();
        let (failed, current) = attempts.partition(|(_, attempt)| attempt.entry.term < last.term);
        self.attempts = current;
        failed.into_values().collect()
    }

    /// Forgets the attempts that a snapshot which ends in `term` may contain. This member will never see
    /// their entries, so their outcome stays unknown.
    pub(super) fn record_snapshot(&mut self, term: u64) {
        self.attempts.retain(|_, attempt| attempt.entry.term > term);
    }

    /// Forgets the attempts for which `is_wanted` returns `false`.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(&Attempt) -> bool) {
        self.attempts.retain(|_, attempt| is_wanted(attempt));
        let sequences = self.attempts.values().map(|attempt| attempt.entry.index);
        self.lowest_sequence = sequences.min().unwrap_or(self.next_sequence);
    }
}

/// The attempts that the leader has received in its term. They need not be on disk, because a leader that
/// restarts never leads the same term again.
#[derive(Debug, Default)]
pub(super) struct ReceivedAttempts {
    term: u64,
    /// The attempts of each process, by its member ID and its incarnation.
    senders: BTreeMap<(u64, u64), SequenceWindow>,
}

#[derive(Debug, Default)]
struct SequenceWindow {
    /// The sender has finished or abandoned all attempts with lower sequence numbers.
    lowest: u64,
    received: BTreeSet<u64>,
}

impl ReceivedAttempts {
    /// Removes the entries that have been received before. This member must be the leader of the header's
    /// term.
    pub(super) fn remove_duplicates(&mut self, from: u64, header: ProposalHeader, entries: &mut Vec<Entry>) {
        if header.term != self.term {
            *self = ReceivedAttempts { term: header.term, ..ReceivedAttempts::default() };
        }
        let window = self.senders.entry((from, header.incarnation)).or_default();
        if header.lowest_sequence > window.lowest {
            window.lowest = header.lowest_sequence;
            window.received = window.received.split_off(&window.lowest);
        }
        entries.retain(|entry| entry.index >= window.lowest && window.received.insert(entry.index));
    }
}
