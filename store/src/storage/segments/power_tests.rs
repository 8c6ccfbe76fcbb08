#![allow(clippy::unwrap_used, reason = "tests")]

//! Power loss tests of the v3 keyspace's segments. They pick random points in a recorded run, build the files
//! that a power loss there could leave, and open them.

use std::collections::BTreeMap;

use super::tests::{KeyspaceContent, TestArchive, found};
use super::*;
use crate::storage::raft_log::test_disk::{TestDisk, temp_dir};
use crate::testing::random::Draw;

/// The history of a test run: the states that were written, and when they became durable.
#[derive(Default)]
struct ArchiveRun {
    /// The content of each batch, by its raft index.
    written: BTreeMap<u64, KeyspaceContent>,
    /// The number of disk calls after each sync, with the raft index of the last batch then.
    durable: Vec<(usize, u64)>,
}

fn run(seed: u64, disk: &TestDisk, dir: &Path) -> ArchiveRun {
    let (mut stage, mut draw) = (TestArchive::new(disk.clone(), dir), Draw(seed));
    let mut run = ArchiveRun::default();
    for _ in 0..120 {
        (0..draw.below(30)).for_each(|_| stage.step(&mut draw));
        if draw.below(2) == 0 {
            stage.keyspace.prune(usize::try_from(draw.below(40)).unwrap());
        }
        // Occasionally the first attempt hits a full disk.
        disk.set_room((draw.below(6) == 0).then(|| draw.below(3000)));
        let written = stage.write();
        disk.set_room(None);
        written.or_else(|_| stage.write()).unwrap();
        run.written.insert(stage.index, stage.content());
        if draw.below(4) == 0 {
            stage.archive.sync().unwrap();
            run.durable.push((disk.calls(), stage.index));
        }
        while draw.below(2) == 0 && stage.archive.clean().unwrap() {}
    }
    run
}

/// Checks that recovery finds a state that was written and is no older than the last sync, and that the
/// archive can then be written to and reopened.
fn check(run: &ArchiveRun, disk: &TestDisk, calls: usize, survives: &mut dyn FnMut() -> bool) {
    let dir = temp_dir();
    disk.lay_out(calls, dir.path(), survives);
    let durable = run.durable.iter().rev().find(|(after, _)| *after <= calls).map(|(_, index)| *index);
    let Some(left) = found(dir.path()) else {
        assert_eq!(durable, None, "after {calls} calls: nothing is left");
        return;
    };
    let index = left.2.index;
    assert!(durable.is_none_or(|durable| index >= durable), "after {calls} calls: {index}, not {durable:?}");
    assert!(
        run.written[&index] == left,
        "after {calls} calls: the state differs from the one written at {index}"
    );
    let OpenedArchive { archive, keyspace, summary, .. } =
        DiskArchive::open(OsDisk, dir.path()).unwrap().unwrap();
    let mut stage = TestArchive::with(archive, keyspace, summary.index);
    stage.put(7, 30);
    stage.write().unwrap();
    stage.archive.sync().unwrap();
    stage.archive.clean().unwrap();
    assert!(found(dir.path()).unwrap() == stage.content(), "after {calls} calls: writing after the recovery");
}

/// `WEFT_POWER_SEEDS` sets the number of runs.
#[test]
fn a_power_loss_leaves_a_state_since_the_last_sync() {
    let runs = std::env::var("WEFT_POWER_SEEDS").map_or(3, |runs| runs.parse().unwrap());
    for seed in 0..runs {
        let (dir, disk) = (temp_dir(), TestDisk::default());
        let run = run(seed, &disk, dir.path());
        assert!(disk.calls() > 300 && run.durable.len() > 5);
        let mut draw = Draw(seed + 1000);
        for _ in 0..60 {
            let calls = usize::try_from(draw.below(disk.calls() as u64 + 1)).unwrap();
            let share = draw.below(11);
            check(&run, &disk, calls, &mut || draw.below(10) < share);
        }
    }
}
