//! The checkpoint thread: writes the applied state to the on-disk checkpoint in batches, outside the request
//! path.
//!
//! The checkpoint may lag behind, because the Raft log holds the newer entries. It needs to be synced only
//! before the log is compacted. It must never be ahead of the log. A committed entry may be applied before it
//! is on this member's own disk, so each write first waits for the log.
//!
//! A failed write (on a full or faulty disk) does not stop the member: the log keeps the entries, `/health`
//! reports the fault, and the next write includes the changes. After a failed sync, or when too many changes
//! are pending, the checkpoint is rewritten: the whole state is written next to the old checkpoint. It is
//! also rewritten when its changes file has grown large. If that rewrite fails, deltas are still appended to
//! the old checkpoint.
//!
//! This thread also writes the v3 keyspace, which has its own files ([`keyspace`]). The log keeps an entry
//! until both are durable.
//!
//! When disk space is low (see [`space`](crate::shared::disk_space)), or a rewrite will soon not fit, this
//! thread syncs every change immediately and asks the raft thread to compact the log as far as possible.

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

/// The capacity of the checkpoint thread's job queue.
pub const JOB_QUEUE: usize = 8;
/// The interval between writes. A longer interval avoids writing every version of frequently changed keys,
/// and events that soon drop out of the history. A restart replays the newer changes from the log.
const PERIOD: Duration = Duration::from_secs(3);
/// The interval between writes while disk space is short.
const SHORT_PERIOD: Duration = Duration::from_millis(500);
/// The delay between attempts to write a snapshot that does not fit on the disk, or an oversized v3 backlog.
const INSTALL_PAUSE: Duration = Duration::from_secs(1);
/// Applying entries pauses while the unwritten data of the v3 keyspace exceeds this size.
const MAX_UNWRITTEN_BYTES: usize = 256 << 20;

/// A job for the checkpoint thread.
pub enum Job {
    /// Write the changes, and signal when done.
    Write(SyncSender<()>),
    /// Write the changes, make them durable, and tell the raft thread the durable index.
    Checkpoint,
    /// Replace the applied state with this snapshot from the leader, signal that, and then replace the
    /// checkpoint.
    Install(Box<ReceivedState>, SyncSender<()>),
}

/// Why the applied state cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The checkpoint, which holds everything except the v3 keyspace, cannot be written.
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

/// The state of the checkpoint thread.
pub struct ImageWriter<S> {
    state: S,
    identity: MemberIdentity,
    shared: Arc<SharedState>,
    jobs: Receiver<Job>,
    inputs: SyncSender<Input>,
    /// The index of the v2 tree in the checkpoint.
    written: u64,
    /// The Raft index up to which the checkpoint is written.
    applied: u64,
    /// The Raft index up to which the checkpoint is synced.
    durable: u64,
    /// The last durable index that was reported to the raft thread.
    told: u64,
    /// Whether a requested sync has not succeeded yet and must be retried.
    owed: bool,
    /// The paths changed since `written` that were taken from the tree but not written.
    unwritten: UnwrittenPaths,
    /// The back-off after a failed write of changes.
    changes_pause: Pause,
    /// The back-off after a failed rewrite.
    whole_pause: Pause,
    /// How scarce disk space was when last checked.
    room: Scarcity,
    /// Whether the last rewrite failed for a reason other than a full disk. Deltas are still written.
    whole_fault: bool,
    /// The v3 keyspace on disk; `None` leaves it in memory.
    keyspace: Option<KeyspaceWriter>,
}

/// How scarce disk space is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scarcity {
    /// There is enough space for a rewrite.
    Enough,
    /// A rewrite may soon not fit.
    Tight,
    /// Space is low enough to raise the `NOSPACE` alarm.
    Alarm,
}

/// A guard that unblocks the log writer when the checkpoint thread exits for any reason. The writer may be
/// waiting for a snapshot to reach the disk.
struct ReleaseLog(Arc<AppendProgress>);

impl Drop for ReleaseLog {
    fn drop(&mut self) {
        self.0.end(None);
    }
}

impl<S: StateStore> ImageWriter<S> {
    /// Creates the thread's state. The checkpoint on disk must equal the state in `shared`.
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

    /// Makes this thread write the v3 keyspace too.
    #[must_use]
    pub fn with_keyspace(self, keyspace: KeyspaceWriter) -> ImageWriter<S> {
        ImageWriter { keyspace: Some(keyspace), ..self }
    }

    /// Runs until the apply thread has ended, and then writes the remaining changes.
    ///
    /// # Errors
    /// [`ImageError`] if a snapshot from the leader cannot be written, other than for lack of space; the member must stop.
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

    /// Installs a snapshot from the leader: serves it to clients first, and then writes it to disk. A crash
    /// at any point leaves either the old or the new checkpoint intact. The log is reset afterwards
    /// ([`AppendProgress`]). On a full disk this waits, because the old state is obsolete. Returns `false` if
    /// the member stops first.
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

    /// Runs `write`, and retries while the disk is full. Returns `None` if the member stops first.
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

    /// Runs after every job or timeout. Retries a pending sync, collects garbage, and rewrites the checkpoint
    /// if that is due.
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
            // Report the durable index again, so that the raft thread compacts more of the log.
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

    /// Returns whether space is so short that the log should keep as little as possible. This begins long
    /// before the alarm, because a rewrite needs the space of the entries that are kept for followers.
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

    /// Writes the pending changes of the checkpoint and the v3 keyspace, without syncing them.
    fn follow(&mut self) {
        let _written = self.shared.metrics.disk.state_writes.clone().start_timer();
        self.write_keyspace(false);
        self.write(false);
    }

    /// Whether so much of the v3 keyspace could not be written that applying must wait.
    fn is_overfull(&self) -> bool {
        self.shared.machine.read().keyspace.records().unwritten_bytes() > MAX_UNWRITTEN_BYTES
    }

    /// Writes the changes of the v3 keyspace, and syncs them if `sync` is set. Returns whether that
    /// succeeded.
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

    /// Returns whether a delta can be appended. If not, the checkpoint must be rewritten.
    fn takes_changes(&self) -> bool {
        self.state.takes_changes() && !self.unwritten.are_too_many()
    }

    /// Appends a delta, and returns whether the checkpoint has caught up with the state. Progress from
    /// entries without effect, such as a new leader's empty entry, is written only if `always` is set.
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

    /// Rewrites the whole checkpoint from a copy-on-write snapshot, which does not block the member.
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
                    tracing::info!(raft_index, "the checkpoint of the applied state can be written again");
                }
                self.note_durable(whole.tree().index(), whole.applied().index);
                self.owed = !is_kept;
            }
            Err(error) => self.note_whole_failed(error),
        }
    }

    /// Records that a full checkpoint at these indexes is durable, and clears all failure state.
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
                "cannot write a new checkpoint of the applied state; changes are appended to the old one; free some disk space"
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
                "cannot write the checkpoint of the applied state; nothing is lost, because the raft log keeps the unwritten changes; check the disk and its free space"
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
