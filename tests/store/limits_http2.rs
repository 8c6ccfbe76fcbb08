//! Tests the store's limits for HTTP/2 clients, which use flow control to decide how much of each response
//! they receive. The limits in docs/dev/limits.md must hold for a client that reads nothing.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use store_client::v3::proto::etcdserverpb::LeaseKeepAliveRequest;
use store_client::v3::proto::v3lockpb::LockRequest;
use weft_tests::cluster::Cluster;
use weft_tests::h2::{self, H2, Http2Frame};
use weft_tests::http::{self, Request};
use weft_tests::raw::RawConnection;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::neighbours::{create_watch, framed};

/// The member resets a stream that is not read for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The default initial window size of HTTP/2.
const DEFAULT_WINDOW: u32 = 65_535;
/// The HTTP/2 error code after which etcd's clients resume a watch.
const INTERNAL_ERROR: u32 = 2;

fn start_single_member(files: Option<u32>) -> Result<(Cluster<'static>, MemberEndpoint<'static>)> {
    let mut cluster = Cluster::standalone()?;
    // With this size limit, an unfinished request can hold its slot for hours.
    cluster.members[0].push_flag("--max-request-bytes=1073741824");
    cluster.members[0].push_flag("--max-concurrent-streams=4200");
    if let Some(files) = files {
        cluster.members[0].limit_files(files);
    }
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    Ok((cluster, endpoint))
}

fn wait_watchers(endpoint: &MemberEndpoint<'_>, count: u64) -> Result<()> {
    wait_for(&format!("{count} watchers"), TIMEOUT, || {
        let now = endpoint.get("/v2/stats/store")?.json()?["watchers"].as_u64().context("watchers")?;
        ensure!(now == count, "{now}");
        Ok(())
    })
}

/// Writes a large value with `noValueOnSuccess`, because the response would otherwise be twice as large as
/// the value.
fn put(endpoint: &MemberEndpoint<'_>, key: &str, value: &str) -> Result<()> {
    let form = format!("value={value}");
    let target = format!("/v2/keys{key}?noValueOnSuccess=true");
    let body = Some(("application/x-www-form-urlencoded", form.as_str()));
    let reply = endpoint.send(&Request { method: "PUT", target: &target, body, ..Request::default() })?;
    ensure!(matches!(reply.status, 200 | 201), "{key}: {}", reply.text());
    Ok(())
}

/// Returns the identifiers and values in a SETTINGS frame (RFC 9113 section 6.5.2).
fn settings(frame: &Http2Frame) -> Result<Vec<(u16, u32)>> {
    let setting = |bytes: &[u8; 6]| {
        let name = u16::from_be_bytes(bytes[..2].try_into()?);
        Ok((name, u32::from_be_bytes(bytes[2..].try_into()?)))
    };
    frame.payload.as_chunks::<6>().0.iter().map(setting).collect()
}

#[test]
fn streams_and_windows_are_limited_and_stream_resets_are_harmless() -> Result<()> {
    let (mut cluster, endpoint) = start_single_member(None)?;
    let mut client = H2::open(endpoint.address, DEFAULT_WINDOW)?;
    let advertised =
        settings(&client.wait(TIMEOUT, |frame| frame.kind == h2::SETTINGS && frame.flags == 0)?)?;
    // The identifiers are `MAX_CONCURRENT_STREAMS`, `INITIAL_WINDOW_SIZE` and `MAX_HEADER_LIST_SIZE`.
    for wanted in [(3, 4200), (4, 256 << 10), (6, 128 << 10)] {
        ensure!(advertised.contains(&wanted), "{wanted:?} in {advertised:?}");
    }
    let window_update = client.wait(TIMEOUT, |frame| frame.is(h2::WINDOW_UPDATE, 0))?;
    ensure!(window_update.payload == ((16 << 20) - 65_535_u32).to_be_bytes(), "{window_update:?}");

    let streams: Vec<u32> = (0..4201).map(|_| client.hold_request_slot()).collect::<Result<_>>()?;
    let refused = client.wait(TIMEOUT, |frame| frame.kind == h2::RST_STREAM)?;
    ensure!((refused.stream, refused.code()?) == (streams[4200], h2::REFUSED_STREAM), "{refused:?}");
    ensure!(endpoint.get("/v2/keys/")?.status == 200, "other connections must still be served");

    let mut client = H2::open(endpoint.address, DEFAULT_WINDOW)?;
    client.open_and_reset("/v2/keys/a?wait=true", 200)?;
    let later = client.get("/version")?;
    let answer = client.wait(TIMEOUT, |frame| frame.kind == h2::GOAWAY || frame.stream == later)?;
    ensure!(answer.kind == h2::HEADERS, "{answer:?}");
    wait_watchers(&endpoint, 0)?;
    ensure!(cluster.members[0].process()?.is_running()?);
    Ok(())
}

/// A limit of 280 file descriptors allows 16 connections and 32 concurrent requests in total. One connection
/// may have 21 requests, and the last 8 slots are reserved for connections with few requests.
#[test]
fn requests_over_the_concurrency_limit_are_reset_without_leaking_slots() -> Result<()> {
    let (mut cluster, endpoint) = start_single_member(Some(280))?;
    let mut clients =
        [H2::open(endpoint.address, DEFAULT_WINDOW)?, H2::open(endpoint.address, DEFAULT_WINDOW)?];
    for client in &mut clients {
        (0..20).try_for_each(|_| client.hold_request_slot().map(drop))?;
        // Once this request has ended, the member has seen the connection's earlier requests.
        let stream = client.get("/v2/keys/")?;
        client.wait(TIMEOUT, |frame| frame.stream == stream)?;
    }
    for _ in 0..50 {
        let stream = clients[1].get("/v2/keys/")?;
        let frame = clients[1].wait(TIMEOUT, |frame| frame.stream == stream)?;
        ensure!(frame.kind == h2::RST_STREAM && frame.code()? == h2::REFUSED_STREAM, "{frame:?}");
    }
    ensure!(endpoint.get("/v2/keys/")?.status == 200, "other connections must still be served");
    cluster.members[0]
        .process()?
        .wait_for_log("stream reset: this member is at its limit of concurrent requests", TIMEOUT)?;
    drop(clients);
    wait_for("as many requests on a new connection", TIMEOUT, || {
        let mut client = H2::open(endpoint.address, DEFAULT_WINDOW)?;
        (0..20).try_for_each(|_| client.hold_request_slot().map(drop))?;
        let stream = client.get("/v2/keys/")?;
        ensure!(client.wait(TIMEOUT, |frame| frame.stream == stream)?.status()? == 200);
        Ok(())
    })
}

/// The clients advertise a zero window. The cases cover small and large responses, and past and future watch
/// events.
#[test]
#[ignore = "slow: tests/run"]
fn unread_responses_time_out_without_blocking_other_clients() -> Result<()> {
    let (mut cluster, endpoint) = start_single_member(None)?;
    let value = "v".repeat(6 << 20);
    for n in 0..9 {
        put(&endpoint, &format!("/large/{n}"), &value)?;
    }
    endpoint.set("/middle", &"v".repeat(20_000))?;
    let index = endpoint.set("/small", "v")?["node"]["modifiedIndex"].as_u64().context("index")?;

    let cases = [
        "/v2/keys/small".to_owned(),
        "/v2/keys/middle".to_owned(),
        "/v2/keys/large?recursive=true".to_owned(),
        format!("/v2/keys/small?wait=true&waitIndex={index}"),
        format!("/v2/keys/small?wait=true&stream=true&waitIndex={index}"),
        "/v2/keys/event?wait=true&stream=true".to_owned(),
    ];
    let mut clients = Vec::new();
    for path in cases {
        let mut client = H2::open(endpoint.address, 0)?;
        let stream = client.get(&path)?;
        let status = client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, stream))?.status()?;
        ensure!(status == 200, "{path}: {status}");
        clients.push((path, client));
    }
    endpoint.set("/event", "v")?;

    // The large response takes the whole budget, so a second one waits until its stream is reset.
    // Smaller requests are unaffected.
    let large = Request { target: "/v2/keys/large?recursive=true", ..Request::default() };
    let waiting = std::thread::spawn(move || http::send(None, endpoint.address, &large, TIMEOUT));
    ensure!(endpoint.value("/middle", false)?.len() == 20_000);
    endpoint.set("/other", &"v".repeat(20_000))?;

    for (path, mut client) in clients {
        let reset =
            client.wait(TIMEOUT, |frame| frame.kind == h2::RST_STREAM).with_context(|| path.clone())?;
        ensure!(reset.code()? == INTERNAL_ERROR, "{path}: {reset:?}");
        // These clients also ignore pings, like a hung process.
        let after = client.until_closed(TIMEOUT).with_context(|| path.clone())?;
        ensure!(after >= 2 * STALL_TIMEOUT, "{path}: closed after {after:?}");
    }
    let reply = waiting.join().expect("the reader thread panicked")?;
    ensure!(reply.status == 200 && reply.body.len() > 54 << 20, "{}", reply.status);
    for message in ["it did not read its response", "does not respond to pings"] {
        cluster.members[0].process()?.wait_for_log(message, TIMEOUT)?;
    }
    wait_watchers(&endpoint, 0)
}

#[test]
#[ignore = "slow: tests/run"]
fn a_paused_snapshot_and_lease_renewals_outlive_a_stalled_stream_of_their_connection() -> Result<()> {
    let (_cluster, endpoint) = start_single_member(None)?;
    put(&endpoint, "/large", &"v".repeat(200_000))?;
    let mut client = H2::open(endpoint.address, 1000)?;
    let renewals = client.begin_call("/etcdserverpb.Lease/LeaseKeepAlive", &[])?;
    let snapshot = client.call("/etcdserverpb.Maintenance/Snapshot", &framed(&())?)?;
    client.wait(TIMEOUT, |frame| frame.is(h2::DATA, snapshot))?;
    let stalled = client.get("/v2/keys/large")?;
    ensure!(client.wait(TIMEOUT, |frame| frame.kind == h2::RST_STREAM)?.stream == stalled);

    client.continue_call(renewals, &framed(&LeaseKeepAliveRequest { id: 1 })?)?;
    client.wait(TIMEOUT, |frame| frame.is(h2::DATA, renewals))?;
    [0, snapshot].into_iter().try_for_each(|stream| client.send_window_update(stream, 64 << 20))?;
    client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, snapshot)).context("the trailers").map(drop)
}

#[test]
fn watches_leave_streams_of_their_connection_for_other_calls() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.members[0].push_flag("--max-concurrent-streams=16");
    cluster.start()?;
    let mut client = H2::open(cluster.members[0].endpoint().address, DEFAULT_WINDOW)?;
    for count in 1..=20 {
        let stream = client.call("/etcdserverpb.Watch/Watch", &framed(&create_watch(b"a".to_vec()))?)?;
        let head = client.wait(TIMEOUT, |frame| frame.is(h2::HEADERS, stream))?;
        let is_rejected = head.flags & h2::END_STREAM != 0;
        ensure!(is_rejected == (count > 14), "watch {count}: {head:?}");
    }
    for (path, status) in [("/v2/keys/a?wait=true", 503), ("/v2/keys/", 200)] {
        let stream = client.get(path)?;
        ensure!(client.wait(TIMEOUT, |frame| frame.stream == stream)?.status()? == status, "{path}");
    }
    cluster.members[0].process()?.wait_for_log("raise --max-concurrent-streams", TIMEOUT).map(drop)
}

#[test]
fn waiting_locks_hold_no_memory_for_decoding() -> Result<()> {
    let (_cluster, member) = start_single_member(None)?;
    // Each repetition of the first field counts as a part, so a request is charged 1.2 MiB of the
    // client's 16.
    let message = b"\x0a\x01a".repeat(5000);
    let request = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();

    let mut waiters = Vec::new();
    for _ in 0..20 {
        let mut client = H2::open(member.address, DEFAULT_WINDOW)?;
        client.call("/v3lockpb.Lock/Lock", &request)?;
        let read = client.call("/etcdserverpb.KV/Range", &request)?;
        client.wait(TIMEOUT, |frame| frame.stream == read && frame.flags & h2::END_STREAM != 0)?;
        waiters.push(client);
    }
    Ok(())
}

#[test]
fn waiting_locks_leave_streams_of_their_connection_for_other_calls() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.members[0].push_flag("--max-concurrent-streams=16");
    cluster.start()?;
    let mut client = H2::open(cluster.members[0].endpoint().address, DEFAULT_WINDOW)?;
    // One call gets the lock, 14 may wait, and the last one is rejected.
    let request = framed(&LockRequest { name: "a".into(), lease: 0 })?;
    (0..16).try_for_each(|_| client.call("/v3lockpb.Lock/Lock", &request).map(drop))?;
    cluster.members[0].process()?.wait_for_log("raise --max-concurrent-streams", TIMEOUT)?;

    // The log comes before the response, and a client may open another stream only when one has ended.
    client.wait(TIMEOUT, |frame| frame.stream != 0 && frame.flags & h2::END_STREAM != 0)?;
    let stream = client.get("/v2/keys/")?;
    ensure!(client.wait(TIMEOUT, |frame| frame.stream == stream)?.status()? == 200);
    Ok(())
}

/// If a watch from a past index retained its undelivered events, each watch could pin 64 MiB of history. The
/// test verifies that such events are no longer delivered once the history has dropped them.
#[test]
fn unread_watches_do_not_retain_the_history() -> Result<()> {
    let (_cluster, endpoint) = start_single_member(None)?;
    let value = "v".repeat(4 << 20);
    let mark = |key: &str| endpoint.set(key, "v")?["node"]["modifiedIndex"].as_u64().context("index");
    let begin = mark("/w/begin")?;
    // Write more than the kernel's socket buffers hold.
    (0..7).try_for_each(|n| put(&endpoint, &format!("/w/{n}"), &value))?;
    let end = mark("/w/end")?;

    let path = format!("/v2/keys/w?wait=true&stream=true&recursive=true&waitIndex={begin}");
    let mut client = H2::open(endpoint.address, DEFAULT_WINDOW)?;
    let stream = client.get(&path)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    let raw = RawConnection::open(endpoint.address, request.as_bytes())?;
    wait_watchers(&endpoint, 2)?;
    // These writes also overflow the watchers' queues, so the watches end regardless of what they retained.
    wait_for("the history to move on", TIMEOUT, || {
        put(&endpoint, "/w/later", &value)?;
        let old = endpoint.get(&format!("/v2/keys/w/end?wait=true&waitIndex={end}"))?.json()?;
        ensure!(old["errorCode"] == 401, "{old}");
        Ok(())
    })?;

    // The connection may already be closed.
    let _ = [0, stream].into_iter().try_for_each(|stream| client.send_window_update(stream, 64 << 20));
    let mut taken = Vec::new();
    while let Some(frame) = client.next(TIMEOUT)? {
        if frame.is(h2::DATA, stream) {
            taken.extend_from_slice(&frame.payload);
            if frame.flags & h2::END_STREAM != 0 {
                break;
            }
        }
        if frame.is(h2::RST_STREAM, stream) {
            break;
        }
    }
    for (version, output) in [(2, taken), (1, raw.until_closed(b"", TIMEOUT)?.received)] {
        let output = String::from_utf8_lossy(&output);
        ensure!(output.contains("/w/begin"), "HTTP/{version}: {output:.500}");
        ensure!(!output.contains("/w/end"), "HTTP/{version}: the watch has kept {} bytes", output.len());
    }
    wait_watchers(&endpoint, 0)
}
