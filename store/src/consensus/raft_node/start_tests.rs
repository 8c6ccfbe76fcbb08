#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the startup check of the raft log with crashes at every step of a snapshot installation, and with
//! logs that have lost entries.

use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};

use super::super::{RaftNode, RaftNodeConfig};
use super::*;
use crate::storage::raft_log::mem::MemLog;

const OLD: Position = Position { index: 6, term: 1 };
const NEW: Position = Position { index: 20, term: 2 };

/// A log with the entries 4 to 6, all committed.
fn log() -> MemLog {
    let mut log = MemLog::new(Position { index: 3, term: 1 });
    let entries = (4..=OLD.index).map(|index| Entry { index, term: 1, ..Entry::default() });
    let hard_state = HardState { term: 1, commit: OLD.index, ..HardState::default() };
    log.append(entries.collect(), Some(&hard_state), true).unwrap();
    log
}

fn start(log: MemLog, applied: Position) -> Result<RaftNode<MemLog>, RaftNodeError> {
    let config =
        RaftNodeConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: Some(10) };
    RaftNode::new(&config, vec![1, 2, 3], applied, log)
}

fn mismatch(log: MemLog, applied: Position) -> LogMismatch {
    match start(log, applied).err() {
        Some(RaftNodeError::LogMismatch(mismatch)) => mismatch,
        other => panic!("{other:?}"),
    }
}

/// Returns the log as it is after a power loss during the installation of a snapshot.
fn marked() -> MemLog {
    let mut log = log();
    log.mark_install(Some(NEW)).unwrap();
    log.crash();
    log
}

/// Returns the log as it is after a power loss that follows the installation of a snapshot.
fn replaced() -> MemLog {
    let mut node = start(log(), OLD).unwrap();
    let mut message = Message { from: 2, to: 1, term: 2, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    let meta = message.mut_snapshot().mut_metadata();
    meta.index = NEW.index;
    meta.term = NEW.term;
    meta.set_conf_state(ConfState { voters: vec![1, 2, 3], ..ConfState::default() });
    node.step(message).unwrap();
    assert!(node.process().unwrap().unwrap().snapshot.is_some());
    let mut crashed_log = node.log().clone();
    crashed_log.crash();
    crashed_log
}

/// Returns the truncation position, the last index, and the position of the snapshot that is being installed.
fn bounds(log: &MemLog) -> (Position, u64, Option<Position>) {
    (log.truncated(), log.last_index(), log.installing())
}

#[test]
fn a_crash_while_installing_a_snapshot_leaves_the_old_or_the_new_state() {
    let during = marked();
    // The state was not replaced yet, so the log continues. The mark is removed, so that a later loss of
    // entries is not mistaken for the snapshot.
    let continued = start(during.clone(), OLD).unwrap();
    let mut log = continued.log().clone();
    log.crash();
    assert_eq!(bounds(&log), (Position { index: 3, term: 1 }, OLD.index, None));
    assert_eq!(
        mismatch(log, NEW),
        LogMismatch::TooShort { last: OLD.index, held: NEW.index, how: "applied" }
    );
    // The state was replaced, so the log is reset.
    let reset = start(during, NEW).unwrap();
    let mut log = reset.log().clone();
    log.crash();
    assert_eq!(bounds(&log), (NEW, NEW.index, None));
    assert_eq!(log.hard_state().term, 1, "the hard state must be preserved");
    // The log was replaced as well.
    let after = replaced();
    assert_eq!(bounds(&after), (NEW, NEW.index, None));
    start(after, NEW).unwrap();
}

#[test]
fn the_mark_is_valid_only_for_its_own_snapshot() {
    let marked = marked();
    for applied in
        [Position { index: 19, term: 2 }, Position { index: 21, term: 2 }, Position { index: 20, term: 1 }]
    {
        let held = applied.index;
        assert_eq!(
            mismatch(marked.clone(), applied),
            LogMismatch::TooShort { last: OLD.index, held, how: "applied" }
        );
    }
}

#[test]
fn a_log_that_has_lost_entries_is_refused() {
    let at = |index, term| Position { index, term };
    assert_eq!(mismatch(log(), at(8, 1)), LogMismatch::TooShort { last: 6, held: 8, how: "applied" });
    assert_eq!(mismatch(log(), at(5, 2)), LogMismatch::TermConflict { index: 5, log: 1, applied: 2 });
    assert_eq!(mismatch(log(), at(2, 1)), LogMismatch::Gap { log: 3, applied: 2 });
    let mut short = log();
    let hard_state = HardState { term: 1, commit: 9, ..HardState::default() };
    short.append(Vec::new(), Some(&hard_state), true).unwrap();
    assert_eq!(mismatch(short, OLD), LogMismatch::TooShort { last: 6, held: 9, how: "committed" });
    let texts = [mismatch(log(), at(8, 1)).to_string(), mismatch(log(), at(5, 2)).to_string()];
    assert!(texts[0].contains("ends with entry 6") && texts[1].contains("entry 5"), "{texts:?}");
}

#[test]
fn an_empty_log_begins_at_the_position_of_the_applied_state() {
    let node = start(MemLog::default(), OLD).unwrap();
    assert_eq!(node.log().truncated(), OLD);
}
