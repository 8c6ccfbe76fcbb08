//! Saves, restores and moves a real PostgreSQL under numbered writes, and interrupts each of those commands.

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

/// After each acknowledged write, `app` notes its number on another host, in every other kind of data.
const PROJECT: &str = r"
services:
  db:
    image: postgres
    x-hosts: ${DB:-web1}
    restart: unless-stopped
    stop_signal: SIGINT
    volumes: [data:/data]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 60}
  app:
    image: postgres
    x-hosts: ${APP:-web3}
    user: root
    init: true
    restart: unless-stopped
    depends_on: {db: {condition: service_healthy}}
    environment: {PGHOST: db, PGUSER: postgres, PGCONNECT_TIMEOUT: 2}
    volumes: [./notes:/notes, './notes/conf:/conf:ro', /anonymous, ./file:/file]
    healthcheck: {test: test -s /notes/rows, interval: 1s, retries: 60}
    command:
      - sh
      - -c
      - |
        psql -c 'create table if not exists writes (n serial, at float)'
        while sleep 0.3; do
          row=$$(psql -qAtc 'insert into writes (at) values (random()) returning *') &&
            echo $$row | busybox tee -a /notes/rows /anonymous/rows /file
        done
volumes:
  data:
";
const BACKUP: &str = "cli volume backup shop other.tar --yes";
const RESTORE: &str = "cli volume restore shop shop.tar --yes";

pub(super) fn deploy(site: &Site<'_>) -> Result<()> {
    site.import(
        0,
        "debian-deploy/postgres.tar",
        "postgres",
        &["USER postgres", r#"CMD ["/bin/sh", "/start"]"#],
    )?;
    site.write("shop/compose.yaml", PROJECT)?;
    site.write("shop/notes/conf/version", "first")?;
    site.write("shop/file", "heading\n")?;
    site.ok("cli deploy shop --yes")?;
    site.ok(&format!("{} --yes", block("docs/guides/volumes.md#saving-a-backup-to-a-file", 0)?.command()?))?;
    site.ok(
        "tar -xOf shop.tar web3/srv/weft/shop/data/notes/rows >saved; head -1 saved >first; test -s first",
    )
    .map(drop)
}

/// Waits for a new write, and checks that the database has all acknowledged ones, and the files have the
/// first.
pub(super) fn expect_all_writes(site: &Site<'_>) -> Result<()> {
    let read = r#"cli exec app sh -ec 'a=$(busybox cat /notes/rows); sleep 1; test "$a" != "$(busybox cat /notes/rows)"
        busybox grep -H . /notes/rows /anonymous/rows /file; psql -Atc "select * from writes"' >rows"#;
    wait_for("a write", TIMEOUT, || site.ok(read))?;

    let lost = site.ok("grep : rows | cut -d: -f2 | grep -vx heading | grep -vxFf rows || true")?;
    ensure!(lost.is_empty(), "the database has lost {lost}");
    site.expect("grep -cFf first rows", 0, "4").map(drop)
}

/// Starts a command, and runs `then` as soon as it has printed `line`.
fn interrupt(site: &Site<'_>, command: &str, line: &str, then: &str) -> Result<()> {
    let wait =
        format!("until grep -q '{line}' said; do kill -0 $! || {{ cat said; exit 1; }}; sleep 0.02; done");
    site.ok(&format!(": >said; {command} >said 2>&1 &\necho $! >pid; {wait}; {then}")).map(drop)
}

#[test]
fn data_is_saved_restored_and_moved_as_documented() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site::with_cluster(&fabric)?;
    deploy(site)?;
    site.play(&[
        ("bad archives", bad_archives),
        ("a system directory", system_directory),
        ("a restore", restore),
        ("immutable files", immutable_files),
        ("a full disk", full_disk),
        ("a move", moves),
        ("a new cluster", new_cluster),
    ])
}

fn system_directory(site: &Site<'_>) -> Result<()> {
    let project = r"
services:
  web:
    {image: busybox, init: true, command: [sleep, 1d], x-hosts: '${HOST:-web2}',
     healthcheck: {test: 'true', interval: 1s}, volumes: [/usr/share/html:/html, /run/lock:/lock, /cache]}";
    site.write("pages/compose.yaml", project)?;
    site.ok("cli deploy pages --yes")?;

    for (command, option) in [
        ("cli volume backup pages pages.tar --yes", "--exclude /usr/share/html"),
        ("HOST=web3 cli deploy pages --yes", "--accept-data /usr/share/html"),
    ] {
        site.expect(command, 3, option)?;
        site.expect(&format!("{command} {option}"), 0, "web:/cache from web2")?;
    }
    site.ok("cli undeploy pages --yes; cli volume prune pages --yes").map(drop)
}

fn bad_archives(site: &Site<'_>) -> Result<()> {
    let running = site.containers("shop")?;
    for (archive, why) in [
        ("head -c 9000000 shop.tar", "damaged or incomplete"),
        ("head -c -1024 shop.tar", "damaged or incomplete"),
        ("sed s/heading/Heading/ shop.tar", "a checksum does not match"),
        ("tar -c shop", "is not a backup"),
        ("gzip -1 <shop.tar | head -c -100", "damaged or incomplete"),
        ("head -c 99999 shop.tar | xz", "decompress it"),
        ("true", "is not a backup"),
    ] {
        site.expect(&format!("{archive} | cli volume restore shop - --yes"), 3, why)?;
    }
    site.expect("cli volume restore blog shop.tar --yes", 3, "a backup of the project shop")?;
    site.expect("cli volume backup blog blog.tar --yes", 3, "blog has no data")?;

    site.on(0, "docker run -d --name stranger -v shop_data:/data busybox sleep 999")?;
    site.expect(BACKUP, 3, "stranger is using shop_data")?;
    site.on(0, "docker rm -f stranger; test $(ls -A /var/lib/docker/volumes/shop_data) = _data")?;
    ensure!(site.containers("shop")? == running, "a refusal has restarted a container");
    Ok(())
}

/// Neither data that cannot be replaced nor old data that cannot be deleted may block the project.
fn immutable_files(site: &Site<'_>) -> Result<()> {
    let in_data = |script: &str| site.on(2, &format!("cd /srv/weft/shop/data; {script}"));
    in_data("chattr +i notes")?;
    let refused = site.expect(RESTORE, 3, "must be neither immutable");
    in_data("chattr -i notes")?;
    refused?;

    in_data(": >notes/fixed; chattr +i notes/fixed")?;
    let script = format!("{RESTORE}; ! cli volume prune shop --yes && cli deploy shop --yes");
    let restored = site.ok(&script);
    in_data("find . -name fixed -exec chattr -i {} +")?;
    let output = restored?;
    ensure!(output.contains("may have an immutable file"), "{output}");
    ensure!(output.contains("shop is up to date"), "{output}");
    Ok(())
}

fn restore(site: &Site<'_>) -> Result<()> {
    let listed = site.ok(&block("docs/guides/volumes.md#listing-the-data", 0)?.command()?)?;
    for name in ["shop_data", "./notes", "./file", "app:/anonymous"] {
        ensure!(listed.contains(name), "{listed}");
    }

    site.ok("echo second >shop/notes/conf/version; cli deploy shop --yes")?;
    site.ok("cli exec app sh -c 'psql -c \"drop table writes\"; busybox rm /anonymous/rows; : >/file; : \
        >/notes/later'")?;
    site.ok(&format!("{} --yes", block("docs/guides/volumes.md#restoring-a-backup", 1)?.command()?))?;
    expect_all_writes(site)?;
    site.ok("cli exec app busybox test ! -e /notes/later")?;
    site.expect("cli exec app busybox cat /conf/version", 0, "second")?;
    site.expect("cli deploy shop --yes", 0, "shop is up to date").map(drop)
}

fn full_disk(site: &Site<'_>) -> Result<()> {
    site.expect("cli volume backup shop --yes >/dev/full", 1, "No space left")?;

    let running = site.containers("shop")?;
    site.on(1, "mount -t tmpfs -o size=5m small /var/lib/docker/volumes")?;
    let refused = site.expect("DB=web2 cli deploy shop --yes", 3, "make room there");
    site.on(1, "umount /var/lib/docker/volumes")?;
    refused?;
    ensure!(site.containers("shop")? == running, "the refusal has restarted a container");

    site.on(0, "cd /srv; cp -a weft copy; mount -t tmpfs -o size=5m small weft; cp -aT copy weft")?;
    site.expect(BACKUP, 0, "stay stopped during the transfer")?;
    site.on(0, "umount -l /srv/weft")?;
    site.ok("cli volume restore shop other.tar --yes")?;
    expect_all_writes(site)
}

fn moves(site: &Site<'_>) -> Result<()> {
    site.expect("DB=web2 APP=web1 cli deploy shop --yes", 0, "copy shop_data from web1 to web2")?;
    expect_all_writes(site)?;
    site.on(0, "test -s /var/lib/docker/volumes/shop_data/_data/PG_VERSION")?;

    site.expect("cli deploy shop --yes", 0, "web1 keeps its previous data as")?;
    expect_all_writes(site)
}

fn new_cluster(site: &Site<'_>) -> Result<()> {
    site.ok("cli undeploy shop --yes; cli cluster down --purge --yes; rm -rf weft.hosts")?;
    site.on(1, "rm -r /srv/weft; docker volume prune -f")?;
    site.import(
        1,
        "debian-deploy/postgres.tar",
        "postgres",
        &["USER postgres", r#"CMD ["/bin/sh", "/start"]"#],
    )?;
    site.ok("cli cluster up root@web2 --yes")?;

    site.expect(RESTORE, 3, "choose its host with --host")?;
    site.ok(&format!("{RESTORE} --host web2; DB=web2 APP=web2 cli deploy shop --yes"))?;
    expect_all_writes(site)
}

#[test]
fn no_interruption_loses_a_write_or_leaves_a_writer_stopped() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &mut Site::with_cluster(&fabric)?;
    deploy(site)?;
    let to_web2 = "DB=web2 cli deploy shop --yes";
    let kill_agent =
        "kill -STOP $!; ssh root@web1 'kill -9 $(cut -d\" \" -f1 /run/weft-project-shop.lock)'; kill -9 $!";

    // The services must recover by themselves.
    for (command, line, then) in [
        (BACKUP, "while the hosts copy", "sleep 0.1; kill -9 $!"),
        (BACKUP, "] stopped", "kill -9 $!"),
        (BACKUP, "] stopped", kill_agent),
        (RESTORE, "has unpacked", "kill -9 $!"),
        (to_web2, "] stopped", "kill -9 $!"),
        (to_web2, "has shop_data", "kill -9 $!"),
        (BACKUP, "] stopped", "kill -STOP $!"),
    ] {
        interrupt(site, command, line, then)?;
        expect_all_writes(site).with_context(|| format!("{command}; {line}; {then}"))?;
    }

    // A command that wakes up must not take the data of running writers for a backup.
    site.expect(
        "kill -CONT $(cat pid); tail -n +1 -f --pid $(cat pid) said; test ! -e other.tar",
        0,
        "the backup has failed",
    )?;

    for (command, line, host) in
        [(BACKUP, "] stopped", 0), (RESTORE, "has unpacked", 2), (to_web2, "] stopped", 1)]
    {
        interrupt(site, command, line, "kill -STOP $!")?;
        site.cut_power(host)?;
        site.ok("kill -9 $(cat pid)")?;
        site.boot(host)?;
        expect_all_writes(site).with_context(|| format!("a power cut during {command}"))?;
        wait_for("the host", TIMEOUT, || site.expect("cli deploy shop", 0, "shop is up to date"))?;
    }

    interrupt(site, RESTORE, "swapping", "kill -9 $!")?;
    site.expect(BACKUP, 3, "a restore was interrupted")?;

    // From these steps on, the command must be repeated.
    for (command, line) in
        [(RESTORE, "swapping"), (RESTORE, "is restored"), (to_web2, "shop-db-1 is removed")]
    {
        interrupt(site, command, line, "sleep 0.1; kill -9 $!")?;
        site.ok(command)?;
        expect_all_writes(site).with_context(|| format!("{command}; {line}"))?;
    }
    site.on(2, "docker inspect -f '{{.HostConfig.RestartPolicy.Name}}' shop-app-1 | grep -x unless-stopped")
        .map(drop)
}
