//! Replaces a failed leader sooner than Raft's randomized timeouts would (docs/dev/failover.md).
//!
//! A follower that gives up on its leader starts an *early election*: it requests pre-votes at once, and at
//! each of the next ticks. The other followers usually do the same at the same moment, so they avoid a split
//! vote by supporting only the best candidate that they know.
//!
//! Safety does not depend on this module, because Raft tolerates lost messages and any timing of elections. A
//! member that still follows the leader ignores requests for pre-votes, so a minority cannot depose a leader.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use crate::consensus::raft_node::RaftNode;
use crate::storage::raft_log::LogStore;

/// The duration of an early election. If it fails, for example because its best candidate can send but not
/// receive, Raft's randomized timeouts take over.
const EARLY_ELECTION_TICKS: u32 = 5;

/// The ticks that a leader waits for a quorum in addition to the election timeout. They allow for the
/// interval between two heartbeats, and for the round trip.
const QUORUM_GRACE_TICKS: usize = 2;

/// A candidate in an early election. The greatest one is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// The term and the index of its last entry.
    log_end: (u64, u64),
    id: Reverse<u64>,
}

#[derive(Debug)]
struct EarlyElection {
    /// The term of the leader that is being replaced.
    term: u64,
    ticks_left: u32,
    /// The best other candidate that has this member's pre-vote. If there is one, this member does not
    /// campaign.
    supported: Option<Candidate>,
    /// Whether this member must request pre-votes as soon as it can.
    is_campaign_due: bool,
}

/// The state with which a member detects and replaces a failed leader.
#[derive(Debug, Default)]
pub(in crate::consensus::raft_node) struct Failover {
    election: Option<EarlyElection>,
    /// The term in which this member leads, if it does.
    led_term: Option<u64>,
    /// On the leader, the number of ticks since each member's last response or proposal.
    ticks_since_contact: BTreeMap<u64, usize>,
}

impl<L: LogStore> RaftNode<L> {
    /// Reports that member `id` has closed its connections in both directions, and refuses a new one.
    pub fn report_stopped(&mut self, id: u64) {
        if id == self.raw.raft.leader_id {
            self.give_up_on_leader("it refuses connections");
        } else if self.raw.raft.lead_transferee == Some(id) {
            // Raft would accept no proposal until the transfer has timed out.
            self.raw.raft.abort_leader_transfer();
        }
    }

    fn give_up_on_leader(&mut self, reason: &str) {
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Follower || raft.leader_id == INVALID_ID || !raft.promotable() {
            return;
        }
        tracing::info!(leader = format_args!("{:x}", raft.leader_id), reason, "trying to replace the leader");
        // This also ends the time during which raft ignores other candidates.
        raft.leader_id = INVALID_ID;
        self.failover.election = Some(EarlyElection {
            term: raft.term,
            ticks_left: EARLY_ELECTION_TICKS,
            supported: None,
            is_campaign_due: true,
        });
    }

    /// Returns the early election that is in progress. It ends with the term, or when the leader is back.
    fn early_election(&mut self) -> Option<&mut EarlyElection> {
        let raft = &self.raw.raft;
        self.failover.election.take_if(|election| {
            election.ticks_left == 0 || election.term != raft.term || raft.leader_id != INVALID_ID
        });
        self.failover.election.as_mut()
    }

    /// Advances the timers of this module. It must be called before raft's own tick.
    pub(in crate::consensus::raft_node) fn tick_failover(&mut self) {
        let can_campaign = self.can_campaign();
        if self.leadership().is_leader {
            self.step_down_without_quorum();
        } else if let Some(election) = self.early_election() {
            // A slow disk must not use up the time, because this may be the only member that can win.
            election.ticks_left -= u32::from(can_campaign);
            election.is_campaign_due = true;
        } else if self.raw.raft.election_elapsed + 1 >= self.raw.raft.election_timeout() {
            self.give_up_on_leader("it has sent nothing for an election timeout");
        }
        if self.early_election().is_some() {
            // Hold raft's own timer just before its earliest expiry, so that it takes over without much
            // delay.
            let raft = &mut self.raw.raft;
            raft.election_elapsed = raft.election_elapsed.min(raft.election_timeout() - 2);
        }
    }

    /// Records that member `id` follows the leader of `term`.
    pub fn record_contact(&mut self, id: u64, term: u64) {
        if term == self.raw.raft.term {
            self.failover.ticks_since_contact.entry(id).and_modify(|ticks| *ticks = 0);
        }
    }

    /// Steps down if no quorum has responded recently. The raft crate checks this only once per election
    /// timeout, so it would take up to twice as long.
    fn step_down_without_quorum(&mut self) {
        let raft = &mut self.raw.raft;
        let ticks_since_contact = &mut self.failover.ticks_since_contact;
        ticks_since_contact.retain(|id, _| raft.prs().get(*id).is_some());
        for (id, _) in raft.prs().iter() {
            *ticks_since_contact.entry(*id).or_default() += usize::from(*id != raft.id);
        }
        let limit = raft.election_timeout() + QUORUM_GRACE_TICKS;
        let active =
            ticks_since_contact.iter().filter(|(_, ticks)| **ticks < limit).map(|(id, _)| *id).collect();
        if !raft.prs().has_quorum(&active) {
            let term = raft.term;
            tracing::warn!(term, "stepping down as the leader, because no quorum responds");
            raft.become_follower(term, INVALID_ID);
        }
    }

    /// Records a valid message from another member. Returns whether raft should get it.
    pub(in crate::consensus::raft_node) fn observe_message(&mut self, message: &Message) -> bool {
        let term = self.raw.raft.term;
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse
                if message.term == term && message.from == self.raw.raft.leader_id =>
            {
                self.give_up_on_leader("it has stepped down");
                false
            }
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse => {
                self.record_contact(message.from, message.term);
                true
            }
            MessageType::MsgRequestPreVote if message.term == term + 1 => self.consider(Candidate {
                log_end: (message.log_term, message.index),
                id: Reverse(message.from),
            }),
            MessageType::MsgRequestPreVoteResponse if !message.reject => {
                self.early_election().is_none_or(|election| election.supported.is_none())
            }
            _ => true,
        }
    }

    /// Decides whether raft may answer the request of `other` for a pre-vote.
    fn consider(&mut self, other: Candidate) -> bool {
        let raft = &self.raw.raft;
        let me = Candidate {
            log_end: (raft.raft_log.last_term(), raft.raft_log.last_index()),
            id: Reverse(raft.id),
        };
        let is_campaigning = raft.state == StateRole::PreCandidate;
        let Some(election) = self.early_election() else { return true };
        if other.log_end < me.log_end || (is_campaigning && other < me) {
            // The other candidate may have ignored this member's request, because it still followed the
            // leader then.
            election.is_campaign_due = true;
            return false;
        }
        election.supported = election.supported.max(Some(other));
        election.supported == Some(other)
    }

    /// Requests pre-votes if that is due, and tells the other members when this one starts or stops leading.
    pub(in crate::consensus::raft_node) fn advance_failover(&mut self) {
        let can_campaign = self.can_campaign() && self.raw.raft.promotable();
        if let Some(election) = self.early_election()
            && can_campaign
            && election.supported.is_none()
            && std::mem::take(&mut election.is_campaign_due)
        {
            self.campaign();
        }
        let term = self.raw.raft.term;
        let led_term = self.leadership().is_leader.then_some(term);
        let previous = std::mem::replace(&mut self.failover.led_term, led_term);
        if previous == led_term {
            return;
        }
        self.failover.ticks_since_contact.clear();
        if led_term.is_some() {
            // Followers forward no proposal until they have received a heartbeat.
            self.raw.ping();
        } else if previous == Some(term) {
            // If the term had changed, an election would already be in progress.
            self.announce_step_down();
        }
    }

    /// Sends each member a heartbeat response. A leader never sends one, so it proves that this member no
    /// longer leads.
    fn announce_step_down(&mut self) {
        let raft = &self.raw.raft;
        let term = raft.term;
        let others: Vec<u64> = raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != raft.id).collect();
        for to in others {
            self.send(Message {
                msg_type: MessageType::MsgHeartbeatResponse,
                to,
                term,
                ..Message::default()
            });
        }
    }
}
