//! Queries the metrics port of an overlayd that sends no report through the store.
//!
//! An answer shows that overlayd is running, whatever its last report says. It also contains the host's
//! clock. A wrong clock cannot be reported through the store, because it makes the store's certificate appear
//! invalid.

use std::{net::SocketAddr, time::Duration};

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::Request;
use overlay_api::{
    http_client::{Client, Failure},
    wire::mesh::node_report::TIME_METRIC,
};
use time::OffsetDateTime;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BYTES: usize = 16 << 20;

/// Returns the number of seconds by which the host's clock is ahead, or `None` if no overlayd answers.
pub(super) async fn clock_offset(address: SocketAddr) -> Option<i64> {
    let response = timeout(TIMEOUT, metrics(address)).await.ok()?.ok()?;
    let time_s: i64 =
        response.lines().find_map(|line| line.strip_prefix(TIME_METRIC)?.trim().parse().ok())?;
    Some(time_s.saturating_sub(OffsetDateTime::now_utc().unix_timestamp()))
}

async fn metrics(address: SocketAddr) -> Result<String, Failure> {
    let request = Request::get(format!("http://{address}/metrics")).body(Full::default())?;
    let response = Client::default().send(request).await?;
    let body = Limited::new(response.into_body(), MAX_BYTES).collect().await?.to_bytes();
    Ok(String::from_utf8(body.into())?)
}
