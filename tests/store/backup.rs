//! Tests backup and restore with `cli` and with Debian's `etcdctl`. This includes restoring Weft's backups
//! into etcd, and etcd's snapshots and data directories into Weft.

mod cutover;

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, lchown};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command::{self, Output};
use weft_tests::http::Request;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::tools::{cli, dump_v3, etcdctl, etcdctl_command, run_cli};

const KEYS: usize = 60;
/// The UID and GID of the `nobody` user.
const NOBODY: u32 = 65534;

/// Writes v3 keys, deletes one of them, and adds a key with a lease.
fn fill_v3(member: &Member<'_>) -> Result<()> {
    for n in 0..KEYS {
        etcdctl(Some(member), &["put", &format!("k{n:03}"), &"v".repeat(n)])?;
    }
    etcdctl(Some(member), &["del", "k007"])?;
    let granted = etcdctl(Some(member), &["lease", "grant", "3000"])?;
    let lease = granted.split_whitespace().nth(1).context("a lease")?;
    etcdctl(Some(member), &["put", "leased", "x", "--lease", lease])?;
    Ok(())
}

/// Returns the flags that identify a member and its new cluster for a restore.
fn identity_flags(member: &Member<'_>) -> Result<Vec<String>> {
    let names = ["initial-advertise-peer-urls", "initial-cluster", "initial-cluster-token"];
    let flag = |name| Ok(format!("--{name}={}", member.flag(name).with_context(|| format!("--{name}"))?));
    let mut flags: Vec<String> = names.into_iter().map(flag).collect::<Result<_>>()?;
    flags.extend([format!("--name={}", member.name), format!("--data-dir={}", member.data_dir.display())]);
    Ok(flags)
}

fn restore(file: &Path, member: &Member<'_>) -> Result<()> {
    let file = file.display().to_string();
    let flags = identity_flags(member)?;
    let mut args = vec!["backup", "restore", &file];
    args.extend(flags.iter().map(String::as_str));
    cli(&args)?;
    Ok(())
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn restored_cluster_has_all_keys_of_both_apis() -> Result<()> {
    let dir = TempDir::new()?;
    let first = dir.path().join("first.db");
    let second = dir.path().join("second.db");
    let mut old = Cluster::on_loopback(Server::Weft, 3)?;
    old.start()?;
    let endpoint = old.members[1].endpoint();
    for n in 0..KEYS {
        endpoint.set(&format!("/a/{}/{n}", n % 7), &n.to_string())?;
    }
    let body = Some(("application/x-www-form-urlencoded", "value=x&ttl=3000"));
    endpoint.send(&Request { method: "PUT", target: "/v2/keys/_hidden", body, ..Request::default() })?;
    fill_v3(&old.members[0])?;
    let listing = "/v2/keys/a?recursive=true&sorted=true";
    let v2_before = endpoint.get(listing)?.json()?["node"].clone();
    let v3_before = dump_v3(&old.members[0])?;
    let url = format!("http://{}", old.members[2].endpoint().address);
    cli(&["backup", "save", &first.display().to_string(), "--endpoints", &url])?;
    let status = cli(&["backup", "status", &first.display().to_string()])?;
    ensure!(status.contains(&format!("v3 API    {KEYS} keys at revision")), "{status}");
    for (keys, ending) in [
        (&["--key=k001"][..], "value     dg==\n"),
        (
            &["--key=k001", "--key=k007", "--key=k003"],
            "key       k001 dg==\nkey       k007 -\nkey       k003 dnZ2\nvalue     dnZ2\n",
        ),
    ] {
        let output =
            command::run(Command::new(programs::ours("store")?).arg("status").args(keys).arg(&first))?;
        ensure!(output.ok()? == format!("{status}{ending}"), "{output}");
    }
    let flags = ["status", "--output=summary", "--key=k001", "--key=k007"];
    let output = command::run(Command::new(programs::ours("store")?).args(flags).arg(&first))?;
    let summary: Value = serde_json::from_str(output.ok()?)?;
    ensure!(summary["values"] == serde_json::json!({"k001": "dg==", "k007": null}), "{summary}");
    // Existing scripts that use etcdctl must keep working.
    etcdctl(Some(&old.members[0]), &["snapshot", "save", &second.display().to_string()])?;
    etcdctl(None, &["snapshot", "status", &second.display().to_string()])?;
    drop(old);

    let mut new = Cluster::on_loopback(Server::Weft, 3)?;
    for (member, file) in new.members.iter().zip([&first, &second, &first]) {
        restore(file, member)?;
    }
    new.start()?;
    for member in &new.members {
        let found = member.endpoint().get(listing)?.json()?;
        let hidden = member.endpoint().get("/v2/keys/_hidden")?;
        ensure!(found["node"] == v2_before, "{found}");
        let ttl = hidden.json()?["node"]["ttl"].as_i64();
        ensure!(ttl.is_some_and(|ttl| (2000..=3000).contains(&ttl)), "{ttl:?}");
        let found = dump_v3(member)?;
        ensure!(found == v3_before, "{found:?}\nbefore: {v3_before:?}");
    }
    new.members[0].endpoint().set("/a/new", "1")?;
    etcdctl(Some(&new.members[0]), &["put", "new", "1"])?;
    Ok(())
}

/// If a backup contains a write, it also contains all earlier writes to either API.
#[test]
#[ignore = "needs etcdctl: tests/run"]
fn backup_during_writes_is_consistent_across_both_apis() -> Result<()> {
    let dir = TempDir::new()?;
    let file = dir.path().join("busy.db");
    let mut old = Cluster::on_loopback(Server::Weft, 3)?;
    old.start()?;
    let endpoint = old.members[0].endpoint();
    let source = old.members[2].endpoint();
    let url = format!("http://{}", source.address);
    let is_saved = AtomicBool::new(false);
    std::thread::scope(|scope| -> Result<()> {
        let writing = scope.spawn(|| -> Result<()> {
            for n in 0.. {
                if is_saved.load(Ordering::Relaxed) {
                    break;
                }
                endpoint.set(&format!("/n/{n}"), "x")?;
                let key = BASE64_STANDARD.encode(format!("n/{n}"));
                let reply =
                    endpoint.send(&post("/v3/kv/put", &format!(r#"{{"key":"{key}","value":"eA=="}}"#)))?;
                ensure!(reply.status == 200, "{}", reply.text());
            }
            Ok(())
        });
        let saved = wait_for("some keys", TIMEOUT, || source.value("/n/50", false))
            .and_then(|_| cli(&["backup", "save", &file.display().to_string(), "--endpoints", &url]));
        is_saved.store(true, Ordering::Relaxed);
        writing.join().map_err(|_| anyhow!("the writer panicked"))??;
        saved.map(drop)
    })?;

    let mut new = Cluster::on_loopback(Server::Weft, 1)?;
    restore(&file, &new.members[0])?;
    new.start()?;
    let endpoint = new.members[0].endpoint();
    let listed = endpoint.get("/v2/keys/n")?.json()?;
    let v2 = listed["node"]["nodes"].as_array().context("keys")?.len();
    let v3 = etcdctl(Some(&new.members[0]), &["get", "n/", "--prefix", "--keys-only"])?.matches("n/").count();
    ensure!(v2 > 50 && (v3 == v2 || v3 + 1 == v2), "{v2} keys of the v2 API, {v3} of the v3 API");
    endpoint.value(&format!("/n/{}", v2 - 1), false)?;
    Ok(())
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn backups_are_interchangeable_with_etcd_snapshots() -> Result<()> {
    let dir = TempDir::new()?;
    let file = dir.path().join("moving.db");
    let file_name = file.display().to_string();
    let mut weft = Cluster::on_loopback(Server::Weft, 1)?;
    weft.start()?;
    fill_v3(&weft.members[0])?;
    let before = dump_v3(&weft.members[0])?;
    let url = format!("http://{}", weft.members[0].endpoint().address);
    cli(&["backup", "save", &file_name, "--endpoints", &url])?;
    drop(weft);

    let mut etcd = Cluster::on_loopback(Server::Debian, 1)?;
    let flags = identity_flags(&etcd.members[0])?;
    let mut args = vec!["snapshot", "restore", &file_name];
    args.extend(flags.iter().map(String::as_str));
    etcdctl(None, &args)?;
    etcd.start()?;
    ensure!(dump_v3(&etcd.members[0])? == before, "the keys differ after the restore into etcd");
    etcdctl(Some(&etcd.members[0]), &["put", "more", "1"])?;
    let before = dump_v3(&etcd.members[0])?;
    std::fs::remove_file(&file)?;
    etcdctl(Some(&etcd.members[0]), &["snapshot", "save", &file_name])?;
    etcd.members[0].process()?.terminate(TIMEOUT)?;

    // Restore both the snapshot and the database file of the stopped etcd.
    let database = etcd.members[0].data_dir.join("member/snap/db").display().to_string();
    let bump = ["--bump-revision", "1000", "--mark-compacted"].as_slice();
    for (file, extra_flags) in [(&file_name, bump), (&database, &["--skip-hash-check"])] {
        let mut restored = Cluster::on_loopback(Server::Weft, 1)?;
        let flags = identity_flags(&restored.members[0])?;
        let mut args = [&["backup", "restore"], extra_flags, &[file]].concat();
        args.extend(flags.iter().map(String::as_str));
        cli(&args)?;
        restored.start()?;
        let mut found = dump_v3(&restored.members[0])?;
        if extra_flags == bump {
            let revision = |lines: &[String]| -> Result<i64> {
                let line = lines.first().and_then(|line| line.strip_prefix("\"Revision\" : "));
                Ok(line.context("a revision")?.parse()?)
            };
            let old = revision(&before)?;
            ensure!(revision(&found)? == old + 1000, "{found:?}\nbefore: {before:?}");
            found[0].clone_from(&before[0]);
            // Simulate a client that has seen a later revision than the snapshot's.
            let seen = format!("--rev={}", old + 5);
            for (command, expected) in [("get", "has been compacted"), ("watch", "canceled by the server")] {
                let refused = etcdctl(Some(&restored.members[0]), &[command, "more", &seen]);
                let refused =
                    refused.err().with_context(|| format!("{command} succeeded unexpectedly"))?.to_string();
                ensure!(refused.contains(expected), "{refused}");
            }
        }
        ensure!(found == before, "{found:?}\nbefore: {before:?}");
    }
    Ok(())
}

/// The keys of both APIs are restored from the snapshot and the log of a stopped etcd.
#[test]
#[ignore = "needs etcd: tests/run"]
fn etcd_data_directory_is_restored_completely() -> Result<()> {
    let mut etcd = Cluster::on_loopback(Server::Debian, 3)?;
    // This puts some of the keys in a snapshot, and leaves others only in the log.
    etcd.members.iter_mut().for_each(|member| member.push_flag("--snapshot-count=50"));
    etcd.start()?;
    let endpoint = etcd.members[0].endpoint();
    let form = |method, target: &str, body: &str| {
        let body = Some(("application/x-www-form-urlencoded", body));
        endpoint.send(&Request { method, target, body, ..Request::default() })
    };
    for n in 0..KEYS {
        let key = format!("/v2/keys/a/{}/{n}", n % 7);
        form("PUT", &key, "value=1&ttl=3000")?;
        form("PUT", &format!("{key}?prevValue=1"), &format!("value=a%26b%20{n}"))?;
        form("POST", "/v2/keys/a/queue", "value=job")?;
        form("PUT", &format!("{key}?prevExist=false"), "value=refused")?;
        if n % 3 == 0 {
            endpoint.send(&Request { method: "DELETE", target: &key, ..Request::default() })?;
        }
    }
    form("PUT", "/v2/keys/a/empty", "dir=true&ttl=3000")?;
    fill_v3(&etcd.members[0])?;
    let listing = "/v2/keys/a?recursive=true&sorted=true&quorum=true";
    let v2_before = endpoint.get(listing)?.json()?["node"].clone();
    let v3_before = dump_v3(&etcd.members[0])?;
    // End with a lease grant, which etcd does not count as a change to its database.
    etcdctl(Some(&etcd.members[0]), &["lease", "grant", "3000"])?;
    etcd.members[0].process()?.terminate(TIMEOUT)?;

    let mut weft = Cluster::on_loopback(Server::Weft, 1)?;
    restore(&etcd.members[0].data_dir, &weft.members[0])?;
    weft.start()?;
    let found = weft.members[0].endpoint().get(listing)?.json()?["node"].clone();
    ensure!(without_ttl(&found) == without_ttl(&v2_before), "{found}\nbefore: {v2_before}");
    ensure!(dump_v3(&weft.members[0])? == v3_before, "the v3 keys differ");

    // Restore a directory without a v3 database, like that of etcd 2.
    let dir = TempDir::new()?;
    let older = dir.path().join("older");
    let mut backup = etcdctl_command(None, "2")?;
    backup.args(["backup", "--data-dir"]).arg(&etcd.members[0].data_dir);
    command::run(backup.arg("--backup-dir").arg(&older))?.ok()?;
    std::fs::remove_file(older.join("member/snap/db"))?;
    let mut weft = Cluster::on_loopback(Server::Weft, 1)?;
    restore(&older, &weft.members[0])?;
    weft.start()?;
    let found = weft.members[0].endpoint().get(listing)?.json()?["node"].clone();
    ensure!(without_ttl(&found) == without_ttl(&v2_before), "{found}\nbefore: {v2_before}");

    // A killed etcd may have its latest changes only in its log.
    etcdctl(Some(&etcd.members[1]), &["put", "last", "1"])?;
    let last = dump_v3(&etcd.members[1])?;
    etcd.members[1].kill9()?;
    let mut weft = Cluster::on_loopback(Server::Weft, 1)?;
    restore(&etcd.members[1].data_dir, &weft.members[0])?;
    weft.start()?;
    let found = dump_v3(&weft.members[0])?;
    ensure!(found == last, "{found:?}\nbefore: {last:?}");
    Ok(())
}

fn newest(members: &[&Member<'_>]) -> Result<Output> {
    let mut status = Command::new(programs::ours("cli")?);
    status.args(["backup", "status", "--newest"]).args(members.iter().map(|member| &member.data_dir));
    command::run(&mut status)
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn every_majority_of_etcd_directories_yields_all_acknowledged_writes() -> Result<()> {
    let mut etcd = Cluster::on_loopback(Server::Debian, 3)?;
    etcd.members.iter_mut().for_each(|member| member.push_flag("--snapshot-count=50"));
    etcd.start()?;
    let refused = |members: &[&Member<'_>], why: &str| -> Result<()> {
        let output = newest(members)?;
        ensure!(output.exits(1)?.is_empty(), "{output}");
        ensure!(output.stderr.contains(why), "{output}");
        Ok(())
    };
    refused(&[&etcd.members[0], &etcd.members[1]], "etcd is running")?;

    // A follower stops early, and misses the writes.
    let behind = (etcd.wait_leader(&[0, 1, 2])? + 1) % 3;
    etcd.members.swap(0, behind);
    etcd.members[0].kill9()?;
    fill_v3(&etcd.members[1])?;
    let acknowledged = dump_v3(&etcd.members[1])?;
    etcd.members[1].endpoint().set("/last", "acknowledged")?;
    etcd.members[1].kill9()?;
    etcd.members[2].kill9()?;

    let [behind, second, third] = [0, 1, 2].map(|member| &etcd.members[member]);
    for majority in [&[behind, second][..], &[third, behind], &[behind, second, third]] {
        let chosen = newest(majority)?;
        let mut weft = Cluster::on_loopback(Server::Weft, 1)?;
        restore(Path::new(chosen.ok()?.trim_end()), &weft.members[0])?;
        weft.start()?;
        ensure!(dump_v3(&weft.members[0])? == acknowledged, "the v3 keys differ: {chosen}");
        ensure!(weft.members[0].endpoint().value("/last", false)? == "acknowledged");
    }

    refused(&[second], "only 1 of the 3 voting members")?;
    refused(&[second, second], "only 1 of the 3 voting members")?;
    let mut other = Cluster::on_loopback(Server::Debian, 1)?;
    other.start()?;
    other.members[0].kill9()?;
    refused(&[second, third, &other.members[0]], "different clusters")?;
    run_cli(&["backup", "status", "--newest"])?.exits(2)?;
    Ok(())
}

/// Users are changed, and etcd is killed before it has committed the changes to its database.
#[test]
#[ignore = "needs etcd: tests/run"]
fn auth_changes_are_restored_from_the_etcd_log() -> Result<()> {
    let mut etcd = Cluster::on_loopback(Server::Debian, 1)?;
    etcd.members[0].push_flag("--backend-batch-interval=1h");
    etcd.start()?;
    let run_etcdctl = |member: &Member<'_>, api: &str, args: &[&str], input: &str| -> Result<Output> {
        let endpoint = format!("--endpoints=http://{}", member.endpoint().address);
        command::run_with(etcdctl_command(None, api)?.arg(endpoint).args(args), input.as_bytes(), TIMEOUT)
    };
    let root = "--user=root:x";
    let user = "--user=u:new";
    // etcd commits its database when authentication is enabled, but not for the later changes.
    for args in
        [["user", "add", "root:x"].as_slice(), &["user", "grant-role", "root", "root"], &["auth", "enable"]]
    {
        run_etcdctl(&etcd.members[0], "3", args, "")?.ok()?;
    }
    for args in [
        ["user", "add", "u:old"].as_slice(),
        &["user", "add", "certificate", "--no-password"],
        &["user", "add", "gone:x"],
        &["role", "add", "r"],
        &["role", "add", "s"],
        &["role", "grant-permission", "r", "readwrite", "own/", "--prefix"],
        &["role", "grant-permission", "r", "read", "other"],
        &["user", "grant-role", "u", "r"],
        &["user", "grant-role", "u", "s"],
        &["put", "own/a", "1"],
        &["put", "other", "1"],
        &["role", "revoke-permission", "r", "other"],
        &["role", "delete", "s"],
        &["user", "delete", "gone"],
    ] {
        run_etcdctl(&etcd.members[0], "3", &[&[root], args].concat(), "")?.ok()?;
    }
    let change = [root, "user", "passwd", "u", "--interactive=false"];
    run_etcdctl(&etcd.members[0], "3", &change, "new\n")?.ok()?;
    run_etcdctl(&etcd.members[0], "3", &[user, "put", "own/a", "2"], "")?.ok()?;
    let refused = run_etcdctl(&etcd.members[0], "3", &[user, "put", "other", "2"], "")?;
    ensure!(refused.stderr.contains("permission denied"), "{refused}");
    for args in [
        ["user", "add", "root:y"].as_slice(),
        &["role", "add", "r"],
        &["role", "grant", "--path", "/own/*", "--readwrite", "r"],
        &["auth", "enable"],
        &["-u", "root:y", "role", "revoke", "--path", "/*", "--write", "guest"],
    ] {
        run_etcdctl(&etcd.members[0], "2", args, "")?.ok()?;
    }
    etcd.members[0].kill9()?;

    let mut weft = Cluster::on_loopback(Server::Weft, 1)?;
    restore(&etcd.members[0].data_dir, &weft.members[0])?;
    weft.start()?;
    // etcd also replays its log, which gives the expected results.
    etcd.start()?;
    for (api, args) in [
        ("3", [root, "user", "list"].as_slice()),
        ("3", &[root, "role", "list"]),
        ("3", &[root, "user", "get", "u"]),
        ("3", &[root, "role", "get", "r"]),
        ("3", &[root, "get", "", "--prefix"]),
        ("3", &[user, "get", "own/a"]),
        ("3", &[user, "put", "other", "3"]),
        ("3", &["--user=u:old", "get", "own/a"]),
        ("3", &["--user=certificate:x", "get", "own/a"]),
        ("3", &["get", "own/a"]),
        ("2", &["-u", "root:y", "role", "get", "r"]),
        ("2", &["-u", "root:y", "role", "get", "guest"]),
        ("2", &["set", "/a", "1"]),
    ] {
        let [found, wanted] = [&weft, &etcd].map(|cluster| {
            run_etcdctl(&cluster.members[0], api, args, "").map(|found| (found.code, found.stdout))
        });
        let found = found?;
        let wanted = wanted?;
        ensure!(found == wanted, "{args:?}: {found:?}, with etcd {wanted:?}");
    }
    Ok(())
}

/// Restoring needs the Raft log. Dumping also works after the log's disk is lost.
#[test]
#[ignore = "needs etcdctl: tests/run"]
fn store_data_directory_can_be_restored_and_dumped() -> Result<()> {
    let dir = TempDir::new()?;
    let log = dir.path().join("log");
    let mut old = Cluster::on_loopback(Server::Weft, 1)?;
    old.members[0].push_flag(&format!("--wal-dir={}", log.display()));
    old.start()?;
    old.members[0].endpoint().set("/a", "1")?;
    fill_v3(&old.members[0])?;
    let before = dump_v3(&old.members[0])?;
    old.members[0].process()?.terminate(TIMEOUT)?;
    let data = &old.members[0].data_dir;
    // Add the files that etcd leaves when it is started in this directory by mistake.
    std::fs::create_dir_all(data.join("member/wal"))?;
    std::fs::write(data.join("member/wal/0000000000000000-0000000000000000.wal"), "")?;

    let mut new = Cluster::on_loopback(Server::Weft, 1)?;
    let refused =
        restore(data, &new.members[0]).err().context("it was restored without its log")?.to_string();
    ensure!(refused.contains("ln -s DIRECTORY"), "{refused}");
    std::os::unix::fs::symlink(&log, data.join("member/log"))?;
    restore(data, &new.members[0])?;
    new.start()?;
    ensure!(new.members[0].endpoint().value("/a", false)? == "1", "the v2 keys differ");
    ensure!(dump_v3(&new.members[0])? == before, "the v3 keys differ");

    std::fs::remove_dir_all(&log)?;
    let mut dump = Command::new(programs::ours("cli")?);
    let dumped =
        command::run(dump.args(["store", "dump"]).arg(data).arg(format!("--wal-dir={}", log.display())))?;
    ensure!(dumped.stderr.contains("warning: there is no raft log in"), "{dumped}");
    let dumped = dumped.ok()?;
    ensure!(dumped.contains("\n/a  1\n") && dumped.contains("k059"), "{dumped}");
    Ok(())
}

/// Removes the `ttl` fields recursively, because they count down during the test.
fn without_ttl(node: &Value) -> Value {
    let mut node = node.clone();
    if let Some(fields) = node.as_object_mut() {
        fields.remove("ttl");
        if let Some(nodes) = fields.get_mut("nodes").and_then(Value::as_array_mut) {
            for child in nodes {
                *child = without_ttl(child);
            }
        }
    }
    node
}

/// Starts a member, saves a backup to `file`, and kills the member.
fn saved_and_stopped(file: &Path) -> Result<Cluster<'static>> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    cluster.start()?;
    let url = format!("http://{}", cluster.members[0].endpoint().address);
    cli(&["backup", "save", &file.display().to_string(), "--endpoints", &url])?;
    cluster.members[0].kill9()?;
    Ok(cluster)
}

/// The files contain keys and password hashes, so they must be private regardless of the directory's mode and
/// of who runs the restore.
#[test]
#[ignore = "needs root: tests/run"]
fn restored_files_are_accessible_only_to_the_directory_owner() -> Result<()> {
    let dir = TempDir::new()?;
    let backup = dir.path().join("x.db");
    saved_and_stopped(&backup)?;
    let data = dir.path().join("open to all");
    std::fs::create_dir(&data)?;
    std::fs::set_permissions(&data, Permissions::from_mode(0o777))?;
    lchown(&data, Some(NOBODY), Some(NOBODY))?;
    let mut restore_command = Command::new("sh");
    restore_command
        .args(["-c", "umask 0; exec \"$0\" backup restore \"$@\""])
        .arg(programs::ours("cli")?)
        .arg(backup);
    restore_command.arg("--data-dir").arg(&data).arg("--name=default");
    command::run(&mut restore_command)?.ok()?;
    let mut found = Command::new("find");
    found.arg(data.join("member")).args(["-printf", "%y %m %U:%G\n"]);
    let found = command::run(&mut found)?;
    let wanted = [format!("d 700 {NOBODY}:{NOBODY}"), format!("f 600 {NOBODY}:{NOBODY}")];
    ensure!(found.ok()?.contains(&wanted[0]) && found.stdout.contains(&wanted[1]), "{found}");
    ensure!(found.stdout.lines().all(|line| wanted.iter().any(|wanted| wanted == line)), "{found}");
    Ok(())
}

#[test]
#[ignore = "needs script: tests/run"]
fn a_slow_backup_shows_its_progress_only_on_a_terminal() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    let dir = TempDir::new()?;
    cluster.start()?;
    let cli = programs::ours("cli")?;
    let address = cluster.members[0].endpoint().address;
    let save = |name: &str, shell: &[&str]| {
        let line = format!("{} backup save {name}.db --endpoints http://{address}", cli.display());
        let mut command = Command::new(programs::tool(shell[0])?);
        command.args(&shell[1..]).arg(line).current_dir(dir.path());
        Process::spawn(name, command, &dir.path().join(name))
    };
    let member = cluster.members[0].process()?;
    member.signal(Signal::SIGSTOP)?;
    let mut saving = [save("log", &["sh", "-c"])?, save("terminal", &["script", "-qef", "/dev/null", "-c"])?];
    saving[1].wait_for_log("saving the backup: 2 s", TIMEOUT)?;
    member.signal(Signal::SIGCONT)?;
    for cli in &mut saving {
        ensure!(cli.wait_exit(TIMEOUT)?.success(), "{}", cli.log());
    }
    let [log, terminal] = saving.each_ref().map(Process::log);
    ensure!(!log.contains("saving the backup"), "{log}");
    let last = terminal.rsplit("\r\x1b[K").next().unwrap_or_default();
    ensure!(last.contains("terminal.db") && !last.contains("saving the backup"), "{terminal:?}");
    Ok(())
}

/// What a member logs at each start.
const STARTING: &str = "starting member=";
/// What a member logs about a peer that has started with other data.
const OTHER_CLUSTER: &str = "the peer belongs to another cluster";

#[test]
fn members_with_different_origins_never_form_a_cluster() -> Result<()> {
    let dir = TempDir::new()?;
    let [older, newer] = ["older.db", "newer.db"].map(|name| dir.path().join(name));
    let mut old = saved_and_stopped(&older)?;
    old.start()?;
    old.members[0].endpoint().set("/a", "kept")?;
    let url = format!("http://{}", old.members[0].endpoint().address);
    cli(&["backup", "save", &newer.display().to_string(), "--endpoints", &url])?;
    drop(old);

    let start = |member: &mut Member<'_>, starts: usize| -> Result<()> {
        member.start()?;
        member.process()?.wait_until("its start", TIMEOUT, |process| {
            ensure!(process.log().matches(STARTING).count() == starts, "it has not started");
            Ok(())
        })
    };
    let restore_again = |file: &Path, member: &mut Member<'_>| -> Result<()> {
        member.kill9()?;
        member.lose_disk()?;
        restore(file, member)
    };
    let is_kept_out = |member: &mut Member<'_>| -> Result<()> {
        member.process()?.wait_until("a refusal", TIMEOUT, |process| {
            let log = process.log();
            let since_start = log.rsplit(STARTING).next().unwrap_or_default();
            ensure!(since_start.contains(OTHER_CLUSTER), "no peer has refused it");
            Ok(())
        })?;
        ensure!(!member.process()?.log().contains("ready to serve"), "{} has served clients", member.name);
        Ok(())
    };

    // Two members whose restore was skipped are a majority, but must not start an empty store.
    let mut new = Cluster::on_loopback(Server::Weft, 3)?;
    restore(&newer, &new.members[0])?;
    new.members.iter_mut().try_for_each(|member| start(member, 1))?;
    new.members.iter_mut().try_for_each(is_kept_out)?;

    restore_again(&newer, &mut new.members[1])?;
    start(&mut new.members[1], 2)?;
    new.wait_leader(&[0, 1])?;
    is_kept_out(&mut new.members[2])?;
    restore_again(&older, &mut new.members[2])?;
    start(&mut new.members[2], 2)?;
    is_kept_out(&mut new.members[2])?;
    restore_again(&newer, &mut new.members[2])?;
    start(&mut new.members[2], 3)?;
    new.wait_healthy()?;
    for member in &new.members {
        ensure!(member.endpoint().value("/a", true)? == "kept");
    }

    // A member that loses its data later gets the same advice as in a cluster that was never restored.
    new.members[2].kill9()?;
    new.members[2].lose_disk()?;
    new.members[2].start()?;
    let lost = new.members[2].process()?;
    ensure!(!lost.wait_exit(TIMEOUT)?.success(), "{}", lost.log());
    ensure!(lost.log().contains("has already been bootstrapped"), "{}", lost.log());
    Ok(())
}

#[test]
fn a_damaged_backup_changes_nothing() -> Result<()> {
    let dir = TempDir::new()?;
    let file = dir.path().join("x.db");
    let cluster = saved_and_stopped(&file)?;
    let intact = std::fs::read(&file)?;
    let mut corrupted = intact.clone();
    corrupted[intact.len() / 2] ^= 1;
    let new = Cluster::on_loopback(Server::Weft, 1)?;
    for (damaged, expected_error) in [
        (&corrupted[..], "checksum is wrong"),
        (&intact[..intact.len() - 1], "it is incomplete"),
        (&[], "it is incomplete"),
    ] {
        std::fs::write(&file, damaged)?;
        let refused = restore(&file, &new.members[0]).err().context("it was restored")?.to_string();
        ensure!(refused.contains(expected_error) && refused.contains("x.db"), "{refused}");
        ensure!(!new.members[0].data_dir.join("member").exists());
    }
    std::fs::write(&file, &intact)?;
    // Run the command from the manual. It needs no certificate, and ignores a unit's listen URLs.
    let secure = dir.path().join("secure");
    let mut command = Command::new(programs::ours("cli")?);
    command.args(["backup", "restore"]).arg(&file).arg("--name=etcd01").arg("--data-dir").arg(&secure);
    command.arg("--initial-advertise-peer-urls=https://192.168.31.63:2380");
    command.arg("--initial-cluster=etcd01=https://192.168.31.63:2380,etcd02=https://192.168.31.65:2380");
    command.env("ETCD_LISTEN_PEER_URLS", "https://192.168.31.63:2380");
    command::run(&mut command)?.ok()?;
    let dumped = cli(&["store", "dump", &secure.display().to_string()])?;
    ensure!(dumped.contains("v3 API, revision"), "{dumped}");
    let overwrite_error =
        restore(&file, &cluster.members[0]).err().context("it was restored over data")?.to_string();
    ensure!(overwrite_error.contains("already exists"), "{overwrite_error}");
    Ok(())
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn members_start_on_what_etcds_own_tool_has_restored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("saved.db").display().to_string();
    let mut old = Cluster::on_loopback(Server::Weft, 1)?;
    old.start()?;
    fill_v3(&old.members[0])?;
    etcdctl(Some(&old.members[0]), &["snapshot", "save", &file])?;
    let saved = dump_v3(&old.members[0])?;
    for size in [1, 3] {
        let mut new = Cluster::on_loopback(Server::Weft, size)?;
        for member in &new.members {
            // The single-member cluster is restored without a name or URL, as in the Kubernetes
            // documentation.
            let mut flags = identity_flags(member)?;
            flags.retain(|flag| size > 1 || flag.starts_with("--data-dir="));
            let args = ["snapshot", "restore", &file].into_iter().chain(flags.iter().map(String::as_str));
            etcdctl(None, &args.collect::<Vec<_>>())?;
        }
        if let Some(second) = new.members.get_mut(1) {
            let log = second.data_dir.with_file_name("wal");
            std::fs::rename(second.data_dir.join("member/wal"), &log)?;
            second.push_flag(&format!("--wal-dir={}", log.display()));
        }
        // Simulate a crash in the middle of the conversion.
        if let Some(last) = new.members.get(2) {
            std::fs::rename(last.data_dir.join("member"), last.data_dir.join("member.etcd-restoring"))?;
        }
        new.start()?;
        for member in &new.members {
            ensure!(dump_v3(member)? == saved && member.data_dir.join("member.etcd/snap/db").exists());
        }
        etcdctl(Some(&new.members[0]), &["put", "later", "kept"])?;
        new.members[0].kill9()?;
        new.members[0].start()?;
        new.wait_healthy()?;
        ensure!(etcdctl(Some(&new.members[0]), &["get", "later"])? == "later\nkept\n");
    }
    Ok(())
}
