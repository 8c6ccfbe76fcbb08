#![allow(clippy::unwrap_used, reason = "tests")]

//! Power loss: after calls to the disk all over a run, what may be left of it is laid out and opened.

use std::collections::BTreeMap;

use super::tests::{KeyspaceContent, TestArchive, found};
use super::*;
use crate::storage::raft_log::test_disk::{TestDisk, temp_dir};
use crate::testing::random::Draw;

/// What was written in a run, and when it was durable.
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
        // Now and then there is no room at first.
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

/// A start finds a state that was written, and none before the last sync; it can go on from there, and be cut off again.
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
    assert!(run.written[&index] == left, "after {calls} calls: another state than was written at {index}");
    let OpenedArchive { archive, keyspace, summary, .. } =
        DiskArchive::open(OsDisk, dir.path()).unwrap().unwrap();
    let mut stage = TestArchive::with(archive, keyspace, summary.index);
    stage.put(7, 30);
    stage.write().unwrap();
    stage.archive.sync().unwrap();
    stage.archive.clean().unwrap();
    assert!(found(dir.path()).unwrap() == stage.content(), "after {calls} calls: going on");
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
