//! Keeps rules in the kernel. [`keep`] decides when they are compared, [`Installer`] compares and writes a table,
//! and [`Record`] reports what came of it.
//!
//! Each [`Subject`] runs in a task of its own, so that an `iptables` that waits for its lock does not delay the
//! filter of an encrypted network.

pub(super) mod installer;
pub(crate) mod program;

use std::time::Duration;

use overlay_api::wire::problem::Code;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

pub(super) use self::installer::Installer;
use crate::host::kernel::hooks;
use crate::problem::{Problems, log_info, stats};

/// The minimum time between two checks, for hosts whose rules or interfaces change constantly.
pub(super) const SPACING: Duration = Duration::from_millis(200);

/// Rules that are kept together.
pub(crate) trait Subject {
    /// The minimum time between a check and one that [`Self::changed`] causes.
    const WISH_SPACING: Duration = SPACING;
    /// How long to wait after the kernel has reported a change, so that a burst of changes is checked at once.
    const CHANGE_DELAY: Duration = Duration::ZERO;
    /// The minimum time between a check and one that such a report causes.
    const CHANGE_SPACING: Duration = SPACING;

    /// Waits until other rules may be wanted. Must be safe to cancel.
    async fn changed(&mut self) {
        std::future::pending::<()>().await;
    }

    /// Compares and repairs the rules once. `is_reported` says that the kernel has reported a change.
    async fn check(&mut self, is_reported: bool);
}

/// Checks the rules now, at this interval, when others are wanted, and whenever the kernel reports a change to
/// nftables, on which today's `iptables` is built.
pub(crate) async fn keep<S: Subject>(mut subject: S, every: Duration) {
    let (reporter, mut reports) = mpsc::channel(1);
    let checking = async {
        let (mut is_reported, mut due) = (false, Instant::now());
        loop {
            let begin = Instant::now();
            if !is_reported {
                due = begin + every;
            }
            subject.check(is_reported).await;
            is_reported = tokio::select! {
                () = sleep_until(due) => false,
                () = subject.changed() => false,
                Some(()) = reports.recv() => true,
            };
            let settled = (begin + S::CHANGE_SPACING).max(Instant::now() + S::CHANGE_DELAY);
            sleep_until(if is_reported { settled } else { begin + S::WISH_SPACING }).await;
        }
    };
    tokio::join!(hooks::watch(reporter), checking);
}

/// What a check has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unchanged,
    Written,
    /// Written because somebody else had changed or removed the rules.
    Repaired,
}

/// Logs and counts repairs, and keeps a warning up while the rules cannot be set.
#[derive(Debug)]
pub(crate) struct Record(Problems);

impl Default for Record {
    fn default() -> Self {
        Self::of(Code::OwnRules)
    }
}

impl Record {
    pub(crate) fn of(code: Code) -> Self {
        Self(Problems::new(code))
    }

    /// Takes the result of a check, whose error is the warning. The other two are lines for the log.
    pub(crate) fn note(&mut self, result: anyhow::Result<Outcome>, repaired: &str, recovered: &str) {
        if matches!(result, Ok(Outcome::Repaired)) {
            stats::count_repair("rule");
            log_info(repaired);
        }
        match result {
            Ok(_) if self.0.resolve() => log_info(recovered),
            Ok(_) => {}
            Err(warning) => self.0.warn(&warning.to_string()),
        }
    }
}
