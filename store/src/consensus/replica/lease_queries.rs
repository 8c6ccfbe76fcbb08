//! Sends the lease renewals and the TTL lookups of this member's clients to the leader, which [answers them
//! from memory](super::lease_answers).
//!
//! The leader may decline a query, for example because the lease has expired. A renewal then becomes a log
//! entry, like any write, and a lookup becomes a linearizable read. The same happens if there is no answer
//! within [`TIMEOUT_TICKS`]. A renewal is also asked again until its entry is applied, because disks may
//! stall.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::{Proposal, ReplicaContext};
use crate::keyspace::v3::lease::LeaseView;
use crate::keyspace::v3::request::V3Op;
use crate::keyspace::v3::stored::LeaseTimes;
use crate::state_machine::Machine;
use crate::wire::command::Command;
use crate::wire::peer_message::{LeaseAnswers, LeaseQuery, LeaseQueryBatch};

/// The number of ticks for which a query waits for the leader's answer.
const TIMEOUT_TICKS: u32 = 3;
/// The maximum number of queries in one message.
const MAX_BATCH: usize = 1024;

impl LeaseQuery {
    /// Returns the renewal in `command`, if the command is a client's lease renewal.
    pub fn from_command(command: &Command) -> Option<LeaseQuery> {
        let Command::V3(request) = command else { return None };
        let Some(V3Op::RenewLease(lease)) = request.op else { return None };
        Some(LeaseQuery::Renew { lease, user: request.user.clone()? })
    }

    /// Returns the ID of the lease.
    pub fn lease(&self) -> i64 {
        let (LeaseQuery::Renew { lease, .. } | LeaseQuery::TimeToLive { lease }) = self;
        *lease
    }

    /// Returns the times of its lease, if the query is permitted.
    pub fn permitted_times(&self, lease: &LeaseView) -> Option<LeaseTimes> {
        match self {
            LeaseQuery::Renew { user, .. } if !lease.may_be_renewed_by(user) => None,
            LeaseQuery::Renew { .. } | LeaseQuery::TimeToLive { .. } => Some(lease.times),
        }
    }

    /// Returns the times of the lease, if it exists in `machine` and the query is permitted.
    pub fn look_up(&self, machine: &Machine) -> Option<LeaseTimes> {
        let lease = machine.keyspace.leases().get(self.lease())?;
        self.permitted_times(&lease.view(&machine.keyspace.share_users()))
    }
}

/// The outcome of this member's queries.
#[derive(Debug, Default)]
pub struct LeaseResults {
    /// The renewals that the leader has acknowledged from memory: the request number and the TTL in seconds.
    pub promises: Vec<(u64, i64)>,
    /// The result of each TTL lookup.
    pub lookups: LeaseAnswers,
}

#[derive(Debug)]
struct PendingQuery {
    query: LeaseQuery,
    /// The log entry of a renewal, until it is needed.
    proposal: Option<Proposal>,
}

/// The queries of this member's clients that the leader has not answered yet.
#[derive(Debug)]
pub(super) struct LeaseQueries {
    timeout: Duration,
    pending: BTreeMap<u64, PendingQuery>,
    unsent: VecDeque<u64>,
    /// When each query that was sent times out, earliest first.
    deadlines: VecDeque<(Instant, u64)>,
    /// The renewals that must be written to the log.
    pub(super) declined: Vec<Proposal>,
    pub(super) results: LeaseResults,
}

impl LeaseQueries {
    pub(super) fn new(tick: Duration) -> LeaseQueries {
        LeaseQueries {
            timeout: tick * TIMEOUT_TICKS,
            pending: BTreeMap::new(),
            unsent: VecDeque::new(),
            deadlines: VecDeque::new(),
            declined: Vec::new(),
            results: LeaseResults::default(),
        }
    }

    /// Queues a query. `proposal` is the log entry of a renewal.
    pub(super) fn enqueue(&mut self, number: u64, query: LeaseQuery, proposal: Option<Proposal>) {
        self.pending.insert(number, PendingQuery { query, proposal });
        self.unsent.push_back(number);
    }

    /// Returns the next queries to send to the leader, if there are any.
    pub(super) fn next_batch(&mut self, now: Instant) -> Option<LeaseQueryBatch> {
        let mut batch = Vec::new();
        while batch.len() < MAX_BATCH
            && let Some(number) = self.unsent.pop_front()
        {
            let Some(pending) = self.pending.get(&number) else { continue };
            batch.push((number, pending.query.clone()));
            self.deadlines.push_back((now + self.timeout, number));
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Handles the leader's answers.
    pub(super) fn record_answers(&mut self, answers: LeaseAnswers) {
        for (number, answer) in answers {
            let Some(pending) = self.pending.get_mut(&number) else { continue };
            match (&pending.query, answer) {
                (LeaseQuery::TimeToLive { .. }, _) => self.results.lookups.push((number, answer)),
                (LeaseQuery::Renew { .. }, Some(ttl)) => self.results.promises.push((number, ttl.granted_s)),
                (LeaseQuery::Renew { .. }, None) => {
                    self.declined.extend(pending.proposal.take());
                    continue;
                }
            }
            self.pending.remove(&number);
        }
    }

    /// Declines the queries that are unanswered after their timeout, and repeats the renewals among them.
    pub(super) fn expire(&mut self, now: Instant, context: &impl ReplicaContext) {
        let overdue = self.deadlines.partition_point(|(deadline, _)| *deadline <= now);
        let numbers: Vec<u64> = self.deadlines.drain(..overdue).map(|(_, number)| number).collect();
        self.record_answers(numbers.iter().map(|number| (*number, None)).collect());

        for number in numbers {
            if self.pending.contains_key(&number) && context.is_awaited(number) {
                self.unsent.push_back(number);
            } else {
                self.pending.remove(&number);
            }
        }
    }

    /// Makes the queries in flight due again, because they were sent to another leader.
    pub(super) fn repeat(&mut self) {
        self.unsent.extend(self.deadlines.drain(..).map(|(_, number)| number));
    }
}

/// Returns the answers that decline all `queries`.
pub(super) fn decline(queries: &LeaseQueryBatch) -> LeaseAnswers {
    queries.iter().map(|(number, _)| (*number, None)).collect()
}
