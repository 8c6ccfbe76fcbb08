//! Fails deployments at the moments when undoing them would harm a service's data.

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};

use super::Site;

/// The services start in this order. `FIRST` and `LAST` make one fail before or after the database.
const PROJECT: &str = r#"
x-idle: &idle {image: busybox, init: true, expose: [80], x-hosts: web3}
services:
  first: {<<: *idle, command: [sh, -c, "${FIRST:-sleep 9999}"]}
  db:
    <<: *idle
    image: ${IMAGE:-busybox}
    x-hosts: ${DB:-web1}
    depends_on: [first]
    restart: unless-stopped
    command: [sleep, "9999"]
    volumes: [data:/data, ./volumes/log:/log]
  last: {<<: *idle, depends_on: [db], command: [sh, -c, "${LAST:-sleep 9999}"]}
volumes:
  data:
"#;
const RECORD: &str = "/coreos.com/network/names/+registry/+deployment/shop";
const DEPLOY: &str = "cli deploy shop --yes --drain-wait 1ms";

#[test]
fn failed_deployment_never_costs_a_write() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site::with_cluster(&fabric)?;
    site.write("shop/compose.yaml", PROJECT)?;

    first_deployment(site).context("the first deployment")?;
    new_image(site).context("a new image")?;
    failed_moves(site).context("failed moves")?;
    deleted_directory(site).context("a deleted directory")?;
    lost_history(site).context("a lost history")?;
    failed_build(site).context("a failed build")
}

/// Appends a row to both kinds of data, which must then have `expected`.
fn write(site: &Site<'_>, row: &str, expected: &str) -> Result<()> {
    let script =
        format!("for file in /data/rows /log/rows; do echo -n {row} >>$file; busybox cat $file; echo; done");
    let rows = site.ok(&format!("cli exec db.shop sh -c '{script}'"))?;
    ensure!(rows == format!("{expected}\n{expected}\n"), "the database has {rows:?} instead of {expected}");
    Ok(())
}

fn first_deployment(site: &Site<'_>) -> Result<()> {
    site.expect(&format!("LAST='exit 1' {DEPLOY}"), 1, "db is left as it is, because stopping it")?;
    let left = site.containers("shop-")?;
    ensure!(left.len() == 1, "{left:?}");

    site.ok(DEPLOY)?;
    ensure!(site.containers("shop-db")? == left, "the database was restarted");
    write(site, "a", "a")
}

fn new_image(site: &Site<'_>) -> Result<()> {
    site.on(0, "docker import -c 'ENV VERSION=2' /root/busybox.tar newer")?;
    site.expect(&format!("IMAGE=newer LAST='exit 1' {DEPLOY}"), 1, "its new image has opened its data")?;
    // A later failure, which does not reach the database, must not undo it either.
    site.expect(&format!("FIRST='exit 1' {DEPLOY}"), 1, "its new image has opened its data")?;
    site.expect("cli exec db.shop sh -c 'echo version $VERSION'", 0, "version 2")?;

    site.expect("cli deploy --rollback shop --yes", 0, "db returns to its earlier image")?;
    site.expect(DEPLOY, 0, "shop is up to date").map(drop)
}

fn failed_moves(site: &Site<'_>) -> Result<()> {
    let to = |host: &str| format!("DB={host} {DEPLOY} --accept-data db");
    site.expect(&format!("FIRST='exit 1' DB=web2 {DEPLOY}"), 1, "the previous release is restored")?;
    site.on(0, "docker inspect -f '{{.HostConfig.RestartPolicy.Name}}' shop-db-1 | grep -x unless-stopped")?;

    // The database is back on web1, which outdates the copy even if it is stopped again.
    write(site, "b", "ab")?;
    site.on(0, "docker stop shop-db-1")?;
    site.expect(&to("web2"), 3, "on web2 is outdated")?;
    site.expect(&format!("FIRST='exit 1' DB=web2 {DEPLOY}"), 1, "db is stopped")?;

    // So does a start by hand, which no command sees.
    site.on(0, "sleep 2; docker start shop-db-1; docker stop shop-db-1")?;
    site.expect(&to("web2"), 3, "on web2 is outdated")?;

    site.ok(&format!("cli kv get --print-value-only {RECORD} >record; test -s record"))?;
    site.expect(&format!("LAST='exit 1' DB=web2 {DEPLOY}"), 1, "its current data is now on web2")?;
    write(site, "c", "abc")?;

    // The store returns from a backup that is older than the move.
    site.ok(&format!("cli kv put {RECORD} \"$(cat record)\""))?;
    site.expect("cli deploy --rollback shop --yes", 3, "its data is on web2")?;
    site.expect(&to("web1"), 3, "on web1 is outdated")?;
    site.expect(&format!("{DEPLOY} --skip web2"), 3, "its data is on web2, which is skipped")?;

    site.ok(&to("web2"))?;
    write(site, "d", "abcd")
}

/// Docker creates an empty directory when it starts a container whose own is missing.
fn deleted_directory(site: &Site<'_>) -> Result<()> {
    site.on(1, "rm -r /srv/weft/shop/data/volumes/log; docker restart shop-db-1")?;
    site.expect(&format!("DB=web2 {DEPLOY}"), 3, "volumes/log on web2 has been created anew")?;
    site.ok(&format!("export DB=web2; {DEPLOY} --accept-data db; {DEPLOY}")).map(drop)
}

fn lost_history(site: &Site<'_>) -> Result<()> {
    for host in 0..HOSTS.len() {
        site.on(host, "rm /srv/weft/shop/history.json")?;
    }
    site.expect(&format!("DB=web2 FIRST='exit 1' {DEPLOY}"), 1, "has exited with code 1")?;
    site.expect(&format!("cli kv get {RECORD}"), 0, r#""last":{"replicas":{"web3":1}"#).map(drop)
}

fn failed_build(site: &Site<'_>) -> Result<()> {
    site.write("built/compose.yaml", "services: {web: {build: {context: ., args: {TOKEN: hunter2}}}}")?;
    site.write("built/password", "hunter2")?;
    site.write("built/Dockerfile", "FROM busybox\nRUN echo no compiler; exit 1\n")?;

    site.expect("cli deploy built --host web2 --yes", 3, "no compiler")?;
    site.on(1, "! grep -r hunter2 /srv/weft").map(drop)
}
