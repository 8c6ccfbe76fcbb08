//! Finds a responsive store member by reading the cluster's host list (the roster) from all endpoints at
//! once. A linearizable read also proves that the member has a quorum.

use std::time::Duration;

use anyhow::{Context as _, Result};
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use futures_util::future::select_ok;
use store_client::v3::Client;
use tokio::time::timeout;

use crate::hosts;

/// The timeout for one request to a member.
pub const MEMBER_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

pub fn range(key: &str, serializable: bool) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), serializable, ..RangeRequest::default() }
}

/// Reads the host list from the member at `url`. Returns a client for only that member, and the response.
pub async fn roster_at(cluster: &Client, url: &str, serializable: bool) -> Result<(Client, RangeResponse)> {
    let member = cluster.with_endpoints(&[url.to_owned()])?;
    let answer = timeout(MEMBER_REQUEST_TIMEOUT, member.range(range(hosts::KEY, serializable))).await;
    Ok((member, answer.with_context(|| format!("{url} does not answer"))??))
}

/// Reads the host list from all members concurrently and returns the first success, so that a hanging member
/// causes no delay.
pub async fn first_responder(cluster: &Client, serializable: bool) -> Result<(Client, RangeResponse)> {
    let urls = cluster.endpoints();
    let requests = urls.iter().map(|url| Box::pin(roster_at(cluster, url, serializable)));
    Ok(select_ok(requests).await?.0)
}
