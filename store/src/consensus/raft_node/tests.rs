#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the order in which a raft node persists, sends and applies. Most tests run three members in one
//! process, with network and disk faults that are derived from a seed. The full simulation is in
//! `store/tests/sim`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::state_machine::Position;
use crate::storage::raft_log::mem::MemLog;

/// A small seeded xorshift RNG that produces the same sequence on every platform.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

fn entry(data: Bytes) -> Entry {
    Entry { data, ..Entry::default() }
}

const START: Position = Position { index: 3, term: 1 };

struct TestMember {
    node: RaftNode<MemLog>,
    /// The index and the data of each applied entry.
    applied: Vec<(u64, Vec<u8>)>,
}

/// Processes all pending work, and returns the messages to send.
fn drain_messages(node: &mut RaftNode<MemLog>) -> Vec<Message> {
    let mut sent = Vec::new();
    while let Some(effects) = node.process().unwrap() {
        sent.extend(effects.messages);
    }
    sent
}

struct TestCluster {
    members: BTreeMap<u64, TestMember>,
    in_flight: Vec<Message>,
    partitioned: Option<u64>,
    rng: TestRng,
    /// Everything that was ever committed. It must never change.
    committed: BTreeMap<u64, Vec<u8>>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
}

fn new_node(id: u64, applied: Position, log: MemLog) -> RaftNode<MemLog> {
    let fixed_election_ticks = Some(10 + usize::try_from(id).unwrap() * 2);
    let config = RaftNodeConfig { id, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks };
    RaftNode::new(&config, vec![1, 2, 3], applied, log).unwrap()
}

/// Encodes the state of these tests, which is the list of all applied entries, as JSON.
fn encode(applied: &[(u64, Vec<u8>)]) -> Vec<u8> {
    serde_json::to_vec(applied).unwrap()
}

impl TestCluster {
    fn new(seed: u64) -> TestCluster {
        let member =
            |id| (id, TestMember { node: new_node(id, START, MemLog::default()), applied: Vec::new() });
        TestCluster {
            members: [1, 2, 3].into_iter().map(member).collect(),
            in_flight: Vec::new(),
            partitioned: None,
            rng: TestRng(seed * 2_654_435_761 + 1),
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    fn process(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        while let Some(effects) = member.node.process().unwrap() {
            self.in_flight.extend(effects.messages);
            if let Some(snapshot) = effects.snapshot {
                member.applied = serde_json::from_slice(snapshot.get_data()).unwrap();
            }
            for entry in effects.committed {
                assert!(entry.index > member.applied.last().map_or(START.index, |(index, _)| *index));
                let data = entry.data.to_vec();
                let committed_data = self.committed.entry(entry.index).or_insert_with(|| data.clone());
                assert_eq!(*committed_data, data, "member {id} applied something else at {}", entry.index);
                member.applied.push((entry.index, data));
                member.node.record_applied(entry.index);
            }
        }
        if member.node.take_snapshot_request().is_some() {
            let index = member.applied.last().map_or(START.index, |(index, _)| *index);
            let term = member.node.log().term(index).unwrap().unwrap_or(START.term);
            member.node.provide_snapshot(Position { index, term }, encode(&member.applied));
        }
        let leadership = member.node.leadership();
        if leadership.is_leader {
            assert_eq!(
                *self.leaders.entry(leadership.term).or_insert(id),
                id,
                "two leaders in term {}",
                leadership.term
            );
        }
    }

    fn deliver(&mut self) {
        let mut in_flight = std::mem::take(&mut self.in_flight);
        while !in_flight.is_empty() {
            let at = usize::try_from(self.rng.below(in_flight.len().min(3) as u64)).unwrap();
            let message = in_flight.remove(at);
            let lost =
                self.partitioned.is_some_and(|isolated| message.to == isolated || message.from == isolated)
                    || self.rng.below(20) == 0;
            let to = message.to;
            let is_snapshot = message.get_msg_type() == raft::eraftpb::MessageType::MsgSnapshot;
            if lost {
                // The sender of a snapshot notices that it did not arrive, and must tell raft.
                if is_snapshot {
                    self.members.get_mut(&message.from).unwrap().node.report_snapshot(to, false);
                }
                continue;
            }
            if self.rng.below(20) == 0 {
                self.members.get_mut(&to).unwrap().node.step(message.clone()).unwrap();
            }
            let from = message.from;
            self.members.get_mut(&to).unwrap().node.step(message).unwrap();
            self.process(to);
            if is_snapshot {
                self.members.get_mut(&from).unwrap().node.report_snapshot(to, true);
            }
        }
    }

    /// Simulates a power loss of one member: its log loses everything that was not synced, and its applied
    /// state returns to an older checkpoint.
    fn crash(&mut self, id: u64) {
        let member = &self.members[&id];
        let mut log = member.node.log().clone();
        log.crash();
        let floor = log.truncated().index;
        let kept = usize::try_from(self.rng.below(member.applied.len() as u64 + 1)).unwrap();
        let mut applied: Vec<(u64, Vec<u8>)> = member.applied[..kept].to_vec();
        if applied.last().map_or(START.index, |(index, _)| *index) < floor {
            applied.clone_from(&member.applied);
        }
        let position = match applied.last() {
            None => START,
            Some((index, _)) => Position { index: *index, term: log.term(*index).unwrap().unwrap() },
        };
        self.members.insert(id, TestMember { node: new_node(id, position, log), applied });
    }

    fn round(&mut self, round: u64) {
        for id in [1, 2, 3] {
            self.members.get_mut(&id).unwrap().node.tick();
            if self.rng.below(3) == 0 {
                let data = |n| Bytes::from(format!("{round}-{id}-{n}"));
                let _ = self.members.get_mut(&id).unwrap().node.propose([entry(data(1)), entry(data(2))]);
            }
            self.process(id);
        }
        self.deliver();
        let victim = 1 + self.rng.below(3);
        match self.rng.below(40) {
            0 => self.partitioned = Some(victim),
            1 | 2 => self.partitioned = None,
            3 => self.crash(victim),
            4 => {
                let member = self.members.get_mut(&victim).unwrap();
                if let Some((index, _)) = member.applied.last() {
                    member.node.compact(*index).unwrap();
                }
            }
            _ => {}
        }
    }
}

#[test]
fn committed_entries_survive_crashes_partitions_and_compaction() {
    for seed in 1..=60 {
        let mut cluster = TestCluster::new(seed);
        for round in 0..400 {
            cluster.round(round);
        }
        cluster.partitioned = None;
        for _ in 0..120 {
            for id in [1, 2, 3] {
                cluster.members.get_mut(&id).unwrap().node.tick();
                cluster.process(id);
            }
            cluster.deliver();
        }
        assert!(
            cluster.committed.len() > 20,
            "seed {seed}: hardly any progress ({})",
            cluster.committed.len()
        );
        let committed: Vec<(u64, Vec<u8>)> = cluster.committed.clone().into_iter().collect();
        let has_caught_up = |member: &TestMember| member.applied.len() + 3 >= committed.len();
        for (id, member) in &cluster.members {
            assert!(has_caught_up(member), "seed {seed}: member {id} did not catch up");
            assert_eq!(member.applied, committed[..member.applied.len()], "seed {seed}: member {id}");
        }
    }
}

#[test]
fn a_log_that_begins_after_the_applied_state_is_refused() {
    let config = RaftNodeConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: None };
    let log = MemLog::new(Position { index: 9, term: 2 });
    let refused = RaftNode::new(&config, vec![1], START, log).err();
    assert!(matches!(refused, Some(RaftNodeError::LogMismatch(LogMismatch::Gap { log: 9, applied: 3 }))));
}

/// Returns a cluster in which all members follow one leader, and the ID of that leader.
fn cluster_with_leader() -> (TestCluster, u64) {
    let mut cluster = TestCluster::new(7);
    let leader = (0..100)
        .find_map(|_| {
            for id in [1, 2, 3] {
                cluster.members.get_mut(&id).unwrap().node.tick();
                cluster.process(id);
            }
            cluster.deliver();
            cluster.members.iter().find(|(_, m)| m.node.leadership().is_leader).map(|(&id, _)| id)
        })
        .unwrap();
    for _ in 0..5 {
        cluster.members.get_mut(&leader).unwrap().node.tick();
        cluster.process(leader);
        cluster.deliver();
    }
    (cluster, leader)
}

#[test]
fn leadership_is_transferred_only_to_the_given_members() {
    let (mut cluster, leader) = cluster_with_leader();
    for to in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        let node = &mut cluster.members.get_mut(&leader).unwrap().node;
        // Both have the whole log, so either could lead.
        assert_eq!(node.transfer_leadership(Some(&[to, leader])), Some(to));
        assert_eq!(node.transfer_leadership(Some(&[leader, 77])), None);
    }
}

#[test]
fn only_a_leader_proposes_membership_changes_and_only_valid_ones() {
    let (mut cluster, leader) = cluster_with_leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let learner = ConfigChange::Simple(vec![RoleChange::AddLearner(4)]);
    let refused = cluster.members.get_mut(&follower).unwrap().node.change_members(&learner);
    assert_eq!(refused, Err(ChangeRefused::NotLeader));
    let node = &mut cluster.members.get_mut(&leader).unwrap().node;
    for impossible in
        [ConfigChange::LeaveJoint, ConfigChange::Joint([1, 2, 3].map(RoleChange::Remove).to_vec())]
    {
        let refused = node.change_members(&impossible);
        assert!(matches!(refused, Err(ChangeRefused::Invalid(_))), "{impossible:?}: {refused:?}");
    }
    node.change_members(&learner).unwrap();
    assert_eq!(node.change_members(&learner), Err(ChangeRefused::Pending));
    assert_eq!(
        node.voters(),
        Voters::from(vec![1, 2, 3]),
        "the change must not take effect before it is applied"
    );
}

#[test]
fn a_leader_that_is_removed_steps_down_and_the_others_elect_one() {
    let (mut cluster, leader) = cluster_with_leader();
    let node = &mut cluster.members.get_mut(&leader).unwrap().node;
    node.change_members(&ConfigChange::Simple(vec![RoleChange::Remove(leader)])).unwrap();
    let remaining: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let elected = (0..200).find_map(|_| {
        for id in [1, 2, 3] {
            cluster.members.get_mut(&id).unwrap().node.tick();
            cluster.process(id);
        }
        cluster.deliver();
        let leads = |id: &&u64| {
            let node = &cluster.members[*id].node;
            node.leadership().is_leader && !node.has_pending_change()
        };
        remaining
            .iter()
            .find(leads)
            .copied()
            .filter(|_| !cluster.members[&leader].node.leadership().is_leader)
    });
    let new_leader = elected.expect("one of the remaining members must replace the old leader");
    assert_eq!(cluster.members[&new_leader].node.voters(), Voters::from(remaining));
}

/// The member refuses a snapshot from before it joined, so the leader would resend such a snapshot forever.
#[test]
fn a_new_member_gets_a_snapshot_whose_configuration_includes_it() {
    let (mut cluster, leader) = cluster_with_leader();
    let node = &mut cluster.members.get_mut(&leader).unwrap().node;
    let last = node.log().last_index();
    let before = Position { index: last, term: node.log().term(last).unwrap().unwrap() };
    node.provide_snapshot(before, Vec::new());
    node.change_members(&ConfigChange::Simple(vec![RoleChange::AddLearner(4)])).unwrap();
    drain_messages(node);
    let term = node.leadership().term;
    let mut response =
        Message { from: leader % 3 + 1, to: leader, term, index: last + 1, ..Message::default() };
    response.set_msg_type(MessageType::MsgAppendResponse);
    node.step(response).unwrap();
    drain_messages(node);
    assert!(node.voters().has(4));
    node.compact(last).unwrap();
    let refusal = Message { from: 4, to: leader, term: node.leadership().term, ..Message::default() };
    let mut refusal = Message { index: last + 1, reject: true, ..refusal };
    refusal.set_msg_type(MessageType::MsgAppendResponse);
    let snapshots = |node: &mut RaftNode<MemLog>| {
        let sent = drain_messages(node);
        let snapshots = sent.iter().filter(|m| m.get_msg_type() == MessageType::MsgSnapshot);
        snapshots.map(|m| (m.to, m.get_snapshot().get_metadata().index)).collect::<Vec<_>>()
    };
    snapshots(node);
    for index in [last + 1, last] {
        node.step(Message { index, ..refusal.clone() }).unwrap();
    }
    assert_eq!(snapshots(node), []);
    assert!(node.take_snapshot_request().is_some(), "the leader must request a newer snapshot");
    node.provide_snapshot(Position { index: last + 1, ..before }, Vec::new());
    let mut heartbeat_response = Message { reject: false, index: 0, ..refusal };
    heartbeat_response.set_msg_type(MessageType::MsgHeartbeatResponse);
    node.step(heartbeat_response).unwrap();
    assert_eq!(snapshots(node), [(4, last + 1)]);
}

#[test]
fn malformed_appends_are_refused_without_a_response() {
    let (mut cluster, leader) = cluster_with_leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let node = &mut cluster.members.get_mut(&follower).unwrap().node;
    let term = node.leadership().term;
    let last = node.log().last_index();
    let mut append = Message { from: leader, to: follower, term, index: last + 2, ..Message::default() };
    append.set_msg_type(MessageType::MsgAppend);
    node.step(append.clone()).unwrap_err();
    append.index = last;
    append.log_term = node.log().term(last).unwrap().unwrap();
    append.set_entries(vec![Entry { index: last + 2, term, ..Entry::default() }].into());
    node.step(append).unwrap_err();
    assert_eq!(drain_messages(node), []);
}

/// Processes all pending work. Returns the type and index of each sent message, and the index of the last
/// entry that was returned as committed.
fn processed(node: &mut RaftNode<MemLog>) -> (Vec<(MessageType, u64)>, Option<u64>) {
    let mut sent = Vec::new();
    let mut committed = None;
    while let Some(effects) = node.process().unwrap() {
        sent.extend(effects.messages.iter().map(|message| (message.get_msg_type(), message.index)));
        committed = effects.committed.last().map(|entry| entry.index).or(committed);
    }
    (sent, committed)
}

#[test]
fn follower_with_stalled_disk_acknowledges_no_entries_but_applies_and_reads() {
    let (mut cluster, leader) = cluster_with_leader();
    let id = leader % 3 + 1;
    let node = &mut cluster.members.get_mut(&id).unwrap().node;
    let term = node.leadership().term;
    let last = node.log().last_index();
    node.log_mut().stall(true);
    let message = |kind| {
        let mut message = Message { from: leader, to: id, term, commit: last + 1, ..Message::default() };
        message.set_msg_type(kind);
        message
    };
    let mut append = Message { index: last, log_term: term, ..message(MessageType::MsgAppend) };
    append.set_entries(vec![Entry { index: last + 1, term, ..Entry::default() }].into());
    node.step(append).unwrap();
    assert_eq!(
        processed(node),
        (vec![], Some(last + 1)),
        "the committed entry must be returned, but not acknowledged"
    );
    node.step(message(MessageType::MsgHeartbeat)).unwrap();
    node.read_index(b"question".to_vec());
    let kinds: Vec<_> = processed(node).0.into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [MessageType::MsgHeartbeatResponse, MessageType::MsgReadIndex]);
    // The follower starts no election, because it could not persist its vote.
    (0..50).for_each(|_| node.tick());
    assert_eq!((processed(node).0, node.leadership().term), (vec![], term));
    node.log_mut().stall(false);
    assert_eq!(processed(node).0, [(MessageType::MsgAppendResponse, last + 1)]);
    assert!(node.is_persisted() && node.persisted_index() == last + 1);
}

#[test]
fn follower_keeps_working_and_acknowledges_a_snapshot_only_once_it_is_durable() {
    let (mut cluster, leader) = cluster_with_leader();
    let id = leader % 3 + 1;
    let node = &mut cluster.members.get_mut(&id).unwrap().node;
    let term = node.leadership().term;
    let snapshot_index = node.log().last_index() + 100;
    node.log_mut().stall(true);
    let message = |kind| {
        let mut message = Message { from: leader, to: id, term, ..Message::default() };
        message.set_msg_type(kind);
        message
    };
    let mut snapshot = message(MessageType::MsgSnapshot);
    let meta = snapshot.mut_snapshot().mut_metadata();
    meta.index = snapshot_index;
    meta.term = term;
    meta.set_conf_state(raft::eraftpb::ConfState { voters: vec![1, 2, 3], ..Default::default() });
    node.step(snapshot).unwrap();
    let effects = node.process().unwrap().unwrap();
    assert_eq!(effects.snapshot.map(|snapshot| snapshot.get_metadata().index), Some(snapshot_index));
    assert_eq!(effects.messages, []);
    node.step(message(MessageType::MsgHeartbeat)).unwrap();
    assert_eq!(processed(node).0, [(MessageType::MsgHeartbeatResponse, 0)]);
    // The follower must not campaign while its log is not durable.
    node.step(message(MessageType::MsgTimeoutNow)).unwrap();
    let mut append = Message {
        index: snapshot_index,
        log_term: term,
        commit: snapshot_index + 1,
        ..message(MessageType::MsgAppend)
    };
    append.set_entries(vec![Entry { index: snapshot_index + 1, term, ..Entry::default() }].into());
    node.step(append).unwrap();
    assert_eq!(
        processed(node),
        (vec![], Some(snapshot_index + 1)),
        "the entry after the snapshot must be returned"
    );
    node.record_applied(snapshot_index - 100);
    node.log_mut().stall(false);
    let acks = [
        (MessageType::MsgAppendResponse, snapshot_index),
        (MessageType::MsgAppendResponse, snapshot_index + 1),
    ];
    assert_eq!(processed(node).0, acks);
    assert!(node.is_persisted() && node.can_campaign());
}

#[test]
fn a_leader_whose_disk_stalls_commits_what_the_others_have_saved() {
    let (mut cluster, leader) = cluster_with_leader();
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let node = &mut cluster.members.get_mut(&leader).unwrap().node;
    let term = node.leadership().term;
    let last = node.log().last_index();
    node.log_mut().stall(true);
    node.propose([entry(Bytes::from_static(b"x"))]).unwrap();
    let mut response = Message { to: leader, term, index: last + 1, ..Message::default() };
    response.set_msg_type(MessageType::MsgAppendResponse);
    assert_eq!(processed(node).1, None);
    node.step(Message { from: others[0], ..response.clone() }).unwrap();
    assert_eq!(
        processed(node).1,
        None,
        "an entry that only one of three members has persisted must not be committed"
    );
    node.step(Message { from: others[1], ..response }).unwrap();
    assert_eq!(processed(node).1, Some(last + 1));
    node.record_applied(last + 1);
    node.log_mut().stall(false);
    assert_eq!(
        (processed(node).1, node.persisted_index()),
        (None, last + 1),
        "the entry must be returned only once"
    );
}

#[test]
fn a_commit_notice_gets_a_response_only_when_it_is_repeated() {
    let (mut cluster, leader) = cluster_with_leader();
    let id = leader % 3 + 1;
    let node = &mut cluster.members.get_mut(&id).unwrap().node;
    let term = node.leadership().term;
    let last = node.last_index();
    let empty = Message { to: id, log_term: term, ..message_from(leader, MessageType::MsgAppend, term) };
    let acknowledgement = vec![(MessageType::MsgAppendResponse, last + 1)];

    let entries = vec![Entry { index: last + 1, term, ..Entry::default() }].into();
    node.step(Message { index: last, commit: last, entries, ..empty.clone() }).unwrap();
    assert_eq!(processed(node), (acknowledgement.clone(), None));

    let notice = Message { index: last + 1, commit: last + 1, ..empty };
    node.step(notice.clone()).unwrap();
    assert_eq!(processed(node), (vec![], Some(last + 1)));

    // The leader repeats the append if it has not received the acknowledgement.
    node.step(notice).unwrap();
    assert_eq!(processed(node), (acknowledgement, None));
}

/// Creates member 1 with the given configuration and an empty log.
fn first_member(voters: Voters) -> RaftNode<MemLog> {
    let config =
        RaftNodeConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: Some(10) };
    RaftNode::new(&config, voters, START, MemLog::default()).unwrap()
}

/// Creates a message from member `from` to member 1.
fn message_from(from: u64, kind: MessageType, term: u64) -> Message {
    let mut message = Message { from, to: 1, term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

#[test]
fn a_lone_voter_sends_nothing_before_its_term_is_saved() {
    let mut node = first_member(Voters { learners: [2].into(), ..Voters::from(vec![1]) });
    node.log_mut().stall(true);
    node.campaign();
    assert!(node.leadership().is_leader);
    assert_eq!(processed(&mut node), (vec![], None));
    node.tick();
    assert_eq!(processed(&mut node), (vec![], None));
    node.log_mut().stall(false);
    // One heartbeat follows the election, and one the tick.
    let heartbeat = (MessageType::MsgHeartbeat, 0);
    let held = [(MessageType::MsgAppend, START.index), heartbeat, heartbeat];
    assert_eq!(processed(&mut node), (held.to_vec(), Some(START.index + 1)));
    // From now on, the leader sends entries to the learner in parallel with its own disk write.
    let response = message_from(2, MessageType::MsgAppendResponse, node.leadership().term);
    node.step(Message { index: START.index + 1, ..response }).unwrap();
    drain_messages(&mut node);
    node.log_mut().stall(true);
    node.propose([entry(Bytes::from_static(b"x"))]).unwrap();
    assert_eq!(processed(&mut node), (vec![(MessageType::MsgAppend, START.index + 1)], None));
}

#[test]
fn a_heartbeat_of_a_new_term_is_answered_once_that_term_is_saved() {
    let mut node = first_member(vec![1, 2, 3].into());
    node.log_mut().stall(true);
    for _ in 0..2 {
        node.step(message_from(2, MessageType::MsgHeartbeat, 5)).unwrap();
        assert_eq!(drain_messages(&mut node), []);
    }
    node.log_mut().stall(false);
    assert_eq!(processed(&mut node).0, [(MessageType::MsgHeartbeatResponse, 0); 2]);
}

/// The last voter may still receive messages from a leader that has left the cluster.
#[test]
fn a_lone_voter_is_not_elected_with_unsaved_entries() {
    for is_passed_to_log in [false, true] {
        let mut node = first_member(vec![1].into());
        node.step(message_from(2, MessageType::MsgHeartbeat, 2)).unwrap();
        drain_messages(&mut node);
        node.log_mut().stall(true);
        let entries = vec![Entry { index: START.index + 1, term: 2, ..Entry::default() }].into();
        let append = message_from(2, MessageType::MsgAppend, 2);
        node.step(Message { index: START.index, log_term: START.term, entries, ..append }).unwrap();
        if is_passed_to_log {
            drain_messages(&mut node);
        }
        node.step(message_from(2, MessageType::MsgTimeoutNow, 2)).unwrap();
        node.campaign();
        assert!(!node.leadership().is_leader);
        node.log_mut().stall(false);
        drain_messages(&mut node);
        (0..11).for_each(|_| node.tick());
        drain_messages(&mut node);
        assert!(node.leadership().is_leader);
    }
}

/// Returns member 1 as the leader of the voters 1 and 2 and the learner 3, and the response of member 2 that
/// commits the removal of `id`.
fn removing_one_of_two(id: u64) -> (RaftNode<MemLog>, Message) {
    let mut node = first_member(Voters { learners: [3].into(), ..Voters::from(vec![1, 2]) });
    let term = START.term + 1;
    node.campaign();
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        node.step(message_from(2, kind, term)).unwrap();
        drain_messages(&mut node);
    }
    let ack_up_to = |index| Message { index, ..message_from(2, MessageType::MsgAppendResponse, term) };
    node.step(ack_up_to(START.index + 1)).unwrap();
    drain_messages(&mut node);
    node.change_members(&ConfigChange::Simple(vec![RoleChange::Remove(id)])).unwrap();
    drain_messages(&mut node);
    let response = ack_up_to(node.last_index());
    (node, response)
}

#[test]
fn a_removed_leader_stays_until_the_last_voter_knows_of_the_commit() {
    let (mut node, response) = removing_one_of_two(1);
    let removal = response.index;
    let term = response.term;
    node.step(response).unwrap();
    assert_eq!((processed(&mut node).1, node.committed()), (None, removal));
    let commit_ack =
        |from| Message { commit: removal, ..message_from(from, MessageType::MsgHeartbeatResponse, term) };
    node.step(commit_ack(3)).unwrap();
    assert_eq!(processed(&mut node).1, None, "a learner's response must not release the removal");
    node.step(commit_ack(2)).unwrap();
    assert_eq!(processed(&mut node).1, Some(removal));
    assert!(!node.leadership().is_leader);
}

#[test]
fn remaining_voter_persists_the_commit_of_a_removal_before_sending_it() {
    let (mut node, response) = removing_one_of_two(2);
    let removal = response.index;
    node.log_mut().stall(true);
    node.step(response).unwrap();
    assert_eq!(processed(&mut node), (vec![], None));
    node.tick();
    assert_eq!(processed(&mut node), (vec![], None));
    node.log_mut().stall(false);
    let heartbeat = (MessageType::MsgHeartbeat, 0);
    let expected = vec![(MessageType::MsgAppend, removal), heartbeat, heartbeat];
    assert_eq!(processed(&mut node), (expected, Some(removal)));

    // Restart after the other voter has left, from a checkpoint that predates the removal.
    let mut log = node.log().clone();
    log.crash();
    let config =
        RaftNodeConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: Some(10) };
    let mut node = RaftNode::new(&config, vec![1, 2], START, log).unwrap();
    assert_eq!(processed(&mut node).1, Some(removal));
    node.record_applied(removal);
    (0..11).for_each(|_| node.tick());
    assert!(node.leadership().is_leader);
}

#[test]
fn reads_are_confirmed_by_a_quorum_only() {
    let (mut cluster, leader) = cluster_with_leader();
    let request_read = |cluster: &mut TestCluster| {
        let node = &mut cluster.members.get_mut(&leader).unwrap().node;
        node.read_index(b"question".to_vec());
        let mut sent = Vec::new();
        let mut reads = 0;
        while let Some(effects) = node.process().unwrap() {
            sent.extend(effects.messages);
            reads += effects.reads.len();
        }
        (sent, reads)
    };
    let (sent, reads) = request_read(&mut cluster);
    assert_eq!(reads, 0, "the read was confirmed before any follower responded");
    let mut confirmed = 0;
    for message in sent {
        let to = message.to;
        let other = &mut cluster.members.get_mut(&to).unwrap().node;
        other.step(message).unwrap();
        for answer in self::drain_messages(other) {
            let node = &mut cluster.members.get_mut(&leader).unwrap().node;
            node.step(answer).unwrap();
            while let Some(effects) = node.process().unwrap() {
                confirmed += effects.reads.len();
            }
        }
    }
    assert_eq!(confirmed, 1);
}

/// Passes the ReadIndex request of a follower in `term` to `leader`, and returns whether it is answered
/// without a round of heartbeats.
fn answers_read_at_once(leader: &mut RaftNode<MemLog>, from: u64, term: u64) -> bool {
    let entries = vec![entry(Bytes::from_static(b"question"))].into();
    let request = message_from(from, MessageType::MsgReadIndex, 0);
    leader.step(Message { log_term: term, entries, ..request }).unwrap();
    processed(leader).0.iter().any(|(kind, _)| *kind == MessageType::MsgReadIndexResp)
}

/// Makes member 1 the leader of `voters`. It has not committed an entry yet.
fn new_leader(voters: &[u64]) -> RaftNode<MemLog> {
    let mut node = first_member(voters.to_vec().into());
    node.campaign();
    let term = node.leadership().term + 1;
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        for &voter in &voters[1..] {
            node.step(message_from(voter, kind, term)).unwrap();
        }
        drain_messages(&mut node);
    }
    assert!(node.leadership().is_leader);
    node
}

#[test]
fn a_read_request_replaces_the_heartbeats_only_if_it_completes_a_quorum_of_the_term() {
    for (voters, is_quorum) in [(&[1, 2, 3][..], true), (&[1, 2, 3, 4], false), (&[1, 2, 3, 4, 5], false)] {
        let mut node = new_leader(voters);
        let term = node.leadership().term;
        assert!(!answers_read_at_once(&mut node, 2, term), "the leader has committed nothing yet");

        for &voter in &voters[1..] {
            let response = message_from(voter, MessageType::MsgAppendResponse, term);
            node.step(Message { index: node.last_index(), ..response }).unwrap();
        }
        drain_messages(&mut node);

        assert_eq!(answers_read_at_once(&mut node, 2, term), is_quorum);
        assert!(!answers_read_at_once(&mut node, 9, term), "the sender is not a voter");
        assert!(!answers_read_at_once(&mut node, 2, term + 1), "the sender may follow a later leader");
        assert!(!answers_read_at_once(&mut node, 2, 0), "the request has no term");
    }
}

#[test]
fn a_follower_of_three_members_confirms_a_read_with_two_messages() {
    let (mut cluster, leader) = cluster_with_leader();
    let id = leader % 3 + 1;
    let follower = &mut cluster.members.get_mut(&id).unwrap().node;
    follower.read_index(b"question".to_vec());
    let [request] = drain_messages(follower).try_into().unwrap();

    let node = &mut cluster.members.get_mut(&leader).unwrap().node;
    let committed = node.committed();
    node.step(request).unwrap();
    let [response] = drain_messages(node).try_into().unwrap();

    let follower = &mut cluster.members.get_mut(&id).unwrap().node;
    follower.step(response).unwrap();
    let reads = follower.process().unwrap().unwrap().reads;
    assert_eq!(reads, [ReadState { index: committed, request_ctx: b"question".to_vec() }]);
}

#[test]
fn a_late_answer_to_a_repeated_request_confirms_no_later_read() {
    for is_local_request in [true, false] {
        let (mut cluster, leader) = cluster_with_leader();
        let node = &mut cluster.members.get_mut(&leader).unwrap().node;
        let repeat = |node: &mut RaftNode<MemLog>| {
            if is_local_request {
                return node.read_index(b"repeated".to_vec());
            }
            let entries = vec![entry(Bytes::from_static(b"repeated"))].into();
            let request = message_from(leader % 3 + 1, MessageType::MsgReadIndex, 0);
            node.step(Message { to: leader, entries, ..request }).unwrap();
        };
        let heartbeat_responses = |node: &mut RaftNode<MemLog>| -> Vec<Message> {
            let heartbeats =
                drain_messages(node).into_iter().filter(|m| m.get_msg_type() == MessageType::MsgHeartbeat);
            let response = |heartbeat: Message| {
                let response = message_from(heartbeat.to, MessageType::MsgHeartbeatResponse, heartbeat.term);
                Message { to: leader, context: heartbeat.context, ..response }
            };
            heartbeats.map(response).collect()
        };
        let confirms_later_read = |node: &mut RaftNode<MemLog>, response: &Message| {
            node.step(response.clone()).unwrap();
            let reads = node.process().unwrap().unwrap_or_default().reads;
            reads.iter().any(|read| read.request_ctx.starts_with(b"later"))
        };
        repeat(node);
        let first = heartbeat_responses(node);
        confirms_later_read(node, &first[0]);
        // The others may have elected a new leader since they answered.
        node.read_index(b"later".to_vec());
        repeat(node);
        let fresh = heartbeat_responses(node);
        assert!(!confirms_later_read(node, &first[1]));
        assert!(confirms_later_read(node, &fresh[0]));
    }
}

/// The log is not kept for an inactive follower. One that is being sent a snapshot needs the entries after
/// it.
#[test]
fn entries_are_kept_for_active_followers() {
    let (mut cluster, leader) = cluster_with_leader();
    let offline = if leader == 3 { 1 } else { 3 };
    let last = |cluster: &TestCluster| cluster.members[&leader].node.log().last_index();
    let needed = |cluster: &TestCluster| cluster.members[&leader].node.needed_after();
    let keep_writing = |cluster: &mut TestCluster| {
        for _ in 0..25 {
            let member = cluster.members.get_mut(&leader).unwrap();
            member.node.tick();
            let _ = member.node.propose([entry(Bytes::from_static(b"more"))]);
            cluster.process(leader);
            cluster.deliver();
        }
    };
    let initial_last = last(&cluster);
    cluster.partitioned = Some(offline);
    cluster.members.get_mut(&leader).unwrap().node.propose([entry(Bytes::from_static(b"one"))]).unwrap();
    cluster.process(leader);
    assert!(
        needed(&cluster).unwrap() <= initial_last,
        "entries must be kept until the follower is reported unreachable"
    );
    cluster.members.get_mut(&leader).unwrap().node.report_unreachable(offline);
    keep_writing(&mut cluster);
    let kept = needed(&cluster).unwrap();
    assert!(kept > initial_last + 10, "only the active follower may hold back compaction: {kept}");

    cluster.members.get_mut(&leader).unwrap().node.compact(kept).unwrap();
    cluster.partitioned = None;
    let mut sending = None;
    for _ in 0..50 {
        let member = cluster.members.get_mut(&leader).unwrap();
        member.node.tick();
        cluster.process(leader);
        sending = cluster.in_flight.iter().find(|m| m.get_msg_type() == MessageType::MsgSnapshot).cloned();
        if sending.is_some() {
            break;
        }
        cluster.deliver();
    }
    let index = sending
        .expect("the reconnected follower must be sent a snapshot")
        .get_snapshot()
        .get_metadata()
        .index;
    assert_eq!(needed(&cluster), Some(index));
    // The remaining member: the three IDs add up to 6.
    let follower = if offline == 3 { 3 - leader } else { 6 - leader - offline };
    assert_eq!(
        cluster.members[&follower].node.needed_after(),
        None,
        "a follower must not keep entries for other members"
    );
}

/// Returns member 1 as the leader of three, and the index up to which member 2 has acknowledged its log.
fn replicating_leader(limit: InFlight) -> (RaftNode<MemLog>, u64) {
    let mut node = new_leader(&[1, 2, 3]);
    node.limit_in_flight(limit);
    let index = node.last_index();
    respond(&mut node, MessageType::MsgAppendResponse, |response| response.index = index);
    (node, index)
}

/// Delivers a response of member 2. Returns the indexes of the entries that the leader then sends to it.
fn respond(leader: &mut RaftNode<MemLog>, kind: MessageType, fill: impl FnOnce(&mut Message)) -> Vec<u64> {
    let mut response = message_from(2, kind, leader.leadership().term);
    fill(&mut response);
    leader.step(response).unwrap();
    entries_sent(leader)
}

fn entries_sent(leader: &mut RaftNode<MemLog>) -> Vec<u64> {
    let sent = drain_messages(leader).into_iter().filter(|message| message.to == 2);
    sent.flat_map(|message| message.entries.into_vec()).map(|entry| entry.index).collect()
}

#[test]
fn only_an_acknowledgement_makes_room_for_more_entries() {
    let by_count = InFlight { entries: 2, bytes: u64::MAX };
    let by_size = InFlight { entries: u64::MAX, bytes: 2000 };
    for limit in [by_count, by_size] {
        let (mut leader, last) = replicating_leader(limit);
        leader.propose(vec![entry(vec![0; 1000].into()); 10]).unwrap();
        assert_eq!(entries_sent(&mut leader), [last + 1, last + 2]);

        assert!(respond(&mut leader, MessageType::MsgHeartbeatResponse, |_| ()).is_empty());
        let sent = respond(&mut leader, MessageType::MsgAppendResponse, |response| response.index = last + 2);
        assert_eq!(sent, [last + 3, last + 4]);
    }
}

#[test]
fn appends_fit_into_a_frame_unless_they_have_a_single_entry() {
    let (mut leader, _) = replicating_leader(InFlight::UNLIMITED);
    leader.propose([400, 400, 400, 3000, 1].map(|kib| entry(vec![0; kib << 10].into()))).unwrap();

    let appends = drain_messages(&mut leader).into_iter().filter(|message| message.to == 2);
    assert_eq!(appends.map(|append| append.entries.len()).collect::<Vec<_>>(), [2, 1, 1, 1]);
}

/// A follower drops entries while its backlog is far beyond the limit.
#[test]
fn a_follower_that_drops_entries_gets_one_at_a_time_until_it_accepts_one() {
    let (mut leader, last) = replicating_leader(InFlight { entries: 4, bytes: u64::MAX });
    let term = leader.leadership().term;
    leader.propose(vec![entry(Bytes::from_static(b"x")); 10]).unwrap();
    let mut sent = entries_sent(&mut leader);
    assert_eq!(sent.len(), 4);

    for _ in 0..3 {
        let rejected = *sent.last().unwrap();
        let reject = |response: &mut Message| {
            (response.reject, response.index) = (true, rejected);
            (response.reject_hint, response.log_term) = (last, term);
        };
        assert!(respond(&mut leader, MessageType::MsgAppendResponse, reject).is_empty());
        assert!(respond(&mut leader, MessageType::MsgHeartbeatResponse, |_| ()).is_empty());
        sent = respond(&mut leader, MessageType::MsgAppendResponse, |response| response.index = last);
        assert_eq!(sent, [last + 1]);
    }

    let sent = respond(&mut leader, MessageType::MsgAppendResponse, |response| response.index = last + 1);
    assert_eq!(sent, [last + 2, last + 3, last + 4, last + 5]);
}
