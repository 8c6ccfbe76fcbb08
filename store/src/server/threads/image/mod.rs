//! The image thread: writes the applied state to disk in batches, off the path of a request.
//!
//! The image may lag behind, because the raft log holds what it lacks. It must be durable only before the log is compacted: that is a
//! checkpoint. It must never be ahead of the log. A committed entry may be applied before this member's own disk has it, so each write
//! waits for the log.
//!
//! A failed write (disk full or faulty) does not stop the member: the log keeps what the image lacks, and `/health`
//! reports the fault. The changes go with the next write. After a failed sync, or when too many changes are pending,
//! the whole state is written as a new image beside the old one. The same happens when the file of changes has grown;
//! if that fails, changes are still appended to the old image.
//!
//! The v3 keyspace is written beside the image ([`keyspace`]), and the log is kept for both.
//!
//! When the disk is low (see [`space`](crate::shared::disk_space)), or a second image will soon not fit, this thread makes every
//! change durable at once and tells the raft thread to compact the log as far as possible.

pub mod keyspace;
mod pause;
mod unwritten;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use self::keyspace::KeyspaceWriter;
use self::pause::Pause;
use self::unwritten::UnwrittenPaths;
use crate::logging::call_site::should_log;
use crate::logging::throttle::Admitted;
use crate::os::clock::now;
use crate::shared::SharedState;
use crate::shared::inputs::{Input, ReceivedState};
use crate::storage::checkpoint::{Delta, MemberIdentity, StateError, StateStore};
use crate::storage::raft_log::progress::AppendProgress;
use crate::storage::segments;

/// Jobs that may wait for the image thread.
pub const JOB_QUEUE: usize = 8;
/// How often changes are written. A longer period saves writes of keys that change often, and of events that leave the history again. A
/// restart applies the newer changes from the log.
const PERIOD: Duration = Duration::from_secs(3);
/// The same while disk space is short.
const SHORT_PERIOD: Duration = Duration::from_millis(500);
/// How often installing a snapshot is retried while it does not fit on the disk.
const INSTALL_PAUSE: Duration = Duration::from_secs(1);
/// No more entries are applied while more bytes of the v3 keyspace than this cannot be written.
const MAX_UNWRITTEN_BYTES: usize = 256 << 20;

/// A job for the image thread.
pub enum Job {
    /// Write the changes, and signal when done.
    Write(SyncSender<()>),
    /// Write the changes, make them durable, and tell the raft thread the durable index.
    Checkpoint,
    /// Replace the applied state by this one from the leader, signal that, and then replace the image.
    Install(Box<ReceivedState>, SyncSender<()>),
}

/// Why the applied state cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The image of all but the v3 keyspace.
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Keyspace(#[from] segments::Error),
}

impl ImageError {
    fn is_full(&self) -> bool {
        match self {
            ImageError::State(error) => error.is_full(),
            ImageError::Keyspace(error) => error.is_full(),
        }
    }
}

/// Everything the image thread owns.
pub struct ImageWriter<S> {
    state: S,
    identity: MemberIdentity,
    shared: Arc<SharedState>,
    jobs: Receiver<Job>,
    inputs: SyncSender<Input>,
    /// The tree index of the image.
    written: u64,
    /// The raft index of the image.
    applied: u64,
    /// The raft index up to which the image is durable, and the last such index sent to the raft thread.
    durable: u64,
    told: u64,
    /// A checkpoint is pending.
    owed: bool,
    /// The paths changed since `written` that were taken from the tree but not written.
    unwritten: UnwrittenPaths,
    /// The back-off after a failed write of changes.
    changes_pause: Pause,
    /// The back-off after a failed write of a whole image.
    whole_pause: Pause,
    /// How scarce disk space was when last checked.
    room: Scarcity,
    /// Writing a new image has failed, and not for lack of space. Changes are still written.
    whole_fault: bool,
    /// The v3 keyspace on disk; `None` leaves it in memory.
    keyspace: Option<KeyspaceWriter>,
}

/// How scarce disk space is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scarcity {
    /// There is room for another image.
    Enough,
    /// Another image may soon not fit.
    Tight,
    Alarm,
}

/// Stops the log from waiting for a snapshot to reach the disk, however the image thread ends.
struct ReleaseLog(Arc<AppendProgress>);

impl Drop for ReleaseLog {
    fn drop(&mut self) {
        self.0.end(None);
    }
}

impl<S: StateStore> ImageWriter<S> {
    /// Creates the thread's state. The image on disk must equal the state in `shared`.
    pub fn new(
        state: S,
        identity: MemberIdentity,
        shared: Arc<SharedState>,
        jobs: Receiver<Job>,
        inputs: SyncSender<Input>,
    ) -> ImageWriter<S> {
        let (written, applied) = {
            let machine = shared.machine.read();
            (machine.tree.index(), machine.applied.index)
        };
        ImageWriter {
            state,
            identity,
            shared,
            jobs,
            inputs,
            written,
            applied,
            durable: 0,
            told: 0,
            owed: false,
            unwritten: UnwrittenPaths::default(),
            changes_pause: Pause::default(),
            whole_pause: Pause::default(),
            room: Scarcity::Enough,
            whole_fault: false,
            keyspace: None,
        }
    }

    /// Writes the v3 keyspace too.
    #[must_use]
    pub fn with_keyspace(self, keyspace: KeyspaceWriter) -> ImageWriter<S> {
        ImageWriter { keyspace: Some(keyspace), ..self }
    }

    /// Runs until the apply thread has ended, and then writes the remaining changes.
    ///
    /// # Errors
    /// [`ImageError`] if a snapshot from the leader cannot be written, other than for lack of space; the member must end.
    pub fn run(mut self) -> Result<(), ImageError> {
        let _release = ReleaseLog(Arc::clone(&self.shared.log));
        loop {
            match self.jobs.recv_timeout(if self.is_short() { SHORT_PERIOD } else { PERIOD }) {
                Ok(Job::Write(done)) => {
                    self.follow();
                    while self.is_overfull() && self.shared.disk.wait(INSTALL_PAUSE) {
                        self.follow();
                    }
                    let _ = done.send(());
                }
                Ok(Job::Checkpoint) => self.checkpoint(),
                Ok(Job::Install(restored, done)) => {
                    if !self.install(*restored, &done)? {
                        return Ok(());
                    }
                }
                Err(RecvTimeoutError::Timeout) => self.follow(),
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.settle();
        }
        self.checkpoint();
        Ok(())
    }

    /// Serves the leader's state to clients, and then writes it to disk. A crash at any point leaves either the old or the new image
    /// intact. The log is reset afterwards ([`AppendProgress`]). On a full disk this waits, because the old state is obsolete. Returns
    /// `false` if the member stops first.
    fn install(&mut self, restored: ReceivedState, shown: &SyncSender<()>) -> Result<bool, ImageError> {
        let shared = Arc::clone(&self.shared);
        let timer = shared.metrics.disk.installs.clone().start_timer();
        shared.metrics.disk.is_installing.set(1);
        let ReceivedState { mut machine, archive: arrived } = restored;
        machine.tree.take_dirty();
        let archive = self.until_room(|imager| {
            let Some(keyspace) = &imager.keyspace else { return Ok(None) };
            Ok(Some(keyspace.prepare(&mut machine, arrived.as_ref())?))
        })?;
        let Some(archive) = archive else { return Ok(false) };
        if let Some(archive) = &archive {
            *shared.archive.lock() = Some(Arc::clone(archive));
        }
        let whole = machine.freeze();
        let old = {
            let mut shown = shared.machine.write();
            // Watchers may have missed events. Ending their watches makes them reread.
            shared.hub.lock().clear();
            shared.watches.note_replaced(machine.keyspace.revision());
            std::mem::replace(&mut *shown, machine)
        };
        let _ = shown.send(());
        // Dropping a large state is slow, so it happens outside the lock.
        drop(old);
        let (tree_index, raft_index) = (whole.tree().index(), whole.applied().index);
        let is_done = shared.log.wait_for_mark(raft_index)
            && self.until_room(|imager| Ok(imager.state.replace(imager.identity, &whole)?))?.is_some();
        if !is_done {
            return Ok(false);
        }
        if let (Some(keyspace), Some(archive)) = (&mut self.keyspace, archive) {
            keyspace.replace(archive, raft_index);
        }
        self.note_durable(tree_index, raft_index);
        shared.log.note_image_at(raft_index);
        shared.metrics.disk.is_installing.set(0);
        timer.stop_and_record();
        Ok(true)
    }

    /// Writes a part of the leader's state, and retries while the disk is full. `None` if the member stops.
    fn until_room<T>(
        &mut self,
        mut write: impl FnMut(&mut Self) -> Result<T, ImageError>,
    ) -> Result<Option<T>, ImageError> {
        loop {
            match write(self) {
                Ok(done) => {
                    self.shared.disk.hold(None);
                    return Ok(Some(done));
                }
                Err(error) if error.is_full() => {
                    if self.shared.disk.hold(Some(error.to_string())) {
                        tracing::error!(%error, "cannot install a snapshot; waiting for free disk space");
                    }
                }
                Err(error) => return Err(error),
            }
            if !self.shared.disk.wait(INSTALL_PAUSE) {
                return Ok(None);
            }
        }
    }

    /// Does the pending work after any job: a checkpoint that is owed, freeing space, and writing a new image.
    fn settle(&mut self) {
        let room = match (self.shared.disk.is_low(), self.state.usage().is_tight()) {
            (true, _) => Scarcity::Alarm,
            (false, true) => Scarcity::Tight,
            (false, false) => Scarcity::Enough,
        };
        let before = std::mem::replace(&mut self.room, room);
        if (room == Scarcity::Alarm) != (before == Scarcity::Alarm) {
            self.changes_pause.hurry(now());
            self.whole_pause.hurry(now());
            if let Some(keyspace) = &mut self.keyspace {
                keyspace.pause().hurry(now());
            }
        }
        if self.is_short() && before == Scarcity::Enough {
            // Tells the raft thread again, so that it compacts more.
            self.told = 0;
        }
        if self.owed || self.is_short() && self.shared.applied.load(Ordering::SeqCst) > self.durable() {
            self.checkpoint();
        }
        if let Some(keyspace) = &self.keyspace {
            keyspace.clean();
        }
        let is_due = !self.takes_changes() || self.state.usage().is_image_due();
        if is_due && self.whole_pause.is_over(now()) {
            self.write_whole();
        }
        self.tell();
    }

    /// Whether space is so short that the log should keep as little as possible. That begins long before the alarm, because a new image
    /// needs the space of the entries kept for followers.
    fn is_short(&self) -> bool {
        self.room != Scarcity::Enough
    }

    /// Writes the changes and makes them durable. If one part cannot be written, the rest is still made durable.
    fn checkpoint(&mut self) {
        let begun = now();
        let _written = self.shared.metrics.disk.state_writes.clone().start_timer();
        let is_kept = self.write_keyspace(true);
        self.owed = !self.write(true) || !is_kept;
        if self.state.takes_changes() && self.applied > self.durable {
            let syncing = now();
            match self.state.sync() {
                Ok(()) => {
                    self.durable = self.applied;
                    self.shared.metrics.disk.saved(begun, syncing);
                }
                Err(error) => {
                    self.owed = true;
                    self.note_changes_failed(error);
                }
            }
        }
        self.tell();
    }

    /// Tells the raft thread the durable index. If its queue is full, this is retried later.
    fn tell(&mut self) {
        let durable = self.durable();
        let input = if self.is_short() { Input::Shrink(durable) } else { Input::Durable(durable) };
        if durable > self.told && self.inputs.try_send(input).is_ok() {
            self.told = durable;
        }
    }

    /// The raft index up to which everything is durable.
    fn durable(&self) -> u64 {
        self.keyspace.as_ref().map_or(self.durable, |keyspace| keyspace.durable().min(self.durable))
    }

    /// Writes what has changed.
    fn follow(&mut self) {
        let _written = self.shared.metrics.disk.state_writes.clone().start_timer();
        self.write_keyspace(false);
        self.write(false);
    }

    /// Whether so much of the v3 keyspace could not be written that applying must wait.
    fn is_overfull(&self) -> bool {
        self.shared.machine.read().keyspace.records().unwritten_bytes() > MAX_UNWRITTEN_BYTES
    }

    /// Writes what has changed of the v3 keyspace, and makes it durable for a checkpoint. Returns whether that is done.
    fn write_keyspace(&mut self, checkpoint: bool) -> bool {
        let Some(keyspace) = self.keyspace.as_mut() else { return true };
        if !keyspace.is_due() {
            return false;
        }
        match keyspace.write(&self.shared, checkpoint) {
            Ok(()) => {
                if keyspace.has_failed() {
                    keyspace.pause().succeed();
                    self.clear_fault();
                }
                true
            }
            Err(error) => {
                let pause = keyspace.pause().fail(now());
                self.report(&error.into(), pause);
                false
            }
        }
    }

    /// Whether the image accepts changes. If not, a whole new image has to be written.
    fn takes_changes(&self) -> bool {
        self.state.takes_changes() && !self.unwritten.are_too_many()
    }

    /// Writes the changes; returns whether the image has caught up with the state. Entries without effect, such as a new leader's, are
    /// written only with `always`.
    fn write(&mut self, always: bool) -> bool {
        let is_due = self.takes_changes() && self.changes_pause.is_over(now());
        let delta = {
            let mut machine = self.shared.machine.write();
            let tree = &mut machine.tree;
            let changed = tree.index() != self.written || tree.dirty_len() > 0 || !self.unwritten.is_empty();
            if !always && !changed {
                return true;
            }
            if !is_due {
                self.unwritten.add(tree.take_dirty());
                return false;
            }
            Delta::take(&mut machine, self.written).with(self.unwritten.take())
        };
        if !self.shared.log.wait() {
            self.unwritten.add(delta.into_paths());
            return false;
        }
        match self.state.write(&delta) {
            Ok(()) => {
                self.written = delta.whole().tree().index();
                self.applied = delta.whole().applied().index;
                self.changes_pause.succeed();
                self.clear_fault();
                true
            }
            Err(error) => {
                self.unwritten.add(delta.into_paths());
                self.note_changes_failed(error);
                false
            }
        }
    }

    /// Writes a whole new image from a frozen state, which needs no copy and does not block the member.
    fn write_whole(&mut self) {
        let is_kept = self.write_keyspace(true);
        let whole = {
            let mut machine = self.shared.machine.write();
            self.unwritten.add(machine.tree.take_dirty());
            machine.freeze()
        };
        if !self.shared.log.wait() {
            return;
        }
        match self.state.replace(self.identity, &whole) {
            Ok(()) => {
                if self.whole_pause.has_failed() || self.changes_pause.has_failed() {
                    let raft_index = whole.applied().index;
                    tracing::info!(raft_index, "the image of the applied state is written again");
                }
                self.note_durable(whole.tree().index(), whole.applied().index);
                self.owed = !is_kept;
            }
            Err(error) => self.note_whole_failed(error),
        }
    }

    /// Records the indexes up to which the image is durable.
    fn note_durable(&mut self, tree_index: u64, raft_index: u64) {
        (self.written, self.applied, self.durable) = (tree_index, raft_index, raft_index);
        self.owed = false;
        self.unwritten.clear();
        self.changes_pause.succeed();
        self.whole_pause.succeed();
        self.whole_fault = false;
        self.clear_fault();
    }

    /// Clears the fault after a successful write, unless another part still cannot be written.
    fn clear_fault(&self) {
        let is_faulty = self.whole_fault || self.keyspace.as_ref().is_some_and(KeyspaceWriter::has_failed);
        if !is_faulty && !self.changes_pause.has_failed() {
            *self.shared.image_fault.lock() = None;
        }
    }

    fn note_changes_failed(&mut self, error: StateError) {
        let pause = self.changes_pause.fail(now());
        self.report(&error.into(), pause);
    }

    fn note_whole_failed(&mut self, error: StateError) {
        let pause = self.whole_pause.fail(now());
        self.whole_fault = !error.is_full();
        if self.takes_changes() && error.is_full() {
            tracing::warn!(
                %error,
                again_in = ?pause,
                "cannot write a new image of the applied state; changes are appended to the old one; free some disk space"
            );
        } else {
            self.report(&error.into(), pause);
        }
    }

    fn report(&self, error: &ImageError, pause: Duration) {
        if let Some(Admitted { held_back }) = should_log(&error.to_string()) {
            tracing::error!(
                %error,
                held_back,
                again_in = ?pause,
                "cannot write the image of the applied state; nothing is lost, because the raft log keeps what it lacks; check \
                 the disk and its free space"
            );
        }
        *self.shared.image_fault.lock() = Some(error.to_string());
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;

#[cfg(test)]
mod keyspace_tests;
