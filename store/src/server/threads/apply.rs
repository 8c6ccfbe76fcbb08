//! Applies committed entries in order, sends the events to watchers, and returns the results to the waiting
//! requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;
use std::vec;

use parking_lot::RwLockWriteGuard;
use raft::eraftpb::{Entry, EntryType};

use super::checkpoint::Job;
use crate::consensus::replica::ApplyTask;
use crate::consensus::replica::apply::{Due, EntryApplier, EntryError, checkpoint_write_due};
use crate::metrics::work::ApplyTimes;
use crate::os::clock::now;
use crate::os::host_memory;
use crate::shared::SharedState;
use crate::shared::inputs::Input;
use crate::shared::stats::OperationKind;
use crate::state_machine::{CommandEffect, CommandResponse, Comparison, Machine, revocations};
use crate::wire::command::{Command, CommandWithId};

/// The time with the state's lock after which waiting readers get it next. A backlog would starve them
/// otherwise, but handing the lock over after every small batch would slow down the writes.
const FAIR_UNLOCK_AFTER: Duration = Duration::from_millis(1);

/// The time after which the thread that runs Raft leaves the rest of a batch to the apply thread.
const MAX_INLINE_TIME: Duration = Duration::from_micros(500);
/// The number of v2 watchers that the thread that runs Raft may have to wake for one entry.
const MAX_INLINE_WATCHERS: usize = 256;

/// A fatal error of the apply thread.
#[derive(Debug, thiserror::Error)]
pub enum ApplyThreadError {
    /// A committed entry cannot be decoded or applied.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// The checkpoint thread has stopped.
    #[error("the applied state is no longer written to disk")]
    CheckpointThreadStopped,
}

/// Applies entries for whichever thread [its queue](super::apply_queue) chooses.
pub struct Applier {
    shared: Arc<SharedState>,
    /// Sends wake-ups to the raft thread.
    inputs: SyncSender<Input>,
    /// Sends jobs to the checkpoint thread.
    jobs: SyncSender<Job>,
    /// Signalled when the last requested checkpoint sync has finished.
    sync_done: Option<Receiver<()>>,
    /// Signalled when the checkpoint thread has finished the last early write. Such a write is requested when
    /// too many changes are unwritten.
    write_done: Option<Receiver<()>>,
    /// Applies entries, and decides when the checkpoint must be synced.
    applied_log: EntryApplier,
    /// The metrics for apply latency.
    times: ApplyTimes,
}

/// The work that remains after entries have been applied, and the state has been unlocked.
struct AppliedBatch {
    /// The responses for this member's clients, by request number.
    responses: Vec<(u64, CommandResponse)>,
    sync_due: Due,
    write_due: Due,
}

impl Applier {
    pub fn new(
        shared: Arc<SharedState>,
        inputs: SyncSender<Input>,
        jobs: SyncSender<Job>,
        applied_log: EntryApplier,
    ) -> Applier {
        let times = shared.metrics.apply_times();
        Applier { shared, inputs, jobs, sync_done: None, write_done: None, applied_log, times }
    }

    /// Carries out a task on the apply thread, which may wait for locks and for the disk.
    pub(super) fn run_task(&mut self, task: ApplyTask) -> Result<(), ApplyThreadError> {
        match task {
            ApplyTask::Apply(entries) => self.apply(entries)?,
            ApplyTask::MakeSnapshot => self.make_snapshot(),
            ApplyTask::Install(snapshot) => self.install(snapshot.get_metadata().index)?,
        }
        Ok(())
    }

    /// Applies the first entries of a small batch, as far as that needs no waiting and little time. Returns
    /// the batch with which the apply thread must continue. That is empty if only the checkpoint is due.
    pub(super) fn apply_quick(&mut self, entries: Vec<Entry>) -> Result<Option<Vec<Entry>>, EntryError> {
        let shared = Arc::clone(&self.shared);
        let Some(machine) = shared.machine.try_write() else { return Ok(Some(entries)) };
        if checkpoint_write_due(&machine, host_memory::unwritten_limit()) == Due::Now {
            return Ok(Some(entries));
        }

        // No watcher can be added while the state is locked.
        let has_many_watchers = shared.hub.lock().len() > MAX_INLINE_WATCHERS;
        let is_quick = |machine: &Machine, entry: &Entry, elapsed: Duration| {
            let Ok(CommandWithId { command, .. }) = CommandWithId::decode(&entry.data) else { return false };
            let may_wake_many = has_many_watchers && matches!(command, Command::V2(_));
            let is_command = entry.entry_type == EntryType::EntryNormal;
            is_command && elapsed < MAX_INLINE_TIME && !may_wake_many && machine.is_quick(&command)
        };
        let mut entries = entries.into_iter();
        let batch = self.apply_locked(machine, &mut entries, is_quick)?;
        shared.watches.wake();
        self.respond(batch.responses);

        let is_done = entries.len() == 0 && batch.sync_due == Due::No && batch.write_due == Due::No;
        Ok(if is_done { None } else { Some(entries.collect()) })
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), ApplyThreadError> {
        let shared = Arc::clone(&self.shared);
        let mut entries = entries.into_iter();
        loop {
            let batch = self.apply_locked(shared.machine.write(), &mut entries, |_, _, _| true)?;
            shared.watches.wake();
            self.wake_raft();
            self.respond(batch.responses);
            self.request_writes(batch.sync_due, batch.write_due)?;
            if entries.len() == 0 {
                return Ok(());
            }
        }
    }

    /// Applies entries until the changes in memory must be written. Small entries can make large changes, so
    /// the size of a batch does not limit these. It also stops at an entry that `may_apply` refuses, which
    /// gets the time that has passed since the start.
    fn apply_locked(
        &mut self,
        mut machine: RwLockWriteGuard<'_, Machine>,
        entries: &mut vec::IntoIter<Entry>,
        may_apply: impl Fn(&Machine, &Entry, Duration) -> bool,
    ) -> Result<AppliedBatch, EntryError> {
        let max_unwritten = host_memory::unwritten_limit();
        let compacted = machine.keyspace.compacted();
        let mut responses = Vec::with_capacity(entries.len());
        let mut members_changed = false;
        let locked_at = now();
        let mut started = locked_at;
        while entries.as_slice().first().is_some_and(|entry| may_apply(&machine, entry, started - locked_at))
            && let Some(entry) = entries.next()
        {
            let Some(applied) = self.applied_log.apply(&mut machine, &entry)? else { continue };
            if let Ok(effect) = &applied.result {
                if matches!(effect, CommandEffect::Members { .. } | CommandEffect::Cluster(_)) {
                    members_changed = true;
                }
                if effect.changes_v2_users() {
                    self.shared.publish_v2_users(&machine);
                }
                // Notify watchers under the lock, before any client can read a later state.
                publish(&self.shared, effect, machine.keyspace.revision());
            }

            if let Some(name) = applied.name {
                let ended = now();
                self.times.add(name, applied.is_success(), ended - started);
                started = ended;
            }
            if applied.id.member == self.shared.member_id {
                responses.push((applied.id.number, applied.into_response()));
            }
            if checkpoint_write_due(&machine, max_unwritten) == Due::Now {
                break;
            }
        }

        // Publish the members before the applied index, so that a thread which sees an entry as applied also
        // sees its membership change.
        if members_changed {
            self.shared.publish_members(&machine);
        }
        self.shared.publish_leases(&mut machine);
        self.shared.publish_state(&machine);
        let is_compacted = machine.keyspace.compacted() != compacted;
        let sync_due = self.applied_log.checkpoint_sync_due(&machine);
        let write_due = checkpoint_write_due(&machine, max_unwritten);
        if now() - locked_at >= FAIR_UNLOCK_AFTER {
            RwLockWriteGuard::unlock_fair(machine);
        } else {
            drop(machine);
        }

        if is_compacted {
            // Write the compaction soon, because a defragmentation waits for it. If the queue is full, the
            // checkpoint thread is awake anyway. This thread does not wait, so it drops the receiver.
            let _ = self.jobs.try_send(Job::Write(sync_channel(1).0));
        }
        Ok(AppliedBatch { responses, sync_due, write_due })
    }

    /// Wakes the waiting clients. This happens outside the state's lock: waking is slow, and every new
    /// request needs the lock.
    fn respond(&self, responses: Vec<(u64, CommandResponse)>) {
        let waiting: Vec<_> = {
            let mut waiters = self.shared.waiters.lock();
            responses
                .into_iter()
                .filter_map(|(number, response)| Some((waiters.remove(&number)?, response)))
                .collect()
        };
        for (waiter, response) in waiting {
            let _ = waiter.send(Ok(response));
        }
    }

    /// Asks the checkpoint thread for the writes that are due, and waits if they are urgent.
    fn request_writes(&mut self, sync_due: Due, write_due: Due) -> Result<(), ApplyThreadError> {
        let index = self.shared.applied.load(Ordering::SeqCst);
        let is_sync_requested = request_write(&self.jobs, &mut self.sync_done, sync_due, Some(Job::Sync))?;
        if is_sync_requested {
            self.applied_log.record_checkpoint_sync(index);
        }
        request_write(&self.jobs, &mut self.write_done, write_due, None)?;
        Ok(())
    }

    /// Wakes the raft thread if it is waiting for entries to be applied.
    fn wake_raft(&self) {
        if self.shared.reads_wait.load(Ordering::SeqCst) {
            let _ = self.inputs.try_send(Input::Wake);
        }
    }

    fn make_snapshot(&self) {
        let snapshot = self.shared.machine.read().freeze_whole();
        *self.shared.snapshot.lock() = Some(snapshot);
        let _ = self.inputs.try_send(Input::Wake);
    }

    /// Replaces the state with the leader's snapshot at this index. The checkpoint thread performs the swap,
    /// so that it never appends changes of the new state to the old checkpoint. Clients are served from the
    /// new state while it is written to disk.
    fn install(&mut self, index: u64) -> Result<(), ApplyThreadError> {
        let restored = {
            let mut received = self.shared.received_states.lock();
            let at = received.iter().position(|state| state.machine.applied.index == index);
            let at = at.expect("the raft thread stores a snapshot before it requests the install");
            received.swap_remove(at)
        };

        tracing::info!(index, "installing a snapshot from the leader");
        self.applied_log.record_checkpoint_sync(index);
        let (sender, receiver) = sync_channel(1);
        self.jobs
            .send(Job::Install(Box::new(restored), sender))
            .map_err(|_| ApplyThreadError::CheckpointThreadStopped)?;
        receiver.recv().map_err(|_| ApplyThreadError::CheckpointThreadStopped)?;

        {
            let machine = self.shared.machine.read();
            self.shared.revoked.extend(revocations::in_tree(&machine.tree));
            self.shared.publish_new_state(&machine);
        }
        self.wake_raft();
        Ok(())
    }
}

/// If a write is due, sends the optional `job` and then a write job to the checkpoint thread. If the previous
/// request in `last` is unfinished, an urgent write waits for it and any other write is skipped. Returns
/// whether the jobs were sent.
fn request_write(
    jobs: &SyncSender<Job>,
    last: &mut Option<Receiver<()>>,
    due: Due,
    job: Option<Job>,
) -> Result<bool, ApplyThreadError> {
    let should_send = match (due, &*last) {
        (Due::No, _) => false,
        (_, None) => true,
        (Due::Soon, Some(last)) => last.try_recv() != Err(TryRecvError::Empty),
        // If the checkpoint thread has exited, sending the job below fails.
        (Due::Now, Some(last)) => {
            let _ = last.recv();
            true
        }
    };
    if !should_send {
        return Ok(false);
    }

    if let Some(job) = job {
        jobs.send(job).map_err(|_| ApplyThreadError::CheckpointThreadStopped)?;
    }
    let (sender, receiver) = sync_channel(1);
    jobs.send(Job::Write(sender)).map_err(|_| ApplyThreadError::CheckpointThreadStopped)?;
    *last = Some(receiver);
    Ok(true)
}

/// Sends an applied command's events to the watchers, updates the metrics and the revocation list, and logs
/// alarms. `revision` is that of the v3 keyspace after the command.
fn publish(shared: &SharedState, effect: &CommandEffect, revision: i64) {
    let outcomes = effect.outcomes();
    if !outcomes.is_empty() {
        let mut hub = shared.hub.lock();
        for outcome in outcomes {
            hub.notify(outcome);
        }
    }

    match effect {
        CommandEffect::V3(outcome) => {
            shared.publish_revision(revision);
            shared.metrics.count_applied(outcome, shared.leadership.borrow().0.is_leader);
            if outcome.unlisted_deletions == 0 {
                shared.watches.put_changes(&outcome.changes);
            } else {
                shared.watches.skip_to(revision);
            }
        }
        CommandEffect::Expired(expired) => shared.stats.count_expired(expired.len()),
        CommandEffect::Checked(Comparison::Differs(mismatch)) => {
            tracing::error!(
                raft_index = mismatch.index,
                own_digest = %mismatch.own,
                leader_digest = %mismatch.leader,
                "this member's state differs from the leader's; see `cli help consistency`"
            );
        }
        CommandEffect::Alarm { member, kind, raised } => {
            let member = format!("{member:x}");
            if *raised {
                tracing::error!(%member, %kind, "alarm raised");
            } else {
                tracing::warn!(%member, %kind, "alarm cleared");
            }
        }
        CommandEffect::V2(outcome) => {
            if let Some(revocation) = revocations::from_path(&outcome.event.node.path) {
                shared.revoked.extend([revocation]);
            } else if let Some(kind) = OperationKind::from_action(outcome.event.action) {
                shared.stats.count(kind, true);
            }
        }
        CommandEffect::Cluster(_)
        | CommandEffect::Members { .. }
        | CommandEffect::Checked(_)
        | CommandEffect::Ignored => {}
    }
}
