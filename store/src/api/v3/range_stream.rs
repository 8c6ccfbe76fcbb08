//! Sends key ranges in [chunks](crate::keyspace::v3::chunks). `KV.RangeStream` sends one message per chunk,
//! and a large `KV.Range` sends its single message incrementally.
//!
//! A chunk is built only when the connection polls for it, and counts against the response memory. A client
//! that does not read it loses its stream, as with any large response.

use bytes::Bytes;
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use futures_util::stream::{once, try_unfold};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::time::timeout;

use super::caller::Caller;
use super::large::encode_chunk;
use super::messages::{EncodedResponses, PREFIX_BYTES, UnaryResponse, encode_start};
use super::requests::{CallRequests, decode};
use crate::api::admission::memory::Reservation;
use crate::api::clients::request::take_timer;
use crate::api::clients::slow::{Phase, Timer};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::permission::KeyAccess;
use crate::keyspace::v3::chunks::{MeasuredRange, RangeCursor};
use crate::keyspace::v3::{Keyspace, V3Refusal, check};
use crate::shared::limits::{RANGE_CHUNK, body_timeout};
use crate::wire::v3_request::parsed_bytes;

pub(super) const PATH: &str = "/etcdserverpb.KV/RangeStream";

/// Reads keys at one revision, and sends them in chunks.
pub(super) fn range_stream(caller: &Caller, requests: CallRequests) -> EncodedResponses {
    let opened = once(StreamedRange::open(caller.clone(), requests, take_timer()));
    Box::pin(opened.map_ok(|range| try_unfold(range, StreamedRange::next_chunk)).try_flatten())
}

struct StreamedRange {
    caller: Caller,
    request: RangeRequest,
    /// The cursor for the remaining keys. It is `None` after the last chunk.
    rest: Option<RangeCursor>,
    /// The memory of the request, which is kept until the stream ends.
    _memory: Reservation,
    /// The timing of the call, whose handler has returned before the request arrives.
    timer: Option<Box<Timer>>,
}

impl StreamedRange {
    async fn open(
        caller: Caller,
        requests: CallRequests,
        mut timer: Option<Box<Timer>>,
    ) -> Result<StreamedRange, GrpcStatus> {
        let (request, receive_memory) = only_request(&caller, requests).await?;
        let memory = caller
            .reserve_for_decoding(request.len() + parsed_bytes(PATH, &request, caller.api.v3.max_txn_ops)?)
            .await;
        drop(receive_memory);
        let request_bytes = request.len();
        let request: RangeRequest = decode(request)?;
        if let Some(timer) = &mut timer {
            timer.begin(PATH, request_bytes);
            timer.set_range(&request.key, &request.range_end);
            timer.enter(Phase::ReadIndex);
        }
        check::range(&request)?;
        check_streamable(&request)?;
        if !request.serializable {
            caller.linearize().await?;
        }
        if let Some(timer) = &mut timer {
            timer.enter(Phase::Send);
        }
        let cursor = {
            let keyspace = &caller.shared().machine.read_async().await.keyspace;
            keyspace.users().check(&caller.user, KeyAccess::Read, &request.key, &request.range_end)?;
            keyspace.open_range(&request)?
        };
        caller.shared().metrics.keyspace.count_range();
        Ok(StreamedRange { caller, request, rest: Some(cursor), _memory: memory, timer })
    }

    async fn next_chunk(mut self) -> Result<Option<(Bytes, StreamedRange)>, GrpcStatus> {
        let Some(cursor) = self.rest.take() else { return Ok(None) };
        let StreamedRange { caller, request, .. } = &self;
        let select = |keyspace: &Keyspace| {
            // The user may have lost the permission since the last chunk.
            keyspace.users().check(&caller.user, KeyAccess::Read, &request.key, &request.range_end)?;
            keyspace.select_chunk(cursor.clone(), RANGE_CHUNK)
        };
        let (chunk, rest) = encode_chunk(caller, select, |caller, mut chunk| {
            if chunk.header.is_some() {
                caller.fill_header(&mut chunk.header);
            }
            RangeStreamResponse { range_response: Some(chunk) }
        })
        .await?;
        self.rest = rest;
        if let Some(timer) = &mut self.timer {
            timer.add_response_bytes(chunk.len());
        }
        Ok(Some((chunk, self)))
    }
}

/// Builds the chunked response of a large `Range`. Protobuf allows fields in any order, so the keys are sent
/// after all other fields.
pub(super) fn chunked_response(caller: &Caller, range: MeasuredRange) -> Result<UnaryResponse, GrpcStatus> {
    let MeasuredRange { mut head, bytes, cursor } = range;
    caller.fill_header(&mut head.header);
    let start = encode_start(&head, bytes);
    let length = start.len() + bytes;
    if u32::try_from(length).is_err() {
        let text = format!("grpc: a list of {length} bytes is too large for one message: read it in pages");
        return Err(GrpcStatus::new(GrpcCode::ResourceExhausted, text));
    }
    let chunks = try_unfold((caller.clone(), Some(cursor), bytes), |(caller, cursor, left)| async move {
        if left == 0 {
            return Ok(None);
        }
        // Fail if the keys run out before the announced length is reached.
        let cursor = cursor.ok_or(V3Refusal::Compacted)?;
        let select = |keyspace: &Keyspace| keyspace.select_chunk(cursor.clone(), RANGE_CHUNK);
        let only_keys =
            |_: &Caller, chunk: RangeResponse| RangeResponse { kvs: chunk.kvs, ..RangeResponse::default() };
        let (chunk, rest) = encode_chunk(&caller, select, only_keys).await?;
        let piece = chunk.slice(PREFIX_BYTES..);
        let left = left.checked_sub(piece.len()).ok_or_else(GrpcStatus::unexpected_result)?;
        Ok::<_, GrpcStatus>(Some((piece, (caller, rest, left))))
    });
    Ok(UnaryResponse::Chunked(length, Box::pin(once(std::future::ready(Ok(start))).chain(chunks))))
}

/// Reads the call's single request, with a timeout. Other streaming calls may wait for a request
/// indefinitely.
async fn only_request(
    caller: &Caller,
    mut requests: CallRequests,
) -> Result<(Bytes, Reservation), GrpcStatus> {
    let timed_out =
        |_| GrpcStatus::new(GrpcCode::DeadlineExceeded, "grpc: the request did not arrive in time");
    let request = timeout(body_timeout(caller.api.v3.max_request_bytes), requests.next_with_reservation())
        .await
        .map_err(timed_out)?;
    request?.ok_or_else(|| GrpcStatus::new(GrpcCode::Internal, "grpc: the call has no request"))
}

/// Rejects the requests that etcd does not stream, with etcd's messages. A sort target without an order means
/// ascending, as in `Range`.
fn check_streamable(request: &RangeRequest) -> Result<(), GrpcStatus> {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let why = if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
        "RangeStream does not support custom sort orders"
    } else if filters != [0; 4] {
        "RangeStream does not support revision filters"
    } else {
        return Ok(());
    };
    Err(GrpcStatus::new(GrpcCode::Unimplemented, why))
}
