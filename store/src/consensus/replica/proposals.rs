//! The queue of entries to propose: which go into one message, which wait for a leader, and which are
//! refused.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use raft::eraftpb::Entry;

use super::compaction::entry_bytes;
use super::{Now, Renewal, Surroundings, time_to_live};
use crate::consensus::raft_node::{Core, Leadership, ProposalDropped};
use crate::storage::raft_log::LogStore;

/// The most proposals of this member's clients held while no leader is known.
const MAX_HELD: usize = 4096;
/// The most bytes of entries in one proposal message, unless a single entry is larger.
const MAX_PROPOSAL_BYTES: usize = 1 << 20;
/// The most bytes of forwarded entries that wait here. The server limits what clients have sent to this member.
const MAX_FORWARDED_BYTES: u64 = 16 << 20;

/// What counts a client's proposal towards the limit on pending writes, until it is dropped; `None` for the store's own proposals.
///
/// It is dropped when raft takes the entry, because raft's queues have limits of their own. It must not follow the entry into the log: the
/// log's cache keeps entries until newer ones come, and those would wait for this memory.
pub type ProposalMemory = Option<Arc<dyn Any + Send + Sync>>;

/// An entry to replicate, for a client that waits for the result.
#[derive(Debug)]
pub struct Proposal {
    /// The number of the client's request.
    pub number: u64,
    /// The encoded command.
    pub data: Bytes,
    /// The time to live of the node that it writes, in nanoseconds. The leader computes from it when the node
    /// expires. 0 for a request of the v3 API that needs the leader's clock.
    pub ttl_ns: Option<i64>,
    /// When the client stops waiting. The entry is not proposed after that.
    pub deadline: Instant,
    /// Set if the command is a client's lease renewal. A [`Promise`](super::Promise) may answer that before it is applied.
    pub renewal: Option<Renewal>,
    /// Kept while the entry is queued, even if its client has gone.
    pub memory: ProposalMemory,
}

/// An entry was not proposed, because too many wait for a leader. It has no effect, now or later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManyWait;

#[derive(Debug)]
struct WaitingEntry {
    entry: Entry,
    deadline: Instant,
    /// The client's request; `None` for an entry that another member has forwarded.
    number: Option<u64>,
    _memory: ProposalMemory,
}

impl WaitingEntry {
    /// Its size towards [`MAX_FORWARDED_BYTES`].
    fn forwarded_bytes(&self) -> u64 {
        if self.number.is_some() { 0 } else { entry_bytes(&self.entry.data) }
    }
}

/// Proposals that raft has not taken yet.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// Queued since the last round; the next round proposes them together.
    fresh: Vec<WaitingEntry>,
    /// Waiting for a leader that can be reached.
    held: Vec<WaitingEntry>,
}

impl Proposals {
    pub(super) fn take(&mut self, proposal: Proposal) {
        let Proposal { number, data, ttl_ns, deadline, memory, .. } = proposal;
        self.fresh.push(WaitingEntry {
            entry: time_to_live::entry(data, ttl_ns),
            deadline,
            number: Some(number),
            _memory: memory,
        });
    }

    /// Takes entries that another member has forwarded. If this one no longer leads, or does not know yet who does, they wait
    /// as if a client had sent them here.
    pub(super) fn take_forwarded(&mut self, entries: impl IntoIterator<Item = Entry>, deadline: Instant) {
        let waiting = |entry| WaitingEntry { entry, deadline, number: None, _memory: None };
        self.fresh.extend(entries.into_iter().map(waiting));
    }

    /// Keeps the queue while applying is behind. Of what other members forward, the latest is dropped beyond a limit, as if lost
    /// on the network; a member that no longer leads passes it on.
    pub(super) fn wait<L: LogStore>(&mut self, core: &mut Core<L>, now: Now, around: &impl Surroundings) {
        self.fresh.retain(|waiting| waiting.deadline > now.monotonic);
        if core.leadership().leads {
            let mut room = MAX_FORWARDED_BYTES;
            self.fresh.retain(|waiting| take_room(&mut room, waiting));
            return;
        }
        let fresh = std::mem::take(&mut self.fresh);
        let (forwarded, own) = fresh.into_iter().partition(|waiting| waiting.number.is_none());
        self.fresh = own;
        // No client of this member waits for these, so refusals are ignored.
        self.propose(core, forwarded, now, around);
    }

    /// Proposes the queued entries, which may have waited long if applying was behind. Returns the numbers
    /// of those that were refused.
    pub(super) fn propose_fresh<L: LogStore>(
        &mut self,
        core: &mut Core<L>,
        now: Now,
        around: &impl Surroundings,
    ) -> Vec<u64> {
        let fresh = std::mem::take(&mut self.fresh);
        self.propose(core, fresh, now, around)
    }

    /// Proposes the entries that waited for a leader. Returns the numbers of those that were refused.
    pub(super) fn retry_held<L: LogStore>(
        &mut self,
        core: &mut Core<L>,
        now: Now,
        around: &impl Surroundings,
    ) -> Vec<u64> {
        let held = std::mem::take(&mut self.held);
        self.propose(core, held, now, around)
    }

    /// Proposes the entries in as few messages as possible, without those past their deadline. Entries that
    /// raft does not accept wait for a leader, and so do those that would be lost on their way to it.
    fn propose<L: LogStore>(
        &mut self,
        core: &mut Core<L>,
        mut waiting: Vec<WaitingEntry>,
        now: Now,
        around: &impl Surroundings,
    ) -> Vec<u64> {
        waiting.retain(|waiting| waiting.deadline > now.monotonic);
        if waiting.is_empty() {
            return Vec::new();
        }
        let Leadership { leader, leads, .. } = core.leadership();
        if !leads && !around.reaches(leader) {
            return self.hold(waiting.into_iter(), MAX_HELD);
        }
        let entry = |waiting: &WaitingEntry| {
            let mut entry = waiting.entry.clone();
            if leads {
                time_to_live::set_expiry(&mut entry, now);
            }
            entry
        };
        let mut rest = waiting.as_slice();
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = rest.iter().take_while(|waiting| {
                bytes += waiting.entry.data.len();
                bytes <= MAX_PROPOSAL_BYTES
            });
            let (batch, others) = rest.split_at(fits.count().max(1));
            if core.propose(batch.iter().map(entry)) == Err(ProposalDropped) {
                break;
            }
            rest = others;
        }
        let taken = waiting.len() - rest.len();
        // A leader is only busy, so none is refused then. Their memory limits their number.
        self.hold(waiting.into_iter().skip(taken), if leader == 0 { MAX_HELD } else { usize::MAX })
    }

    fn hold(&mut self, dropped: impl Iterator<Item = WaitingEntry>, most: usize) -> Vec<u64> {
        let held: u64 = self.held.iter().map(WaitingEntry::forwarded_bytes).sum();
        let mut room = MAX_FORWARDED_BYTES.saturating_sub(held);
        let mut own = self.held.iter().filter(|waiting| waiting.number.is_some()).count();
        let mut refused = Vec::new();
        for waiting in dropped {
            own += usize::from(waiting.number.is_some());
            if own <= most && take_room(&mut room, &waiting) {
                self.held.push(waiting);
            } else {
                refused.extend(waiting.number);
            }
        }
        refused
    }
}

/// Subtracts the size of a forwarded entry from `room`; `false` if it does not fit.
fn take_room(room: &mut u64, waiting: &WaitingEntry) -> bool {
    let left = room.checked_sub(waiting.forwarded_bytes());
    *room = left.unwrap_or(*room);
    left.is_some()
}
