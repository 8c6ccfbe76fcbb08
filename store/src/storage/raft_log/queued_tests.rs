#![allow(clippy::unwrap_used, reason = "tests")]

use super::super::mem::MemLog;
use super::super::test_disk::{TestDisk, temp_dir};
use super::*;
use crate::storage::raft_log::engine::Sizes;

fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    range.map(|index| Entry { index, term, data: vec![7; 100].into(), ..Entry::default() }).collect()
}

fn open(dir: &std::path::Path) -> QueuedLog {
    QueuedLog::new(EngineLog::open(dir).unwrap(), Arc::default())
}

/// Performs all queued writes, or only the next one if `all` is false.
fn write(log: &mut QueuedLog, all: bool) {
    let writer = log.writer();
    while writer.lock().write_next() && all {}
    assert!(log.saved().unwrap() == log.begun() || !all);
}

fn assert_alike(log: &QueuedLog, model: &MemLog) {
    let (first, last) = (model.truncated().index + 1, model.last_index());
    assert_eq!((log.truncated(), log.last_index()), (model.truncated(), last));
    assert_eq!((log.hard_state(), log.installing()), (model.hard_state(), model.installing()));
    for index in [first - 1, first, first.midpoint(last), last, last + 1] {
        assert_eq!(log.term(index).unwrap(), model.term(index).unwrap(), "term of {index}");
    }
    for from in [first, first.midpoint(last), last].into_iter().filter(|from| (first..=last).contains(from)) {
        assert_eq!(
            log.entries(from, last + 1, u64::MAX).unwrap(),
            model.entries(from, last + 1, u64::MAX).unwrap(),
            "from {from}"
        );
        assert_eq!(log.entries(from, last + 1, 0).unwrap().len(), 1);
    }
}

/// Runs random overlapping appends, compactions and resets. The queued log must match the in-memory model
/// before and after the writes reach the disk, and after a restart.
#[test]
fn what_is_not_on_disk_yet_is_read_like_the_rest() {
    let (dir, mut model) = (temp_dir(), MemLog::default());
    let mut log = open(dir.path());
    for log in [&mut log as &mut dyn LogStore, &mut model] {
        log.reset(Position { index: 3, term: 1 }, None).unwrap();
    }
    let mut dice = 1_u64;
    let mut roll = |sides: u64| {
        dice ^= dice << 13;
        dice ^= dice >> 7;
        dice ^= dice << 17;
        dice % sides
    };
    for term in 2..400 {
        let (first, last) = (model.truncated().index + 1, model.last_index());
        let from = last + 1 - roll(4).min(last + 1 - first) * roll(2) * roll(4);
        let (from, count) = (from.max(first), roll(3) * roll(if term % 50 == 0 { 3000 } else { 9 }));
        let hard_state = HardState { term, commit: from - 1, ..HardState::default() };
        let (is_synced, compacts) = (roll(2) == 0, roll(20) == 0);
        let (begins_anew, restarts, writes) = (roll(60) == 0, roll(40) == 0, roll(6).saturating_sub(3));
        for log in [&mut log as &mut dyn LogStore, &mut model] {
            log.append(entries(from..from + count, term), Some(&hard_state), is_synced).unwrap();
            if compacts {
                log.compact(first.midpoint(log.last_index()).max(first - 1)).unwrap();
            }
            if begins_anew {
                log.reset(Position { index: last + 5, term }, None).unwrap();
            }
        }
        if restarts {
            drop(log);
            log = open(dir.path());
        } else if writes > 0 {
            write(&mut log, writes > 1);
        }
        assert_alike(&log, &model);
    }
}

#[test]
fn whoever_waits_for_the_log_is_told_of_its_end() {
    let (disk, dir) = (TestDisk::default(), temp_dir());
    let progress = Arc::new(AppendProgress::default());
    let log = EngineLog::open_on(disk.clone(), dir.path(), Sizes::default()).unwrap();
    let mut log = QueuedLog::new(log, Arc::clone(&progress));
    let writer = log.writer();
    log.reset(Position { index: 3, term: 1 }, None).unwrap();
    log.append(entries(4..9, 2), None, true).unwrap();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| progress.wait());
        while writer.lock().write_next() {}
        assert!(waiting.join().unwrap());
    });
    assert_eq!(log.saved().unwrap(), 2);
    disk.break_syncs();
    log.append(entries(9..10, 2), None, true).unwrap();
    assert!(writer.lock().write_next() && !progress.wait());
    assert!(matches!(log.saved(), Err(LogError::Sync { .. })));
    assert_eq!(log.entries(4, 10, u64::MAX).unwrap().len(), 6, "it can still be read");
}

/// The log is reset only once the checkpoint contains the snapshot. Appends from before the snapshot do not
/// wait for that.
#[test]
fn what_comes_after_a_snapshot_is_written_when_the_image_has_it() {
    let (dir, progress) = (temp_dir(), Arc::new(AppendProgress::default()));
    let mut log = QueuedLog::new(EngineLog::open(dir.path()).unwrap(), Arc::clone(&progress));
    let (start, snapshot) = (Position { index: 3, term: 1 }, Position { index: 90, term: 2 });
    log.reset(start, None).unwrap();
    log.append(entries(4..9, 2), None, true).unwrap();
    log.install(snapshot, None).unwrap();
    log.append(entries(91..95, 2), None, true).unwrap();
    assert_eq!((log.truncated(), log.entries(91, 95, u64::MAX).unwrap().len()), (snapshot, 4));
    let writer = log.writer();
    let writing = std::thread::spawn(move || while writer.lock().write_next() {});
    assert!(progress.wait_for_mark(snapshot.index) && progress.wait());
    assert_eq!(log.saved().unwrap(), 2, "the initial reset, and the entries before the snapshot");
    progress.note_image_at(snapshot.index);
    writing.join().unwrap();
    assert_eq!(log.saved().unwrap(), log.begun());
    drop(log);
    let log = open(dir.path());
    assert_eq!((log.truncated(), log.last_index(), log.installing()), (snapshot, 94, None));
    assert_eq!(log.entries(91, 95, u64::MAX).unwrap().len(), 4);
}
