//! Sends the [keepalives](crate::mesh::keepalive).

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Prober, echoes};
use crate::mesh::keepalive::ID;
use crate::mesh::{ProbeRequest, VERSION};
use crate::system::mutex::lock;

/// Two echoes, so that a single lost packet does not count.
const KEEPALIVE: ProbeRequest = ProbeRequest {
    version: VERSION,
    count: 2,
    interval_ms: 200,
    timeout_ms: 2000,
    only: None,
    containers: false,
};
const STEP: Duration = Duration::from_millis(500);

/// Sends keepalives until the task is aborted, if the backend needs them.
pub async fn send_keepalives(prober: Arc<Prober>) {
    let Some(keepalives) = &prober.keepalives else { return };
    let mut targets = prober.context.targets.clone();
    targets.mark_changed();
    while let Ok(has_changed) = targets.has_changed() {
        if has_changed {
            let peers = targets.borrow_and_update();
            lock(keepalives).set_peers(peers.as_deref().unwrap_or_default(), Instant::now());
        }
        let due = lock(keepalives).take_due(Instant::now());
        if !due.is_empty() {
            let results = echoes(&prober.me, ID, &KEEPALIVE, &due).await;
            lock(keepalives).finish(&results, Instant::now());
        }
        sleep(STEP).await;
    }
}
