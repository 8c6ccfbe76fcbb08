//! Tests that the store reads all data that earlier releases wrote. `tests/formats` has a data directory for
//! each disk format, and backups.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::Request;
use weft_tests::v2::MemberEndpoint;
use weft_tests::{command, programs};

use crate::tools::etcdctl_command;

/// The peer URL of the member that wrote the directories.
const PEER_URL: &str = "http://127.0.0.1:24380";
/// The header that logs in as `root` with the password `secret`.
const ROOT_LOGIN: (&str, &str) = ("Authorization", "Basic cm9vdDpzZWNyZXQ=");

/// Returns all v2 keys, without their remaining TTLs.
fn keys(endpoint: &MemberEndpoint<'_>) -> Result<Value> {
    keys_with(endpoint, &[])
}

/// Works like [`keys`], with these request headers.
fn keys_with(endpoint: &MemberEndpoint<'_>, headers: &[(&str, &str)]) -> Result<Value> {
    fn forget_ttl(node: &mut Value) {
        if let Some(fields) = node.as_object_mut() {
            fields.remove("ttl");
            fields.get_mut("nodes").and_then(Value::as_array_mut).into_iter().flatten().for_each(forget_ttl);
        }
    }
    let request = Request { target: "/v2/keys/?recursive=true&sorted=true", headers, ..Request::default() };
    let mut node = endpoint.send(&request)?.json()?["node"].take();
    forget_ttl(&mut node);
    Ok(node)
}

/// Returns the v3 revision, the keys with their metadata, and the leases.
fn v3(endpoint: &MemberEndpoint<'_>, credentials: &[&str]) -> Result<Value> {
    let etcdctl = |args: &[&str]| -> Result<Value> {
        let mut etcdctl = etcdctl_command(None, "3")?;
        etcdctl.arg("--endpoints").arg(endpoint.address.to_string()).args(credentials);
        Ok(serde_json::from_str(command::run(etcdctl.args(args).args(["-w", "json"]))?.ok()?)?)
    };
    let mut keys = etcdctl(&["get", "", "--prefix"])?;
    let mut leases = etcdctl(&["lease", "list"])?;
    // The order of the leases depends on their remaining time.
    if let Some(leases) = leases["leases"].as_array_mut() {
        leases.sort_by_key(|lease| lease["id"].as_i64());
    }
    let revision = keys["header"]["revision"].take();
    Ok(json!({"revision": revision, "kvs": keys["kvs"].take(), "leases": leases["leases"].take()}))
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn data_directories_of_earlier_releases_open_with_all_data() -> Result<()> {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("../formats");
    for format in 1..=3 {
        let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
        let member = &mut cluster.members[0];
        std::fs::create_dir_all(&member.data_dir)?;
        let archive = formats.join(format!("{format}.tar.gz"));
        let mut tar = Command::new(programs::tool("tar")?);
        command::run(tar.arg("-xzf").arg(&archive).arg("-C").arg(&member.data_dir))?.ok()?;
        // Simulate an accidental start of etcd in this directory.
        std::fs::create_dir_all(member.data_dir.join("member/snap"))?;
        member.set_flag("name", "first")?;
        member.set_flag("initial-advertise-peer-urls", PEER_URL)?;
        member.set_flag("initial-cluster", &format!("first={PEER_URL}"))?;

        let stored = recorded_response(&format!("{format}.json"))?;
        cluster.start()?;
        // The fixture for format 3 has authentication enabled for v3, which closes v2 to strangers too.
        let has_users = format == 3;
        let login: &[_] = if has_users { &[ROOT_LOGIN] } else { &[] };
        let found = keys_with(&cluster.members[0].endpoint(), login)?;
        ensure!(found == stored, "format {format}: {found:#}\ninstead of {stored:#}");
        ensure!(keys(&cluster.members[0].endpoint())?.is_null() == has_users, "format {format}");
        if format > 1 {
            let stored = recorded_response(&format!("{format}.v3.json"))?;
            let endpoint = cluster.members[0].endpoint();
            let credentials: &[&str] = if has_users { &["--user=root:secret"] } else { &[] };
            let found = v3(&endpoint, credentials)?;
            ensure!(found == stored, "format {format}: {found:#}\ninstead of {stored:#}");
            ensure!(v3(&endpoint, &[]).is_err() == has_users, "format {format}");
        }

        // The member must accept new writes, and keep all data across a restart.
        let url = format!("--endpoints=http://{}", cluster.members[0].endpoint().address);
        let mut cli = Command::new(programs::ours("cli")?);
        command::run(cli.args([&url, "--no-sync", "-u", "root:secret", "set", "/new", "1"]))?.ok()?;
        cluster.members[0].kill9()?;
        cluster.start()?;
        let endpoint = cluster.members[0].endpoint();
        let read = Request { target: "/v2/keys/new?quorum=true", headers: login, ..Request::default() };
        ensure!(endpoint.send(&read)?.json()?["node"]["value"] == "1");
        let found = keys_with(&endpoint, login)?;
        ensure!(found["nodes"][0] == stored["nodes"][0], "format {format} after another start");
    }
    Ok(())
}

/// Reads a response that was recorded from an earlier release, from `tests/formats`.
fn recorded_response(name: &str) -> Result<Value> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../formats").join(name);
    serde_json::from_str(&std::fs::read_to_string(path)?).context(name.to_owned())
}

/// Starts a member from a compressed backup in `tests/formats`.
fn restore(backup: &str) -> Result<Cluster<'static>> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    let member = &mut cluster.members[0];
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../formats").join(backup);
    let file = member.data_dir.with_file_name("backup.db");
    let unpacked = Command::new(programs::tool("gzip")?).arg("-dc").arg(archive).output()?;
    std::fs::write(&file, unpacked.stdout)?;
    let mut cli = Command::new(programs::ours("cli")?);
    cli.args(["backup", "restore"]).arg(&file).arg(format!("--data-dir={}", member.data_dir.display()));
    for name in ["name", "initial-advertise-peer-urls", "initial-cluster"] {
        cli.arg(format!("--{name}={}", member.flag(name).context(name)?));
    }
    command::run(&mut cli)?.ok()?;
    cluster.start()?;
    Ok(cluster)
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn backup_of_an_earlier_release_is_restored_completely() -> Result<()> {
    let cluster = restore("backup-1.db.gz")?;
    let endpoint = cluster.members[0].endpoint();
    let v2 = keys(&endpoint)?;
    let stored = recorded_response("2.json")?;
    ensure!(v2 == stored, "{v2:#}\ninstead of {stored:#}");
    let v3 = v3(&endpoint, &[])?;
    let stored = recorded_response("2.v3.json")?;
    ensure!(v3 == stored, "{v3:#}\ninstead of {stored:#}");
    Ok(())
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn cluster_backup_of_0_4_0_is_restored_with_its_services_and_hosts() -> Result<()> {
    let cluster = restore("0.4.0/ingress/backup.db.gz")?;
    let mut keys = v3(&cluster.members[0].endpoint(), &[])?["kvs"].take();

    // Nothing renews the leases, so their keys may have expired.
    keys.as_array_mut().context("the store is empty")?.retain(|key| key["lease"].is_null());
    let stored = recorded_response("0.4.0/ingress/backup.json")?;
    ensure!(keys == stored, "{keys:#}\ninstead of {stored:#}");
    Ok(())
}

#[test]
#[ignore = "needs gzip: tests/run"]
fn scheduled_backup_of_0_3_0_is_restored_and_recognized_by_the_rotation() -> Result<()> {
    const NAME: &str = "store-2027-01-01-121924.db";
    let cluster = restore(&format!("0.3.0/{NAME}.gz"))?;
    let member = &cluster.members[0];
    let dir = member.data_dir.parent().context("no parent directory")?;
    let cli = |line: &str| {
        let mut cli = Command::new(programs::ours("cli")?);
        cli.current_dir(dir).args(line.split(' '));
        command::run(cli.arg(format!("--endpoints=http://{}", member.endpoint().address)))
    };
    ensure!(member.endpoint().value("/greeting", true)? == "hello");
    ensure!(cli("kv get shop")?.ok()?.lines().eq(["shop", "open"]));
    // The backup contains the record of the backup before it.
    let health = cli("health")?;
    ensure!(health.stdout.contains("web1:/run/backups/store-"), "{health}");

    // The rotation deletes only the files that it recognizes as its own.
    std::fs::rename(dir.join("backup.db"), dir.join(NAME))?;
    cli("backup rotate --keep=1 --min-age=1s .")?.ok()?;
    ensure!(!dir.join(NAME).exists());
    Ok(())
}
