//! `KV.RangeStream`: the answer of `Range` in chunks ([`crate::mvcc::chunks`]).
//!
//! A chunk is made only when the connection asks for it, and counts against the memory for answers. A client that does not read it
//! loses its connection, as with any large answer.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::etcdserverpb::{RangeRequest, RangeStreamResponse};
use futures_util::TryStreamExt as _;
use futures_util::stream::{once, try_unfold};
use tokio::time::timeout;

use super::caller::Caller;
use super::kv;
use super::messages::EncodedAnswers;
use super::requests::{CallRequests, decode};
use crate::mvcc::check;
use crate::mvcc::chunks::RangeCursor;
use crate::server::clients::grpc_status::{GrpcCode, GrpcStatus};
use crate::server::clients::memory::Reservation;
use crate::server::limits::{RANGE_CHUNK, form_time};
use crate::users::permission::KeyAccess;
use crate::wire::v3_request::parsed_bytes;

pub(super) const PATH: &str = "/etcdserverpb.KV/RangeStream";

/// Reads keys at one revision, and sends them in chunks.
pub(super) fn range_stream(caller: &Caller, requests: CallRequests) -> EncodedAnswers {
    let opened = once(StreamedRange::open(caller.clone(), requests));
    Box::pin(opened.map_ok(|range| try_unfold(range, StreamedRange::next_chunk)).try_flatten())
}

struct StreamedRange {
    caller: Caller,
    request: RangeRequest,
    /// `None` after the last chunk.
    rest: Option<RangeCursor>,
    /// For the request, which is kept until the end.
    _memory: Reservation,
}

impl StreamedRange {
    async fn open(caller: Caller, requests: CallRequests) -> Result<StreamedRange, GrpcStatus> {
        let request = only_request(&caller, requests).await?;
        let memory = caller.hold(request.len() + parsed_bytes(PATH, &request, caller.api.v3.max_txn_ops)?)?;
        let request = decode(request)?;
        check::range(&request)?;
        check_streamable(&request)?;
        if !request.serializable {
            caller.linearize().await?;
        }
        let cursor = {
            let keyspace = &caller.shared().machine.read().keyspace;
            keyspace.users().check(&caller.user, KeyAccess::Read, &request.key, &request.range_end)?;
            keyspace.open_range(&request)?
        };
        caller.shared().metrics.keyspace.read();
        Ok(StreamedRange { caller, request, rest: Some(cursor), _memory: memory })
    }

    async fn next_chunk(mut self) -> Result<Option<(Bytes, StreamedRange)>, GrpcStatus> {
        let Some(cursor) = self.rest.take() else { return Ok(None) };
        let StreamedRange { caller, request, .. } = &self;
        let selection = {
            let keyspace = &caller.shared().machine.read().keyspace;
            // The user may have lost the right since the last chunk.
            keyspace.users().check(&caller.user, KeyAccess::Read, &request.key, &request.range_end)?;
            keyspace.select_chunk(cursor, RANGE_CHUNK)?
        };
        // A chunk is loaded again if there was no memory for it, and then ends at the same key.
        let rest = Arc::new(OnceLock::new());
        let found_rest = Arc::clone(&rest);
        let chunk = kv::answer(caller, selection.work(), move |caller| {
            let (mut chunk, rest) = selection.load()?;
            match rest {
                Some(rest) => drop(found_rest.set(rest)),
                None => caller.complete(&mut chunk.header),
            }
            Ok(RangeStreamResponse { range_response: Some(chunk) })
        })
        .await?;
        self.rest = rest.get().cloned();
        Ok(Some((chunk, self)))
    }
}

/// The request of the call. Other streams may wait for theirs without a limit.
async fn only_request(caller: &Caller, mut requests: CallRequests) -> Result<Bytes, GrpcStatus> {
    let late = |_| GrpcStatus::new(GrpcCode::DeadlineExceeded, "grpc: the request did not arrive in time");
    let request = timeout(form_time(caller.api.v3.max_request_bytes), requests.next()).await.map_err(late)?;
    request?.ok_or_else(|| GrpcStatus::new(GrpcCode::Internal, "grpc: the call has no request"))
}

/// Refuses what etcd does not stream, with its words. A sort target without an order means ascending, as in `Range`.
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
