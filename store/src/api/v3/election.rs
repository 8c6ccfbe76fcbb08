//! Implements etcd's gRPC service `Election`, with which clients elect a leader among themselves. Each
//! candidate creates a key below the election's name, and the oldest key wins. This is unrelated to Raft's
//! elections.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, ResponseHeader, WatchCreateRequest};
use etcd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use futures_util::stream::unfold;

use super::caller::Caller;
use super::kv;
use super::messages::{EncodedResponses, encode};
use super::recipe::{QueuedKey, failed, if_created_at, local_range, oldest, prefix};
use super::requests::{CallRequests, decode};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::keyspace::v3::watch::{NotificationContent, WatchEvent};
use crate::shared::watch_inbox::WatchStream;

/// Joins an election and waits until the candidate with this lease is the leader.
pub(super) async fn campaign(
    caller: &Caller,
    request: CampaignRequest,
) -> Result<CampaignResponse, GrpcStatus> {
    let CampaignRequest { name, lease, value } = request;
    let mut candidate = QueuedKey::enqueue(caller, &name, lease, value).await?;
    let leader = LeaderKey {
        name: name.to_vec().into(),
        key: candidate.key.clone(),
        rev: candidate.created,
        lease: candidate.lease,
    };
    // The name is a slice of the request's buffer, which may be much larger.
    drop(name);

    candidate.wait().await?;
    if !candidate.still_exists().await? {
        return Err(failed("election: session is expired"));
    }
    candidate.keep();
    Ok(CampaignResponse { header: caller.header_now(), leader: Some(leader) })
}

/// Updates the leader's value without a new election.
pub(super) async fn proclaim(
    caller: &Caller,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, GrpcStatus> {
    let leader = request.leader.ok_or_else(missing_leader_key)?;
    Ok(ProclaimResponse { header: set(caller, leader, request.value).await? })
}

async fn set(caller: &Caller, leader: LeaderKey, value: Bytes) -> Result<Option<ResponseHeader>, GrpcStatus> {
    let put = PutRequest { key: leader.key.clone(), value, lease: leader.lease, ..PutRequest::default() };
    let txn = if_created_at(&leader.key, leader.rev, Request::RequestPut(put));
    let response = kv::write_txn(caller, txn).await?;
    if response.has_succeeded() {
        Ok(caller.header(response.revision()))
    } else {
        Err(failed("election: not leader"))
    }
}

pub(super) async fn leader(caller: &Caller, request: LeaderRequest) -> Result<LeaderResponse, GrpcStatus> {
    caller.linearize().await?;
    let response = find_leader(caller, &prefix(&request.name)).await?;
    if response.kv.is_none() { Err(failed("election: no leader")) } else { Ok(response) }
}

async fn find_leader(caller: &Caller, prefix: &Bytes) -> Result<LeaderResponse, GrpcStatus> {
    let mut found = local_range(caller, &oldest(prefix)).await?;
    caller.fill_header(&mut found.header);
    Ok(LeaderResponse { header: found.header, kv: found.kvs.into_iter().next() })
}

/// Gives up the leadership, or withdraws a waiting candidate.
pub(super) async fn resign(caller: &Caller, request: ResignRequest) -> Result<ResignResponse, GrpcStatus> {
    let leader = request.leader.ok_or_else(missing_leader_key)?;
    let delete = DeleteRangeRequest { key: leader.key.clone(), ..DeleteRangeRequest::default() };
    let txn = if_created_at(&leader.key, leader.rev, Request::RequestDeleteRange(delete));
    let revision = kv::write_txn(caller, txn).await?.revision();
    Ok(ResignResponse { header: caller.header(revision) })
}

fn missing_leader_key() -> GrpcStatus {
    failed("\"leader\" field must be provided")
}

/// Streams the current leader, and then every change of the leader or of its value.
pub(super) fn observe(caller: &Caller, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    let state = (caller.clone(), requests, None::<ObservedElection>, caller.take_stream()?);
    Ok(Box::pin(unfold(state, |(caller, mut requests, mut observed, permit)| async move {
        let response = match &mut observed {
            Some(observed) => observed.next().await,
            None => match requests.next().await.transpose()?.and_then(decode::<LeaderRequest>) {
                Ok(request) => observed.insert(ObservedElection::new(&caller, &request)).next().await,
                Err(status) => Err(status),
            },
        };
        Some((response.map(|response| encode(&response)), (caller, requests, observed, permit)))
    })))
}

/// An election that a client observes.
struct ObservedElection {
    caller: Caller,
    prefix: Bytes,
    followed: Option<WatchedKeys>,
}

/// The watched keys: the leader's key, or all keys below the name while there is no leader.
struct WatchedKeys {
    stream: WatchStream,
    has_leader: bool,
    /// Events that have arrived together and are not sent yet.
    events: std::vec::IntoIter<Arc<WatchEvent>>,
}

impl ObservedElection {
    fn new(caller: &Caller, request: &LeaderRequest) -> ObservedElection {
        ObservedElection { caller: caller.clone(), prefix: prefix(&request.name), followed: None }
    }

    /// Waits for another leader, or for a new value of the leader.
    async fn next(&mut self) -> Result<LeaderResponse, GrpcStatus> {
        loop {
            let Some(followed) = &mut self.followed else {
                let found = find_leader(&self.caller, &self.prefix).await?;
                let revision = found.header.as_ref().map_or(0, |header| header.revision);
                self.follow(found.kv.as_ref().map(|leader| &leader.key), revision);
                if found.kv.is_some() {
                    return Ok(found);
                }
                continue;
            };
            let Some(event) = followed.next().await? else {
                self.followed = None;
                continue;
            };
            let kv = event.change.kv().clone();
            let has_leader = followed.has_leader;
            if event.change.record.is_delete {
                // The next candidate in the queue becomes leader.
                self.followed = None;
                continue;
            }
            if !has_leader {
                self.follow(Some(&kv.key), kv.mod_revision);
            }
            return Ok(LeaderResponse { header: self.caller.header(kv.mod_revision), kv: Some(kv) });
        }
    }

    /// Watches the leader's key, or all candidates if there is no leader, for changes after `revision`.
    fn follow(&mut self, leader: Option<&Bytes>, revision: i64) {
        let all = oldest(&self.prefix);
        let (key, range_end) = leader.map_or((all.key, all.range_end), |key| (key.clone(), Bytes::new()));
        let stream = WatchStream::open(&self.caller.shared().watches, &self.caller.connection.watches);
        stream.create(WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        });
        self.followed =
            Some(WatchedKeys { stream, has_leader: leader.is_some(), events: Vec::new().into_iter() });
    }
}

impl WatchedKeys {
    /// Waits for the next event. Returns `None` if a compaction has removed it.
    async fn next(&mut self) -> Result<Option<Arc<WatchEvent>>, GrpcStatus> {
        loop {
            if let Some(event) = self.events.next() {
                return Ok(Some(event));
            }
            match poll_fn(|cx| self.stream.poll_next(cx)).await.content {
                NotificationContent::Events { events, .. } => self.events = events.into_iter(),
                NotificationContent::Refused(refused) => {
                    return Err(GrpcStatus::new(GrpcCode::ResourceExhausted, refused.to_string()));
                }
                NotificationContent::Canceled(_) | NotificationContent::TooLarge(_) => return Ok(None),
                NotificationContent::Created | NotificationContent::Progress => {}
            }
        }
    }
}
