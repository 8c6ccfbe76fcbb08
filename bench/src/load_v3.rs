//! The `store` benchmark's load generator for etcd's v3 API. Each client sends its next pre-encoded gRPC
//! request when the previous response is complete. Up to [`CLIENTS_PER_CONNECTION`] clients share a
//! connection, like the clients within one process.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use h2::client::SendRequest;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::grpc::{call_encoded, connect, frame};
use crate::load::{KEYS, LoadOperation, LoadResult, RESPONSE_TIMEOUT, VALUE_BYTES, summary};
use crate::watcher::BenchWatcher;

/// The number of clients that share a connection when there are more than 64 clients.
const CLIENTS_PER_CONNECTION: usize = 10;

/// Writes every key that [`run`] reads with the same number of clients.
///
/// # Errors
/// Fails if a connection breaks or a write is refused.
pub(crate) fn fill(targets: &[SocketAddr], clients: usize) -> Result<()> {
    in_parallel(targets, clients, move |n, connection| async move {
        for request in requests(LoadOperation::Put, n) {
            call_encoded(&connection, path(LoadOperation::Put), request).await?;
        }
        Ok(Vec::new())
    })
    .map(drop)
}

/// Runs `operation` for `duration` after `warm_up`, with `clients` clients that are assigned to `targets`
/// round-robin.
///
/// # Errors
/// Fails if a connection breaks or a request fails.
pub(crate) fn run(
    targets: &[SocketAddr],
    operation: LoadOperation,
    clients: usize,
    warm_up: Duration,
    duration: Duration,
) -> Result<LoadResult> {
    let begin = Instant::now() + warm_up;
    let end = begin + duration;
    let latencies = in_parallel(targets, clients, move |n, connection| async move {
        let load = async {
            let mut watcher = match operation {
                // `0` follows `/` in ASCII, so the range covers exactly this client's prefix.
                LoadOperation::Watch => {
                    let key = format!("bench/{n}/");
                    let range_end = format!("bench/{n}0");
                    Some(BenchWatcher::start(&connection, key, range_end).await?)
                }
                _ => None,
            };
            let requests = requests(operation, n);
            let mut latencies = Vec::new();
            for request in requests.iter().cycle() {
                let sent = Instant::now();
                if sent >= end {
                    break;
                }
                let response = call_encoded(&connection, path(operation), request.clone());
                let now = if let Some(watcher) = &mut watcher {
                    let event = async {
                        watcher.changed().await?;
                        Ok(Instant::now())
                    };
                    // The response and the event can arrive in either order. Wait for both, and use the time
                    // of the event.
                    tokio::try_join!(response, event)?.1
                } else {
                    response.await?;
                    Instant::now()
                };
                if now >= begin && now < end {
                    latencies.push(u32::try_from((now - sent).as_micros()).unwrap_or(u32::MAX));
                }
            }
            anyhow::Ok(latencies)
        };
        timeout_at((end + RESPONSE_TIMEOUT).into(), load).await.context("no answer")?
    })?;
    summary(latencies, duration)
}

/// Runs `clients` instances of `client` concurrently on shared connections, and returns all their latencies.
fn in_parallel<F>(
    targets: &[SocketAddr],
    clients: usize,
    client: impl Fn(usize, SendRequest<Bytes>) -> F,
) -> Result<Vec<u32>>
where
    F: Future<Output = Result<Vec<u32>>> + Send + 'static,
{
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let per_connection = if clients > 64 { CLIENTS_PER_CONNECTION } else { 1 };
        let mut tasks = JoinSet::new();
        for first in (0..clients).step_by(per_connection) {
            let target = targets[first / per_connection % targets.len()];
            let sender = connect(target).await?;
            for n in first..clients.min(first + per_connection) {
                let running = client(n, sender.clone());
                tasks.spawn(async move { running.await.with_context(|| format!("load on {target}")) });
            }
        }
        let mut all = Vec::new();
        while let Some(done) = tasks.join_next().await {
            all.extend(done??);
        }
        Ok(all)
    })
}

fn path(operation: LoadOperation) -> &'static str {
    match operation {
        LoadOperation::Put | LoadOperation::Watch | LoadOperation::Update => "/etcdserverpb.KV/Put",
        LoadOperation::Get | LoadOperation::QuorumGet | LoadOperation::List | LoadOperation::Keys => {
            "/etcdserverpb.KV/Range"
        }
    }
}

/// Encodes one request for each key of `client`.
fn requests(operation: LoadOperation, client: usize) -> Vec<Bytes> {
    let request = |key| {
        let key = Bytes::from(format!("bench/{client}/{key}"));
        match operation {
            LoadOperation::Put | LoadOperation::Watch | LoadOperation::Update => {
                let value = vec![b'v'; VALUE_BYTES].into();
                frame(&PutRequest { key, value, ..PutRequest::default() })
            }
            LoadOperation::Get | LoadOperation::QuorumGet | LoadOperation::List | LoadOperation::Keys => {
                let serializable = operation == LoadOperation::Get;
                frame(&RangeRequest { key, serializable, ..RangeRequest::default() })
            }
        }
    };
    (0..KEYS).map(request).collect()
}
