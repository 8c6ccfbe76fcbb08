//! Tests that a cancelled call has no later effect. The simulation covers the queues of the Raft thread.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use store_client::v3::proto::etcdserverpb::PutRequest;
use store_client::v3::proto::v3lockpb::LockRequest;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::Cluster;
use weft_tests::h2::{self, H2};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::neighbours::framed;

const PUT: &str = "/etcdserverpb.KV/Put";

/// Returns the key's version, or `null` if it does not exist.
fn version(endpoint: &MemberEndpoint<'_>, key: &str) -> Result<Value> {
    let reply = endpoint.send(&post("/v3/kv/range", &json!({"key": encoded(key)}).to_string()))?;
    ensure!(reply.status == 200, "{}", reply.text());
    Ok(reply.json()?["kvs"][0]["version"].clone())
}

#[test]
fn a_write_that_arrives_with_its_cancellation_does_not_run() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let put = |key: &'static str| framed(&PutRequest { key: key.into(), ..PutRequest::default() });
    let mut client = H2::open(endpoint.address, 65_535)?;

    // A write that is submitted and then withdrawn would race with the Raft thread, so try several times.
    for _ in 0..50 {
        client.call_and_cancel(PUT, &put("cancelled")?)?;
        let awaited = client.call(PUT, &put("awaited")?)?;
        client.wait(TIMEOUT, |frame| frame.is(h2::DATA, awaited))?;
    }
    ensure!(version(&endpoint, "cancelled")?.is_null());
    Ok(())
}

#[test]
fn a_cancelled_lock_leaves_the_queue_unless_its_client_has_called_again() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    for lease in 1..=3 {
        let grant = json!({"ID": lease, "TTL": 3600}).to_string();
        ensure!(endpoint.send(&post("/v3/lease/grant", &grant))?.status == 200);
    }
    let wait_for_version = |lease: i64, expected: Value| {
        wait_for(&format!("version {expected} of the key of lease {lease}"), TIMEOUT, || {
            ensure!(version(&endpoint, &format!("door/{lease}"))? == expected);
            Ok(())
        })
    };
    let mut client = H2::open(endpoint.address, 65_535)?;
    let mut lock = |lease: i64, expected_version: &str| {
        let stream =
            client.call("/v3lockpb.Lock/Lock", &framed(&LockRequest { name: "door".into(), lease })?)?;
        wait_for_version(lease, expected_version.into()).map(|()| stream)
    };
    lock(1, "1")?;
    let cancelled = lock(2, "1")?;
    let repeated = lock(2, "2")?;
    let abandoned = lock(3, "1")?;

    client.cancel(cancelled)?;
    client.cancel(abandoned)?;
    wait_for_version(3, Value::Null)?;
    ensure!(endpoint.send(&post("/v3/lease/revoke", r#"{"ID":1}"#))?.status == 200);
    client.wait(TIMEOUT, |frame| frame.is(h2::DATA, repeated))?;
    ensure!(version(&endpoint, "door/2")? == "2");
    Ok(())
}
