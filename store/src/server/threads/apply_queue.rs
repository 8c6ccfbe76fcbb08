//! Decides which thread applies committed entries.
//!
//! Applying a small write takes less time than waking the apply thread. So while that thread is idle, the
//! thread that runs Raft applies a small batch itself, [as far as that is quick](Applier::apply_quick). All
//! other tasks wait in a queue for the apply thread.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raft::eraftpb::Entry;

use super::apply::{Applier, ApplyThreadError};
use crate::consensus::replica::ApplyTask;
use crate::consensus::replica::apply::EntryError;

/// The capacity of the queue, in batches of entries.
const TASK_QUEUE: usize = 64;
/// The limits of a small batch. A larger one is applied in parallel with Raft's next round.
const MAX_INLINE_ENTRIES: usize = 8;
const MAX_INLINE_BYTES: usize = 32 << 10;

/// A task, or the error of a batch that another thread has applied.
type QueuedTask = Result<ApplyTask, EntryError>;

struct SharedApplier {
    applier: Mutex<Applier>,
    /// The number of tasks that are queued, are running or have failed. No batch may overtake them.
    unfinished: AtomicUsize,
}

/// The end of the queue that belongs to the thread that runs Raft.
pub struct ApplyQueue {
    tasks: SyncSender<QueuedTask>,
    /// The apply thread owns the applier, because dropping it stops the checkpoint thread.
    shared: Weak<SharedApplier>,
}

/// The state of the apply thread.
pub struct ApplyThread {
    tasks: Receiver<QueuedTask>,
    shared: Arc<SharedApplier>,
}

/// The error for a task that cannot be sent, because the apply thread has exited.
#[derive(Debug)]
pub(super) struct ApplyThreadGone;

/// Creates the two ends of the queue.
pub fn apply_queue(applier: Applier) -> (ApplyQueue, ApplyThread) {
    let (sender, receiver) = sync_channel(TASK_QUEUE);
    let shared = Arc::new(SharedApplier { applier: Mutex::new(applier), unfinished: AtomicUsize::new(0) });
    (ApplyQueue { tasks: sender, shared: Arc::downgrade(&shared) }, ApplyThread { tasks: receiver, shared })
}

impl ApplyQueue {
    /// Carries out a task or queues it, without waiting. Returns the task if the queue is full.
    pub(super) fn submit(&self, task: ApplyTask) -> Result<Option<ApplyTask>, ApplyThreadGone> {
        let shared = self.shared.upgrade().ok_or(ApplyThreadGone)?;
        let is_idle = shared.unfinished.load(Ordering::SeqCst) == 0;
        let queued = match task {
            ApplyTask::Apply(entries) if is_idle && is_small(&entries) => {
                let Some(rest) = shared.applier.lock().apply_quick(entries).transpose() else {
                    return Ok(None);
                };
                rest.map(ApplyTask::Apply)
            }
            task => Ok(task),
        };

        shared.unfinished.fetch_add(1, Ordering::SeqCst);
        match self.tasks.try_send(queued) {
            Ok(()) => Ok(None),
            // The queue of an idle thread is empty, so this is never an error or the rest of a batch.
            Err(TrySendError::Full(refused)) => {
                shared.unfinished.fetch_sub(1, Ordering::SeqCst);
                Ok(refused.ok())
            }
            Err(TrySendError::Disconnected(_)) => Err(ApplyThreadGone),
        }
    }
}

fn is_small(entries: &[Entry]) -> bool {
    entries.len() <= MAX_INLINE_ENTRIES
        && entries.iter().map(|entry| entry.data.len()).sum::<usize>() <= MAX_INLINE_BYTES
}

impl ApplyThread {
    /// Runs until the raft thread has exited.
    ///
    /// # Errors
    /// Returns [`ApplyThreadError`]; the member must stop.
    pub fn run(self) -> Result<(), ApplyThreadError> {
        while let Ok(task) = self.tasks.recv() {
            self.run_task(task)?;
        }
        Ok(())
    }

    fn run_task(&self, task: QueuedTask) -> Result<(), ApplyThreadError> {
        self.shared.applier.lock().run_task(task?)?;
        self.shared.unfinished.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }
}

#[cfg(test)]
#[path = "apply_queue_tests.rs"]
mod tests;
