//! Collects the reports that hosts write to the store.

use std::time::Duration;

use overlay_api::keys::Keys;
use store_client::{ClientError, Node};
use tokio::time::{Instant, sleep, timeout_at};

/// The hosts' answers to one request, as they arrive in the store.
pub(crate) trait Awaited {
    fn add(&mut self, node: Node);

    /// Until when to wait for the others; `None` if all have answered.
    fn deadline(&self) -> Option<Instant>;
}

/// Passes on the keys below `dir` and their changes, for as long as any is awaited. A listing may take `limit` in any case.
pub(crate) async fn collect(
    keys: &Keys,
    dir: &str,
    limit: Duration,
    awaited: &mut impl Awaited,
) -> Result<(), ClientError> {
    const RETRY: Duration = Duration::from_millis(200);
    while let Some(end) = awaited.deadline() {
        let (nodes, index) = match timeout_at(end.max(Instant::now() + limit), keys.list(dir, false)).await {
            Err(_) => break,
            Ok(Ok(listing)) => (listing.node.unwrap_or_default().nodes, listing.etcd_index),
            Ok(Err(ClientError::Api { code: 100, index, .. })) => (vec![], index),
            // The store may be electing a leader.
            Ok(Err(error)) if error.is_unavailable() && Instant::now() < end => {
                sleep(RETRY).await;
                continue;
            }
            Ok(Err(error)) => return Err(error),
        };
        for node in nodes {
            awaited.add(node);
        }
        // The others one by one: all reports together are long.
        let mut changes = keys.watch(dir, index);
        while let Some(end) = awaited.deadline() {
            match timeout_at(end, changes.next()).await {
                Err(_) => return Ok(()),
                Ok(Ok(change)) => awaited.add(change.node.unwrap_or_default()),
                // The endpoint has ended, or the store's history no longer reaches back.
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
