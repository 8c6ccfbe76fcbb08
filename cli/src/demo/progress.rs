//! The progress output of `cli demo`: a timestamped line when a step begins, details below it, and the error
//! if the step fails.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

/// The indentation of details: as wide as `[ 1.2s] `.
const INDENT: &str = "        ";

/// Prints steps with the time since the start. It ignores a closed standard output, because the demo has to
/// clean up in any case.
#[derive(Debug, Clone)]
pub(super) struct DemoProgress {
    started: Instant,
    verbose: bool,
    muted: Arc<AtomicBool>,
}

impl DemoProgress {
    /// Starts the clock; `verbose` also prints what is passed to [`DemoProgress::trace`].
    pub(super) fn new(verbose: bool) -> Self {
        Self { started: Instant::now(), verbose, muted: Arc::default() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Suppresses all further output, in all clones. The thread that shuts the demo down calls this.
    pub(super) fn mute(&self) {
        self.muted.store(true, Ordering::Relaxed);
    }

    /// Returns whether output is muted because another thread is shutting the demo down.
    pub(super) fn is_muted(&self) -> bool {
        self.muted.load(Ordering::Relaxed)
    }

    /// Prints `title`, does `work`, and prints its error under the same title if it fails.
    ///
    /// # Errors
    /// Returns the error of `work`, after printing it.
    pub(super) fn step<T>(&self, title: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.line(&format!("{} {title}", stamp(self.elapsed())));
        let result = work();
        if let Err(err) = &result
            && !self.is_muted()
        {
            let text =
                format!("{} FAILED: {title}\n{}\n", stamp(self.elapsed()), indent(&format!("{err:#}")));
            let _ = io::stderr().write_all(text.as_bytes());
        }
        result
    }

    /// Prints lines below the current step.
    pub(super) fn detail(&self, text: &str) {
        self.line(&indent(text));
    }

    /// Prints like [`DemoProgress::detail`], but only with `--verbose`.
    pub(super) fn trace(&self, text: &str) {
        if self.verbose {
            self.detail(text);
        }
    }

    /// Prints a line as it is.
    pub(super) fn line(&self, text: &str) {
        if !self.is_muted() {
            let _ = writeln!(io::stdout(), "{text}");
        }
    }
}

fn stamp(elapsed: Duration) -> String {
    format!("[{:4.1}s]", elapsed.as_secs_f64())
}

fn indent(text: &str) -> String {
    let lines: Vec<String> = text.trim_end().lines().map(|line| format!("{INDENT}{line}")).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_are_aligned_with_the_title() {
        let title = format!("{} x", stamp(Duration::from_millis(1234)));
        assert_eq!(title, "[ 1.2s] x");
        assert_eq!(title.find('x'), Some(INDENT.len()));
        assert_eq!(indent("a\nb\n"), "        a\n        b");
    }
}
