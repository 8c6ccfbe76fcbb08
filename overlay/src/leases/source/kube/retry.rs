//! Exponential backoff with jitter for requests to the Kubernetes API server. The reason for each retry is
//! reported as a problem.

use std::time::Duration;

use overlay_api::wire::problem::Code;
use overlay_kube::ApiError;
use tokio::time::{Instant, sleep};

use crate::problem::Problems;

const INITIAL_DELAY: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(15);
/// The maximum delay while the server responds but the awaited state does not exist yet.
const MAX_POLL_DELAY: Duration = Duration::from_secs(2);
/// How long requests must succeed before the backoff is reset.
const RECOVERY: Duration = Duration::from_secs(30);
/// The longest `Retry-After` that is honoured.
const MAX_RETRY_AFTER_S: u64 = 300;

/// The backoff state of one retry loop. Its warning stays active until it is dropped or [`Retry::succeeded`]
/// is called.
#[derive(Debug)]
pub(crate) struct Retry {
    delay: Duration,
    good_since: Option<Instant>,
    warning: Problems,
}

impl Default for Retry {
    fn default() -> Self {
        Self { delay: Duration::ZERO, good_since: None, warning: Problems::new(Code::StoreAway) }
    }
}

impl Retry {
    /// Waits after a failed request, longer each time.
    pub(crate) async fn after_error(&mut self, what: &str, error: &ApiError) {
        self.warning.warn(&format!("{what}, trying again: {error}"));
        if let ApiError::Status { retry_after_s: Some(seconds), .. } = error {
            sleep(Duration::from_secs(MAX_RETRY_AFTER_S.min(*seconds))).await;
        }
        self.wait(MAX_DELAY).await;
    }

    /// Backs off without reporting a warning.
    pub(crate) async fn back_off(&mut self) {
        self.wait(MAX_DELAY).await;
    }

    /// Reports `why` and backs off briefly, before polling again for something that does not exist yet.
    pub(super) async fn wait_briefly(&mut self, why: &str) {
        self.warning.warn(why);
        self.wait(MAX_POLL_DELAY).await;
    }

    /// Records a success and clears the warning. Returns whether there was one.
    pub(crate) fn succeeded(&mut self) -> bool {
        self.good_since.get_or_insert_with(Instant::now);
        self.warning.resolve()
    }

    /// Doubles the delay up to `longest`, then sleeps for one to two times that delay, so that the hosts do
    /// not all retry at once.
    async fn wait(&mut self, longest: Duration) {
        if self.good_since.take().is_some_and(|since| since.elapsed() > RECOVERY) {
            self.delay = Duration::ZERO;
        }
        self.delay = (self.delay * 2).clamp(INITIAL_DELAY, longest);
        sleep(self.delay.mul_f64(rand::random_range(1.0..2.0))).await;
    }
}
