//! Cuts the power of web3, which has only a completed job of `shop`, and all of the project `far`.

#![expect(clippy::disallowed_methods, reason = "the test measures how long a command waits")]

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_tests::fabric::HOSTS;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::deploy::Site;

const FAR: &str = r"
x-server: &server {image: busybox, init: true, restart: always, healthcheck: {test: 'true', interval: 1s}}
services:
  files: {<<: *server, x-hosts: web3, volumes: [data:/data], command: [busybox, httpd, -f, -h, /etc]}
  client: {<<: *server, x-hosts: web1, depends_on: [files], command: [sleep, '9999']}
volumes: {data: }
";
const FORWARDED: &str = "curl -sSf --noproxy '*' --max-time 20 http://127.0.0.1:8089/hosts";
/// The time after which `ssh` gives up on a host that drops its packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn play(site: &mut Site<'_>) -> Result<()> {
    site.write("far/compose.yaml", FAR)?;
    site.ok("cli deploy far --yes; cli port-forward files 8089:80 >forward.log 2>&1 & echo $! >pid")?;
    wait_for("the forwarded port", TIMEOUT, || site.ok(FORWARDED))?;

    site.cut_power(2)?;
    let during = site.play(&[
        ("commands that do not need the host", unneeded),
        ("commands that need it", needed),
        ("missing evidence", missing_evidence),
    ]);
    site.boot(2)?;

    wait_for("the forwarded port after the reboot", TIMEOUT, || site.ok(FORWARDED))?;
    site.ok("kill $(cat pid)")?;

    // The host has missed several histories, and its own must not count. Only the restore's job is due.
    site.expect("TAG=3 cli deploy shop --yes", 0, "to do\n  once: run once on web3\n[")?;
    site.expect("TAG=3 cli deploy shop --yes", 0, "shop is up to date")?;
    during
}

/// Runs `event` while the operator's SSH packets to a host get this verdict.
fn with_ssh_rule(
    site: &Site<'_>,
    host: usize,
    verdict: &str,
    event: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let operator = &site.fabric().outside;
    operator.nft(&format!(
        "add table ip cut; add chain ip cut out {{ type filter hook output priority 0; }}; \
         add rule ip cut out ip daddr {} tcp dport 22 {verdict}",
        HOSTS[host]
    ))?;
    let result = event();
    operator.nft("delete table ip cut")?;
    result
}

fn unneeded(site: &Site<'_>) -> Result<()> {
    with_ssh_rule(site, 2, "drop", || {
        // The store may be electing a leader, and the test machine may be busy.
        wait_for("a command that does not wait for the host", TIMEOUT, || {
            let began = Instant::now();
            site.ok("cli stop once --yes")?;
            ensure!(began.elapsed() < CONNECT_TIMEOUT, "it has taken {:?}", began.elapsed());
            Ok(())
        })
    })?;

    let note = "no answer from web3, which this command does not need";
    for (command, text) in [
        ("cli run web ./manage.py check", "check of 3"),
        ("cli exec db sh -c 'echo saved >/data/row'", ""),
        ("cli logs web", "the store records no replica of web.shop there"),
        ("cli ps db", "1 of 1"),
        ("cli stop shop --yes", note),
        ("cli start shop --yes", note),
        ("cli restart web --yes", note),
        ("cli volume list shop", "shop_data"),
        ("cli volume backup shop shop.tar --yes", "is complete"),
        ("cli volume restore shop shop.tar --yes", "is restored"),
    ] {
        let output = site.expect(command, 0, text)?;
        ensure!(!output.stdout.contains("repeat the command"), "{output}");
    }

    // A restore writes no new record of the release, but the store must know which history is the newest.
    let history: Value = serde_json::from_str(&site.on(0, "cat /srv/weft/shop/history.json")?)?;
    let generation = format!(r#""generation":{},"services":{{"db""#, history["generation"]);
    ensure!(site.store()?.contains(&generation), "the store lacks {generation}");
    Ok(())
}

fn needed(site: &Site<'_>) -> Result<()> {
    for (command, code, text) in [
        ("cli restart files --yes", 3, "web3 is needed, because it has a replica of files"),
        ("cli volume backup far far.tar --yes", 3, "web3 is needed, because it has far_data"),
        ("cli run client sleep 0", 1, "which is a dependency"),
        ("cli run --no-deps client sleep 0", 0, ""),
        ("cli ps far", 1, "unreachable"),
    ] {
        let output = site.expect(command, code, text)?;
        ensure!(!output.to_string().contains("in time"), "a needed host was not awaited: {output}");
    }
    Ok(())
}

fn missing_evidence(site: &Site<'_>) -> Result<()> {
    // Another operator might reach web2 and web3.
    with_ssh_rule(site, 1, "reject with tcp reset", || {
        site.expect("cli stop client.far --yes", 3, "too few hosts respond").map(drop)
    })?;

    for host in 0..2 {
        site.on(host, "rm /srv/weft/far/history.json")?;
    }
    site.expect("cli stop client.far --yes", 3, "it may have the project's newest history").map(drop)
}
