//! Keeps the data of a real PostgreSQL through adoption, failed releases, a move, a restore and a removal.

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

const FILE: &str = "books/compose.yaml";
/// The operator and the host have different files in `./archive`, and the host must keep its own.
const DEPLOY: &str = "cli deploy books --yes --accept ./archive";
const PROJECT: &str = r#"
services:
  db:
    image: postgres
    restart: always
    stop_signal: SIGINT
    volumes: [data:/data, ./archive:/archive]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 60}
  migrate:
    image: postgres
    depends_on: {db: {condition: service_healthy}}
    command: [psql, -h, db, -c, "create table if not exists runs (release int); insert into runs values (1)"]
  app:
    image: postgres
    init: true
    restart: always
    command: [sleep, "9999"]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes:
  data:
"#;

/// Checks which migrations have run, as the application sees it through the database's name.
fn expect_runs(site: &Site<'_>, expected: &str) -> Result<()> {
    let query = "cli exec app.books psql -h db -Atc \"select string_agg(release::text, ',') from runs\"";
    let runs = site.ok(query)?;
    ensure!(runs.trim() == expected, "the migrations are {runs:?} instead of {expected:?}");

    let archived = site.ok("cli exec db.books busybox cat /archive/first")?;
    ensure!(archived.trim() == "written on the host", "{archived}");
    Ok(())
}

#[test]
fn database_never_loses_sight_of_its_data() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site::with_cluster(&fabric)?;
    let settings = ["USER postgres", r#"CMD ["/bin/sh", "/start"]"#];
    site.import(0, "debian-deploy/postgres.tar", "postgres", &settings)?;
    site.write(FILE, PROJECT)?;
    site.write("books/archive/first", "the operator's copy")?;
    site.ok("cli cluster backup before.db")?;

    adopt(site).context("the adoption")?;
    fail_and_roll_back(site).context("the failed releases")?;
    move_to_web2(site).context("the move")?;

    site.ok("cli cluster restore before.db --yes")?;
    ensure!(site.status("db.books")?["wanted"] == 1, "the restore has lost the record");
    site.expect(DEPLOY, 0, "books is up to date")?;

    // web1 still has an outdated copy of the volume.
    site.ok("cli undeploy books --yes")?;
    site.edit(FILE, "x-hosts: [web2]", "")?;
    let deploy = "cli deploy books --host web1 --accept unmoved-services --accept ./archive --yes";
    site.expect(deploy, 0, "db: start 1 replica on web2")?;
    // A project that was removed has forgotten its jobs.
    expect_runs(site, "1,1,2,2,2")
}

/// Takes over a project that runs on web1 without Weft's network.
fn adopt(site: &Site<'_>) -> Result<()> {
    site.ok("scp -r books root@web1:")?;
    site.on(0, "cd /root/books; docker compose up -d; echo written on the host >archive/first")?;

    site.edit(FILE, "[sleep, \"9999\"]", "[sh, -c, 'exit 3']")?;
    site.expect(DEPLOY, 1, "the previous release is restored")?;
    expect_runs(site, "1,1")?;

    site.edit(FILE, "[sh, -c, 'exit 3']", "[sleep, \"9999\"]\n    x-hosts: [web2, web3]")?;
    site.expect(DEPLOY, 0, "db: replace 1 replica on web1 (started by hand)")?;
    site.expect("cli deploy books --yes", 1, "./archive has also changed on web1")?;
    expect_runs(site, "1,1")?;
    site.expect("cli service list", 0, "web1/books-db-1").map(drop)
}

fn fail_and_roll_back(site: &Site<'_>) -> Result<()> {
    let applications = site.containers("books-app")?;
    site.edit(FILE, "values (1)", "values (oops)")?;
    site.expect(DEPLOY, 1, "column \"oops\" does not exist")?;
    ensure!(site.containers("books-app")? == applications, "the application was touched");

    site.edit(FILE, "values (oops)", "values (2)")?;
    site.expect(DEPLOY, 0, "migrate: run once on web1")?;
    site.expect(DEPLOY, 0, "books is up to date")?;
    expect_runs(site, "1,1,2")?;

    site.edit(FILE, "    volumes: [data", "    command: [postgres, --no-such-option]\n    volumes: [data")?;
    site.expect(DEPLOY, 1, "the previous release is restored")?;
    site.edit(FILE, "    command: [postgres, --no-such-option]\n", "")?;
    expect_runs(site, "1,1,2")?;

    site.edit(FILE, "data:", "renamed:")?;
    site.expect(DEPLOY, 3, "would be the empty books_renamed instead of books_data")?;
    site.edit(FILE, "renamed:", "data:")
}

fn move_to_web2(site: &Site<'_>) -> Result<()> {
    site.edit(FILE, "  db:\n", "  db:\n    x-hosts: [web2]\n")?;
    site.expect("cli deploy books", 3, "stop db, and copy ./archive and books_data from web1 to web2")?;

    let deploy =
        block("docs/guides/deployment.md#moving-a-service-with-data", 0)?.with("shop", "books")?.command()?;
    site.expect(
        &format!("{deploy} --yes --accept ./archive --recreate migrate"),
        0,
        "db: start 1 replica on web2, and remove 1 replica on web1",
    )?;
    wait_for("the database on web2", TIMEOUT, || expect_runs(site, "1,1,2,2"))?;
    site.expect("cli service list", 0, "web2/books-db-1").map(drop)
}
