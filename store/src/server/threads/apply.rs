//! The apply thread: applies committed entries in order, sends events to watchers and results to waiting requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};

use raft::eraftpb::Entry;

use super::image::Job;
use crate::consensus::replica::ApplyTask;
use crate::consensus::replica::apply::{Applying, Due, EntryError, image_due};
use crate::metrics::work::ApplyTimes;
use crate::os::clock::now;
use crate::shared::SharedState;
use crate::shared::inputs::Input;
use crate::shared::stats::OperationKind;
use crate::state_machine::{Comparison, Done, revocations};

/// Batches of entries that may wait for the apply thread.
pub const TASK_QUEUE: usize = 64;

/// Why applying cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum ApplyThreadError {
    /// An entry that this program cannot read.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// The image thread has stopped.
    #[error("the applied state is no longer written to disk")]
    Image,
}

/// Everything the apply thread owns.
pub struct Applier {
    pub shared: Arc<SharedState>,
    /// From the raft thread.
    pub tasks: Receiver<ApplyTask>,
    /// To the raft thread.
    pub inputs: SyncSender<Input>,
    /// To the image thread.
    pub jobs: SyncSender<Job>,
    /// Signalled when the last checkpoint is done.
    pub checkpointed: Option<Receiver<()>>,
    /// Signalled when the image thread has finished the last early write, which too many unwritten changes have caused.
    pub written: Option<Receiver<()>>,
    /// Decides when the image must be written.
    pub applying: Applying,
    /// Metrics for the time that entries take.
    pub times: ApplyTimes,
}

impl Applier {
    /// Runs until the raft thread is gone.
    ///
    /// # Errors
    /// [`ApplyThreadError`]; the member must end.
    pub fn run(mut self) -> Result<(), ApplyThreadError> {
        while let Ok(task) = self.tasks.recv() {
            match task {
                ApplyTask::Apply(entries) => self.apply(entries)?,
                ApplyTask::MakeSnapshot => self.make_snapshot(),
                ApplyTask::Install(snapshot) => self.install(snapshot.get_metadata().index)?,
            }
        }
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), ApplyThreadError> {
        let mut answers = Vec::with_capacity(entries.len());
        let (checkpoint, image, is_compacted) = {
            let mut machine = self.shared.machine.write();
            let compacted = machine.keyspace.compacted();
            let (mut members_changed, mut begun) = (false, now());
            for entry in entries {
                let Some(applied) = self.applying.apply(&mut machine, &entry)? else { continue };
                if let Ok(done) = &applied.result {
                    members_changed |= matches!(done, Done::Members { .. } | Done::Cluster(_));
                    // Before any client can read a later state.
                    publish(&self.shared, done);
                }
                if let Some(name) = applied.name {
                    let ended = now();
                    self.times.add(name, applied.is_success(), ended - begun);
                    begun = ended;
                }
                if applied.id.member == self.shared.member_id {
                    answers.push((applied.id.number, applied.into_answer()));
                }
            }
            // Published before the index, so that a thread which sees an entry as applied also sees its membership change.
            if members_changed {
                self.shared.show_members(&machine);
            }
            self.shared.note(&machine);
            let is_compacted = machine.keyspace.compacted() != compacted;
            (self.applying.checkpoint_due(&machine), image_due(&machine), is_compacted)
        };
        if is_compacted {
            // Written soon, because a defragmentation waits for it. If the queue is full, the image thread is awake anyway.
            let _ = self.jobs.try_send(Job::Write(sync_channel(1).0));
        }
        self.shared.watches.wake();
        self.wake_raft();
        // The waiters are woken outside the lock: waking is slow, and every new request needs the lock.
        let waiting: Vec<_> = {
            let mut waiters = self.shared.waiters.lock();
            answers
                .into_iter()
                .filter_map(|(number, answer)| Some((waiters.remove(&number)?, answer)))
                .collect()
        };
        for (waiter, answer) in waiting {
            let _ = waiter.send(Ok(answer));
        }
        let index = self.shared.applied.load(Ordering::SeqCst);
        if write(&self.jobs, &mut self.checkpointed, checkpoint, Some(Job::Checkpoint))? {
            self.applying.checkpoint(index);
        }
        write(&self.jobs, &mut self.written, image, None)?;
        Ok(())
    }

    /// Wakes the raft thread if it waits for entries to be applied.
    fn wake_raft(&self) {
        if self.shared.reads_wait.load(Ordering::SeqCst) {
            let _ = self.inputs.try_send(Input::Wake);
        }
    }

    fn make_snapshot(&self) {
        let taken = self.shared.machine.read().freeze_whole();
        *self.shared.snapshot.lock() = Some(taken);
        let _ = self.inputs.try_send(Input::Wake);
    }

    /// Replaces the state by the leader's snapshot at this index. The image thread does it, so that it never writes changes of the
    /// new state into the image of the old one. Clients are served from the new state while that is written to disk.
    fn install(&mut self, index: u64) -> Result<(), ApplyThreadError> {
        let restored = {
            let mut arrived = self.shared.arrived.lock();
            let at = arrived.iter().position(|state| state.machine.applied.index == index);
            arrived.swap_remove(at.expect("the raft thread has put it there"))
        };
        tracing::info!(index, "installing a snapshot from the leader");
        self.applying.checkpoint(index);
        let (sender, receiver) = sync_channel(1);
        self.jobs.send(Job::Install(Box::new(restored), sender)).map_err(|_| ApplyThreadError::Image)?;
        receiver.recv().map_err(|_| ApplyThreadError::Image)?;
        {
            let machine = self.shared.machine.read();
            self.shared.revoked.extend(revocations::in_tree(&machine.tree));
            self.shared.show_members(&machine);
            self.shared.note(&machine);
        }
        self.wake_raft();
        Ok(())
    }
}

/// Sends `job` to the image thread if a write is due. If the previous such job is unfinished, this skips the write, or waits for that
/// job if the write is urgent. Returns whether the job was sent.
fn write(
    jobs: &SyncSender<Job>,
    last: &mut Option<Receiver<()>>,
    due: Due,
    job: Option<Job>,
) -> Result<bool, ApplyThreadError> {
    let is_free = match (due, &*last) {
        (Due::No, _) => false,
        (_, None) => true,
        (Due::Soon, Some(last)) => last.try_recv() != Err(TryRecvError::Empty),
        // If the image thread has ended, sending the job below fails.
        (Due::Now, Some(last)) => {
            let _ = last.recv();
            true
        }
    };
    if is_free {
        let (sender, receiver) = sync_channel(1);
        for job in job.into_iter().chain([Job::Write(sender)]) {
            jobs.send(job).map_err(|_| ApplyThreadError::Image)?;
        }
        *last = Some(receiver);
    }
    Ok(is_free)
}

/// Sends a command's events to the watchers.
fn publish(shared: &SharedState, done: &Done) {
    let outcomes = done.outcomes();
    if !outcomes.is_empty() {
        let mut hub = shared.hub.lock();
        for outcome in outcomes {
            hub.notify(outcome);
        }
    }
    match done {
        Done::V3(outcome) => {
            shared.metrics.count_applied(outcome, shared.leadership.borrow().0.leads);
            shared.watches.put_changes(&outcome.changes);
        }
        Done::Expired(expired) => shared.stats.count_expired(expired.len()),
        Done::Checked(Comparison::Differs(mismatch)) => {
            tracing::error!(
                raft_index = mismatch.index,
                own_digest = %mismatch.own,
                leader_digest = %mismatch.leader,
                "this member's state differs from the leader's; see `cli help consistency`"
            );
        }
        Done::Alarm { member, kind, raised } => {
            let member = format!("{member:x}");
            if *raised {
                tracing::error!(%member, %kind, "alarm raised");
            } else {
                tracing::warn!(%member, %kind, "alarm cleared");
            }
        }
        Done::V2(outcome) => {
            if let Some(revocation) = revocations::at(&outcome.event.node.path) {
                shared.revoked.extend([revocation]);
            } else if let Some(kind) = OperationKind::of(outcome.event.action) {
                shared.stats.count(kind, true);
            }
        }
        Done::Cluster(_) | Done::Members { .. } | Done::Checked(_) | Done::Ignored => {}
    }
}
