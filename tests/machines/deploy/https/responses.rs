//! Deploys releases without a health check that respond with errors.

use anyhow::{Result, ensure};

use super::{DEPLOY, SHOP_FILE, client};
use crate::deploy::Site;

const WIKI: &str = "wiki.example.org";
const DEPLOY_WIKI: &str = "cli deploy wiki --yes --port-timeout 8s";
const ERROR: &str = "answers https://wiki.example.org/ with 500 Internal Server Error";

/// The caller's requests to the shop must all succeed meanwhile.
pub(super) fn replica_with_errors_gets_no_traffic(site: &Site<'_>) -> Result<()> {
    let replicas = site.containers("shop")?;
    site.edit(SHOP_FILE, "{NAME: shop", "{STATUS: 500, NAME: shop")?;
    let failed =
        site.expect(&format!("{DEPLOY} --port-timeout 8s"), 1, "the previous release is restored")?;
    ensure!(failed.stdout.contains("with 500 Internal Server Error"), "{failed}");
    ensure!(!failed.stdout.contains("is served"), "{failed}");
    ensure!(site.containers("shop")? == replicas, "a working replica was replaced");

    // These replicas respond with 503 for longer than they must run anyway.
    site.edit(SHOP_FILE, "STATUS: 500", "WARM_UP_S: 7")?;
    site.expect(DEPLOY, 0, "https://shop.example.com is served by web1 and web2 (200 OK)")?;
    site.edit(SHOP_FILE, "WARM_UP_S: 7, ", "")
}

/// Writes a project whose front end passes on the status of its back end.
fn write_wiki(site: &Site<'_>, front: &str, back: &str) -> Result<()> {
    let common = "image: traefik/whoami, init: true, restart: always, x-hosts: web3";
    let text = format!(
        "services:
           front: {{{common}, x-domains: '{WIKI}:80', {front}}}
           back: {{{common}, {back}}}"
    );
    site.write("wiki/compose.yaml", &text)
}

pub(super) fn release_is_compared_with_its_predecessor(site: &Site<'_>) -> Result<()> {
    let front = "environment: {BACKEND: 'back:80'}, container_name: wiki";
    let works = || client(site)?.connect(0, WIKI)?.post("200 OK");

    write_wiki(site, front, "environment: {STATUS: 500}")?;
    // A repeated command changes nothing, and must not pass for that reason.
    for _ in 0..2 {
        let first = site.expect(DEPLOY_WIKI, 1, ERROR)?;
        ensure!(first.stdout.contains("The release is kept"), "{first}");
    }
    let accepting = format!("{DEPLOY_WIKI} --accept-errors");
    let accepted = site.expect(&accepting, 0, "https://wiki.example.org responds with 500")?;
    ensure!(!accepted.stdout.contains("is served"), "{accepted}");

    write_wiki(site, front, "environment: {STATUS: 404}")?;
    site.expect(DEPLOY_WIKI, 0, "404 Not Found on web1 and web2, which is normal for an API")?;
    write_wiki(site, front, "")?;
    site.expect(DEPLOY_WIKI, 0, "https://wiki.example.org is served by web1 and web2 (200 OK)")?;

    // Only the service without a domain changes.
    write_wiki(site, front, "environment: {STATUS: 500}")?;
    let failed = site.expect(DEPLOY_WIKI, 1, "the previous release is restored")?;
    ensure!(failed.stdout.contains(ERROR), "{failed}");
    works()?;

    let lost_page = "answers https://wiki.example.org/ with 404 Not Found";
    write_wiki(site, front, "environment: {STATUS: 404}")?;
    site.expect(DEPLOY_WIKI, 1, lost_page)?;
    works()?;
    site.ok("cli stop wiki --yes")?;
    site.expect(DEPLOY_WIKI, 1, lost_page)?;

    // A restart finds a broken back end too.
    let restart = "cli restart back.wiki --yes --port-timeout 8s";
    site.ok("cli deploy --rollback wiki --yes")?;
    site.expect(restart, 0, "keeps only the files in volumes and mounts")?;
    site.on(2, "mkdir -p /opt/status")?;
    let reading = "environment: {STATUS_FILE: /status/code}, volumes: ['/opt/status:/status:ro']";
    write_wiki(site, front, reading)?;
    site.ok(DEPLOY_WIKI)?;
    site.on(2, "printf 500 >/opt/status/code")?;
    site.expect(restart, 1, ERROR)?;
    site.on(2, "rm /opt/status/code")?;
    site.ok(restart)?;
    works()?;

    // So does a start.
    let start = "cli stop wiki --yes; cli start wiki --yes --port-timeout 8s";
    site.on(2, "printf 500 >/opt/status/code")?;
    site.expect(start, 1, ERROR)?;
    site.expect(&format!("{start} --accept-errors"), 0, "wiki has started")?;
    site.on(2, "rm /opt/status/code")?;
    site.ok(start)?;
    works()?;

    // This replica stops its predecessor first, because it has a container_name.
    let closing = "environment: {STATUS: close}, container_name: wiki";
    write_wiki(site, closing, "")?;
    site.expect(DEPLOY_WIKI, 1, "answers https://wiki.example.org/ with no response")?;
    works()?;

    let silent = "accept connections, but do not respond";
    site.expect(&accepting, 0, silent)?;
    site.expect(&format!("{DEPLOY_WIKI} --recreate front"), 1, "The release is kept")?;

    let rollback = site.expect("cli deploy --rollback wiki --yes", 0, "return to the release of 20")?;
    ensure!(rollback.stdout.contains("front has the image traefik/whoami ("), "{rollback}");
    works()?;
    site.ok("cli undeploy wiki --yes").map(drop)
}

pub(super) fn silent_replicas_do_not_excuse_a_dead_proxy(site: &Site<'_>) -> Result<()> {
    site.edit(SHOP_FILE, "{NAME: shop", "{STATUS: close, NAME: shop")?;
    site.on(1, "docker stop weft-ingress-proxy-1")?;

    let failed = site.expect(&format!("{DEPLOY} --accept-errors"), 1, "(the proxy is down)")?;
    ensure!(failed.stdout.contains("accept connections, but do not respond"), "web1 works: {failed}");
    Ok(())
}
