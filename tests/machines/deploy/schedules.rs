//! Schedules the backups of a real PostgreSQL with the real restic, and restores them.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

use super::Site;
use super::restic::{self, CREDENTIAL, PASSWORD};
use super::volumes::{deploy, expect_all_writes};

const UNIT: &str = "weft-volume-backup-shop";

/// Returns the hosts of the snapshots as restic itself lists them, beginning with the oldest.
fn snapshots(site: &Site<'_>) -> Result<Vec<String>> {
    let json = site.ok(&format!(
        "RESTIC_PASSWORD={PASSWORD} restic -r repositories/weft --no-cache --no-lock --json snapshots"
    ))?;
    let all: Vec<Value> = serde_json::from_str(&json)?;
    Ok(all.iter().map(|snapshot| snapshot["hostname"].as_str().unwrap_or_default().to_owned()).collect())
}

/// Waits for the deletion of old snapshots, which may go on after a backup has been reported.
fn await_end(site: &Site<'_>) -> Result<()> {
    wait_for("the end of the backups", LONG, || {
        site.on(0, &format!("! systemctl is-active {UNIT}"))?;
        site.on(2, &format!("! systemctl is-active {UNIT}")).map(drop)
    })
}

fn expect_health(site: &Site<'_>, code: i32, text: &str) -> Result<()> {
    wait_for(text, TIMEOUT, || site.expect("cli health --strict", code, text))?;

    let store = site.store()?;
    ensure!(!store.contains(PASSWORD) && !store.contains(CREDENTIAL), "the store has a secret: {store}");
    Ok(())
}

#[test]
fn backups_run_by_themselves_follow_the_data_and_report_each_failure() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &mut Site::with_cluster(&fabric)?;
    deploy(site)?;
    let mut server = restic::start_server(site)?;

    first_schedule(site).context("the first schedule")?;
    killed_backup(site).context("a killed backup")?;

    server.kill9()?;
    let running = site.containers("shop")?;
    site.on(0, &format!("systemctl start {UNIT}"))?;
    expect_health(site, 1, "connection refused")?;
    site.expect("cli volume list", 0, "failed, ")?;
    ensure!(site.containers("shop")? == running, "a service has stopped for a repository that is down");
    site.on(0, &format!("systemctl stop {UNIT}"))?;
    let _server = restic::start_server(site)?;

    timer_without_the_store(site).context("the timer")?;
    restore(site).context("a restore")?;
    moved_data(site).context("a move")?;
    new_cluster(site).context("a new cluster")
}

fn first_schedule(site: &Site<'_>) -> Result<()> {
    let schedule = format!("{} --yes", block("docs/guides/volumes.md#scheduling-backups", 0)?.command()?);
    expect_health(site, 0, "shop: its data on web1 and web3 has no scheduled backup")?;
    site.expect("cli volume schedule shop", 3, "has no schedule yet")?;
    site.expect(&schedule, 3, "web3: restic is not installed. Run there: apt-get install restic")?;

    restic::install(site, 0)?;
    restic::install(site, 2)?;
    site.write("local.env", "RESTIC_REPOSITORY=/var/backups/shop\nRESTIC_PASSWORD=x\n")?;
    site.expect("cli volume schedule shop --restic-env local.env --yes", 3, "on this host's own disk")?;

    let output = site.expect(&schedule, 0, "Keep a copy of restic.env")?.to_string();
    ensure!(!output.contains(CREDENTIAL) && snapshots(site)?.len() == 2, "{output}");
    expect_health(site, 0, "min old on web3")?;
    site.expect("cli volume list", 0, "min old")?;
    site.on(
        1,
        &format!("test -e /etc/weft/backups/shop.json && ! grep -r -e {PASSWORD} -e {CREDENTIAL} /etc/weft"),
    )?;

    site.ok("sed s/sesame/barley/ restic.env >wrong.env")?;
    site.expect("cli volume schedule shop --restic-env wrong.env --yes", 3, "wrong password").map(drop)
}

/// restic would take the end of a killed backup's output for the end of the archive.
fn killed_backup(site: &Site<'_>) -> Result<()> {
    await_end(site)?;
    let script = format!(
        "systemctl start {UNIT}; until test -e /srv/weft/shop/suspended.json; do sleep 0.02; done
        cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '
        for pid in $(grep -slx restic /proc/[0-9]*/comm | cut -d/ -f3); do nsenter -u -t $pid uname -n; done
        kill -9 $(systemctl show --value -p MainPID {UNIT})"
    );
    let commands = site.on(0, &script)?;
    ensure!(commands.contains("restic backup"), "{commands}");
    let boot = site.on(0, "cat /proc/sys/kernel/random/boot_id")?;
    ensure!(commands.ends_with(&format!("weft-web1-{boot}")), "restic has the host's own name: {commands}");
    ensure!(!commands.contains(PASSWORD) && !commands.contains(CREDENTIAL), "{commands}");

    expect_health(site, 1, "it was ended by the signal KILL")?;
    expect_all_writes(site)?;
    site.on(0, "! grep -qx restic /proc/[0-9]*/comm")?;
    ensure!(snapshots(site)?.len() == 2, "the killed backup has become a snapshot");
    Ok(())
}

fn timer_without_the_store(site: &mut Site<'_>) -> Result<()> {
    site.ok("cli volume schedule shop --yes")?;
    await_end(site)?;

    let (time, running) = (site.ok("date -u -d '+110 seconds' +%H:%M")?, site.containers("shop")?);
    site.expect(&format!("cli volume schedule shop --at {} --yes", time.trim()), 0, "To make a backup now")?;
    ensure!(site.containers("shop")? == running, "a change of the time has stopped a service");
    expect_health(site, 0, "scheduled for 1 of 1 project, no problems")?;

    site.cut_power(1)?;
    site.on(0, "systemctl stop store")?;
    ensure!(snapshots(site)?.len() == 4, "the timer has fired too early for this test");
    wait_for("the timers", LONG, || {
        ensure!(snapshots(site)?.len() == 6);
        Ok(())
    })?;
    await_end(site)?;

    site.on(0, "systemctl start --no-block store")?;
    site.boot(1)?;
    expect_health(site, 0, "scheduled for 1 of 1 project, no problems")
}

fn restore(site: &Site<'_>) -> Result<()> {
    let [list, newest, chosen] = block("docs/guides/volumes.md#restoring-a-backup", 0)?.commands()?;
    let listed = site.ok(&list)?;
    let oldest = listed.lines().nth(1).and_then(|line| line.split(' ').next()).context("no snapshot")?;

    ensure!(listed.contains("postgres"), "the list lacks the release: {listed}");

    let verify = block("docs/guides/volumes.md#verifying-a-backup", 0)?.command()?;
    site.expect(&verify, 0, "the backup of shop is readable, and its checksums are correct")?;

    // The parts are from different instants, so only the first row is certain to be in all of them.
    let mut counts = Vec::new();
    for command in [chosen.replace("4f2a9c1e", oldest), newest] {
        site.ok("cli exec app sh -c 'psql -c \"drop table writes\"; : >/notes/later'")?;
        site.expect(&format!("{command} --yes"), 0, "the parts are")?;
        site.ok("cli exec app busybox test ! -e /notes/later")?;
        site.expect("cli exec app psql -Atc 'select * from writes' | grep -cFf first", 0, "1")?;
        counts.push(site.ok("cli exec app psql -Atc 'select count(*) from writes'")?.trim().parse::<u32>()?);
    }
    ensure!(counts[0] < counts[1], "the chosen snapshot is not the older one: {counts:?}");
    Ok(())
}

fn moved_data(site: &Site<'_>) -> Result<()> {
    site.expect("DB=web2 cli deploy shop --yes", 1, "web2: restic is not installed")?;
    site.on(0, &format!("! systemctl cat {UNIT}.timer"))?;
    site.on(1, &format!("systemctl is-active {UNIT}.timer"))?;

    expect_health(site, 1, "web2: the backup of shop has failed (restic is not installed")?;

    restic::install(site, 1)?;
    site.on(1, &format!("systemctl start {UNIT}"))?;
    expect_health(site, 0, "min old on web2")?;
    ensure!(snapshots(site)?.last().is_some_and(|host| host == "web2"));
    Ok(())
}

fn new_cluster(site: &Site<'_>) -> Result<()> {
    site.ok("cli undeploy shop --yes; cli cluster down --purge --yes; rm -rf weft.hosts")?;
    for host in 0..3 {
        site.on(host, &format!("! grep -rs {PASSWORD} /etc/weft* && ! systemctl cat {UNIT}.timer"))?;
    }
    site.on(0, "rm -r /srv/weft; docker volume prune -f")?;
    site.import(
        0,
        "debian-deploy/postgres.tar",
        "postgres",
        &["USER postgres", r#"CMD ["/bin/sh", "/start"]"#],
    )?;
    site.ok("cli cluster up root@web1 --yes")?;

    site.expect("cli volume restore shop --yes", 3, "--restic-env FILE")?;
    let commands = block("docs/guides/volumes.md#restoring-in-a-new-cluster", 0)?.with("web2", "web1")?;
    let [restore, deploy, schedule] = commands.commands()?;
    site.expect(&format!("{restore} --yes"), 0, "this cluster lacks web2")?;
    site.ok(&format!("DB=web1 APP=web1 {deploy} --yes"))?;
    site.expect(&format!("{schedule} --yes"), 0, "the last one of 14 days")?;
    site.expect("cli exec app psql -Atc 'select * from writes' | grep -cFf first", 0, "1")?;

    site.ok("cli volume schedule shop --off --yes")?;
    site.on(0, &format!("! grep -rs {PASSWORD} /etc/weft && ! systemctl cat {UNIT}.timer"))?;
    expect_health(site, 0, "has no scheduled backup")?;

    // A bucket's expiry rule deletes the oldest file first.
    site.ok("rm repositories/weft/config")?;
    site.expect(&format!("{schedule} --yes"), 3, "has had backups of shop")?;
    site.ok("test ! -e repositories/weft/config").map(drop)
}
