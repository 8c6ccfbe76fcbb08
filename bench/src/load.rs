//! The load generator for etcd's v2 API, and the types that all load generators of the `store` benchmark
//! share.
//!
//! The load is closed-loop: each HTTP/1.1 keep-alive connection sends its next request when the previous
//! response is complete. The generator does as little as possible per request, because it shares the CPUs
//! with the server under test.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{timeout, timeout_at};

/// How long to wait for outstanding responses after a measurement ends. A later response fails the
/// measurement.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of keys that each connection uses in turn.
pub(crate) const KEYS: usize = 50;
/// The size of a value in bytes.
pub(crate) const VALUE_BYTES: usize = 128;

/// The kind of request that the connections send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LoadOperation {
    /// Set a key.
    Put,
    /// Read a key from the member's local state.
    Get,
    /// Read a key through raft.
    QuorumGet,
    /// Set a key and wait for its watch event (v3 only).
    Watch,
    /// Replace an object unless it has changed (Kubernetes only).
    Update,
    /// Read a page of a list (Kubernetes only).
    List,
    /// Read a page of keys without their values (Kubernetes only).
    Keys,
}

/// The result of one measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadResult {
    /// Requests answered per second.
    pub(crate) per_second: f64,
    /// Median latency in microseconds.
    pub(crate) p50_us: f64,
    /// 99th percentile of the latency in microseconds.
    pub(crate) p99_us: f64,
}

/// Writes every key that [`run`] reads with the same number of connections. Each key is written through the
/// member that later serves its reads, because a member has applied every write that it has acknowledged.
///
/// # Errors
/// Fails if a connection breaks or a write is refused.
pub(crate) fn fill(targets: &[SocketAddr], connections: usize) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut tasks = JoinSet::new();
        for n in 0..connections {
            let target = targets[n % targets.len()];
            tasks.spawn(async move {
                let mut stream = TcpStream::connect(target).await?;
                let mut buffer = Vec::new();
                for key in 0..KEYS {
                    stream.write_all(&request(LoadOperation::Put, n, key, target)).await?;
                    let done = timeout(RESPONSE_TIMEOUT, read_response(&mut stream, &mut buffer)).await;
                    done.context("no answer")??;
                }
                anyhow::Ok(())
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        Ok(())
    })
}

/// Runs `operation` for `duration` after `warm_up`, on `connections` connections that are assigned to
/// `targets` round-robin.
///
/// # Errors
/// Fails if a connection breaks or a request fails.
pub(crate) fn run(
    targets: &[SocketAddr],
    operation: LoadOperation,
    connections: usize,
    warm_up: Duration,
    duration: Duration,
) -> Result<LoadResult> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (latencies, took) = runtime.block_on(async {
        let begin = Instant::now() + warm_up;
        let end = begin + duration;
        let mut tasks = JoinSet::new();
        for n in 0..connections {
            let target = targets[n % targets.len()];
            // Use one timeout for all requests of a connection. A timer per request would take CPU time from
            // the server.
            let load =
                timeout_at((end + RESPONSE_TIMEOUT).into(), connection(n, target, operation, begin, end));
            tasks.spawn(async move {
                load.await
                    .context("no answer")
                    .and_then(|done| done)
                    .with_context(|| format!("load on {target}"))
            });
        }
        let mut latencies = Vec::new();
        while let Some(done) = tasks.join_next().await {
            latencies.extend(done??);
        }
        anyhow::Ok((latencies, duration))
    })?;
    summary(latencies, took)
}

/// Computes the throughput and the latency percentiles from per-request latencies in microseconds.
///
/// # Errors
/// Fails if `latencies` is empty.
pub(crate) fn summary(mut latencies: Vec<u32>, took: Duration) -> Result<LoadResult> {
    latencies.sort_unstable();
    let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied().map(f64::from);
    let p50 = percentile(50);
    let p99 = percentile(99);
    let (Some(p50_us), Some(p99_us)) = (p50, p99) else { bail!("no request completed in {took:?}") };
    let count = u32::try_from(latencies.len())?;
    Ok(LoadResult { per_second: f64::from(count) / took.as_secs_f64(), p50_us, p99_us })
}

/// Sends requests on one connection. Returns the latencies, in microseconds, of the requests that completed
/// between `begin` and `end`.
async fn connection(
    n: usize,
    target: SocketAddr,
    operation: LoadOperation,
    begin: Instant,
    end: Instant,
) -> Result<Vec<u32>> {
    let mut stream = TcpStream::connect(target).await?;
    stream.set_nodelay(true)?;
    let requests: Vec<Vec<u8>> = (0..KEYS).map(|key| request(operation, n, key, target)).collect();
    let mut latencies = Vec::new();
    let mut buffer = Vec::with_capacity(4096);
    for request in requests.iter().cycle() {
        let sent = Instant::now();
        if sent >= end {
            break;
        }
        stream.write_all(request).await?;
        read_response(&mut stream, &mut buffer).await?;
        let now = Instant::now();
        if now >= begin && now < end {
            latencies.push(u32::try_from((now - sent).as_micros()).unwrap_or(u32::MAX));
        }
    }
    Ok(latencies)
}

fn request(operation: LoadOperation, connection: usize, key: usize, target: SocketAddr) -> Vec<u8> {
    let path = format!("/v2/keys/bench/{connection}/{key}");
    let text = match operation {
        // `store::run` rejects the operations that the v2 load does not support, so they never get here.
        LoadOperation::Put | LoadOperation::Watch | LoadOperation::Update => {
            let body = format!("value={}", "v".repeat(VALUE_BYTES));
            let length = body.len();
            format!(
                "PUT {path} HTTP/1.1\r\nHost: {target}\r\nContent-Type: application/x-www-form-urlencoded\r\n\
                 Content-Length: {length}\r\n\r\n{body}"
            )
        }
        LoadOperation::Get => format!("GET {path} HTTP/1.1\r\nHost: {target}\r\n\r\n"),
        LoadOperation::QuorumGet | LoadOperation::List | LoadOperation::Keys => {
            format!("GET {path}?quorum=true HTTP/1.1\r\nHost: {target}\r\n\r\n")
        }
    };
    text.into_bytes()
}

/// Reads one response, which must be successful.
pub(crate) async fn read_response(stream: &mut (impl AsyncRead + Unpin), buffer: &mut Vec<u8>) -> Result<()> {
    buffer.clear();
    loop {
        if stream.read_buf(buffer).await? == 0 {
            bail!("connection closed mid-response: {}", String::from_utf8_lossy(buffer));
        }
        if is_complete(buffer)? {
            return Ok(());
        }
    }
}

/// Returns whether `bytes` is a complete response. Fails unless the status is 200 or 201.
fn is_complete(bytes: &[u8]) -> Result<bool> {
    let mut headers = [httparse::EMPTY_HEADER; 16];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = head.parse(bytes)? else { return Ok(false) };
    if !matches!(head.code, Some(200 | 201)) {
        bail!("refused: {}", String::from_utf8_lossy(bytes));
    }
    let value = |name: &str| {
        let header = head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        header.map(|header| header.value)
    };
    let body = &bytes[length..];
    match value("content-length") {
        Some(length) => Ok(body.len() >= std::str::from_utf8(length)?.parse()?),
        None if value("transfer-encoding").is_some() => Ok(body.ends_with(b"0\r\n\r\n")),
        None => bail!("the response has no length: {}", String::from_utf8_lossy(bytes)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn response_is_complete_only_with_its_entire_body() {
        let whole = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc";
        assert!(is_complete(whole).unwrap());
        assert!(!is_complete(&whole[..whole.len() - 1]).unwrap());
        assert!(!is_complete(b"HTTP/1.1 200 OK\r\nCont").unwrap());
        assert!(
            is_complete(b"HTTP/1.1 201 Created\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n")
                .unwrap()
        );
        assert!(is_complete(b"HTTP/1.1 500 no\r\n\r\n").is_err());
    }

    #[test]
    fn percentiles_are_taken_from_all_requests() {
        let out = summary((1..=100).rev().collect(), Duration::from_secs(2)).unwrap();
        assert!((out.per_second - 50.0).abs() < 1e-9 && (out.p50_us - 51.0).abs() < 1e-9, "{out:?}");
        assert!((out.p99_us - 100.0).abs() < 1e-9, "{out:?}");
        assert!(summary(Vec::new(), Duration::from_secs(1)).is_err());
    }
}
