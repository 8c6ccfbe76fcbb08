//! Builds the responses whose size depends on the stored data, within the member's memory.
//!
//! A request holds none of that data while it waits, because any number of requests can wait. Responses that
//! are very large or need many disk reads are built on blocking threads, a few at a time, so that the threads
//! that serve clients stay free.

use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::RangeResponse;
use etcd_proto::etcdserverpb::response_op::Response as KvResponse;
use prost::Message;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::caller::Caller;
use crate::api::admission::memory::{ClientMemory, Reservation, with_reservation};
use crate::api::context::ApiContext;
use crate::api::grpc_status::GrpcStatus;
use crate::keyspace::v3::allowance::{Allowance, ResponseFormat};
use crate::keyspace::v3::chunks::{ChunkSelection, RangeCursor};
use crate::keyspace::v3::read::LoadCost;
use crate::keyspace::v3::response::{ResponseSelection, UnloadedResponse};
use crate::keyspace::v3::{Keyspace, V3Error, V3Refusal};
use crate::os::host_memory;
use crate::shared::limits::{
    INLINE_GET_BYTES, INLINE_PROTOBUF_BYTES, INLINE_SELECTION_MEMORY, MAX_FORM_BYTES, MIN_RESPONSE_WAIT,
};

/// The maximum number of keys that the client's own task reads from disk. Larger reads move to a blocking
/// thread.
const INLINE_READS: usize = 16;

/// Returns the unloaded response to a request. It is called again after each wait.
pub(super) type Plan = Arc<dyn Fn(&Keyspace) -> Result<Arc<UnloadedResponse>, V3Error> + Send + Sync>;

/// Whether a response may wait for memory as long as it takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    Read,
    /// After a long wait, the client would assume that its write has failed.
    CompletedWrite,
}

/// The reason why a response was not built.
#[derive(Debug)]
pub(super) enum BuildError {
    Keyspace(V3Error),
    Call(GrpcStatus),
}

impl From<V3Error> for BuildError {
    fn from(error: V3Error) -> BuildError {
        BuildError::Keyspace(error)
    }
}

impl From<GrpcStatus> for BuildError {
    fn from(status: GrpcStatus) -> BuildError {
        BuildError::Call(status)
    }
}

impl BuildError {
    /// Whether the keyspace has refused the response for this reason.
    pub(super) fn is_refusal(&self, reason: V3Refusal) -> bool {
        matches!(self, BuildError::Keyspace(V3Error::Refused(refusal)) if *refusal == reason)
    }
}

impl From<BuildError> for GrpcStatus {
    fn from(error: BuildError) -> GrpcStatus {
        match error {
            BuildError::Keyspace(error) => error.into(),
            BuildError::Call(status) => status,
        }
    }
}

/// The result of one attempt to encode a response.
enum Attempt {
    Encoded(Bytes),
    /// The response can be encoded once this many bytes are reserved.
    Needs(usize),
}

/// Whether loading takes so little time that the task which serves the client can do it.
fn is_inline(caller: &Caller, cost: LoadCost) -> bool {
    let is_copy = caller.json.is_none() && cost.reads == 0;
    let max_bytes = if is_copy { INLINE_PROTOBUF_BYTES } else { INLINE_GET_BYTES };
    cost.bytes <= max_bytes && cost.reads <= INLINE_READS
}

/// Loads and encodes the response that `plan` describes. Waiting for memory has no timeout, and lasts until
/// the client gives up.
///
/// # Errors
/// `plan` failed, the response can never fit, its records cannot be read, or the member is stopping.
pub(super) async fn encode_planned(
    caller: &Caller,
    plan: Plan,
    urgency: Urgency,
) -> Result<Bytes, BuildError> {
    let mut memory = caller.response_memory();
    let mut reservation = Reservation::default();
    loop {
        let attempt = match select_small(caller, &plan).await? {
            Some((response, selection)) if is_inline(caller, selection.cost) => {
                try_encode(caller, (&response, selection), &memory, reservation)?
            }
            small => {
                let bytes = small.map_or(usize::MAX, |(_, selection)| selection.cost.bytes);
                let (owned_caller, plan) = (caller.clone(), Arc::clone(&plan));
                let encode = move || {
                    let (response, selection) =
                        select_large(&owned_caller, &plan, host_memory::response_limit())?;
                    try_encode(&owned_caller, (&response, selection), &memory, reservation)
                };
                // Boxed, so that the futures of small calls stay small.
                Box::pin(run_blocking(&caller.api, bytes, encode)).await??
            }
        };
        match attempt {
            Attempt::Encoded(encoded) => return Ok(encoded),
            Attempt::Needs(bytes) => (memory, reservation) = Box::pin(reserve(caller, bytes, urgency)).await,
        }
    }
}

/// Loads the chunk that `select` finds, and encodes it as the result of `message`. Also returns the rest of
/// the range. `select` is called again after each wait for memory.
///
/// # Errors
/// `select` failed, the records cannot be read, or the member is stopping.
pub(super) async fn encode_chunk<M: Message + 'static>(
    caller: &Caller,
    select: impl Fn(&Keyspace) -> Result<ChunkSelection, V3Refusal>,
    message: fn(&Caller, RangeResponse) -> M,
) -> Result<(Bytes, Option<RangeCursor>), GrpcStatus> {
    let encode = move |caller: &Caller, selection: ChunkSelection| {
        let (chunk, rest) = selection.load()?;
        Ok::<_, GrpcStatus>((caller.serialize(&message(caller, chunk))?, rest))
    };
    let memory = caller.response_memory();
    let mut reservation = Reservation::default();
    loop {
        let selection = select(&caller.shared().machine.read_async().await.keyspace)?;
        let cost = selection.load_cost();
        let needed = if memory.grow(&mut reservation, cost.bytes) {
            let (chunk, rest) = if is_inline(caller, cost) {
                encode(caller, selection)?
            } else {
                let owned_caller = caller.clone();
                run_blocking(&caller.api, cost.bytes, move || encode(&owned_caller, selection)).await??
            };
            if memory.grow(&mut reservation, chunk.len()) {
                return Ok((with_reservation(chunk, reservation), rest));
            }
            chunk.len()
        } else {
            drop(selection);
            cost.bytes
        };

        drop(reservation);
        reservation = memory.reserve(needed).await;
    }
}

/// Checks that the response that `plan` describes could be built, even if it grows by a third.
///
/// # Errors
/// Fails as [`encode_planned`] would.
pub(super) async fn check_planned(caller: &Caller, plan: Plan) -> Result<(), BuildError> {
    if select_small(caller, &plan).await?.is_some() {
        return Ok(());
    }
    let owned_caller = caller.clone();
    let check = move || select_large(&owned_caller, &plan, host_memory::response_limit() / 4 * 3).map(drop);
    Ok(run_blocking(&caller.api, usize::MAX, check).await??)
}

type Selected = (Arc<UnloadedResponse>, ResponseSelection);

/// Selects the records of a response, unless they are too many for the task that serves the client.
async fn select_small(caller: &Caller, plan: &Plan) -> Result<Option<Selected>, V3Error> {
    let machine = caller.shared().machine.read_async().await;
    match select(caller, &machine.keyspace, plan, INLINE_SELECTION_MEMORY) {
        Ok(selected) => Ok(Some(selected)),
        Err(V3Error::Refused(V3Refusal::ResponseTooLarge)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Selects the records of a response on a blocking thread.
fn select_large(caller: &Caller, plan: &Plan, max_memory: usize) -> Result<Selected, V3Error> {
    let machine = caller.shared().machine.read();
    select(caller, &machine.keyspace, plan, max_memory)
}

fn select(caller: &Caller, keyspace: &Keyspace, plan: &Plan, max_memory: usize) -> Result<Selected, V3Error> {
    let format = if caller.json.is_some() { ResponseFormat::JSON } else { ResponseFormat::PROTOBUF };
    let response = plan(keyspace)?;
    let selection = response.select(keyspace, Allowance::new(max_memory, format))?;
    Ok((response, selection))
}

/// Loads and encodes a response if `reservation` can grow to hold it.
fn try_encode(
    caller: &Caller,
    (response, selection): (&UnloadedResponse, ResponseSelection),
    memory: &ClientMemory,
    mut reservation: Reservation,
) -> Result<Attempt, BuildError> {
    // Base64 adds a third.
    let estimate = if caller.json.is_some() { selection.cost.bytes / 3 * 4 } else { selection.cost.bytes };
    if !memory.grow(&mut reservation, estimate) {
        return Ok(Attempt::Needs(estimate));
    }

    let loaded = response.load(selection).map_err(V3Error::from)?;
    let encoded = serialize_kv(caller, loaded)?;
    if !memory.grow(&mut reservation, encoded.len()) {
        return Ok(Attempt::Needs(encoded.len()));
    }
    Ok(Attempt::Encoded(with_reservation(encoded, reservation)))
}

/// Completes the header of a response, and serializes it without reserving memory.
pub(super) fn serialize_kv(caller: &Caller, response: KvResponse) -> Result<Bytes, GrpcStatus> {
    macro_rules! serialize {
        ($message:ident) => {{
            caller.fill_header(&mut $message.header);
            caller.serialize(&$message)
        }};
    }
    match response {
        KvResponse::ResponseRange(mut range) => serialize!(range),
        KvResponse::ResponsePut(mut put) => serialize!(put),
        KvResponse::ResponseDeleteRange(mut delete) => serialize!(delete),
        KvResponse::ResponseTxn(mut txn) => serialize!(txn),
    }
}

/// Waits for the memory of a response, and returns it with its pool. Clients that stop reading may hold all
/// response memory, so after a short wait the response to a write may be charged to request memory instead.
async fn reserve(caller: &Caller, bytes: usize, urgency: Urgency) -> (ClientMemory, Reservation) {
    let reserve_from = |memory: ClientMemory| async move {
        let reservation = memory.reserve(bytes).await;
        (memory, reservation)
    };
    let from_requests = async {
        sleep(MIN_RESPONSE_WAIT).await;
        reserve_from(caller.api.admission.request_memory(caller.from)).await
    };
    let may_use_request_memory = urgency == Urgency::CompletedWrite && bytes <= MAX_FORM_BYTES;
    tokio::select! {
        biased;
        reserved = reserve_from(caller.response_memory()) => reserved,
        reserved = from_requests, if may_use_request_memory => reserved,
    }
}

/// Encodes the result of `read`, which lists data that is in memory. If the response must wait for memory,
/// it is dropped meanwhile, and `read` is called again.
///
/// # Errors
/// `read` or [`Caller::serialize`] failed.
pub(super) async fn encode_listing<M: Message, F: Future<Output = Result<M, GrpcStatus>>>(
    caller: &Caller,
    read: impl Fn() -> F,
) -> Result<Bytes, GrpcStatus> {
    let memory = caller.response_memory();
    let mut reservation = Reservation::default();
    loop {
        let encoded = caller.serialize(&read().await?)?;
        let bytes = encoded.len();
        if memory.grow(&mut reservation, bytes) {
            return Ok(with_reservation(encoded, reservation));
        }
        drop((encoded, reservation));
        reservation = memory.reserve(bytes).await;
    }
}

/// Runs `encode` on a blocking thread to encode a response whose estimated size is `bytes`.
///
/// The real size is known only afterwards. If there is no memory for it, the response is encoded again once
/// there is. As in the v2 API, a request never waits for memory while it holds an encoding permit.
///
/// # Errors
/// `encode` failed, or the member is stopping.
pub(super) async fn encode_blocking(
    api: &ApiContext,
    memory: ClientMemory,
    bytes: usize,
    encode: Arc<dyn Fn() -> Result<Bytes, GrpcStatus> + Send + Sync>,
) -> Result<Bytes, GrpcStatus> {
    let mut needed = bytes;
    loop {
        let mut reservation = memory.reserve(needed).await;
        let encode = Arc::clone(&encode);
        let encoded = run_blocking(api, needed, move || encode()).await??;
        if memory.grow(&mut reservation, encoded.len()) {
            return Ok(with_reservation(encoded, reservation));
        }
        needed = encoded.len();
    }
}

/// Runs `work` on a blocking thread, with an encoding permit for a response of `bytes`.
async fn run_blocking<T: Send + 'static>(
    api: &ApiContext,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, GrpcStatus> {
    let permit = api.admission.large_gets.take(bytes).await;
    let task = spawn_blocking(move || {
        // Hold the permit until the work is done, even if the client has disconnected.
        let _permit = permit;
        work()
    });
    // The task is cancelled only when this member stops.
    task.await.map_err(|_| GrpcStatus::stopped())
}
