//! Forwards the `slog` records of the raft crate to `tracing`, and rate-limits its warnings and errors.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, PoisonError};

use slog::{Drain, KV, Key, Level, Logger, Never, OwnedKVList, Record, o};

/// The rate-limiting window, in ticks (30 s with ticks of 100 ms). An identical warning is logged only once
/// per window.
const WINDOW: u64 = 300;
/// The maximum number of distinct warnings that one call site in the crate may log in a [`WINDOW`]. Useful
/// warnings come a few at a time, but a peer can trigger warnings as fast as it can send.
const BURST: usize = 5;

/// A rate limiter for the crate's warnings. It has one entry for each call site, of which the crate has about
/// two dozen. Time is measured in ticks.
#[derive(Debug, Default)]
pub(super) struct WarningLimiter(Mutex<LineCounts>);

#[derive(Debug, Default)]
struct LineCounts {
    now: u64,
    /// The key is the source file and line of the call site.
    by_call_site: BTreeMap<(&'static str, u32), LineCount>,
}

#[derive(Debug, Default)]
struct LineCount {
    window_start: u64,
    logged: Vec<String>,
    held_back: u64,
}

impl WarningLimiter {
    /// Advances the time by one tick.
    pub(super) fn tick(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).now += 1;
    }

    /// Decides whether to log a warning from this source line. If so, returns how many warnings were
    /// suppressed before it.
    fn admit(&self, file: &'static str, line: u32, text: &str) -> Option<u64> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = counts.now;
        let count = counts.by_call_site.entry((file, line)).or_default();
        if now - count.window_start >= WINDOW {
            count.window_start = now;
            count.logged = Vec::new();
        }
        if count.logged.len() >= BURST || count.logged.iter().any(|logged| logged == text) {
            count.held_back += 1;
            return None;
        }
        count.logged.push(text.to_owned());
        Some(std::mem::take(&mut count.held_back))
    }
}

struct ToTracing {
    member: u64,
    warnings: Arc<WarningLimiter>,
}

/// Returns a logger for the raft crate that writes to `tracing` and adds the member's ID. The crate logs many
/// routine events at level "info", so that level is mapped to "debug".
pub(super) fn to_tracing(member: u64, warnings: &Arc<WarningLimiter>) -> Logger {
    Logger::root(ToTracing { member, warnings: Arc::clone(warnings) }.fuse(), o!())
}

struct FieldText(String);

impl slog::Serializer for FieldText {
    fn emit_arguments(&mut self, key: Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
        let _ = write!(self.0, " {key}={value}");
        Ok(())
    }
}

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        let is_verbose = !matches!(record.level(), Level::Critical | Level::Error | Level::Warning);
        if is_verbose && !tracing::enabled!(target: "raft", tracing::Level::DEBUG) {
            return Ok(());
        }
        let mut fields = FieldText(String::new());
        let _ = record.kv().serialize(record, &mut fields);
        let held_back = match record.level() {
            // `Critical` is never limited: the crate logs it before a panic.
            Level::Error | Level::Warning => self.warnings.admit(record.file(), record.line(), &fields.0),
            _ => Some(0),
        };
        let Some(held_back) = held_back else { return Ok(()) };
        if held_back > 0 {
            let _ = write!(fields.0, " held_back={held_back}");
        }
        let message = record.msg();
        let fields = fields.0;
        let member = format!("{:x}", self.member);
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", %member, "{message}{fields}"),
            Level::Warning => tracing::warn!(target: "raft", %member, "{message}{fields}"),
            Level::Info | Level::Debug => tracing::debug!(target: "raft", %member, "{message}{fields}"),
            Level::Trace => tracing::trace!(target: "raft", %member, "{message}{fields}"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_deduplicated_and_rate_limited_per_call_site() {
        let warnings = WarningLimiter::default();
        let logged = |line, kinds| {
            let admit = |n| warnings.admit("raft.rs", line, &format!("from={}", n % kinds));
            (0..1000).filter_map(admit).collect::<Vec<_>>()
        };
        assert_eq!(logged(1, 1), [0]);
        assert_eq!(logged(2, 1000), [0; 5], "another source line must be counted separately");
        (0..WINDOW).for_each(|_| warnings.tick());
        assert_eq!(logged(1, 2), [999, 0]);
    }
}
