//! Queues a replica's proposals until raft accepts them. The queue batches entries into messages, holds them
//! while no leader is reachable, and refuses them when it is full.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use raft::eraftpb::Entry;

use super::compaction::entry_bytes;
use super::{Now, Renewal, ReplicaContext, time_to_live};
use crate::consensus::raft_node::{Leadership, ProposalDropped, RaftNode};
use crate::storage::raft_log::LogStore;

/// The maximum number of proposals from this member's clients that are held while no leader is known.
const MAX_HELD: usize = 4096;
/// The maximum size of entries in one proposal message, unless a single entry is larger.
const MAX_PROPOSAL_BYTES: usize = 1 << 20;
/// The maximum total size of queued entries that other members have forwarded. The server limits the
/// proposals of this member's own clients.
const MAX_FORWARDED_BYTES: u64 = 16 << 20;

/// A guard that counts a client's proposal towards the memory limit for pending writes until it is dropped.
/// It is `None` for the store's internal proposals.
///
/// The guard is dropped when raft accepts the entry, because raft's queues have their own limits. It must not
/// stay with the entry in the log: the log's cache keeps entries until newer ones arrive, and the newer ones
/// would wait for this memory.
pub type ProposalMemory = Option<Arc<dyn Any + Send + Sync>>;

/// An entry to replicate, for a client that waits for the result.
#[derive(Debug)]
pub struct Proposal {
    /// The number of the client's request.
    pub number: u64,
    /// The encoded command.
    pub data: Bytes,
    /// The TTL of the v2 node that the command writes, in nanoseconds. The leader computes the expiry time
    /// from it. `Some(0)` marks a v3 request that needs a timestamp from the leader's clock.
    pub ttl_ns: Option<i64>,
    /// When the client stops waiting. The entry is not proposed after that.
    pub deadline: Instant,
    /// Set if the command is a client's renewal of a v3 lease. The leader may acknowledge the renewal with a
    /// [`Promise`](super::Promise) before it is applied.
    pub renewal: Option<Renewal>,
    /// The memory reservation, which is held while the entry is queued, even if its client has disconnected.
    pub memory: ProposalMemory,
}

/// An entry was not proposed, because too many proposals are waiting for a leader. The entry has no effect,
/// now or later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalQueueFull;

#[derive(Debug)]
struct WaitingEntry {
    entry: Entry,
    deadline: Instant,
    /// The client's request; `None` for an entry that another member has forwarded.
    number: Option<u64>,
    _memory: ProposalMemory,
}

impl WaitingEntry {
    /// Returns the size that this entry counts towards [`MAX_FORWARDED_BYTES`].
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
    pub(super) fn enqueue(&mut self, proposal: Proposal) {
        let Proposal { number, data, ttl_ns, deadline, memory, .. } = proposal;
        self.fresh.push(WaitingEntry {
            entry: time_to_live::entry(data, ttl_ns),
            deadline,
            number: Some(number),
            _memory: memory,
        });
    }

    /// Queues entries that another member has forwarded. If this member is no longer the leader, or knows no
    /// leader yet, they wait like the proposals of its own clients.
    pub(super) fn enqueue_forwarded(&mut self, entries: impl IntoIterator<Item = Entry>, deadline: Instant) {
        let waiting = |entry| WaitingEntry { entry, deadline, number: None, _memory: None };
        self.fresh.extend(entries.into_iter().map(waiting));
    }

    /// Keeps the proposals queued while the apply backlog is full. A leader drops the newest forwarded
    /// entries beyond [`MAX_FORWARDED_BYTES`], as if the network had lost them. Any other member passes
    /// forwarded entries on to the leader.
    pub(super) fn defer<L: LogStore>(
        &mut self,
        node: &mut RaftNode<L>,
        now: Now,
        context: &impl ReplicaContext,
    ) {
        self.fresh.retain(|waiting| waiting.deadline > now.monotonic);
        if node.leadership().is_leader {
            let mut capacity = MAX_FORWARDED_BYTES;
            self.fresh.retain(|waiting| try_reserve(&mut capacity, waiting));
            return;
        }
        let fresh = std::mem::take(&mut self.fresh);
        let (forwarded, own) = fresh.into_iter().partition(|waiting| waiting.number.is_none());
        self.fresh = own;
        // No client of this member waits for these, so refusals are ignored.
        self.propose(node, forwarded, now, context);
    }

    /// Proposes the queued entries, which may have waited long if applying was behind. Returns the numbers
    /// of those that were refused.
    pub(super) fn propose_fresh<L: LogStore>(
        &mut self,
        node: &mut RaftNode<L>,
        now: Now,
        context: &impl ReplicaContext,
    ) -> Vec<u64> {
        let fresh = std::mem::take(&mut self.fresh);
        self.propose(node, fresh, now, context)
    }

    /// Proposes the entries that waited for a leader. Returns the numbers of those that were refused.
    pub(super) fn retry_held<L: LogStore>(
        &mut self,
        node: &mut RaftNode<L>,
        now: Now,
        context: &impl ReplicaContext,
    ) -> Vec<u64> {
        let held = std::mem::take(&mut self.held);
        self.propose(node, held, now, context)
    }

    /// Proposes the entries in as few messages as possible, without those past their deadline. Entries that
    /// raft does not accept wait for a leader, and so do those that would be lost on their way to it.
    fn propose<L: LogStore>(
        &mut self,
        node: &mut RaftNode<L>,
        mut waiting: Vec<WaitingEntry>,
        now: Now,
        context: &impl ReplicaContext,
    ) -> Vec<u64> {
        waiting.retain(|waiting| waiting.deadline > now.monotonic);
        if waiting.is_empty() {
            return Vec::new();
        }
        let Leadership { leader, is_leader, .. } = node.leadership();
        if !is_leader && !context.is_connected(leader) {
            return self.hold(waiting.into_iter(), MAX_HELD);
        }
        let entry = |waiting: &WaitingEntry| {
            let mut entry = waiting.entry.clone();
            if is_leader {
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
            if node.propose(batch.iter().map(entry)) == Err(ProposalDropped) {
                break;
            }
            rest = others;
        }
        let taken = waiting.len() - rest.len();
        // If a leader is known, it is merely busy, so no client is refused. The memory limit for pending
        // writes bounds the queue.
        self.hold(waiting.into_iter().skip(taken), if leader == 0 { MAX_HELD } else { usize::MAX })
    }

    /// Holds entries for a later retry, with at most `limit` from this member's clients. Returns the request
    /// numbers of those that were refused.
    fn hold(&mut self, entries: impl Iterator<Item = WaitingEntry>, limit: usize) -> Vec<u64> {
        let held: u64 = self.held.iter().map(WaitingEntry::forwarded_bytes).sum();
        let mut capacity = MAX_FORWARDED_BYTES.saturating_sub(held);
        let mut own_count = self.held.iter().filter(|waiting| waiting.number.is_some()).count();
        let mut refused = Vec::new();
        for waiting in entries {
            own_count += usize::from(waiting.number.is_some());
            if own_count <= limit && try_reserve(&mut capacity, &waiting) {
                self.held.push(waiting);
            } else {
                refused.extend(waiting.number);
            }
        }
        refused
    }
}

/// Subtracts the size of a forwarded entry from `capacity`. Returns `false` if the entry does not fit.
fn try_reserve(capacity: &mut u64, waiting: &WaitingEntry) -> bool {
    let left = capacity.checked_sub(waiting.forwarded_bytes());
    *capacity = left.unwrap_or(*capacity);
    left.is_some()
}
