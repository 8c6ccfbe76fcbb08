//! Implements etcd's gRPC service `Lease`.
//!
//! The leader decides when leases expire. Any member grants and revokes them through the Raft log. Renewals
//! and the remaining TTL usually come from the leader's memory (see [`crate::consensus::replica`]).

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, poll_fn, unfold};
use futures_util::{FutureExt, Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::caller::Caller;
use super::messages::{EncodedResponses, encode};
use super::requests::{CallRequests, decode_stream_request};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::worker_access::WorkerRefusal;
use crate::auth::permission::KeyAccess;
use crate::consensus::replica::LeaseTtl;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Response};
use crate::os::clock::steady_ns;

pub(super) const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const SECOND_NS: i64 = 1_000_000_000;
/// The maximum number of renewals in flight per stream. Clients renew all their leases on one stream, and
/// concurrent renewals share their messages to the leader.
const MAX_RENEWALS_IN_FLIGHT: usize = 256;
/// How long a renewal may hold up the responses to later ones. That of an ended lease goes through the log,
/// so it waits for a slow write or a stalled disk. The stream's other leases would expire meanwhile.
const MAX_HOLD_UP: Duration = Duration::from_millis(500);

/// The place of one response in the queue of a keep-alive stream.
type ResponseSlot = mpsc::OwnedPermit<Result<Bytes, GrpcStatus>>;

/// A renewal after [`MAX_HOLD_UP`] at the latest.
enum Renewal {
    Answered(ResponseSlot, Result<Bytes, GrpcStatus>),
    /// The future sends the response when it has arrived.
    Late(BoxFuture<'static, ()>),
}

/// Grants a lease. If the requested ID is 0, the store chooses a random one.
pub(super) async fn grant(
    caller: &Caller,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, GrpcStatus> {
    caller.check_worker(|_| if request.id == 0 { Ok(()) } else { Err(WorkerRefusal::Lease) })?;
    caller.check_quota().await?;
    let random_id = || match caller.credentials.worker_host() {
        Some(worker) => worker.lease_id(rand::random()),
        None => (rand::random::<i64>() & i64::MAX).max(1),
    };
    let id = if request.id == 0 { random_id() } else { request.id };
    let ttl_s = request.ttl.max(caller.api.v3.min_ttl_s);
    let granted = caller.propose(V3Op::GrantLease(GrantLease { id, ttl_s })).await?;
    let V3Response::Granted { ttl_s: ttl, revision } = granted else {
        return Err(GrpcStatus::unexpected_result());
    };
    Ok(LeaseGrantResponse { header: caller.header(revision), id, ttl, error: String::new() })
}

/// Revokes a lease and deletes its keys.
pub(super) async fn revoke(
    caller: &Caller,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, GrpcStatus> {
    caller.check_worker(|worker| worker.check_lease(request.id))?;
    let V3Response::Revoked(revision) = caller.propose(V3Op::RevokeLease(request.id)).await? else {
        return Err(GrpcStatus::unexpected_result());
    };
    Ok(LeaseRevokeResponse { header: caller.header(revision) })
}

/// Renews one lease for each request on the stream. Responses are sent in the order of the requests, except
/// for those that are [late](MAX_HOLD_UP).
pub(super) fn keep_alive(caller: &Caller, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    let permit = caller.take_stream()?;
    let (sender, mut receiver) = mpsc::channel(MAX_RENEWALS_IN_FLIGHT);
    let (fail, failure) = oneshot::channel();
    let state = (caller.clone(), requests, sender.clone(), fail);
    let renewals = unfold(state, |(caller, mut requests, sender, fail)| async move {
        let slot = sender.clone().reserve_owned().await.ok()?;
        match decode_stream_request(&caller, "lease-keepalive", requests.next().await).transpose()? {
            Ok(request) => {
                Some((start_renewal(caller.clone(), request, slot), (caller, requests, sender, fail)))
            }
            Err(status) => {
                let _ = fail.send(status);
                None
            }
        }
    });

    // Renewals run in their own task, each with a reserved slot for its response. They must finish and
    // release their reservations even if the client stops reading.
    tokio::spawn(async move {
        let _permit = permit;
        let renewing = async {
            send_responses(renewals.buffered(MAX_RENEWALS_IN_FLIGHT)).await;
            // An error ends the stream, so it follows the responses to all earlier requests.
            if let Ok(status) = failure.await {
                let _ = sender.send(Err(status)).await;
            }
        };
        tokio::select! {
            () = renewing => {}
            () = sender.closed() => {}
        }
    });
    Ok(Box::pin(poll_fn(move |cx| receiver.poll_recv(cx))))
}

/// Sends the response to each renewal, and returns after the last one.
async fn send_responses(renewals: impl Stream<Item = Renewal>) {
    let mut renewals = pin!(renewals.fuse());
    let mut late = FuturesUnordered::<BoxFuture<'static, ()>>::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = late.next() => {}
            Some(renewal) = renewals.next() => match renewal {
                Renewal::Late(finish) => late.push(finish),
                Renewal::Answered(slot, response) => {
                    // Keep the order if the late responses have just arrived too.
                    while let Some(Some(())) = late.next().now_or_never() {}
                    slot.send(response);
                }
            },
            else => return,
        }
    }
}

async fn start_renewal(caller: Caller, request: LeaseKeepAliveRequest, slot: ResponseSlot) -> Renewal {
    let mut response =
        Box::pin(async move { renew(&caller, request).await.map(|response| encode(&response)) });
    match timeout(MAX_HOLD_UP, &mut response).await {
        Ok(response) => Renewal::Answered(slot, response),
        Err(_) => Renewal::Late(Box::pin(async move {
            slot.send(response.await);
        })),
    }
}

async fn renew(
    caller: &Caller,
    request: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, GrpcStatus> {
    let id = request.id;
    caller.check_worker(|worker| worker.check_lease(id))?;
    // Take the header before the renewal, because a client must not see a lease alive at a revision at which
    // it has ended.
    let header = caller.header_now();
    let (_reservation, memory) = caller.api.admission.reserve_renewal(caller.from).await;
    let renewed = caller.propose_with(V3Op::RenewLease(id), memory).await;
    let V3Response::Renewed(ttl) = renewed.map_err(|status| report_no_leader(caller, status))? else {
        return Err(GrpcStatus::unexpected_result());
    };
    // Report an expired lease at a revision after it has ended, never at one that still contains it.
    let header = if ttl > 0 { header } else { caller.header_now() };
    Ok(LeaseKeepAliveResponse { header, id, ttl })
}

/// Reports a timeout as "no leader" if this member has none, as etcd does for the calls that its leader
/// serves. Clients resend a request after that error, so it is only for idempotent calls.
fn report_no_leader(caller: &Caller, status: GrpcStatus) -> GrpcStatus {
    let has_leader = caller.shared().leadership.borrow().0.leader != 0;
    if status.code == GrpcCode::Unavailable && !has_leader { GrpcStatus::no_leader() } else { status }
}

/// Returns a lease's remaining TTL, and its keys if requested.
pub(super) async fn time_to_live(
    caller: &Caller,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, GrpcStatus> {
    caller.check_worker(|worker| if request.keys { worker.check_lease(request.id) } else { Ok(()) })?;
    let shared = caller.shared();
    let from_leader = caller.api.handle.look_up_lease(request.id).await;
    if let Some(LeaseTtl { granted_s: granted_ttl, remaining_s: ttl }) = from_leader.filter(|_| !request.keys)
    {
        let header = caller.header_now();
        return Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl, granted_ttl, keys: Vec::new() });
    }

    caller.linearize().await.map_err(|status| report_no_leader(caller, status))?;
    // Only the leader has the monotonic clock by which leases expire. Followers know the leader's wall clock,
    // which differs from the monotonic clock by any adjustments since the leader started.
    let is_leader = shared.leadership.borrow().0.is_leader;
    let now_ns = if is_leader { steady_ns() } else { shared.leader_now_ns() };
    let machine = shared.machine.read_async().await;
    let users = machine.keyspace.users();
    let leases = machine.keyspace.leases();
    if request.keys {
        users.check_lease(&caller.user, KeyAccess::Read, request.id, leases)?;
    }
    let header = caller.header(machine.keyspace.revision());
    let Some(lease) = leases.get(request.id) else {
        return Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() });
    };
    let keys = lease.keys().filter(|_| request.keys).map(|key| key.to_vec().into()).collect();
    let granted_ttl = lease.ttl_s;
    // Only the leader knows the latest renewals. Another TTL belongs to an earlier lease with the same ID.
    let from_leader = from_leader.filter(|ttl| ttl.granted_s == granted_ttl);
    let ttl = from_leader.map_or_else(|| lease.remaining_ns(now_ns) / SECOND_NS, |ttl| ttl.remaining_s);
    Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl, granted_ttl, keys })
}

/// Returns the IDs of all leases, in the order of their expiry as in etcd.
pub(super) async fn leases(
    caller: &Caller,
    _request: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, GrpcStatus> {
    caller.linearize().await?;
    let machine = caller.shared().machine.read_async().await;
    let users = machine.keyspace.users();
    let leases = machine.keyspace.leases();
    leases.iter().try_for_each(|(id, _)| users.check_lease(&caller.user, KeyAccess::Read, id, leases))?;
    let leases = leases.ids_by_expiry().map(|id| LeaseStatus { id }).collect();
    Ok(LeaseLeasesResponse { header: caller.header(machine.keyspace.revision()), leases })
}
