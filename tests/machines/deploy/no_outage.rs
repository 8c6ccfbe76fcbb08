//! Backs up PostgreSQL and uploads under load, with the manual's recipes, and restores them.

use anyhow::{Context as _, Result, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::{Site, restic};

const FILE: &str = "shop/compose.yaml";
/// `app` does not declare that it needs `db`, and creates its table as soon as it starts. The health check of
/// `db` also passes for the image's temporary server.
const PROJECT: &str = r#"
services:
  db:
    image: postgres
    x-hosts: web1
    restart: unless-stopped
    stop_signal: SIGINT
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready, interval: 1s, retries: 60}
    # dump
  migrate:
    image: ${MIGRATION:-postgres}
    x-hosts: web1
    environment: {PGHOST: db}
    command: [sh, -c, 'until pg_isready; do sleep 1; done; psql -c "$${SQL:-select 1}"']
  report:
    image: busybox
    x-hosts: web1
    init: true
    restart: unless-stopped
    command: [sleep, 1d]
    depends_on: {migrate: {condition: service_completed_successfully}}
    healthcheck: {test: 'true', interval: 1s}
  app:
    image: postgres
    x-hosts: web2
    user: root
    init: true
    restart: unless-stopped
    environment: {PGHOST: db, PGUSER: postgres}
    ports: ['8080:8080']
    volumes: [uploads:/uploads, './upload:/www/cgi-bin/upload:ro']
    healthcheck: {test: psql -c 'select from uploads limit 1', interval: 1s, retries: 60}
    command:
      - sh
      - -c
      - |
        until psql -c 'create table if not exists uploads (name text primary key)'; do sleep 0.2; done
        exec busybox httpd -f -p 8080 -h /www
    # live
volumes: {data: , uploads: }
"#;
const UPLOAD: &str = r#"#!/bin/sh -e
busybox seq 9999 >/uploads/$QUERY_STRING.partial
busybox mv /uploads/$QUERY_STRING.partial /uploads/$QUERY_STRING
psql -qc "insert into uploads values ('$QUERY_STRING')"
printf 'Content-Type: text/plain\n\n%s\n' $QUERY_STRING
"#;
const BAD_MIGRATION: &str = "MIGRATION=bad cli deploy shop --yes";

fn import(site: &Site<'_>, name: &str, variables: &str) -> Result<()> {
    let environment = format!("ENV PGDATA=/var/lib/postgresql/data {variables}");
    let settings = ["USER postgres", "EXPOSE 5432", &environment, r#"CMD ["/bin/sh", "/start"]"#];
    site.import(0, "debian-dumps/image.tar", name, &settings)
}

/// Runs a command between two requests of a client that never pauses. No request may fail, and no container
/// may restart. The file `committed` gets the uploads that were acknowledged before the command began.
fn under_load(site: &Site<'_>, command: &str, text: &str) -> Result<()> {
    let running = site.containers("shop")?;
    let script = format!(
        r#"rm -f stop; : >failed; : >>acknowledged
        (until test -e stop; do
            name=$(date +%s%N)
            test "$(curl --noproxy '*' -sS -m 30 {}:8080/cgi-bin/upload?$name)" = $name && echo $name >>acknowledged ||
                echo $name >>failed
        done) &
        next() {{ last=$(cat acknowledged failed | wc -l); while test $(cat acknowledged failed | wc -l) = $last; do sleep 0.1; done; }}
        next; cp acknowledged committed; code=0; {command} || code=$?; next; : >stop; wait; exit $code"#,
        HOSTS[1]
    );
    site.expect(&script, 0, text)?;

    let failed = site.ok("cat failed")?;
    ensure!(failed.is_empty(), "these requests have failed: {failed}");
    ensure!(site.containers("shop")? == running, "`{command}` has restarted a container");
    Ok(())
}

/// Checks that the database has every committed row, and that every row has its whole file.
fn expect_restored(site: &Site<'_>) -> Result<()> {
    site.ok("cli exec app psql -Atc 'select * from uploads' >rows; test -s committed")?;
    let lost = site.ok("grep -vxFf rows committed || true")?;
    ensure!(lost.is_empty(), "the database lacks {lost}");

    site.ok("cli exec app sh -c 'cd /uploads; busybox grep -lx 9999 *' >files")?;
    let lacking = site.ok("grep -vxFf files rows || true")?;
    ensure!(lacking.is_empty(), "these rows lack their files: {lacking}");
    site.ok("cp rows acknowledged").map(drop)
}

fn lose_data(site: &Site<'_>) -> Result<()> {
    site.ok("cli exec app sh -ec 'psql -c \"delete from uploads\"; busybox rm /uploads/*'").map(drop)
}

#[test]
fn database_and_uploads_are_saved_under_load_and_restored_together() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let site = &Site(ComposeHosts::new(&fabric)?);
    site.ok("cli cluster up root@web1 root@web2 --yes")?;
    let _server = restic::start_server(site)?;
    (0..2).try_for_each(|host| restic::install(site, host))?;

    import(site, "postgres", "")?;
    site.write(FILE, PROJECT)?;
    site.write("shop/upload", UPLOAD)?;
    site.ok("chmod 755 shop/upload; cli deploy shop --yes")?;

    declare_methods(site).context("declaring the methods")?;
    scheduled_backup(site).context("a scheduled backup")?;
    bad_migration(site).context("a bad migration")?;
    damage(site).context("a damaged repository")?;
    failing_dump(site).context("a failing dump")?;
    restore_before_the_deployment(site).context("a restore before the deployment")
}

fn declare_methods(site: &Site<'_>) -> Result<()> {
    let plan = "cli volume schedule shop --restic-env restic.env";
    site.expect(plan, 3, "give /uploads of app and /var/lib/postgresql/data of db a dump or a live copy")?;

    let running = site.containers("shop")?;
    site.edit(FILE, "    # dump\n", &manual::file("docs/guides/volumes.md#postgresql", "yaml")?)?;
    site.edit(FILE, "# live", "x-backup: {/upload: live}")?;
    site.expect("cli deploy shop --yes", 3, "names /upload, which is no writable mount")?;
    site.edit(FILE, "/upload: live", "/uploads: live")?;
    site.expect("cli deploy shop --yes", 0, "shop is deployed")?;
    ensure!(site.containers("shop")? == running, "x-backup has replaced a container");
    Ok(())
}

fn scheduled_backup(site: &Site<'_>) -> Result<()> {
    // The dump begins late, so web2 would copy the uploads before it unless it waits.
    site.edit(FILE, "dump: pg_dumpall", "dump: sleep 10; pg_dumpall")?;
    site.ok("cli deploy shop --yes")?;
    let schedule = "cli volume schedule shop --restic-env restic.env --yes";
    under_load(site, schedule, "its live copies must follow the backup of web1")?;
    site.edit(FILE, "sleep 10; ", "")?;

    site.expect("cli volume verify shop", 0, "no dump was loaded")?;
    lose_data(site)?;
    site.expect("cli volume restore shop --yes", 0, "shop-db-1 has loaded its dump")?;
    expect_restored(site)
}

fn bad_migration(site: &Site<'_>) -> Result<()> {
    import(site, "bad", r#"SQL="delete from uploads""#)?;
    site.ok("cp acknowledged committed")?;
    let output = site.expect(BAD_MIGRATION, 0, "make a backup to rest:")?;
    site.expect("cli exec app psql -Atc 'select count(*) = 0 from uploads'", 0, "t")?;

    let advice = output.stdout.lines().find(|line| line.contains("to return to this data"));
    let restore = advice.and_then(|line| line.split('`').nth(1)).with_context(|| output.to_string())?;
    site.ok(&format!("{restore} --yes"))?;
    expect_restored(site)
}

fn damage(site: &Site<'_>) -> Result<()> {
    site.ok("cp -a repositories/weft/data intact; for pack in repositories/weft/data/*/*; do
        printf damage | dd of=$pack bs=1 seek=20 conv=notrunc status=none; done")?;
    site.expect("cli volume verify shop", 1, "the snapshot")?;
    wait_for("the report", TIMEOUT, || site.expect("cli health --strict", 1, "a snapshot cannot be read"))?;

    site.ok("cp -a intact/. repositories/weft/data; cli volume schedule shop --yes")?;
    wait_for("the repair", TIMEOUT, || site.expect("cli health", 0, "1 of 1 project, no problems")).map(drop)
}

fn failing_dump(site: &Site<'_>) -> Result<()> {
    site.edit(FILE, "dump: pg_dumpall", "dump: pg_dumpall; pg_dumpall --no-such-option")?;
    site.ok("cli deploy shop --yes")?;

    let (snapshots, running) = (site.ok("cli volume snapshots shop")?, site.containers("shop")?);
    let output = site.expect(BAD_MIGRATION, 3, "To deploy without one, add --no-backup")?;
    ensure!(output.stdout.contains("no-such-option"), "the cause is missing: {output}");
    ensure!(site.containers("shop")? == running, "the deployment has gone on");
    ensure!(site.ok("cli volume snapshots shop")? == snapshots, "the failed dump has become a snapshot");
    let report = wait_for("the report", TIMEOUT, || {
        site.expect("cli health --strict", 1, "dump command has exited with 1, and `journalctl")
    })?;
    ensure!(!report.stdout.contains("no-such-option"), "the store has the command's messages: {report}");
    site.on(0, "journalctl -u weft-volume-backup-shop | grep -q no-such-option")?;
    site.expect("cli volume backup shop broken.tar --yes", 1, "no-such")?;

    site.ok("test ! -e broken.tar")?;
    site.edit(FILE, "pg_dumpall; pg_dumpall --no-such-option", "pg_dumpall")?;
    let said = site.ok("cli deploy shop --recreate migrate --no-backup --yes")?;
    ensure!(!said.contains("backup"), "--no-backup has made a backup: {said}");

    site.ok("cli volume schedule shop --off --yes")?;
    (0..2).try_for_each(|host| site.on(host, "systemctl stop weft-volume-backup-shop || true").map(drop))
}

fn restore_before_the_deployment(site: &Site<'_>) -> Result<()> {
    under_load(site, "cli volume backup shop shop.tar --yes", "the backup of shop is complete")?;
    site.ok("tar -xOf shop.tar web1/volumes/shop_data/.weft-dump >dump.sql; grep -qxFf committed dump.sql")?;

    let restore = "cli volume restore shop shop.tar --yes";
    site.ok("cli undeploy shop --yes; cli volume prune shop --yes")?;
    site.expect(restore, 0, "Run `cli deploy` to load its dumps")?;
    site.expect("cli volume backup shop other.tar --yes", 3, "that is not loaded yet")?;

    // No service may run on a part of the dump.
    site.edit(FILE, ":-postgres} postgres", ":-postgres} postgres; echo no more room >&2; false")?;
    let failed = site.expect("cli deploy shop --yes", 1, "the restore command has exited with 1 after")?;
    ensure!(failed.stdout.contains("The data of shop is incomplete"), "{failed}");
    ensure!(site.on(1, "docker ps -qf name=shop")?.is_empty(), "the application runs");
    site.edit(FILE, "; echo no more room >&2; false", "")?;
    site.expect("cli deploy shop --yes", 3, "it has read only a part of its restored dump")?;

    site.ok(restore)?;
    site.expect("cli deploy shop --yes", 0, "shop-db-1 has loaded its dump")?;
    expect_restored(site)?;

    // The restore does not start a stopped project, so it cannot load the dump.
    site.ok("cli stop shop --yes")?;
    site.expect(restore, 1, "fails without --accept unloaded-dump")?;
    site.expect("cli deploy shop --yes", 0, "shop-db-1 has loaded its dump")?;
    site.on(0, "test -z \"$(ls -A /srv/weft/shop/dumps)\"").map(drop)
}
