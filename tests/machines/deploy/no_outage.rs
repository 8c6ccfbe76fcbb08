//! Backs up PostgreSQL and uploads under load, and restores them.

use anyhow::{Context as _, Result, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::{Site, at_prompt, printed_restore, restic};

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
    x-hosts: web2
    environment: {TOKEN: sesame}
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
const UNDO: &str = "cli volume restore shop --undo --yes";
const TRIED: &str = "db has loaded its dump in a temporary container";
const DUMP: &str = "pg_dump --clean --if-exists";
const RESTORE: &str = "psql -v ON_ERROR_STOP=1";
/// PostgreSQL does not check the old rows when the function of a constraint changes.
const UNLOADABLE: &str = "create function ok() returns bool language sql as 'select true';
    create table checked (secret text check (ok())); insert into checked values ('hunter2');
    create or replace function ok() returns bool language sql as 'select false'";

/// Writes the project with this `x-backup` for the database.
fn set_method(site: &Site<'_>, method: &str) -> Result<()> {
    let project = PROJECT.replace("# live", "x-backup: {/uploads: live}");
    site.write(FILE, &project.replace("# dump", &format!("x-backup: {method}")))
}

fn set_commands(site: &Site<'_>, dump: &str, restore: &str) -> Result<()> {
    set_method(site, &format!("{{/var/lib/postgresql/data: {{dump: '{dump}', restore: '{restore}'}}}}"))
}

fn expect_no_rows(site: &Site<'_>) -> Result<()> {
    site.ok("test $(cli exec app psql -Atc 'select count(*) from uploads') = 0").map(drop)
}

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
    unloadable_dump(site).context("a dump that cannot be loaded")?;
    urgent_rollback(site).context("a rollback during a backup")?;
    damage(site).context("a damaged repository")?;
    failing_dump(site).context("a failing dump")?;
    restore_before_the_deployment(site).context("a restore before the deployment")?;
    site.on(
        0,
        "! docker ps -a | grep weft-trial && ! find /srv/weft /var/lib/docker/volumes | grep weft-trial",
    )?;
    removal(site).context("the removal of a host")
}

fn removal(site: &Site<'_>) -> Result<()> {
    site.on(1, "grep -rq sesame /srv/weft")?;
    site.expect(
        "cli cluster remove web2 --yes --restart-docker",
        1,
        "variables in the containers of app and",
    )?;

    let left = site.on(1, "docker ps -a --format '{{.Names}}'; grep -rl sesame /srv/weft || true")?;
    ensure!(left == "shop-app-1", "web2 has kept {left}");
    site.on(1, "test -e /srv/weft/shop/revisions/app@*/compose.json").map(drop)
}

fn declare_methods(site: &Site<'_>) -> Result<()> {
    let plan = "cli volume schedule shop --restic-env restic.env";
    site.expect(plan, 3, "add `x-backup: postgres` to db, and use x-backup to give /uploads of app a dump")?;

    let running = site.containers("shop")?;
    set_method(site, "postgres")?;
    site.edit(FILE, "/uploads: live", "/upload: live")?;
    site.expect("cli deploy shop --yes", 3, "names /upload, which is no writable mount")?;

    // The dump begins late, so web2 would copy the uploads before it unless it waits. The restore command
    // uses the name that the live database has in the overlay.
    set_commands(site, &format!("sleep 10; {DUMP}"), &format!("{RESTORE} -h db"))?;
    stall_docker(site)?;
    site.expect("cli deploy shop --yes", 0, "shop is deployed")?;
    ensure!(site.containers("shop")? == running, "x-backup has replaced a container");
    Ok(())
}

/// Stalls the Docker of web2 for longer than a query usually may take, as soon as the project is locked
/// there.
fn stall_docker(site: &Site<'_>) -> Result<()> {
    let script = "while flock -n /run/weft-project-shop.lock true; do sleep 0.02; done
        systemctl kill --kill-who=main -s STOP docker; sleep 12
        systemctl kill --kill-who=main -s CONT docker";
    site.on(1, &format!("systemd-run sh -c '{script}'")).map(drop)
}

fn scheduled_backup(site: &Site<'_>) -> Result<()> {
    let schedule = "cli volume schedule shop --restic-env restic.env --yes";
    under_load(site, schedule, "its live copies must follow the backup of web1")?;
    site.on(0, &format!("journalctl -u weft-volume-backup-shop | grep -q '{TRIED}'"))?;
    site.ok(&format!(
        "RESTIC_PASSWORD={} restic -r repositories/weft --no-cache --no-lock ls latest >listed
        grep -q ^/web2/volumes/shop_uploads/$(head -1 committed) listed",
        restic::PASSWORD
    ))?;

    // A trial that reached the live database would bring the rows back.
    lose_data(site)?;
    site.expect("cli volume verify shop", 0, TRIED)?;
    expect_no_rows(site)?;

    let restored = site.expect("cli volume restore shop --yes", 0, TRIED)?;
    ensure!(!restored.stdout.contains("shop-db-1 has loaded"), "the dump was loaded twice: {restored}");
    expect_restored(site)
}

fn bad_migration(site: &Site<'_>) -> Result<()> {
    set_method(site, "postgres")?;
    site.ok("cli deploy shop --yes; cp acknowledged committed")?;
    import(site, "bad", r#"SQL="delete from uploads; commit; select 1/0""#)?;
    let output = site.expect(BAD_MIGRATION, 1, "make a backup to rest:")?;
    expect_no_rows(site)?;

    ensure!(output.stdout.contains("migrate may have changed the data"), "{output}");
    let restore = printed_restore(&output.stdout)?;
    site.expect(&format!("{restore} --yes"), 0, "run `cli volume restore shop --undo`")?;
    expect_restored(site)
}

fn unloadable_dump(site: &Site<'_>) -> Result<()> {
    site.ok(&format!("cli exec app psql -c \"{UNLOADABLE}\"; cli volume backup shop bad.tar --yes"))?;
    let (running, cause) = (site.containers("shop")?, "violates check constraint");
    site.expect("cli volume verify shop bad.tar", 1, cause)?;
    site.expect("cli volume restore shop bad.tar --yes", 3, cause)?;
    ensure!(site.containers("shop")? == running, "the restore has stopped a container");

    site.ok("cli stop report.shop --yes")?;
    site.expect("cli volume restore shop bad.tar --accept unloaded-dump --yes", 3, cause)?;
    site.ok("cli start report.shop --yes")?;

    // The failed restore does not count as the last one.
    site.expect(UNDO, 0, "with its data from before the restore of")?;
    expect_no_rows(site)?;
    site.ok(": >acknowledged")?;
    site.expect(UNDO, 3, "no restore of shop can be undone").map(drop)
}

/// The timer's dump hangs, but the one before the rollback does not.
fn urgent_rollback(site: &Site<'_>) -> Result<()> {
    set_commands(site, &format!("if busybox mkdir $$PGDATA/begun; then sleep 999; fi; {DUMP}"), RESTORE)?;
    site.edit(FILE, "TOKEN: sesame", "TOKEN: sesame2")?;
    site.ok("cli deploy shop --yes --no-backup")?;
    site.on(0, "systemctl start weft-volume-backup-shop")?;
    wait_for("the dump", TIMEOUT, || site.on(0, "test -d /var/lib/docker/volumes/shop_data/_data/begun"))?;

    let output = site.expect("cli deploy --rollback shop --yes", 0, "make a backup to rest:")?;
    printed_restore(&output.stdout)?;
    let journal = site.on(0, "journalctl -u weft-volume-backup-shop")?;
    ensure!(journal.contains("has interrupted the backup, which is repeated"), "{journal}");
    site.on(0, "systemctl is-active weft-volume-backup-shop && test -z \"$(ls -A /srv/weft/shop/backups)\"")?;
    site.on(0, "systemctl stop weft-volume-backup-shop").map(drop)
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
    // The first backup with a new command tries it, and keeps the snapshot in any case.
    set_commands(site, DUMP, "echo no-such-role >&2; false")?;
    site.ok("cli deploy shop --yes")?;
    site.expect("cli volume schedule shop --yes", 1, "the snapshot is saved, but a restore may fail")?;

    set_commands(site, "pg_dumpall; pg_dumpall --no-such-option", RESTORE)?;
    site.ok("cli deploy shop --yes")?;

    let (snapshots, running) = (site.ok("cli volume snapshots shop")?, site.containers("shop")?);
    let output = site.expect(BAD_MIGRATION, 3, "To deploy without one, add --no-backup")?;
    ensure!(output.stdout.contains("no-such-option"), "the cause is missing: {output}");
    ensure!(site.containers("shop")? == running, "the deployment has gone on");
    ensure!(site.ok("cli volume snapshots shop")? == snapshots, "the failed dump has become a snapshot");

    site.expect("cli volume schedule shop --yes", 1, "no-such-option")?;
    let report = wait_for("the report", TIMEOUT, || {
        site.expect("cli health --strict", 1, "dump command has exited with 1, and `journalctl")
    })?;
    ensure!(!report.stdout.contains("no-such-option"), "the store has the command's messages: {report}");
    site.on(0, "journalctl -u weft-volume-backup-shop | grep -q no-such-option")?;
    site.expect("cli volume backup shop broken.tar --yes", 1, "no-such")?;

    site.ok("test ! -e broken.tar")?;
    set_commands(site, DUMP, RESTORE)?;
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
    set_commands(site, DUMP, &format!("{RESTORE}; echo no more room >&2; false"))?;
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
    site.expect(&at_prompt("cli volume restore shop shop.tar"), 0, TRIED)?;
    site.expect("cli deploy shop --yes", 0, "shop-db-1 has loaded its dump")?;
    site.on(0, "test -z \"$(ls -A /srv/weft/shop/dumps)\"").map(drop)
}
