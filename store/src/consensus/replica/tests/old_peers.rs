//! Tests that a member refuses a peer whose feature level is too low, until that peer has been upgraded,
//! and sends each other peer only what it can decode.

use super::*;
use crate::wire::raft_message::{MIN_LEVEL, OWN_LEVEL};

fn receive(fixture: &mut TestReplica, kind: MessageType, level: u64) {
    fixture.step(kind, |message| raft_message::set_level(message, level));
    fixture.round();
}

/// Returns whether member 2 has been sent an entry with a command since the last call.
fn has_sent_commands(fixture: &mut TestReplica) -> bool {
    let appends = fixture.take_sent(MessageType::MsgAppend);
    let mut entries = appends.iter().filter(|append| append.to == 2).flat_map(|append| &append.entries);
    entries.any(|entry| !entry.data.is_empty())
}

#[test]
fn an_old_follower_gets_no_entries_and_commits_none_until_it_is_upgraded() {
    for level in [0, MIN_LEVEL - 1] {
        let mut fixture = TestReplica::new(&[1, 2, 3]);
        fixture.become_leader();
        let before = fixture.replica.committed();
        receive(&mut fixture, MessageType::MsgHeartbeatResponse, level);

        fixture.propose(1, 5000);
        fixture.round();
        fixture.acknowledge(before);
        fixture.round();
        fixture.acknowledge(before + 1);
        fixture.round();
        assert!(!has_sent_commands(&mut fixture));
        assert_eq!(fixture.replica.committed(), before);

        receive(&mut fixture, MessageType::MsgHeartbeatResponse, MIN_LEVEL);
        fixture.acknowledge(before);
        fixture.round();
        assert!(has_sent_commands(&mut fixture));
        fixture.acknowledge(before + 1);
        fixture.round();
        assert_eq!(fixture.replica.committed(), before + 1);
    }
}

#[test]
fn an_old_leader_is_not_followed_until_it_is_upgraded() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    receive(&mut fixture, MessageType::MsgHeartbeat, MIN_LEVEL - 1);
    fixture.append(START.index + 1, 1, "x");
    assert_eq!(fixture.replica.leadership().leader, 0);
    assert_eq!(fixture.replica.committed(), START.index);

    receive(&mut fixture, MessageType::MsgHeartbeat, MIN_LEVEL);
    assert_eq!(fixture.replica.leadership().leader, 2);
}

#[test]
fn the_vote_of_a_refused_member_counts_because_it_may_have_been_upgraded() {
    let mut fixture = TestReplica::new(&[1, 2]);
    receive(&mut fixture, MessageType::MsgHeartbeat, 0);
    fixture.become_leader();
    assert!(fixture.replica.leadership().is_leader);
}

#[test]
fn typed_messages_go_only_to_a_peer_that_has_sent_their_level_on_this_connection() {
    let mut fixture = TestReplica::new(&[1, 2, 3]);
    // Returns for each proposal of the next round whether it is typed.
    let forward = |fixture: &mut TestReplica, number| -> Vec<bool> {
        fixture.propose(number, 5000);
        let messages = fixture.replica.round(fixture.time(), &fixture.context).unwrap().messages;
        let proposals = messages.iter().filter(|message| message.is_proposal());
        proposals.map(|proposal| proposal.as_raft().is_none()).collect()
    };

    receive(&mut fixture, MessageType::MsgHeartbeat, MIN_LEVEL);
    assert_eq!(forward(&mut fixture, 1), [false]);
    receive(&mut fixture, MessageType::MsgHeartbeat, OWN_LEVEL);
    assert_eq!(forward(&mut fixture, 2), [true]);

    fixture.replica.report_connected(2);
    assert_eq!(forward(&mut fixture, 3), [false, false], "the peer may have been rolled back");
    receive(&mut fixture, MessageType::MsgHeartbeat, OWN_LEVEL);
    assert_eq!(forward(&mut fixture, 4), [true]);
}
