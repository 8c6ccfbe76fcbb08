//! Tests the log of slow requests.

use anyhow::{Result, ensure};
use etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use nix::sys::signal::Signal;
use store_client::{Config, v3};
use tokio::runtime::Runtime;
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::http::Request;
use weft_tests::wait::{TIMEOUT, wait_for};

/// Waits until the member has logged a slow request with all of these fields.
fn wait_for_line(member: &mut Member<'_>, fields: &[&str]) -> Result<()> {
    wait_for("a slow request in the log", TIMEOUT, || {
        let log = member.process()?.log();
        let is_wanted = |line: &str| fields.iter().all(|field| line.contains(field));
        ensure!(
            log.lines().filter(|line| line.contains("took too long")).any(is_wanted),
            "{fields:?}: {log}"
        );
        Ok(())
    })
}

#[test]
fn requests_of_every_api_are_logged_with_their_client_range_and_size() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.members[0].push_flag("--warning-apply-duration=1ns");
    cluster.start()?;
    let member = &mut cluster.members[0];

    member.endpoint().set("/two", "secret")?;
    wait_for_line(
        member,
        &[r#"operation="v2/PUT""#, r#"key="/two""#, "request_bytes=12 ", "from=127.0.0.1"],
    )?;
    let watch = Request { method: "GET", ..post("/v2/keys/two?wait=true&waitIndex=1", "") };
    ensure!(member.endpoint().send(&watch)?.text().contains("/two"), "the watch has no event");
    member.endpoint().send(&post("/v3/kv/txn", r#"{"success":[{"requestPut":{"key":"YQpi"}}]}"#))?;
    wait_for_line(member, &[r#"operation="KV/Txn""#, r#"key="a\nb""#])?;

    // The range is large enough to be sent in chunks.
    let endpoints = vec![format!("http://{}", member.endpoint().address)];
    Runtime::new()?.block_on(async {
        let config = Config { endpoints, request_timeout: Some(TIMEOUT), ..Config::default() };
        let client = v3::Client::new(config)?;
        for key in ["k1", "k2", "k3", "k4", "k5", "k6"] {
            let value = "secret".repeat(170_000).into();
            client.put(PutRequest { key: key.into(), value, ..PutRequest::default() }).await?;
        }
        client.range(RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() }).await
    })?;
    wait_for_line(member, &[r#"key="k" range_end="l""#, "response_bytes=6120", r#"program="weft""#])?;
    ensure!(!member.process()?.log().contains("secret"), "the log has a value");
    let is_watch = |line: &str| line.contains("v2/GET") && line.contains(r#"key="/two""#);
    ensure!(!member.process()?.log().lines().any(is_watch), "the log has a watch");
    Ok(())
}

#[test]
fn the_log_names_the_wait_for_a_quorum_even_if_the_client_gives_up() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 2)?;
    cluster.start()?;
    cluster.members[1].process()?.signal(Signal::SIGSTOP)?;
    let member = &mut cluster.members[0];

    let endpoints = vec![format!("http://{}", member.endpoint().address)];
    Runtime::new()?.block_on(async {
        let request_timeout = Some(std::time::Duration::from_secs(2));
        let client = v3::Client::new(Config { endpoints, request_timeout, ..Config::default() })?;
        let (put, range) = tokio::join!(
            client.put(PutRequest { key: "written".into(), ..PutRequest::default() }),
            client.range(RangeRequest { key: "read".into(), ..RangeRequest::default() })
        );
        ensure!(put.is_err() && range.is_err(), "a request has succeeded without a quorum");
        Ok(())
    })?;
    wait_for_line(member, &[r#"key="written""#, r#"phase="replicate""#])?;
    wait_for_line(member, &[r#"key="read""#, r#"phase="read-index""#])
}
