//! Carries a replica's [lease queries](super::lease_queries) to the leader, and [its
//! answers](super::lease_answers) back.

use raft::eraftpb::{Message, MessageType};

use super::lease_answers::Arrival;
use super::lease_queries::{self, LeaseQuery};
use super::{Now, ReadWaiter, Replica, ReplicaContext};
use crate::storage::raft_log::LogStore;

impl<L: LogStore, R: ReadWaiter> Replica<L, R> {
    /// Queues a lookup of a lease's TTL. One of the next rounds returns its result under `number`, which no
    /// other request may have.
    pub fn look_up_lease(&mut self, number: u64, lease: i64) {
        self.lease_queries.enqueue(number, LeaseQuery::TimeToLive { lease }, None);
    }

    /// If this member is the leader and the message has lease queries, queues them and returns `true`.
    pub(super) fn intercept_lease_queries(&mut self, message: &Message, now: Now) -> bool {
        if message.get_msg_type() != MessageType::MsgReadIndex || !self.node.leadership().is_leader {
            return false;
        }
        let context = message.entries.first();
        let Some(queries) = context.and_then(|context| lease_queries::decode_queries(&context.data)) else {
            return false;
        };

        let unconfirmed_ns = (!self.node.confirms_leadership(message)).then_some(now.steady_ns);
        let arrival = Arrival { from: message.from, unconfirmed_ns, committed: self.node.committed() };
        self.lease_answerer.enqueue(arrival, queries);
        true
    }

    /// If the context of a ReadIndex response is about leases, handles it and returns `true`.
    pub(super) fn intercept_lease_response(&mut self, context: &[u8]) -> bool {
        let Some(answers) = lease_queries::decode_answers(context) else {
            return self.lease_answerer.record_confirmation(context);
        };
        self.lease_queries.record_answers(answers);
        true
    }

    /// Sends the new queries, answers those that wait here, and queues the declined renewals for the log.
    /// Returns whether raft has got something to process.
    pub(super) fn advance_lease_queries(&mut self, now: Now, context: &impl ReplicaContext) -> bool {
        // Right after a change of leader, the lease state is still that of the previous term.
        if self.leadership != self.node.leadership() {
            return false;
        }

        let mut has_sent = self.send_lease_queries(now);
        if self.leadership.is_leader {
            has_sent |= self.answer_lease_queries(now, context);
        }

        for proposal in self.lease_queries.declined.drain(..) {
            self.proposals.enqueue(proposal);
            self.unblocked = true;
        }
        has_sent
    }

    fn send_lease_queries(&mut self, now: Now) -> bool {
        let mut has_sent = false;
        while let Some(queries) = self.lease_queries.next_batch(now.monotonic) {
            if self.leadership.is_leader {
                let from = self.settings.member;
                let unconfirmed_ns = Some(now.steady_ns);
                let arrival = Arrival { from, unconfirmed_ns, committed: self.node.committed() };
                self.lease_answerer.enqueue(arrival, queries);
            } else if self.leadership.leader == 0 {
                self.lease_queries.record_answers(lease_queries::decline(&queries));
            } else {
                self.node.read_index(lease_queries::encode_queries(&queries));
                has_sent = true;
            }
        }
        has_sent
    }

    fn answer_lease_queries(&mut self, now: Now, context: &impl ReplicaContext) -> bool {
        let mut has_sent = false;
        let batches = self.lease_answerer.answer(&mut self.maintenance, self.applied, now.steady_ns, context);
        for (member, answers) in batches {
            if member == self.settings.member {
                self.lease_queries.record_answers(answers);
            } else {
                self.node.respond_to_read(member, lease_queries::encode_answers(&answers).into());
                has_sent = true;
            }
        }

        if let Some(request) = self.lease_answerer.request_confirmation(now.steady_ns) {
            self.node.read_index(request);
            has_sent = true;
        }
        has_sent
    }
}
