//! Kills a process while it writes the checkpoint (the applied state on disk). The state that is loaded
//! afterwards must be one that really existed, and must not be older than the last checkpoint sync.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use store::keyspace::v2::TreeOp;
use store::state_machine::Machine;
use store::state_machine::membership::{Member, Membership};
use store::storage::checkpoint::sled::SledState;
use store::storage::checkpoint::{Delta, MemberIdentity, StateStore};
use weft_test_support::wait::{TIMEOUT, wait_for};

const IDENTITY: MemberIdentity = MemberIdentity { cluster_id: 1, member_id: 2 };
/// The environment variable that makes the test binary act as the child process, and names its directory.
const DIR_VARIABLE: &str = "WEFT_TEST_CHECKPOINT_DIR";
/// The number of times that the child process is killed.
const KILLS: u64 = 25;
/// The number of operations between two checkpoint writes.
const OPERATIONS: u64 = 1500;
/// The number of key names that the operations use.
const KEYS: u64 = 2500;
/// The number of checkpoint writes between two checkpoint syncs.
const WRITES: u64 = 3;

fn fresh() -> Machine {
    let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
    Machine::bootstrap(Membership::bootstrap(vec![member]))
}

/// Applies operation `n` of a deterministic sequence.
fn apply(machine: &mut Machine, n: u64) {
    let mixed = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    let path = format!("/1/d{}/k{}", mixed % 7, mixed % KEYS);
    let op = if mixed.is_multiple_of(11) {
        TreeOp::Delete { path, dir: false, recursive: false }
    } else {
        TreeOp::Set { path, dir: false, value: format!("{n:0100}"), expires_ns: None, refresh: false }
    };
    let _ = machine.tree.apply(&op);
    machine.applied.index = n;
}

fn open(dir: &Path) -> SledState {
    SledState::open(dir).unwrap()
}

/// The child process: writes the checkpoint in a loop, and records the index of each checkpoint sync in the
/// file `durable`.
#[test]
fn writes_until_it_is_killed() {
    let Some(dir) = std::env::var_os(DIR_VARIABLE) else { return };
    let dir = Path::new(&dir);
    let mut state = open(&dir.join("image"));
    let mut machine = if let Some((_, machine)) = state.load().unwrap() {
        machine
    } else {
        let machine = fresh();
        state.replace(IDENTITY, &machine.freeze()).unwrap();
        machine
    };
    machine.tree.take_dirty();
    loop {
        for _ in 0..WRITES {
            let since = machine.tree.index();
            let begin = machine.applied.index + 1;
            (begin..begin + OPERATIONS).for_each(|n| apply(&mut machine, n));
            state.write(&Delta::take(&mut machine, since)).unwrap();
            if state.needs_rewrite() {
                state.replace(IDENTITY, &machine.freeze()).unwrap();
            }
        }
        state.sync().unwrap();
        let temp_file = dir.join("durable.new");
        std::fs::write(&temp_file, machine.applied.index.to_string()).unwrap();
        std::fs::rename(&temp_file, dir.join("durable")).unwrap();
    }
}

#[test]
#[ignore = "slow: tests/run"]
fn sigkill_leaves_a_consistent_checkpoint_no_older_than_the_last_sync() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = fresh();
    let initial_index = expected.applied.index;
    let read_durable = || -> u64 {
        std::fs::read_to_string(dir.path().join("durable")).map_or(0, |note| note.parse().unwrap())
    };
    for kill in 0..KILLS {
        let before = read_durable();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "checkpoint_crash::writes_until_it_is_killed"])
            .env(DIR_VARIABLE, dir.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // Vary the moment of the kill. Some delays start at a checkpoint sync, so that on a slow machine not
        // all kills happen during startup.
        let (has_begun, pause_ms) = if kill % 4 == 3 {
            let written = wait_for("a durable write", TIMEOUT, || {
                anyhow::ensure!(read_durable() > before, "still at {before}");
                Ok(())
            });
            (written, 0)
        } else {
            (Ok(()), 150)
        };
        std::thread::sleep(Duration::from_millis(pause_ms + kill * 37 % 200));
        child.kill().unwrap();
        child.wait().unwrap();
        has_begun.unwrap();
        let durable = read_durable();
        let checkpoint_dir = dir.path().join("image");
        let Some((_, loaded)) = open(&checkpoint_dir).load().unwrap() else {
            assert_eq!(durable, 0, "kill {kill}: everything is lost");
            continue;
        };
        assert!(
            loaded.applied.index >= durable,
            "kill {kill}: the checkpoint is at index {}, but index {durable} was synced",
            loaded.applied.index
        );
        let next = expected.applied.index.max(initial_index) + 1;
        (next..=loaded.applied.index).for_each(|n| apply(&mut expected, n));
        assert_eq!(
            loaded.applied, expected.applied,
            "kill {kill}: the checkpoint is older than the one that was loaded before"
        );
        assert!(
            loaded.snapshot() == expected.snapshot(),
            "kill {kill}: the state at index {} is wrong",
            loaded.applied.index
        );
    }
    assert!(expected.applied.index > initial_index, "nothing was written");
}
