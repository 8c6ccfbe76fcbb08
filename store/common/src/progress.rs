//! Shows on a terminal that long work goes on, and how far it is. Logs and pipes get nothing.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const CLEAR_LINE: &str = "\r\x1b[K";

/// A line on standard error, from the second after the start until this is dropped.
#[derive(Debug)]
pub struct Progress {
    bytes: Arc<Bytes>,
    /// Dropping the sender ends the thread.
    shown: Option<(Sender<()>, JoinHandle<()>)>,
}

#[derive(Debug, Default)]
struct Bytes {
    done: AtomicU64,
    /// 0 while that is not known.
    all: AtomicU64,
}

impl Progress {
    /// `what` is such as "saving the backup".
    pub fn start(what: &'static str) -> Self {
        let (bytes, (stop, stopped)) = (Arc::<Bytes>::default(), mpsc::channel());
        let seen = Arc::clone(&bytes);
        let show = move || {
            let mut seconds = 0;
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                seconds += 1;
                // The cursor goes back, so that any other output takes this line's place.
                let _ = write!(io::stderr(), "{CLEAR_LINE}{what}: {}{seconds} s\r", seen.in_words());
            }
            if seconds > 0 {
                let _ = write!(io::stderr(), "{CLEAR_LINE}");
            }
        };
        let thread = io::stderr().is_terminal().then(|| thread::Builder::new().spawn(show).ok()).flatten();
        Self { bytes, shown: thread.map(|thread| (stop, thread)) }
    }

    /// Says how many bytes there are in all.
    pub fn expect(&self, bytes: u64) {
        self.bytes.all.store(bytes, Relaxed);
    }

    /// Counts bytes that are done.
    pub fn add(&self, bytes: usize) {
        self.bytes.done.fetch_add(bytes as u64, Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.shown.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

impl Bytes {
    fn in_words(&self) -> String {
        match [&self.done, &self.all].map(|bytes| bytes.load(Relaxed) >> 20) {
            [0, 0] => String::new(),
            [done, 0] => format!("{done} MiB, "),
            [done, all] => format!("{done} of {all} MiB, "),
        }
    }
}
