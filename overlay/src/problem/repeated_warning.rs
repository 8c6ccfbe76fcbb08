//! Warnings about ongoing problems. Each is logged when it appears and then from time to time. [`standing`] lists those that
//! hold now.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing::{info, warn};

use super::recent_warnings;

/// How often the same line is logged at most.
const REPEAT: Duration = Duration::from_secs(30);

/// How many lines are remembered for that.
const REMEMBERED: usize = 200;

/// Everything that is wrong now.
static STANDING: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());

/// What is wrong in this process now, oldest first.
pub(crate) fn standing() -> Vec<String> {
    all().values().cloned().collect()
}

fn all() -> MutexGuard<'static, BTreeMap<u64, String>> {
    STANDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A problem that [`standing`] lists until this is dropped.
#[derive(Debug)]
pub(crate) struct Trouble(u64);

impl Trouble {
    pub(crate) fn new(text: &str) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        recent_warnings::withdraw(text);
        all().insert(number, text.to_owned());
        Self(number)
    }
}

impl Drop for Trouble {
    fn drop(&mut self) {
        all().remove(&self.0);
    }
}

/// A set of problems of one kind.
#[derive(Debug, Default)]
pub(crate) struct Troubles(BTreeMap<String, Trouble>);

impl Troubles {
    /// Replaces the set by `lines`, and logs the new ones.
    pub(crate) fn set(&mut self, lines: impl IntoIterator<Item = String>) {
        let lines: BTreeSet<String> = lines.into_iter().collect();
        self.0.retain(|line, _| lines.contains(line));
        for line in lines {
            self.0.entry(line).or_insert_with_key(|line| {
                log_warn(line);
                Trouble::new(line)
            });
        }
    }
}

/// Lines that were logged, so that none is logged more than once in [`REPEAT`].
#[derive(Debug, Default)]
pub(crate) struct Recent(BTreeMap<String, Instant>);

impl Recent {
    /// Whether `text` is to be logged at `now`.
    pub(crate) fn admit(&mut self, text: &str, now: Instant) -> bool {
        if self.0.len() >= REMEMBERED {
            self.0.clear();
        }
        self.0.retain(|_, logged| now.saturating_duration_since(*logged) < REPEAT);
        let is_new = !self.0.contains_key(text);
        if is_new {
            self.0.insert(text.to_owned(), now);
        }
        is_new
    }
}

/// Whether to log `line`: not if any part of this process has logged it recently.
pub(crate) fn should_log(line: &str) -> bool {
    static LOGGED: Mutex<Recent> = Mutex::new(Recent(BTreeMap::new()));
    LOGGED.lock().unwrap_or_else(PoisonError::into_inner).admit(line, Instant::now())
}

/// Logs at the level `info`, unless the line was logged recently.
pub(crate) fn log_info(line: &str) {
    if should_log(line) {
        info!("{line}");
    }
}

/// Logs a warning, unless it was logged a moment ago.
pub(crate) fn log_warn(line: &str) {
    recent_warnings::keep(line);
    if should_log(line) {
        warn!("{line}");
    }
}

/// Logs a warning without adding it to the node report. For problems that `cli health` detects itself.
pub(crate) fn log_only(text: &str) {
    if should_log(text) {
        warn!("{text}");
    }
}

/// A warning that comes up again and again while something is wrong.
#[derive(Debug, Default)]
pub(crate) struct RepeatedWarning {
    trouble: Option<(String, Trouble)>,
    logged: Recent,
}

impl RepeatedWarning {
    /// Notes what is wrong now, and logs it unless that was done recently.
    pub(crate) fn warn(&mut self, text: &str) {
        if self.trouble.as_ref().is_none_or(|(before, _)| before != text) {
            self.trouble = Some((text.to_owned(), Trouble::new(text)));
        }
        if self.logged.admit(text, Instant::now()) {
            warn!("{text}");
        }
    }

    pub(crate) fn is_standing(&self) -> bool {
        self.trouble.is_some()
    }

    /// Clears the warning. Returns whether there was one.
    pub(crate) fn resolve(&mut self) -> bool {
        self.trouble.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_logged_once_in_30_s_also_when_it_alternates_with_others() {
        let start = Instant::now();
        let mut recent = Recent::default();
        let logged =
            (0..60).filter(|s| recent.admit(["a", "b"][s % 2], start + Duration::from_secs(*s as u64)));
        assert_eq!(logged.collect::<Vec<_>>(), [0, 1, 30, 31]);
    }

    #[test]
    fn what_is_wrong_is_told_until_it_is_resolved() {
        let mut warning = RepeatedWarning::default();
        let tells = |text: &str| standing().iter().any(|standing| standing == text);
        warning.warn("the first test trouble");
        warning.warn("the second test trouble");
        assert!(!tells("the first test trouble") && tells("the second test trouble"));
        assert!(warning.resolve() && !warning.resolve());
        assert!(!tells("the second test trouble"));
    }
}
