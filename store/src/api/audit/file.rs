//! Writes the audit log's lines on a thread of its own, so that a slow or full disk delays no request.
//!
//! Lines wait in a bounded queue. If that overflows, the log gets a `LogGap` line in place of the lost ones.
//! `LogStart` and `LogStop` enclose each run of the member, so a log that does not end with `LogStop` shows
//! that a crash may have lost the queue.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::{Condvar, Mutex};
use serde_json::json;

use crate::client::printable;
use crate::logging::call_site::should_log;
use crate::os::clock::now_ns;
use crate::wire::v2::rfc3339;

/// The queue takes no more lines once it has this size. That is about 20,000 lines.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// The pause after a write, in which further lines collect. A busy member then wakes the thread rarely.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The end of the last line of a member that has stopped cleanly.
const STOP: &str = "\"action\":\"LogStop\"}\n";

/// The queue of lines for the audit log's file.
#[derive(Debug, Default)]
pub struct AuditLog {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    text: String,
    /// The number of lines that were dropped after those in `text`.
    lost: u64,
    /// The number of changes whose lines are still to come.
    expected: u64,
    is_closing: bool,
    is_closed: bool,
}

impl AuditLog {
    /// Starts the thread that appends to the file at `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, unless the cause is a full disk, on which a member must still
    /// start.
    pub fn start(path: &Path) -> anyhow::Result<Arc<AuditLog>> {
        // Opening a named pipe waits for its reader, so that is left to the thread.
        let is_pipe = fs::metadata(path).is_ok_and(|file| file.file_type().is_fifo());
        if !is_pipe
            && let Err(error) = open(path)
            && !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        {
            return Err(error)
                .with_context(|| format!("--audit-log-file: cannot write to {}", path.display()));
        }

        let log = Arc::<AuditLog>::default();
        log.queue.lock().text = first_lines(if is_pipe { None } else { read_end(path) }.as_deref());

        let writer = Writer { log: Arc::clone(&log), path: path.to_owned(), file: None };
        let started = thread::Builder::new().name("audit".to_owned()).spawn(move || writer.run());
        started.context("cannot start the audit thread")?;
        Ok(log)
    }

    /// Announces a later call of [`AuditLog::append`]. If the log is closed first, that line counts as lost.
    pub(super) fn expect_line(&self) {
        self.queue.lock().expected += 1;
    }

    /// Queues a line of JSON, or drops it if the queue is full.
    pub(super) fn append(&self, line: &str) {
        let line = printable(line);
        let mut queue = self.queue.lock();
        queue.expected -= 1;
        if queue.text.len() >= MAX_QUEUED_BYTES {
            queue.lost += 1;
            return;
        }

        queue.text += &line;
        queue.text += "\n";
        self.changed.notify_all();
    }

    /// Ends the log, and waits up to `limit` until it is written.
    pub fn close(&self, limit: Duration) {
        let mut queue = self.queue.lock();
        queue.is_closing = true;
        self.changed.notify_all();
        if self.changed.wait_while_for(&mut queue, |queue| !queue.is_closed, limit).timed_out() {
            tracing::warn!("--audit-log-file: stopping although the last lines have not been written");
        }
    }

    /// Waits for lines and takes them all. Also returns whether they are the last ones.
    fn take(&self) -> (String, bool) {
        let mut queue = self.queue.lock();
        self.changed.wait_while(&mut queue, |queue| queue.text.is_empty() && !queue.is_closing);
        let is_last = queue.is_closing;
        let lost = std::mem::take(&mut queue.lost) + if is_last { queue.expected } else { 0 };
        let mut text = std::mem::take(&mut queue.text);
        drop(queue);

        if lost > 0 {
            text += &gap(Some(lost), "the log could not be written in time");
            tracing::warn!(lost, "--audit-log-file: dropped lines that could not be written in time");
        }
        if is_last {
            text += &marker("LogStop", "");
        }
        (text, is_last)
    }
}

/// Formats a line about the log itself. `fields` is empty, or begins with a comma.
fn marker(action: &str, fields: &str) -> String {
    format!("{{\"time\":\"{}\",\"action\":\"{action}\"{fields}}}\n", rfc3339(now_ns()))
}

fn gap(lost: Option<u64>, reason: &str) -> String {
    marker("LogGap", &format!(",\"lost\":{},\"reason\":{}", json!(lost), json!(reason)))
}

/// Returns the lines with which a run begins. `end` holds the last bytes of the existing log.
fn first_lines(end: Option<&[u8]>) -> String {
    let mut text = String::new();
    if let Some(end) = end.filter(|end| !end.is_empty() && *end != STOP.as_bytes()) {
        if !end.ends_with(b"\n") {
            text += "\n";
        }
        text += &gap(None, "the member has not stopped cleanly");
    }
    text + &marker("LogStart", "")
}

/// Reads as many bytes from the end of a file as [`STOP`] has.
fn read_end(path: &Path) -> Option<Vec<u8>> {
    let file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    let start = length.saturating_sub(STOP.len() as u64);
    let mut end = vec![0; usize::try_from(length - start).ok()?];
    file.read_exact_at(&mut end, start).ok().map(|()| end)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

struct Writer {
    log: Arc<AuditLog>,
    path: PathBuf,
    file: Option<File>,
}

impl Writer {
    fn run(mut self) {
        loop {
            let (text, is_last) = self.log.take();
            self.write_until_done(text.as_bytes());
            if is_last {
                break;
            }
            thread::sleep(BATCH_INTERVAL);
        }

        // A pipe cannot be synced.
        let _ = self.file.map(|file| file.sync_data());
        self.log.queue.lock().is_closed = true;
        self.log.changed.notify_all();
    }

    /// Retries after any error, and continues where it has stopped, so that no line is torn or repeated.
    fn write_until_done(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match self.current_file().and_then(|mut file| file.write(bytes)) {
                Ok(written) => bytes = &bytes[written..],
                Err(error) => {
                    if should_log(&error.to_string()).is_some() {
                        tracing::warn!("--audit-log-file: cannot write to {}: {error}", self.path.display());
                    }
                    self.file = None;
                    thread::sleep(RETRY_INTERVAL);
                }
            }
        }
    }

    /// Returns the file that the path names now, which changes when the log is rotated.
    fn current_file(&mut self) -> io::Result<&File> {
        let id = |file: io::Result<fs::Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
        let current = self.file.take().filter(|file| id(file.metadata()) == id(fs::metadata(&self.path)));
        Ok(self.file.insert(current.map_or_else(|| open(&self.path), Ok)?))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use nix::sys::stat::Mode;
    use serde_json::Value;
    use weft_test_support::wait::{TIMEOUT, eventually};

    use super::*;

    fn append(log: &AuditLog, line: &Value) {
        log.expect_line();
        log.append(&line.to_string());
    }

    fn parse(text: &str) -> Vec<Value> {
        text.lines().map(|line| serde_json::from_str(line).unwrap_or_default()).collect()
    }

    fn actions(path: &Path) -> Vec<Value> {
        parse(&fs::read_to_string(path).unwrap_or_default())
            .iter()
            .map(|line| line["action"].clone())
            .collect()
    }

    #[test]
    fn a_stalled_log_blocks_nobody_and_its_gaps_account_for_every_line() {
        const LINES: u64 = 300;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
        let log = AuditLog::start(&path).unwrap();

        // The pipe has no reader yet, and the lines exceed the queue and the thread's batch together.
        let padding = "x".repeat(MAX_QUEUED_BYTES / 128);
        (0..LINES).for_each(|number| append(&log, &json!({"number": number, "padding": padding})));
        log.expect_line();
        let reader = thread::spawn(move || fs::read_to_string(path).unwrap());
        log.close(TIMEOUT);

        let mut next = 0;
        let lines = parse(&reader.join().unwrap());
        for line in &lines[1..lines.len() - 1] {
            assert!(line["action"] == "LogGap" || line["number"] == next, "{} after {next}", line["number"]);
            next += line["lost"].as_u64().unwrap_or(1);
        }
        assert_eq!(next, LINES + 1);
        assert!(lines.len() < 290);
    }

    #[test]
    fn only_a_log_that_was_cut_off_gets_a_gap_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, r#"{"time":"20"#).unwrap();
        for _ in 0..2 {
            AuditLog::start(&path).unwrap().close(TIMEOUT);
        }
        assert_eq!(actions(&path)[1..], ["LogGap", "LogStart", "LogStop", "LogStart", "LogStop"]);
    }

    #[test]
    fn a_renamed_log_is_continued_in_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let [path, rotated] = ["log", "log.1"].map(|name| dir.path().join(name));
        let log = AuditLog::start(&path).unwrap();
        eventually("the first line", TIMEOUT, || actions(&path).pop());

        fs::rename(&path, &rotated).unwrap();
        append(&log, &json!({"action": "Put"}));
        log.close(TIMEOUT);
        assert_eq!(actions(&rotated), ["LogStart"]);
        assert_eq!(actions(&path), ["Put", "LogStop"]);
    }

    #[test]
    fn a_wrong_path_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = AuditLog::start(&dir.path().join("no/log")).unwrap_err();
        assert!(error.to_string().starts_with("--audit-log-file: cannot write to"), "{error}");
    }
}
