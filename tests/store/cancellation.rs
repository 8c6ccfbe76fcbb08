//! Tests that a cancelled call has no later effect. The simulation covers the queues of the Raft thread.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use store_client::v3::proto::etcdserverpb::PutRequest;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::Cluster;
use weft_tests::h2::{self, H2};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::TIMEOUT;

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
