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
//! When disk space is low (see [`disk_space`](crate::shared::disk_space)), or a rewrite will soon not fit,
//! this thread syncs every change immediately and asks the raft thread to compact the log as far as possible.

pub mod keyspace;
mod unwritten;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use self::keyspace::KeyspaceWriter;
use self::unwritten::UnwrittenPaths;
use crate::logging::call_site::should_log;
use crate::logging::throttle::Admitted;
use crate::os::clock::now;
use crate::os::host_memory;
use crate::shared::SharedState;
use crate::shared::inputs::{Input, ReceivedState};
use crate::storage::checkpoint::{Delta, MemberIdentity, StateError, StateStore};
use crate::storage::raft_log::progress::AppendProgress;
use crate::storage::segments;

/// The capacity of the checkpoint thread's job queue.
pub const JOB_QUEUE: usize = 8;
/// The interval between writes. A longer interval avoids writing every version of frequently changed keys,
/// and events that soon drop out of the history. A restart replays the newer changes from the log.
const WRITE_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between writes while disk space is short.
const LOW_SPACE_WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// The delay between attempts to write a snapshot that does not fit on the disk, or an oversized v3 backlog.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay after a failed disk write, which doubles from 3 to 60 seconds.
type Backoff = weft_common::backoff::Backoff<3, 60>;

/// A job for the checkpoint thread.
pub enum Job {
    /// Write the changes, and signal when done.
    Write(SyncSender<()>),
    /// Write the changes, make them durable, and tell the raft thread the durable index.
    Sync,
    /// Replace the applied state with this snapshot from the leader, signal that, and then replace the
    /// checkpoint.
    Install(Box<ReceivedState>, SyncSender<()>),
}

/// Why the applied state cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The checkpoint, which holds everything except the v3 keyspace, cannot be written.
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Keyspace(#[from] segments::Error),
}

impl CheckpointError {
    fn is_full(&self) -> bool {
        match self {
            CheckpointError::State(error) => error.is_full(),
            CheckpointError::Keyspace(error) => error.is_full(),
        }
    }
}

/// The state of the checkpoint thread.
pub struct CheckpointWriter<S> {
    state: S,
    identity: MemberIdentity,
    shared: Arc<SharedState>,
    jobs: Receiver<Job>,
    inputs: SyncSender<Input>,
    /// The index of the v2 tree in the checkpoint.
    written_tree_index: u64,
    /// The Raft index up to which the checkpoint is written.
    applied: u64,
    /// The Raft index up to which the checkpoint is synced.
    durable: u64,
    /// The last durable index that was reported to the raft thread.
    reported: u64,
    /// Whether a requested sync has not succeeded yet and must be retried.
    sync_pending: bool,
    /// The paths changed since `written_tree_index` that were taken from the tree but not written.
    unwritten: UnwrittenPaths,
    /// The back-off after a failed write of changes.
    delta_backoff: Backoff,
    /// The back-off after a failed rewrite.
    rewrite_backoff: Backoff,
    /// How scarce disk space was when last checked.
    disk_pressure: DiskPressure,
    /// Whether the last rewrite failed for a reason other than a full disk. Deltas are still written.
    rewrite_fault: bool,
    /// The writer for the v3 keyspace. If it is `None`, the keyspace stays in memory.
    keyspace: Option<KeyspaceWriter>,
}

/// How scarce disk space is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskPressure {
    /// There is enough space for a rewrite.
    Normal,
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
        self.0.close(None);
    }
}

impl<S: StateStore> CheckpointWriter<S> {
    /// Creates the thread's state. The checkpoint on disk must equal the state in `shared`.
    pub fn new(
        state: S,
        identity: MemberIdentity,
        shared: Arc<SharedState>,
        jobs: Receiver<Job>,
        inputs: SyncSender<Input>,
    ) -> CheckpointWriter<S> {
        let (written_tree_index, applied) = {
            let machine = shared.machine.read();
            (machine.tree.index(), machine.applied.index)
        };
        CheckpointWriter {
            state,
            identity,
            shared,
            jobs,
            inputs,
            written_tree_index,
            applied,
            durable: 0,
            reported: 0,
            sync_pending: false,
            unwritten: UnwrittenPaths::default(),
            delta_backoff: Backoff::default(),
            rewrite_backoff: Backoff::default(),
            disk_pressure: DiskPressure::Normal,
            rewrite_fault: false,
            keyspace: None,
        }
    }

    /// Makes this thread write the v3 keyspace too.
    #[must_use]
    pub fn with_keyspace(self, keyspace: KeyspaceWriter) -> CheckpointWriter<S> {
        CheckpointWriter { keyspace: Some(keyspace), ..self }
    }

    /// Runs until the apply thread has ended, and then writes the remaining changes.
    ///
    /// # Errors
    /// Returns [`CheckpointError`] if a snapshot from the leader cannot be written for any reason other than
    /// a full disk. The member must then stop.
    pub fn run(mut self) -> Result<(), CheckpointError> {
        let _release = ReleaseLog(Arc::clone(&self.shared.log));
        loop {
            match self.jobs.recv_timeout(if self.is_short_of_space() {
                LOW_SPACE_WRITE_INTERVAL
            } else {
                WRITE_INTERVAL
            }) {
                Ok(Job::Write(done)) => {
                    self.write_changes();
                    while self.is_backlog_full() && self.shared.disk.wait(RETRY_DELAY) {
                        self.write_changes();
                    }
                    let _ = done.send(());
                }
                Ok(Job::Sync) => self.sync(),
                Ok(Job::Install(restored, done)) => {
                    if !self.install(*restored, &done)? {
                        return Ok(());
                    }
                }
                Err(RecvTimeoutError::Timeout) => self.write_changes(),
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.run_maintenance();
        }
        self.sync();
        Ok(())
    }

    /// Installs a snapshot from the leader: serves it to clients first, and then writes it to disk. A crash
    /// at any point leaves either the old or the new checkpoint intact. The log is reset afterwards
    /// ([`AppendProgress`]). On a full disk this waits, because the old state is obsolete. Returns `false` if
    /// the member stops first.
    fn install(
        &mut self,
        received: ReceivedState,
        swapped: &SyncSender<()>,
    ) -> Result<bool, CheckpointError> {
        let shared = Arc::clone(&self.shared);
        let timer = shared.metrics.disk.installs.clone().start_timer();
        shared.metrics.disk.is_installing.set(1);
        let ReceivedState { mut machine, archive: received_archive } = received;
        machine.tree.take_dirty();
        let archive = self.retry_while_full(|writer| {
            let Some(keyspace) = &writer.keyspace else { return Ok(None) };
            Ok(Some(keyspace.prepare(&mut machine, received_archive.as_ref())?))
        })?;
        let Some(archive) = archive else { return Ok(false) };
        if let Some(archive) = &archive {
            *shared.archive.lock() = Some(Arc::clone(archive));
        }
        let snapshot = machine.freeze();
        let old = {
            let mut current = shared.machine.write();
            // Watchers may have missed events. Ending their watches makes them reread.
            shared.hub.lock().clear();
            shared.publish_revision(machine.keyspace.revision());
            shared.publish_users(&machine);
            shared.publish_v2_users(&machine);
            shared.watches.skip_to(machine.keyspace.revision());
            std::mem::replace(&mut *current, machine)
        };
        let _ = swapped.send(());
        // Dropping a large state is slow, so it happens outside the lock.
        drop(old);
        let tree_index = snapshot.tree().index();
        let raft_index = snapshot.applied().index;
        let is_done = shared.log.wait_for_mark(raft_index)
            && self
                .retry_while_full(|writer| Ok(writer.state.replace(writer.identity, &snapshot)?))?
                .is_some();
        if !is_done {
            return Ok(false);
        }
        if let (Some(keyspace), Some(archive)) = (&mut self.keyspace, archive) {
            keyspace.replace(archive, raft_index);
        }
        self.record_durable(tree_index, raft_index);
        shared.log.record_checkpoint_at(raft_index);
        shared.metrics.disk.is_installing.set(0);
        timer.stop_and_record();
        Ok(true)
    }

    /// Runs `write`, and retries while the disk is full. Returns `None` if the member stops first.
    fn retry_while_full<T>(
        &mut self,
        mut write: impl FnMut(&mut Self) -> Result<T, CheckpointError>,
    ) -> Result<Option<T>, CheckpointError> {
        loop {
            match write(self) {
                Ok(done) => {
                    self.shared.disk.set_snapshot_alarm(None);
                    return Ok(Some(done));
                }
                Err(error) if error.is_full() => {
                    if self.shared.disk.set_snapshot_alarm(Some(error.to_string())) {
                        tracing::error!(%error, "cannot install a snapshot; waiting for free disk space");
                    }
                }
                Err(error) => return Err(error),
            }
            if !self.shared.disk.wait(RETRY_DELAY) {
                return Ok(None);
            }
        }
    }

    /// Runs after every job or timeout. Retries a pending sync, collects garbage, and rewrites the checkpoint
    /// if that is due.
    fn run_maintenance(&mut self) {
        let pressure = match (self.shared.disk.is_low(), self.state.usage().is_tight()) {
            (true, _) => DiskPressure::Alarm,
            (false, true) => DiskPressure::Tight,
            (false, false) => DiskPressure::Normal,
        };
        let before = std::mem::replace(&mut self.disk_pressure, pressure);
        if (pressure == DiskPressure::Alarm) != (before == DiskPressure::Alarm) {
            self.delta_backoff.retry_now(now());
            self.rewrite_backoff.retry_now(now());
            if let Some(keyspace) = &mut self.keyspace {
                keyspace.backoff().retry_now(now());
            }
        }
        if self.is_short_of_space() && before == DiskPressure::Normal {
            // Report the durable index again, so that the raft thread compacts more of the log.
            self.reported = 0;
        }
        if self.sync_pending
            || self.is_short_of_space() && self.shared.applied.load(Ordering::SeqCst) > self.durable()
        {
            self.sync();
        }
        if let Some(keyspace) = &self.keyspace {
            keyspace.collect_garbage();
        }
        let is_due = !self.accepts_deltas() || self.state.usage().is_rewrite_due();
        if is_due && self.rewrite_backoff.has_elapsed(now()) {
            self.rewrite();
        }
        self.report_durable();
    }

    /// Returns whether space is so short that the log should keep as little as possible. This begins long
    /// before the alarm, because a rewrite needs the space of the entries that are kept for followers.
    fn is_short_of_space(&self) -> bool {
        self.disk_pressure != DiskPressure::Normal
    }

    /// Writes and syncs the changes of the checkpoint and the v3 keyspace. If one of them fails, the other is
    /// still synced.
    fn sync(&mut self) {
        let started = now();
        let _timer = self.shared.metrics.disk.state_writes.clone().start_timer();
        let keyspace_synced = self.write_keyspace(true);
        self.sync_pending = !self.write_delta(true) || !keyspace_synced;
        if self.state.accepts_deltas() && self.applied > self.durable {
            let sync_started = now();
            match self.state.sync() {
                Ok(()) => {
                    self.durable = self.applied;
                    self.shared.metrics.disk.saved(started, sync_started);
                }
                Err(error) => {
                    self.sync_pending = true;
                    self.on_delta_failed(error);
                }
            }
        }
        self.report_durable();
    }

    /// Tells the raft thread the durable index. If its queue is full, this is retried later.
    fn report_durable(&mut self) {
        let durable = self.durable();
        let input = if self.is_short_of_space() { Input::Shrink(durable) } else { Input::Durable(durable) };
        if durable > self.reported && self.inputs.try_send(input).is_ok() {
            self.reported = durable;
        }
    }

    /// Returns the Raft index up to which both the checkpoint and the v3 keyspace are durable.
    fn durable(&self) -> u64 {
        self.keyspace.as_ref().map_or(self.durable, |keyspace| keyspace.durable().min(self.durable))
    }

    /// Writes the pending changes of the checkpoint and the v3 keyspace, without syncing them.
    fn write_changes(&mut self) {
        let _timer = self.shared.metrics.disk.state_writes.clone().start_timer();
        self.write_keyspace(false);
        self.write_delta(false);
    }

    /// Returns whether so much v3 data is unwritten that the apply thread must wait. Below that, it applies
    /// one entry after each attempt to write.
    fn is_backlog_full(&self) -> bool {
        self.shared.machine.read().keyspace.records().unwritten_memory() > 2 * host_memory::unwritten_limit()
    }

    /// Writes the changes of the v3 keyspace, and syncs them if `sync` is set. Returns whether that
    /// succeeded.
    fn write_keyspace(&mut self, sync: bool) -> bool {
        let Some(keyspace) = self.keyspace.as_mut() else { return true };
        if !keyspace.is_due() {
            return false;
        }
        match keyspace.write(&self.shared, sync) {
            Ok(()) => {
                if keyspace.has_failed() {
                    keyspace.backoff().reset();
                    self.clear_fault();
                }
                true
            }
            Err(error) => {
                let delay = keyspace.backoff().record_failure(now());
                self.report_fault(&error.into(), delay);
                false
            }
        }
    }

    /// Returns whether a delta can be appended. If not, the checkpoint must be rewritten.
    fn accepts_deltas(&self) -> bool {
        self.state.accepts_deltas() && !self.unwritten.has_overflowed()
    }

    /// Appends a delta, and returns whether the checkpoint has caught up with the state. If the v2 tree is
    /// unchanged, for example after a new leader's empty entry, a delta is written only if `force` is set.
    fn write_delta(&mut self, force: bool) -> bool {
        let is_due = self.accepts_deltas() && self.delta_backoff.has_elapsed(now());
        let delta = {
            let mut machine = self.shared.machine.write();
            let tree = &mut machine.tree;
            let changed = tree.index() != self.written_tree_index
                || !tree.dirty().is_empty()
                || !self.unwritten.is_empty();
            if !force && !changed {
                return true;
            }
            if !is_due || tree.dirty().has_overflowed() {
                self.unwritten.add_dirty(tree);
                return false;
            }
            Delta::take(&mut machine, self.written_tree_index).with_earlier_paths(self.unwritten.take())
        };
        if !self.shared.log.wait() {
            self.unwritten.add(delta.into_paths());
            return false;
        }
        match self.state.write(&delta) {
            Ok(()) => {
                self.written_tree_index = delta.snapshot().tree().index();
                self.applied = delta.snapshot().applied().index;
                self.delta_backoff.reset();
                self.clear_fault();
                true
            }
            Err(error) => {
                self.unwritten.add(delta.into_paths());
                self.on_delta_failed(error);
                false
            }
        }
    }

    /// Rewrites the whole checkpoint from a copy-on-write snapshot, which does not block the member.
    fn rewrite(&mut self) {
        let keyspace_synced = self.write_keyspace(true);
        let snapshot = {
            let mut machine = self.shared.machine.write();
            self.unwritten.add_dirty(&mut machine.tree);
            machine.freeze()
        };
        if !self.shared.log.wait() {
            return;
        }
        match self.state.replace(self.identity, &snapshot) {
            Ok(()) => {
                if self.rewrite_backoff.has_failed() || self.delta_backoff.has_failed() {
                    let raft_index = snapshot.applied().index;
                    tracing::info!(raft_index, "the checkpoint of the applied state can be written again");
                }
                self.record_durable(snapshot.tree().index(), snapshot.applied().index);
                self.sync_pending = !keyspace_synced;
            }
            Err(error) => self.on_rewrite_failed(error),
        }
    }

    /// Records that a full checkpoint at these indexes is durable, and clears all failure state.
    fn record_durable(&mut self, tree_index: u64, raft_index: u64) {
        self.written_tree_index = tree_index;
        self.applied = raft_index;
        self.durable = raft_index;
        self.sync_pending = false;
        self.unwritten.clear();
        self.delta_backoff.reset();
        self.rewrite_backoff.reset();
        self.rewrite_fault = false;
        self.clear_fault();
    }

    /// Clears the fault after a successful write, unless another part still cannot be written.
    fn clear_fault(&self) {
        let is_faulty = self.rewrite_fault || self.keyspace.as_ref().is_some_and(KeyspaceWriter::has_failed);
        if !is_faulty && !self.delta_backoff.has_failed() {
            *self.shared.checkpoint_error.lock() = None;
        }
    }

    fn on_delta_failed(&mut self, error: StateError) {
        let delay = self.delta_backoff.record_failure(now());
        self.report_fault(&error.into(), delay);
    }

    fn on_rewrite_failed(&mut self, error: StateError) {
        let delay = self.rewrite_backoff.record_failure(now());
        self.rewrite_fault = !error.is_full();
        if self.accepts_deltas() && error.is_full() {
            tracing::warn!(
                %error,
                again_in = ?delay,
                "cannot write a new checkpoint of the applied state; changes are appended to the old one; \
                 free some disk space"
            );
        } else {
            self.report_fault(&error.into(), delay);
        }
    }

    fn report_fault(&self, error: &CheckpointError, delay: Duration) {
        if let Some(Admitted { held_back }) = should_log(&error.to_string()) {
            tracing::error!(
                %error,
                held_back,
                again_in = ?delay,
                "cannot write the checkpoint of the applied state; nothing is lost, because the raft log \
                 keeps the unwritten changes; check the disk and its free space"
            );
        }
        *self.shared.checkpoint_error.lock() = Some(error.to_string());
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;

#[cfg(test)]
mod keyspace_tests;
