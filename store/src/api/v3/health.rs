//! Implements the standard gRPC health service, `grpc.health.v1.Health`.

use etcd_proto::health::health_check_response::ServingStatus;
use etcd_proto::health::{HealthCheckRequest, HealthCheckResponse};
use futures_util::stream::unfold;

use super::caller::Caller;
use super::messages::{EncodedResponses, encode};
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
    Ok(response(is_serving(caller)))
}

/// Returns whether this member counts as serving. As in etcd, it does even without a leader, because a probe
/// that restarted members for that would only delay the election.
fn is_serving(caller: &Caller) -> bool {
    !caller.shared().is_stalled()
}

fn response(serves: bool) -> HealthCheckResponse {
    let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status as i32 }
}

/// The last status sent to a watcher.
#[derive(Clone, Copy)]
enum SentStatus {
    Serves(bool),
    Unknown,
}

/// Streams the current status, and then every change of it.
pub(super) fn watch(caller: &Caller, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    let permit = caller.take_stream()?;
    let state = (caller.clone(), requests, None, permit);
    Ok(Box::pin(unfold(state, |(caller, mut requests, last_sent, permit)| async move {
        if last_sent.is_none() {
            let request = match requests.next().await {
                Ok(None) => return None,
                Ok(Some(request)) => decode::<HealthCheckRequest>(request),
                Err(status) => Err(status),
            };
            match request {
                Err(status) => return Some((Err(status), (caller, requests, last_sent, permit))),
                // The stream stays open, in case the service comes up.
                Ok(request) if !request.service.is_empty() => {
                    let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
                    return Some((
                        Ok(encode(&unknown)),
                        (caller, requests, Some(SentStatus::Unknown), permit),
                    ));
                }
                Ok(_) => {}
            }
        }
        let last_sent = match last_sent {
            Some(SentStatus::Unknown) => std::future::pending().await,
            Some(SentStatus::Serves(serves)) => Some(serves),
            None => None,
        };
        let mut leadership = caller.shared().leadership.subscribe();
        let current = loop {
            let current = is_serving(&caller);
            if Some(current) != last_sent {
                break current;
            }
            // This fails only when the member is stopping.
            leadership.changed().await.ok()?;
        };
        Some((Ok(encode(&response(current))), (caller, requests, Some(SentStatus::Serves(current)), permit)))
    })))
}
