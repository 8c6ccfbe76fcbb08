//! Implements etcd's gRPC service `Watch`. One stream carries any number of watches.
//!
//! The [watch thread](crate::server::threads::watching) decides which notifications each watch gets, and this
//! module encodes and sends them. Requests take priority over pending events, but a client can only be a
//! limited number of requests ahead of the responses that it has read.

use std::future::poll_fn;

use bytes::Bytes;
use etcd_proto::etcdserverpb::watch_request::RequestUnion;
use etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use etcd_proto::mvccpb;
use etcd_proto::mvccpb::event::EventType;
use futures_util::FutureExt as _;
use futures_util::stream::unfold;

use super::caller::Caller;
use super::messages::EncodedResponses;
use super::requests::{CallRequests, decode_stream_request};
use crate::api::admission::permits::StreamPermit;
use crate::api::grpc_status::GrpcStatus;
use crate::api::worker_access;
use crate::auth::permission::KeyAccess;
use crate::keyspace::v3::watch::{Notification, NotificationContent, WatchEvent};
use crate::shared::watch_inbox::WatchStream;

/// The watch ID in the response for a watch that was not created.
const NO_WATCH: i64 = -1;
/// How many requests are accepted while notifications are pending. Each request adds a notification that
/// cannot be dropped.
const REQUESTS_AHEAD: usize = 64;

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
    parts: std::vec::IntoIter<WatchResponse>,
    _permit: StreamPermit,
}

/// Serves a stream of watches.
pub(super) fn watch(caller: &Caller, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    let call = WatchCall {
        caller: caller.clone(),
        requests,
        has_ended: false,
        ahead: 0,
        has_user: caller.current_user(false).is_ok_and(|user| !user.is_empty()),
        stream: WatchStream::open(&caller.shared().watches, &caller.connection.watches),
        parts: Vec::new().into_iter(),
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
            return self.caller.encode(&part).await;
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
                        let max_bytes = self.caller.api.v3.max_request_bytes;
                        let mut parts = split(self.response(notice), max_bytes).into_iter();
                        let Some(first) = parts.next() else { continue };
                        self.parts = parts;
                        return self.caller.encode(&first).await;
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
                    if let Some(refused) = self.submit(request) {
                        self.ahead = self.ahead.saturating_sub(1);
                        return self.caller.encode(&refused).await;
                    }
                }
                None => self.has_ended = true,
            }
        }
    }

    /// Forwards a request to the watch thread. Returns an error response instead if the client is not
    /// authorized.
    fn submit(&self, request: WatchRequest) -> Option<WatchResponse> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if let Err(refusal) = self.check(&create) {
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

    fn check(&self, create: &WatchCreateRequest) -> Result<(), WatchResponse> {
        // Authenticate before taking the lock, because authentication takes the same lock.
        let user = self.caller.current_user(self.has_user);
        let machine = self.caller.shared().machine.read();
        // An empty key means the smallest possible key.
        let key: &[u8] = if create.key.is_empty() { &[0] } else { &create.key };
        let users = machine.keyspace.users();
        let checked = user.and_then(|user| users.check(&user, KeyAccess::Read, key, &create.range_end));
        let as_worker = self.caller.check_worker(|_| worker_access::check_read(key, &create.range_end));
        as_worker.and(checked.map_err(GrpcStatus::from)).map_err(|GrpcStatus { code, message }| {
            WatchResponse {
                header: self.caller.header(machine.keyspace.revision()),
                watch_id: NO_WATCH,
                created: true,
                canceled: true,
                // Use Go's format, because Go clients compare this text.
                cancel_reason: format!("rpc error: code = {} desc = {message}", code.name()),
                ..WatchResponse::default()
            }
        })
    }

    /// Builds the response for a notification, and also returns whether the client accepts fragments.
    fn response(&self, notice: Notification) -> (WatchResponse, bool) {
        let Notification { id: watch_id, revision, content } = notice;
        let mut response =
            WatchResponse { header: self.caller.header(revision), watch_id, ..WatchResponse::default() };
        match content {
            NotificationContent::Created => response.created = true,
            NotificationContent::Refused(refused) => {
                response.created = true;
                response.canceled = true;
                response.cancel_reason = refused.to_string();
            }
            NotificationContent::Canceled(compacted) => {
                response.canceled = true;
                response.compact_revision = compacted;
            }
            NotificationContent::Progress => {}
            NotificationContent::Events { events, options } => {
                response.events = events.iter().map(|event| to_proto_event(event, options.prev_kv)).collect();
                return (response, options.fragment);
            }
        }
        (response, false)
    }
}

fn to_proto_event(event: &WatchEvent, with_prev_kv: bool) -> mvccpb::Event {
    let kind = if event.change.record.is_delete { EventType::Delete } else { EventType::Put };
    let prev_kv = event.prev_kv.as_ref().filter(|_| with_prev_kv).cloned();
    mvccpb::Event { r#type: kind as i32, kv: Some(event.change.kv().clone()), prev_kv }
}

/// Splits a response into fragments of at most about `max_bytes` bytes, if it is large and the client accepts
/// fragments.
fn split((response, accepts_fragments): (WatchResponse, bool), max_bytes: usize) -> Vec<WatchResponse> {
    use prost::Message as _;

    if !accepts_fragments || response.encoded_len() < max_bytes {
        return vec![response];
    }
    let WatchResponse { header, watch_id, events, .. } = response;
    let part = || WatchResponse { header, watch_id, fragment: true, ..WatchResponse::default() };
    let mut parts = vec![part()];
    let mut bytes = 0;
    for event in events {
        let event_bytes = event.encoded_len();
        if bytes > 0 && bytes + event_bytes >= max_bytes {
            parts.push(part());
            bytes = 0;
        }
        bytes += event_bytes;
        if let Some(last) = parts.last_mut() {
            last.events.push(event);
        }
    }
    if let Some(last) = parts.last_mut() {
        last.fragment = false;
    }
    parts
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn large_response_is_split_into_fragments() {
        let event = |bytes: usize| mvccpb::Event {
            kv: Some(mvccpb::KeyValue { value: vec![1; bytes].into(), ..Default::default() }),
            ..Default::default()
        };
        let response =
            WatchResponse { events: [70, 30, 200, 5].map(event).into(), ..WatchResponse::default() };
        assert_eq!(split((response.clone(), false), 100), vec![response.clone()]);
        let parts = split((response.clone(), true), 100);
        let summary: Vec<_> = parts.iter().map(|part| (part.events.len(), part.fragment)).collect();
        assert_eq!(summary, [(1, true), (1, true), (1, true), (1, false)]);
        let events: Vec<_> = parts.into_iter().flat_map(|part| part.events).collect();
        assert_eq!(events, response.events);
    }
}
