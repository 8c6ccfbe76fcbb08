//! The v3 client's watch, which reconnects and resumes when its connection or its member fails.

use std::{fmt, sync::atomic::Ordering, time::Duration};

use etcd_proto::{
    etcdserverpb::{
        RangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use futures_util::future::BoxFuture;
use futures_util::stream;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tonic::{Code, Request, Response, Status, Streaming};

use super::{
    Channel, Client,
    call::{CallKind, FailedCall, require_leader},
};
use crate::{ClientError, member_errors::is_rejection};

/// The minimum interval between two attempts to open a stream.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A watch that delivers each event exactly once, in revision order, and all events of a revision together.
///
/// If the connection closes, or the member stops, hangs or loses its leader, the watch resumes at another
/// member after the last delivered event.
pub struct Watch {
    client: Client,
    /// The request for the next stream. Its `start_revision` advances to the first undelivered revision.
    request: WatchCreateRequest,
    /// The highest revision that the store is known to have had.
    highest_revision: i64,
    /// The buffered events of a fragmented response.
    fragments: Vec<Event>,
    stream: Option<ResponseStream>,
    next_attempt: Instant,
    /// The number of member-local errors since the last delivered response, except for unavailable members.
    member_errors: usize,
    cancellation: Option<WatchResponse>,
}

struct ResponseStream {
    responses: Streaming<WatchResponse>,
    /// Ends the server's side of the watch when it is dropped.
    requests: mpsc::Sender<WatchRequest>,
    /// The index of the stream's endpoint.
    endpoint: usize,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("request", &self.request).finish_non_exhaustive()
    }
}

impl Watch {
    pub(super) fn new(client: Client, request: WatchCreateRequest) -> Self {
        let next_attempt = Instant::now();
        Self {
            client,
            request,
            highest_revision: 0,
            fragments: Vec::new(),
            stream: None,
            next_attempt,
            member_errors: 0,
            cancellation: None,
        }
    }

    /// Waits until a server has accepted the watch. Otherwise the first call of [`Watch::next`] does this.
    ///
    /// # Errors
    /// Returns the same errors as [`Watch::next`].
    pub async fn start(&mut self) -> Result<(), ClientError> {
        if self.stream.is_none() {
            self.open().await?;
        }
        Ok(())
    }

    /// Asks the server for a progress notification. There may be none: a server ignores the request while the
    /// watch is catching up, and nothing is sent while the watch has no stream.
    pub async fn request_progress(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        // If the stream is closed, the next call of `next` notices that.
        let _ = stream.requests.send(WatchRequest { request_union: Some(request) }).await;
    }

    /// Returns the response with which the server has canceled the watch, if it has done so.
    pub fn cancellation(&self) -> Option<&WatchResponse> {
        self.cancellation.as_ref()
    }

    /// Waits for the next events, or for a progress notification if the request enables them. The method is
    /// cancel-safe.
    ///
    /// # Errors
    /// - [`ClientError::is_unavailable`] if no endpoint can serve the watch now. Call again to resume after a
    ///   short delay. No event is lost.
    /// - [`ClientError::is_compacted`] if undelivered events were compacted, and [`ClientError::WentBack`] if
    ///   the store was restored or replaced. Read the keys again, and start a new watch.
    /// - [`ClientError::Rpc`] if the store rejects the watch.
    pub async fn next(&mut self) -> Result<WatchResponse, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.open().await?;
                continue;
            };
            match stream.responses.message().await {
                Ok(Some(response)) => {
                    if let Some(response) = self.handle_response(response)? {
                        self.member_errors = 0;
                        return Ok(response);
                    }
                }
                Ok(None) => self.fail_over("the server ended the stream"),
                Err(status) => {
                    let endpoint = &self.client.http.endpoints[stream.endpoint];
                    match FailedCall::new(&status, endpoint) {
                        FailedCall::Unanswered(failure) => self.fail_over(&failure.why),
                        FailedCall::Rejected(error) | FailedCall::Refused(error) => {
                            self.handle_error(error)?;
                        }
                    }
                }
            }
        }
    }

    /// Fails over after an error has ended the stream. Returns the error if no other member can do better.
    fn handle_error(&mut self, error: ClientError) -> Result<(), ClientError> {
        if !error.is_member_local() {
            self.stream = None;
            return Err(error);
        }
        self.fail_over(&error.to_string());
        if error.is_unavailable() {
            return Ok(());
        }
        self.member_errors += 1;
        if self.member_errors < self.client.http.endpoints.len() { Ok(()) } else { Err(error) }
    }

    /// Drops the stream, so that the next one is opened at the next endpoint.
    fn fail_over(&mut self, why: &str) {
        let Some(ResponseStream { endpoint, .. }) = self.stream.take() else { return };
        let http = &self.client.http;
        tracing::debug!(endpoint = http.endpoints[endpoint].url, why, "the watch is lost");
        // Another watch may have changed the endpoint already.
        let next = (endpoint + 1) % http.endpoints.len();
        let _ = http.pinned.compare_exchange(endpoint, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn open(&mut self) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            sleep_until(self.next_attempt).await;
            self.next_attempt = Instant::now() + RETRY_INTERVAL;
            self.fragments.clear();
            if let Some(login) = &self.client.login {
                // Get a fresh token, because etcd 3.4 rejects a watch with an expired token as "permission
                // denied".
                login.invalidate().await;
            }
            let limit = self.client.response_limit_bytes;
            let rpc = move |channel, request| create(channel, request, limit);
            let (responses, requests, created) =
                self.client.call_with_failover(CallKind::LocalRead, self.request.clone(), rpc).await?;
            let revision = created.header.as_ref().map_or(0, |header| header.revision);
            if revision < self.highest_revision {
                // Either this member lags, or the store was replaced. A linearizable read distinguishes the
                // two.
                let request = RangeRequest {
                    key: self.request.key.clone(),
                    count_only: true,
                    ..RangeRequest::default()
                };
                let now = self.client.range(request).await?.header.map_or(0, |header| header.revision);
                if now < self.highest_revision {
                    return Err(ClientError::WentBack { before: self.highest_revision, now });
                }
            }
            let endpoint = self.client.http.pinned.load(Ordering::Relaxed) % self.client.http.endpoints.len();
            self.stream = Some(ResponseStream { responses, requests, endpoint });
            self.handle_response(created).map(|_| ())
        })
    }

    /// Updates the resume revision and reassembles fragments. Returns the response to deliver, if any.
    fn handle_response(&mut self, mut response: WatchResponse) -> Result<Option<WatchResponse>, ClientError> {
        if response.canceled {
            let endpoint = self.stream.take().map(|stream| &self.client.http.endpoints[stream.endpoint]);
            let endpoint = endpoint.map_or_default(|endpoint| endpoint.url.clone());
            let (code, message) = cancellation_error(&response);
            self.cancellation = Some(response);
            return Err(ClientError::Rpc { code, message, endpoint });
        }
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.highest_revision = self.highest_revision.max(revision);
        if response.created {
            if self.request.start_revision == 0 {
                self.request.start_revision = revision + 1;
            }
            return Ok(None);
        }
        self.fragments.append(&mut response.events);
        if response.fragment {
            return Ok(None);
        }
        response.events = std::mem::take(&mut self.fragments);
        // Progress notifications do not advance the resume revision: up to 3.4.24 and 3.5.7, etcd may send
        // one before an earlier event.
        if let Some(kv) = response.events.last().and_then(|event| event.kv.as_ref()) {
            self.request.start_revision = kv.mod_revision + 1;
        }
        Ok(Some(response))
    }
}

/// A new watch stream: its responses, the sender of its requests, and the server's first response.
type Created = (Streaming<WatchResponse>, mpsc::Sender<WatchRequest>, WatchResponse);

/// Opens a stream with one watch, and waits until the server has accepted or refused it.
async fn create(
    channel: Channel,
    request: Request<WatchCreateRequest>,
    response_limit_bytes: usize,
) -> Result<Response<Created>, Status> {
    let (requests, mut received) = mpsc::channel(1);
    // The metadata may hold the password of a v2 user.
    let (metadata, extensions, create) = request.into_parts();
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.try_send(create).map_err(|error| Status::internal(error.to_string()))?;
    // A member without a leader gets no events.
    let messages = stream::poll_fn(move |cx| received.poll_recv(cx));
    let request = require_leader(Request::from_parts(metadata, extensions, messages));
    let mut client = WatchClient::new(channel).max_decoding_message_size(response_limit_bytes);
    let mut responses = client.watch(request).await?.into_inner();
    let created = responses.message().await?;
    let created = created.ok_or_else(|| Status::unavailable("the server ended the stream"))?;
    let (code, message) = cancellation_error(&created);
    let status = Status::new(code, message);
    if created.canceled && (is_rejection(status.message()) || super::login::wants_v2_root(&status)) {
        return Err(status);
    }
    Ok(Response::new((responses, requests, created)))
}

/// Returns the error that etcd's client reports for a canceled watch.
fn cancellation_error(response: &WatchResponse) -> (Code, String) {
    if response.compact_revision > 0 {
        return (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted".to_owned());
    }
    let reason = &response.cancel_reason;
    // The reason may be a gRPC status in Go's string format.
    let (code, message) = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|rest| rest.split_once(" desc = "))
        .unwrap_or_default();
    let message = if message.is_empty() { reason } else { message };
    let code = match code {
        "PermissionDenied" => Code::PermissionDenied,
        "Unauthenticated" => Code::Unauthenticated,
        "OutOfRange" => Code::OutOfRange,
        "Unavailable" => Code::Unavailable,
        _ if message.contains("has been compacted") => Code::OutOfRange,
        _ => Code::Cancelled,
    };
    let message = if message.is_empty() { "etcdserver: watch canceled" } else { message };
    (code, message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_canceled_watch_gives_the_error_of_etcds_client() {
        for (compact_revision, reason, code, message) in [
            (7, "", Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
            (0, "", Code::Cancelled, "etcdserver: watch canceled"),
            (
                0,
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
                Code::PermissionDenied,
                "etcdserver: permission denied",
            ),
            (0, "mvcc: watcher range is empty", Code::Cancelled, "mvcc: watcher range is empty"),
        ] {
            let response =
                WatchResponse { compact_revision, cancel_reason: reason.into(), ..WatchResponse::default() };
            assert_eq!(cancellation_error(&response), (code, message.to_owned()));
        }
    }
}
