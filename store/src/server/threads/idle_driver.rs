//! Lends the [`Driver`] to other threads while the raft thread waits for input.
//!
//! A small round takes a few microseconds, and waking a thread takes ten times as long. So a thread that has
//! one input runs the round itself. It never writes the log, and wakes the raft thread for that.

use std::sync::mpsc::SyncSender;
use std::time::Instant;

use parking_lot::Mutex;

use super::driver::Driver;
use crate::consensus::raft_node::RaftNodeError;
use crate::shared::inputs::{InlineRounds, Input};
use crate::storage::raft_log::LogStore;

/// The slot for the driver while the raft thread does not need it.
pub(super) struct IdleDriver<L: LogStore> {
    /// Holds an error instead of the driver after a round has failed.
    slot: Mutex<Option<Result<Box<Driver<L>>, RaftNodeError>>>,
    inputs: SyncSender<Input>,
}

impl<L: LogStore> IdleDriver<L> {
    pub(super) fn new(inputs: SyncSender<Input>) -> IdleDriver<L> {
        IdleDriver { slot: Mutex::default(), inputs }
    }

    /// Lets other threads use the driver during `wait`, which gets the time of the next round. `wait` must
    /// return by then, and as soon as there is an input.
    ///
    /// # Errors
    /// Returns the error of another thread's round; the member must stop.
    pub(super) fn lend<T>(
        &self,
        driver: Box<Driver<L>>,
        wait: impl FnOnce(Instant) -> T,
    ) -> Result<(Box<Driver<L>>, T), RaftNodeError> {
        let next_round = driver.next_round();
        *self.slot.lock() = Some(Ok(driver));
        let result = wait(next_round);
        let driver = self.slot.lock().take().expect("no round on another thread has panicked")?;
        Ok((driver, result))
    }
}

impl<L: LogStore + Send> InlineRounds for IdleDriver<L> {
    fn try_run(&self, input: Input) -> Result<(), Input> {
        let Some(mut slot) = self.slot.try_lock() else { return Err(input) };
        // The driver leaves the slot, so that nobody uses its broken state after a panic.
        let Some(Ok(mut driver)) = slot.take_if(|driver| driver.is_ok()) else { return Err(input) };

        let next_round = driver.next_round();
        let appends = driver.log().appends_started();
        let result = driver.round([input]);
        let has_work = driver.next_round() < next_round || driver.log().appends_started() != appends;
        let should_wake = has_work || !matches!(result, Ok(true));

        *slot = Some(result.map(|_| driver));
        drop(slot);
        if should_wake {
            // If the queue is full, the raft thread is awake anyway.
            let _ = self.inputs.try_send(Input::Wake);
        }
        Ok(())
    }
}
