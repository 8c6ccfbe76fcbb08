//! Shows a progress line for long operations. Nothing is printed unless standard error is a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const CLEAR_LINE: &str = "\r\x1b[K";

/// A progress line on standard error. It appears after one second, and is cleared on drop.
#[derive(Debug)]
pub struct Progress {
    bytes: Arc<ByteCounts>,
    /// Dropping the sender ends the thread.
    display_thread: Option<(Sender<()>, JoinHandle<()>)>,
}

#[derive(Debug, Default)]
struct ByteCounts {
    done: AtomicU64,
    /// The total number of bytes, or 0 if unknown.
    total: AtomicU64,
}

impl Progress {
    /// Starts the display. `what` describes the operation, such as "saving the backup".
    pub fn start(what: &'static str) -> Self {
        let bytes = Arc::<ByteCounts>::default();
        let (stop, stopped) = mpsc::channel();
        let counts = Arc::clone(&bytes);
        let show = move || {
            let mut seconds = 0;
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                seconds += 1;
                // Return the cursor to the first column, so that other output overwrites this line.
                let _ = write!(io::stderr(), "{CLEAR_LINE}{what}: {}{seconds} s\r", counts.describe());
            }
            if seconds > 0 {
                let _ = write!(io::stderr(), "{CLEAR_LINE}");
            }
        };
        let thread = io::stderr().is_terminal().then(|| thread::Builder::new().spawn(show).ok()).flatten();
        Self { bytes, display_thread: thread.map(|thread| (stop, thread)) }
    }

    /// Sets the total number of bytes.
    pub fn set_total(&self, bytes: u64) {
        self.bytes.total.store(bytes, Relaxed);
    }

    /// Adds to the number of completed bytes.
    pub fn add(&self, bytes: usize) {
        self.bytes.done.fetch_add(bytes as u64, Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.display_thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

impl ByteCounts {
    fn describe(&self) -> String {
        match [&self.done, &self.total].map(|bytes| bytes.load(Relaxed) >> 20) {
            [0, 0] => String::new(),
            [done, 0] => format!("{done} MiB, "),
            [done, all] => format!("{done} of {all} MiB, "),
        }
    }
}
