#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the rules of a replica one by one, in a single-member cluster or with the test acting as the other
//! members.

mod failover;
mod old_peers;

use raft::eraftpb::{Entry, HardState};

use super::*;
use crate::consensus::raft_node::RaftNodeConfig;
use crate::logging::capture::LogCapture;
use crate::state_machine::MemberChange;
use crate::storage::raft_log::LogError;
use crate::storage::raft_log::mem::MemLog;
use crate::wire::command::RequestId;

const START: Position = Position { index: 3, term: 1 };
const TICK: Duration = Duration::from_millis(100);
const BACKLOG_LIMIT: Unapplied = Unapplied { entries: 64, bytes: 1 << 20 };

/// An in-memory log that counts the appends that contain entries.
#[derive(Default)]
struct CountedLog(MemLog, usize);

impl LogStore for CountedLog {
    fn hard_state(&self) -> HardState {
        self.0.hard_state()
    }
    fn truncated(&self) -> Position {
        self.0.truncated()
    }
    fn last_index(&self) -> u64 {
        self.0.last_index()
    }
    fn entry_term(&self, index: u64) -> Result<Option<u64>, LogError> {
        self.0.entry_term(index)
    }
    fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        self.0.entries(from, to, max_bytes)
    }
    fn append(&mut self, entries: Vec<Entry>, hard: Option<&HardState>, sync: bool) -> Result<(), LogError> {
        self.1 += usize::from(!entries.is_empty());
        self.0.append(entries, hard, sync)
    }
    fn installing(&self) -> Option<Position> {
        self.0.installing()
    }
    fn mark_install(&mut self, position: Option<Position>) -> Result<(), LogError> {
        self.0.mark_install(position)
    }
    fn reset(&mut self, position: Position, hard: Option<&HardState>) -> Result<(), LogError> {
        self.0.reset(position, hard)
    }
    fn compact(&mut self, index: u64) -> Result<(), LogError> {
        self.0.compact(index)
    }
}

/// A fake read waiter. Those with odd numbers count as disconnected.
#[derive(Debug, PartialEq, Eq)]
struct NumberedReader(u32);

impl ReadWaiter for NumberedReader {
    fn is_gone(&self) -> bool {
        self.0 % 2 == 1
    }

    fn close(&self) {
        CLOSED_READERS.with_borrow_mut(|closed| closed.push(self.0));
    }
}

thread_local! {
    static CLOSED_READERS: std::cell::RefCell<Vec<u32>> = const { std::cell::RefCell::new(Vec::new()) };
}

#[derive(Default)]
struct TestContext {
    /// There is no connection to any member.
    cut_off: bool,
    /// The numbers of the requests whose clients have given up.
    cancelled: Vec<u64>,
    next_expiry: Option<i64>,
    busy: bool,
    api: ClusterApi,
    next_lease_end: Option<i64>,
    missing_secret: Option<Vec<u8>>,
    member_steps: Vec<RoleChange>,
    check: Option<Command>,
    pending_alarm: Option<Command>,
}

impl ReplicaContext for TestContext {
    fn is_connected(&self, _: u64) -> bool {
        !self.cut_off
    }
    fn next_expiry(&self) -> Option<i64> {
        self.next_expiry
    }
    fn next_lease_end(&self) -> Option<i64> {
        self.next_lease_end
    }
    fn lease(&self, _: &LeaseQuery) -> Option<LeaseTimes> {
        None
    }
    fn is_restricted(&self, _: &str) -> bool {
        false
    }
    fn is_awaited(&self, number: u64) -> bool {
        !self.cancelled.contains(&number)
    }
    fn missing_secret(&self) -> Option<Vec<u8>> {
        self.missing_secret.clone()
    }
    fn api(&self) -> ClusterApi {
        self.api
    }
    fn pending_role_changes(&self) -> Vec<RoleChange> {
        self.member_steps.clone()
    }
    fn next_consistency_check(&self) -> Result<Option<Command>, StateBusy> {
        if self.busy { Err(StateBusy) } else { Ok(self.check.clone()) }
    }
    fn pending_alarm(&self) -> Result<Option<Command>, StateBusy> {
        if self.busy { Err(StateBusy) } else { Ok(self.pending_alarm.clone()) }
    }
}

struct TestReplica {
    replica: Replica<CountedLog, NumberedReader>,
    context: TestContext,
    sent: Vec<Message>,
    now: Instant,
    wall_ns: i64,
}

#[expect(
    clippy::disallowed_methods,
    reason = "the tests need a starting instant, and use only differences from it"
)]
fn begin() -> Instant {
    Instant::now()
}

impl TestReplica {
    fn new(voters: &[u64]) -> TestReplica {
        let config =
            RaftNodeConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: Some(10) };
        let mut node = RaftNode::new(&config, voters.to_vec(), START, CountedLog::default()).unwrap();
        if voters == [1] {
            node.campaign();
        }
        let settings = ReplicaSettings {
            lease_checkpoints: false,
            lease_restart_delay: RESTART_DELAY,
            member: 1,
            tick: TICK,
            incarnation: 7,
            cluster_version: "3.5.0",
            check_period: Some(4 * TICK),
            catch_up_entries: 2,
            max_unapplied: BACKLOG_LIMIT,
            request_timeout: Duration::from_secs(5),
            strict_removals: true,
            expire_batch_size: 10,
        };
        let now = begin();
        let replica = Replica::new(node, START.index, settings, now);
        let context = TestContext { api: ClusterApi::V3, ..TestContext::default() };
        TestReplica { replica, context, sent: Vec::new(), now, wall_ns: 77 }
    }

    fn time(&self) -> Now {
        Now { monotonic: self.now, wall_ns: self.wall_ns, steady_ns: self.wall_ns }
    }

    fn round(&mut self) -> RoundResult {
        let now = self.time();
        let mut result = self.replica.round(now, &self.context).unwrap();
        self.sent.extend(result.messages.drain(..).map(embedded::embed));
        result
    }

    fn round_after(&mut self, millis: u64) -> RoundResult {
        self.now += Duration::from_millis(millis);
        self.round()
    }

    fn propose(&mut self, number: u64, deadline_millis: u64) {
        let data = TestReplica::command(number, "x").into();
        let deadline = self.now + Duration::from_millis(deadline_millis);
        self.replica.propose(Proposal { number, data, ttl_ns: None, deadline, renewal: None, memory: None });
    }

    fn command(number: u64, text: &str) -> Vec<u8> {
        let id = RequestId { member: 1, number };
        CommandWithId { id, command: Command::SetClusterVersion(text.into()) }.encode()
    }

    /// Delivers an append from member 2, the leader, with `count` committed entries starting at index
    /// `first`.
    fn append_message(&mut self, first: u64, count: u64, text: &str) {
        let term_of = |index| if index <= START.index { START.term } else { 2 };
        let data = TestReplica::command(first, text);
        let entry = |index| Entry { index, term: 2, data: data.clone().into(), ..Entry::default() };
        self.step(MessageType::MsgAppend, |message| {
            message.index = first - 1;
            message.log_term = term_of(first - 1);
            message.commit = first + count - 1;
            message.set_entries((first..first + count).map(entry).collect::<Vec<_>>().into());
        });
    }

    fn append(&mut self, first: u64, count: u64, text: &str) {
        self.append_message(first, count, text);
        self.round();
    }

    /// Elects this member with the vote of member 2, which then acknowledges all entries.
    fn become_leader(&mut self) {
        while self.take_sent(MessageType::MsgRequestPreVote).is_empty() {
            self.round_after(100);
        }
        self.step(MessageType::MsgRequestPreVoteResponse, |_| ());
        self.round();
        self.step(MessageType::MsgRequestVoteResponse, |_| ());
        assert!(self.round().leadership.is_some_and(|new| new.is_leader && new.term == 2));
        let last = self.replica.log().last_index();
        self.acknowledge(last);
        self.round();
    }

    /// Member 2 acknowledges the entries up to `index`.
    fn acknowledge(&mut self, index: u64) {
        self.step(MessageType::MsgAppendResponse, |message| message.index = index);
    }

    /// Takes the work for the apply thread. Returns its commands in order, and the index of the last entry.
    fn take_commands(&mut self) -> (Vec<CommandWithId>, u64) {
        let mut commands = Vec::new();
        let mut last = 0;
        while let Some(task) = self.replica.tasks().pop_front() {
            let ApplyTask::Apply(entries) = task else { panic!("unexpected snapshot task") };
            last = entries.last().unwrap().index;
            let data = entries.iter().filter(|entry| !entry.data.is_empty());
            commands.extend(data.map(|entry| CommandWithId::decode(&entry.data).unwrap()));
        }
        (commands, last)
    }

    /// Applies all waiting entries and returns their commands.
    fn apply_all(&mut self) -> Vec<Command> {
        let (commands, last) = self.take_commands();
        self.replica.record_applied(last);
        commands.into_iter().map(|envelope| envelope.command).collect()
    }

    fn take_request_numbers(&mut self) -> Vec<u64> {
        self.take_commands().0.iter().map(|envelope| envelope.id.number).collect()
    }

    fn step(&mut self, kind: MessageType, fill: impl FnOnce(&mut Message)) {
        let mut message = Message { from: 2, to: 1, term: 2, ..Message::default() };
        message.set_msg_type(kind);
        fill(&mut message);
        // Only the first level counts, so `fill` can choose another one.
        raft_message::set_level(&mut message, raft_message::MIN_LEVEL);
        let now = self.time();
        self.replica.step(message.into(), now);
    }

    fn take_sent(&mut self, kind: MessageType) -> Vec<Message> {
        self.sent.drain(..).filter(|message| message.get_msg_type() == kind).collect()
    }
}

#[test]
fn proposals_of_one_round_are_written_together() {
    let mut fixture = TestReplica::new(&[1]);
    assert!(fixture.round().leadership.is_some_and(|new| new.is_leader));
    let writes = fixture.replica.log().1;
    (1..=100).for_each(|number| fixture.propose(number, 1000));
    fixture.round();
    assert_eq!(fixture.take_request_numbers(), (1..=100).collect::<Vec<_>>());
    assert_eq!(fixture.replica.log().1, writes + 1);
}

#[test]
fn proposals_wait_for_a_leader_until_their_deadline() {
    let mut fixture = TestReplica::new(&[1, 2]);
    fixture.propose(1, 150);
    fixture.propose(2, 5000);
    fixture.round();
    fixture.round_after(200);
    assert!(fixture.take_sent(MessageType::MsgPropose).is_empty());
    fixture.step(MessageType::MsgHeartbeat, |_| ());
    assert_eq!(fixture.round().leadership.unwrap().leader, 2);
    let forwarded = fixture.take_sent(MessageType::MsgPropose);
    let entries: Vec<_> = forwarded.iter().flat_map(|message| message.entries.iter()).collect();
    assert_eq!(
        entries.len(),
        1,
        "the expired proposal must be dropped, and the other one forwarded in the same round"
    );
    assert_eq!(CommandWithId::decode(&entries[0].data).unwrap().id.number, 2);
}

#[test]
fn proposals_wait_for_a_connection_to_the_leader() {
    let mut fixture = TestReplica::new(&[1, 2]);
    fixture.step(MessageType::MsgHeartbeat, |_| ());
    fixture.round();
    fixture.context.cut_off = true;
    fixture.propose(1, 5000);
    fixture.round();
    assert!(
        fixture.take_sent(MessageType::MsgPropose).is_empty(),
        "a proposal must not be sent without a connection"
    );
    fixture.context.cut_off = false;
    fixture.round_after(100);
    assert_eq!(fixture.take_sent(MessageType::MsgPropose).len(), 1);
}

/// A leader that has just been restarted does not know yet who leads, and others still send it their
/// proposals.
#[test]
fn leaderless_member_holds_forwarded_proposals_until_their_deadline() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    let forward = |fixture: &mut TestReplica, number| {
        let data = TestReplica::command(number, "").into();
        fixture.step(MessageType::MsgPropose, |message| {
            message.from = 3;
            message.term = 0;
            message.set_entries(vec![Entry { data, ..Entry::default() }].into());
        });
    };
    forward(&mut fixture, 1);
    (0..6).for_each(|_| drop(fixture.round_after(900)));
    forward(&mut fixture, 2);
    fixture.round_after(100);
    assert!(fixture.take_sent(MessageType::MsgPropose).is_empty());
    fixture.step(MessageType::MsgHeartbeat, |message| message.term = 100);
    fixture.round();
    let forwarded = fixture.take_sent(MessageType::MsgPropose);
    let numbers = forwarded.iter().flat_map(|message| message.entries.iter());
    let numbers: Vec<_> =
        numbers.map(|entry| CommandWithId::decode(&entry.data).unwrap().id.number).collect();
    assert_eq!(numbers, [2], "the expired proposal must be dropped");
}

#[test]
fn proposals_beyond_the_limit_are_refused() {
    let mut fixture = TestReplica::new(&[1, 2]);
    (0..4100).for_each(|number| fixture.propose(number, 1000));
    let refused = fixture.round().refused;
    assert_eq!(refused, [4096, 4097, 4098, 4099]);
}

#[test]
fn proposal_releases_its_memory_when_it_enters_the_log() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    let memory = std::sync::Arc::new(());
    let id = RequestId { member: 1, number: 1 };
    let command = Command::Check(None);
    let data = CommandWithId { id, command }.encode().into();
    let deadline = fixture.now + Duration::from_secs(1);
    fixture.replica.propose(Proposal {
        number: 1,
        data,
        ttl_ns: None,
        deadline,
        renewal: None,
        memory: Some(memory.clone()),
    });
    assert_eq!(std::sync::Arc::strong_count(&memory), 2);
    fixture.round();
    assert_eq!(
        std::sync::Arc::strong_count(&memory),
        1,
        "the log's cache must not hold the memory reservation"
    );
}

#[test]
fn proposal_without_a_leader_releases_its_memory_at_its_deadline() {
    let mut fixture = TestReplica::new(&[1, 2]);
    let memory = std::sync::Arc::new(());
    fixture.replica.propose(Proposal {
        number: 1,
        data: TestReplica::command(1, "x").into(),
        ttl_ns: None,
        deadline: fixture.now + Duration::from_millis(150),
        renewal: None,
        memory: Some(memory.clone()),
    });
    fixture.round_after(100);
    assert_eq!(std::sync::Arc::strong_count(&memory), 2);
    fixture.round_after(100);
    assert_eq!(std::sync::Arc::strong_count(&memory), 1);
}

#[test]
fn proposals_wait_while_applying_is_behind() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    for number in 0..100 {
        fixture.propose(number, 1000);
        fixture.round();
    }
    // The first of the 64 entries is the empty one of the new leader.
    let (first, last) = fixture.take_commands();
    assert_eq!(first.len(), 63);
    fixture.round();
    assert_eq!(
        fixture.take_request_numbers().len(),
        0,
        "entries that are queued for the apply thread must still count as unapplied"
    );
    assert!(fixture.replica.waits_for_apply());
    fixture.replica.record_applied(last);
    assert!(fixture.replica.next_tick() <= fixture.now, "the next round must be due at once");
    fixture.round();
    assert_eq!(first.len() + fixture.take_request_numbers().len(), 100);
}

/// An election reads the entries after the last one that raft knows to be applied.
#[test]
fn the_log_is_compacted_only_up_to_the_index_that_raft_knows_to_be_applied() {
    let mut fixture = TestReplica::new(&[1, 2]);
    // Each entry is larger than the part of the log that is kept for briefly unreachable members.
    fixture.append(4, 20, &"v".repeat(2 << 20));
    let (_, last) = fixture.take_commands();
    fixture.replica.record_applied(10);
    fixture.replica.shrink(last);
    assert_eq!(fixture.replica.log().truncated().index, 10);
    fixture.step(MessageType::MsgTimeoutNow, |_| ());
    fixture.round();
    fixture.replica.record_applied(last);
    fixture.replica.shrink(last);
    assert_eq!(fixture.replica.log().truncated().index, last);
}

#[test]
fn an_expired_proposal_is_dropped_when_applying_has_caught_up() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    for number in 0..80 {
        fixture.propose(number, 150);
        fixture.round();
    }
    let (first, last) = fixture.take_commands();
    assert!(first.len() < 80);
    fixture.propose(80, 1000);
    fixture.now += Duration::from_millis(500);
    fixture.replica.record_applied(last);
    fixture.round();
    assert_eq!(fixture.take_request_numbers(), [80], "the expired proposals must be dropped");
}

#[test]
fn a_follower_withholds_its_acknowledgement_while_applying_is_behind() {
    let mut fixture = TestReplica::new(&[1, 2]);
    let acknowledged = |fixture: &mut TestReplica| -> Vec<u64> {
        fixture.take_sent(MessageType::MsgAppendResponse).iter().map(|response| response.index).collect()
    };
    let almost_full = START.index + BACKLOG_LIMIT.entries - 1;
    fixture.append(START.index + 1, BACKLOG_LIMIT.entries - 1, "");
    assert_eq!(acknowledged(&mut fixture), [almost_full]);

    let last = almost_full + BACKLOG_LIMIT.in_flight_limit().entries;
    for index in almost_full + 1..=last {
        fixture.append(index, 1, "");
    }
    assert_eq!(fixture.replica.log().last_index(), last, "the entries in flight must be admitted");
    assert!(acknowledged(&mut fixture).is_empty());

    fixture.replica.record_applied(almost_full);
    assert_eq!(fixture.replica.next_tick(), fixture.now, "the leader must not wait for the next tick");
    fixture.round();
    assert_eq!(acknowledged(&mut fixture), [last]);
}

#[test]
fn a_follower_drops_the_entries_of_a_leader_that_does_not_wait() {
    let mut fixture = TestReplica::new(&[1, 2]);
    for index in 4..1000 {
        fixture.append(index, 1, "");
    }
    let (_, last) = fixture.take_commands();
    assert_eq!(last, 3 + BACKLOG_LIMIT.entries * 3 / 2);
    fixture.take_sent(MessageType::MsgAppendResponse);
    fixture.step(MessageType::MsgHeartbeat, |message| message.commit = last);
    fixture.round();
    assert_eq!(
        fixture.take_sent(MessageType::MsgHeartbeatResponse).len(),
        1,
        "heartbeats must still be answered"
    );
    fixture.replica.record_applied(4);
    fixture.append(last + 1, 1, "");
    assert_eq!(fixture.replica.log().last_index(), last + 1);
    fixture.replica.record_applied(last);
    // The leader finds out which entries are missing.
    fixture.append(last + 3, 1, "");
    let answers = fixture.take_sent(MessageType::MsgAppendResponse);
    assert!(answers.last().is_some_and(|answer| answer.reject && answer.reject_hint == last + 1));
    fixture.append(last + 2, 2, "");
    assert_eq!(fixture.replica.log().last_index(), last + 3);
}

#[test]
fn the_backlog_is_limited_by_bytes_also_within_a_round() {
    let mut fixture = TestReplica::new(&[1, 2]);
    for index in 4..40 {
        fixture.append_message(index, 1, &"x".repeat(100 << 10));
    }
    fixture.round();
    assert_eq!(
        fixture.replica.log().last_index(),
        3 + 16,
        "the limit of 1 MiB must be exceeded by half after 16 entries"
    );
}

#[test]
fn forwarded_proposals_wait_up_to_a_limit_while_applying_is_behind() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    let forward = |fixture: &mut TestReplica, number, value: &str| {
        let data = TestReplica::command(number, value).into();
        fixture.step(MessageType::MsgPropose, |message| {
            message.term = 0;
            message.set_entries(vec![Entry { data, ..Entry::default() }].into());
        });
        fixture.round();
    };
    (0..100).for_each(|number| forward(&mut fixture, number, ""));
    let (first, last) = fixture.take_commands();
    assert_eq!(first.len(), 63);
    fixture.replica.record_applied(last);
    fixture.round();
    assert_eq!(first.len() + fixture.take_request_numbers().len(), 100);
    // The queue holds at most 16 MiB, in addition to the entries that are accepted until the backlog is full.
    (0..400).for_each(|number| forward(&mut fixture, number, &"x".repeat(100 << 10)));
    let mut kept = 0;
    loop {
        let (batch, last) = fixture.take_commands();
        if batch.is_empty() {
            break;
        }
        kept += batch.len();
        fixture.replica.record_applied(last);
        fixture.round();
    }
    assert!((150..300).contains(&kept), "{kept}");
}

#[test]
fn a_leader_that_has_stopped_applying_transfers_leadership() {
    let mut fixture = TestReplica::new(&[1, 2]);
    fixture.become_leader();
    let count_transfers = |fixture: &mut TestReplica| fixture.take_sent(MessageType::MsgTimeoutNow).len();
    // Advances the time, while the other member sends only the acknowledgements that keep this one the
    // leader. Returns the number of leadership transfers.
    let advance = |fixture: &mut TestReplica, ticks: u32| {
        let mut transfers = 0;
        for _ in 0..ticks {
            let last = fixture.replica.log().last_index();
            fixture.acknowledge(last);
            fixture.round_after(100);
            transfers += count_transfers(fixture);
        }
        transfers
    };
    assert_eq!(advance(&mut fixture, 40), 0, "one unapplied entry must not cause a transfer");
    (0..100).for_each(|number| fixture.propose(number, 1000));
    fixture.round();
    let last = fixture.replica.log().last_index();
    fixture.acknowledge(last);
    fixture.round();
    assert!(fixture.replica.is_backlog_full());
    assert_eq!(advance(&mut fixture, 25), 0);
    fixture.replica.record_applied(5);
    assert_eq!(advance(&mut fixture, 25), 0, "progress must restart the timer");
    assert_eq!(advance(&mut fixture, 10), 1);
    fixture.replica.record_applied(last);
    assert_eq!(advance(&mut fixture, 100), 0);
}

#[test]
fn a_read_is_served_when_the_state_is_applied_up_to_the_confirmed_index() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    fixture.propose(1, 1000);
    fixture.round();
    let (_, last) = fixture.take_commands();
    fixture.replica.read(NumberedReader(2));
    fixture.replica.read(NumberedReader(3));
    fixture.round();
    assert!(fixture.replica.waits_for_apply());
    assert_eq!(fixture.replica.record_applied(last - 1), []);
    assert_eq!(
        fixture.replica.record_applied(last),
        [NumberedReader(2)],
        "the disconnected reader must be dropped"
    );
}

#[test]
fn an_unanswered_read_request_is_repeated_and_later_reads_share_the_next_one() {
    let mut fixture = TestReplica::new(&[1, 2]);
    fixture.step(MessageType::MsgHeartbeat, |_| ());
    fixture.replica.read(NumberedReader(2));
    fixture.round();
    let first = fixture.take_sent(MessageType::MsgReadIndex);
    assert_eq!(first.len(), 1);
    fixture.replica.read(NumberedReader(4));
    fixture.round_after(299);
    assert!(fixture.take_sent(MessageType::MsgReadIndex).is_empty());
    fixture.round_after(1);
    let again = fixture.take_sent(MessageType::MsgReadIndex);
    assert_eq!(again[0].entries[0].data, first[0].entries[0].data);
    assert_eq!(CLOSED_READERS.take(), [2], "a batch must stay open until its request is sent");
    fixture.step(MessageType::MsgReadIndexResp, |message| {
        message.index = 3;
        message.entries = first[0].entries.clone();
    });
    fixture.round();
    assert_eq!(
        fixture.replica.record_applied(3),
        [NumberedReader(2)],
        "reader 4 arrived after the request, so it must wait"
    );
    assert_eq!(fixture.take_sent(MessageType::MsgReadIndex).len(), 1, "reader 4 must get its own request");
}

#[test]
fn a_leader_first_sets_the_version_and_then_proposes_expiry() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.context.api = ClusterApi::Undecided;
    fixture.propose(1, 1000);
    fixture.round();
    fixture.round_after(TICK.as_millis().try_into().unwrap());
    let commands: Vec<Command> =
        fixture.take_commands().0.into_iter().map(|envelope| envelope.command).collect();
    assert_eq!(commands[0], Command::SetClusterVersion("3.5.0".into()));
    fixture.round_after(500);
    assert!(fixture.take_request_numbers().is_empty(), "no expiry must be proposed while no key has a TTL");
    fixture.context.next_expiry = Some(1000);
    let mut commands = Vec::new();
    for _ in 0..10 {
        fixture.round_after(100);
        commands.extend(fixture.apply_all());
    }
    assert_eq!(commands, vec![Command::Expire { now_ns: 77, most: 10 }; 2]);
}

#[test]
fn remaining_expired_keys_are_removed_at_once_with_the_same_time() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    fixture.apply_all();
    fixture.context.next_expiry = Some(70);
    fixture.round_after(500);
    assert!(fixture.replica.waits_for_apply(), "the apply thread must trigger the next round");
    let entry = Command::Expire { now_ns: 77, most: 10 };
    for _ in 0..5 {
        assert!(fixture.replica.next_tick() > fixture.now, "only one entry may be in flight");
        fixture.round();
        assert_eq!(fixture.apply_all(), std::slice::from_ref(&entry));
        assert!(fixture.replica.next_tick() <= fixture.now, "the next entry must be due at once");
        fixture.wall_ns = 30;
        fixture.round();
    }
    assert_eq!(fixture.apply_all(), [entry]);
    fixture.context.next_expiry = Some(78);
    fixture.round();
    assert_eq!(fixture.apply_all(), [], "keys that expire later must wait for the next period");
    assert!(!fixture.replica.waits_for_apply() && fixture.replica.next_tick() > fixture.now);
}

#[test]
fn a_locked_state_is_read_at_the_next_tick() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    fixture.apply_all();
    fixture.context.check = Some(Command::Check(None));
    fixture.context.busy = true;
    (0..10).for_each(|_| drop(fixture.round_after(100)));
    assert_eq!(fixture.apply_all(), []);
    fixture.context.busy = false;
    fixture.round_after(100);
    assert_eq!(fixture.apply_all(), [Command::Check(None)]);
}

#[test]
fn an_undecodable_proposal_from_a_peer_is_refused() {
    let command =
        || CommandWithId { id: RequestId { member: 2, number: 5 }, command: Command::Check(None) }.encode();
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    fixture.take_commands();
    let mut proposed = |data: &[Vec<u8>]| {
        let last = fixture.replica.log().last_index();
        fixture.step(MessageType::MsgPropose, |message| {
            // Like a proposal that a follower forwards, it has no term.
            message.term = 0;
            let entry = |data: &Vec<u8>| Entry { data: data.clone().into(), ..Entry::default() };
            message.set_entries(data.iter().map(entry).collect::<Vec<_>>().into());
        });
        fixture.round();
        fixture.replica.log().last_index() - last
    };
    assert_eq!(proposed(&[command()]), 1, "a valid proposal from a peer must be accepted");
    assert_eq!(proposed(&[vec![9, 9]]), 0);
    assert_eq!(proposed(&[command(), vec![9, 9]]), 0, "one invalid entry must invalidate the whole message");
    let last = fixture.replica.log().last_index();
    fixture.step(MessageType::MsgPropose, |message| {
        message.term = 0;
        let data = command().into();
        let context = vec![0; 1 << 20].into();
        message.set_entries(vec![Entry { data, context, ..Entry::default() }].into());
    });
    fixture.round();
    assert_eq!(
        fixture.replica.log().last_index(),
        last,
        "an entry with an oversized context must be refused"
    );
}

/// Returns the log output that is produced while `act` runs.
fn logged(act: impl FnOnce()) -> String {
    let capture = LogCapture::start();
    act();
    capture.text()
}

#[test]
fn warnings_about_invalid_messages_are_rate_limited() {
    let mut fixture = TestReplica::new(&[1, 2]);
    let send_invalid_messages = |fixture: &mut TestReplica| {
        logged(|| {
            for _ in 0..1000 {
                fixture.step(MessageType::MsgTransferLeader, |_| ());
                fixture.step(MessageType::MsgPropose, |message| {
                    message.term = 0;
                    message.set_entries(vec![Entry { data: vec![9, 9].into(), ..Entry::default() }].into());
                });
                // The raft crate itself logs a warning about this one.
                fixture.step(MessageType::MsgReadIndexResp, |_| ());
                fixture.round();
            }
        })
    };
    let count = |log: &str| {
        ["leadership transfer", "not a valid command", "MsgReadIndexResp"]
            .map(|text| log.lines().filter(|line| line.contains(text)).count())
    };
    assert_eq!(count(&send_invalid_messages(&mut fixture)), [1, 1, 1]);
    assert_eq!(count(&send_invalid_messages(&mut fixture)), [0, 0, 0]);
    for _ in 0..301 {
        fixture.round_after(100);
    }
    fixture.step(MessageType::MsgHeartbeat, |_| ());
    let log = send_invalid_messages(&mut fixture);
    assert_eq!(count(&log), [1, 1, 1]);
    assert_eq!(log.matches("held_back=1999").count(), 3, "{log}");
}

#[test]
fn a_leader_proposes_periodic_checks_and_every_member_its_own_alarms() {
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    fixture.take_commands();
    fixture.context.check = Some(Command::Check(None));
    let mut commands = Vec::new();
    for _ in 0..12 {
        fixture.round_after(TICK.as_millis().try_into().unwrap());
        commands.extend(fixture.take_commands().0.into_iter().map(|envelope| envelope.command));
    }
    assert_eq!(commands, vec![Command::Check(None); 3]);
    let mut follower = TestReplica::new(&[1, 2]);
    follower.step(MessageType::MsgHeartbeat, |_| ());
    let pending_alarm = Command::Alarm {
        member: 1,
        kind: crate::state_machine::AlarmKind::Corrupt,
        raise: true,
        text: String::new(),
    };
    follower.context.check = Some(Command::Check(None));
    follower.context.pending_alarm = Some(pending_alarm.clone());
    let mut proposed = Vec::new();
    for _ in 0..25 {
        follower.round_after(100);
        follower.step(MessageType::MsgHeartbeat, |_| ());
        for message in follower.take_sent(MessageType::MsgPropose) {
            proposed.extend(
                message.entries.iter().map(|entry| CommandWithId::decode(&entry.data).unwrap().command),
            );
        }
    }
    assert_eq!(
        proposed,
        [pending_alarm.clone(), pending_alarm],
        "a follower must repeat its alarm until it is applied, and must propose no checks"
    );
}

/// The operator would be surprised if the removal happened later, when a member is reachable again.
#[test]
fn removal_that_would_leave_no_quorum_is_withdrawn() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    fixture.become_leader();
    fixture.apply_all();
    fixture.context.member_steps = vec![RoleChange::Remove(2)];
    let mut advance = |ticks: u32| {
        let mut commands = Vec::new();
        for _ in 0..ticks {
            fixture.round_after(100);
            let last = fixture.replica.log().last_index();
            fixture.acknowledge(last);
            fixture.round();
            commands.extend(fixture.apply_all());
        }
        commands.retain(|command| matches!(command, Command::Members(_)));
        commands
    };
    assert_eq!(advance(20), []);
    assert_eq!(advance(10), [Command::Members(MemberChange::Keep { id: 2 })]);
}

#[test]
fn follower_tracks_the_leaders_clock_from_heartbeats() {
    let mut fixture = TestReplica::new(&[1, 2]);
    let leader_ns = fixture.wall_ns + 120_000_000_000;
    fixture.step(MessageType::MsgHeartbeat, |message| raft_message::set_clock(message, leader_ns));
    let ahead_ns = fixture.replica.leader_ahead_ns();
    assert!((120_000_000_000..121_000_000_000).contains(&ahead_ns), "{ahead_ns}");
}

/// Lets the leader run a tick, and returns the commands that member 2 has then acknowledged.
fn commands_of_next_tick(fixture: &mut TestReplica) -> Vec<Command> {
    fixture.round_after(100);
    let last = fixture.replica.log().last_index();
    fixture.acknowledge(last);
    fixture.round();
    fixture.apply_all()
}

#[test]
fn the_version_of_a_data_directory_without_the_v3_api_is_raised_when_a_term_begins() {
    let mut fixture = TestReplica::new(&[1, 2]);
    fixture.context.api = ClusterApi::V2;
    fixture.become_leader();
    // The first round proposes it before any client's command, and again when it notices the new term.
    let raise = Command::SetClusterVersion("3.5.0".into());
    assert_eq!(commands_of_next_tick(&mut fixture), [raise.clone(), raise]);

    fixture.propose(1, 5000);
    assert_eq!(commands_of_next_tick(&mut fixture), [Command::SetClusterVersion("x".into())]);
}

#[test]
fn missing_token_secret_is_proposed_while_a_member_is_down() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    fixture.context.missing_secret = Some(vec![7]);
    fixture.become_leader();
    fixture.apply_all();
    assert!(commands_of_next_tick(&mut fixture).iter().any(|command| matches!(command, Command::V3(_))));
}

#[test]
fn new_leader_restarts_lease_ttls_before_expiring_any() {
    let op = |command: &Command| match command {
        Command::V3(request) => (request.now_ns, request.op.clone()),
        other => panic!("{other:?}"),
    };
    let mut fixture = TestReplica::new(&[1]);
    fixture.round();
    fixture.apply_all();
    fixture.context.next_lease_end = Some(50);
    fixture.round_after(200);
    assert_eq!(fixture.apply_all(), [], "the previous leader may still be renewing leases");
    fixture.round_after(100);
    let commands = fixture.apply_all();
    assert_eq!(
        commands.iter().map(op).collect::<Vec<_>>(),
        [(77, Some(crate::keyspace::v3::request::V3Op::RestartLeases(())))]
    );
    fixture.context.next_lease_end = Some(78);
    fixture.round_after(100);
    assert_eq!(fixture.apply_all(), []);
    fixture.wall_ns = 78;
    fixture.round_after(100);
    let commands = fixture.apply_all();
    assert_eq!(
        commands.iter().map(op).collect::<Vec<_>>(),
        [(78, Some(crate::keyspace::v3::request::V3Op::ExpireLeases(10)))]
    );
}
