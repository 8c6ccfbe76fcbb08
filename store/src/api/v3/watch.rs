//! Implements etcd's gRPC service `Watch`. One stream carries any number of watches.
//!
//! The [watch thread](crate::server::threads::watching) decides which notifications each watch gets, and this
//! module encodes and sends them. Requests take priority over pending events, but a client can only be a
//! limited number of requests ahead of the responses that it has read.

use std::future::poll_fn;

use bytes::Bytes;
use etcd_proto::etcdserverpb::watch_request::RequestUnion;
use etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use futures_util::FutureExt as _;
use futures_util::stream::unfold;

use super::caller::Caller;
use super::messages::EncodedResponses;
use super::requests::{CallRequests, decode_stream_request};
use super::watch_events::EventsMessage;
use crate::api::admission::permits::StreamPermit;
use crate::api::authorize::{ReadKind, check_v3_reader};
use crate::api::clients::OpenWatch;
use crate::api::grpc_status::GrpcStatus;
use crate::auth::permission::KeyAccess;
use crate::keyspace::v3::allowance::ResponseFormat;
use crate::keyspace::v3::watch::{Notification, NotificationContent};
use crate::shared::watch_inbox::WatchStream;

/// The watch ID in the response for a watch that was not created.
const NO_WATCH: i64 = -1;
/// How many requests are accepted while notifications are pending. Each request adds a notification that
/// cannot be dropped.
const REQUESTS_AHEAD: usize = 64;
const TOO_LARGE: &str = "the events of one revision are too large for this member's memory, so the watch is \
    canceled: read the keys again, and watch from the next revision";

/// The state of one `Watch` call.
struct WatchCall {
    caller: Caller,
    requests: CallRequests,
    /// Whether the client has closed its sending side. Its watches continue.
    has_ended: bool,
    /// The number of requests that were accepted while notifications were pending, minus the responses to
    /// them.
    ahead: usize,
    /// Whether the client had a valid user when it opened the stream.
    has_user: bool,
    stream: WatchStream,
    /// The remaining fragments of a response that is split into several messages.
    parts: std::vec::IntoIter<EventsMessage>,
    /// One element for each open watch, for the table of clients.
    open: Vec<OpenWatch>,
    _permit: StreamPermit,
}

/// Serves a stream of watches.
pub(super) fn watch(caller: &Caller, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    let is_json = matches!(requests, CallRequests::Json(_));
    let format = if is_json { ResponseFormat::JSON } else { ResponseFormat::PROTOBUF };
    let call = WatchCall {
        caller: caller.clone(),
        requests,
        has_ended: false,
        ahead: 0,
        has_user: caller.current_user(false).is_ok_and(|user| !user.is_empty()),
        stream: WatchStream::open_in(format, &caller.shared().watches, &caller.connection.watches),
        parts: Vec::new().into_iter(),
        open: Vec::new(),
        _permit: caller.take_stream()?,
    };
    Ok(Box::pin(unfold(call, |mut call| async move {
        let response = call.next().await;
        Some((response, call))
    })))
}

impl WatchCall {
    /// Waits for the next response and encodes it.
    async fn next(&mut self) -> Result<Bytes, GrpcStatus> {
        if let Some(part) = self.parts.next() {
            return part.encode(&self.caller).await;
        }
        loop {
            let can_read_ahead = !self.has_ended && self.ahead < REQUESTS_AHEAD;
            let request = if let Some(request) =
                can_read_ahead.then(|| self.requests.next().now_or_never()).flatten()
            {
                self.ahead += 1;
                request
            } else {
                tokio::select! {
                    biased;
                    notice = poll_fn(|cx| self.stream.poll_next(cx)) => {
                        let is_response = !matches!(notice.content, NotificationContent::Events { .. });
                        self.ahead = self.ahead.saturating_sub(is_response.into());
                        return self.respond(notice).await;
                    }
                    request = self.requests.next(), if !self.has_ended => {
                        // No notification is pending. Resetting the count also discards requests that get
                        // no response.
                        self.ahead = 0;
                        request
                    }
                }
            };
            match decode_stream_request(&self.caller, "watch", request)? {
                Some(request) => {
                    let Caller { api, credentials, .. } = &self.caller;
                    let as_v2_user = check_v3_reader(api, credentials, ReadKind::Watch).await;
                    if let Some(refused) = self.submit(request, as_v2_user.map_err(GrpcStatus::from)) {
                        self.ahead = self.ahead.saturating_sub(1);
                        return self.caller.encode(&refused).await;
                    }
                }
                None => self.has_ended = true,
            }
        }
    }

    /// Forwards a request to the watch thread. Returns an error response instead if the client is not
    /// authorized. `as_v2_user` is the result of [`check_v3_reader`].
    fn submit(&self, request: WatchRequest, as_v2_user: Result<(), GrpcStatus>) -> Option<WatchResponse> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if let Err(refusal) = self.check(&create, as_v2_user) {
                    return Some(refusal);
                }
                // Copy the keys, because they live as long as the watch and must not pin the whole receive
                // buffer.
                let copy = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
                let key = copy(create.key);
                let range_end = copy(create.range_end);
                self.stream.create(WatchCreateRequest { key, range_end, ..create });
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.stream.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.stream.progress(),
            None => {}
        }
        None
    }

    fn check(
        &self,
        create: &WatchCreateRequest,
        as_v2_user: Result<(), GrpcStatus>,
    ) -> Result<(), WatchResponse> {
        let user = self.caller.current_user(self.has_user);
        // An empty key means the smallest possible key.
        let key: &[u8] = if create.key.is_empty() { &[0] } else { &create.key };
        let users = self.caller.shared().users();
        let checked = user.and_then(|user| users.check(&user, KeyAccess::Read, key, &create.range_end));
        let as_worker = self.caller.check_worker(|worker| worker.check_read(key, &create.range_end));
        as_worker.and(as_v2_user).and(checked.map_err(GrpcStatus::from)).map_err(
            |GrpcStatus { code, message }| {
                WatchResponse {
                    header: self.caller.header_now(),
                    watch_id: NO_WATCH,
                    created: true,
                    canceled: true,
                    // Use Go's format, because Go clients compare this text.
                    cancel_reason: format!("rpc error: code = {} desc = {message}", code.name()),
                    ..WatchResponse::default()
                }
            },
        )
    }

    /// Encodes the response for a notification, or its first fragment.
    async fn respond(&mut self, notice: Notification) -> Result<Bytes, GrpcStatus> {
        let Notification { id: watch_id, revision, content } = notice;
        // A watch that has missed events reports no revision, as in etcd, so that no client resumes after it.
        let has_missed_events =
            matches!(content, NotificationContent::Canceled(1..) | NotificationContent::TooLarge(_));
        let revision = if has_missed_events { 0 } else { revision };
        let mut response =
            WatchResponse { header: self.caller.header(revision), watch_id, ..WatchResponse::default() };
        match content {
            NotificationContent::Created => {
                response.created = true;
                self.open.push(OpenWatch::new(&self.caller.connection.traffic));
            }
            NotificationContent::Refused(refused) => {
                response.created = true;
                response.canceled = true;
                response.cancel_reason = refused.to_string();
            }
            NotificationContent::Canceled(compacted) => {
                response.canceled = true;
                response.compact_revision = compacted;
                self.open.pop();
            }
            NotificationContent::TooLarge(revision) => {
                self.caller.api.admission.log_limit(self.caller.from, TOO_LARGE);
                response.canceled = true;
                // Clients know from this field that they have missed events, and read the keys again. Without
                // it, etcd's Go client ends the watch silently, and its caller resumes at the same revision.
                response.compact_revision = revision + 1;
                response.cancel_reason = format!("etcdserver: revision {revision}: {TOO_LARGE}");
                self.open.pop();
            }
            NotificationContent::Progress => {}
            NotificationContent::Events { events, options } => {
                let max_bytes = self.caller.api.v3.max_request_bytes;
                self.parts = EventsMessage::split(&response, events, options, max_bytes).into_iter();
                if let Some(first) = self.parts.next() {
                    return first.encode(&self.caller).await;
                }
            }
        }
        self.caller.encode(&response).await
    }
}
