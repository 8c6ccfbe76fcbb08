//! Upgrades a cluster on which the previous release serves a domain and runs a database, and rolls it back.
//! Further projects have every kind of data, a backup schedule, a build, a job and an earlier release.

use anyhow::{Context as _, Result, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

use super::{UP, old_binaries};
use crate::deploy::https::{client::Client, pebble::Pebble};
use crate::deploy::{Site, restic};

/// `writer` keeps one connection to a database on another host, and logs each acknowledged row. It exits if
/// that connection fails.
const SHOP: &str = r"
services:
  web:
    image: echo
    x-hosts: [web1, web3]
    x-domains: shop.example.com:80
    init: true
    restart: always
    environment: {NAME: shop, PORT: 80}
  db:
    image: postgres
    x-hosts: web2
    restart: always
    volumes: [data:/data]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 60}
  writer:
    image: postgres
    x-hosts: web3
    init: true
    restart: always
    depends_on: {db: {condition: service_healthy}}
    environment: {PGHOST: db, PGUSER: postgres}
    command:
      - sh
      - -c
      - |
        psql -qc 'create table if not exists writes (n serial)'
        while sleep 0.1; do echo 'insert into writes default values returning n;'; done | psql -qAt
volumes:
  data:
";
const FILES_PROJECT: &str = include_str!("../../formats/0.5.0/compose.yaml");
const BLOG: &str = include_str!("../../formats/0.5.0/blog.yaml");
const FILES: &str = "
    mkdir -p files/conf files/uploads files/image; cd files
    echo settings >conf/site.conf; echo seed >uploads/seed; echo sample >app.db; echo key >key; : >acme.json
    printf 'FROM busybox\\nCOPY Dockerfile /\\n' >image/Dockerfile";
const WRITTEN: &str = "/volume/rows /anonymous/rows /uploads/rows /app.db /acme.json";
const BACKUP_UNIT: &str = "weft-volume-backup-files";
/// The default image of the previous release.
const OLD_CADDY_IMAGE: &str = "caddy:2.11.2";
const ENTRY_HOSTS: [usize; 2] = [0, 1];
/// No certificate is renewed during the test.
const CERTIFICATE_LIFETIME_S: u32 = 90 * 24 * 3600;

/// What neither an upgrade nor a rollback may change.
#[derive(Debug, PartialEq)]
struct Unchanged {
    containers: Vec<String>,
    certificates: Vec<Option<Vec<u8>>>,
    orders: usize,
}

#[test]
#[ignore = "needs the binaries of the previous release in WEFT_OLD_BIN_DIR"]
fn projects_keep_their_containers_certificates_and_data() -> Result<()> {
    let old = &format!("{}/cli", old_binaries()?);
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site(ComposeHosts::new(&fabric)?);
    let pebble = &Pebble::with_lifetime(site, CERTIFICATE_LIFETIME_S)?;
    let _repository = restic::start_server(site)?;
    deploy_with(site, old).context("the previous release")?;

    let client = &Client::new(site, "pebble-root.pem")?;
    let before = observe(site, client, pebble)?;
    ensure!(before.orders >= ENTRY_HOSTS.len(), "Pebble's log shows no orders");

    // `cli ingress up` closes the ports of each entry host in turn, so only the database is under load then.
    let change_release = |cli: &str, options: &str| {
        let proxies = site.containers("weft-ingress")?;
        client.fails_no_request(&ENTRY_HOSTS, "I am shop", || {
            site.ok(&format!("{cli} cluster upgrade --yes {options}; {cli} cluster up --yes"))?;
            site.expect(&format!("{cli} deploy shop --yes"), 0, "shop is up to date").map(drop)
        })?;
        ensure!(site.containers("weft-ingress")? == proxies, "a proxy was replaced");

        site.expect(&format!("{cli} ingress up --yes"), 0, "weft-ingress is deployed")?;
        wait_for("a healthy cluster", TIMEOUT, || site.ok(&format!("{cli} health --strict")))?;
        let after = observe(site, client, pebble)?;
        ensure!(after == before, "{before:?} has become {after:?}");
        expect_all_rows(site, cli)
    };

    change_release("cli", "").context("the upgrade")?;
    use_the_old_records(site).context("after the upgrade")?;
    change_release(old, "--ignore version").context("the rollback")?;
    use_the_new_records(site, old).context("after the rollback")
}

fn deploy_with(site: &Site<'_>, old: &str) -> Result<()> {
    site.ok(&format!("{old} {UP}"))?;

    site.import_caddy(0)?;
    site.import(0, "caddy/image.tar", OLD_CADDY_IMAGE, &["ENV PATH=/bin"])?;
    site.ok(&format!("{old} ingress up web1 web2 --yes {}", Pebble::options()))?;

    site.import(0, "echo-app/image.tar", "echo", &[r#"CMD ["/app"]"#])?;
    site.import(
        0,
        "debian-deploy/postgres.tar",
        "postgres",
        &["USER postgres", r#"CMD ["/bin/sh", "/start"]"#],
    )?;
    site.write("shop/compose.yaml", SHOP)?;
    site.expect(&format!("{old} deploy shop --yes"), 0, "is served by web1 and web2")?;

    site.ok(FILES)?;
    site.write("files/compose.yaml", FILES_PROJECT)?;
    site.expect(&format!("{old} deploy files --yes"), 0, "files is deployed")?;
    append_rows(site, old)?;
    site.ok(&format!("{old} volume backup files old.tar --yes"))?;
    (0..HOSTS.len()).try_for_each(|host| restic::install(site, host))?;
    site.ok(&format!("{old} volume schedule files --restic-env restic.env --yes"))?;

    site.write("blog/compose.yaml", BLOG)?;
    site.ok(&format!("for page in 1 2; do PAGE=\"blog $page\" {old} deploy blog --yes; done")).map(drop)
}

/// Lets the new release deploy, roll back, move and restore what the previous one has stored.
fn use_the_old_records(site: &Site<'_>) -> Result<()> {
    let containers = site.containers("files")?;
    site.ok("cli deploy files --yes")?;
    ensure!(site.containers("files")? == containers, "an unchanged replica was replaced");

    continue_the_schedule(site, "cli", 0)?;

    site.ok("cli deploy --rollback blog --yes")?;
    expect_page(site, "cli", "blog 1")?;

    site.expect("DB_HOST=web3 cli deploy files", 3, "from web1 to web3")?;
    site.expect("DB_HOST=web3 cli deploy files --yes", 0, "files is deployed")?;
    expect_one_row(site, "cli")?;

    append_rows(site, "cli")?;
    site.ok("cli volume restore files old.tar --yes; cli volume backup files new.tar --yes")?;
    expect_one_row(site, "cli")?;
    make_scheduled_backup(site, "cli", 2)
}

/// Lets the previous release go on with what the new one has stored.
fn use_the_new_records(site: &Site<'_>, old: &str) -> Result<()> {
    continue_the_schedule(site, old, 2)?;

    site.ok(&format!("{old} deploy --rollback blog --yes"))?;
    expect_page(site, old, "blog 2")?;

    site.expect(&format!("DB_HOST=web3 {old} deploy files --yes --recreate db"), 0, "files is deployed")?;
    expect_one_row(site, old)?;

    append_rows(site, old)?;
    site.ok(&format!("{old} volume restore files new.tar --yes"))?;
    expect_one_row(site, old)
}

/// Restores the snapshot that the other release has made, and then lets its schedule on `host` make one.
fn continue_the_schedule(site: &Site<'_>, cli: &str, host: usize) -> Result<()> {
    append_rows(site, cli)?;
    site.ok(&format!("{cli} volume restore files --yes"))?;
    expect_one_row(site, cli)?;
    make_scheduled_backup(site, cli, host)
}

/// Starts the unit of the schedule on `host`, as its timer does.
fn make_scheduled_backup(site: &Site<'_>, cli: &str, host: usize) -> Result<()> {
    let snapshots = || site.ok(&format!("{cli} volume snapshots files | cut -d ' ' -f 1"));
    let before = snapshots()?;

    site.on(host, &format!("systemctl start {BACKUP_UNIT}"))?;
    wait_for("the end of the backup", LONG, || {
        site.on(host, &format!("! systemctl is-active {BACKUP_UNIT}"))
    })?;

    ensure!(snapshots()?.lines().any(|id| !before.contains(id)), "no snapshot is newer than {before}");
    wait_for("a healthy cluster", TIMEOUT, || site.ok(&format!("{cli} health --strict")).map(drop))
}

fn observe(site: &Site<'_>, client: &Client<'_>, pebble: &Pebble) -> Result<Unchanged> {
    let mut certificates = Vec::new();
    for host in ENTRY_HOSTS {
        certificates.push(client.connect(host, "shop.example.com")?.certificate());
    }

    let orders = pebble.server.log().matches("POST /order-plz").count();
    Ok(Unchanged { containers: site.containers("shop")?, certificates, orders })
}

/// Checks that the writer still writes, and that the database has every acknowledged row.
fn expect_all_rows(site: &Site<'_>, cli: &str) -> Result<()> {
    let last_row = || anyhow::Ok(site.on(2, "docker logs --tail 1 shop-writer-1")?.parse::<u64>()?);
    let acknowledged = last_row()?;
    wait_for("a further row", TIMEOUT, || (last_row()? > acknowledged).then_some(()).context("none"))?;

    let query = format!("select count(*) from writes where n <= {acknowledged}");
    let stored = site.ok(&format!("{cli} exec writer.shop psql -Atc '{query}'"))?;
    ensure!(stored.trim() == acknowledged.to_string(), "the database has {stored} of {acknowledged} rows");
    Ok(())
}

fn append_rows(site: &Site<'_>, cli: &str) -> Result<()> {
    site.ok(&format!("{cli} exec db.files sh -c 'for file in {WRITTEN}; do echo row >>$file; done'"))
        .map(drop)
}

fn expect_one_row(site: &Site<'_>, cli: &str) -> Result<()> {
    let rows = site.ok(&format!("{cli} exec db.files busybox cat {WRITTEN} | xargs"))?;
    ensure!(rows.trim() == "row row row sample row row", "the files contain: {rows}");
    Ok(())
}

fn expect_page(site: &Site<'_>, cli: &str, page: &str) -> Result<()> {
    site.expect(&format!("{cli} exec web.blog busybox wget -qO- http://web/"), 0, page).map(drop)
}
