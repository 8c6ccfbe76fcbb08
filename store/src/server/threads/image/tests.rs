//! Tests the checkpoint thread with full disks, failed syncs, and crashes during the installation of a
//! snapshot.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::io::ErrorKind;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;

use weft_test_support::wait::{LONG, PATIENCE, eventually};

use super::pause::MIN_PAUSE;
use super::*;
use crate::keyspace::v2::TreeOp;
use crate::state_machine::membership::{Member, Membership};
use crate::state_machine::{Machine, Position};
use crate::storage::checkpoint::ImageSpace;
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

/// Remembers the state that each step would leave after a crash.
struct Watched(MemState, Arc<parking_lot::Mutex<Vec<Vec<u8>>>>);

impl Watched {
    fn note(&self) {
        let (_, machine) = self.0.load().unwrap().unwrap();
        self.1.lock().push(machine.snapshot());
    }
}

impl StateStore for Watched {
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError> {
        self.0.load()
    }

    fn replace(&mut self, identity: MemberIdentity, whole: &Snapshot) -> Result<(), StateError> {
        self.0.replace(identity, whole)?;
        self.note();
        Ok(())
    }

    fn write(&mut self, delta: &Delta) -> Result<(), StateError> {
        self.0.write(delta)?;
        self.note();
        Ok(())
    }

    fn takes_changes(&self) -> bool {
        self.0.takes_changes()
    }

    fn usage(&self) -> ImageSpace {
        self.0.usage()
    }

    fn sync(&mut self) -> Result<(), StateError> {
        self.0.sync()
    }
}

/// The faults that a test can inject into a `FaultyStore`.
#[derive(Default)]
struct Wrong {
    no_room_for_changes: AtomicBool,
    no_room_for_an_image: AtomicBool,
    sync_fails: AtomicBool,
    image_is_due: AtomicBool,
}

/// An in-memory store with injectable faults. The flag is set from a failed sync until the next rewrite.
struct Faulty(MemState, Arc<Wrong>, bool);

fn fail_if(wrong: &AtomicBool, kind: ErrorKind) -> Result<(), StateError> {
    if wrong.load(Ordering::SeqCst) {
        return Err(StateError::File { path: "memory".to_owned(), source: kind.into() });
    }
    Ok(())
}

impl StateStore for Faulty {
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError> {
        self.0.load()
    }

    fn replace(&mut self, identity: MemberIdentity, whole: &Snapshot) -> Result<(), StateError> {
        fail_if(&self.1.no_room_for_an_image, ErrorKind::StorageFull)?;
        self.2 = false;
        self.1.image_is_due.store(false, Ordering::SeqCst);
        self.0.replace(identity, whole)
    }

    fn write(&mut self, delta: &Delta) -> Result<(), StateError> {
        assert!(!self.2, "a delta was written after a failed sync");
        fail_if(&self.1.no_room_for_changes, ErrorKind::StorageFull)?;
        self.0.write(delta)
    }

    fn takes_changes(&self) -> bool {
        !self.2
    }

    fn usage(&self) -> ImageSpace {
        let plain = self.0.usage();
        let is_due = self.1.image_is_due.load(Ordering::SeqCst);
        if is_due { ImageSpace { changes: 1 << 30, free: 0, ..plain } } else { plain }
    }

    fn sync(&mut self) -> Result<(), StateError> {
        let synced = fail_if(&self.1.sync_fails, ErrorKind::Other);
        self.2 |= synced.is_err();
        synced.and_then(|()| self.0.sync())
    }
}

/// A checkpoint writer that the test drives manually, without a thread.
struct TestImager {
    imager: ImageWriter<Faulty>,
    shared: Arc<SharedState>,
    wrong: Arc<Wrong>,
    told: Receiver<Input>,
}

impl TestImager {
    fn new() -> TestImager {
        let wrong = Arc::new(Wrong::default());
        let start = machine(10);
        let mut double = MemState::default();
        double.replace(IDENTITY, &start.freeze()).unwrap();
        let shared = Arc::new(SharedState::new(IDENTITY, "test".to_owned(), start));
        shared.machine.write().tree.take_dirty();
        let (_, jobs) = sync_channel(1);
        let (inputs, told) = sync_channel(64);
        let state = Faulty(double, Arc::clone(&wrong), false);
        let imager = ImageWriter::new(state, IDENTITY, Arc::clone(&shared), jobs, inputs);
        TestImager { imager, shared, wrong, told }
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

    fn set_fault(&self, wrong: impl Fn(&Wrong) -> &AtomicBool, so: bool) {
        wrong(&self.wrong).store(so, Ordering::SeqCst);
    }

    /// Skips the back-offs, and runs one periodic write and the maintenance.
    fn later(&mut self) {
        self.imager.changes_pause.hurry(now());
        self.imager.whole_pause.hurry(now());
        self.imager.write(false);
        self.imager.settle();
    }

    fn told(&self) -> Vec<(&'static str, u64)> {
        let name = |input| match input {
            Input::Durable(index) => ("durable", index),
            Input::Shrink(index) => ("shrink", index),
            _ => panic!("unexpected input from the checkpoint thread"),
        };
        self.told.try_iter().map(name).collect()
    }

    fn is_unwell(&self) -> bool {
        self.shared.image_fault.lock().is_some()
    }

    fn has_all(&self) -> bool {
        let (_, stored) = self.imager.state.load().unwrap().unwrap();
        stored.snapshot() == self.shared.machine.read().snapshot()
    }
}

/// Simulates the log writer's side of installing a snapshot at this index. The thread returns whether the
/// snapshot reached the checkpoint.
pub(super) fn log_installs(shared: &Arc<SharedState>, index: u64) -> std::thread::JoinHandle<bool> {
    let log = Arc::clone(&shared.log);
    let number = log.begin_install(index);
    std::thread::spawn(move || {
        let is_there = log.wait_for_image(index);
        log.save(number, now());
        is_there
    })
}

const IDENTITY: MemberIdentity = MemberIdentity { cluster_id: 1, member_id: 2 };

/// While the disk is full, the member keeps running and the log is not compacted beyond the checkpoint. Once
/// there is space, the checkpoint catches up, the pending sync runs, and the raft thread is notified.
#[test]
fn a_full_disk_loses_nothing_and_is_over_when_there_is_room() {
    let mut stage = TestImager::new();
    let before = stage.set("/1/before");
    stage.imager.write(false);
    stage.set_fault(|wrong| &wrong.no_room_for_changes, true);
    stage.set("/1/lost");
    stage.imager.checkpoint();
    assert_eq!(stage.told(), [("durable", before)], "the data that was already written is still synced");
    assert!(stage.is_unwell());
    let begun = now();
    for n in 0..10 {
        stage.set(&format!("/1/more{n}"));
        stage.later();
    }
    assert_eq!(stage.shared.machine.read().tree.dirty_len(), 0, "the dirty paths were moved out of the tree");
    assert!(stage.told().is_empty() && !stage.imager.changes_pause.is_over(begun + MIN_PAUSE / 2));
    // Start a back-off so long that only `tick` ends it.
    stage.imager.changes_pause.fail(now() + LONG);
    stage.set_fault(|wrong| &wrong.no_room_for_changes, false);
    stage.imager.settle();
    assert!(stage.is_unwell(), "the back-off has not elapsed");
    stage.later();
    assert!(stage.has_all() && !stage.is_unwell());
    let index = stage.shared.applied.load(Ordering::SeqCst);
    assert_eq!(stage.told(), [("durable", index)], "the sync is retried without a new request");
    stage.later();
    assert!(stage.told().is_empty());
}

/// After a failed sync the state on disk is unknown, so the whole checkpoint is rewritten.
#[test]
fn after_a_failed_sync_everything_is_written() {
    let mut stage = TestImager::new();
    stage.set_fault(|wrong| &wrong.sync_fails, true);
    stage.set_fault(|wrong| &wrong.no_room_for_an_image, true);
    stage.set("/1/a");
    stage.imager.checkpoint();
    stage.later();
    assert!(stage.is_unwell() && stage.told().is_empty());
    stage.set_fault(|wrong| &wrong.sync_fails, false);
    stage.set_fault(|wrong| &wrong.no_room_for_an_image, false);
    let index = stage.set("/1/b");
    stage.later();
    assert!(stage.has_all() && !stage.is_unwell());
    assert_eq!(stage.told(), [("durable", index)]);
}

/// If a rewrite is due but does not fit, deltas are still written and synced.
#[test]
fn an_image_that_does_not_fit_holds_nothing_up() {
    let mut stage = TestImager::new();
    stage.set_fault(|wrong| &wrong.image_is_due, true);
    stage.set_fault(|wrong| &wrong.no_room_for_an_image, true);
    for n in 0..5 {
        let index = stage.set(&format!("/1/new{n}"));
        stage.later();
        assert!(stage.has_all() && !stage.is_unwell());
        stage.imager.checkpoint();
        assert_eq!(stage.told(), [("shrink", index)], "the log must shrink to free space for the rewrite");
    }
    stage.set_fault(|wrong| &wrong.no_room_for_an_image, false);
    let index = stage.set("/1/last");
    stage.later();
    assert!(stage.has_all());
    assert_eq!(stage.told(), [("shrink", index)]);
    stage.wrong.image_is_due.store(true, Ordering::SeqCst);
    let index = stage.set("/1/more");
    stage.imager.room = Scarcity::Enough;
    stage.imager.write_whole();
    stage.imager.tell();
    assert_eq!(stage.told(), [("durable", index)], "a rewrite counts as a sync");
}

/// While disk space is low, each change is synced and reported once, with a request to shrink the log.
#[test]
fn a_low_disk_makes_the_log_short() {
    let mut stage = TestImager::new();
    let index = stage.set("/1/a");
    stage.imager.checkpoint();
    assert_eq!(stage.told(), [("durable", index)]);
    stage.shared.disk.hold(Some("low".to_owned()));
    stage.imager.settle();
    assert_eq!(stage.told(), [("shrink", index)]);
    stage.imager.settle();
    assert!(stage.told().is_empty());
    let index = stage.set("/1/b");
    stage.imager.settle();
    assert_eq!(stage.told(), [("shrink", index)]);
    stage.shared.disk.hold(None);
    let index = stage.set("/1/c");
    stage.imager.settle();
    assert!(stage.told().is_empty(), "no sync is pending");
    stage.imager.checkpoint();
    assert_eq!(stage.told(), [("durable", index)]);
}

/// While the disk is full, more paths change than the writer can track.
#[test]
fn what_is_not_remembered_is_written_with_everything() {
    let mut stage = TestImager::new();
    stage.set_fault(|wrong| &wrong.no_room_for_changes, true);
    for round in 0..20 {
        let name = "n".repeat(250);
        let deep = format!("/1/{name}/{name}/{name}/{name}/{name}/{name}/{name}/{name}/{round}");
        for n in 0..2000 {
            stage.set(&format!("{deep}-{n}"));
        }
        stage.imager.write(false);
        assert_eq!(stage.shared.machine.read().tree.dirty_len(), 0);
    }
    assert!(stage.imager.unwritten.are_too_many());
    stage.set_fault(|wrong| &wrong.no_room_for_changes, false);
    stage.later();
    assert!(stage.has_all() && !stage.imager.unwritten.are_too_many() && !stage.is_unwell());
}

/// If a received snapshot does not fit on the disk, the member reports that and writes it once there is
/// space.
#[test]
fn a_snapshot_waits_for_room() {
    let stage = TestImager::new();
    let TestImager { imager, shared, wrong, told: _told } = stage;
    wrong.no_room_for_an_image.store(true, Ordering::SeqCst);
    let new = machine(500);
    let (state, log) = (new.snapshot(), log_installs(&shared, new.applied.index));
    let (jobs, queue) = sync_channel(JOB_QUEUE);
    let imager = ImageWriter { jobs: queue, ..imager };
    let thread = std::thread::spawn(move || imager.run());
    let (done, replaced) = sync_channel(1);
    jobs.send(Job::Install(Box::new(ReceivedState { machine: new, archive: None }), done)).unwrap();
    eventually("the writer to report low disk space", PATIENCE, || {
        assert!(!thread.is_finished(), "the thread must keep waiting");
        shared.disk.is_low().then_some(())
    });
    replaced.recv().unwrap();
    assert_eq!(shared.machine.read().snapshot(), state, "clients are served from it");
    wrong.no_room_for_an_image.store(false, Ordering::SeqCst);
    assert!(log.join().unwrap() && !shared.disk.is_low());
    // Stopping the member aborts a waiting install and unblocks the log writer.
    wrong.no_room_for_an_image.store(true, Ordering::SeqCst);
    let (last, (done, _replaced)) = (machine(600), sync_channel(1));
    let log = log_installs(&shared, last.applied.index);
    jobs.send(Job::Install(Box::new(ReceivedState { machine: last, archive: None }), done)).unwrap();
    shared.disk.stop();
    thread.join().unwrap().unwrap();
    assert!(!log.join().unwrap());
}

/// A sync is requested just before a snapshot arrives. Every intermediate state on disk must be the old or
/// the new one, and never the new position with the old keys.
#[test]
fn a_crash_while_a_snapshot_is_taken_over_leaves_the_old_state_or_the_new() {
    let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
    let (old, new) = (machine(10), machine(500));
    let (old_state, new_state, new_index) = (old.snapshot(), new.snapshot(), new.applied.index);
    let mut double = MemState::default();
    double.replace(identity, &old.freeze()).unwrap();
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let shared = Arc::new(SharedState::new(identity, "test".to_owned(), old));
    shared.machine.write().tree.take_dirty();
    let (jobs, queue) = sync_channel(JOB_QUEUE);
    let (inputs, inputs_queue) = sync_channel(8);
    let state = Watched(double, Arc::clone(&seen));
    let imager = ImageWriter::new(state, identity, Arc::clone(&shared), queue, inputs);
    let thread = std::thread::spawn(move || imager.run());
    let (done, replaced) = sync_channel(1);
    jobs.send(Job::Checkpoint).unwrap();
    jobs.send(Job::Install(Box::new(ReceivedState { machine: new, archive: None }), done)).unwrap();
    jobs.send(Job::Checkpoint).unwrap();
    replaced.recv().unwrap();
    assert_eq!(shared.machine.read().snapshot(), new_state);
    assert!(seen.lock().iter().all(|state| *state == old_state), "the log is not marked yet");
    let log = log_installs(&shared, new_index);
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
    assert_eq!(durable, [11, 501]);
}
