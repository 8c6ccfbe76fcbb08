//! Implements the standard gRPC health service, `grpc.health.v1.Health`.

use etcd_proto::health::health_check_response::ServingStatus;
use etcd_proto::health::{HealthCheckRequest, HealthCheckResponse};
use futures_util::stream::unfold;

use super::caller::Caller;
use super::messages::{EncodedAnswers, encode};
use super::requests::{CallRequests, decode};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};

/// Reports whether this member is serving. As in etcd, only the member as a whole has a status, and named
/// services are unknown.
pub(super) async fn check(
    caller: &Caller,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, GrpcStatus> {
    if !request.service.is_empty() {
        return Err(GrpcStatus::new(GrpcCode::NotFound, "unknown service"));
    }
    Ok(answer(serves(caller)))
}

/// Returns whether this member counts as serving. As in etcd, it does even without a leader, because a probe
/// that restarted members for that would only delay the election.
fn serves(caller: &Caller) -> bool {
    !caller.shared().is_stalled()
}

fn answer(serves: bool) -> HealthCheckResponse {
    let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status as i32 }
}

/// The last status sent to a watcher.
#[derive(Clone, Copy)]
enum ToldHealth {
    Serves(bool),
    Unknown,
}

/// Streams the current status, and then every change of it.
pub(super) fn watch(caller: &Caller, requests: CallRequests) -> Result<EncodedAnswers, GrpcStatus> {
    let place = caller.take_stream()?;
    let state = (caller.clone(), requests, None, place);
    Ok(Box::pin(unfold(state, |(caller, mut requests, told, place)| async move {
        if told.is_none() {
            let request = match requests.next().await {
                Ok(None) => return None,
                Ok(Some(request)) => decode::<HealthCheckRequest>(request),
                Err(status) => Err(status),
            };
            match request {
                Err(status) => return Some((Err(status), (caller, requests, told, place))),
                // The stream stays open, in case the service comes up.
                Ok(request) if !request.service.is_empty() => {
                    let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
                    return Some((
                        Ok(encode(&unknown)),
                        (caller, requests, Some(ToldHealth::Unknown), place),
                    ));
                }
                Ok(_) => {}
            }
        }
        let told = match told {
            Some(ToldHealth::Unknown) => std::future::pending().await,
            Some(ToldHealth::Serves(serves)) => Some(serves),
            None => None,
        };
        let mut leadership = caller.shared().leadership.subscribe();
        let now = loop {
            let now = serves(&caller);
            if Some(now) != told {
                break now;
            }
            // This fails only when the member is stopping.
            leadership.changed().await.ok()?;
        };
        Some((Ok(encode(&answer(now))), (caller, requests, Some(ToldHealth::Serves(now)), place)))
    })))
}
