//! The two threads that run raft and write the log. While the disk is fast, one of them does both in turn, so
//! that a write needs no context switch. When a write takes longer than [`SLOW_WRITE`], the other thread
//! takes over raft.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::time::{TimeSpec, TimeValLike as _};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::Mutex;

use super::driver::Driver;
use super::idle_driver::IdleDriver;
use crate::consensus::raft_node::RaftNodeError;
use crate::os::clock::time_until;
use crate::shared::inputs::{InlineRounds, Input};
use crate::storage::raft_log::queued::QueuedLog;

/// How long a log write may block Raft before the other thread takes over. A good disk is faster than this.
const SLOW_WRITE: Duration = Duration::from_millis(1);

/// The maximum number of inputs in one round.
const MAX_BATCH: usize = 1024;

/// The driver and its queue, which belong to the thread that runs raft.
type RaftLoop = (Box<Driver<QueuedLog>>, Receiver<Input>);

/// A guard that stops the other thread when this one exits, even by a panic.
struct StopBoth<'a>(&'a RaftPair);

impl Drop for StopBoth<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
        self.0.wake_other_in(Duration::from_nanos(1));
    }
}

/// The state that the two threads share. Each runs [`RaftPair::run_thread`].
pub(in crate::server) struct RaftPair {
    /// The loop, while neither thread runs it.
    parked: Mutex<Option<RaftLoop>>,
    idle: Arc<IdleDriver<QueuedLog>>,
    /// Wakes the idle thread.
    timer: TimerFd,
    is_stopped: AtomicBool,
    inputs: SyncSender<Input>,
}

impl RaftPair {
    /// Creates the shared state. The first thread to run takes the driver.
    ///
    /// # Errors
    /// Fails if the timer cannot be created.
    pub(in crate::server) fn new(
        driver: Driver<QueuedLog>,
        inputs: SyncSender<Input>,
        queue: Receiver<Input>,
    ) -> Result<RaftPair, Errno> {
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?;
        let parked = Mutex::new(Some((Box::new(driver), queue)));
        let idle = Arc::new(IdleDriver::new(inputs.clone()));
        let pair = RaftPair { parked, idle, timer, is_stopped: AtomicBool::new(false), inputs };
        pair.wake_other_in(Duration::from_nanos(1));
        Ok(pair)
    }

    /// Returns the handle with which other threads run rounds while these two are idle.
    pub(in crate::server) fn inline_rounds(&self) -> Arc<dyn InlineRounds> {
        Arc::clone(&self.idle) as _
    }

    /// The body of both threads. Returns when this member stops.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub(in crate::server) fn run_thread(&self) -> Result<(), RaftNodeError> {
        let _end = StopBoth(self);
        while !self.is_stopped.load(Ordering::SeqCst) {
            let parked = self.parked.lock().take();
            match parked {
                Some(parked) => self.run(parked)?,
                None => drop(self.timer.wait()),
            }
        }
        Ok(())
    }

    /// Runs raft and writes the log, until a write takes so long that the other thread takes over raft.
    fn run(&self, (mut driver, mut queue): RaftLoop) -> Result<(), RaftNodeError> {
        let log = driver.log().writer();
        loop {
            let first;
            (driver, first) = self.idle.lend(driver, |until| queue.recv_timeout(time_until(until)).ok())?;
            let should_continue = driver.round(first.into_iter().chain(queue.try_iter()).take(MAX_BATCH))?;
            if !should_continue {
                break;
            }

            // If the log is locked, the other thread is writing, and will write the new entries too.
            let Some(mut writer) = log.try_lock() else { continue };
            if !writer.fetch_next() {
                continue;
            }
            // Park the driver during the write, so that the other thread can take it if the timer fires.
            *self.parked.lock() = Some((driver, queue));
            self.wake_other_in(SLOW_WRITE);
            writer.write_next();
            let _ = self.timer.unset();
            let reclaimed = self.parked.lock().take();
            if let Some(reclaimed) = reclaimed {
                (driver, queue) = reclaimed;
                driver.handle_log_progress()?;
                continue;
            }
            // The other thread has taken over raft. Drain the write queue, and wake that thread after each
            // write.
            loop {
                // If the queue is full, the raft thread is awake anyway.
                let _ = self.inputs.try_send(Input::Wake);
                if !writer.write_next() {
                    break;
                }
            }
            drop(writer);
            // Entries may have been queued since the last check; the raft thread must write them.
            let _ = self.inputs.try_send(Input::Wake);
            return Ok(());
        }
        self.is_stopped.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn wake_other_in(&self, delay: Duration) {
        let delay = TimeSpec::nanoseconds(i64::try_from(delay.as_nanos()).unwrap_or(i64::MAX));
        // Fails only for an invalid time.
        let _ = self.timer.set(Expiration::OneShot(delay), TimerSetTimeFlags::empty());
    }
}
