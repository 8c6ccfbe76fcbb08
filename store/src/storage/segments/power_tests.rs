#![allow(clippy::unwrap_used, reason = "tests")]

//! Power loss tests of the v3 keyspace's segments. They pick random points in a recorded run, build the files
//! that a power loss there could leave, and open them.

use std::collections::BTreeMap;

use super::tests::{KeyspaceContent, TestArchive, recovered_content};
use super::*;
use crate::storage::raft_log::test_disk::{TestDisk, temp_dir};
use crate::testing::random::SeededRng;

/// The history of a test run: the states that were written, and when they became durable.
#[derive(Default)]
struct ArchiveRun {
    /// The content of each batch, by its raft index.
    written: BTreeMap<u64, KeyspaceContent>,
    /// One item per sync: the number of disk calls made so far, and the Raft index of the last synced batch.
    durable: Vec<(usize, u64)>,
}

fn run(seed: u64, disk: &TestDisk, dir: &Path) -> ArchiveRun {
    let mut fixture = TestArchive::new(disk.clone(), dir);
    let mut rng = SeededRng(seed);
    let mut run = ArchiveRun::default();
    for _ in 0..120 {
        (0..rng.below(30)).for_each(|_| fixture.step(&mut rng));
        if rng.below(2) == 0 {
            fixture.keyspace.prune(usize::try_from(rng.below(40)).unwrap());
        }
        // Occasionally the first attempt hits a full disk.
        disk.set_free_bytes((rng.below(6) == 0).then(|| rng.below(3000)));
        let written = fixture.write();
        disk.set_free_bytes(None);
        written.or_else(|_| fixture.write()).unwrap();
        run.written.insert(fixture.index, fixture.content());
        if rng.below(4) == 0 {
            fixture.archive.sync().unwrap();
            run.durable.push((disk.calls(), fixture.index));
        }
        while rng.below(2) == 0 && fixture.archive.collect_garbage().unwrap() {}
    }
    run
}

/// Checks that recovery finds a state that was written and is no older than the last sync, and that the
/// archive can then be written to and reopened.
fn check(run: &ArchiveRun, disk: &TestDisk, calls: usize, survives: &mut dyn FnMut() -> bool) {
    let dir = temp_dir();
    disk.simulate_power_loss(calls, dir.path(), survives);
    let durable = run.durable.iter().rev().find(|(after, _)| *after <= calls).map(|(_, index)| *index);
    let Some(recovered) = recovered_content(dir.path()) else {
        assert_eq!(durable, None, "after {calls} calls: synced data was lost");
        return;
    };
    let index = recovered.2.index;
    assert!(
        durable.is_none_or(|durable| index >= durable),
        "after {calls} calls: recovered index {index} is older than the synced index {durable:?}"
    );
    assert!(
        run.written[&index] == recovered,
        "after {calls} calls: the state differs from the one written at {index}"
    );
    let OpenedArchive { archive, keyspace, summary, .. } =
        DiskArchive::open(OsDisk, dir.path()).unwrap().unwrap();
    let mut fixture = TestArchive::with(archive, keyspace, summary.index);
    fixture.put(7, 30);
    fixture.write().unwrap();
    fixture.archive.sync().unwrap();
    fixture.archive.collect_garbage().unwrap();
    assert!(
        recovered_content(dir.path()).unwrap() == fixture.content(),
        "after {calls} calls: a write after the recovery must survive a restart"
    );
}

/// `WEFT_POWER_SEEDS` sets the number of runs.
#[test]
fn a_power_loss_leaves_a_state_since_the_last_sync() {
    let runs = std::env::var("WEFT_POWER_SEEDS").map_or(3, |runs| runs.parse().unwrap());
    for seed in 0..runs {
        let dir = temp_dir();
        let disk = TestDisk::default();
        let run = run(seed, &disk, dir.path());
        assert!(disk.calls() > 300 && run.durable.len() > 5);
        let mut rng = SeededRng(seed + 1000);
        for _ in 0..60 {
            let calls = usize::try_from(rng.below(disk.calls() as u64 + 1)).unwrap();
            let surviving_tenths = rng.below(11);
            check(&run, &disk, calls, &mut || rng.below(10) < surviving_tenths);
        }
    }
}
