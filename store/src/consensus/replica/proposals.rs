//! Queues a replica's proposals until raft accepts them. The queue batches entries into messages, holds them
//! while no leader is reachable, and refuses them when it is full. It also takes back the writes that were
//! lost [in flight](super::in_flight).
//!
//! No entry leaves a queue after its client has given up, because that client may already have written a
//! newer value through another member.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use raft::eraftpb::Entry;

use super::compaction::entry_bytes;
use super::in_flight::{Attempt, InFlight, ReceivedAttempts};
use super::{LeaseQuery, Now, ReplicaContext, time_to_live};
use crate::consensus::raft_node::{Effects, Leadership, RaftNode};
use crate::storage::raft_log::LogStore;
use crate::wire::peer_message::{Body, ProposalHeader};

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
    /// When the request times out. The entry is not proposed after that, or after its client has cancelled
    /// it.
    pub deadline: Instant,
    /// Set if the command is a client's renewal of a v3 lease. It is proposed only if the leader does not
    /// acknowledge it from memory.
    pub renewal: Option<LeaseQuery>,
    /// The memory reservation, which is held while the entry is queued, even if its client has disconnected.
    pub memory: ProposalMemory,
}

/// An entry was not proposed, because too many proposals are waiting for a leader. The entry has no effect,
/// now or later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalQueueFull;

/// Where a queued entry has come from.
#[derive(Debug, Clone, Copy)]
enum Origin {
    /// A client of this member has sent the request with this number. It may have been lost with an earlier
    /// leader.
    Client { number: u64 },
    /// Another member has forwarded the entry. If it has named a term, the entry is valid only in that term.
    Peer { term: Option<u64> },
}

impl Origin {
    fn is_valid_under(self, leadership: Leadership) -> bool {
        match self {
            Origin::Peer { term: Some(term) } => leadership.is_leader && leadership.term == term,
            Origin::Peer { term: None } | Origin::Client { .. } => true,
        }
    }
}

#[derive(Debug)]
struct WaitingEntry {
    entry: Entry,
    deadline: Instant,
    origin: Origin,
    _memory: ProposalMemory,
}

impl WaitingEntry {
    /// Returns the number of the client's request, or `None` if another member has forwarded the entry.
    fn number(&self) -> Option<u64> {
        match self.origin {
            Origin::Client { number } => Some(number),
            Origin::Peer { .. } => None,
        }
    }

    /// Returns whether a client may still wait for this entry. Only the member that has received a request
    /// learns of its cancellation.
    fn is_wanted(&self, now: Now, context: &impl ReplicaContext) -> bool {
        self.deadline > now.monotonic && self.number().is_none_or(|number| context.is_awaited(number))
    }

    /// Returns the size that this entry counts towards [`MAX_FORWARDED_BYTES`].
    fn forwarded_bytes(&self) -> u64 {
        if self.number().is_some() { 0 } else { entry_bytes(&self.entry.data) }
    }
}

/// Another member that leads, as its heartbeats describe it.
#[derive(Debug, Clone, Copy)]
struct RemoteLeader {
    id: u64,
    term: u64,
}

/// The proposals of one member, until they are committed.
#[derive(Debug)]
pub(super) struct Proposals {
    /// Queued since the last round; the next round proposes them together.
    fresh: Vec<WaitingEntry>,
    /// Waiting for a leader that can be reached.
    held: Vec<WaitingEntry>,
    in_flight: InFlight,
    received: ReceivedAttempts,
    /// The sender of the last heartbeat.
    leader: Option<RemoteLeader>,
    /// Whether there is a new connection to that leader, on which the attempts have not been sent yet.
    is_resend_due: bool,
    /// The messages to send at the end of the round, each with its recipient.
    pub(super) outbox: Vec<(u64, Body)>,
}

impl Proposals {
    pub(super) fn new(member: u64, incarnation: u32) -> Proposals {
        Proposals {
            fresh: Vec::new(),
            held: Vec::new(),
            in_flight: InFlight::new(member, incarnation),
            received: ReceivedAttempts::default(),
            leader: None,
            is_resend_due: false,
            outbox: Vec::new(),
        }
    }

    pub(super) fn enqueue(&mut self, proposal: Proposal) {
        let Proposal { number, data, ttl_ns, deadline, memory, .. } = proposal;
        self.fresh.push(WaitingEntry {
            entry: time_to_live::entry(data, ttl_ns),
            deadline,
            origin: Origin::Client { number },
            _memory: memory,
        });
    }

    /// Queues the entries of a proposal that another member has forwarded. If the proposal had a header, only
    /// the leader of its term accepts them. An alarm has no header, and waits for any leader.
    pub(super) fn enqueue_forwarded(
        &mut self,
        from: u64,
        header: Option<ProposalHeader>,
        mut entries: Vec<Entry>,
        leadership: Leadership,
        deadline: Instant,
    ) {
        let origin = Origin::Peer { term: header.map(|header| header.term) };
        if !origin.is_valid_under(leadership) {
            return;
        }
        if let Some(header) = header {
            self.received.remove_duplicates(from, header, &mut entries);
        }
        self.fresh.extend(entries.into_iter().map(|entry| WaitingEntry {
            entry,
            deadline,
            origin,
            _memory: None,
        }));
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
        let (forwarded, own) = fresh.into_iter().partition(|waiting| waiting.number().is_none());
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
        let mut waiting = std::mem::take(&mut self.fresh);
        if waiting.is_empty() {
            return Vec::new();
        }

        // The client of a forwarded entry may have given up unnoticed, so its next write must not overtake
        // it.
        if self.held.iter().any(|held| held.number().is_none()) {
            waiting.splice(..0, std::mem::take(&mut self.held));
        }
        self.propose(node, waiting, now, context)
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

    /// Proposes the entries in as few messages as possible, without those that no client waits for. Entries
    /// that raft does not accept wait for a leader, and so do those that would be lost on their way to it.
    fn propose<L: LogStore>(
        &mut self,
        node: &mut RaftNode<L>,
        mut waiting: Vec<WaitingEntry>,
        now: Now,
        context: &impl ReplicaContext,
    ) -> Vec<u64> {
        let leadership @ Leadership { leader, is_leader, term } = node.leadership();
        waiting
            .retain(|waiting| waiting.is_wanted(now, context) && waiting.origin.is_valid_under(leadership));
        if waiting.is_empty() {
            return Vec::new();
        }
        let remote = self.leader.filter(|remote| remote.id == leader && remote.term == term);
        let is_reachable = is_leader || (remote.is_some() && context.is_connected(leader));
        if !is_reachable {
            return self.hold(waiting.into_iter(), MAX_HELD);
        }
        if let Some(remote) = remote {
            let mut entries = Vec::new();
            waiting.retain(|waiting| {
                let Some(number) = waiting.number() else { return true };
                entries.push(self.in_flight.begin(term, number, &waiting.entry, waiting.deadline));
                false
            });
            self.forward(remote, &entries);
        }
        let entry = |waiting: &WaitingEntry| {
            let mut entry = waiting.entry.clone();
            if is_leader {
                time_to_live::set_expiry(&mut entry, now);
            }
            entry
        };
        let taken: usize = batches(&waiting, |waiting| &waiting.entry)
            .map_while(|batch| node.propose(batch.iter().map(entry)).ok().map(|()| batch.len()))
            .sum();
        // On a follower, only the entries of other members were left, and those are never repeated.
        for waiting in waiting.drain(..taken) {
            if let Some(number) = waiting.number() {
                self.in_flight.begin(term, number, &waiting.entry, waiting.deadline);
            }
        }
        // The leader is merely busy, so no client is refused. The memory limit for pending writes bounds
        // the queue.
        self.hold(waiting.into_iter(), usize::MAX)
    }

    /// Sends the entries of attempts to the leader of their term.
    fn forward(&mut self, leader: RemoteLeader, entries: &[Entry]) {
        for batch in batches(entries, |entry| entry) {
            let header = self.in_flight.header(leader.term);
            self.outbox.push((leader.id, Body::Proposal { header, entries: batch.to_vec() }));
        }
    }

    /// Records a heartbeat from the current leader. Returns whether it was the first one of its term.
    pub(super) fn record_heartbeat(&mut self, leadership: Leadership) -> bool {
        let Leadership { leader: id, term, .. } = leadership;
        let leader = RemoteLeader { id, term };
        self.leader.replace(leader).is_none_or(|previous| previous.term != term)
    }

    /// Records a new connection to member `id`. The attempts for it may have been lost with the previous one.
    pub(super) fn record_connected(&mut self, id: u64) {
        if self.leader.is_some_and(|leader| leader.id == id) {
            self.is_resend_due = true;
        }
    }

    /// Sends the attempts again if there is a new connection to their leader.
    pub(super) fn resend(&mut self, now: Now, context: &impl ReplicaContext) {
        if !self.is_resend_due {
            return;
        }
        self.is_resend_due = false;

        self.forget_abandoned(now.monotonic, context);
        if let Some(leader) = self.leader {
            self.forward(leader, &self.in_flight.entries(leader.term));
        }
    }

    /// Records the committed entries and the snapshot in `effects`, and holds the writes that were lost
    /// with a leader. Returns whether there were any.
    pub(super) fn recover_lost(&mut self, effects: &Effects) -> bool {
        if let Some(snapshot) = &effects.snapshot {
            self.in_flight.record_snapshot(snapshot.get_metadata().term);
        }
        let lost = self.in_flight.record_committed(&effects.committed);
        if lost.is_empty() {
            return false;
        }
        tracing::info!(count = lost.len(), "retrying the writes that were lost with the previous leader");
        // The waiting client holds the memory reservation.
        let waiting = lost.into_iter().map(|Attempt { number, entry, deadline }| WaitingEntry {
            entry,
            deadline,
            origin: Origin::Client { number },
            _memory: None,
        });
        self.held.splice(..0, waiting);
        true
    }

    /// Forgets the attempts for which no client waits any longer.
    pub(super) fn forget_abandoned(&mut self, now: Instant, context: &impl ReplicaContext) {
        self.in_flight.retain(|attempt| attempt.deadline > now && context.is_awaited(attempt.number));
    }

    /// Holds entries for a later retry, with at most `limit` from this member's clients. Returns the request
    /// numbers of those that were refused.
    fn hold(&mut self, entries: impl Iterator<Item = WaitingEntry>, limit: usize) -> Vec<u64> {
        let held: u64 = self.held.iter().map(WaitingEntry::forwarded_bytes).sum();
        let mut capacity = MAX_FORWARDED_BYTES.saturating_sub(held);
        let mut own_count = self.held.iter().filter(|waiting| waiting.number().is_some()).count();
        let mut refused = Vec::new();
        for waiting in entries {
            own_count += usize::from(waiting.number().is_some());
            if own_count <= limit && try_reserve(&mut capacity, &waiting) {
                self.held.push(waiting);
            } else {
                refused.extend(waiting.number());
            }
        }
        refused
    }
}

/// Splits `items` into batches whose entries fit into one message.
fn batches<T>(mut items: &[T], entry_of: impl Fn(&T) -> &Entry) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = items.iter().take_while(|item| {
            bytes += entry_of(item).data.len();
            bytes <= MAX_PROPOSAL_BYTES
        });
        let count = fitting.count().max(1);
        items.split_off(..count)
    })
}

/// Subtracts the size of a forwarded entry from `capacity`. Returns `false` if the entry does not fit.
fn try_reserve(capacity: &mut u64, waiting: &WaitingEntry) -> bool {
    let left = capacity.checked_sub(waiting.forwarded_bytes());
    *capacity = left.unwrap_or(*capacity);
    left.is_some()
}
