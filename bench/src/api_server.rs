//! The load generator for `store --api kubernetes`. It simulates one Kubernetes API server per store member,
//! each with one connection. The servers update objects with compare-and-swap transactions, watch all
//! objects, and list them in pages.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::response_op::Response;
use etcd_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use h2::client::SendRequest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::grpc::{call, connect};
use crate::load::{LoadOperation, LoadResult, RESPONSE_TIMEOUT, summary};
use crate::watcher::BenchWatcher;

pub(crate) const OBJECTS: usize = 5000;
pub(crate) const OBJECT_BYTES: usize = 2000;
/// The page size that kubectl and the controllers request.
pub(crate) const PAGE: i64 = 500;
const PREFIX: &str = "/registry/pods/";
const PREFIX_END: &str = "/registry/pods0";
const FILLING_CLIENTS: usize = 64;

type Connection = SendRequest<Bytes>;

/// A simulated Kubernetes object and the last revision that its client has seen, which is 0 before the object
/// exists.
pub(crate) struct Object {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
}

/// Returns the objects that client `n` updates.
fn objects(n: usize, clients: usize) -> Vec<Object> {
    let object = |at| Object { key: format!("{PREFIX}namespace-{}/pod-{at}", at % 50).into(), revision: 0 };
    (n..OBJECTS).step_by(clients).map(object).collect()
}

/// Writes all objects.
///
/// # Errors
/// Fails if a connection breaks or a write is refused.
pub(crate) fn fill(targets: &[SocketAddr], _clients: usize) -> Result<()> {
    with_connections(targets, async |connections| {
        let mut tasks = JoinSet::new();
        for (n, connection) in (0..FILLING_CLIENTS).zip(connections.into_iter().cycle()) {
            tasks.spawn(async move {
                for mut object in objects(n, FILLING_CLIENTS) {
                    update(&connection, &mut object).await?;
                }
                anyhow::Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    })
}

/// Runs `operation` for `duration` after `warm_up`. The measured time includes the time that the watches need
/// to catch up afterwards.
///
/// # Errors
/// Fails if a connection breaks, a request fails, or a list or a watch is incomplete.
pub(crate) fn run(
    targets: &[SocketAddr],
    operation: LoadOperation,
    clients: usize,
    warm_up: Duration,
    duration: Duration,
) -> Result<LoadResult> {
    let measure = async |connections: Vec<Connection>| {
        let mut watches = Vec::new();
        for connection in &connections {
            // Do a linearizable read first. Otherwise a lagging member would send the objects' creation
            // events to the watch.
            page(connection, None, false).await?;
            watches.push(watch_objects(connection).await?);
        }
        let mut tasks = JoinSet::new();
        // Each client learns its objects' revisions first, so that no measured update fails.
        for (n, connection) in (0..clients).zip(connections.into_iter().cycle()) {
            tasks.spawn(async move {
                let mut objects = objects(n, clients);
                for object in objects.iter_mut().filter(|_| operation == LoadOperation::Update) {
                    ensure!(!try_update(&connection, object, Bytes::new()).await?, "an object is missing");
                }
                Ok((connection, objects))
            });
        }
        let ready = tasks.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        let begin = Instant::now() + warm_up;
        let mut tasks = JoinSet::new();
        for (connection, objects) in ready {
            tasks.spawn(client(connection, operation, objects, begin, begin + duration));
        }
        let mut latencies = Vec::new();
        let mut last_revision = 0;
        for done in tasks.join_all().await {
            let (client_latencies, revision) = done?;
            latencies.extend(client_latencies);
            last_revision = last_revision.max(revision);
        }
        let ended = Instant::now();
        for mut last_seen in watches {
            last_seen.wait_for(|revision| *revision >= last_revision).await.context("a watch has failed")?;
        }
        summary(latencies, duration + ended.elapsed())
    };
    let limit = warm_up + duration + 3 * RESPONSE_TIMEOUT;
    with_connections(targets, async |all| timeout(limit, measure(all)).await.context("no answer")?)
}

fn with_connections<T>(
    targets: &[SocketAddr],
    work: impl AsyncFnOnce(Vec<Connection>) -> Result<T>,
) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut connections = Vec::new();
        for target in targets {
            connections.push(connect(*target).await?);
        }
        work(connections).await
    })
}

/// Returns the latencies between `begin` and `end` in microseconds, and the last revision that this client
/// has written.
async fn client(
    connection: Connection,
    operation: LoadOperation,
    mut objects: Vec<Object>,
    begin: Instant,
    end: Instant,
) -> Result<(Vec<u32>, i64)> {
    let mut latencies = Vec::new();
    let mut last_revision = 0;
    let mut next_page = None;
    for at in (0..objects.len()).cycle() {
        let sent = Instant::now();
        if sent >= end {
            break;
        }
        if operation == LoadOperation::Update {
            update(&connection, &mut objects[at]).await?;
            last_revision = objects[at].revision;
        } else {
            next_page = page(&connection, next_page, operation == LoadOperation::Keys).await?;
        }
        let now = Instant::now();
        if now >= begin && now < end {
            latencies.push(u32::try_from((now - sent).as_micros()).unwrap_or(u32::MAX));
        }
    }
    Ok((latencies, last_revision))
}

/// Watches all objects with their previous values, as the API server's watch cache does. The returned channel
/// holds the latest revision received. It closes if an event is missing or has no previous value.
async fn watch_objects(connection: &Connection) -> Result<watch::Receiver<i64>> {
    let key = PREFIX.into();
    let range_end = PREFIX_END.into();
    let create = WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
    let mut watcher = BenchWatcher::create(connection, create).await?;
    let (sender, receiver) = watch::channel(0);
    tokio::spawn(async move {
        while let Ok(response) = watcher.next().await {
            for event in response.events {
                let before = *sender.borrow();
                let revision = event.kv.map_or(0, |kv| kv.mod_revision);
                if event.prev_kv.is_none() || before != 0 && revision != before + 1 {
                    return;
                }
                sender.send_replace(revision);
            }
        }
    });
    Ok(receiver)
}

async fn update(connection: &Connection, object: &mut Object) -> Result<()> {
    // Use pseudo-random data, because a compressing log would shrink a repeated byte to almost nothing.
    while !try_update(connection, object, pseudo_random_value(object.revision).into()).await? {}
    Ok(())
}

/// Writes the object if it has not changed, and reads it otherwise. Returns whether it was written.
pub(crate) async fn try_update(connection: &Connection, object: &mut Object, value: Bytes) -> Result<bool> {
    let key = || object.key.clone();
    let guard = Compare {
        key: key(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(object.revision)),
        ..Compare::default()
    };
    let put = Request::RequestPut(PutRequest { key: key(), value, ..PutRequest::default() });
    let get = Request::RequestRange(RangeRequest { key: key(), ..RangeRequest::default() });
    let [success, failure] = [put, get].map(|request| vec![RequestOp { request: Some(request) }]);
    let request = TxnRequest { compare: vec![guard], success, failure };
    let response: TxnResponse = call(connection, "/etcdserverpb.KV/Txn", &request).await?;
    object.revision = match response.responses.first().and_then(|op| op.response.as_ref()) {
        Some(Response::ResponsePut(_)) => response.header.context("no header")?.revision,
        Some(Response::ResponseRange(found)) => found.kvs.first().map_or(0, |kv| kv.mod_revision),
        _ => bail!("unexpected response to an update: {response:?}"),
    };
    Ok(response.succeeded)
}

fn pseudo_random_value(seed: i64) -> Vec<u8> {
    // This is a linear congruential generator with Knuth's MMIX multiplier.
    let next = |state: &i64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let mut bytes = Vec::with_capacity(OBJECT_BYTES);
    for word in std::iter::successors(Some(seed), next).take(OBJECT_BYTES / 8) {
        bytes.extend(word.to_le_bytes());
    }
    bytes
}

/// Reads a page, the first one unless `request` is given. Returns the request for the next one, at the same
/// revision.
async fn page(
    connection: &Connection,
    request: Option<RangeRequest>,
    keys_only: bool,
) -> Result<Option<RangeRequest>> {
    let key = PREFIX.into();
    let range_end = PREFIX_END.into();
    let request =
        request.unwrap_or(RangeRequest { key, range_end, limit: PAGE, keys_only, ..RangeRequest::default() });
    let response: RangeResponse = call(connection, "/etcdserverpb.KV/Range", &request).await?;
    ensure!(i64::try_from(response.kvs.len()) == Ok(PAGE), "a page has {} objects", response.kvs.len());
    let Some(last) = response.kvs.last().filter(|_| response.more) else { return Ok(None) };
    let key = [&last.key[..], &[0]].concat().into();
    let revision =
        if request.revision == 0 { response.header.context("no header")?.revision } else { request.revision };
    Ok(Some(RangeRequest { key, revision, ..request }))
}
