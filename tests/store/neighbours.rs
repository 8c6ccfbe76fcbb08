//! Noisy-neighbour tests for the store. A healthy client runs alongside a greedy client from the same
//! address, at each limit that can be reached without waiting for a timeout.
//!
//! Small requests must be answered while the greedy client holds its resources. Large requests may have to
//! wait, but must never be rejected.

use std::any::Any;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt as _};
use nix::sys::signal::Signal;
use prost_reflect::prost::Message;
use serde_json::json;
use store_client::v3::Client;
use store_client::v3::proto::etcdserverpb::kv_client::KvClient;
use store_client::v3::proto::etcdserverpb::lease_client::LeaseClient;
use store_client::v3::proto::etcdserverpb::watch_client::WatchClient;
use store_client::v3::proto::etcdserverpb::watch_request::RequestUnion;
use store_client::v3::proto::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use store_client::v3::proto::v3lockpb::{LockRequest, lock_client::LockClient};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::Streaming;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::h2::{self, H2};
use weft_tests::http::Request;
use weft_tests::memory_group::MemoryGroup;
use weft_tests::raw::RawConnection;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::metrics::metrics;
use crate::v3_streams::long_timeout_client;

const FORM: &str = "application/x-www-form-urlencoded";
const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// A size that counts against the memory budgets, but fits in the socket buffers while the member is not
/// reading.
const LARGE: usize = 20 << 10;
/// A file descriptor limit that allows 696 connections, 522 watch streams and 1,392 requests.
const FILES: u32 = 1024;

/// The connections of a greedy client.
type HeldConnections = Box<dyn Any>;
/// A greedy client. It reaches a limit, checks the member's response, and returns its open connections.
type GreedyClient = fn(&mut Fixture) -> Result<HeldConnections>;

/// Each limit, a client that reaches it, and whether large requests have to wait for that client.
const LIMITS: [(&str, GreedyClient, bool); 11] = [
    ("the size of a request", too_large, false),
    ("memory for requests", unfinished_forms, true),
    ("waiting requests on a connection", too_many_waiting, false),
    ("memory for answers", unread_responses, false),
    ("requests", too_many_requests, false),
    ("streams", too_many_streams, false),
    ("v3 watches", too_many_watches, false),
    ("unread changes", unread_changes, false),
    ("unread events", unread_events, false),
    ("pending renewals", unread_renewals, false),
    ("resets", endless_resets, false),
];

#[test]
fn a_healthy_client_is_served_beside_a_greedy_one() -> Result<()> {
    for (limit, greedy, blocks_large_writes) in LIMITS {
        check_healthy_client(Fixture::new()?, greedy, blocks_large_writes)
            .with_context(|| format!("at the limit on {limit}"))?;
    }
    Ok(())
}

/// With 256 MiB of memory, a member allows 32 MiB for all watchers of an API together, and grants large
/// HTTP/2 windows to 16 connections.
#[test]
#[ignore = "needs root: tests/run"]
fn a_healthy_client_is_served_beside_those_that_fill_all_queues_and_windows() -> Result<()> {
    for greedy in [all_unread_changes, all_unread_events, all_windows] {
        let group = MemoryGroup::new(256 << 20)?;
        let dir = tempfile::tempdir()?;
        check_healthy_client(
            Fixture::with_program(group.program(&Server::Weft.program()?, dir.path())?)?,
            greedy,
            false,
        )?;
    }
    Ok(())
}

/// Runs `greedy`, and checks that a healthy client is served meanwhile. If `blocks_large_writes` is set,
/// large writes must wait until the greedy client disconnects.
fn check_healthy_client(mut fixture: Fixture, greedy: GreedyClient, blocks_large_writes: bool) -> Result<()> {
    let endpoint = fixture.endpoint;
    let large = "v".repeat(LARGE);
    endpoint.set("/large", &large)?;
    fixture.put("large", LARGE)?;
    fixture.put("replaced", LARGE)?;
    // Like etcd's clients, the healthy client uses one connection for everything.
    let healthy = fixture.client()?;
    let mut watch = fixture.watch(&healthy, [b"small".to_vec()])?;
    ensure!(fixture.next(&mut watch)?.created);

    let held = greedy(&mut fixture)?;
    let put = |key: &str, value: &str| json!({"key": encoded(key), "value": encoded(value)});
    let puts: Vec<_> =
        (0..100).map(|n| json!({"request_put": put(&n.to_string(), "a small value")})).collect();
    let form = format!("value={large}");
    let writes = [
        request("PUT /v2/keys/a", &form),
        format!(
            "{}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{form}\r\n0\r\n\r\n",
            head("PUT /v2/keys/b"),
            form.len()
        ),
        request("POST /v3/kv/put", &put("a", &large).to_string()),
    ];
    let reads = [
        request("GET /v2/keys/large", ""),
        request("POST /v3/kv/range", &json!({"key": encoded("large")}).to_string()),
    ];
    let open = |request: &String| RawConnection::open(endpoint.address, request.as_bytes());
    let mut waiting = writes.iter().chain(&reads).map(open).collect::<Result<Vec<_>>>()?;

    let mut v2_watch = open(&request("GET /v2/keys/small?wait=true", ""))?;
    ensure!(v2_watch.head(TIMEOUT)?.starts_with("HTTP/1.1 200"));
    endpoint.set("/small", "v")?;
    v2_watch.read_until(TIMEOUT, |output| output.ends_with(b"\r\n0\r\n\r\n"))?;
    ensure!(endpoint.value("/small", true)? == "v");
    // This transaction is small on the wire, but large once it is parsed.
    let txn = endpoint.send(&post("/v3/kv/txn", &json!({"success": puts}).to_string()))?;
    ensure!(txn.status == 200, "{}", txn.text());
    let mut new_watch = fixture.watch(&healthy, [b"small".to_vec()])?;
    ensure!(!fixture.next(&mut new_watch)?.canceled);
    fixture.run(fixture.puts(&healthy, "small", 1, 1))???;
    ensure!(fixture.next(&mut watch)?.events.len() == 1 && fixture.next(&mut new_watch)?.events.len() == 1);
    fixture.renew(&healthy)?;
    // A completed write is answered, even if its answer is large.
    let replace = PutRequest { key: "replaced".into(), prev_kv: true, ..PutRequest::default() };
    let replaced = fixture.run(KvClient::new(healthy.channel()).put(replace))??.into_inner();
    ensure!(replaced.prev_kv.is_some_and(|before| before.value.len() == LARGE));
    fixture.assert_no_client_was_closed()?;
    for write in waiting.iter().take(writes.len()).filter(|_| blocks_large_writes) {
        ensure!(write.is_quiet()?, "a large write has not waited: {}", write.peek()?);
    }

    drop(held);
    for client in &mut waiting {
        let head = client.head(TIMEOUT)?;
        ensure!(head.starts_with("HTTP/1.1 20"), "{head}");
    }
    Ok(())
}

/// No write completes while the follower is stopped. One address may have 2,048 small writes pending, and
/// 48 MiB of large ones.
#[test]
fn writes_beyond_the_limit_wait_and_small_ones_pass_large_ones() -> Result<()> {
    const PENDING: &str = "etcd_server_proposals_pending";
    let mut cluster = Cluster::on_loopback(Server::Weft, 2)?;
    // This member remains the leader for a minute without its follower.
    let leader = cluster.start_with_stable_leader()?;
    let mut fixture =
        Fixture { endpoint: cluster.members[leader].endpoint(), cluster, runtime: Runtime::new()? };
    wait_for("the v3 API", TIMEOUT, || fixture.put("first", 1))?;
    let endpoint = fixture.endpoint;
    let pending = |count: u32| {
        wait_for(&format!("{count} pending writes"), TIMEOUT, || {
            let now = metrics(&endpoint)?[PENDING];
            ensure!(now.total_cmp(&count.into()).is_eq(), "{now}");
            Ok(())
        })
    };
    let greedy = fixture.client()?;
    let healthy = fixture.client()?;
    fixture.cluster.members[1 - leader].process()?.signal(Signal::SIGSTOP)?;

    let large = fixture.puts(&greedy, "large", 56, (1 << 20) - 100);
    pending(48)?;
    fixture.cluster.members[leader]
        .process()?
        .wait_for_log("a write is waiting for earlier writes", TIMEOUT)?;
    let passing = fixture.puts(&healthy, "healthy", 1, 1);
    pending(48 + 1)?;
    let small = fixture.puts(&greedy, "small", 3000, 1);
    pending(48 + 2048)?;
    let waiting = [1, LARGE].map(|bytes| fixture.puts(&healthy, "healthy", 1, bytes));
    let mut v2 =
        RawConnection::open(endpoint.address, request("PUT /v2/keys/healthy", "value=v").as_bytes())?;
    ensure!(endpoint.get("/v2/keys/")?.status == 200, "reads must still be served");

    fixture.cluster.members[1 - leader].process()?.signal(Signal::SIGCONT)?;
    ensure!(fixture.run(passing)??? < fixture.run(large)???, "a small write has waited for large ones");
    for writes in waiting.into_iter().chain([small]) {
        fixture.run(writes)???;
    }
    ensure!(v2.head(TIMEOUT)?.starts_with("HTTP/1.1 201"));
    Ok(())
}

/// With a single shared queue, the greedy connection's reads would come first, and would hold the memory
/// until their streams are reset.
#[test]
fn connections_that_wait_take_turns() -> Result<()> {
    let mut fixture = Fixture::new()?;
    // Small enough to be encoded inline, so that a read is in the queue before the next request is answered.
    fixture.endpoint.set("/read", &"v".repeat(60 << 10))?;
    let held = unread_responses(&mut fixture)?;
    let waiting = |reads: usize| {
        let mut client = H2::open(fixture.endpoint.address, 0)?;
        // This response takes the connection's place in the overflow, so that the others have to wait.
        client.get("/v2/keys/read")?;
        client.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?;
        (0..reads).try_for_each(|_| client.get("/v2/keys/read").map(drop))?;
        let last = client.get("/version")?;
        client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, last))?;
        anyhow::Ok(client)
    };
    let _greedy = waiting(400)?;
    let mut healthy = waiting(1)?;
    drop(held);
    ensure!(healthy.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?.status()? == 200);
    fixture.assert_no_client_was_closed()
}

#[test]
fn hung_programs_do_not_delay_large_events_for_others_on_their_host() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let create = framed(&create_watch(b"large".to_vec()))?;
    let mut hung = Vec::new();
    for _ in 0..3 {
        let mut client = H2::open(fixture.endpoint.address, 100)?;
        for _ in 0..40 {
            let stream = client.begin_call(WATCH, &create)?;
            client.wait(TIMEOUT, |frame| frame.is(h2::DATA, stream))?;
        }
        hung.push(client);
    }
    let healthy = fixture.client()?;
    let mut watch = fixture.watch(&healthy, [b"large".to_vec()])?;
    ensure!(fixture.next(&mut watch)?.created);
    for _ in 0..3 {
        fixture.put("large", 500_000)?;
        ensure!(fixture.next(&mut watch)?.events.len() == 1);
    }
    fixture.assert_no_client_was_closed()
}

/// The hung watchers want more memory than their address has, in both size classes.
#[test]
fn many_hung_clients_do_not_delay_a_healthy_one_at_their_address() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let mut hung = Vec::new();
    for key in ["large", "larger"] {
        let create = framed(&create_watch(key.into()))?;
        for _ in 0..36 {
            let mut client = H2::open(fixture.endpoint.address, 100)?;
            let stream = client.begin_call(WATCH, &create)?;
            client.wait(TIMEOUT, |frame| frame.is(h2::DATA, stream))?;
            hung.push(client);
        }
    }
    let healthy = fixture.client()?;
    let mut watch = fixture.watch(&healthy, [b"large".to_vec(), b"larger".to_vec()])?;
    ensure!(fixture.next(&mut watch)?.created);
    ensure!(fixture.next(&mut watch)?.created);

    for (key, bytes) in [("large", 1_000_000), ("larger", 1_500_000)] {
        fixture.put(key, bytes)?;
        ensure!(fixture.next(&mut watch)?.events.len() == 1);
    }
    for client in &mut hung {
        client.wait(TIMEOUT, |frame| frame.kind == h2::DATA).context("the start of a hung client's event")?;
    }

    fixture.put("config", 30_000)?;
    for key in ["config", "large", "larger"] {
        let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
        let found = fixture.run(KvClient::new(healthy.channel()).range(range)).context(key)??;
        ensure!(found.get_ref().kvs.len() == 1);
    }
    fixture.endpoint.set("/config", &"v".repeat(30_000))?;
    ensure!(fixture.endpoint.value("/config", false)?.len() == 30_000);
    fixture.assert_no_client_was_closed()
}

/// A connection may have 928 streams here. The client queues further calls until streams are free.
#[test]
fn calls_beyond_the_stream_limit_are_queued_by_the_client() -> Result<()> {
    let fixture = Fixture::new()?;
    let client = fixture.client()?;
    // After the first call, the client has received the member's HTTP/2 settings.
    fixture.run(fixture.puts(&client, "a", 1, 1))???;
    fixture.run(fixture.puts(&client, "a", 3000, 1))??.map(drop)
}

fn too_large(fixture: &mut Fixture) -> Result<HeldConnections> {
    let puts = vec![json!({"request_put": {"key": "YQ=="}}); 129];
    let parts = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(40_000));
    for (method, target, body, expected_error) in [
        ("PUT", format!("/v2/keys/{}", "k".repeat(4097)), String::new(), "\"errorCode\":209"),
        ("PUT", format!("/v2/keys{}", "/k".repeat(257)), String::new(), "\"errorCode\":209"),
        ("POST", "/v2/members".into(), json!({"peerURLs": vec![""; 10_001]}).to_string(), "10000 values"),
        (
            "POST",
            "/v3/kv/put".into(),
            json!({"key": "YQ==", "value": "AAAA".repeat(540_000)}).to_string(),
            "request is too large",
        ),
        ("POST", "/v3/kv/txn".into(), json!({"success": puts}).to_string(), "too many operations"),
        ("POST", "/v3/kv/txn".into(), parts, "more than 32768 parts"),
    ] {
        let body = Some(("application/json", body.as_str()));
        let reply = fixture.endpoint.send(&Request { method, target: &target, body, headers: &[] })?;
        ensure!(
            reply.status >= 400 && reply.text().contains(expected_error),
            "{expected_error}: {}",
            reply.text()
        );
    }
    let refused = fixture.put("a", 3 << 20).err().context("a message of 3 MiB was accepted")?;
    ensure!(format!("{refused:#}").contains("larger than max"), "{refused:#}");
    Ok(Box::new(()))
}

fn unfinished_forms(fixture: &mut Fixture) -> Result<HeldConnections> {
    Ok(Box::new(hold_request_memory(&mut fixture.cluster.members[0])?))
}

/// Exhausts the 48 MiB of request memory of one address with unfinished forms. They have sent enough data to
/// be allowed minutes for the rest.
pub(crate) fn hold_request_memory(member: &mut Member<'_>) -> Result<Vec<RawConnection>> {
    let head = format!("{}Content-Length: {}\r\n\r\n", head("PUT /v2/keys/greedy"), 10 << 20);
    let address = member.endpoint().address;
    let partial_body = vec![b'v'; (10 << 20) - 1];
    let mut forms = Vec::new();
    for _ in 0..4 {
        let mut form = RawConnection::open(address, head.as_bytes())?;
        form.send(&partial_body)?;
        forms.push(form);
    }
    forms.push(RawConnection::open(address, head.as_bytes())?);
    member.process()?.wait_for_log("a large request is waiting for memory", TIMEOUT)?;
    Ok(forms)
}

/// Exceeds the limit on waiting requests per connection. Without it, their data could fill the connection's
/// window and block even small calls.
fn too_many_waiting(fixture: &mut Fixture) -> Result<HeldConnections> {
    let forms = unfinished_forms(fixture)?;
    let mut client = H2::open(fixture.endpoint.address, 65_535)?;
    // Each call announces a message of 1 MiB.
    let calls: Vec<u32> =
        (0..49).map(|_| client.begin_call(PUT, &[0, 0, 16, 0, 0])).collect::<Result<_>>()?;
    let refused = client.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?;
    ensure!(refused.stream == calls[48], "{refused:?}");
    fixture.wait_for_log("too many large requests arrive at the same time")?;
    let small = client.call(PUT, &framed(&PutRequest { key: "a".into(), ..PutRequest::default() })?)?;
    let answer = client.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?;
    ensure!(answer.stream == small, "{answer:?}");
    client.wait(TIMEOUT, |frame| frame.is(h2::DATA, small))?;
    // Calls of 20 KiB take less of the window, so more of them may wait.
    let mut modest = H2::open(fixture.endpoint.address, 65_535)?;
    (0..500).try_for_each(|_| modest.begin_call(PUT, &[0, 0, 0, 80, 0]).map(drop))?;
    let last = modest.get("/version")?;
    ensure!(modest.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?.stream == last);
    Ok(Box::new((forms, client, modest)))
}

/// Exhausts the 16 MiB that one address has for responses of this size, which takes 18 connections. The last
/// connection's response is in the overflow.
fn unread_responses(fixture: &mut Fixture) -> Result<HeldConnections> {
    fixture.endpoint.set("/greedy", &"v".repeat(900 << 10))?;
    let mut clients = Vec::new();
    for _ in 0..19 {
        let mut client = H2::open(fixture.endpoint.address, 0)?;
        client.get("/v2/keys/greedy")?;
        ensure!(client.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?.status()? == 200);
        clients.push(client);
    }
    Ok(Box::new(clients))
}

fn too_many_requests(fixture: &mut Fixture) -> Result<HeldConnections> {
    let greedy = |_| {
        let mut client = H2::open(fixture.endpoint.address, 65_535)?;
        (0..1500).try_for_each(|_| client.hold_request_slot().map(drop))?;
        ensure!(client.wait(TIMEOUT, |frame| frame.kind == h2::RST_STREAM)?.code()? == h2::REFUSED_STREAM);
        Ok(client)
    };
    let clients = (0..2).map(greedy).collect::<Result<Vec<_>>>()?;
    fixture.wait_for_log("stream reset: this member is at its limit of concurrent requests")?;
    Ok(Box::new(clients))
}

/// Uses up the 16 large HTTP/2 windows, and checks that the next connection gets a small one.
fn all_windows(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut clients = Vec::new();
    let mut added = Vec::new();
    for _ in 0..17 {
        let mut client = H2::open(fixture.endpoint.address, 65_535)?;
        client.get("/version")?;
        added = client.wait(TIMEOUT, |frame| frame.is(h2::WINDOW_UPDATE, 0))?.payload;
        clients.push(client);
    }
    ensure!(added == ((128 << 10) - 65_535_u32).to_be_bytes(), "the last window grows by {added:?}");
    // A new connection also gets the small window, and must still be able to send a large write.
    fixture.put("narrow", 1 << 20)?;
    Ok(Box::new(clients))
}

/// Opens and resets streams continuously. The member may close the connection if it falls behind.
fn endless_resets(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut client = H2::open(fixture.endpoint.address, 65_535)?;
    let held = Arc::new(());
    let still_held = Arc::downgrade(&held);
    client.open_and_reset("/version", 4096)?;
    std::thread::spawn(move || {
        while still_held.strong_count() > 0 && client.open_and_reset("/version", 5000).is_ok() {}
    });
    Ok(Box::new(held))
}

fn too_many_streams(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut client = H2::open(fixture.endpoint.address, 65_535)?;
    let create = framed(&create_watch(b"greedy".to_vec()))?;
    for _ in 0..530 {
        client.begin_call(WATCH, &create)?;
    }
    fixture.wait_for_log("cannot serve more streams and watches")?;
    Ok(Box::new(client))
}

/// Exhausts the 128 MiB for watches, which include their keys. Progressively shorter keys use up the
/// remainder, each size on its own stream.
fn too_many_watches(fixture: &mut Fixture) -> Result<HeldConnections> {
    let client = fixture.client()?;
    let mut streams = Vec::new();
    for (count, bytes) in [(129, 1 << 20), (300, 4 << 10), (20, 1)] {
        let mut watches = fixture.watch(&client, (0..count).map(move |_| vec![b'k'; bytes]))?;
        let answers = (0..count).map(|_| fixture.next(&mut watches)).collect::<Result<Vec<_>>>()?;
        ensure!(answers[count - 1].cancel_reason.ends_with("cannot serve more watches"), "{bytes}");
        streams.push(watches);
    }
    // Waiting for a lock takes a watch too. The call must fail instead of retrying in a busy loop.
    fixture.put("lock/holder", 1)?;
    let lock = LockRequest { name: "lock".into(), lease: 0 };
    let status =
        fixture.run(LockClient::new(client.channel()).lock(lock))?.err().context("the lock was taken")?;
    ensure!(status.message().ends_with("cannot serve more watches"), "{status}");
    Ok(Box::new((client, streams)))
}

/// Exceeds the 4 MiB of unread changes that a v3 watch stream may queue.
fn unread_changes(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut client = H2::open(fixture.endpoint.address, 65_535)?;
    let stream = client.begin_call(WATCH, &framed(&create_watch(b"greedy".to_vec()))?)?;
    client.wait(TIMEOUT, |frame| frame.is(h2::DATA, stream))?;
    (0..8).try_for_each(|_| fixture.put("greedy", 1 << 20))?;
    Ok(Box::new(client))
}

/// Exceeds the 100 unread events that a v2 watcher may queue, which ends its watch.
fn unread_events(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut client = H2::open(fixture.endpoint.address, 0)?;
    let stream = client.get("/v2/keys/greedy?wait=true&stream=true")?;
    client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, stream))?;
    (0..110).try_for_each(|_| fixture.endpoint.set("/greedy", "v").map(drop))?;
    wait_for("its watch to end", TIMEOUT, || {
        ensure!(fixture.endpoint.get("/v2/stats/store")?.json()?["watchers"] == 0);
        Ok(())
    })?;
    Ok(Box::new(client))
}

/// A key for each greedy watcher. With 3 MiB each, none reaches its own limit.
const KEYS: [&str; 16] = ["A", "B", "C", "D", "E", "F", "G", "H", "I", "J", "K", "L", "M", "N", "O", "P"];

/// Exhausts the queue memory of all v3 watches. Watches that get no memory fall behind, and catch up from the
/// history.
fn all_unread_changes(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut client = H2::open(fixture.endpoint.address, 0)?;
    for key in KEYS {
        let stream = client.begin_call(WATCH, &framed(&create_watch(key.into()))?)?;
        client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, stream))?;
    }
    let watches = |kind: &str| {
        anyhow::Ok(metrics(&fixture.endpoint)?[format!("etcd_debugging_mvcc_{kind}_total").as_str()])
    };
    wait_for("its watches", TIMEOUT, || {
        ensure!(watches("watcher")? > 16.0);
        Ok(())
    })?;
    for key in KEYS {
        fixture.run(fixture.puts(&fixture.client()?, key, 3, 1 << 20))???;
    }
    wait_for("one to fall behind", TIMEOUT, || {
        ensure!(watches("slow_watcher")? > 0.0);
        Ok(())
    })?;
    Ok(Box::new(client))
}

/// Exhausts the queue memory of all v2 watchers with 48 MiB of events, so that the oldest are dropped.
fn all_unread_events(fixture: &mut Fixture) -> Result<HeldConnections> {
    let mut client = H2::open(fixture.endpoint.address, 0)?;
    let value = "v".repeat(1 << 20);
    let mut streams = Vec::new();
    for key in KEYS {
        let stream = client.get(&format!("/v2/keys/{key}?wait=true&stream=true&recursive=true"))?;
        streams.push(client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, stream))?.stream);
    }
    for key in KEYS {
        // A response that included the value would have to wait for the memory that these watchers hold.
        (0..3).try_for_each(|n| {
            fixture.endpoint.set(&format!("/{key}/{n}?noValueOnSuccess=true"), &value).map(drop)
        })?;
        // Only the queues must be full. Together with their history, these keys would fill the memory too.
        let target = format!("/v2/keys/{key}?recursive=true");
        let reply =
            fixture.endpoint.send(&Request { method: "DELETE", target: &target, ..Request::default() })?;
        ensure!(reply.status == 200, "{}", reply.text());
    }
    [0, streams[0]].into_iter().try_for_each(|stream| client.send_window_update(stream, 4 << 20))?;
    let is_end = |frame: &h2::Http2Frame| frame.is(h2::DATA, streams[0]) && frame.flags & h2::END_STREAM != 0;
    client.wait(TIMEOUT, is_end).context("the end of the first watch")?;
    Ok(Box::new(client))
}

/// Exceeds the limit on pending lease renewals: 256 per stream, and 1,024 per address. The renewals complete
/// although their responses are never read.
fn unread_renewals(fixture: &mut Fixture) -> Result<HeldConnections> {
    const APPLIED: &str = "etcd_server_proposals_applied_total";
    let before = metrics(&fixture.endpoint)?[APPLIED];
    let mut client = H2::open(fixture.endpoint.address, 0)?;
    let renewals = framed(&LeaseKeepAliveRequest { id: 1 })?.repeat(300);
    (0..20).try_for_each(|_| client.begin_call(KEEP_ALIVE, &renewals).map(drop))?;
    wait_for("its renewals", TIMEOUT, || {
        let applied = metrics(&fixture.endpoint)?[APPLIED] - before;
        ensure!(applied >= 20.0 * 256.0, "{applied}");
        Ok(())
    })?;
    Ok(Box::new(client))
}

/// A fresh member for each greedy client, so that no state carries over, and a runtime for the gRPC clients.
struct Fixture {
    cluster: Cluster<'static>,
    endpoint: MemberEndpoint<'static>,
    runtime: Runtime,
}

impl Fixture {
    fn new() -> Result<Fixture> {
        Fixture::with_program(Server::Weft.program()?)
    }

    fn with_program(program: PathBuf) -> Result<Fixture> {
        let mut cluster = Cluster::standalone()?;
        cluster.members[0].set_program(program);
        cluster.members[0].limit_files(FILES);
        // The greedy client must be able to hold its resources for the whole test.
        cluster.members[0].push_flag("--stalled-client-timeout=1h");
        cluster.start()?;
        Ok(Fixture { endpoint: cluster.members[0].endpoint(), cluster, runtime: Runtime::new()? })
    }

    fn run<T>(&self, step: impl Future<Output = T>) -> Result<T> {
        Ok(self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, step).await })?)
    }

    fn wait_for_log(&mut self, text: &str) -> Result<()> {
        self.cluster.members[0].process()?.wait_for_log(text, TIMEOUT).map(drop)
    }

    /// Checks that the member did not close the greedy client's connections, which would make it trivial to
    /// serve the healthy client.
    fn assert_no_client_was_closed(&mut self) -> Result<()> {
        let log = self.cluster.members[0].process()?.log();
        ensure!(!log.contains("closed: it"), "{log}");
        Ok(())
    }

    /// Creates a gRPC client with its own connection.
    fn client(&self) -> Result<Client> {
        long_timeout_client(&self.endpoint)
    }

    fn put(&self, key: &'static str, bytes: usize) -> Result<()> {
        self.run(self.puts(&self.client()?, key, 1, bytes))??.map(drop)
    }

    /// Starts `count` concurrent puts without retries. The task returns the highest revision.
    fn puts(
        &self,
        client: &Client,
        key: &'static str,
        count: usize,
        bytes: usize,
    ) -> JoinHandle<Result<i64>> {
        let put = PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() };
        let puts = vec![(KvClient::new(client.channel()), put); count];
        self.runtime.spawn(async {
            let answers =
                try_join_all(puts.into_iter().map(|(mut kv, put)| async move { kv.put(put).await })).await?;
            answers
                .iter()
                .filter_map(|answer| Some(answer.get_ref().header?.revision))
                .max()
                .context("no revision")
        })
    }

    fn renew(&self, client: &Client) -> Result<()> {
        let mut leases = LeaseClient::new(client.channel());
        let renewal = stream::iter([LeaseKeepAliveRequest { id: 1 }]);
        let mut answers = self.run(leases.lease_keep_alive(renewal))??.into_inner();
        self.run(answers.message())??.map(drop).context("no answer to a renewal")
    }

    /// Opens a stream with a watch for each key.
    fn watch(
        &self,
        client: &Client,
        keys: impl IntoIterator<Item = Vec<u8>, IntoIter: Send + 'static>,
    ) -> Result<Streaming<WatchResponse>> {
        let requests = stream::iter(keys).map(create_watch).chain(stream::pending());
        Ok(self.run(WatchClient::new(client.channel()).watch(requests))??.into_inner())
    }

    fn next(&self, watch: &mut Streaming<WatchResponse>) -> Result<WatchResponse> {
        self.run(watch.message())??.context("the watch has ended")
    }
}

pub(crate) fn create_watch(key: Vec<u8>) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Encodes a message with gRPC's length prefix.
pub(crate) fn framed(message: &impl Message) -> Result<Vec<u8>> {
    let message = message.encode_to_vec();
    Ok([&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat())
}

/// Returns the request line and headers of an HTTP/1 request, without `Content-Length`. The JSON API ignores
/// the content type.
fn head(line: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {FORM}\r\n")
}

pub(crate) fn request(line: &str, body: &str) -> String {
    format!("{}Content-Length: {}\r\n\r\n{body}", head(line), body.len())
}
