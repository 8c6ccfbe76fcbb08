//! The reconciliation loop that all of overlayd's firewall rules share. [`run_loop`] schedules the checks,
//! [`Installer`] compares and writes a table, and [`OutcomeReporter`] reports the result.
//!
//! Each [`Reconcile`] implementation runs in its own task, so that an `iptables` call that waits for its lock
//! does not delay the filter of an encrypted network.

pub(super) mod installer;
pub(crate) mod program;

use std::time::Duration;

use overlay_api::wire::problem::Code;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

pub(super) use self::installer::Installer;
use crate::host::kernel::ruleset_watch;
use crate::problem::{Problems, log_info, stats};

/// The minimum time between two checks, for hosts whose rules or interfaces change constantly.
pub(super) const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A group of rules that is checked and repaired as a unit.
pub(crate) trait Reconcile {
    /// The minimum time from one check to the next, if [`Self::changed`] triggers it.
    const MIN_UPDATE_INTERVAL: Duration = MIN_CHECK_INTERVAL;
    /// How long to wait after a kernel notification, so that one check covers a burst of changes.
    const CHANGE_DELAY: Duration = Duration::ZERO;
    /// The minimum time from one check to the next, if a kernel notification triggers it.
    const MIN_NOTIFIED_INTERVAL: Duration = MIN_CHECK_INTERVAL;

    /// Waits until the desired rules may have changed. Must be cancel safe.
    async fn changed(&mut self) {
        std::future::pending::<()>().await;
    }

    /// Compares and repairs the rules once. `is_notified` is true if a kernel notification triggered this
    /// check.
    async fn check(&mut self, is_notified: bool);
}

/// Checks the rules immediately, at this interval, when the desired rules change, and whenever the kernel
/// reports a change to nftables, which includes changes made with `iptables-nft`.
pub(crate) async fn run_loop<S: Reconcile>(mut rules: S, interval: Duration) {
    let (notify_tx, mut notifications) = mpsc::channel(1);
    let checking = async {
        let mut is_notified = false;
        let mut due = Instant::now();
        loop {
            let begin = Instant::now();
            if !is_notified {
                due = begin + interval;
            }
            rules.check(is_notified).await;
            is_notified = tokio::select! {
                () = sleep_until(due) => false,
                () = rules.changed() => false,
                Some(()) = notifications.recv() => true,
            };
            let settled = (begin + S::MIN_NOTIFIED_INTERVAL).max(Instant::now() + S::CHANGE_DELAY);
            sleep_until(if is_notified { settled } else { begin + S::MIN_UPDATE_INTERVAL }).await;
        }
    };
    tokio::join!(ruleset_watch::watch(notify_tx), checking);
}

/// The result of a successful check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unchanged,
    Written,
    /// The rules were rewritten because another program had changed or removed them.
    Repaired,
}

/// Logs and counts repairs, and reports a problem for as long as the rules cannot be installed.
#[derive(Debug)]
pub(crate) struct OutcomeReporter(Problems);

impl Default for OutcomeReporter {
    fn default() -> Self {
        Self::new(Code::OwnRules)
    }
}

impl OutcomeReporter {
    pub(crate) fn new(code: Code) -> Self {
        Self(Problems::new(code))
    }

    /// Reports the result of a check. An error becomes a warning. `repaired` is logged after a repair, and
    /// `recovered` when the warning clears.
    pub(crate) fn report(&mut self, result: anyhow::Result<Outcome>, repaired: &str, recovered: &str) {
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
