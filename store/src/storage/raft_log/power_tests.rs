//! Power loss tests of the Raft log with the real engine. After each file operation, they build disk states
//! that a power loss could leave and open them as a log. They also cover full disks and failing syncs.
#![allow(clippy::unwrap_used, clippy::case_sensitive_file_extension_comparisons, reason = "tests")]

use std::path::Path;

use raft::eraftpb::{Entry, HardState};

use super::disk::OsDisk;
use super::engine::{EngineLog, Sizes};
use super::test_disk::{TestDisk, temp_dir};
use super::{LogError, LogStore};
use crate::state_machine::Position;
use crate::testing::random::SeededRng;

/// Small files, so that a short run creates, removes and reuses many.
const SIZES: Sizes = Sizes { file: 4 << 10, purge: 16 << 10 };

/// A simple model of the log's content.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct LogModel {
    pub(super) hard_state: HardState,
    pub(super) truncated: Position,
    pub(super) entries: Vec<Entry>,
    pub(super) installing: Option<Position>,
}

/// A call to the log.
#[derive(Debug, Clone)]
pub(super) enum LogOperation {
    /// The entries, the hard state, and whether to sync.
    Append(Vec<Entry>, Option<HardState>, bool),
    Reset(Position),
    MarkInstall(Option<Position>),
    Compact(u64),
}

impl LogModel {
    fn last(&self) -> u64 {
        self.truncated.index + self.entries.len() as u64
    }

    fn apply(&mut self, call: &LogOperation) {
        match call {
            LogOperation::Append(entries, hard_state, _) => {
                if let Some(first) = entries.first() {
                    self.entries.retain(|entry| entry.index < first.index);
                }
                self.entries.extend(entries.iter().cloned());
                self.hard_state = hard_state.as_ref().unwrap_or(&self.hard_state).clone();
            }
            LogOperation::Reset(position) => {
                self.entries.clear();
                self.truncated = *position;
                self.installing = None;
                self.hard_state.commit = self.hard_state.commit.min(position.index);
            }
            LogOperation::MarkInstall(position) => self.installing = *position,
            LogOperation::Compact(index) => {
                if let Some(entry) = self.entries.iter().find(|entry| entry.index == *index) {
                    self.truncated = Position { index: *index, term: entry.term };
                    self.entries.retain(|entry| entry.index > *index);
                }
            }
        }
    }

    pub(super) fn from_log<D: super::disk::Disk>(log: &EngineLog<D>) -> LogModel {
        let truncated = log.truncated();
        let last = log.last_index();
        let entries = if last > truncated.index {
            log.entries(truncated.index + 1, last + 1, u64::MAX).unwrap()
        } else {
            Vec::new()
        };
        LogModel { hard_state: log.hard_state(), truncated, entries, installing: log.installing() }
    }
}

pub(super) fn execute<D: super::disk::Disk>(
    log: &mut EngineLog<D>,
    call: &LogOperation,
) -> Result<(), LogError> {
    match call.clone() {
        LogOperation::Append(entries, hard_state, sync) => log.append(entries, hard_state.as_ref(), sync),
        LogOperation::Reset(position) => log.reset(position, None),
        LogOperation::MarkInstall(position) => log.mark_install(position),
        LogOperation::Compact(index) => log.compact(index),
    }
}

/// Generates a realistic sequence of Raft log operations. It contains appends (some of which overwrite
/// entries after a leader change), hard states with and without a sync, compactions, and snapshot installs (a
/// few of which are abandoned).
pub(super) fn workload(seed: u64, length: usize) -> Vec<LogOperation> {
    let mut rng = SeededRng(seed);
    let mut model = LogModel::default();
    let mut calls = vec![LogOperation::Reset(Position { index: 3, term: 1 })];
    model.apply(&calls[0]);
    let mut term = 1;
    while calls.len() < length {
        let last = model.last();
        let call = match (model.installing, rng.below(20)) {
            (Some(position), kind) => {
                if kind < 15 {
                    LogOperation::Reset(position)
                } else {
                    LogOperation::MarkInstall(None)
                }
            }
            (None, 0) => LogOperation::MarkInstall(Some(Position { index: last + rng.below(5), term })),
            (_, 1..=4) if !model.entries.is_empty() => {
                LogOperation::Compact(model.truncated.index + 1 + rng.below(model.entries.len() as u64))
            }
            (_, 5..=8) => {
                let sync = rng.below(2) == 0;
                term += u64::from(sync);
                let hard_state = HardState { term, vote: 1, commit: last, ..HardState::default() };
                LogOperation::Append(Vec::new(), Some(hard_state), sync)
            }
            (_, kind) => {
                // Entries of a new leader replace the last ones.
                let overwritten = if kind == 9 { rng.below(model.entries.len() as u64 + 1) } else { 0 };
                term += u64::from(overwritten > 0);
                let from = last + 1 - overwritten;
                let size = usize::try_from(rng.below(900)).unwrap();
                let entry = |index| Entry { index, term, data: vec![b'v'; size].into(), ..Entry::default() };
                let entries: Vec<Entry> = (from..=from + rng.below(3)).map(entry).collect();
                let hard_state = HardState { term, commit: from - 1, ..HardState::default() };
                LogOperation::Append(entries, (rng.below(2) == 0).then_some(hard_state), true)
            }
        };
        model.apply(&call);
        calls.push(call);
    }
    calls
}

/// The contents that the log may have after a power loss.
struct ExpectedLog {
    /// The number of disk calls that had been made when the log operation returned.
    disk_calls: usize,
    /// The content of the log at that time.
    current: LogModel,
    /// The content of the log without any unsynced hard state.
    synced: LogModel,
}

/// Executes the calls and periodically reopens the log. Returns the expected content before the first call
/// and after each one.
fn run(disk: &TestDisk, dir: &Path, calls: &[LogOperation]) -> Vec<ExpectedLog> {
    let open = || EngineLog::open_on(disk.clone(), dir, SIZES).unwrap();
    let mut log = open();
    let mut steps = vec![ExpectedLog {
        disk_calls: disk.calls(),
        current: LogModel::default(),
        synced: LogModel::default(),
    }];
    for (number, call) in calls.iter().enumerate() {
        execute(&mut log, call).unwrap();
        let mut current = steps[number].current.clone();
        current.apply(call);
        let unsynced = matches!(call, LogOperation::Append(entries, _, false) if entries.is_empty());
        let synced = if unsynced { steps[number].synced.clone() } else { current.clone() };
        assert_eq!(LogModel::from_log(&log), current);
        if number % 40 == 39 {
            drop(log);
            log = open();
            assert_eq!(LogModel::from_log(&log), current, "the log changed when it was reopened");
        }
        steps.push(ExpectedLog { disk_calls: disk.calls(), current, synced });
    }
    steps
}

/// Opens the files that a power loss after `calls` disk calls leaves, and checks the log. Runs on a thread of
/// its own, because raft-engine caches the last block that a thread has read without regard to its directory.
fn check(disk: &TestDisk, steps: &[ExpectedLog], calls: usize, survives: &mut dyn FnMut() -> bool) {
    let dir = temp_dir();
    disk.simulate_power_loss(calls, dir.path(), survives);
    let checked =
        std::thread::scope(|scope| scope.spawn(|| check_recovered_log(dir.path(), steps, calls)).join());
    checked.unwrap_or_else(|_| panic!("after {calls} calls, see above"));
}

fn check_recovered_log(dir: &Path, steps: &[ExpectedLog], calls: usize) {
    let mut log =
        EngineLog::open_on(OsDisk, dir, SIZES).unwrap_or_else(|error| panic!("after {calls} calls: {error}"));
    let found = LogModel::from_log(&log);
    let done = steps.iter().rposition(|step| step.disk_calls <= calls);
    let next = done.map_or(0, |done| done + 1);
    let mut allowed = Vec::new();
    if let Some(done) = done {
        allowed.extend([&steps[done].synced, &steps[done].current]);
    }
    allowed.extend(steps.get(next).map(|step| &step.current));
    let blank = LogModel::default();
    if done.is_none() {
        allowed.push(&blank);
    }
    if !allowed.contains(&&found) {
        let summarize = |model: &LogModel| (model.truncated, model.last(), model.hard_state.clone());
        let allowed: Vec<_> = allowed.into_iter().map(summarize).collect();
        panic!("after {calls} calls: found {:?}, allowed {allowed:?}", summarize(&found));
    }
    // The log can be written to again.
    let next = Entry { index: log.last_index() + 1, term: 99, ..Entry::default() };
    if log.is_empty() {
        log.reset(Position { index: next.index - 1, term: 99 }, None).unwrap();
    }
    log.append(vec![next.clone()], None, true).unwrap();
    drop(log);
    let log = EngineLog::open_on(OsDisk, dir, SIZES).unwrap();
    assert_eq!(log.term(next.index).unwrap(), Some(99), "after {calls} calls and a further write");
}

#[test]
fn a_power_loss_at_any_disk_call_loses_no_acknowledged_write() {
    let disk = TestDisk::default();
    let dir = temp_dir();
    let steps = run(&disk, dir.path(), &workload(1, 100));
    let mut rng = SeededRng(2);
    let calls = disk.calls();
    assert!(calls > 300, "a workload of {calls} calls is too small");
    for at in 0..=calls {
        check(&disk, &steps, at, &mut || false);
        check(&disk, &steps, at, &mut || rng.below(2) == 0);
    }
}

/// The environment variable `WEFT_POWER_SEEDS` sets the number of workloads.
#[test]
#[expect(clippy::print_stdout, reason = "the output of a failed test must show the seed")]
fn a_power_loss_in_random_workloads_loses_no_acknowledged_write() {
    let seeds = std::env::var("WEFT_POWER_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    for seed in 10..10 + seeds {
        println!("seed {seed}");
        let disk = TestDisk::default();
        let dir = temp_dir();
        let steps = run(&disk, dir.path(), &workload(seed, 120));
        let mut rng = SeededRng(seed);
        for _ in 0..40 {
            let at = usize::try_from(rng.below(disk.calls() as u64 + 1)).unwrap();
            let chance = 1 + rng.below(8);
            check(&disk, &steps, at, &mut || rng.below(chance) == 0);
        }
    }
}

#[test]
fn the_workload_reuses_files_and_moves_old_entries() {
    let disk = TestDisk::default();
    let dir = temp_dir();
    run(&disk, dir.path(), &workload(2, 160));
    let names: Vec<String> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    assert!(names.iter().any(|name| name.ends_with(".spare")), "{names:?}");
    let first = names.iter().filter(|name| name.ends_with(".raftlog")).min().unwrap();
    assert!(first.as_str() > "0000000000000004.raftlog", "{names:?}");
    let moved: Vec<&String> = names.iter().filter(|name| name.ends_with(".rewrite")).collect();
    let moved = moved.iter().map(|name| std::fs::metadata(dir.path().join(name)).unwrap().len()).sum::<u64>();
    assert!(moved > 100, "nothing was moved");
}

#[test]
fn a_write_to_a_full_disk_changes_nothing_and_can_be_retried() {
    let calls = workload(5, 120);
    for free_bytes in [0, 1, 60, 300, 1000] {
        let disk = TestDisk::default();
        let dir = temp_dir();
        let mut log = EngineLog::open_on(disk.clone(), dir.path(), SIZES).unwrap();
        let mut model = LogModel::default();
        let mut refused = 0;
        for call in &calls {
            disk.set_free_bytes(Some(free_bytes));
            let first_attempt = execute(&mut log, call);
            if first_attempt.is_err() {
                assert!(matches!(first_attempt, Err(LogError::NoSpace { .. })), "{first_attempt:?}");
                refused += 1;
                assert_eq!(LogModel::from_log(&log), model, "a refused write has changed something");
                assert!(execute(&mut log, call).is_err(), "the retry must fail while the disk is still full");
                disk.set_free_bytes(None);
                execute(&mut log, call).unwrap();
            }
            disk.set_free_bytes(None);
            model.apply(call);
            assert_eq!(LogModel::from_log(&log), model);
        }
        assert!(refused > 0, "with space for {free_bytes} bytes at a time every write succeeded");
        let files = std::fs::read_dir(dir.path()).unwrap().count();
        assert!(files < 30, "{files} files: failed writes left files behind");
        drop(log);
        assert_eq!(LogModel::from_log(&EngineLog::open_on(OsDisk, dir.path(), SIZES).unwrap()), model);
    }
}

#[test]
fn a_write_to_a_full_disk_waits_for_space_and_survives_a_power_loss() {
    let disk = TestDisk::default();
    let dir = temp_dir();
    let mut log = EngineLog::open_on(disk.clone(), dir.path(), SIZES).unwrap();
    let handler_calls = std::sync::Arc::new(parking_lot::Mutex::new(0));
    let handler_disk = disk.clone();
    let count = std::sync::Arc::clone(&handler_calls);
    log.when_full(Box::new(move || {
        let mut count = count.lock();
        *count += 1;
        // There is enough space at the third attempt.
        handler_disk.set_free_bytes(if *count % 3 == 0 { None } else { Some(10) });
        true
    }));
    let mut steps = vec![ExpectedLog {
        disk_calls: disk.calls(),
        current: LogModel::default(),
        synced: LogModel::default(),
    }];
    for call in workload(6, 60) {
        disk.set_free_bytes(Some(200));
        execute(&mut log, &call).unwrap();
        let last = steps.last().unwrap();
        let mut current = last.current.clone();
        current.apply(&call);
        let unsynced = matches!(&call, LogOperation::Append(entries, _, false) if entries.is_empty());
        let synced = if unsynced { last.synced.clone() } else { current.clone() };
        assert_eq!(LogModel::from_log(&log), current);
        steps.push(ExpectedLog { disk_calls: disk.calls(), current, synced });
    }
    assert!(*handler_calls.lock() > 20);
    let mut rng = SeededRng(7);
    for at in (0..=disk.calls()).step_by(3) {
        check(&disk, &steps, at, &mut || rng.below(2) == 0);
    }
}

#[test]
fn a_failed_sync_is_an_error_that_names_the_file() {
    let disk = TestDisk::default();
    let dir = temp_dir();
    let mut log = EngineLog::open_on(disk.clone(), dir.path(), SIZES).unwrap();
    log.reset(Position { index: 3, term: 1 }, None).unwrap();
    disk.break_syncs();
    let entry = Entry { index: 4, term: 1, ..Entry::default() };
    for _ in 0..2 {
        let error = log.append(vec![entry.clone()], None, true).unwrap_err();
        assert!(error.to_string().contains("0000000000000001.raftlog"), "{error}");
        assert_eq!(log.last_index(), 3, "an entry that may not be on disk was counted as written");
    }
}
