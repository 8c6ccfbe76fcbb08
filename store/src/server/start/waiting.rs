//! The polling intervals and log messages that v2 and v3 discovery share, while a new member waits for the
//! other members or for the discovery store.

use std::time::Duration;

use super::registered::Registration;
use crate::client::ClientError;
use crate::logging::call_site::should_log;
use crate::logging::throttle::Admitted;

/// The interval at which the discovery store is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Logs the members that have registered so far. The list helps to spot two members with the same name and
/// URLs, which look like one member that has restarted.
pub(super) fn log_waiting(at: &str, members: &[Registration], size: usize) {
    let registered = members.iter().map(|member| &*member.value).collect::<Vec<_>>().join(",");
    tracing::info!(at, found = members.len(), size, registered, "waiting for the other members");
}

/// Logs a failed request, and waits before the next one.
pub(super) async fn wait_before_retry(url: &str, error: &ClientError) {
    if let Some(Admitted { held_back }) = should_log(&error.to_string()) {
        tracing::warn!(url, %error, held_back, "the discovery store does not respond; trying again");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}
