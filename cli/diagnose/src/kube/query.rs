//! Sends a diagnostic request to the overlayd of Kubernetes Nodes, and fetches the responses.
//!
//! The request is written to an annotation of one Node, where every overlayd sees it through its Node watch.
//! Each Node is then polled for its response through the API server's proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cli_common::kube::{Api, KubeError};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use overlay_api::wire::mesh;
use overlay_kube::{
    ApiError, escape,
    mailbox::{ANNOTATION, Answer, NodeRequest, PORT},
};
use overlay_types::Subnet;
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout_at};

use super::Cluster;
use crate::response::{FetchError, RawResponse, RawResponses};

/// The maximum number of Nodes that are polled concurrently.
const MAX_CONCURRENCY: usize = 64;
/// The minimum delay between two polls of a Node. The delay grows with the age of the request.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time that a Node gets beyond the duration of its probes, once it has confirmed that it is working on
/// the request.
const IN_PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request to the Nodes with the subnets in `hosts`, and returns their responses, keyed by subnet.
///
/// The Nodes run `probes`, which take at most `duration`. If `probes` is `None`, they return their health
/// reports.
pub(crate) async fn exchange(
    cluster: &Cluster,
    probes: Option<serde_json::Value>,
    duration: Duration,
    hosts: &BTreeSet<Subnet>,
) -> Result<RawResponses, KubeError> {
    let api = &cluster.api;
    let names = &cluster.members.names;
    // Always annotate the same Node, so that a leftover request is overwritten.
    let Some(annotated_node) = names.values().min() else { return Ok(RawResponses::new()) };
    let id = mesh::format_id(rand::random());
    let request = NodeRequest { id: id.clone(), probes };
    let annotation = |value| BTreeMap::from([(ANNOTATION.to_owned(), value)]);
    let set_patch = annotation(serde_json::to_string(&request).ok());
    let clear_patch = annotation(None);
    api.with_retries(true, || api.client.annotate(annotated_node, &set_patch)).await?;
    let pending = PendingRequest { api, id, since: Instant::now(), duration };
    let wanted = names.iter().filter(|(subnet, _)| hosts.contains(subnet));
    let fetches: Vec<_> = wanted.map(|(subnet, name)| pending.fetch(*subnet, name)).collect();
    let fetched = stream::iter(fetches).buffer_unordered(MAX_CONCURRENCY).try_collect().await;
    // Ignore errors: a leftover annotation only makes each overlayd process the request once more at startup.
    let _ = api.with_retries(true, || api.client.annotate(annotated_node, &clear_patch)).await;
    fetched
}

/// A request whose responses are being fetched.
struct PendingRequest<'a> {
    api: &'a Api,
    id: String,
    since: Instant,
    /// The maximum duration of the request's probes.
    duration: Duration,
}

impl PendingRequest<'_> {
    /// Polls one Node until it responds or the time is up. Returns `Err` only for errors that would affect
    /// every Node.
    async fn fetch(&self, subnet: Subnet, name: &str) -> Result<(Subnet, RawResponse), KubeError> {
        let path = format!("/api/v1/nodes/{}:{PORT}/proxy/{}", escape(name), self.id);
        // Stop polling two seconds before the request expires.
        let expiry = self.since + Duration::from_secs(mesh::TTL_S - 2);
        let mut deadline = expiry.min(Instant::now() + self.api.limit);
        let mut why = if Instant::now() < expiry { FetchError::NoAnswer } else { FetchError::NotQueried };
        while let Ok(answer) = timeout_at(deadline, self.api.client.get(&path)).await {
            why = match answer {
                Ok(Answer::Done { report }) => return Ok((subnet, Ok((report, OffsetDateTime::now_utc())))),
                Ok(Answer::Working) => {
                    deadline = deadline.max(expiry.min(self.since + self.duration + IN_PROGRESS_TIMEOUT));
                    FetchError::Unfinished
                }
                Ok(Answer::Unknown) => FetchError::NoRequest,
                Err(ApiError::Status { code: 429, .. }) => FetchError::Overloaded,
                Err(ApiError::Status { code, message, .. }) if !matches!(code, 401 | 403) => {
                    if message.contains("connection refused") {
                        FetchError::Refused
                    } else {
                        FetchError::Unreachable(message)
                    }
                }
                Err(ApiError::Unreadable(_)) => FetchError::OtherProgram,
                Err(error) => return Err(error.into()),
            };
            if !matches!(why, FetchError::Unfinished | FetchError::NoRequest | FetchError::Overloaded) {
                break;
            }
            sleep(MIN_POLL_INTERVAL.max(self.since.elapsed() / 8)).await;
        }
        Ok((subnet, Err(why.into())))
    }
}
