//! Keeps the warnings of the log for the report to `cli health`, so that no code that warns has to think of it.
//!
//! | logged by | is in the report |
//! |---|---|
//! | `warn!`, `error!`, `log_warn` | for [`KEPT`] after the last time: nothing tells whether it still holds |
//! | [`log_lasting`] | until [`withdraw`], or until the daemon starts anew |
//! | `RepeatedWarning`, `Trouble` | among the complaints instead, until it is resolved |
//! | `log_only` | not: `cli health` examines that itself |

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing::field::Field;
use tracing::{Event, Level, Subscriber, warn};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::wire::mesh::node_report::Warning;

/// How long a warning is kept that is not logged again.
const KEPT: Duration = Duration::from_secs(300);
/// How many are kept, and how many characters of each.
const MOST: usize = 20;
const LONGEST: usize = 1000;
/// The modules that say themselves what is to be kept.
const OWN_TARGETS: [&str; 2] = [module_path!(), "overlay::problem::repeated_warning"];

static WARNINGS: Mutex<Warnings> = Mutex::new(Warnings(BTreeMap::new()));

/// Whether each text lasts, and when it was logged last.
#[derive(Debug)]
struct Warnings(BTreeMap<String, (bool, Instant)>);

impl Warnings {
    fn add(&mut self, text: &str, lasts: bool, now: Instant) {
        self.0.insert(key(text), (lasts, now));
        if self.0.len() > MOST
            && let Some(oldest) = self.0.iter().min_by_key(|(_, kept)| **kept).map(|(text, _)| text.clone())
        {
            self.0.remove(&oldest);
        }
    }

    /// Oldest first.
    fn at(&self, now: Instant) -> Vec<Warning> {
        let warning = |(text, (lasts, logged)): (&String, &(bool, Instant))| {
            let age = now.saturating_duration_since(*logged);
            let age_s = (!lasts).then_some(age.as_secs());
            (*lasts || age < KEPT).then(|| Warning { text: text.clone(), age_s })
        };
        let mut warnings: Vec<Warning> = self.0.iter().filter_map(warning).collect();
        warnings.sort_by_key(|warning| warning.age_s.map(Reverse));
        warnings
    }
}

fn key(text: &str) -> String {
    text.chars().take(LONGEST).collect()
}

fn warnings() -> MutexGuard<'static, Warnings> {
    WARNINGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Those for a report.
pub(crate) fn now() -> Vec<Warning> {
    warnings().at(Instant::now())
}

/// Keeps a warning that somebody else logs.
pub(crate) fn keep(text: &str) {
    warnings().add(text, false, Instant::now());
}

/// Warns of what stays so while the daemon runs.
pub(crate) fn log_lasting(text: &str) {
    warnings().add(text, true, Instant::now());
    warn!("{text}");
}

/// A warning no longer holds.
pub(crate) fn withdraw(text: &str) {
    warnings().0.remove(&key(text));
}

/// The daemon starts anew, and finds again what still holds.
pub(crate) fn withdraw_lasting() {
    warnings().0.retain(|_, (lasts, _)| !*lasts);
}

/// The layer of the log that keeps its warnings and errors.
pub(crate) struct Keeper;

impl<S: Subscriber> Layer<S> for Keeper {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let about = event.metadata();
        if *about.level() <= Level::WARN && !OWN_TARGETS.contains(&about.target()) {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                if field.name() == "message" {
                    keep(&format!("{value:?}"));
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;
    use crate::problem::repeated_warning::{RepeatedWarning, log_only};

    #[test]
    fn a_warning_goes_unless_it_lasts_or_comes_again() {
        let (start, mut warnings) = (Instant::now(), Warnings(BTreeMap::new()));
        warnings.add("lasting", true, start);
        for n in 0..100 {
            warnings.add(&format!("once {n}"), false, start + Duration::from_millis(n));
        }
        warnings.add("once 99", false, start + KEPT);
        assert_eq!(warnings.at(start).len(), MOST);
        let left = warnings.at(start + KEPT + Duration::from_secs(7));
        let left: Vec<_> = left.iter().map(|warning| (warning.text.as_str(), warning.age_s)).collect();
        assert_eq!(left, [("lasting", None), ("once 99", Some(7))]);
    }

    #[test]
    fn any_warning_of_the_log_is_kept_but_not_what_is_told_otherwise() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(Keeper), || {
            warn!(target: "overlay::other", field = 1, "test: {}", "plain");
            tracing::info!(target: "overlay::other", "test: good news");
            log_only("test: examined");
            RepeatedWarning::default().warn("test: resolved");
        });
        let kept = now().into_iter().map(|warning| warning.text).filter(|text| text.starts_with("test: "));
        assert_eq!(kept.collect::<Vec<_>>(), ["test: plain"]);
    }
}
