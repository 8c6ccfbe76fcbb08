//! Tests corruption of real Raft log files: every changed byte is either detected or affects no synced data.
#![allow(clippy::unwrap_used, clippy::case_sensitive_file_extension_comparisons, reason = "tests")]

use std::fs;
use std::path::{Path, PathBuf};

use raft::eraftpb::Entry;

use super::disk::OsDisk;
use super::engine::{EngineLog, Sizes};
use super::power_tests::{LogModel, LogOperation, execute, workload};
use super::test_disk::{TestDisk, temp_dir};
use super::{LogError, LogStore as _};
use crate::state_machine::Position;

const SIZES: Sizes = Sizes { file: 4 << 10, purge: 16 << 10 };

fn open(dir: &Path) -> Result<EngineLog, LogError> {
    EngineLog::open_on(OsDisk, dir, SIZES)
}

fn copy(from: &Path) -> tempfile::TempDir {
    let to = temp_dir();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        fs::copy(&path, to.path().join(path.file_name().unwrap())).unwrap();
    }
    to
}

fn log_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| {
        path.extension().is_some_and(|extension| extension == "raftlog" || extension == "rewrite")
    });
    files.sort();
    files
}

fn is_raftlog_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "raftlog")
}

/// Builds a log with several `.raftlog` and `.rewrite` files, as left by a member that shut down cleanly or
/// was killed.
fn build_log(killed: bool) -> (tempfile::TempDir, LogModel) {
    for seed in 1.. {
        let dir = temp_dir();
        let mut log = open(dir.path()).unwrap();
        // The last record must be an append, whose loss would matter.
        let mut calls = workload(seed, 160);
        while !matches!(calls.last(), Some(LogOperation::Append(entries, _, true)) if !entries.is_empty()) {
            calls.pop();
        }
        for call in &calls {
            execute(&mut log, call).unwrap();
        }
        let model = LogModel::from_log(&log);
        let has_rewritten_records =
            fs::metadata(dir.path().join("0000000000000001.rewrite")).is_ok_and(|file| file.len() > 100);
        if !has_rewritten_records || log_files(dir.path()).len() < 5 {
            continue;
        }
        if killed {
            return (copy(dir.path()), model);
        }
        drop(log);
        return (dir, model);
    }
    unreachable!("the loop continues until a seed produces a suitable log")
}

/// Returns whether `recovered` has the same entries as `original`, except that some may be missing at the
/// end.
fn is_prefix_of(recovered: &LogModel, original: &LogModel) -> bool {
    recovered.truncated == original.truncated && original.entries.starts_with(&recovered.entries)
}

/// Flips one bit in every `stride`-th byte, one at a time. After each flip, opens the log and calls `check`
/// with the result, the file and the byte offset.
fn flip_bytes(dir: &Path, stride: usize, mut check: impl FnMut(Result<EngineLog, LogError>, &Path, usize)) {
    let mut copied = copy(dir);
    for file in log_files(dir) {
        let bytes = fs::read(&file).unwrap();
        for at in (0..bytes.len()).step_by(stride) {
            let damaged = copied.path().join(file.file_name().unwrap());
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            fs::write(&damaged, changed).unwrap();
            let opened = open(copied.path());
            let refused = opened.is_err();
            check(opened, &damaged, at);
            if refused {
                fs::write(&damaged, &bytes).unwrap();
            } else {
                copied = copy(dir);
            }
        }
    }
}

fn assert_error_locates_damage(error: &LogError, file: &Path, at: usize) {
    let LogError::Damaged { path, offset: Some(offset), .. } = error else {
        panic!("byte {at} of {}: {error}", file.display())
    };
    assert_eq!(Path::new(path), file);
    assert!(*offset <= at as u64, "byte {at} is damaged, but the error reports the later offset {offset}");
}

/// A process that was killed between a write and its sync leaves a complete record that a power loss could
/// still remove. After the restart the member would acknowledge it, because it is in the log.
#[test]
fn opening_the_log_syncs_its_last_file() {
    let (dir, _) = build_log(false);
    let last = log_files(dir.path()).into_iter().rfind(|path| is_raftlog_file(path)).unwrap();
    let disk = TestDisk::default();
    let _log = EngineLog::open_on(disk.clone(), dir.path(), SIZES).unwrap();
    assert!(disk.was_synced_first(last.file_name().unwrap().to_str().unwrap()));
}

#[test]
fn corrupt_byte_in_a_closed_log_is_detected_or_harmless() {
    let (dir, model) = build_log(false);
    flip_bytes(dir.path(), 1, |opened, file, at| match opened {
        Err(error) => assert_error_locates_damage(&error, file, at),
        // The last record repeats the hard state, and is the only one that may be lost.
        Ok(log) => {
            assert_eq!(LogModel::from_log(&log).entries, model.entries, "byte {at} of {}", file.display());
            assert!(log.report().repairs.iter().any(|repair| repair.path == file && repair.torn));
        }
    });
}

#[test]
fn a_log_of_a_killed_member_reports_every_loss() {
    let (dir, model) = build_log(true);
    flip_bytes(dir.path(), 3, |opened, file, at| match opened {
        Err(error) => assert_error_locates_damage(&error, file, at),
        Ok(log) => {
            let found = LogModel::from_log(&log);
            let torn = log.report().repairs.iter().any(|repair| repair.path == file && repair.torn);
            let harmless = found == model;
            assert!(harmless || torn, "byte {at} of {}: a silent loss", file.display());
            assert!(is_prefix_of(&found, &model), "byte {at} of {}", file.display());
        }
    });
}

#[test]
fn a_truncated_or_missing_file_is_damage_unless_it_is_the_last_one() {
    let (dir, model) = build_log(false);
    let files = log_files(dir.path());
    let raftlog_files: Vec<&PathBuf> = files.iter().filter(|path| is_raftlog_file(path)).collect();
    let (last, earlier) = raftlog_files.split_last().unwrap();
    for file in earlier {
        let len = fs::metadata(file).unwrap().len();
        let copied = copy(dir.path());
        let truncated = copied.path().join(file.file_name().unwrap());
        fs::File::options().write(true).open(&truncated).unwrap().set_len(len - 1).unwrap();
        assert_error_locates_damage(
            &open(copied.path()).err().unwrap(),
            &truncated,
            usize::try_from(len).unwrap(),
        );
    }
    for file in &earlier[1..] {
        let copied = copy(dir.path());
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        fs::remove_file(copied.path().join(&name)).unwrap();
        let error = open(copied.path()).err().unwrap().to_string();
        assert!(error.contains(&name) && error.contains("missing"), "{error}");
    }
    // Truncate the last record. The report must show what remains and what was removed.
    let bytes = fs::read(last).unwrap();
    let copied = copy(dir.path());
    let truncated = copied.path().join(last.file_name().unwrap());
    fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
    let log = open(copied.path()).unwrap();
    let [repair] = &log.report().repairs[..] else { panic!("{:?}", log.report()) };
    let end = repair.end.unwrap();
    assert!(repair.torn && repair.path == truncated && end + repair.dropped == bytes.len() as u64 - 1);
    assert_eq!(LogModel::from_log(&log).entries, model.entries);
}

#[test]
fn missing_start_position_is_reported_as_damage() {
    let dir = temp_dir();
    let mut log = EngineLog::open_on(OsDisk, dir.path(), Sizes { purge: 1 << 30, ..SIZES }).unwrap();
    log.reset(Position { index: 3, term: 1 }, None).unwrap();
    let entry = |index| Entry { index, term: 1, data: vec![1; 500].into(), ..Entry::default() };
    for index in 4..=60 {
        log.append(vec![entry(index)], None, true).unwrap();
    }
    drop(log);
    let files: Vec<PathBuf> =
        log_files(dir.path()).into_iter().filter(|path| is_raftlog_file(path)).collect();
    assert!(files.len() > 4);
    // The removed file held the log's start position, whose absence is the only sign of the loss.
    fs::remove_file(&files[0]).unwrap();
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("it has entries, but the position before the first one is missing"), "{error}");
}

#[test]
fn a_log_can_be_written_to_after_a_torn_tail_was_removed() {
    let (dir, model) = build_log(true);
    let last =
        log_files(dir.path()).into_iter().rfind(|path| path.to_string_lossy().ends_with(".raftlog")).unwrap();
    let mut log = open(dir.path()).unwrap();
    assert_eq!(LogModel::from_log(&log), model);
    let next = Entry { index: log.last_index() + 1, term: 90, ..Default::default() };
    log.append(vec![next.clone()], None, true).unwrap();
    drop(log);
    assert!(last.exists());
    assert_eq!(open(dir.path()).unwrap().term(next.index).unwrap(), Some(90));
}
