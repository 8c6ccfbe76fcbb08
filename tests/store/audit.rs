//! Tests the audit log with a real member.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use weft_tests::api::{encoded, post};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::Request;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, programs};

fn read(log: &Path) -> Result<Vec<Value>> {
    fs::read_to_string(log)?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

#[test]
fn every_change_has_one_line_without_values_or_passwords() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit");
    let mut cluster = Cluster::standalone()?;
    cluster.members[0].push_flag(&format!("--audit-log-file={}", log.display()));
    cluster.members[0].push_flag("--bcrypt-cost=4");
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();

    let v2 = |method, target, body| {
        let form = Some(("application/x-www-form-urlencoded", body));
        endpoint.send(&Request { method, target, body: form, ..Request::default() })
    };
    v2("PUT", "/v2/keys/a", "value=secret")?;
    v2("PUT", "/v2/keys/a?prevValue=other-secret", "value=secret")?;
    let in_order = v2("POST", "/v2/keys/queue", "value=secret")?.json()?["node"].take();
    v2("GET", "/v2/keys/a", "")?;
    v2("PUT", "/v2/auth/users/bob", r#"{"user":"bob","password":"secret"}"#)?;

    // The comparison of the inner transaction fails.
    let put = |key: &str| json!({"requestPut": {"key": encoded(key), "value": encoded("secret")}});
    let compare = json!([{"key": encoded("none"), "target": "VALUE", "value": encoded("secret")}]);
    let inner = json!({"requestTxn": {"compare": compare, "success": [put("no")], "failure": [put("c")]}});
    let txn = json!({"success": [put("b\n\u{1b}"), inner], "failure": [put("never")]});
    endpoint.send(&post("/v3/kv/txn", &txn.to_string()))?;
    endpoint.send(&post("/v3/lease/grant", r#"{"ID":255,"TTL":600}"#))?;
    endpoint.send(&post("/v3/lease/keepalive", r#"{"ID":255}"#))?;
    endpoint.send(&post("/v3/cluster/member/remove", r#"{"ID":171}"#))?;

    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add ann:secret",
        "auth enable",
        "kv put c secret --user ann:secret",
        "kv del c --prefix --user root:secret",
    ] {
        let mut cli = Command::new(programs::ours("cli")?);
        command::run(cli.args(line.split(' ')).arg(format!("--endpoints=http://{}", endpoint.address)))?;
    }
    cluster.members[0].process()?.terminate(TIMEOUT)?;

    let written = |key: &str| json!({"type": "put", "key": key});
    let queued = written(in_order["key"].as_str().context("no key")?);
    let deleted = json!({"type": "delete", "key": "c", "rangeEnd": "d", "deleted": 1});
    let expected = [
        json!({"action": "LogStart"}),
        json!({"action": "V2Set", "keys": [written("/a")], "result": "applied"}),
        json!({"action": "V2Set", "result": "refused", "error": "Compare failed"}),
        json!({"action": "V2Create", "keys": [queued], "index": in_order["modifiedIndex"]}),
        json!({"action": "V2UserCreate", "user": "bob"}),
        json!({"action": "Txn", "keys": [written("b\n\u{1b}"), written("c")], "revision": 2}),
        json!({"action": "LeaseGrant", "lease": "ff", "ttl": 600}),
        json!({"action": "MemberRemove", "member": "ab", "result": "refused"}),
        json!({"action": "AuthUserAdd", "user": "root"}),
        json!({"action": "AuthUserGrantRole", "user": "root", "role": "root"}),
        json!({"action": "AuthUserAdd", "user": "ann"}),
        json!({"action": "AuthEnable"}),
        json!({"action": "Put", "keys": [written("c")], "result": "refused", "client/user": "ann"}),
        json!({"keys": [deleted], "client/user": "root", "client/address": "127.0.0.1"}),
        json!({"action": "LogStop"}),
    ];

    let text = fs::read_to_string(&log)?;
    let lines = read(&log)?;
    ensure!(lines.len() == expected.len(), "{text}");
    for (line, expected) in lines.iter().zip(&expected) {
        for (path, value) in expected.as_object().context("no fields")? {
            assert_eq!(line.pointer(&format!("/{path}")), Some(value), "{path} in {line}");
        }
    }
    for forbidden in ["secret", &encoded("secret"), "$2", "\u{1b}"] {
        ensure!(!text.contains(forbidden), "{forbidden:?} is in {text}");
    }
    Ok(())
}

#[test]
fn an_abandoned_write_is_logged_and_a_crash_leaves_a_gap() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit");
    let mut cluster = Cluster::on_loopback(Server::Weft, 2)?;
    cluster.members[0].push_flag(&format!("--audit-log-file={}", log.display()));
    cluster.start()?;
    let wait_for_line = |field: &str, value: &str| {
        wait_for("a line in the audit log", TIMEOUT, || {
            read(&log)?.into_iter().find(|line| line[field] == value).context("there is no such line yet")
        })
    };

    cluster.members[1].process()?.signal(Signal::SIGSTOP)?;
    let put = json!({"key": encoded("a")}).to_string();
    let request = Request { headers: &[("Grpc-Timeout", "1S")], ..post("/v3/kv/put", &put) };
    cluster.members[0].endpoint().send(&request)?;
    assert_eq!(wait_for_line("result", "unknown")?["keys"][0]["key"], "a");

    cluster.members[0].kill9()?;
    cluster.members[0].start()?;
    assert_eq!(wait_for_line("action", "LogGap")?["lost"], Value::Null);
    Ok(())
}
