//! The invariant checkers of the cluster simulation. They observe the messages, applied entries and states of
//! the members, and know nothing of their internals.
//!
//! Each checker records facts that must never change. The first contradiction ends the run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::{Entry, Message, MessageType};
use store::keyspace::v2::{Digest, Event};
use store::keyspace::v3::request::V3Change;
use store::state_machine::{Comparison, Machine};
use store::wire::command::{Command, CommandWithId, RequestId};

use crate::time::{Nanos, show};
use crate::v3::V3History;

/// The description of a violated invariant.
pub(crate) type Violation = String;

/// The observed history of the whole cluster.
#[derive(Default)]
pub(crate) struct Checks {
    /// The leader of each term: its member ID and its incarnation (the number of its start).
    leaders: BTreeMap<u64, (u64, u64)>,
    /// The candidate that each member voted for, by member and term.
    votes: BTreeMap<(u64, u64), u64>,
    /// A hash of the entry and its outcome, for each applied raft index.
    entries: BTreeMap<u64, u64>,
    /// The digest of the state after a raft index.
    states: BTreeMap<u64, Digest>,
    /// A hash of all the state's bytes after a raft index.
    full_states: BTreeMap<u64, u64>,
    compared: u64,
    /// The event at each index of the v2 tree.
    pub(crate) events: BTreeMap<u64, Arc<Event>>,
    /// At which raft index and when a request was first applied.
    pub(crate) requests: BTreeMap<RequestId, (u64, Nanos)>,
    /// The requests whose clients have given up.
    pub(crate) cancelled: BTreeSet<RequestId>,
    /// The times to live that clients asked for, in nanoseconds.
    pub(crate) times_to_live: BTreeMap<RequestId, i64>,
    /// The index and term of the last entry that each member has acknowledged.
    acked: BTreeMap<u64, (u64, u64)>,
    /// The v2 keys that have expired, each with its value and the time at which the expiry was first seen.
    pub(crate) expired: Vec<(String, String, Nanos)>,
    /// The requests that the v3 keyspace has refused.
    pub(crate) without_effect: BTreeSet<RequestId>,
    /// The history of the v3 keyspace.
    pub(crate) v3: V3History,
    violation: Option<Violation>,
}

/// Computes a 64-bit FNV-1a hash, which is sufficient for non-adversarial input.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in parts.iter().flat_map(|part| part.iter()) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash
}

impl Checks {
    /// Takes the first violation, if there was one.
    pub(crate) fn take_violation(&mut self) -> Result<(), Violation> {
        self.violation.take().map_or(Ok(()), Err)
    }

    pub(crate) fn record_violation(&mut self, describe: impl FnOnce() -> Violation) {
        self.violation.get_or_insert_with(describe);
    }

    fn ensure(&mut self, condition: bool, describe: impl FnOnce() -> Violation) {
        if !condition {
            self.record_violation(describe);
        }
    }

    /// Records that a member leads `term`, and checks that the term has only one leader. A restarted member
    /// needs a new term.
    pub(crate) fn on_leader(&mut self, member: u64, incarnation: u64, term: u64) {
        let (first, first_incarnation) = *self.leaders.entry(term).or_insert((member, incarnation));
        self.ensure(first == member, || format!("members {first:x} and {member:x} both lead in term {term}"));
        self.ensure(first_incarnation == incarnation, || {
            format!("member {member:x} leads term {term} again after a restart")
        });
    }

    /// Checks a sent message for duplicate leaders and votes, and records acknowledgements. `term_of` returns
    /// the term of an entry in the sender's log.
    pub(crate) fn on_send(
        &mut self,
        message: &Message,
        incarnation: u64,
        term_of: impl Fn(u64) -> Option<u64>,
    ) {
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                self.on_leader(message.from, incarnation, message.term);
            }
            MessageType::MsgRequestVoteResponse if !message.reject => {
                let from = message.from;
                let term = message.term;
                let to = message.to;
                let first = *self.votes.entry((from, term)).or_insert(to);
                self.ensure(first == to, || {
                    format!("member {from} votes for both {first} and {to} in term {term}")
                });
            }
            MessageType::MsgAppendResponse if !message.reject => {
                if let Some(term) = term_of(message.index) {
                    self.acked.insert(message.from, (message.index, term));
                }
            }
            _ => {}
        }
    }

    /// Checks that a restarted member still has the last entry that it acknowledged. `truncated` and `last`
    /// are the bounds of its log, and `term_of` returns the term of an entry.
    pub(crate) fn on_restart(
        &mut self,
        member: u64,
        (truncated, last): (u64, u64),
        term_of: impl Fn(u64) -> Option<u64>,
    ) {
        let Some(&(index, term)) = self.acked.get(&member) else { return };
        // A later leader may have replaced the acknowledged entries with fewer ones.
        let replaced = term_of(last).is_some_and(|found| found > term);
        let has_entry = replaced || index <= truncated || term_of(index).is_some_and(|found| found >= term);
        self.ensure(has_entry, || {
            format!(
                "member {member} acknowledged entry {index} of term {term}, but its log ends at {last} \
                 after a crash"
            )
        });
    }

    /// Checks that all members apply the same entry with the same outcome at `index`. `entry` and `outcome`
    /// are hashes.
    pub(crate) fn on_apply(&mut self, member: u64, index: u64, entry: u64, outcome: u64) {
        let both = entry ^ outcome.rotate_left(1);
        let first = *self.entries.entry(index).or_insert(both);
        self.ensure(first == both, || {
            format!(
                "member {member} applied entry {index} with a different content or outcome from the first \
                 member that applied it"
            )
        });
    }

    /// Checks that the digest of a member's state equals that of the other members at the same index.
    pub(crate) fn check_digest(&mut self, member: u64, machine: &Machine) {
        let index = machine.applied.index;
        let digest = machine.full_digest();
        let first = *self.states.entry(index).or_insert(digest);
        self.ensure(first == digest, || {
            format!("member {member}'s state after entry {index} differs from that of the other members")
        });
    }

    /// Checks that a member's serialized state equals that of the other members at the same index.
    pub(crate) fn check_full_state(&mut self, member: u64, machine: &Machine) {
        let index = machine.applied.index;
        let bytes = hash(&[&machine.snapshot()]);
        let first = *self.full_states.entry(index).or_insert(bytes);
        self.ensure(first == bytes, || {
            format!(
                "member {member}'s whole state after entry {index} differs from that of the other members"
            )
        });
    }

    /// Records the result of one of the store's own consistency checks.
    pub(crate) fn on_consistency_check(&mut self, member: u64, verdict: Comparison) {
        match verdict {
            Comparison::Unknown => {}
            Comparison::Equal => self.compared += 1,
            Comparison::Differs(mismatch) => {
                self.record_violation(|| {
                    format!("member {member} failed its own consistency check: {mismatch}")
                });
            }
        }
    }

    /// Returns how many of the store's own consistency checks have passed.
    pub(crate) fn comparisons(&self) -> u64 {
        self.compared
    }

    /// Checks that a request is applied only once. Request IDs are unique, so a second index means a second
    /// application.
    pub(crate) fn on_request_applied(&mut self, id: RequestId, index: u64, now: Nanos) {
        let (first, _) = *self.requests.entry(id).or_insert((index, now));
        self.ensure(first == index, || {
            format!(
                "request {} of member {} was applied at {first} and again at {index}",
                id.number, id.member
            )
        });
    }

    /// Checks that a member does not forward or append a write after its client has given up.
    pub(crate) fn on_proposed(&mut self, member: u64, entry: &Entry) {
        let Some(id) = CommandWithId::decode_id(&entry.data) else { return };
        let is_late = id.member == member && self.cancelled.contains(&id);
        self.ensure(!is_late, || {
            format!("member {member:x} proposes request {} after its client has given up", id.number)
        });
    }

    /// Checks that the leader, whose clock shows `wall_ns`, has computed the expiry time of a new entry from
    /// that clock.
    pub(crate) fn on_leader_append(&mut self, leader: u64, entry: &Entry, wall_ns: i64) {
        let Ok(CommandWithId { id, command: Command::V2(op) }) = CommandWithId::decode(&entry.data) else {
            return;
        };
        let Some(&ttl_ns) = self.times_to_live.get(&id) else { return };
        let left_ns = op.expires_ns().map(|at| at - wall_ns);
        self.ensure(left_ns == Some(ttl_ns), || {
            format!(
                "entry {} has a TTL of {ttl_ns} ns, but by the clock of its leader {leader:x} it expires \
                 in {left_ns:?}",
                entry.index
            )
        });
    }

    /// Records an event of the v2 tree, and checks that all members see the same events without gaps.
    pub(crate) fn on_v2_event(&mut self, member: u64, event: &Arc<Event>, now: Nanos) {
        let index = event.index();
        if let Some(first) = self.events.get(&index) {
            let same = **first == **event;
            self.ensure(same, || {
                format!("event {index} on member {member} differs from that on the first member that saw it")
            });
            return;
        }
        if event.action == store::keyspace::v2::Action::Expire {
            let value = event.prev.as_ref().and_then(|prev| prev.value.as_deref()).unwrap_or_default();
            self.expired.push((event.node.path.to_string(), value.to_owned(), now));
        }
        let next = self.events.last_key_value().map_or(index, |(last, _)| last + 1);
        self.ensure(index == next, || {
            format!("expected event {next}, but got event {index}, at {}", show(now))
        });
        self.events.insert(index, Arc::clone(event));
    }

    /// Records and checks the changes of a v3 request. `by_lease` is set if the request only expires leases.
    pub(crate) fn on_v3_changes(&mut self, member: u64, changes: &[V3Change], by_lease: bool, now: Nanos) {
        if let Err(violation) = self.v3.record_changes(changes, by_lease, now) {
            self.record_violation(|| format!("member {member}: {violation}"));
        }
    }

    /// Returns the number of entries that any member has applied.
    pub(crate) fn entries(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the number of terms that had a leader.
    pub(crate) fn terms(&self) -> u64 {
        self.leaders.len() as u64
    }
}
