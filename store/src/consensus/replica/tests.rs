#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the rules of a replica one by one, in a single-member cluster or with the test acting as the other
//! members.

use raft::eraftpb::{Entry, HardState};

use super::*;
use crate::consensus::raft_node::CoreConfig;
use crate::logging::capture::LogCapture;
use crate::state_machine::MemberChange;
use crate::storage::raft_log::LogError;
use crate::storage::raft_log::mem::MemLog;

const START: Position = Position { index: 3, term: 1 };
const TICK: Duration = Duration::from_millis(100);
const MOST: Unapplied = Unapplied { entries: 64, bytes: 1 << 20 };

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
struct TestSurroundings {
    /// There is no connection to any member.
    cut_off: bool,
    next_expiry: Option<i64>,
    busy: bool,
    api: ClusterApi,
    next_lease_end: Option<i64>,
    missing_secret: Option<MissingSecret>,
    member_steps: Vec<RoleChange>,
    check: Option<Command>,
    pending_alarm: Option<Command>,
}

impl Surroundings for TestSurroundings {
    fn reaches(&self, _: u64) -> bool {
        !self.cut_off
    }
    fn next_expiry(&self) -> Option<i64> {
        self.next_expiry
    }
    fn next_lease_end(&self) -> Option<i64> {
        self.next_lease_end
    }
    fn renewable(&self, _: &Renewal) -> Result<Option<LeaseTimes>, StateBusy> {
        Ok(None)
    }
    fn is_awaited(&self, _: u64) -> bool {
        false
    }
    fn missing_secret(&self) -> Option<MissingSecret> {
        self.missing_secret.clone()
    }
    fn api(&self) -> ClusterApi {
        self.api
    }
    fn member_steps(&self) -> Vec<RoleChange> {
        self.member_steps.clone()
    }
    fn check(&self) -> Result<Option<Command>, StateBusy> {
        if self.busy { Err(StateBusy) } else { Ok(self.check.clone()) }
    }
    fn pending_alarm(&self) -> Result<Option<Command>, StateBusy> {
        if self.busy { Err(StateBusy) } else { Ok(self.pending_alarm.clone()) }
    }
}

struct TestReplica {
    replica: Replica<CountedLog, NumberedReader>,
    around: TestSurroundings,
    sent: Vec<Message>,
    now: Instant,
    wall_ns: i64,
}

#[expect(clippy::disallowed_methods, reason = "a point to count from; only differences matter")]
fn begin() -> Instant {
    Instant::now()
}

impl TestReplica {
    fn new(voters: &[u64]) -> TestReplica {
        let config =
            CoreConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: Some(10) };
        let mut core = Core::new(&config, voters.to_vec(), START, CountedLog::default()).unwrap();
        if voters == [1] {
            core.campaign();
        }
        let settings = ReplicaSettings {
            lease_checkpoints: false,
            member: 1,
            tick: TICK,
            start: 7,
            cluster_version: "3.5.0",
            check_period: Some(4 * TICK),
            catch_up_entries: 2,
            max_unapplied: MOST,
            request_timeout: Duration::from_secs(5),
            strict_removals: true,
            expire_most: 10,
        };
        let now = begin();
        let replica = Replica::new(core, START.index, settings, now);
        let around = TestSurroundings { api: ClusterApi::V3, ..TestSurroundings::default() };
        TestReplica { replica, around, sent: Vec::new(), now, wall_ns: 77 }
    }

    fn time(&self) -> Now {
        Now { monotonic: self.now, wall_ns: self.wall_ns, steady_ns: self.wall_ns }
    }

    fn round(&mut self) -> RoundResult {
        let now = self.time();
        let mut result = self.replica.round(now, &self.around).unwrap();
        self.sent.append(&mut result.messages);
        result
    }

    fn later(&mut self, millis: u64) -> RoundResult {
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

    /// An append from member 2, the leader, with `count` committed entries from index `first` on.
    fn append_message(&mut self, first: u64, count: u64, text: &str) {
        let term_of = |index| if index <= START.index { START.term } else { 2 };
        let data = TestReplica::command(first, text);
        let entry = |index| Entry { index, term: 2, data: data.clone().into(), ..Entry::default() };
        self.step(MessageType::MsgAppend, |message| {
            (message.index, message.log_term) = (first - 1, term_of(first - 1));
            message.commit = first + count - 1;
            message.set_entries((first..first + count).map(entry).collect::<Vec<_>>().into());
        });
    }

    fn append(&mut self, first: u64, count: u64, text: &str) {
        self.append_message(first, count, text);
        self.round();
    }

    /// Makes this member the leader, with the vote of member 2, which has its entries.
    fn lead_with_two(&mut self) {
        while self.sent(MessageType::MsgRequestPreVote).is_empty() {
            self.later(100);
        }
        self.step(MessageType::MsgRequestPreVoteResponse, |_| ());
        self.round();
        self.step(MessageType::MsgRequestVoteResponse, |_| ());
        assert!(self.round().leadership.is_some_and(|new| new.leads && new.term == 2));
        let last = self.replica.log().last_index();
        self.answer(last);
        self.round();
    }

    /// Member 2 acknowledges the entries up to `index`.
    fn answer(&mut self, index: u64) {
        self.step(MessageType::MsgAppendResponse, |message| message.index = index);
    }

    /// Takes the work for the apply thread. Returns its commands in order, and the index of the last entry.
    fn work(&mut self) -> (Vec<CommandWithId>, u64) {
        let (mut commands, mut last) = (Vec::new(), 0);
        while let Some(work) = self.replica.tasks().pop_front() {
            let ApplyTask::Apply(entries) = work else { panic!("no snapshot is wanted") };
            last = entries.last().unwrap().index;
            let data = entries.iter().filter(|entry| !entry.data.is_empty());
            commands.extend(data.map(|entry| CommandWithId::decode(&entry.data).unwrap()));
        }
        (commands, last)
    }

    /// Applies all waiting entries and returns their commands.
    fn apply_all(&mut self) -> Vec<Command> {
        let (commands, last) = self.work();
        self.replica.note_applied(last);
        commands.into_iter().map(|envelope| envelope.command).collect()
    }

    fn numbers(&mut self) -> Vec<u64> {
        self.work().0.iter().map(|envelope| envelope.id.number).collect()
    }

    fn step(&mut self, kind: MessageType, fill: impl FnOnce(&mut Message)) {
        let mut message = Message { from: 2, to: 1, term: 2, ..Message::default() };
        message.set_msg_type(kind);
        fill(&mut message);
        let now = self.time();
        self.replica.step(message, now);
    }

    fn sent(&mut self, kind: MessageType) -> Vec<Message> {
        self.sent.drain(..).filter(|message| message.get_msg_type() == kind).collect()
    }
}

#[test]
fn proposals_of_one_round_are_written_together() {
    let mut stage = TestReplica::new(&[1]);
    assert!(stage.round().leadership.is_some_and(|new| new.leads));
    let writes = stage.replica.log().1;
    (1..=100).for_each(|number| stage.propose(number, 1000));
    stage.round();
    assert_eq!(stage.numbers(), (1..=100).collect::<Vec<_>>());
    assert_eq!(stage.replica.log().1, writes + 1);
}

#[test]
fn proposals_wait_for_a_leader_until_their_deadline() {
    let mut stage = TestReplica::new(&[1, 2]);
    stage.propose(1, 150);
    stage.propose(2, 5000);
    stage.round();
    stage.later(200);
    assert!(stage.sent(MessageType::MsgPropose).is_empty());
    stage.step(MessageType::MsgHeartbeat, |_| ());
    assert_eq!(stage.round().leadership.unwrap().leader, 2);
    let passed_on = stage.sent(MessageType::MsgPropose);
    let entries: Vec<_> = passed_on.iter().flat_map(|message| message.entries.iter()).collect();
    assert_eq!(entries.len(), 1, "the first one's deadline had passed; the second leaves in the same round");
    assert_eq!(CommandWithId::decode(&entries[0].data).unwrap().id.number, 2);
}

#[test]
fn proposals_wait_for_a_connection_to_the_leader() {
    let mut stage = TestReplica::new(&[1, 2]);
    stage.step(MessageType::MsgHeartbeat, |_| ());
    stage.round();
    stage.around.cut_off = true;
    stage.propose(1, 5000);
    stage.round();
    assert!(stage.sent(MessageType::MsgPropose).is_empty(), "it would be lost");
    stage.around.cut_off = false;
    stage.later(100);
    assert_eq!(stage.sent(MessageType::MsgPropose).len(), 1);
}

/// A leader that has just been restarted does not know yet who leads, and others still send it their proposals.
#[test]
fn a_member_without_a_leader_keeps_what_it_is_sent_for_a_while() {
    let mut stage = TestReplica::new(&[1, 2, 3]);
    let forward = |stage: &mut TestReplica, number| {
        let data = TestReplica::command(number, "").into();
        stage.step(MessageType::MsgPropose, |message| {
            message.from = 3;
            message.term = 0;
            message.set_entries(vec![Entry { data, ..Entry::default() }].into());
        });
    };
    forward(&mut stage, 1);
    (0..6).for_each(|_| drop(stage.later(900)));
    forward(&mut stage, 2);
    stage.later(100);
    assert!(stage.sent(MessageType::MsgPropose).is_empty());
    stage.step(MessageType::MsgHeartbeat, |message| message.term = 100);
    stage.round();
    let passed_on = stage.sent(MessageType::MsgPropose);
    let numbers = passed_on.iter().flat_map(|message| message.entries.iter());
    let numbers: Vec<_> =
        numbers.map(|entry| CommandWithId::decode(&entry.data).unwrap().id.number).collect();
    assert_eq!(numbers, [2], "the client of the first one has given up");
}

#[test]
fn proposals_beyond_the_limit_are_refused() {
    let mut stage = TestReplica::new(&[1, 2]);
    (0..4100).for_each(|number| stage.propose(number, 1000));
    let refused = stage.round().refused;
    assert_eq!(refused, [4096, 4097, 4098, 4099]);
}

#[test]
fn a_proposal_gives_up_its_memory_when_it_enters_the_log() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    let memory = std::sync::Arc::new(());
    let (id, command) = (RequestId { member: 1, number: 1 }, Command::Check(None));
    let (data, deadline) =
        (CommandWithId { id, command }.encode().into(), stage.now + Duration::from_secs(1));
    stage.replica.propose(Proposal {
        number: 1,
        data,
        ttl_ns: None,
        deadline,
        renewal: None,
        memory: Some(memory.clone()),
    });
    assert_eq!(std::sync::Arc::strong_count(&memory), 2);
    stage.round();
    assert_eq!(std::sync::Arc::strong_count(&memory), 1, "new writes would wait for the log's cache");
}

#[test]
fn a_proposal_that_finds_no_leader_gives_up_its_memory_at_its_deadline() {
    let mut stage = TestReplica::new(&[1, 2]);
    let memory = std::sync::Arc::new(());
    stage.replica.propose(Proposal {
        number: 1,
        data: TestReplica::command(1, "x").into(),
        ttl_ns: None,
        deadline: stage.now + Duration::from_millis(150),
        renewal: None,
        memory: Some(memory.clone()),
    });
    stage.later(100);
    assert_eq!(std::sync::Arc::strong_count(&memory), 2);
    stage.later(100);
    assert_eq!(std::sync::Arc::strong_count(&memory), 1);
}

#[test]
fn proposals_wait_while_applying_is_behind() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    for number in 0..100 {
        stage.propose(number, 1000);
        stage.round();
    }
    // The first of the 64 entries is the empty one of the new leader.
    let (first, last) = stage.work();
    assert_eq!(first.len(), 63);
    stage.round();
    assert_eq!(
        stage.numbers().len(),
        0,
        "entries that are queued for the apply thread still count as unapplied"
    );
    assert!(stage.replica.waits_for_apply());
    stage.replica.note_applied(last);
    assert!(stage.replica.next_tick() <= stage.now, "the next round is due at once");
    stage.round();
    assert_eq!(first.len() + stage.numbers().len(), 100);
}

/// An election reads the entries after the last one that raft knows to be applied.
#[test]
fn the_log_is_compacted_only_up_to_the_index_that_raft_knows_to_be_applied() {
    let mut stage = TestReplica::new(&[1, 2]);
    // Each entry is larger than the part of the log that is kept for briefly unreachable members.
    stage.append(4, 20, &"v".repeat(2 << 20));
    let (_, last) = stage.work();
    stage.replica.note_applied(10);
    stage.replica.shrink(last);
    assert_eq!(stage.replica.log().truncated().index, 10);
    stage.step(MessageType::MsgTimeoutNow, |_| ());
    stage.round();
    stage.replica.note_applied(last);
    stage.replica.shrink(last);
    assert_eq!(stage.replica.log().truncated().index, last);
}

#[test]
fn an_expired_proposal_is_dropped_when_applying_has_caught_up() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    for number in 0..80 {
        stage.propose(number, 150);
        stage.round();
    }
    let (first, last) = stage.work();
    assert!(first.len() < 80);
    stage.propose(80, 1000);
    stage.now += Duration::from_millis(500);
    stage.replica.note_applied(last);
    stage.round();
    assert_eq!(stage.numbers(), [80], "the clients of the other proposals have timed out");
}

#[test]
fn a_follower_takes_no_entries_while_applying_is_behind() {
    let mut stage = TestReplica::new(&[1, 2]);
    for index in 4..1000 {
        stage.append(index, 1, "");
    }
    let (_, last) = stage.work();
    assert_eq!(last, 3 + MOST.entries);
    stage.sent(MessageType::MsgAppendResponse);
    stage.step(MessageType::MsgHeartbeat, |message| message.commit = last);
    stage.round();
    assert_eq!(stage.sent(MessageType::MsgHeartbeatResponse).len(), 1, "heartbeats are still answered");
    // Entries are accepted again only when the backlog is below half of the limit.
    stage.replica.note_applied(4);
    stage.append(last + 1, 1, "");
    assert_eq!(stage.replica.log().last_index(), last);
    stage.replica.note_applied(4 + MOST.entries / 2);
    stage.append(last + 1, 1, "");
    assert_eq!(stage.replica.log().last_index(), last + 1);
    stage.replica.note_applied(last);
    // The leader finds out which entries are missing.
    stage.append(last + 3, 1, "");
    let answers = stage.sent(MessageType::MsgAppendResponse);
    assert!(answers.last().is_some_and(|answer| answer.reject && answer.reject_hint == last + 1));
    stage.append(last + 2, 2, "");
    assert_eq!(stage.replica.log().last_index(), last + 3);
}

#[test]
fn the_backlog_is_limited_by_bytes_also_within_a_round() {
    let mut stage = TestReplica::new(&[1, 2]);
    for index in 4..40 {
        stage.append_message(index, 1, &"x".repeat(100 << 10));
    }
    stage.round();
    assert_eq!(stage.replica.log().last_index(), 3 + 11, "eleven are more than a mebibyte");
}

#[test]
fn forwarded_proposals_wait_too() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    let pass_on = |stage: &mut TestReplica, number, value: &str| {
        let data = TestReplica::command(number, value).into();
        stage.step(MessageType::MsgPropose, |message| {
            message.term = 0;
            message.set_entries(vec![Entry { data, ..Entry::default() }].into());
        });
        stage.round();
    };
    (0..100).for_each(|number| pass_on(&mut stage, number, ""));
    let (first, last) = stage.work();
    assert_eq!(first.len(), 63);
    stage.replica.note_applied(last);
    stage.round();
    assert_eq!(first.len() + stage.numbers().len(), 100);
    // The queue holds at most 16 MiB, in addition to the entries that are accepted until the backlog is full.
    (0..400).for_each(|number| pass_on(&mut stage, number, &"x".repeat(100 << 10)));
    let mut kept = 0;
    loop {
        let (some, last) = stage.work();
        if some.is_empty() {
            break;
        }
        kept += some.len();
        stage.replica.note_applied(last);
        stage.round();
    }
    assert!((150..300).contains(&kept), "{kept}");
}

#[test]
fn a_leader_that_has_stopped_applying_transfers_leadership() {
    let mut stage = TestReplica::new(&[1, 2]);
    stage.lead_with_two();
    let handed_over = |stage: &mut TestReplica| stage.sent(MessageType::MsgTimeoutNow).len();
    // Time passes, and the only messages from the other member are those that keep this one leader.
    let pass = |stage: &mut TestReplica, ticks: u32| {
        let mut times = 0;
        for _ in 0..ticks {
            let last = stage.replica.log().last_index();
            stage.answer(last);
            stage.later(100);
            times += handed_over(stage);
        }
        times
    };
    assert_eq!(pass(&mut stage, 40), 0, "nothing waits to be applied but its first entry");
    (0..100).for_each(|number| stage.propose(number, 1000));
    stage.round();
    let last = stage.replica.log().last_index();
    stage.answer(last);
    stage.round();
    assert!(stage.replica.is_behind());
    assert_eq!(pass(&mut stage, 25), 0);
    stage.replica.note_applied(5);
    assert_eq!(pass(&mut stage, 25), 0, "progress restarts the timer");
    assert_eq!(pass(&mut stage, 10), 1);
    stage.replica.note_applied(last);
    assert_eq!(pass(&mut stage, 100), 0);
}

#[test]
fn a_read_is_served_when_the_state_is_applied_up_to_the_confirmed_index() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    stage.propose(1, 1000);
    stage.round();
    let (_, last) = stage.work();
    stage.replica.read(NumberedReader(2));
    stage.replica.read(NumberedReader(3));
    stage.round();
    assert!(stage.replica.waits_for_apply());
    assert_eq!(stage.replica.note_applied(last - 1), []);
    assert_eq!(stage.replica.note_applied(last), [NumberedReader(2)], "the disconnected reader is dropped");
}

#[test]
fn an_unanswered_read_request_is_repeated_and_later_reads_share_the_next_one() {
    let mut stage = TestReplica::new(&[1, 2]);
    stage.step(MessageType::MsgHeartbeat, |_| ());
    stage.replica.read(NumberedReader(2));
    stage.round();
    let first = stage.sent(MessageType::MsgReadIndex);
    assert_eq!(first.len(), 1);
    stage.replica.read(NumberedReader(4));
    stage.later(299);
    assert!(stage.sent(MessageType::MsgReadIndex).is_empty());
    stage.later(1);
    let again = stage.sent(MessageType::MsgReadIndex);
    assert_eq!(again[0].entries[0].data, first[0].entries[0].data);
    assert_eq!(CLOSED_READERS.take(), [2], "a batch stays open until its request is sent");
    stage.step(MessageType::MsgReadIndexResp, |message| {
        message.index = 3;
        message.entries = first[0].entries.clone();
    });
    stage.round();
    assert_eq!(stage.replica.note_applied(3), [NumberedReader(2)], "reader 4 arrived after the request");
    assert_eq!(stage.sent(MessageType::MsgReadIndex).len(), 1, "reader 4 gets its own request");
}

#[test]
fn a_leader_first_sets_the_version_and_then_proposes_expiry() {
    let mut stage = TestReplica::new(&[1]);
    stage.around.api = ClusterApi::Undecided;
    stage.propose(1, 1000);
    stage.round();
    stage.later(TICK.as_millis().try_into().unwrap());
    let commands: Vec<Command> = stage.work().0.into_iter().map(|envelope| envelope.command).collect();
    assert_eq!(commands[0], Command::SetClusterVersion("3.5.0".into()));
    stage.later(500);
    assert!(stage.numbers().is_empty(), "nothing expires");
    stage.around.next_expiry = Some(1000);
    let mut commands = Vec::new();
    for _ in 0..10 {
        stage.later(100);
        commands.extend(stage.apply_all());
    }
    assert_eq!(commands, vec![Command::Expire { now_ns: 77, most: 10 }; 2]);
}

#[test]
fn remaining_expired_keys_are_removed_at_once_with_the_same_time() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    stage.apply_all();
    stage.around.next_expiry = Some(70);
    stage.later(500);
    assert!(stage.replica.waits_for_apply(), "the apply thread must trigger the next round");
    let entry = Command::Expire { now_ns: 77, most: 10 };
    for _ in 0..5 {
        assert!(stage.replica.next_tick() > stage.now, "only one entry is in flight");
        stage.round();
        assert_eq!(stage.apply_all(), std::slice::from_ref(&entry));
        assert!(stage.replica.next_tick() <= stage.now, "the next entry is due at once");
        stage.wall_ns = 30;
        stage.round();
    }
    assert_eq!(stage.apply_all(), [entry]);
    stage.around.next_expiry = Some(78);
    stage.round();
    assert_eq!(stage.apply_all(), [], "keys that expire later wait for the next period");
    assert!(!stage.replica.waits_for_apply() && stage.replica.next_tick() > stage.now);
}

#[test]
fn a_locked_state_is_read_at_the_next_tick() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    stage.apply_all();
    stage.around.check = Some(Command::Check(None));
    stage.around.busy = true;
    (0..10).for_each(|_| drop(stage.later(100)));
    assert_eq!(stage.apply_all(), []);
    stage.around.busy = false;
    stage.later(100);
    assert_eq!(stage.apply_all(), [Command::Check(None)]);
}

#[test]
fn an_undecodable_proposal_from_a_peer_is_refused() {
    let command =
        || CommandWithId { id: RequestId { member: 2, number: 5 }, command: Command::Check(None) }.encode();
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    stage.work();
    let mut proposed = |data: &[Vec<u8>]| {
        let last = stage.replica.log().last_index();
        stage.step(MessageType::MsgPropose, |message| {
            // Like a proposal that a follower forwards, it has no term.
            message.term = 0;
            let entry = |data: &Vec<u8>| Entry { data: data.clone().into(), ..Entry::default() };
            message.set_entries(data.iter().map(entry).collect::<Vec<_>>().into());
        });
        stage.round();
        stage.replica.log().last_index() - last
    };
    assert_eq!(proposed(&[command()]), 1, "a proposal from a peer is taken");
    assert_eq!(proposed(&[vec![9, 9]]), 0);
    assert_eq!(proposed(&[command(), vec![9, 9]]), 0, "one invalid entry invalidates the whole message");
    let last = stage.replica.log().last_index();
    stage.step(MessageType::MsgPropose, |message| {
        message.term = 0;
        let (data, context) = (command().into(), vec![0; 1 << 20].into());
        message.set_entries(vec![Entry { data, context, ..Entry::default() }].into());
    });
    stage.round();
    assert_eq!(stage.replica.log().last_index(), last, "an entry with an oversized context is refused");
}

/// Returns the log output that is produced while `act` runs.
fn logged(act: impl FnOnce()) -> String {
    let told = LogCapture::start();
    act();
    told.text()
}

#[test]
fn repeated_invalid_messages_are_logged_once_in_a_while() {
    let mut stage = TestReplica::new(&[1, 2]);
    let thousand = |stage: &mut TestReplica| {
        logged(|| {
            for _ in 0..1000 {
                stage.step(MessageType::MsgTransferLeader, |_| ());
                stage.step(MessageType::MsgPropose, |message| {
                    message.term = 0;
                    message.set_entries(vec![Entry { data: vec![9, 9].into(), ..Entry::default() }].into());
                });
                // The raft crate itself logs a warning about this one.
                stage.step(MessageType::MsgReadIndexResp, |_| ());
                stage.round();
            }
        })
    };
    let count = |log: &str| {
        ["leadership transfer", "not a valid command", "MsgReadIndexResp"]
            .map(|text| log.lines().filter(|line| line.contains(text)).count())
    };
    assert_eq!(count(&thousand(&mut stage)), [1, 1, 1]);
    assert_eq!(count(&thousand(&mut stage)), [0, 0, 0]);
    for _ in 0..301 {
        stage.later(100);
    }
    stage.step(MessageType::MsgHeartbeat, |_| ());
    let log = thousand(&mut stage);
    assert_eq!(count(&log), [1, 1, 1]);
    assert_eq!(log.matches("held_back=1999").count(), 3, "{log}");
}

#[test]
fn a_leader_proposes_periodic_checks_and_every_member_its_own_alarms() {
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    stage.work();
    stage.around.check = Some(Command::Check(None));
    let mut commands = Vec::new();
    for _ in 0..12 {
        stage.later(TICK.as_millis().try_into().unwrap());
        commands.extend(stage.work().0.into_iter().map(|envelope| envelope.command));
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
    follower.around.check = Some(Command::Check(None));
    follower.around.pending_alarm = Some(pending_alarm.clone());
    let mut proposed = Vec::new();
    for _ in 0..25 {
        follower.later(100);
        follower.step(MessageType::MsgHeartbeat, |_| ());
        for message in follower.sent(MessageType::MsgPropose) {
            proposed.extend(
                message.entries.iter().map(|entry| CommandWithId::decode(&entry.data).unwrap().command),
            );
        }
    }
    assert_eq!(
        proposed,
        [pending_alarm.clone(), pending_alarm],
        "the alarm is repeated until it is applied, and a follower proposes no checks"
    );
}

/// The operator would be surprised if the removal happened later, when a member is reachable again.
#[test]
fn a_removal_without_a_majority_of_others_is_withdrawn() {
    let mut stage = TestReplica::new(&[1, 2, 3]);
    stage.lead_with_two();
    stage.apply_all();
    stage.around.member_steps = vec![RoleChange::Remove(2)];
    let mut pass = |ticks: u32| {
        let mut commands = Vec::new();
        for _ in 0..ticks {
            stage.later(100);
            let last = stage.replica.log().last_index();
            stage.answer(last);
            stage.round();
            commands.extend(stage.apply_all());
        }
        commands.retain(|command| matches!(command, Command::Members(_)));
        commands
    };
    assert_eq!(pass(20), []);
    assert_eq!(pass(10), [Command::Members(MemberChange::Keep { id: 2 })]);
}

#[test]
fn a_follower_keeps_the_clock_of_the_leader_that_tells_it() {
    let mut stage = TestReplica::new(&[1, 2]);
    let leader_ns = stage.wall_ns + 120_000_000_000;
    stage.step(MessageType::MsgHeartbeat, |message| raft_message::set_clock(message, leader_ns));
    let ahead_ns = stage.replica.leader_ahead_ns();
    assert!((120_000_000_000..121_000_000_000).contains(&ahead_ns), "{ahead_ns}");
    // A leader of the first release sends heartbeats without its clock.
    stage.step(MessageType::MsgHeartbeat, |_| ());
    assert_eq!(stage.replica.leader_ahead_ns(), 0);
}

#[test]
fn the_version_rises_once_every_member_applies_requests_of_the_v3_api() {
    let mut stage = TestReplica::new(&[1, 2]);
    stage.around.api = ClusterApi::V2;
    stage.lead_with_two();
    let mut versions = |has_v3: bool| {
        stage.step(MessageType::MsgHeartbeatResponse, |message| {
            if has_v3 {
                raft_message::set_level(message, raft_message::V3);
            }
        });
        stage.later(100);
        let last = stage.replica.log().last_index();
        stage.answer(last);
        stage.round();
        stage.apply_all()
    };
    assert_eq!(versions(false), [], "member 2 is of the first release");
    assert_eq!(versions(true), [Command::SetClusterVersion("3.5.0".into())]);
    assert_eq!(versions(true), [], "the version is proposed only once");
}

#[test]
fn a_missing_secret_is_drawn_when_every_member_can_apply_it() {
    let mut stage = TestReplica::new(&[1, 2]);
    stage.around.missing_secret = Some(MissingSecret { new: vec![7], is_urgent: false });
    stage.lead_with_two();
    let mut secrets = |level: Option<u64>| {
        if let Some(level) = level {
            stage.step(MessageType::MsgHeartbeatResponse, |message| raft_message::set_level(message, level));
        }
        stage.later(100);
        let last = stage.replica.log().last_index();
        stage.answer(last);
        stage.round();
        let is_one = |command: &Command| matches!(command, Command::V3(_));
        stage.apply_all().into_iter().filter(is_one).count()
    };
    assert_eq!(secrets(None), 0, "member 2 may run an earlier release");
    assert_eq!(secrets(Some(raft_message::V3)), 0, "member 2 does not support secrets");
    assert_eq!(secrets(Some(raft_message::SECRETS)), 1);
}

#[test]
fn after_a_restore_the_secret_waits_for_nobody() {
    let mut stage = TestReplica::new(&[1, 2, 3]);
    stage.around.missing_secret = Some(MissingSecret { new: vec![7], is_urgent: true });
    stage.lead_with_two();
    stage.apply_all();
    stage.later(100);
    let last = stage.replica.log().last_index();
    stage.answer(last);
    stage.round();
    assert!(stage.apply_all().iter().any(|command| matches!(command, Command::V3(_))));
}

#[test]
fn a_new_leader_restarts_the_time_of_leases_before_any_ends() {
    let op = |command: &Command| match command {
        Command::V3(request) => (request.now_ns, request.op.clone()),
        other => panic!("{other:?}"),
    };
    let mut stage = TestReplica::new(&[1]);
    stage.round();
    stage.apply_all();
    stage.around.next_lease_end = Some(50);
    stage.later(100);
    let commands = stage.apply_all();
    assert_eq!(
        commands.iter().map(op).collect::<Vec<_>>(),
        [(77, Some(crate::keyspace::v3::request::V3Op::RestartLeases(())))]
    );
    stage.around.next_lease_end = Some(78);
    stage.later(100);
    assert_eq!(stage.apply_all(), []);
    stage.wall_ns = 78;
    stage.later(100);
    let commands = stage.apply_all();
    assert_eq!(
        commands.iter().map(op).collect::<Vec<_>>(),
        [(78, Some(crate::keyspace::v3::request::V3Op::EndLeases(10)))]
    );
}
