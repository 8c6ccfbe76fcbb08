//! Sends the keepalives that hold stateful firewalls between hosts open, and test them.
//! [`crate::diagnosis::rounds::keepalive`] schedules them and evaluates the results.

use std::sync::Arc;
use std::time::Instant;

use overlay_api::wire::mesh::ProbeRequest;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::encryption::Sessions;
use super::{Prober, echoes};
use crate::diagnosis::rounds::keepalive::{ID, STEP};
use crate::host::system::mutex::lock;

/// Five echoes 50 ms apart, so that a lossy network is not mistaken for a firewall. Answers may take 2 s.
const KEEPALIVE: ProbeRequest = ProbeRequest::new(5, 50, 2000);

/// Sends keepalives until the task is aborted, if the backend needs them.
pub(crate) async fn send_keepalives(prober: Arc<Prober>) {
    let Some(keepalives) = &prober.keepalives else { return };
    let mut targets = prober.context.targets.clone();
    targets.mark_changed();
    // Each round has its own task, so that an unresponsive peer does not delay the keepalives to others.
    let mut rounds = JoinSet::new();
    while let Ok(has_changed) = targets.has_changed() {
        let sessions = Sessions::read(&prober.me);
        let now = Instant::now();
        let mut due = {
            let mut keepalives = lock(keepalives);
            if has_changed {
                keepalives.set_peers(targets.borrow_and_update().as_deref().unwrap_or_default(), now);
            }
            while let Some(results) = rounds.try_join_next() {
                let results: Vec<_> = results.unwrap_or_default();
                keepalives.finish(&results, now);
            }
            for (subnet, bytes) in sessions.bytes() {
                keepalives.record_bytes(subnet.base(), bytes, now);
            }
            keepalives.take_due(now)
        };
        for untested in due.extract_if(.., |peer| !prober.tests_tunnel_to(peer, &sessions)) {
            lock(&prober.monitor).reset(untested.subnet);
        }
        if !due.is_empty() {
            let prober = Arc::clone(&prober);
            let monitored = lock(&prober.monitor).paths_to(&due);
            rounds.spawn(async move {
                prober.monitor_round(&monitored, echoes(&prober.me, ID, &KEEPALIVE, &due)).await
            });
        }
        sleep(STEP).await;
    }
}
