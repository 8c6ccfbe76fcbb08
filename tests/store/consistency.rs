//! Tests the corruption check. The cluster must detect a member whose state on disk was altered, even if all
//! of its checksums are valid.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use store::keyspace::v2::Tree;
use store::state_machine::Machine;
use store::storage::checkpoint::StateStore as _;
use store::storage::checkpoint::sled::SledState;
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, programs};

/// Changes the value of one key in the member's checkpoint, and updates the digest to match.
fn alter(data_dir: &Path) -> Result<()> {
    let mut state = SledState::open(&data_dir.join("member/state"))?;
    let (identity, machine) = state.load()?.context("the member has no checkpoint")?;
    let mut nodes = machine.tree.stored_nodes();
    let (_, node) = nodes
        .iter_mut()
        .find(|(path, _)| path == "/1/altered")
        .context("the key is not in the checkpoint")?;
    node.value = Some("wrong".to_owned());
    let events = machine.tree.history().iter().map(|event| (**event).clone());
    let tree = Tree::from_stored(machine.tree.index(), nodes, events)?;
    let altered = Machine::new(tree, machine.membership, machine.alarms, machine.applied);
    state.replace(identity, &altered.freeze())?;
    Ok(())
}

#[test]
fn altered_state_raises_a_cluster_wide_corrupt_alarm() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
    for member in &mut cluster.members {
        member.push_flag("--experimental-corrupt-check-time=1s");
    }
    // Keep the leader fixed. If the altered member became leader, the other two would appear corrupt.
    let leader = cluster.start_with_stable_leader()?;
    let good = (leader + 1) % 3;
    let bad = (leader + 2) % 3;
    for n in 0..20 {
        cluster.members[leader].endpoint().set(if n == 7 { "/altered" } else { "/other" }, &n.to_string())?;
    }
    // Without an alarm, `/health` has the same body as in etcd. Retry, because a member is briefly unhealthy
    // if its quorum read takes a second.
    wait_for("a healthy answer without an alarm", TIMEOUT, || {
        let body = cluster.members[good].endpoint().get("/health")?;
        ensure!(body.status == 200 && body.text() == "{\"health\":\"true\"}", "{}", body.text());
        Ok(())
    })?;
    // The other two members form a quorum, so the third may not have the key yet.
    wait_for("the key on the third member", TIMEOUT, || {
        cluster.members[bad].endpoint().value("/altered", false)
    })?;

    // A clean shutdown writes the member's checkpoint.
    cluster.members[bad].process()?.terminate(TIMEOUT)?;
    alter(&cluster.members[bad].data_dir)?;
    cluster.members[bad].start()?;
    // The member's local checks cannot detect the change.
    wait_for("the altered member to serve", TIMEOUT, || {
        ensure!(cluster.members[bad].endpoint().value("/altered", false)? != "7", "it is not altered");
        Ok(())
    })?;

    let reason = wait_for("the alarm on an intact member", TIMEOUT, || {
        cluster.members[leader].endpoint().set("/other", "again")?;
        let health = cluster.members[good].endpoint().get("/health")?;
        let json = health.json()?;
        ensure!(health.status == 200 && json["health"] == "true", "{}", health.text());
        json["reason"].as_str().map(str::to_owned).context("no reason yet")
    })?;
    ensure!(
        reason.matches("ALARM CORRUPT of member").count() == 1,
        "the alarm must name exactly one member: {reason}"
    );
    // As in etcd, the alarm blocks v3 writes. The v2 API keeps working.
    let endpoint = cluster.members[good].endpoint();
    let ready = endpoint.get("/readyz")?;
    ensure!(ready.status == 503 && ready.text().contains("[-]data_corruption failed"), "{}", ready.text());
    let put = endpoint.send(&post("/v3/kv/put", r#"{"key":"YQ=="}"#))?;
    ensure!(put.text().contains(r#""etcdserver: corrupt cluster""#) && put.status == 500, "{}", put.text());
    ensure!(endpoint.send(&post("/v3/kv/range", r#"{"key":"YQ=="}"#))?.status == 200);
    endpoint.set("/other", "goes on")?;
    wait_for("the alarm at the altered member", TIMEOUT, || {
        let own = cluster.members[bad].endpoint().get("/health")?;
        ensure!(own.status == 503 && own.json()?["health"] == "false", "{}", own.text());
        Ok(())
    })?;
    let log = cluster.members[bad].process()?.wait_for_log("state differs from the leader's", TIMEOUT)?;
    ensure!(
        log.contains("own_digest") && log.contains("leader_digest"),
        "the log must contain both digests: {log}"
    );

    let endpoint = format!("http://{}", cluster.members[good].endpoint().address);
    for (format, wanted) in
        [("simple", "cluster is unhealthy"), ("json", "\"alarms\":[{\"alarm\":\"ALARM CORRUPT")]
    {
        let mut cli = Command::new(programs::ours("cli")?);
        let output = command::run(cli.args(["health", "--endpoints", &endpoint, "-o", format]))?;
        let text = output.exits(1)?;
        ensure!(text.contains(wanted) && text.contains("`cli help consistency`"), "{text}");
    }

    // Once the corrupt member is stopped, the alarm can be cleared, and clients can write again.
    cluster.members[bad].process()?.terminate(TIMEOUT)?;
    let endpoint = cluster.members[good].endpoint();
    endpoint.send(&post("/v3/maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":"CORRUPT"}"#))?;
    let put = endpoint.send(&post("/v3/kv/put", r#"{"key":"YQ=="}"#))?;
    ensure!(put.status == 200, "{}", put.text());
    Ok(())
}
