//! Tests the asynchronous Raft log: reads of queued entries, sync notifications and snapshot installs.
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
    assert!(log.appends_synced().unwrap() == log.appends_started() || !all);
}

fn assert_logs_match(log: &QueuedLog, model: &MemLog) {
    let first = model.truncated().index + 1;
    let last = model.last_index();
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
fn queued_entries_are_readable_before_they_reach_the_disk() {
    let dir = temp_dir();
    let mut model = MemLog::default();
    let mut log = open(dir.path());
    for log in [&mut log as &mut dyn LogStore, &mut model] {
        log.reset(Position { index: 3, term: 1 }, None).unwrap();
    }
    let mut rng = 1_u64;
    let mut random_below = |bound: u64| {
        rng ^= rng << 13;
        rng ^= rng >> 7;
        rng ^= rng << 17;
        rng % bound
    };
    for term in 2..400 {
        let first = model.truncated().index + 1;
        let last = model.last_index();
        let from = last + 1 - random_below(4).min(last + 1 - first) * random_below(2) * random_below(4);
        let from = from.max(first);
        let count = random_below(3) * random_below(if term % 50 == 0 { 3000 } else { 9 });
        let hard_state = HardState { term, commit: from - 1, ..HardState::default() };
        let sync = random_below(2) == 0;
        let should_compact = random_below(20) == 0;
        let should_reset = random_below(60) == 0;
        let should_restart = random_below(40) == 0;
        // 0 performs no queued write, 1 performs the next one, and 2 performs all of them.
        let writes = random_below(6).saturating_sub(3);
        for log in [&mut log as &mut dyn LogStore, &mut model] {
            log.append(entries(from..from + count, term), Some(&hard_state), sync).unwrap();
            if should_compact {
                log.compact(first.midpoint(log.last_index()).max(first - 1)).unwrap();
            }
            if should_reset {
                log.reset(Position { index: last + 5, term }, None).unwrap();
            }
        }
        if should_restart {
            drop(log);
            log = open(dir.path());
        } else if writes > 0 {
            write(&mut log, writes > 1);
        }
        assert_logs_match(&log, &model);
    }
}

#[test]
fn waiters_see_completed_and_failed_syncs() {
    let disk = TestDisk::default();
    let dir = temp_dir();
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
    assert_eq!(log.appends_synced().unwrap(), 2);
    disk.break_syncs();
    log.append(entries(9..10, 2), None, true).unwrap();
    assert!(writer.lock().write_next() && !progress.wait());
    assert!(matches!(log.appends_synced(), Err(LogError::Sync { .. })));
    assert_eq!(
        log.entries(4, 10, u64::MAX).unwrap().len(),
        6,
        "the log must stay readable after a failed sync"
    );
}

/// The log is reset only once the checkpoint contains the snapshot. Appends from before the snapshot do not
/// wait for that.
#[test]
fn appends_after_a_snapshot_wait_for_the_checkpoint() {
    let dir = temp_dir();
    let progress = Arc::new(AppendProgress::default());
    let mut log = QueuedLog::new(EngineLog::open(dir.path()).unwrap(), Arc::clone(&progress));
    let start = Position { index: 3, term: 1 };
    let snapshot = Position { index: 90, term: 2 };
    log.reset(start, None).unwrap();
    log.append(entries(4..9, 2), None, true).unwrap();
    log.install(snapshot, None).unwrap();
    log.append(entries(91..95, 2), None, true).unwrap();
    assert_eq!((log.truncated(), log.entries(91, 95, u64::MAX).unwrap().len()), (snapshot, 4));
    let writer = log.writer();
    let writing = std::thread::spawn(move || while writer.lock().write_next() {});
    assert!(progress.wait_for_mark(snapshot.index) && progress.wait());
    assert_eq!(
        log.appends_synced().unwrap(),
        2,
        "only the initial reset and the append before the snapshot must be synced"
    );
    progress.record_checkpoint_at(snapshot.index);
    writing.join().unwrap();
    assert_eq!(log.appends_synced().unwrap(), log.appends_started());
    drop(log);
    let log = open(dir.path());
    assert_eq!((log.truncated(), log.last_index(), log.installing()), (snapshot, 94, None));
    assert_eq!(log.entries(91, 95, u64::MAX).unwrap().len(), 4);
}
