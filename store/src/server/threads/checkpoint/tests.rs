//! Tests the checkpoint thread with full disks, failed syncs, and crashes during the installation of a
//! snapshot.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::io::ErrorKind;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;

use weft_test_support::wait::{LONG, TIMEOUT, eventually};

use super::*;
use crate::keyspace::v2::TreeOp;
use crate::state_machine::membership::{Member, Membership};
use crate::state_machine::{Machine, Position};
use crate::storage::checkpoint::CheckpointSpace;
use crate::storage::checkpoint::mem::MemState;
use crate::storage::snapshot::Snapshot;

fn machine(keys: u64) -> Machine {
    let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
    let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
    for n in 0..keys {
        let op = TreeOp::Set {
            path: format!("/1/k{n}"),
            dir: false,
            value: n.to_string(),
            expires_ns: None,
            refresh: false,
        };
        machine.tree.apply(&op).unwrap();
        machine.applied = Position { index: machine.applied.index + 1, term: 1 };
    }
    machine
}

/// An in-memory store that records, after each write, a snapshot of the state that a crash could leave.
struct RecordingStore(MemState, Arc<parking_lot::Mutex<Vec<Vec<u8>>>>);

impl RecordingStore {
    fn record(&self) {
        let (_, machine) = self.0.load().unwrap().unwrap();
        self.1.lock().push(machine.snapshot());
    }
}

impl StateStore for RecordingStore {
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError> {
        self.0.load()
    }

    fn replace(&mut self, identity: MemberIdentity, snapshot: &Snapshot) -> Result<(), StateError> {
        self.0.replace(identity, snapshot)?;
        self.record();
        Ok(())
    }

    fn write(&mut self, delta: &Delta) -> Result<(), StateError> {
        self.0.write(delta)?;
        self.record();
        Ok(())
    }

    fn accepts_deltas(&self) -> bool {
        self.0.accepts_deltas()
    }

    fn usage(&self) -> CheckpointSpace {
        self.0.usage()
    }

    fn sync(&mut self) -> Result<(), StateError> {
        self.0.sync()
    }
}

/// The faults that a test can inject into a `FaultyStore`.
#[derive(Default)]
struct Faults {
    no_space_for_delta: AtomicBool,
    no_space_for_rewrite: AtomicBool,
    sync_fails: AtomicBool,
    rewrite_is_due: AtomicBool,
}

/// An in-memory store with injectable faults. A failed sync sets the `bool`, and the next rewrite clears it.
struct FaultyStore(MemState, Arc<Faults>, bool);

fn fail_if(fault: &AtomicBool, kind: ErrorKind) -> Result<(), StateError> {
    if fault.load(Ordering::SeqCst) {
        return Err(StateError::File { path: "memory".to_owned(), source: kind.into() });
    }
    Ok(())
}

impl StateStore for FaultyStore {
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError> {
        self.0.load()
    }

    fn replace(&mut self, identity: MemberIdentity, snapshot: &Snapshot) -> Result<(), StateError> {
        fail_if(&self.1.no_space_for_rewrite, ErrorKind::StorageFull)?;
        self.2 = false;
        self.1.rewrite_is_due.store(false, Ordering::SeqCst);
        self.0.replace(identity, snapshot)
    }

    fn write(&mut self, delta: &Delta) -> Result<(), StateError> {
        assert!(!self.2, "a delta was written after a failed sync");
        fail_if(&self.1.no_space_for_delta, ErrorKind::StorageFull)?;
        self.0.write(delta)
    }

    fn accepts_deltas(&self) -> bool {
        !self.2
    }

    fn usage(&self) -> CheckpointSpace {
        let actual = self.0.usage();
        let is_due = self.1.rewrite_is_due.load(Ordering::SeqCst);
        if is_due { CheckpointSpace { changes: 1 << 30, free: 0, ..actual } } else { actual }
    }

    fn sync(&mut self) -> Result<(), StateError> {
        let synced = fail_if(&self.1.sync_fails, ErrorKind::Other);
        self.2 |= synced.is_err();
        synced.and_then(|()| self.0.sync())
    }
}

/// A checkpoint writer that the test drives manually, without a thread.
struct TestWriter {
    writer: CheckpointWriter<FaultyStore>,
    shared: Arc<SharedState>,
    faults: Arc<Faults>,
    raft_inputs: Receiver<Input>,
}

impl TestWriter {
    fn new() -> TestWriter {
        let faults = Arc::new(Faults::default());
        let start = machine(10);
        let mut store = MemState::default();
        store.replace(IDENTITY, &start.freeze()).unwrap();
        let shared = Arc::new(SharedState::new(IDENTITY, "test".to_owned(), start));
        shared.machine.write().tree.take_dirty();
        let (_, jobs) = sync_channel(1);
        let (inputs, raft_inputs) = sync_channel(64);
        let state = FaultyStore(store, Arc::clone(&faults), false);
        let writer = CheckpointWriter::new(state, IDENTITY, Arc::clone(&shared), jobs, inputs);
        TestWriter { writer, shared, faults, raft_inputs }
    }

    fn set(&self, path: &str) -> u64 {
        let mut machine = self.shared.machine.write();
        let path = path.to_owned();
        let op = TreeOp::Set { path, dir: false, value: "v".into(), expires_ns: None, refresh: false };
        machine.tree.apply(&op).unwrap();
        machine.applied.index += 1;
        self.shared.applied.store(machine.applied.index, Ordering::SeqCst);
        machine.applied.index
    }

    fn set_fault(&self, select: impl Fn(&Faults) -> &AtomicBool, enabled: bool) {
        select(&self.faults).store(enabled, Ordering::SeqCst);
    }

    /// Skips the back-offs, and runs one periodic write and the maintenance.
    fn tick(&mut self) {
        self.writer.delta_backoff.retry_now(now());
        self.writer.rewrite_backoff.retry_now(now());
        self.writer.write_delta(false);
        self.writer.run_maintenance();
    }

    fn reports(&self) -> Vec<(&'static str, u64)> {
        let name = |input| match input {
            Input::Durable(index) => ("durable", index),
            Input::Shrink(index) => ("shrink", index),
            _ => panic!("unexpected input from the checkpoint thread"),
        };
        self.raft_inputs.try_iter().map(name).collect()
    }

    fn has_fault(&self) -> bool {
        self.shared.checkpoint_error.lock().is_some()
    }

    fn is_caught_up(&self) -> bool {
        let (_, stored) = self.writer.state.load().unwrap().unwrap();
        stored.snapshot() == self.shared.machine.read().snapshot()
    }
}

/// Simulates the log writer's side of installing a snapshot at this index. The thread returns whether the
/// snapshot reached the checkpoint.
pub(super) fn spawn_log_install(shared: &Arc<SharedState>, index: u64) -> std::thread::JoinHandle<bool> {
    let log = Arc::clone(&shared.log);
    let number = log.begin_install(index);
    std::thread::spawn(move || {
        let is_installed = log.wait_for_checkpoint(index);
        log.record_synced(number, now());
        is_installed
    })
}

const IDENTITY: MemberIdentity = MemberIdentity { cluster_id: 1, member_id: 2 };

/// While the disk is full, the member keeps running and the log is not compacted beyond the checkpoint. Once
/// there is space, the checkpoint catches up, the pending sync runs, and the raft thread is notified.
#[test]
fn full_disk_loses_nothing_and_writing_resumes_with_free_space() {
    let mut fixture = TestWriter::new();
    let before = fixture.set("/1/before");
    fixture.writer.write_delta(false);
    fixture.set_fault(|faults| &faults.no_space_for_delta, true);
    fixture.set("/1/lost");
    fixture.writer.sync();
    assert_eq!(
        fixture.reports(),
        [("durable", before)],
        "the data that was already written must still be synced"
    );
    assert!(fixture.has_fault());
    let begun = now();
    for n in 0..10 {
        fixture.set(&format!("/1/more{n}"));
        fixture.tick();
    }
    assert_eq!(
        fixture.shared.machine.read().tree.dirty().bytes(),
        0,
        "the dirty paths must be moved out of the tree"
    );
    assert!(
        fixture.reports().is_empty()
            && !fixture.writer.delta_backoff.has_elapsed(begun + Backoff::MIN_DELAY / 2)
    );
    // Start a back-off so long that only `tick` ends it.
    fixture.writer.delta_backoff.record_failure(now() + LONG);
    fixture.set_fault(|faults| &faults.no_space_for_delta, false);
    fixture.writer.run_maintenance();
    assert!(fixture.has_fault(), "the fault must remain until the back-off has elapsed");
    fixture.tick();
    assert!(fixture.is_caught_up() && !fixture.has_fault());
    let index = fixture.shared.applied.load(Ordering::SeqCst);
    assert_eq!(fixture.reports(), [("durable", index)], "the sync must be retried without a new request");
    fixture.tick();
    assert!(fixture.reports().is_empty());
}

/// After a failed sync the state on disk is unknown, so the whole checkpoint is rewritten.
#[test]
fn failed_sync_causes_a_rewrite() {
    let mut fixture = TestWriter::new();
    fixture.set_fault(|faults| &faults.sync_fails, true);
    fixture.set_fault(|faults| &faults.no_space_for_rewrite, true);
    fixture.set("/1/a");
    fixture.writer.sync();
    fixture.tick();
    assert!(fixture.has_fault() && fixture.reports().is_empty());
    fixture.set_fault(|faults| &faults.sync_fails, false);
    fixture.set_fault(|faults| &faults.no_space_for_rewrite, false);
    let index = fixture.set("/1/b");
    fixture.tick();
    assert!(fixture.is_caught_up() && !fixture.has_fault());
    assert_eq!(fixture.reports(), [("durable", index)]);
}

/// If a rewrite is due but does not fit, deltas are still written and synced.
#[test]
fn rewrite_that_does_not_fit_does_not_block_deltas() {
    let mut fixture = TestWriter::new();
    fixture.set_fault(|faults| &faults.rewrite_is_due, true);
    fixture.set_fault(|faults| &faults.no_space_for_rewrite, true);
    for n in 0..5 {
        let index = fixture.set(&format!("/1/new{n}"));
        fixture.tick();
        assert!(fixture.is_caught_up() && !fixture.has_fault());
        fixture.writer.sync();
        assert_eq!(
            fixture.reports(),
            [("shrink", index)],
            "the log must shrink to free space for the rewrite"
        );
    }
    fixture.set_fault(|faults| &faults.no_space_for_rewrite, false);
    let index = fixture.set("/1/last");
    fixture.tick();
    assert!(fixture.is_caught_up());
    assert_eq!(fixture.reports(), [("shrink", index)]);
    fixture.faults.rewrite_is_due.store(true, Ordering::SeqCst);
    let index = fixture.set("/1/more");
    fixture.writer.disk_pressure = DiskPressure::Normal;
    fixture.writer.rewrite();
    fixture.writer.report_durable();
    assert_eq!(fixture.reports(), [("durable", index)], "a rewrite must count as a sync");
}

/// While disk space is low, each change is synced and reported once, with a request to shrink the log.
#[test]
fn low_disk_space_shrinks_the_log() {
    let mut fixture = TestWriter::new();
    let index = fixture.set("/1/a");
    fixture.writer.sync();
    assert_eq!(fixture.reports(), [("durable", index)]);
    fixture.shared.disk.set_snapshot_alarm(Some("low".to_owned()));
    fixture.writer.run_maintenance();
    assert_eq!(fixture.reports(), [("shrink", index)]);
    fixture.writer.run_maintenance();
    assert!(fixture.reports().is_empty());
    let index = fixture.set("/1/b");
    fixture.writer.run_maintenance();
    assert_eq!(fixture.reports(), [("shrink", index)]);
    fixture.shared.disk.set_snapshot_alarm(None);
    let index = fixture.set("/1/c");
    fixture.writer.run_maintenance();
    assert!(fixture.reports().is_empty(), "nothing must be reported while no sync is pending");
    fixture.writer.sync();
    assert_eq!(fixture.reports(), [("durable", index)]);
}

/// While the disk is full, more paths change than the writer can track.
#[test]
fn too_many_unwritten_paths_cause_a_rewrite() {
    let mut fixture = TestWriter::new();
    fixture.set_fault(|faults| &faults.no_space_for_delta, true);
    for round in 0..20 {
        let name = "n".repeat(250);
        let deep = format!("/1/{name}/{name}/{name}/{name}/{name}/{name}/{name}/{name}/{round}");
        for n in 0..2000 {
            fixture.set(&format!("{deep}-{n}"));
        }
        fixture.writer.write_delta(false);
        assert_eq!(fixture.shared.machine.read().tree.dirty().bytes(), 0);
    }
    assert!(fixture.writer.unwritten.has_overflowed());
    fixture.set_fault(|faults| &faults.no_space_for_delta, false);
    fixture.tick();
    assert!(fixture.is_caught_up() && !fixture.writer.unwritten.has_overflowed() && !fixture.has_fault());
}

/// If a received snapshot does not fit on the disk, the member reports that and writes it once there is
/// space.
#[test]
fn snapshot_install_waits_for_disk_space() {
    let fixture = TestWriter::new();
    let TestWriter { writer, shared, faults, raft_inputs: _raft_inputs } = fixture;
    faults.no_space_for_rewrite.store(true, Ordering::SeqCst);
    let new = machine(500);
    let state = new.snapshot();
    let log = spawn_log_install(&shared, new.applied.index);
    let (jobs, queue) = sync_channel(JOB_QUEUE);
    let writer = CheckpointWriter { jobs: queue, ..writer };
    let thread = std::thread::spawn(move || writer.run());
    let (done, replaced) = sync_channel(1);
    jobs.send(Job::Install(Box::new(ReceivedState { machine: new, archive: None }), done)).unwrap();
    eventually("the writer to report low disk space", TIMEOUT, || {
        assert!(!thread.is_finished(), "the thread must keep waiting");
        shared.disk.is_low().then_some(())
    });
    replaced.recv().unwrap();
    assert_eq!(shared.machine.read().snapshot(), state, "the new state must be served before it is on disk");
    faults.no_space_for_rewrite.store(false, Ordering::SeqCst);
    assert!(log.join().unwrap() && !shared.disk.is_low());
    // Stopping the member aborts a waiting install and unblocks the log writer.
    faults.no_space_for_rewrite.store(true, Ordering::SeqCst);
    let last = machine(600);
    let (done, _replaced) = sync_channel(1);
    let log = spawn_log_install(&shared, last.applied.index);
    jobs.send(Job::Install(Box::new(ReceivedState { machine: last, archive: None }), done)).unwrap();
    shared.disk.stop();
    thread.join().unwrap().unwrap();
    assert!(!log.join().unwrap());
}

/// A sync is requested just before a snapshot arrives. Every intermediate state on disk must be the old or
/// the new one, and never the new position with the old keys.
#[test]
fn crash_during_snapshot_install_leaves_the_old_or_the_new_state() {
    let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
    let old = machine(10);
    let new = machine(500);
    let old_state = old.snapshot();
    let new_state = new.snapshot();
    let new_index = new.applied.index;
    let mut store = MemState::default();
    store.replace(identity, &old.freeze()).unwrap();
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let shared = Arc::new(SharedState::new(identity, "test".to_owned(), old));
    shared.machine.write().tree.take_dirty();
    let (jobs, queue) = sync_channel(JOB_QUEUE);
    let (inputs, inputs_queue) = sync_channel(8);
    let state = RecordingStore(store, Arc::clone(&seen));
    let writer = CheckpointWriter::new(state, identity, Arc::clone(&shared), queue, inputs);
    let thread = std::thread::spawn(move || writer.run());
    let (done, replaced) = sync_channel(1);
    jobs.send(Job::Sync).unwrap();
    jobs.send(Job::Install(Box::new(ReceivedState { machine: new, archive: None }), done)).unwrap();
    jobs.send(Job::Sync).unwrap();
    replaced.recv().unwrap();
    assert_eq!(shared.machine.read().snapshot(), new_state);
    assert!(
        seen.lock().iter().all(|state| *state == old_state),
        "the checkpoint must not change before the install marker is written"
    );
    let log = spawn_log_install(&shared, new_index);
    drop(jobs);
    thread.join().unwrap().unwrap();
    assert!(log.join().unwrap());
    let seen = seen.lock();
    assert!(seen.len() >= 4);
    assert!(seen.iter().all(|state| *state == old_state || *state == new_state));
    assert_eq!(*seen.last().unwrap(), new_state);
    let durable: Vec<u64> = inputs_queue
        .try_iter()
        .map(|input| match input {
            Input::Durable(index) => index,
            _ => panic!("unexpected input from the checkpoint thread"),
        })
        .collect();
    // The applied indexes of the old and the new state: 1 for the bootstrap, plus one per key.
    assert_eq!(durable, [11, 501]);
}
