//! The reconciliation loop that all of overlayd's firewall rules share. [`run_loop`] schedules the checks,
//! and [`OutcomeReporter`] reports the result. An nftables table needs the loop only for its inputs and
//! reports, because its [owner](crate::host::kernel::nftables::owner) repairs it.
//!
//! Each [`Reconcile`] implementation runs in its own task, so that an `iptables` call that waits for its lock
//! does not delay the filter of an encrypted network.

pub(super) mod mangle;
pub(crate) mod program;

use std::time::Duration;

use overlay_api::wire::problem::Code;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

pub(crate) use crate::host::kernel::nftables::managed::Outcome;
use crate::host::system::tick::until_tick;
use crate::problem::{Problems, log_info, stats};

/// The minimum time between two checks, for hosts whose rules or interfaces change constantly.
pub(super) const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A group of rules that is checked and repaired as a unit.
pub(crate) trait Reconcile {
    /// The minimum time from one check to the next, if [`Self::changed`] triggers it.
    const MIN_UPDATE_INTERVAL: Duration = MIN_CHECK_INTERVAL;
    /// How long to wait after a notification, so that one check covers a burst of changes.
    const CHANGE_DELAY: Duration = Duration::ZERO;
    /// The minimum time from one check to the next, if a notification triggers it.
    const MIN_NOTIFIED_INTERVAL: Duration = MIN_CHECK_INTERVAL;

    /// Waits until the desired rules may have changed. Must be cancel safe.
    async fn changed(&mut self) {
        std::future::pending::<()>().await;
    }

    /// Compares and repairs the rules once. `is_notified` is true if a notification triggered this check.
    async fn check(&mut self, is_notified: bool);
}

/// Checks the rules immediately, at this interval, when the desired rules change, and after `notifications`
/// from the owner of the nftables tables.
pub(crate) async fn run_loop<S: Reconcile>(
    mut rules: S,
    interval: Duration,
    mut notifications: watch::Receiver<()>,
) {
    let mut is_notified = false;
    let mut due = Instant::now();
    loop {
        let begin = Instant::now();
        if !is_notified {
            // The clock is read last, so that the check is not due just before the tick.
            let rest = until_tick(interval);
            due = Instant::now() + rest;
        }
        rules.check(is_notified).await;
        is_notified = tokio::select! {
            () = sleep_until(due) => false,
            () = rules.changed() => false,
            Ok(()) = notifications.changed() => true,
        };
        let settled = (begin + S::MIN_NOTIFIED_INTERVAL).max(Instant::now() + S::CHANGE_DELAY);
        sleep_until(if is_notified { settled } else { begin + S::MIN_UPDATE_INTERVAL }).await;
    }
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
