//! The lock of the replicated state.
//!
//! Request handlers take it on the threads of the async runtime, because it is normally held for a
//! millisecond at most. But one entry can take seconds to apply. A few waiting handlers would then occupy all
//! of those threads, and the requests that need no lock, such as lease renewals, would wait too.

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

/// How long a reader waits before it hands its runtime's other tasks to another thread.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// A reader-writer lock whose readers do not hold up an async runtime for long.
#[derive(Debug)]
pub struct StateLock<T> {
    lock: RwLock<T>,
    /// The number of readers that have waited for longer than [`SHORT_WAIT`].
    long_waits: AtomicUsize,
}

impl<T> StateLock<T> {
    pub fn new(state: T) -> StateLock<T> {
        StateLock { lock: RwLock::new(state), long_waits: AtomicUsize::new(0) }
    }

    /// Waits for read access.
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        // If others have waited long, the short waits of further readers would only add up.
        let is_slow = self.long_waits.load(Ordering::Relaxed) > 0;
        let guard = if is_slow { self.lock.try_read() } else { self.lock.try_read_for(SHORT_WAIT) };
        guard.unwrap_or_else(|| self.read_after_long_wait())
    }

    #[cold]
    fn read_after_long_wait(&self) -> RwLockReadGuard<'_, T> {
        let can_hand_over =
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        let wait = || self.lock.read();

        self.long_waits.fetch_add(1, Ordering::Relaxed);
        let guard = if can_hand_over { tokio::task::block_in_place(wait) } else { wait() };
        self.long_waits.fetch_sub(1, Ordering::Relaxed);
        guard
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
