//! How a new member waits for the others, and for the store in which they register.

use std::time::Duration;

use super::registered::Registration;
use crate::client::ClientError;
use crate::logging::call_site::should_log;
use crate::logging::throttle::Admitted;

/// The interval at which the directory is polled.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// Before it is asked again after a failure.
const PATIENCE: Duration = Duration::from_secs(5);

/// Names those that are there: two members with the same name and URLs look like one that has started again.
pub(super) fn log_waiting(at: &str, members: &[Registration], size: usize) {
    let registered = members.iter().map(|member| &*member.value).collect::<Vec<_>>().join(",");
    tracing::info!(at, found = members.len(), size, registered, "waiting for the other members");
}

/// Logs a failed request, and waits before the next one.
pub(super) async fn wait(url: &str, error: &ClientError) {
    if let Some(Admitted { held_back }) = should_log(&error.to_string()) {
        tracing::warn!(url, %error, held_back, "the directory of members does not answer; trying again");
    }
    tokio::time::sleep(PATIENCE).await;
}
