//! Carries a replica's [lease queries](super::lease_queries) to the leader, and [its
//! answers](super::lease_answers) back.

use super::lease_answers::{Answer, Arrival};
use super::lease_queries;
use super::{Now, ReadWaiter, Replica, ReplicaContext};
use crate::keyspace::v3::request::V3Op;
use crate::storage::raft_log::LogStore;
use crate::wire::peer_message::{Body, LeaseQuery, LeaseQueryBatch};

impl<L: LogStore, R: ReadWaiter> Replica<L, R> {
    /// Queues a lookup of a lease's TTL. One of the next rounds returns its result under `number`, which no
    /// other request may have.
    pub fn look_up_lease(&mut self, number: u64, lease: i64) {
        self.lease_queries.enqueue(number, LeaseQuery::TimeToLive { lease }, None);
    }

    /// Queues the queries that member `from` has sent in `term`. A member that does not lead drops them, and
    /// their sender asks again when it learns of the new leader.
    pub(super) fn step_lease_queries(&mut self, from: u64, term: u64, queries: LeaseQueryBatch, now: Now) {
        if !self.node.leadership().is_leader {
            return;
        }

        let unconfirmed_ns =
            if self.node.confirms_leadership(from, term) { None } else { Some(now.steady_ns) };
        let arrival = Arrival { from, unconfirmed_ns, committed: self.node.committed() };
        self.lease_answerer.enqueue(arrival, queries);
    }

    /// Sends the new queries, answers those that wait here, and queues the declined renewals for the log.
    /// Returns whether raft has got something to process.
    pub(super) fn advance_lease_queries(&mut self, now: Now, context: &impl ReplicaContext) -> bool {
        // Right after a change of leader, the lease state is still that of the previous term.
        if self.leadership != self.node.leadership() {
            return false;
        }

        self.send_lease_queries(now);
        let mut has_sent = false;
        if self.leadership.is_leader {
            has_sent = self.answer_lease_queries(now, context);
        }

        for proposal in self.lease_queries.declined.drain(..) {
            self.proposals.enqueue(proposal);
            self.unblocked = true;
        }
        has_sent
    }

    fn send_lease_queries(&mut self, now: Now) {
        let term = self.leadership.term;
        while let Some(queries) = self.lease_queries.next_batch(now.monotonic) {
            if self.leadership.is_leader {
                let from = self.settings.member;
                let unconfirmed_ns = Some(now.steady_ns);
                let arrival = Arrival { from, unconfirmed_ns, committed: self.node.committed() };
                self.lease_answerer.enqueue(arrival, queries);
            } else if self.leadership.leader == 0 {
                self.lease_queries.record_answers(lease_queries::decline(&queries));
            } else {
                self.outbox.push((self.leadership.leader, Body::LeaseQueries { term, queries }));
            }
        }
    }

    fn answer_lease_queries(&mut self, now: Now, context: &impl ReplicaContext) -> bool {
        let mut has_sent = false;
        let mut answers =
            self.lease_answerer.answer(&mut self.maintenance, self.applied, now.steady_ns, context);
        if self.settings.lease_checkpoints {
            has_sent = self.hold_promises(&mut answers, now);
            answers.extend(self.lease_answerer.take_committed(self.node.committed()));
        }

        for batch in answers.chunk_by(|first, second| first.to == second.to) {
            let member = batch[0].to;
            let answers = batch.iter().map(|answer| (answer.number, answer.ttl)).collect();
            if member == self.settings.member {
                self.lease_queries.record_answers(answers);
            } else {
                self.outbox.push((member, Body::LeaseAnswers { term: self.leadership.term, answers }));
            }
        }

        if let Some(request) = self.lease_answerer.request_confirmation(now.steady_ns) {
            self.node.read_index(request);
            has_sent = true;
        }
        has_sent
    }

    /// Proposes the renewals that `answers` promise, and holds those answers back until the commit. Declines
    /// them if the log takes no entries now. Returns whether it has proposed anything.
    fn hold_promises(&mut self, answers: &mut Vec<Answer>, now: Now) -> bool {
        let promises: Vec<Answer> = answers.extract_if(.., |answer| answer.renewed.is_some()).collect();
        if promises.is_empty() {
            return false;
        }

        let renewals = promises.iter().filter_map(|promise| promise.renewed).map(V3Op::RenewLease).collect();
        let has_room = !self.is_backlog_full() && self.lease_answerer.can_hold();
        let is_proposed = if has_room { self.propose_lease_ops(renewals, now) } else { false };
        if is_proposed {
            self.lease_answerer.hold(self.node.last_index(), promises);
        } else {
            answers.extend(promises.into_iter().map(|promise| Answer { ttl: None, ..promise }));
        }
        is_proposed
    }
}
