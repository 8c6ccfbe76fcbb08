//! Tests the version that a member reports, and what clients of that version expect to find next to it.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::command;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::metrics::metrics;
use crate::tools::call;

#[test]
fn a_chosen_version_is_reported_everywhere_and_is_not_stored() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.members[0].push_flag("--reported-version=3.6.5");
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let peer_url = cluster.members[0].flag("listen-peer-urls").context("there is no peer URL")?;
    let peer_port = MemberEndpoint { ns: None, address: peer_url.trim_start_matches("http://").parse()? };
    let wait_for_version = |expected: serde_json::Value| {
        [endpoint, peer_port].iter().try_for_each(|port| {
            wait_for("the version", TIMEOUT, || {
                let version = port.get("/version")?.json()?;
                ensure!(version == expected, "{version}");
                Ok(())
            })
        })
    };

    wait_for_version(json!({"etcdserver": "3.6.5", "etcdcluster": "3.6.0", "storage": "3.6.0"}))?;
    ensure!(peer_port.get("/members")?.status == 404);
    let status = endpoint.send(&post("/v3/maintenance/status", "{}"))?.json()?;
    ensure!(status["version"] == "3.6.5", "{status}");
    ensure!(status["storageVersion"] == "3.6.0", "{status}");
    ensure!(status["downgradeInfo"] == json!({}), "{status}");
    let metrics = metrics(&endpoint)?;
    ensure!(metrics.contains_key(r#"etcd_server_version{server_version="3.6.5"}"#));
    ensure!(metrics.contains_key(r#"etcd_cluster_version{cluster_version="3.6"}"#));

    cluster.members[0].kill9()?;
    cluster.members[0].set_flag("reported-version", "")?;
    cluster.start()?;
    wait_for_version(json!({"etcdserver": "3.7.5", "etcdcluster": "3.7.0", "storage": "3.7.0"}))
}

/// kubespray reads this line, and refuses a version before 3.6.11.
#[test]
fn the_command_line_prints_the_reported_version() -> Result<()> {
    for (flags, version) in [(&[][..], "3.7.5"), (&["--reported-version=3.6.5"], "3.6.5")] {
        let printed = command::run(Command::new(Server::Weft.program()?).arg("--version").args(flags))?;
        ensure!(printed.ok()?.starts_with(&format!("etcd Version: {version}\n")), "{printed}");
    }
    Ok(())
}

#[test]
fn leases_are_listed_in_the_order_of_their_expiry() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    for (id, ttl) in [(1, 9000), (2, 3000), (3, 6000)] {
        call(&endpoint, "lease/grant", &json!({"ID": id, "TTL": ttl}))?;
    }
    let listed = call(&endpoint, "lease/leases", &json!({}))?;
    ensure!(listed["leases"] == json!([{"ID": "2"}, {"ID": "3"}, {"ID": "1"}]), "{listed}");
    Ok(())
}

#[test]
fn without_a_quota_the_free_space_limits_the_size() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    wait_for("a measurement of the free space", TIMEOUT, || {
        let status = call(&endpoint, "maintenance/status", &json!({}))?;
        let bytes = |field: &str| status[field].as_str().and_then(|text| text.parse::<u64>().ok());
        ensure!(bytes("dbSizeQuota") > bytes("dbSize"), "{status}");
        ensure!(metrics(&endpoint)?.contains_key("etcd_server_quota_backend_bytes"));
        Ok(())
    })
}

#[test]
fn there_is_no_downgrade_to_cancel() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let reply =
        cluster.members[0].endpoint().send(&post("/v3/maintenance/downgrade", r#"{"action":"CANCEL"}"#))?;
    ensure!(reply.json()?["message"] == "etcdserver: no inflight downgrade job", "{}", reply.text());
    Ok(())
}

#[test]
fn a_raised_alarm_has_a_metric() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let status = endpoint.send(&post("/v3/maintenance/status", "{}"))?.json()?;
    let member: u64 = status["header"]["member_id"].as_str().context("there is no member ID")?.parse()?;
    let sample = format!(r#"etcd_debugging_server_alarms{{alarm_type="NOSPACE",server_id="{member:x}"}}"#);

    for (action, is_raised) in [("ACTIVATE", true), ("DEACTIVATE", false)] {
        let request =
            json!({"action": action, "memberID": member.to_string(), "alarm": "NOSPACE"}).to_string();
        let reply = endpoint.send(&post("/v3/maintenance/alarm", &request))?;
        ensure!(reply.status == 200, "{}", reply.text());
        ensure!(metrics(&endpoint)?.contains_key(&sample) == is_raised, "after {action}");
    }
    Ok(())
}
