//! Tests the on-disk checkpoint with restarts, failed writes, full disks and corrupt files.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;

use weft_test_support::wait::TIMEOUT;

use super::*;
use crate::keyspace::v2::TreeOp;
use crate::state_machine::membership::Member;
use crate::storage::checkpoint::mem::MemState;
use crate::testing::small_disk::on_tmpfs;

const IDENTITY: MemberIdentity = MemberIdentity { cluster_id: 1, member_id: 2 };

fn machine() -> Machine {
    let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
    Machine::bootstrap(Membership::bootstrap(vec![member]))
}

fn open(dir: &Path) -> SledState {
    SledState::open(dir).unwrap()
}

fn set(path: String, value: String) -> TreeOp {
    TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false }
}

/// Both the on-disk and the in-memory checkpoint match the state machine across many changes and restarts.
#[test]
fn checkpoint_with_deltas_matches_the_state_machine_after_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
    let mut live = machine();
    let mut in_memory = MemState::default();
    in_memory.replace(identity, &live.freeze()).unwrap();
    open(dir.path()).replace(identity, &live.freeze()).unwrap();
    live.tree.take_dirty();
    for round in 0u64..20 {
        let since = live.tree.index();
        for n in 0..100 {
            let path = format!("/1/d{}/k{}", (round + n) % 5, n % 17);
            let op = match (round * 7 + n) % 5 {
                0 => TreeOp::Delete { path: "/1/d1".into(), dir: true, recursive: true },
                1 => TreeOp::Delete { path, dir: false, recursive: false },
                _ => TreeOp::Set {
                    path,
                    dir: false,
                    value: n.to_string(),
                    expires_ns: Some(9),
                    refresh: false,
                },
            };
            let _ = live.tree.apply(&op);
            live.applied.index += 1;
        }
        let delta = Delta::take(&mut live, since);
        in_memory.write(&delta).unwrap();
        {
            let mut sled = open(dir.path());
            sled.write(&delta).unwrap();
            sled.sync().unwrap();
        }
        let (loaded_identity, loaded) = open(dir.path()).load().unwrap().unwrap();
        assert_eq!(loaded_identity, identity);
        assert_eq!(loaded.snapshot(), live.snapshot(), "round {round}");
        assert_eq!(in_memory.load().unwrap().unwrap().1.snapshot(), live.snapshot());
    }
    let other = machine();
    open(dir.path()).replace(identity, &other.freeze()).unwrap();
    assert_eq!(open(dir.path()).load().unwrap().unwrap().1.snapshot(), other.snapshot());
}

/// Changes one key `times` times; returns the delta.
fn change(live: &mut Machine, times: usize) -> Delta {
    let since = live.tree.index();
    for n in 0..times {
        let op = TreeOp::Set {
            path: "/1/k".into(),
            dir: false,
            value: format!("{n:0100}"),
            expires_ns: None,
            refresh: false,
        };
        live.tree.apply(&op).unwrap();
        live.applied.index += 1;
    }
    Delta::take(live, since)
}

/// The whole event history is stored, however many events occur between two writes.
#[test]
fn the_history_is_stored() {
    let dir = tempfile::tempdir().unwrap();
    let mut live = machine();
    let mut state = open(dir.path());
    state.replace(IDENTITY, &live.freeze()).unwrap();
    live.tree.take_dirty();
    for times in [1, 999, 0, 1, 30, 970, 1000, 1001, 1, 5000, 3, 500, 1500] {
        state.write(&change(&mut live, times)).unwrap();
        let (_, loaded) = state.load().unwrap().unwrap();
        assert_eq!(loaded.snapshot(), live.snapshot(), "after {times} more changes");
    }
}

#[test]
fn checkpoints_of_other_versions_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("db"), "").unwrap();
    let error = SledState::open(dir.path()).err().unwrap().to_string();
    assert!(SledState::exists_in(dir.path()) && error.contains("predates the first release"), "{error}");
    let dir = tempfile::tempdir().unwrap();
    let mut state = open(dir.path());
    state.replace(IDENTITY, &machine().freeze()).unwrap();
    with_database(&dir.path().join("image-1"), |database| {
        let meta = database.db.get(KEY_META).unwrap().unwrap();
        database.db.insert(KEY_META, [&[4], &meta[1..]].concat()).unwrap();
        Ok(())
    })
    .unwrap();
    let error = state.load().unwrap_err().to_string();
    assert!(error.contains("version 4, but this binary supports only version 3"), "{error}");
}

/// If a member is killed while sled opens the database, sled's unfinished index snapshot must not be mistaken
/// for the newest one.
#[test]
fn an_unfinished_snapshot_of_the_index_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let live = machine();
    open(dir.path()).replace(IDENTITY, &live.freeze()).unwrap();
    let unfinished = dir.path().join("image-1/snap.7FFFFFFFFFFFFFFF.generating");
    std::fs::write(&unfinished, b"").unwrap();
    assert_eq!(open(dir.path()).load().unwrap().unwrap().1.snapshot(), live.snapshot());
    assert!(!unfinished.exists());
}

/// After a failed write, further deltas are rejected because they would leave a gap. A new checkpoint can
/// still be written.
#[test]
fn new_checkpoint_recovers_from_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut live = machine();
    let mut state = open(dir.path());
    state.replace(IDENTITY, &live.freeze()).unwrap();
    live.tree.take_dirty();
    state.write(&change(&mut live, 10)).unwrap();
    state.checkpoint.as_mut().unwrap().failed = true;
    let error = state.write(&change(&mut live, 1)).unwrap_err().to_string();
    assert!(error.contains("must be rewritten"), "{error}");
    state.replace(IDENTITY, &live.freeze()).unwrap();
    state.write(&change(&mut live, 7)).unwrap();
    state.sync().unwrap();
    drop(state);
    assert_eq!(open(dir.path()).load().unwrap().unwrap().1.snapshot(), live.snapshot());
    assert!(!dir.path().join("image-1").exists() && !dir.path().join("changes-1").exists());
}

/// If `current` cannot be written, the old checkpoint is unchanged and the new one is removed.
#[test]
fn a_failure_to_write_current_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut live = machine();
    let mut state = open(dir.path());
    state.replace(IDENTITY, &live.freeze()).unwrap();
    live.tree.take_dirty();
    let blocker = dir.path().join("current.new");
    std::fs::create_dir(&blocker).unwrap();
    state.write(&change(&mut live, 10)).unwrap();
    assert!(state.replace(IDENTITY, &live.freeze()).is_err());
    assert!(!dir.path().join("image-2").exists() && !dir.path().join("changes-2").exists());
    state.write(&change(&mut live, 10)).unwrap();
    assert_eq!(state.load().unwrap().unwrap().1.snapshot(), live.snapshot());
    std::fs::remove_dir(&blocker).unwrap();
    // Simulate a process that was killed during `check_space` and left its temporary file, `room`, behind.
    std::fs::write(dir.path().join("room"), b"taken").unwrap();
    state.free_bytes = |dir| Some(if dir.join("room").exists() { 0 } else { u64::MAX });
    state.replace(IDENTITY, &live.freeze()).unwrap();
}

/// The changes do not grow without limit: a new checkpoint replaces the old one and its changes.
#[test]
fn large_changes_file_triggers_a_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let mut live = machine();
    let mut state = open(dir.path());
    state.replace(IDENTITY, &live.freeze()).unwrap();
    live.tree.take_dirty();
    // Report little free space, so that a rewrite is due early.
    state.free_bytes = |_| Some(LOG_RESERVE_BYTES + (6 << 20));
    let mut max_changes_bytes = 0;
    let mut rewrites = 0;
    for _ in 0..80 {
        state.write(&change(&mut live, 1000)).unwrap();
        max_changes_bytes = max_changes_bytes.max(state.usage().changes);
        if state.needs_rewrite() {
            state.replace(IDENTITY, &live.freeze()).unwrap();
            assert!(!state.needs_rewrite());
            rewrites += 1;
        }
    }
    assert!(
        (8 << 20..9 << 20).contains(&max_changes_bytes) && rewrites > 1,
        "{max_changes_bytes} bytes, {rewrites} rewrites"
    );
    assert_eq!(state.load().unwrap().unwrap().1.snapshot(), live.snapshot());
    assert!(!dir.path().join("image-1").exists());
    drop(state);
    assert_eq!(open(dir.path()).load().unwrap().unwrap().1.snapshot(), live.snapshot());
}

/// Copies a directory tree. It does not spawn `cp`, because until its `exec` the child would hold the
/// directory locks of all other tests.
fn copy(from: &Path, to: &Path) {
    if !from.is_dir() {
        std::fs::copy(from, to).unwrap();
        return;
    }
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let name = entry.unwrap().file_name();
        copy(&from.join(&name), &to.join(&name));
    }
}

/// Writes 20 KB values until the disk is full. Returns the error, the paths that were not written, and a
/// snapshot of the last state that was written.
fn write_until_full(state: &mut SledState, live: &mut Machine) -> (String, Vec<Arc<str>>, Vec<u8>) {
    let mut written = live.snapshot();
    loop {
        let since = live.tree.index();
        for n in 0..20 {
            live.tree.apply(&set(format!("/1/large{n}"), "v".repeat(20_000))).unwrap();
            live.applied.index += 1;
        }
        let delta = Delta::take(live, since);
        match state.write(&delta) {
            Ok(()) => written = live.snapshot(),
            Err(error) => {
                assert!(error.is_full());
                return (error.to_string(), delta.into_paths(), written);
            }
        }
    }
}

/// The disk fills up during a delta and during a rewrite. The stored state stays readable. Once space is
/// free, both the unwritten changes and a full checkpoint can be written.
#[test]
#[ignore = "needs root: tests/run"]
fn a_full_disk_keeps_the_stored_state_and_writing_resumes_with_free_space() {
    on_tmpfs("size=96m", |disk| {
        let dir = disk.join("image");
        let mut live = machine();
        let mut state = open(&dir);
        // Free space is not known in advance, as with a quota.
        state.free_bytes = |_| None;
        state.replace(IDENTITY, &live.freeze()).unwrap();
        live.tree.take_dirty();
        let ballast = disk.join("ballast");
        std::fs::write(&ballast, vec![1; 84 << 20]).unwrap();
        let since = live.tree.index();
        let (error, paths, written) = write_until_full(&mut state, &mut live);
        assert!(error.contains("No space left"), "{error}");
        let (_, stored) = state.load().unwrap().unwrap();
        assert!(
            stored.snapshot() == written && stored.tree.index() > since,
            "the checkpoint must hold the state from before the failed write"
        );
        let error = state.replace(IDENTITY, &live.freeze()).unwrap_err();
        assert!(error.is_full(), "a rewrite must also fail for lack of space: {error}");
        assert!(state.load().unwrap().unwrap().1.snapshot() == written);
        std::fs::remove_file(ballast).unwrap();
        assert!(state.accepts_deltas());
        state.write(&Delta::take(&mut live, stored.tree.index()).with_earlier_paths(paths)).unwrap();
        assert!(state.load().unwrap().unwrap().1.snapshot() == live.snapshot());
        state.replace(IDENTITY, &live.freeze()).unwrap();
        state.write(&change(&mut live, 3)).unwrap();
        assert!(state.load().unwrap().unwrap().1.snapshot() == live.snapshot());
    });
}

/// The reserve for the log is never used, and no checkpoint is started that would not fit.
#[test]
#[ignore = "needs root: tests/run"]
fn checkpoint_leaves_space_for_the_log() {
    on_tmpfs("size=64m", |disk| {
        let dir = disk.join("image");
        let mut live = machine();
        let mut state = open(&dir);
        state.replace(IDENTITY, &live.freeze()).unwrap();
        live.tree.take_dirty();
        let (error, _, written) = write_until_full(&mut state, &mut live);
        assert!(
            error.contains("no space left except the 16 MiB that are reserved for the raft log"),
            "{error}"
        );
        let free = space::free_bytes(disk).unwrap();
        assert!((LOG_RESERVE_BYTES..LOG_RESERVE_BYTES + (4 << 20)).contains(&free), "{free}");
        assert!(state.load().unwrap().unwrap().1.snapshot() == written);
        let error = state.replace(IDENTITY, &live.freeze()).unwrap_err();
        assert!(error.is_full() && error.to_string().contains("MiB are free"), "{error}");
        assert!(!dir.join("image-2").exists());
    });
}

/// If a new checkpoint does not fit, even repeated attempts leave no files or file descriptors behind.
#[test]
#[ignore = "needs root: tests/run"]
fn failed_rewrites_leak_no_files_or_descriptors() {
    fn open_files(disk: &Path) -> usize {
        let files = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        files.filter(|file| std::fs::read_link(file.path()).is_ok_and(|to| to.starts_with(disk))).count()
    }
    fn many_attempts(disk: &Path) {
        let mut live = machine();
        let mut state = open(&disk.join("image"));
        state.free_bytes = |_| None;
        state.replace(IDENTITY, &live.freeze()).unwrap();
        for n in 0..300 {
            live.tree.apply(&set(format!("/1/large{n}"), "v".repeat(100_000))).unwrap();
        }
        let before = open_files(disk);
        for attempt in 0..20 {
            let error = state.replace(IDENTITY, &live.freeze()).unwrap_err();
            assert!(error.is_full(), "attempt {attempt}: {error}");
        }
        assert_eq!((open_files(disk), state.leaked), (before, 0));
        assert!(!disk.join("image/image-2").exists());
    }
    on_tmpfs("size=24m", many_attempts);
}

/// The size estimate is never too low, and not so high that checkpoints are rejected needlessly.
#[test]
fn checkpoint_size_estimate_is_a_close_upper_bound() {
    for (keys, bytes) in [(20_000, 20), (5000, 1000), (800, 10_000), (100, 100_000), (12, 1 << 20)] {
        let dir = tempfile::tempdir().unwrap();
        let mut live = machine();
        for n in 0..keys {
            live.tree.apply(&set(format!("/1/d{}/k{n}", n % 7), "v".repeat(bytes))).unwrap();
        }
        let mut state = open(dir.path());
        state.replace(IDENTITY, &live.freeze()).unwrap();
        let actual = state.usage().database;
        let estimate = space::checkpoint_bytes_of(&live.freeze());
        assert!(
            (actual..actual * 3).contains(&estimate),
            "{keys} values of {bytes} bytes: {actual} bytes on disk, estimated {estimate}"
        );
    }
}

/// One bit of any file is flipped between two runs. The next start loads a complete state that existed, or
/// fails. (sled may find an older state if the end of its log is damaged. The raft log has the missing
/// entries, or the member reports a gap.)
#[test]
fn a_flipped_bit_gives_an_existing_state_or_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut live = machine();
    let mut valid_states = vec![live.snapshot()];
    {
        let mut state = open(dir.path());
        state.replace(IDENTITY, &live.freeze()).unwrap();
        live.tree.take_dirty();
        for times in [40, 900, 30] {
            let since = live.tree.index();
            for n in 0..times {
                let op = set(format!("/1/d{}/k{n}", n % 7), format!("{n:0200}"));
                live.tree.apply(&op).unwrap();
                live.applied.index += 1;
            }
            state.write(&Delta::take(&mut live, since)).unwrap();
            valid_states.push(live.snapshot());
        }
        state.sync().unwrap();
    }
    let files: Vec<PathBuf> = ["current", "changes-1", "image-1/db", "image-1/conf"].map(Into::into).into();
    let snapshots = std::fs::read_dir(dir.path().join("image-1")).unwrap().map(|entry| entry.unwrap().path());
    let snapshots = snapshots.filter(|path| path.to_string_lossy().contains("snap."));
    let relative = |path: PathBuf| path.strip_prefix(dir.path()).unwrap().to_owned();
    let files: Vec<PathBuf> = files.into_iter().chain(snapshots.map(relative)).collect();
    let mut random: u64 = 0x9E37_79B9_7F4A_7C15;
    let mut successful_starts = 0;
    let mut failed_starts = 0;
    for round in 0..FLIPS {
        let scratch_dir = tempfile::tempdir().unwrap();
        let copied = scratch_dir.path().join("image");
        copy(dir.path(), &copied);
        let file = copied.join(&files[round % files.len()]);
        let mut bytes = std::fs::read(&file).unwrap();
        // One step of a linear congruential generator.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let bit = usize::try_from(random >> 16).unwrap() % (bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&file, bytes).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let path = copied.clone();
        std::thread::spawn(move || {
            let loaded = SledState::open(&path).and_then(|state| {
                let loaded = state.load();
                std::mem::forget(state);
                loaded
            });
            let _ = sender.send(loaded.map(|found| found.map(|(_, machine)| machine.snapshot())));
        });
        let loaded = receiver.recv_timeout(TIMEOUT);
        let what = format!("bit {bit} of {}", file.display());
        match loaded.unwrap_or_else(|error| panic!("{what}: {error}")) {
            Ok(found) => {
                let found = found.unwrap_or_else(|| panic!("{what}: no checkpoint was found"));
                assert!(valid_states.contains(&found), "{what}: loaded a state that never existed");
                successful_starts += 1;
            }
            Err(error) => {
                assert!(error.to_string().contains(&copied.display().to_string()), "{what}: {error}");
                failed_starts += 1;
            }
        }
    }
    assert!(
        successful_starts > 0 && failed_starts > 0,
        "both outcomes must occur, but {successful_starts} starts succeeded and {failed_starts} failed"
    );
}

/// The number of bits flipped in one run of the test.
const FLIPS: usize = 120;
