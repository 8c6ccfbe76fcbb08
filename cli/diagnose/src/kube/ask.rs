//! Asks the Nodes' overlayd for reports, and fetches them through the API server's proxy.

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
use crate::answer::{Fetched, Unseen, Written};

/// How many Nodes are asked at a time.
const AT_ONCE: usize = 64;
/// The pause before a Node is asked again. It grows as time goes by.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a Node may take beyond its probes, once it has said that it works.
const WORKING: Duration = Duration::from_secs(30);

/// Asks the Nodes with these subnets for `probes`, which take them at most this `duration`, or else for their node reports. Returns the
/// outcomes by the Nodes' subnets.
pub(crate) async fn exchange(
    cluster: &Cluster,
    probes: Option<serde_json::Value>,
    duration: Duration,
    hosts: &BTreeSet<Subnet>,
) -> Result<Fetched, KubeError> {
    let (api, names) = (&cluster.api, &cluster.members.names);
    // The same one each time, so that a request that was left behind is overwritten.
    let Some(carrier) = names.values().min() else { return Ok(Fetched::new()) };
    let id = mesh::format_id(rand::random());
    let request = NodeRequest { id: id.clone(), probes };
    let annotation = |value| BTreeMap::from([(ANNOTATION.to_owned(), value)]);
    let (asking, done) = (annotation(serde_json::to_string(&request).ok()), annotation(None));
    api.in_time(true, || api.client.annotate(carrier, &asking)).await?;
    let asked = Asked { api, id, since: Instant::now(), duration };
    let wanted = names.iter().filter(|(subnet, _)| hosts.contains(subnet));
    let fetches: Vec<_> = wanted.map(|(subnet, name)| asked.fetch(*subnet, name)).collect();
    let fetched = stream::iter(fetches).buffer_unordered(AT_ONCE).try_collect().await;
    // If it stays, each overlayd only answers it once more when it starts.
    let _ = api.in_time(true, || api.client.annotate(carrier, &done)).await;
    fetched
}

/// A request that is under way.
struct Asked<'a> {
    api: &'a Api,
    id: String,
    since: Instant,
    /// How long its probes take at most.
    duration: Duration,
}

impl Asked<'_> {
    /// Fails only if no other Node could be asked either.
    async fn fetch(&self, subnet: Subnet, name: &str) -> Result<(Subnet, Written), KubeError> {
        let path = format!("/api/v1/nodes/{}:{PORT}/proxy/{}", escape(name), self.id);
        let forgotten = self.since + Duration::from_secs(mesh::TTL_S - 2);
        let mut end = forgotten.min(Instant::now() + self.api.limit);
        let mut why = if Instant::now() < forgotten { Unseen::NoAnswer } else { Unseen::NotAsked };
        while let Ok(answer) = timeout_at(end, self.api.client.get(&path)).await {
            why = match answer {
                Ok(Answer::Done { report }) => return Ok((subnet, Ok((report, OffsetDateTime::now_utc())))),
                Ok(Answer::Working) => {
                    end = end.max(forgotten.min(self.since + self.duration + WORKING));
                    Unseen::Unfinished
                }
                Ok(Answer::Unknown) => Unseen::NoRequest,
                Err(ApiError::Status { code: 429, .. }) => Unseen::Overloaded,
                Err(ApiError::Status { code, message, .. }) if !matches!(code, 401 | 403) => {
                    if message.contains("connection refused") {
                        Unseen::Refused
                    } else {
                        Unseen::Unreached(message)
                    }
                }
                Err(ApiError::Unreadable(_)) => Unseen::OtherProgram,
                Err(error) => return Err(error.into()),
            };
            if !matches!(why, Unseen::Unfinished | Unseen::NoRequest | Unseen::Overloaded) {
                break;
            }
            sleep(PAUSE.max(self.since.elapsed() / 8)).await;
        }
        Ok((subnet, Err(why.into())))
    }
}
