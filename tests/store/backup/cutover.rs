//! Tests `store cutover`, with which `cli cluster adopt` converts a cluster from etcd to the store and back.
//! The test uses the first `etcd` on the `PATH`.

use std::fmt::Display;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::http::Request;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, programs};

use super::{fill_v3, identity_flags, without_ttl};
use crate::tools::{dump_v3, etcdctl};

/// Runs a step. `new` is the member that it creates.
fn step(words: &[&dyn Display], new: Option<&Member<'_>>) -> Result<Value> {
    let mut store = Command::new(programs::ours("store")?);
    store.arg("cutover").args(words.iter().map(ToString::to_string));
    if let Some(member) = new {
        fs::create_dir_all(&member.data_dir)?;
        store.args(identity_flags(member)?);
    }
    Ok(serde_json::from_str(command::run(&mut store)?.ok()?)?)
}

/// Writes keys of both APIs, including a hidden one and one with a TTL.
fn write(member: &Member<'_>, name: &str) -> Result<()> {
    for (key, body) in [(name.to_owned(), "value=1&ttl=3000"), (format!("_hidden/{name}"), "value=2")] {
        let target = format!("/v2/keys/a/{key}");
        let body = Some(("application/x-www-form-urlencoded", body));
        wait_for("a write", TIMEOUT, || {
            let request = Request { method: "PUT", target: &target, body, ..Request::default() };
            ensure!(member.endpoint().send(&request)?.json()?["action"] == "set", "it has failed");
            Ok(())
        })?;
    }
    etcdctl(Some(member), &["put", name, "1"]).map(drop)
}

fn contents(member: &Member<'_>) -> Result<String> {
    let list = |dir: &str| {
        let listing = member.endpoint().get(&format!("/v2/keys/{dir}?sorted=true&quorum=true"))?.json()?;
        anyhow::Ok(without_ttl(&listing["node"]))
    };
    Ok(format!("{:?}\n{:?}\n{:?}", list("a")?, list("a/_hidden")?, dump_v3(member)?))
}

fn expect_contents(cluster: &Cluster<'_>, expected: &str) -> Result<()> {
    for member in &cluster.members {
        let found = contents(member)?;
        ensure!(found == expected, "{found}\nbefore: {expected}");
    }
    Ok(())
}

fn expect_unused(member: &Member<'_>, expected: bool) -> Result<()> {
    let found = step(&[&"is-unused", &member.data_dir.display()], None)?;
    ensure!(found == expected, "is-unused says {found} of {}", member.name);
    Ok(())
}

/// Checks that a converted member is unused, and then starts its cluster.
fn start(cluster: &mut Cluster<'_>) -> Result<()> {
    expect_unused(&cluster.members[0], true)?;
    cluster.start()
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn all_keys_survive_the_way_to_the_store_and_back() -> Result<()> {
    let scratch = TempDir::new()?;
    let [tail, backup] = ["tail", "backup"].map(|name| scratch.path().join(name));
    let (tail, backup) = (tail.display(), backup.display());

    // The first member is behind, and the last one is the newest, because it has the last write.
    let mut etcd = Cluster::on_loopback(Server::Debian, 3)?;
    etcd.start()?;
    write(&etcd.members[0], "early")?;
    fill_v3(&etcd.members[0])?;
    etcd.members[0].kill9()?;
    write(&etcd.members[2], "late")?;
    let before = contents(&etcd.members[2])?;
    etcd.members[1..].iter_mut().try_for_each(Member::kill9)?;

    let behind = step(&[&"position", &etcd.members[0].data_dir.display()], None)?;
    let newest = etcd.members[2].data_dir.display();
    ensure!(step(&[&"tail", &newest, &behind["committed"], &tail], None)? == true, "there is no tail");
    let mut store = Cluster::on_loopback(Server::Weft, 3)?;
    for (old, new) in etcd.members.iter().zip(&store.members) {
        step(&[&"to-store", &old.data_dir.display(), &tail], Some(new))?;
    }
    start(&mut store)?;
    expect_contents(&store, &before)?;

    // Without a tail, the members get a copy of the newest one.
    step(&[&"export", &newest, &backup], None)?;
    let mut copy = Cluster::on_loopback(Server::Weft, 1)?;
    step(&[&"to-store", &backup], Some(&copy.members[0]))?;
    start(&mut copy)?;
    expect_contents(&copy, &before)?;

    write(&store.members[0], "since")?;
    let before = contents(&store.members[0])?;
    store.members.iter_mut().try_for_each(Member::kill9)?;
    expect_unused(&store.members[0], false)?;
    step(&[&"export", &store.members[0].data_dir.display(), &backup], None)?;
    let mut again = Cluster::on_loopback(Server::Debian, 3)?;
    for new in &again.members {
        step(&[&"to-etcd", &backup], Some(new))?;
    }
    start(&mut again)?;
    expect_contents(&again, &before)?;

    // A watcher must learn that the history is gone, and etcd must be able to continue its log.
    let watch = again.members[0].endpoint().get("/v2/keys/a?wait=true&recursive=true&waitIndex=2")?.json()?;
    ensure!(watch["errorCode"] == 401, "{watch}");
    write(&again.members[0], "last")?;
    let before = contents(&again.members[0])?;
    again.members.iter_mut().try_for_each(Member::kill9)?;
    expect_unused(&again.members[0], false)?;
    again.start().context("the restart")?;
    expect_contents(&again, &before)
}
