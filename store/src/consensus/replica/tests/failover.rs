//! Tests what a member does with its clients' requests when the leader changes.

use super::*;

fn heartbeat(fixture: &mut TestReplica, from: u64, term: u64) -> RoundResult {
    fixture.step(MessageType::MsgHeartbeat, |message| {
        message.from = from;
        message.term = term;
    });
    fixture.round()
}

/// Returns a member that has forwarded the writes 1, 2 and 3 to member 2, the leader.
fn follower_with_writes() -> TestReplica {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    heartbeat(&mut fixture, 2, 2);
    (1..=3).for_each(|number| fixture.propose(number, 5000));
    fixture.round();
    assert_eq!(take_forwarded(&mut fixture), [1, 2, 3]);
    fixture
}

fn take_forwarded(fixture: &mut TestReplica) -> Vec<u64> {
    let entries = fixture.take_sent(MessageType::MsgPropose).into_iter().flat_map(|message| message.entries);
    entries.map(|entry| CommandWithId::decode_id(&entry.data).unwrap().number).collect()
}

/// Lets member 3 lead term 3, and commit write 1 of the previous term with its first entry.
fn commit_in_next_term(fixture: &mut TestReplica, after: Position) {
    heartbeat(fixture, 3, 3);
    assert!(take_forwarded(fixture).is_empty(), "the new leader may still have the writes");
    let data = TestReplica::command(1, "x").into();
    let entries = vec![
        Entry { index: after.index + 1, term: 2, data, ..Entry::default() },
        Entry { index: after.index + 2, term: 3, ..Entry::default() },
    ];
    fixture.step(MessageType::MsgAppend, |message| {
        message.from = 3;
        message.term = 3;
        message.index = after.index;
        message.log_term = after.term;
        message.commit = after.index + 2;
        message.set_entries(entries.into());
    });
    fixture.round();
    assert_eq!(fixture.replica.committed(), after.index + 2);
}

#[test]
fn only_a_lost_write_whose_client_still_waits_is_repeated() {
    let mut fixture = follower_with_writes();
    fixture.context.cancelled = vec![3];
    commit_in_next_term(&mut fixture, START);
    assert_eq!(take_forwarded(&mut fixture), [2]);
}

#[test]
fn a_cancelled_write_is_not_sent_on_a_new_connection() {
    let mut fixture = follower_with_writes();
    fixture.context.cancelled = vec![2];
    fixture.replica.report_connected(2);
    fixture.round();
    assert_eq!(take_forwarded(&mut fixture), [1, 3]);
}

#[test]
fn a_write_that_is_cancelled_while_it_waits_for_a_leader_is_never_sent() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    (1..=3).for_each(|number| fixture.propose(number, 5000));
    fixture.round();
    fixture.context.cancelled = vec![2];
    heartbeat(&mut fixture, 2, 2);
    assert_eq!(take_forwarded(&mut fixture), [1, 3]);
}

#[test]
fn a_newer_write_does_not_overtake_a_forwarded_one_that_the_leader_holds() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    fixture.become_leader();
    fixture.take_commands();

    // Raft accepts no entry during a leadership transfer.
    fixture.replica.transfer_leadership(Some(&[3]));
    fixture.step(MessageType::MsgPropose, |message| {
        let data = TestReplica::command(1, "old").into();
        message.term = 0;
        message.set_entries(vec![Entry { data, ..Entry::default() }].into());
    });
    fixture.round();

    fixture.replica.report_stopped(3);
    fixture.propose(2, 5000);
    fixture.round();
    fixture.acknowledge(fixture.replica.log().last_index());
    fixture.round();
    assert_eq!(fixture.take_request_numbers(), [1, 2]);
}

#[test]
fn a_write_that_a_snapshot_may_contain_is_not_repeated() {
    let mut fixture = follower_with_writes();
    let position = Position { index: 20, term: 2 };
    fixture.step(MessageType::MsgSnapshot, |message| {
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = position.index;
        metadata.term = position.term;
        metadata.mut_conf_state().voters = vec![1, 2, 3];
    });
    fixture.round();
    commit_in_next_term(&mut fixture, position);
    assert!(take_forwarded(&mut fixture).is_empty());
}

#[test]
fn a_pending_read_is_repeated_as_soon_as_the_new_leader_can_answer() {
    let mut fixture = follower_with_writes();
    fixture.replica.read(NumberedReader(2));
    fixture.round();
    commit_in_next_term(&mut fixture, START);
    let requests = fixture.take_sent(MessageType::MsgReadIndex);
    assert_eq!(requests.iter().map(|request| request.to).collect::<Vec<_>>(), [3]);
}

#[test]
fn a_transfer_to_a_member_that_has_stopped_does_not_hold_up_writes() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    fixture.become_leader();
    fixture.replica.transfer_leadership(Some(&[3]));
    fixture.replica.report_stopped(3);
    let last = fixture.replica.log().last_index();
    fixture.propose(1, 5000);
    fixture.round();
    assert_eq!(fixture.replica.log().last_index(), last + 1);
}

#[test]
fn clients_learn_of_a_missing_leader_only_if_the_election_takes_long() {
    let mut fixture = follower_with_writes();
    fixture.replica.report_stopped(2);
    assert_eq!(fixture.round().leadership, None);
    assert_eq!(heartbeat(&mut fixture, 3, 3).leadership.unwrap().leader, 3);
    fixture.replica.report_stopped(3);
    assert_eq!(fixture.round().leadership, None);
    assert_eq!(fixture.round_after(1000).leadership.unwrap().leader, 0);
}
