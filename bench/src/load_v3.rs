//! The load generator for etcd's v3 API: gRPC requests that are encoded once, each client sends its next one when the last
//! answer is complete. Up to [`SHARING`] clients share a connection, as those of one process do.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use h2::client::SendRequest;
use http::Request;
use prost::Message;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::load::{KEYS, LoadOperation, LoadResult, REQUEST_LIMIT, VALUE_BYTES, summary};
use crate::watcher::{BenchWatcher, PREFIX_BYTES};

/// Clients on one connection, where there are more than 64.
const SHARING: usize = 10;
/// This leaves the server no reason to wait.
const WINDOW_BYTES: u32 = 16 << 20;

/// Writes every key that [`run`] reads with the same number of clients.
///
/// # Errors
/// When a connection breaks or a write is refused.
pub(crate) fn fill(targets: &[SocketAddr], clients: usize) -> Result<()> {
    in_parallel(targets, clients, move |n, connection| async move {
        for request in requests(LoadOperation::Put, n) {
            ask(&connection, path(LoadOperation::Put), request).await?;
        }
        Ok(Vec::new())
    })
    .map(drop)
}

/// Runs `operation` for `length` after `warm_up`, with `clients` clients dealt out to `targets` in turn.
///
/// # Errors
/// When a connection breaks or an answer is not a success.
pub(crate) fn run(
    targets: &[SocketAddr],
    operation: LoadOperation,
    clients: usize,
    warm_up: Duration,
    length: Duration,
) -> Result<LoadResult> {
    let begin = Instant::now() + warm_up;
    let end = begin + length;
    let latencies = in_parallel(targets, clients, move |n, connection| async move {
        let load = async {
            let mut watcher = match operation {
                // Up to the character after the slash.
                LoadOperation::Watch => {
                    let (key, range_end) = (format!("bench/{n}/"), format!("bench/{n}0"));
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
                let asked = ask(&connection, path(operation), request.clone());
                let now = if let Some(watcher) = &mut watcher {
                    let told = async {
                        watcher.changed().await?;
                        Ok(Instant::now())
                    };
                    // Whichever comes first.
                    tokio::try_join!(asked, told)?.1
                } else {
                    asked.await?;
                    Instant::now()
                };
                if now >= begin && now < end {
                    latencies.push(u32::try_from((now - sent).as_micros()).unwrap_or(u32::MAX));
                }
            }
            anyhow::Ok(latencies)
        };
        timeout_at((end + REQUEST_LIMIT).into(), load).await.context("no answer")?
    })?;
    summary(latencies, length)
}

/// Runs `client` once for each client, on connections that they share; returns what all of them give.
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
        let sharing = if clients > 64 { SHARING } else { 1 };
        let mut tasks = JoinSet::new();
        for first in (0..clients).step_by(sharing) {
            let target = targets[first / sharing % targets.len()];
            let sender = connect(target).await?;
            for n in first..clients.min(first + sharing) {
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

/// Opens a connection, which lasts as long as the runtime.
pub(crate) async fn connect(target: SocketAddr) -> Result<SendRequest<Bytes>> {
    let stream = TcpStream::connect(target).await?;
    stream.set_nodelay(true)?;
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (sender, connection) = builder.handshake::<_, Bytes>(stream).await?;
    tokio::spawn(connection);
    Ok(sender)
}

fn path(operation: LoadOperation) -> &'static str {
    match operation {
        LoadOperation::Put | LoadOperation::Watch | LoadOperation::Update => "/etcdserverpb.KV/Put",
        LoadOperation::Get | LoadOperation::QuorumGet | LoadOperation::List | LoadOperation::Keys => {
            "/etcdserverpb.KV/Range"
        }
    }
}

/// A message as gRPC sends it.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode(&mut frame).expect("a buffer grows");
    frame.freeze()
}

/// The requests of one client, one for each of its keys.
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

/// The head of a call.
pub(crate) fn post(path: &str) -> http::Result<Request<()>> {
    Request::post(format!("http://bench{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
}

/// Makes a call and decodes its answer.
pub(crate) async fn call<A: Message + Default>(
    connection: &SendRequest<Bytes>,
    path: &str,
    request: &impl Message,
) -> Result<A> {
    let mut pieces = Vec::new();
    exchange(connection, path, frame(request), |piece| pieces.push(piece)).await?;
    Ok(A::decode(Bytes::from(pieces.concat()).slice(PREFIX_BYTES..))?)
}

/// Sends a request, of whose answer only the success matters.
async fn ask(connection: &SendRequest<Bytes>, path: &str, frame: Bytes) -> Result<()> {
    exchange(connection, path, frame, drop).await
}

/// Sends a request and hands over the pieces of its answer, which must be a success.
async fn exchange(
    connection: &SendRequest<Bytes>,
    path: &str,
    frame: Bytes,
    mut take: impl FnMut(Bytes),
) -> Result<()> {
    let mut connection = connection.clone().ready().await?;
    let (answer, mut stream) = connection.send_request(post(path)?, false)?;
    stream.send_data(frame, true)?;
    let answer = answer.await?;
    let status = |headers: &http::HeaderMap| {
        let text =
            |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        text("grpc-status").map(|status| (status, text("grpc-message").unwrap_or_default()))
    };
    let mut ended = status(answer.headers());
    let mut body = answer.into_body();
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let data = data?;
        bytes += data.len();
        body.flow_control().release_capacity(data.len())?;
        take(data);
    }
    if let Some(trailers) = body.trailers().await? {
        ended = status(&trailers);
    }
    let Some((status, message)) = ended else { bail!("an answer without a status") };
    ensure!(status == "0" && bytes > 5, "refused: status {status}, {message}");
    Ok(())
}
