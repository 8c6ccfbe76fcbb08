//! The lock of the replicated state.
//!
//! Request handlers take it on the threads of the async runtime, because it is normally held for a
//! millisecond at most. But one entry can take seconds to apply. A few waiting handlers would then occupy all
//! of those threads, and the requests that need no lock, such as lease renewals, would wait too. So would the
//! other requests of a waiting handler's connection, because they share its task.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// How long a reader waits before it hands its runtime's other tasks to another thread.
const SHORT_WAIT: Duration = Duration::from_millis(20);
/// How often a task checks whether a long write has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A reader-writer lock whose readers do not hold up an async runtime for long.
#[derive(Debug)]
pub struct StateLock<T> {
    lock: RwLock<T>,
    /// The number of times that write access was granted.
    writes: AtomicU64,
    /// The value of `writes` when a reader has last waited for [`SHORT_WAIT`] in vain.
    long_write: AtomicU64,
}

impl<T> StateLock<T> {
    pub fn new(state: T) -> StateLock<T> {
        StateLock {
            lock: RwLock::new(state),
            writes: AtomicU64::new(0),
            long_write: AtomicU64::new(u64::MAX),
        }
    }

    /// Waits for write access.
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        let guard = self.lock.write();
        self.writes.fetch_add(1, Ordering::Relaxed);
        guard
    }

    /// Returns write access, unless that would need waiting.
    pub fn try_write(&self) -> Option<RwLockWriteGuard<'_, T>> {
        let guard = self.lock.try_write()?;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Some(guard)
    }

    /// Waits for read access. After a short time, another thread takes over the runtime's other tasks.
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.read_soon().unwrap_or_else(|| {
            let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
            let wait = || self.lock.read();
            if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) { block_in_place(wait) } else { wait() }
        })
    }

    /// Waits for read access, without holding up the rest of the calling task during a long write.
    pub async fn read_async(&self) -> RwLockReadGuard<'_, T> {
        loop {
            if let Some(guard) = self.read_soon() {
                return guard;
            }
            // Boxed, so that the futures of small requests stay small.
            Box::pin(tokio::time::sleep(POLL_INTERVAL)).await;
        }
    }

    /// Returns read access, unless a long write is in progress.
    fn read_soon(&self) -> Option<RwLockReadGuard<'_, T>> {
        // If another reader has waited in vain, further short waits would only add up.
        if self.is_write_long() {
            return self.lock.try_read();
        }

        let guard = self.lock.try_read_for(SHORT_WAIT);
        if guard.is_none() {
            self.long_write.store(self.writes.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        guard
    }

    fn is_write_long(&self) -> bool {
        self.long_write.load(Ordering::Relaxed) == self.writes.load(Ordering::Relaxed)
    }
}

impl<T> Deref for StateLock<T> {
    type Target = RwLock<T>;

    fn deref(&self) -> &RwLock<T> {
        &self.lock
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn a_task_goes_on_while_one_of_its_requests_waits() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let lock = StateLock::new(0);
        let mut guard = lock.write();

        let request = async { *lock.read_async().await };
        let end_write = async move { *guard = 7 };
        assert_eq!(runtime.block_on(futures_util::future::join(request, end_write)).0, 7);
    }

    #[test]
    fn waiting_readers_leave_the_runtime_to_other_tasks() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let lock = Arc::new(StateLock::new(0));
        let mut guard = lock.write();

        let (sender, started) = mpsc::channel();
        let spawn_reader = |_| {
            let (lock, sender) = (Arc::clone(&lock), sender.clone());
            runtime.spawn(async move {
                sender.send(()).unwrap();
                *lock.read()
            })
        };
        let readers: Vec<_> = (0..10).map(spawn_reader).collect();
        for _ in &readers {
            started.recv_timeout(Duration::from_secs(30)).expect("a reader has blocked the runtime");
        }

        *guard = 7;
        drop(guard);
        for reader in readers {
            assert_eq!(runtime.block_on(reader).unwrap(), 7);
        }
    }
}
