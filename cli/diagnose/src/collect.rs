//! Collects the reports that hosts write to the store in response to a diagnostic request.
//!
//! [`collect`] lists a directory and then watches it. The caller's [`Collector`] keeps the reports and
//! decides how long to wait.

use std::time::Duration;

use overlay_api::keys::Keys;
use store_client::{ClientError, Node};
use tokio::time::{Instant, sleep, timeout_at};

/// Accumulates the hosts' responses to one request as they arrive in the store.
pub(crate) trait Collector {
    /// Records a key that was listed or has changed.
    fn add(&mut self, node: Node);

    /// Returns the deadline for the outstanding responses, or `None` if all hosts have responded.
    fn deadline(&self) -> Option<Instant>;
}

/// Passes the keys under `dir` and their changes to `collector`, until it has all responses or its deadline
/// passes. A listing is always allowed at least `list_timeout`, even beyond the deadline.
pub(crate) async fn collect(
    keys: &Keys,
    dir: &str,
    list_timeout: Duration,
    collector: &mut impl Collector,
) -> Result<(), ClientError> {
    const RETRY: Duration = Duration::from_millis(200);
    while let Some(deadline) = collector.deadline() {
        let (nodes, index) =
            match timeout_at(deadline.max(Instant::now() + list_timeout), keys.list(dir, false)).await {
                Err(_) => break,
                Ok(Ok(listing)) => (listing.node.unwrap_or_default().nodes, listing.etcd_index),
                // Error 100 is "key not found": no host has reported yet.
                Ok(Err(ClientError::Api { code: 100, index, .. })) => (vec![], index),
                // The store may be electing a leader.
                Ok(Err(error)) if error.is_unavailable() && Instant::now() < deadline => {
                    sleep(RETRY).await;
                    continue;
                }
                Ok(Err(error)) => return Err(error),
            };
        for node in nodes {
            collector.add(node);
        }
        // Watch for the remaining reports instead of polling, because a listing of all reports is large.
        let mut changes = keys.watch(dir, index);
        while let Some(deadline) = collector.deadline() {
            match timeout_at(deadline, changes.next()).await {
                Err(_) => return Ok(()),
                Ok(Ok(change)) => collector.add(change.node.unwrap_or_default()),
                // The endpoint has gone down, or the store's history no longer contains the index. List
                // again.
                Ok(Err(error)) => {
                    tracing::debug!("watching {dir}: {error}");
                    sleep(RETRY).await;
                    break;
                }
            }
        }
    }
    Ok(())
}
