//! Sends the [keepalives](crate::mesh::keepalive) of IP in IP.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Prober, echoes};
use crate::mesh::keepalive::ID;
use crate::mesh::{ProbeRequest, VERSION};
use crate::system::mutex::lock;
use crate::types::Wrapping;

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
    if prober.me.wrapping != Wrapping::IpInIp {
        return;
    }
    loop {
        let due = lock(&prober.keepalives).take_due(&prober.targets(), Instant::now());
        if !due.is_empty() {
            let results = echoes(&prober.me, ID, &KEEPALIVE, &due).await;
            lock(&prober.keepalives).finish(&results, Instant::now());
        }
        sleep(STEP).await;
    }
}
