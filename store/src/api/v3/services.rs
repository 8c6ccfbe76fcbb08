//! Dispatches a v3 call to its handler by its gRPC path. The call has already been authorized against the
//! table in [`crate::auth::access`].

use bytes::Bytes;

use super::caller::Caller;
use super::large::encode_listing;
use super::messages::{EncodedResponses, UnaryResponse};
use super::requests::{CallRequests, decode};
use super::{
    auth, cluster, election, health, kv, lease, lock, maintenance, range_stream, reflection, snapshot, watch,
};
use crate::api::admission::memory::{Reservation, with_reservation};
use crate::api::clients::slow::{self, KeyRange};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::access::Rpc;
use crate::wire::v3_request::parsed_bytes;

/// Serves a streaming call.
///
/// # Errors
/// Fails if the call failed before its first response.
pub(super) fn stream(
    caller: &Caller,
    rpc: &Rpc,
    requests: CallRequests,
) -> Result<EncodedResponses, GrpcStatus> {
    let mut messages = open(caller, rpc.path, requests)?;

    // Downloads may finish while the member stops. Lease renewals end after the received ones are answered.
    if ![range_stream::PATH, snapshot::PATH, lease::KEEP_ALIVE].contains(&rpc.path) {
        messages = caller.fail_when_draining(messages);
    }

    Ok(caller.fail_without_leader(messages, rpc.path == lease::KEEP_ALIVE))
}

fn open(caller: &Caller, path: &str, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    if path == "/grpc.health.v1.Health/Watch" {
        return health::watch(caller, requests);
    }
    if path.starts_with("/grpc.reflection.") {
        return reflection::info(caller, requests);
    }

    caller.check_capable()?;
    match path {
        range_stream::PATH => Ok(range_stream::range_stream(caller, requests)),
        "/etcdserverpb.Watch/Watch" => watch::watch(caller, requests),
        lease::KEEP_ALIVE => lease::keep_alive(caller, requests),
        snapshot::PATH => snapshot::snapshot(caller),
        "/v3electionpb.Election/Observe" => election::observe(caller, requests),
        _ => Err(unknown(path)),
    }
}

/// Serves a unary call and returns the encoded response. `reservation` holds the memory of the received
/// request.
///
/// # Errors
/// Returns [`GrpcStatus`].
pub(super) async fn unary(
    caller: &Caller,
    rpc: &Rpc,
    request: Bytes,
    reservation: Reservation,
) -> Result<UnaryResponse, GrpcStatus> {
    let path = rpc.path;
    let decoded_bytes = parsed_bytes(path, &request, caller.api.v3.max_txn_ops)?;
    let decode_memory = caller.reserve_for_decoding(decoded_bytes).await;
    let may_block_forever = matches!(path, "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign");
    if !may_block_forever {
        slow::begin(path, request.len());
    }

    if !path.starts_with("/etcdserverpb.KV/") {
        // A call that waits for a lock must not hold reservations meanwhile. Its decoded form has a fixed
        // size.
        if may_block_forever {
            drop((reservation, decode_memory));
        }
        return Box::pin(other_unary(caller, path, request)).await.map(UnaryResponse::Whole);
    }

    // Keys and values are slices of the request, so a write holds its reservation while it is queued, and no
    // longer.
    let request = with_reservation(request, reservation);
    caller.check_capable()?;

    let whole = match path {
        "/etcdserverpb.KV/Range" => return kv::range(caller, decode_kv(request)?).await,
        "/etcdserverpb.KV/Put" => {
            let response = kv::put(caller, decode_kv(request)?).await?;
            kv::encode_written(caller, response).await
        }
        "/etcdserverpb.KV/DeleteRange" => {
            let response = kv::delete_range(caller, decode_kv(request)?).await?;
            kv::encode_written(caller, response).await
        }
        "/etcdserverpb.KV/Txn" => kv::txn(caller, decode_kv(request)?).await,
        "/etcdserverpb.KV/Compact" => {
            let response = kv::compact(caller, decode(request)?).await?;
            caller.encode(&response).await
        }
        _ => Err(unknown(path)),
    };
    whole.map(UnaryResponse::Whole)
}

/// Decodes a request, and notes its keys for the log of slow requests.
fn decode_kv<M: prost::Message + Default + KeyRange>(request: Bytes) -> Result<M, GrpcStatus> {
    let request: M = decode(request)?;
    let (key, range_end) = request.key_range();
    slow::set_range(key, range_end);
    Ok(request)
}

/// Serves all unary calls except those of `KV`. This is a separate function, so that the futures of `KV`
/// calls stay small.
async fn other_unary(caller: &Caller, path: &str, request: Bytes) -> Result<Bytes, GrpcStatus> {
    macro_rules! serve {
        ($serve:path) => {{
            let answer = $serve(caller, decode(request)?).await?;
            caller.encode(&answer).await
        }};
    }

    macro_rules! list {
        ($list:path) => {
            encode_listing(caller, || async { $list(caller, decode(request.clone())?).await }).await
        };
    }

    match path {
        "/grpc.health.v1.Health/Check" => return serve!(health::check),
        "/etcdserverpb.Maintenance/Downgrade" => {
            return Err(maintenance::refuse_downgrade(&decode(request)?));
        }
        "/etcdserverpb.Cluster/MemberList" => return serve!(cluster::member_list),
        "/etcdserverpb.Maintenance/Status" => return serve!(maintenance::status),
        "/etcdserverpb.Maintenance/Alarm" => return serve!(maintenance::alarm),
        _ => {}
    }

    caller.check_capable()?;
    match path {
        "/etcdserverpb.Auth/AuthEnable" => serve!(auth::enable),
        "/etcdserverpb.Auth/AuthDisable" => serve!(auth::disable),
        "/etcdserverpb.Auth/AuthStatus" => serve!(auth::status),
        "/etcdserverpb.Auth/Authenticate" => serve!(auth::authenticate),
        "/etcdserverpb.Auth/UserAdd" => serve!(auth::user_add),
        "/etcdserverpb.Auth/UserGet" => serve!(auth::user_get),
        "/etcdserverpb.Auth/UserList" => serve!(auth::user_list),
        "/etcdserverpb.Auth/UserDelete" => serve!(auth::user_delete),
        "/etcdserverpb.Auth/UserChangePassword" => serve!(auth::user_change_password),
        "/etcdserverpb.Auth/UserGrantRole" => serve!(auth::user_grant_role),
        "/etcdserverpb.Auth/UserRevokeRole" => serve!(auth::user_revoke_role),
        "/etcdserverpb.Auth/RoleAdd" => serve!(auth::role_add),
        "/etcdserverpb.Auth/RoleGet" => serve!(auth::role_get),
        "/etcdserverpb.Auth/RoleList" => serve!(auth::role_list),
        "/etcdserverpb.Auth/RoleDelete" => serve!(auth::role_delete),
        "/etcdserverpb.Auth/RoleGrantPermission" => serve!(auth::role_grant_permission),
        "/etcdserverpb.Auth/RoleRevokePermission" => serve!(auth::role_revoke_permission),
        "/etcdserverpb.Cluster/MemberAdd" => serve!(cluster::add),
        "/etcdserverpb.Cluster/MemberRemove" => serve!(cluster::remove),
        "/etcdserverpb.Cluster/MemberUpdate" => serve!(cluster::update),
        "/etcdserverpb.Cluster/MemberPromote" => serve!(cluster::promote),
        "/etcdserverpb.Maintenance/MoveLeader" => serve!(maintenance::move_leader),
        "/etcdserverpb.Lease/LeaseGrant" => serve!(lease::grant),
        "/etcdserverpb.Lease/LeaseRevoke" => serve!(lease::revoke),
        "/etcdserverpb.Lease/LeaseTimeToLive" => list!(lease::time_to_live),
        "/etcdserverpb.Lease/LeaseLeases" => list!(lease::leases),
        "/etcdserverpb.Maintenance/Defragment" => serve!(maintenance::defragment),
        "/etcdserverpb.Maintenance/Hash" => serve!(maintenance::hash),
        "/etcdserverpb.Maintenance/HashKV" => serve!(maintenance::hash_kv),
        "/v3lockpb.Lock/Lock" => serve!(lock::lock),
        "/v3lockpb.Lock/Unlock" => serve!(lock::unlock),
        "/v3electionpb.Election/Campaign" => serve!(election::campaign),
        "/v3electionpb.Election/Proclaim" => serve!(election::proclaim),
        "/v3electionpb.Election/Leader" => serve!(election::leader),
        "/v3electionpb.Election/Resign" => serve!(election::resign),
        _ => Err(unknown(path)),
    }
}

/// Returns the error for an unknown call.
pub(super) fn unknown(path: &str) -> GrpcStatus {
    let text = match path.trim_start_matches('/').split_once('/') {
        Some((service, method)) => format!("unknown method {method} for service {service}"),
        None => format!("malformed method name: {path:?}"),
    };
    GrpcStatus::new(GrpcCode::Unimplemented, text)
}
