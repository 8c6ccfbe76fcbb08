//! Coordinates the v2 copy and the v3 copy of `cli migrate` so that they finish together. Each first copies
//! all existing keys, and then replicates changes until the old store's clients have stopped writing. This
//! module also has their output and retry helpers.

use std::convert::Infallible;
use std::fmt::Display;
use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Result, bail};
use cli_common::{
    output::name,
    shortfall::{Shortfall, Shortfalls},
};
use store_client::Printable;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

/// The delay before retrying a request to a store that did not respond.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The old store's clients are considered stopped after this long without a write.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// Replaces `QUIET_TIME` with `--once`, where the clients should have stopped before the command started.
const QUIET_TIME_ONCE: Duration = Duration::from_millis(200);
/// How long clients may keep writing before the command warns.
pub(super) const WARN_AFTER: Duration = Duration::from_secs(10);

/// Tracks the progress of the v2 and v3 copies and tells them when to finish.
pub(super) struct Coordinator {
    /// The number of copies (v2 and v3) that have not completed their initial sync.
    behind: watch::Sender<usize>,
    stop_requested: watch::Sender<bool>,
    /// Whether clients have stopped writing v2 keys. Until then v3 keys are followed, and their leases
    /// renewed.
    is_v2_quiet: watch::Sender<bool>,
    /// Whether all v3 keys are copied.
    v3_is_done: watch::Sender<bool>,
    pub(super) once: bool,
    pub(super) shortfalls: Shortfalls,
}

impl Coordinator {
    /// Creates a coordinator. With `once`, the migration finishes as soon as everything is copied. Otherwise
    /// it finishes when the user presses Ctrl-C.
    pub(super) fn new(with_v2: bool, with_v3: bool, once: bool) -> Self {
        Self {
            behind: watch::Sender::new(usize::from(with_v2) + usize::from(with_v3)),
            stop_requested: watch::Sender::new(once),
            is_v2_quiet: watch::Sender::new(!with_v2),
            v3_is_done: watch::Sender::new(!with_v3),
            once,
            shortfalls: Shortfalls::default(),
        }
    }

    /// Prints what is not copied.
    pub(super) fn print_shortfalls(&self, shortfalls: impl IntoIterator<Item = Shortfall>) -> Result<()> {
        print_lines(shortfalls.into_iter().map(|shortfall| self.shortfalls.note(shortfall)))
    }

    /// Records that one of the copies has completed its initial sync.
    pub(super) fn caught_up(&self) {
        self.behind.send_modify(|parts| *parts = parts.saturating_sub(1));
    }

    /// Returns how long the old store must go without a write before its clients are considered stopped.
    pub(super) fn quiet_time(&self) -> Duration {
        if self.once { QUIET_TIME_ONCE } else { QUIET_TIME }
    }

    /// Waits until the copy of v2 keys should end.
    pub(super) async fn v2_may_end(&self) {
        wait_until_set(&self.stop_requested).await;
    }

    /// Waits until the copy of v3 keys should end.
    pub(super) async fn v3_may_end(&self) {
        wait_until_set(&self.stop_requested).await;
        wait_until_set(&self.is_v2_quiet).await;
    }

    /// Called when clients have stopped writing v2 keys. Waits until all v3 keys are copied.
    pub(super) async fn v2_finished(&self) {
        self.is_v2_quiet.send_replace(true);
        wait_until_set(&self.v3_is_done).await;
    }

    /// Records that all v3 keys have been copied.
    pub(super) fn v3_finished(&self) {
        self.v3_is_done.send_replace(true);
    }

    /// Tells the user that a client still writes to the old store. With `once` that is an error.
    pub(super) fn report_writer(&self, key: &str) -> Result<()> {
        let key = name(key);
        let line = format!("a client still writes to the old store, for example the key {key}: stop it");
        if self.once {
            bail!("{line}, and run this command again");
        }
        print_line(&format!("{line}; this command waits until it has stopped"))
    }

    /// Handles Ctrl-C after the initial sync: the first one asks the copies to finish, and the second aborts
    /// with an error. Before the initial sync is complete, Ctrl-C terminates the process as usual.
    pub(super) async fn wait_for_interrupts(&self) -> Result<Infallible> {
        let _ = self.behind.subscribe().wait_for(|parts| *parts == 0).await;
        if self.once {
            return std::future::pending().await;
        }
        // Install the handler before printing the prompt, because the user may press Ctrl-C immediately.
        let mut interrupts = signal(SignalKind::interrupt())?;
        print_line("Following the changes of the old store. Stop the clients, then press Ctrl-C to end")?;
        interrupts.recv().await;
        self.stop_requested.send_replace(true);
        interrupts.recv().await;
        bail!("interrupted before everything was copied: run the command again")
    }
}

async fn wait_until_set(signal: &watch::Sender<bool>) {
    // `self` holds the sender, so the channel cannot close.
    let _ = signal.subscribe().wait_for(|is_set| *is_set).await;
}

/// Sleeps before a retry. Prints the reason first, unless it has already been reported.
pub(super) async fn wait_before_retry(reason: &str, already_reported: bool) -> Result<()> {
    if !already_reported {
        print_line(&format!("{reason}; trying again"))?;
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}

/// Formats an error as a single line. An error that covers several endpoints normally has one line for each.
pub(super) fn one_line(error: &impl Display) -> String {
    error.to_string().replace('\n', "")
}

pub(super) fn print_lines(lines: impl IntoIterator<Item = String>) -> Result<()> {
    lines.into_iter().try_for_each(|line| print_line(&line))
}

pub(super) fn print_line(line: &str) -> Result<()> {
    // Escape control characters, because any client of the old store can choose key names.
    let mut out = Printable::lines(io::stdout());
    writeln!(out, "{line}")?;
    out.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use store_client::ClientError;

    use super::*;

    /// Otherwise, writes to one API would be lost while the other API's keys are still being copied.
    #[tokio::test]
    async fn v3_keys_are_followed_until_nobody_writes_v2_keys() {
        let coordinator = Coordinator::new(true, true, true);
        assert_eq!(
            (coordinator.v2_may_end().now_or_never(), coordinator.v3_may_end().now_or_never()),
            (Some(()), None)
        );
        let mut is_v2_quiet = pin!(coordinator.v2_finished());
        assert_eq!(is_v2_quiet.as_mut().now_or_never(), None);
        assert_eq!(coordinator.v3_may_end().now_or_never(), Some(()));
        coordinator.v3_finished();
        assert_eq!(is_v2_quiet.now_or_never(), Some(()));
    }

    #[test]
    fn active_writer_is_an_error_only_with_once() {
        let report = |once| Coordinator::new(true, false, once).report_writer("/a");
        assert!(report(false).is_ok());
        let result = report(true).map_err(|error| error.to_string());
        let expected = "a client still writes to the old store, for example the key /a: stop it, and run \
            this command again";
        assert_eq!(result, Err(expected.to_owned()));
    }

    #[test]
    fn the_errors_of_several_endpoints_are_in_one_line() {
        let attempts = ["a", "b"].map(|host| (host.to_owned(), "refused".to_owned())).to_vec();
        let line = one_line(&ClientError::Unavailable { attempts });
        assert!(line.ends_with("; error #0: a: refused; error #1: b: refused"), "{line}");
    }
}
