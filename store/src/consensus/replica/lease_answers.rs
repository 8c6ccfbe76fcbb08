//! Answers [lease queries](super::lease_queries) from the leader's memory, without a disk write and usually
//! without a message.
//!
//! The answer to a renewal is a *promise* that the lease lasts for its whole TTL, counted from the request.
//! This leader keeps it by writing the renewal to the log [before it expires any lease](super::maintenance).
//! Any later leader keeps it by restarting the TTLs of all leases, as long as that happens after the request:
//!
//! 1. A quorum confirms this leader in response to heartbeats that were sent at some time T. Every later
//!    leader is therefore elected after T.
//! 2. A new leader waits for [`RESTART_DELAY`] before it restarts the TTLs, and expires no lease until then.
//! 3. So this leader may answer every query that arrives up to [`TRUST_PERIOD_NS`] after T, even if it has
//!    been deposed meanwhile.
//!
//! With lease checkpoints, a later leader does not restart the TTLs. This leader then also writes each
//! renewal to the log at once, and holds the answer until that entry is committed. It need not be applied.

use std::collections::VecDeque;
use std::time::Duration;

use super::ReplicaContext;
use super::lease_barriers::LeaseBarriers;
use super::maintenance::MaintenanceScheduler;
use crate::wire::peer_message::{LeaseQuery, LeaseQueryBatch, LeaseTtl};

/// How long after a quorum's confirmation the leader answers without another one.
const TRUST_PERIOD_NS: i64 = 200_000_000;
/// How long a new leader waits before it restarts the TTLs. It exceeds [`TRUST_PERIOD_NS`] by far more than
/// two clocks drift apart. Neither depends on a setting, because members may be configured differently.
pub const RESTART_DELAY: Duration = Duration::from_millis(250);
/// How long a confirmation may take before it is requested again.
const RETRY_NS: i64 = 100_000_000;
/// The maximum number of queued queries. Further ones are dropped, as if the network had lost them.
const MAX_QUEUED: usize = 32 << 10;
/// The prefix of the context of a ReadIndex request for a confirmation. The time of the request follows.
/// The context of a read begins with a member ID, which is never 0.
const CONFIRMATION_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0c";
const SECOND_NS: i64 = 1_000_000_000;

/// The circumstances in which a batch of queries has arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    /// The member that has sent the queries.
    pub(super) from: u64,
    /// The time of the arrival, or `None` if the message itself has confirmed this leader.
    pub(super) unconfirmed_ns: Option<i64>,
    /// The commit index. The answer must take the entries up to it into account.
    pub(super) committed: u64,
}

/// The answer to one query.
#[derive(Debug, Clone, Copy)]
pub(super) struct Answer {
    /// The member that has asked.
    pub(super) to: u64,
    /// The number of its client's request.
    pub(super) number: u64,
    /// `None` declines the query.
    pub(super) ttl: Option<LeaseTtl>,
    /// The lease whose renewal this answer promises.
    pub(super) renewed: Option<i64>,
}

/// The queries that wait at the leader, and its last confirmation.
#[derive(Debug, Default)]
pub(super) struct LeaseAnswerer {
    queue: VecDeque<(Arrival, u64, LeaseQuery)>,
    /// The promises that wait for the commit of their entries, each with an index that covers its entry.
    uncommitted: VecDeque<(u64, Answer)>,
    /// The time of the last arrival that needs a confirmation.
    arrived_ns: Option<i64>,
    /// When the last confirmation was requested.
    requested_ns: Option<i64>,
    /// When the last successful confirmation was requested.
    confirmed_ns: Option<i64>,
    pub(super) barriers: LeaseBarriers,
}

impl LeaseAnswerer {
    pub(super) fn enqueue(&mut self, arrival: Arrival, queries: LeaseQueryBatch) {
        self.arrived_ns = self.arrived_ns.max(arrival.unconfirmed_ns);
        let room = MAX_QUEUED - self.queue.len();
        self.queue.extend(queries.into_iter().take(room).map(|(number, query)| (arrival, number, query)));
    }

    /// Whether a query waits for entries after `applied`.
    pub(super) fn waits_for_apply(&self, applied: u64) -> bool {
        self.queue.front().is_some_and(|(arrival, ..)| arrival.committed > applied)
    }

    /// Returns the context of a ReadIndex request that confirms this leader, if one is due. That is the case
    /// after half of the trust period, so that a steady stream of queries never waits.
    pub(super) fn request_confirmation(&mut self, now_ns: i64) -> Option<Vec<u8>> {
        let is_recent = self.arrived_ns <= self.confirmed_ns.map(|at_ns| at_ns + TRUST_PERIOD_NS / 2);
        let is_in_flight = self.requested_ns > self.confirmed_ns.max(Some(now_ns - RETRY_NS));
        if is_recent || is_in_flight {
            return None;
        }
        self.requested_ns = Some(now_ns);
        Some([CONFIRMATION_PREFIX, &now_ns.to_be_bytes()].concat())
    }

    /// Records the confirmation in the context of a ReadIndex response. Returns `false` if it has none.
    pub(super) fn record_confirmation(&mut self, context: &[u8]) -> bool {
        let time = context.strip_prefix(CONFIRMATION_PREFIX).and_then(<[u8]>::first_chunk);
        let requested_ns = time.copied().map(i64::from_be_bytes);
        self.confirmed_ns = self.confirmed_ns.max(requested_ns);
        requested_ns.is_some()
    }

    /// Answers the queries that the last confirmation and the state at `applied` cover.
    pub(super) fn answer(
        &mut self,
        maintenance: &mut MaintenanceScheduler,
        applied: u64,
        now_ns: i64,
        context: &impl ReplicaContext,
    ) -> Vec<Answer> {
        let trusted_until_ns = self.confirmed_ns.map(|at_ns| at_ns + TRUST_PERIOD_NS);
        let mut answers = Vec::new();

        // The queries that stay in the queue, although later ones were answered.
        let mut passed = Vec::new();
        while let Some((arrival, number, query)) = self.queue.front()
            && arrival.unconfirmed_ns <= trusted_until_ns
        {
            let is_applied = arrival.committed <= applied;
            let may_pass = || match query {
                LeaseQuery::Renew { lease, user } => {
                    let restricted_user =
                        if context.is_restricted(user) { Some(user.as_str()) } else { None };
                    self.barriers.may_pass(*lease, restricted_user, applied, arrival.committed)
                }
                LeaseQuery::TimeToLive { .. } => false,
            };
            let may_answer = is_applied || may_pass();
            let ttl =
                if may_answer { answer_one(query, maintenance, applied, now_ns, context) } else { None };

            // One of the unapplied entries may grant the lease, so it is too early to decline.
            if !is_applied && ttl.is_none() {
                passed.extend(self.queue.pop_front());
                continue;
            }
            let renewed = match query {
                LeaseQuery::Renew { lease, .. } if ttl.is_some() => Some(*lease),
                LeaseQuery::Renew { .. } | LeaseQuery::TimeToLive { .. } => None,
            };
            answers.push(Answer { to: arrival.from, number: *number, ttl, renewed });
            self.queue.pop_front();
        }

        for waiting in passed.into_iter().rev() {
            self.queue.push_front(waiting);
        }
        answers
    }

    /// Whether more promises may wait for a commit.
    pub(super) fn can_hold(&self) -> bool {
        self.uncommitted.len() < MAX_QUEUED
    }

    /// Keeps promises until the entry at `index` is committed.
    pub(super) fn hold(&mut self, index: u64, promises: Vec<Answer>) {
        self.uncommitted.extend(promises.into_iter().map(|promise| (index, promise)));
    }

    /// Returns the held promises whose entries are committed.
    pub(super) fn take_committed(&mut self, committed: u64) -> impl Iterator<Item = Answer> {
        let count = self.uncommitted.partition_point(|(index, _)| *index <= committed);
        self.uncommitted.drain(..count).map(|(_, promise)| promise)
    }
}

/// Answers or declines a query. A missing lease is never reported from here, because a later leader may have
/// granted it.
fn answer_one(
    query: &LeaseQuery,
    maintenance: &mut MaintenanceScheduler,
    applied: u64,
    now_ns: i64,
    context: &impl ReplicaContext,
) -> Option<LeaseTtl> {
    let times = context.lease(query)?;
    let remaining_s = match query {
        LeaseQuery::Renew { lease, .. } => {
            maintenance.promise(*lease, times.ends_ns, applied, now_ns).then_some(times.ttl_s)
        }
        LeaseQuery::TimeToLive { lease } => {
            maintenance.remaining_ns(*lease, times, applied, now_ns).map(|left_ns| left_ns / SECOND_NS)
        }
    };
    remaining_s.map(|remaining_s| LeaseTtl { granted_s: times.ttl_s, remaining_s })
}
