//! Reads the request messages of a v3 call, either from length-prefixed gRPC frames or from the gateway's
//! JSON.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use prost::Message;

use super::caller::Caller;
use super::messages::PREFIX_BYTES;
use crate::api::admission::Admission;
use crate::api::admission::memory::Reservation;
use crate::api::body::RequestBody;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::request_body::BodyError;
use crate::metrics::calls::CallTraffic;
use crate::os::clock::{now, time_until, within};
use crate::shared::limits::{GRPC_OVERHEAD_BYTES, UNCOUNTED_BYTES, body_timeout};
use crate::wire::v3_request::JsonRequests;

/// The requests of a call.
pub(super) enum CallRequests {
    /// gRPC messages, which are read from the body on demand.
    Frames(Box<RequestFrames>),
    /// JSON requests whose body has been read completely, so no more can arrive.
    Json(Box<JsonRequests>),
}

impl CallRequests {
    /// Returns the next request, or `None` at the end. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, GrpcStatus> {
        Ok(self.next_with_reservation().await?.map(|(request, _)| request))
    }

    /// Returns the next request with its memory reservation, for a request that may have to wait.
    pub(super) async fn next_with_reservation(&mut self) -> Result<Option<(Bytes, Reservation)>, GrpcStatus> {
        match self {
            CallRequests::Frames(frames) => frames.next().await,
            CallRequests::Json(requests) => {
                // The gateway has checked the first request. As in etcd, a later invalid one ends the input.
                Ok(requests.next().and_then(Result::ok).map(|request| (request, Reservation::default())))
            }
        }
    }
}

/// Decodes a request of a stream. An unreadable request ends the stream. Unless the client disconnected or
/// timed out, or the member is stopping, the failure is counted under `api`, which is etcd's
/// metrics label for the stream.
pub(super) fn decode_stream_request<M: prost::Message + Default>(
    caller: &Caller,
    api: &str,
    request: Result<Option<Bytes>, GrpcStatus>,
) -> Result<Option<M>, GrpcStatus> {
    let read = request.and_then(|request| request.map(decode).transpose());
    read.inspect_err(|status| {
        if ![GrpcCode::Cancelled, GrpcCode::DeadlineExceeded, GrpcCode::Unavailable].contains(&status.code) {
            caller.shared().metrics.calls.receive_failed(api);
        }
    })
}

pub(super) fn decode<M: Message + Default>(request: Bytes) -> Result<M, GrpcStatus> {
    M::decode(request).map_err(|error| GrpcStatus::undecodable(&error))
}

/// Splits a request body into gRPC messages.
pub(super) struct RequestFrames {
    body: RequestBody,
    /// Bytes that are received and not consumed yet. A message that arrives in one piece is not copied.
    whole: Bytes,
    /// The buffer for a message that arrives in several frames.
    partial: BytesMut,
    max_bytes: usize,
    /// Whether there may be any number of messages.
    is_stream: bool,
    admission: Arc<Admission>,
    from: SocketAddr,
    reservation: Reservation,
    /// The counters for received messages. They are set only for streaming calls.
    pub(super) received: Option<CallTraffic>,
}

impl RequestFrames {
    pub(super) fn new(body: RequestBody, caller: &Caller, is_stream: bool) -> RequestFrames {
        let max_bytes = caller.api.v3.max_request_bytes + GRPC_OVERHEAD_BYTES;
        let admission = Arc::clone(&caller.api.admission);
        let from = caller.from;
        let whole = Bytes::new();
        let partial = BytesMut::new();
        let reservation = Reservation::default();
        RequestFrames {
            body,
            whole,
            partial,
            max_bytes,
            is_stream,
            admission,
            from,
            reservation,
            received: None,
        }
    }

    /// Returns the next message with its memory reservation, or `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<(Bytes, Reservation)>, GrpcStatus> {
        let mut started_at = now();
        loop {
            if let Some(message) = self.take()? {
                if let Some(received) = &self.received {
                    received.add(message.len());
                }
                return Ok(Some((message, std::mem::take(&mut self.reservation))));
            }
            if self.reserve().await? {
                started_at = now();
            }
            let buffered_bytes = self.whole.len() + self.partial.len();
            let timed_out =
                |_| GrpcStatus::new(GrpcCode::DeadlineExceeded, "grpc: the request did not arrive in time");
            let frame = if self.is_stream && buffered_bytes == 0 {
                // No timeout: a stream may be idle for hours.
                let connection = self.body.connection();
                let frame = tokio::select! {
                    biased;
                    frame = self.body.frame() => frame,
                    () = connection.draining() => return Err(GrpcStatus::stopped()),
                };
                // The time limit of a message starts with its first byte.
                started_at = now();
                frame
            } else {
                let time_left = || time_until(started_at + body_timeout(buffered_bytes));
                within(time_left, self.body.frame()).await.map_err(timed_out)?
            };
            let Some(frame) = frame else {
                let truncated =
                    || GrpcStatus::new(GrpcCode::Internal, "grpc: the request ends within a message");
                return if buffered_bytes == 0 { Ok(None) } else { Err(truncated()) };
            };
            let disconnected = |error: BodyError| GrpcStatus::new(GrpcCode::Cancelled, error.to_string());
            if let Ok(data) = frame.map_err(disconnected)?.into_data() {
                self.add(data);
            }
        }
    }

    /// Reserves memory for a partly received message. Returns whether it had to wait.
    async fn reserve(&mut self) -> Result<bool, GrpcStatus> {
        let buffered: &[u8] = if self.partial.is_empty() { &self.whole } else { &self.partial };
        let length = message_length(buffered, self.max_bytes)?.filter(|length| *length > UNCOUNTED_BYTES);
        let Some(length) = length else { return Ok(false) };
        let connection = self.body.connection();
        // Boxed, so that the futures of small calls stay small.
        let reserving = self.admission.reserve_request(self.from, &connection, &mut self.reservation, length);
        let has_waited = Box::pin(reserving).await?;
        self.partial.reserve((PREFIX_BYTES + length).saturating_sub(self.partial.len()));
        Ok(has_waited)
    }

    fn add(&mut self, data: Bytes) {
        if self.whole.is_empty() && self.partial.is_empty() {
            self.whole = data;
        } else {
            self.partial.extend_from_slice(&std::mem::take(&mut self.whole));
            self.partial.extend_from_slice(&data);
        }
    }

    /// Removes and returns the next message if it has been received completely.
    fn take(&mut self) -> Result<Option<Bytes>, GrpcStatus> {
        let buffered: &[u8] = if self.partial.is_empty() { &self.whole } else { &self.partial };
        let Some(length) = message_length(buffered, self.max_bytes)? else { return Ok(None) };
        if buffered.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        if !self.partial.is_empty() {
            self.whole = std::mem::take(&mut self.partial).freeze();
        }
        self.whole.advance(PREFIX_BYTES);
        Ok(Some(self.whole.split_to(length)))
    }
}

/// Parses the length prefix at the start of `buffered`. Returns `None` if the prefix is incomplete.
fn message_length(buffered: &[u8], max_bytes: usize) -> Result<Option<usize>, GrpcStatus> {
    let Some(&[compressed, a, b, c, d]) = buffered.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    if compressed != 0 {
        return Err(GrpcStatus::new(GrpcCode::Unimplemented, "grpc: compressed requests are not supported"));
    }
    let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if length > max_bytes {
        let text = format!("grpc: received message larger than max ({length} vs. {max_bytes})");
        return Err(GrpcStatus::new(GrpcCode::ResourceExhausted, text));
    }
    Ok(Some(length))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::super::messages::encode;
    use super::*;
    use etcd_proto::etcdserverpb::PutRequest;

    #[test]
    fn messages_are_length_prefixed() {
        let put = PutRequest { key: "a".into(), ..PutRequest::default() };
        let sent = encode(&put);
        assert_eq!(&sent[..], [0, 0, 0, 0, 3, 10, 1, b'a']);
        assert_eq!(message_length(&sent, 3), Ok(Some(3)));
        assert_eq!(message_length(&sent[..4], 3), Ok(None));
        assert_eq!(PutRequest::decode(sent.slice(PREFIX_BYTES..)).unwrap(), put);
    }

    #[test]
    fn oversized_message_is_rejected_by_its_prefix() {
        let refused = message_length(&[0, 0, 0x20, 0, 1], 2_097_152).unwrap_err();
        assert_eq!(refused.message, "grpc: received message larger than max (2097153 vs. 2097152)");
        assert_eq!(refused.code, GrpcCode::ResourceExhausted);
        assert!(message_length(&[1, 0, 0, 0, 1], 100).is_err());
    }
}
