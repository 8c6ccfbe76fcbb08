//! Tests what clients see when their member, proxy or gateway receives SIGTERM.

use std::net::TcpStream;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use futures_util::stream::{self, StreamExt as _};
use nix::sys::signal::Signal;
use serde_json::json;
use store_client::v3::Code;
use store_client::v3::proto::etcdserverpb::lease_client::LeaseClient;
use store_client::v3::proto::etcdserverpb::watch_client::WatchClient;
use store_client::v3::proto::etcdserverpb::{LeaseKeepAliveRequest, PutRequest};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::h2::{self, H2};
use weft_tests::ports::free_addresses;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::raw::RawConnection;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::metrics::metrics;
use crate::neighbours::{create_watch, framed, request};
use crate::v3_streams::long_timeout_client;

/// The log message of a member that has given up waiting for its clients.
const GAVE_UP: &str = "some client requests have not finished";

fn send(endpoint: &MemberEndpoint<'_>, line: &str, body: &str) -> Result<RawConnection> {
    RawConnection::open(endpoint.address, request(line, body).as_bytes())
}

/// Starts two members and pauses the leader, so that writes stay pending. Returns the follower's index.
fn start_with_paused_leader() -> Result<(Cluster<'static>, usize)> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 2)?;
    let leader = cluster.start_with_stable_leader()?;
    let endpoint = cluster.members[1 - leader].endpoint();
    wait_for("the v3 API", TIMEOUT, || {
        ensure!(endpoint.send(&post("/v3/kv/put", r#"{"key":"YQ=="}"#))?.status == 200);
        Ok(())
    })?;
    cluster.members[leader].process()?.signal(Signal::SIGSTOP)?;
    Ok((cluster, 1 - leader))
}

fn wait_for_pending_writes(endpoint: &MemberEndpoint<'_>, count: u32) -> Result<()> {
    wait_for("the pending writes", TIMEOUT, || {
        ensure!(metrics(endpoint)?["etcd_server_proposals_pending"] >= f64::from(count));
        Ok(())
    })
}

#[test]
fn accepted_writes_of_every_api_are_answered() -> Result<()> {
    let (mut cluster, follower) = start_with_paused_leader()?;
    let endpoint = cluster.members[follower].endpoint();
    let http1 = [
        (send(&endpoint, "PUT /v2/keys/a", "value=v")?, "modifiedIndex"),
        (send(&endpoint, "POST /v3/kv/put", r#"{"key":"YQ=="}"#)?, "revision"),
    ];
    let put = framed(&PutRequest { key: "a".into(), ..PutRequest::default() })?;
    let renewal = framed(&LeaseKeepAliveRequest { id: 1 })?;
    let mut grpc = Vec::new();
    for (path, body) in [("/etcdserverpb.KV/Put", put), ("/etcdserverpb.Lease/LeaseKeepAlive", renewal)] {
        let mut client = H2::open(endpoint.address, 65_535)?;
        client.begin_call(path, &body)?;
        grpc.push(client);
    }
    wait_for_pending_writes(&endpoint, 4)?;

    cluster.members[follower].process()?.signal(Signal::SIGTERM)?;
    for client in &mut grpc {
        client.wait(TIMEOUT, |frame| frame.kind == h2::GOAWAY)?;
    }
    ensure!(TcpStream::connect(endpoint.address).is_err(), "the member still accepts connections");
    cluster.members[1 - follower].process()?.signal(Signal::SIGCONT)?;

    for (client, expected) in http1 {
        let response = client.until_closed(b"", TIMEOUT)?.text();
        ensure!(response.contains("Connection: close") && response.contains(expected), "{response}");
    }
    for client in &mut grpc {
        client.wait(TIMEOUT, |frame| frame.kind == h2::DATA)?;
    }
    cluster.members[follower].process()?.wait_exit(TIMEOUT).map(drop)
}

#[test]
fn a_member_stops_without_a_quorum_and_with_a_stuck_client() -> Result<()> {
    let (mut cluster, follower) = start_with_paused_leader()?;
    let endpoint = cluster.members[follower].endpoint();
    let mut stuck = H2::open(endpoint.address, 1)?;
    stuck.call("/etcdserverpb.Maintenance/Snapshot", &framed(&())?)?;
    stuck.wait(TIMEOUT, |frame| frame.kind == h2::DATA)?;
    let _write = send(&endpoint, "PUT /v2/keys/a", "value=v")?;
    wait_for_pending_writes(&endpoint, 1)?;
    let process = cluster.members[follower].process()?;
    process.terminate(TIMEOUT)?;
    ensure!(process.log().contains(GAVE_UP), "{}", process.log_tail());
    Ok(())
}

#[test]
fn endless_calls_fail_over_and_idle_connections_do_not_delay_the_stop() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let _idle = (RawConnection::open(endpoint.address, b"")?, send(&endpoint, "GET /version", "")?);
    let runtime = Runtime::new()?;
    let client = long_timeout_client(&endpoint)?;
    let (mut watch, mut renewals) = runtime.block_on(async {
        let requests = stream::iter([create_watch(b"a".to_vec())]).chain(stream::pending());
        let mut watch = WatchClient::new(client.channel()).watch(requests).await?.into_inner();
        watch.message().await?;
        let renewals = LeaseClient::new(client.channel()).lease_keep_alive(stream::pending()).await?;
        anyhow::Ok((watch, renewals.into_inner()))
    })?;
    let mut v2_http1 = send(&endpoint, "GET /v2/keys/a?wait=true", "")?;
    v2_http1.head(TIMEOUT)?;
    let mut v2_http2 = H2::open(endpoint.address, 65_535)?;
    v2_http2.get("/v2/keys/a?wait=true")?;
    v2_http2.wait(TIMEOUT, |frame| frame.kind == h2::HEADERS)?;

    ensure!(endpoint.send(&post("/v3/lease/grant", r#"{"ID":7,"TTL":3600}"#))?.status == 200);
    ensure!(
        endpoint.send(&post("/v3/kv/put", &json!({"key": encoded("lock/holder")}).to_string()))?.status
            == 200
    );
    let gateway = [
        send(&endpoint, "POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#)?,
        send(&endpoint, "POST /v3/election/observe", r#"{"name":"YQ=="}"#)?,
        send(&endpoint, "POST /v3/lock/lock", &json!({"name": encoded("lock"), "lease": 7}).to_string())?,
    ];
    let is_queued = || {
        let range = json!({"key": encoded("lock/7")}).to_string();
        ensure!(endpoint.send(&post("/v3/kv/range", &range))?.json()?["count"] == "1");
        Ok(())
    };
    wait_for("the key of the lock", TIMEOUT, is_queued)?;

    let process = cluster.members[0].process()?;
    process.terminate(TIMEOUT)?;
    ensure!(!process.log().contains(GAVE_UP), "{}", process.log_tail());
    for status in [runtime.block_on(watch.message()).err(), runtime.block_on(renewals.message()).err()] {
        let status = status.context("the stream has not failed")?;
        ensure!(status.code() == Code::Unavailable && status.message().ends_with("stopped"), "{status}");
    }
    for client in gateway {
        let response = client.until_closed(b"", TIMEOUT)?.text();
        ensure!(response.contains("etcdserver: server stopped"), "{response}");
    }
    ensure!(!v2_http1.until_closed(b"", TIMEOUT)?.text().ends_with("0\r\n\r\n"), "the watch ended normally");
    for kind in [h2::GOAWAY, h2::RST_STREAM] {
        v2_http2.wait(TIMEOUT, |frame| frame.kind == kind)?;
    }
    cluster.start()?;
    is_queued().context("the client must keep its place in the queue of the lock")
}

#[derive(Debug, Clone, Copy)]
enum Forwarder {
    Proxy,
    Gateway,
}

impl Forwarder {
    /// Starts a process that forwards to the cluster that consists of `member`.
    fn start(self, member: &Member<'_>, dir: &TempDir) -> Result<(Process, MemberEndpoint<'static>)> {
        let [address] = free_addresses()?;
        let mut command = Command::new(programs::ours("store")?);
        match self {
            Forwarder::Proxy => command
                .args(["--proxy=on", &format!("--listen-client-urls=http://{address}")])
                .args(["--initial-cluster", member.flag("initial-cluster").context("there is no member")?]),
            Forwarder::Gateway => command
                .args(["gateway", "start", &format!("--listen-addr={address}")])
                .arg(format!("--endpoints={}", member.endpoint().address)),
        };
        command.current_dir(dir.path());
        let process = Process::spawn("forwarder", command, &dir.path().join("log"))?;
        let endpoint = MemberEndpoint { ns: None, address };
        wait_for("the forwarder", TIMEOUT, || endpoint.healthy())?;
        Ok((process, endpoint))
    }
}

/// The member is paused, so that the writes are still pending when the signal arrives.
fn check_drain(forwarder: Forwarder) -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let dir = tempfile::tempdir()?;
    let (mut process, endpoint) = forwarder.start(&cluster.members[0], &dir)?;
    let put = framed(&PutRequest { key: "a".into(), ..PutRequest::default() })?;

    let _idle = RawConnection::open(endpoint.address, b"")?;
    let mut v2_watch = send(&endpoint, "GET /v2/keys/watched?wait=true", "")?;
    v2_watch.head(TIMEOUT)?;
    let mut grpc = H2::open(endpoint.address, 65_535)?;
    let watch = grpc.begin_call("/etcdserverpb.Watch/Watch", &framed(&create_watch(b"watched".to_vec()))?)?;
    grpc.wait(TIMEOUT, |frame| frame.is(h2::DATA, watch))?;
    let mut pending = send(&endpoint, "GET /version", "")?;
    let mut late = send(&endpoint, "GET /version", "")?;
    for client in [&mut pending, &mut late] {
        client.read_until(TIMEOUT, |output| output.ends_with(b"}"))?;
    }

    cluster.members[0].process()?.signal(Signal::SIGSTOP)?;
    let write = grpc.call("/etcdserverpb.KV/Put", &put)?;
    pending.send(request("PUT /v2/keys/a", "value=pending").as_bytes())?;
    let late_request = request("PUT /v2/keys/b", "value=late");
    let (late_start, late_rest) = late_request.as_bytes().split_at("PUT ".len());
    late.send(late_start)?;
    process.signal(Signal::SIGTERM)?;
    grpc.wait(TIMEOUT, |frame| frame.kind == h2::GOAWAY)?;
    wait_for("the listener to close", TIMEOUT, || {
        ensure!(TcpStream::connect(endpoint.address).is_err());
        Ok(())
    })?;

    // A watch has no pending request, so it ends while the writes still wait.
    ensure!(!v2_watch.until_closed(b"", TIMEOUT)?.text().ends_with("0\r\n\r\n"), "the watch ended normally");
    late.send(late_rest)?;
    cluster.members[0].process()?.signal(Signal::SIGCONT)?;

    let response = pending.until_closed(b"", TIMEOUT)?.text();
    ensure!(response.contains(r#""value":"pending""#), "{response}");
    let response = late.until_closed(b"", TIMEOUT)?.text();
    ensure!(response.contains(r#""value":"late""#), "{response}");
    ensure!(response.contains("Connection: close"), "{response}");
    grpc.wait(TIMEOUT, |frame| frame.is(h2::DATA, write))?;
    process.wait_exit(TIMEOUT)?;
    ensure!(!process.log().contains("still in use"), "{}", process.log_tail());
    Ok(())
}

#[test]
fn a_proxy_finishes_its_requests_and_sends_its_clients_away() -> Result<()> {
    check_drain(Forwarder::Proxy)
}

#[test]
fn a_gateway_finishes_its_requests_and_sends_its_clients_away() -> Result<()> {
    check_drain(Forwarder::Gateway)
}
