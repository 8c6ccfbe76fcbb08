//! Encodes the response to a `GET` below `/v2/keys`. Large responses are encoded on a blocking thread.
//!
//! A `GET` holds the lock on the state only while it finds the node, and then encodes a reference-counted
//! copy of the subtree. A response of up to [`INLINE_GET_BYTES`] is encoded by the task that serves the
//! client, because handing it to another thread would cost more. Encoding a large response can take seconds,
//! during which the thread would serve no other client, so large responses run on blocking threads, a few at
//! a time. A request holds no part of the tree while it waits for a permit or for memory.

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;

use crate::api::admission::memory::{ClientMemory, Reservation, with_reservation};
use crate::api::context::ApiContext;
use crate::keyspace::v2::FrozenNode;
use crate::os::host_memory;
use crate::shared::handle::MemberHandle;
use crate::shared::limits::INLINE_GET_BYTES;
use crate::wire::v2::{self, ApiError};
use crate::wire::v2_request::Get;

const TOO_LARGE: &str =
    "the response is too large for this member's memory: get one directory at a time, without `recursive`";

/// Either the tree's index and the response body, or the number of bytes that must be reserved first.
type BodyOrSize = Result<(u64, Bytes), usize>;

/// Returns the tree's index and the response body, which holds its reservation in `memory`. A large response
/// waits for memory without a timeout, until its client gives up.
///
/// # Errors
/// The tree's error, for example if the key does not exist, or the response is too large for this member.
pub(in crate::api) async fn encode_node(
    api: &ApiContext,
    memory: &ClientMemory,
    get: &Get,
) -> Result<(u64, Bytes), ApiError> {
    let handle = &api.handle;
    let large_gets = &api.admission.large_gets;
    let mut reservation = Reservation::default();
    loop {
        let (index, node) = handle.read_node(get)?;
        let size = v2::get_size_within(&node, large_gets.smallest_class_limit());
        let encoded = if let Some(size) = size.filter(|&size| size <= INLINE_GET_BYTES) {
            try_encode((index, &node), size, handle.shared().leader_now_ns(), memory, reservation)?
        } else {
            drop(node);
            let permit = large_gets.take(size.unwrap_or(usize::MAX)).await;
            encode_blocking(handle.clone(), memory.clone(), get.clone(), reservation, permit).await?
        };
        let needed = match encoded {
            Ok(encoded) => return Ok(encoded),
            Err(needed) => needed,
        };
        reservation = memory.reserve(needed).await;
    }
}

/// Reads the node and encodes the response on a blocking thread. The permit is held until that ends, even if
/// the client has disconnected.
async fn encode_blocking(
    handle: MemberHandle,
    memory: ClientMemory,
    get: Get,
    reservation: Reservation,
    permit: Option<OwnedSemaphorePermit>,
) -> Result<BodyOrSize, ApiError> {
    let task = spawn_blocking(move || {
        let _permit = permit;
        let (index, node) = handle.read_node(&get)?;
        try_encode((index, &node), v2::get_size(&node), handle.shared().leader_now_ns(), &memory, reservation)
    });
    // The task is cancelled only when this member stops.
    task.await.unwrap_or_else(|_| Err(ApiError::raft("etcdserver: server stopped")))
}

/// Encodes a response of about `size` bytes if `reservation` can grow to hold it.
fn try_encode(
    (index, node): (u64, &FrozenNode),
    size: usize,
    now_ns: i64,
    memory: &ClientMemory,
    mut reservation: Reservation,
) -> Result<BodyOrSize, ApiError> {
    let max_bytes = host_memory::response_limit();
    if size > max_bytes {
        return Err(ApiError::busy(TOO_LARGE));
    }
    if !memory.grow(&mut reservation, size) {
        return Ok(Err(size));
    }

    // Escapes can make the body several times larger than its estimate.
    let body = v2::get_body(node, size, max_bytes, now_ns).ok_or_else(|| ApiError::busy(TOO_LARGE))?;
    if !memory.grow(&mut reservation, body.len()) {
        return Ok(Err(body.len()));
    }
    Ok(Ok((index, with_reservation(body, reservation))))
}

#[cfg(test)]
#[path = "get_tests.rs"]
mod tests;
