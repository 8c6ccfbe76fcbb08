//! Updates a service under load, with and without a health check, and interferes with the command.

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::http_load::{self, Request};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

/// `web` begins with a single replica. Its script is in the variable `RELEASE`.
const PROJECT: &str = r#"
services:
  proxy:
    image: nginx
    x-hosts: web1
    ports: ["80:80"]
    volumes: [./nginx.conf:/etc/nginx/nginx.conf]
  web:
    image: busybox
    x-hosts: [web2]
    init: true
    restart: always
    command: [sh, -c, "busybox mkdir -p /www; cd /www; eval \"$$RELEASE\""]
    environment: [RELEASE]
    deploy: {replicas: 1}
"#;
/// nginx does not retry, because that would hide a request that was sent to the wrong replica.
const NGINX: &str = "events {} http { server { listen 80; location / { proxy_pass http://web:8080; \
    proxy_next_upstream off; } } }";
const HEALTH_CHECK: &str = "init: true\n    healthcheck: {test: 'busybox wget -qO- http://127.0.0.1:8080/ | \
    busybox grep good', interval: 1s, retries: 3, start_period: 15s}";
const FILE: &str = "app/compose.yaml";

const SERVE: &str = "exec busybox httpd -f -p 8080";
/// This release listens at once, but answers wrongly, and soon exits.
const CRASHES: &str =
    "echo broken >index.html; busybox httpd -p 8080; sleep 3; echo no such module >&2; exit 7";

/// Returns the command that deploys a release.
fn deploy(script: &str) -> String {
    format!("RELEASE='{script}' cli deploy app --yes")
}

fn good(version: u32) -> String {
    deploy(&format!("echo good {version} >index.html; {SERVE}"))
}

fn fails_no_request(site: &Site<'_>, what: &str, event: impl FnOnce() -> Result<()>) -> Result<()> {
    let request = Request {
        server: (HOSTS[0], 80).into(),
        host: "app",
        timeout: TIMEOUT,
        expected: "good",
        foreign: "broken",
    };
    let outcome = http_load::during(&site.fabric().outside, &[request], event).context(what.to_owned())?;
    ensure!(outcome.failed == 0 && outcome.misrouted == 0, "{what}: {outcome:?}");
    Ok(())
}

fn expect_page(site: &Site<'_>, text: &str) -> Result<()> {
    let pages = site.ok(&format!("curl -sS --noproxy '*' 'http://{}/?[1-20]' | sort -u", HOSTS[0]))?;
    ensure!(pages.trim() == text, "the pages are {pages:?} instead of {text:?}");
    Ok(())
}

fn expect_replicas(site: &Site<'_>, count: usize) -> Result<()> {
    let status = site.status("web.app")?;
    ensure!(status["ready"] == count && status["wanted"] == count, "{status}");
    ensure!(site.containers("app-web")?.len() == count, "{status}");
    ensure!(!site.store()?.contains("+drain"), "a container is still drained");
    Ok(())
}

#[test]
fn no_request_fails_during_any_deployment() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &mut Site::with_cluster(&fabric)?;
    site.import_nginx(0)?;
    site.write(FILE, PROJECT)?;
    site.write("app/nginx.conf", NGINX)?;
    site.ok(&good(1))?;

    fails_no_request(site, "releases without a health check", || releases(site))?;
    fails_no_request(site, "a release that never listens", || {
        site.expect(
            &format!("{} --port-timeout 6s", deploy("sleep 999")),
            1,
            "does not listen on port 8080",
        )?;
        expect_replicas(site, 1)
    })?;

    site.edit(FILE, "init: true", HEALTH_CHECK)?;
    site.ok(&good(1))?;
    fails_no_request(site, "releases with a health check", || releases(site))?;
    fails_no_request(site, "scaling", || scale(site))?;
    fails_no_request(site, "interruptions", || interrupt(site))?;
    a_replica_is_disconnected(site).context("a disconnected replica")?;
    a_host_is_down(site).context("a host that is down")
}

fn releases(site: &Site<'_>) -> Result<()> {
    // The release begins to listen only after the time for which a replica must keep running.
    site.expect(
        &deploy(&format!("sleep 7; echo good 2 >index.html; {SERVE}")),
        0,
        "web: replace 1 replica on web2",
    )?;
    expect_page(site, "good 2")?;

    let before = site.containers("app")?;
    let failed = site.expect(&deploy(CRASHES), 1, "the previous release is restored")?;
    ensure!(failed.stdout.contains("| no such module"), "{failed}");
    ensure!(site.containers("app")? == before, "the failed release has changed a container");

    site.expect(&deploy("exit 8"), 1, "the previous release is restored")?;
    let revisions = site.on(1, "ls /srv/weft/app/revisions")?;
    ensure!(revisions.lines().count() == 3, "only the last failed release should stay: {revisions}");

    site.ok("cli deploy --rollback app --yes")?;
    expect_page(site, "good 1")?;
    expect_replicas(site, 1)
}

fn scale(site: &Site<'_>) -> Result<()> {
    let first = site.containers("app-web")?;
    site.edit(FILE, "[web2]", "[web2, web3]")?;
    site.edit(FILE, "replicas: 1", "replicas: 2")?;
    site.expect(&good(1), 0, "web: start 3 replicas on web2 and web3")?;
    expect_replicas(site, 4)?;
    ensure!(site.containers("app-web")?.contains(&first[0]), "scaling has replaced a replica");

    site.edit(FILE, "replicas: 2", "replicas: 1")?;
    site.expect(&good(1), 0, "web: remove 2 replicas")?;
    expect_replicas(site, 2)?;

    // This release works on web2, and fails on web3, which lacks the file.
    site.on(1, "mkdir /run/flag; touch /run/flag/exists")?;
    site.edit(FILE, "restart: always", "restart: always\n    volumes: ['/run/flag:/flag:ro']")?;
    let half = deploy(&format!("test -e /flag/exists && echo good 3 >index.html && {SERVE}"));
    site.expect(&half, 1, "the previous release is restored")?;
    expect_page(site, "good 1")?;
    expect_replicas(site, 2)
}

/// Kills the command while it holds a new replica back, and while it drains an old one.
fn interrupt(site: &Site<'_>) -> Result<()> {
    let wait_for_drain = "until ssh root@web1 cli kv get --prefix /coreos.com/network/names | grep -q \
        +drain; do sleep 0.2; done";
    site.ok(&format!("{} >/dev/null &\n{wait_for_drain}\nkill -9 $!", deploy("sleep 999")))?;
    wait_for("the removal of the new replica", TIMEOUT, || expect_replicas(site, 2))?;

    let draining =
        format!("{} --drain-wait 9m >first &\nuntil grep -q 'is healthy' first; do sleep 0.2; done", good(4));
    let second = "cli undeploy app --yes || echo code $?";
    let refused = site.expect(&format!("{draining}\n{wait_for_drain}\n{second}\nkill -9 $!"), 0, "code 3")?;
    ensure!(refused.stdout.contains("another command is changing app: that of root@"), "{refused}");
    wait_for("the end of the drain", TIMEOUT, || {
        ensure!(!site.store()?.contains("+drain"));
        Ok(())
    })?;

    site.expect(&good(4), 0, "app is deployed")?;
    expect_page(site, "good 4")?;
    expect_replicas(site, 2)
}

fn a_replica_is_disconnected(site: &Site<'_>) -> Result<()> {
    site.on(1, "docker network disconnect weft $(docker ps -qf name=app-web)")?;
    site.expect("cli ps app", 0, "disconnected")?;
    site.expect(&good(4), 0, "web: replace 1 replica on web2")?;
    expect_replicas(site, 2)
}

fn a_host_is_down(site: &mut Site<'_>) -> Result<()> {
    site.shut_down(2)?;
    let before = site.containers("app")?;
    site.expect(&good(5), 3, "add --skip web3")?;
    ensure!(site.containers("app")? == before, "a container was changed");
    let listing = site.expect("cli ps app", 1, "1 of 2")?;
    ensure!(listing.stdout.contains("unreachable"), "{listing}");

    site.expect(&format!("{} --skip web3", good(5)), 0, "repeat the command when web3 is back")?;
    expect_page(site, "good 5")?;

    site.boot(2)?;
    wait_for("web3", TIMEOUT, || site.on(2, "docker top $(docker ps -qf name=app-web)"))?;
    site.expect(&good(5), 0, "web: replace 1 replica on web3")?;
    expect_replicas(site, 2)?;

    // Only the current and the previous release are kept.
    let revisions = site.on(1, "ls /srv/weft/app/revisions")?;
    ensure!(revisions.lines().count() == 2, "{revisions}");
    Ok(())
}

#[test]
fn replica_gets_traffic_before_dockers_first_health_check() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site::with_cluster(&fabric)?;
    site.import_nginx(0)?;
    site.write(FILE, PROJECT)?;
    site.write("app/nginx.conf", NGINX)?;
    site.edit(FILE, "init: true", HEALTH_CHECK)?;
    site.edit(FILE, "interval: 1s, retries: 3, start_period: 15s", "interval: 1h, retries: 1")?;
    site.ok(&good(1))?;

    // The early checks fail for a while, which must neither admit the replica nor count as its only retry.
    let slow = "echo broken >index.html; busybox httpd -p 8080; sleep 4; echo good 2 >index.html; sleep 999";
    fails_no_request(site, "a slow start", || site.expect(&deploy(slow), 0, "is healthy").map(drop))?;
    expect_page(site, "good 2")?;
    expect_replicas(site, 1)?;
    site.on(1, "docker ps --filter health=starting | grep app-web")?;

    let crashing = "echo good 2 >index.html; busybox httpd -p 8080; sleep 4; exit 1";
    site.expect(&deploy(crashing), 1, "the previous release is restored")?;
    expect_page(site, "good 2")?;

    // A pass is valid for only one start.
    site.on(1, "docker restart $(docker ps -qf name=app-web)")?;
    ensure!(site.status("web.app")?["ready"] == 0, "the restarted replica counts as healthy");
    Ok(())
}
