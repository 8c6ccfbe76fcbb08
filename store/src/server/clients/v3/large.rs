//! Encodes large responses on blocking threads, a few at a time, so that the threads that serve clients stay free.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::server::clients::api::ApiContext;
use crate::server::clients::grpc_status::{GrpcCode, GrpcStatus};
use crate::server::clients::memory::holding_memory;
use crate::server::clock::{now, time_until};

/// Encodes a response whose size is estimated. The real size is known only afterwards; if there is no memory for it, it is encoded
/// again once there is. As in the v2 API, the holder of a permit never waits.
///
/// # Errors
/// Those of `make`; there is no turn or no memory in time.
pub(super) async fn make_apart(
    api: &ApiContext,
    from: SocketAddr,
    bytes: usize,
    make: impl Fn() -> Result<Bytes, GrpcStatus> + Send + Sync + 'static,
) -> Result<Bytes, GrpcStatus> {
    let busy = |_| {
        let text = "etcdserver: too many requests: too many large answers are made at the same time";
        GrpcStatus::new(GrpcCode::ResourceExhausted, text)
    };
    let by = now() + api.handle.timeout();
    let memory = api.admission.answers(from);
    let (make, mut needed) = (Arc::new(make), bytes);
    loop {
        let mut share = timeout(time_until(by), memory.reserve(needed)).await.map_err(busy)?;
        let turn = api.admission.large_gets.take(needed);
        let turn = timeout(time_until(by), turn).await.map_err(busy)?;
        let make = Arc::clone(&make);
        let making = spawn_blocking(move || {
            // Held until the work is done, even if the client has gone.
            let _turn = turn;
            make()
        });
        // The task is cancelled only when this member stops.
        let stopped = |_| GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: server stopped");
        let made = making.await.map_err(stopped)??;
        if memory.grow(&mut share, made.len()) {
            return Ok(holding_memory(made, share));
        }
        needed = made.len();
    }
}
