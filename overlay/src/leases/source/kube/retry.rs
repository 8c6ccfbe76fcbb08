//! Backs off between requests to the API server, and logs why.

use std::time::Duration;

use overlay_api::wire::problem::Code;
use overlay_kube::ApiError;
use tokio::time::{Instant, sleep};

use crate::problem::Problems;

const FIRST: Duration = Duration::from_millis(500);
const LONGEST: Duration = Duration::from_secs(15);
/// The longest pause while the server answers, but what we wait for is not there yet.
const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// How long all must go well before the pauses are short again.
const RECOVERY: Duration = Duration::from_secs(30);
/// The longest `Retry-After` that is honoured.
const LONGEST_ASKED_S: u64 = 300;

/// The warning stands until this is dropped or [`Retry::succeeded`] is called.
#[derive(Debug)]
pub(crate) struct Retry {
    pause: Duration,
    good_since: Option<Instant>,
    warning: Problems,
}

impl Default for Retry {
    fn default() -> Self {
        Self { pause: Duration::ZERO, good_since: None, warning: Problems::new(Code::StoreAway) }
    }
}

impl Retry {
    /// Waits after a failed request, longer each time.
    pub(crate) async fn after(&mut self, what: &str, error: &ApiError) {
        self.warning.warn(&format!("{what}, trying again: {error}"));
        if let ApiError::Status { retry_after_s: Some(asked_s), .. } = error {
            sleep(Duration::from_secs(LONGEST_ASKED_S.min(*asked_s))).await;
        }
        self.wait(LONGEST).await;
    }

    /// The same without a warning.
    pub(crate) async fn pause(&mut self) {
        self.wait(LONGEST).await;
    }

    /// Waits a moment for something that is missing.
    pub(super) async fn soon(&mut self, why: &str) {
        self.warning.warn(why);
        self.wait(LONGEST_WAIT).await;
    }

    /// Returns whether something had failed before.
    pub(crate) fn succeeded(&mut self) -> bool {
        self.good_since.get_or_insert_with(Instant::now);
        self.warning.resolve()
    }

    /// Waits for a random time of up to twice the pause, so that the hosts do not all retry at once.
    async fn wait(&mut self, longest: Duration) {
        if self.good_since.take().is_some_and(|since| since.elapsed() > RECOVERY) {
            self.pause = Duration::ZERO;
        }
        self.pause = (self.pause * 2).clamp(FIRST, longest);
        sleep(self.pause.mul_f64(rand::random_range(1.0..2.0))).await;
    }
}
