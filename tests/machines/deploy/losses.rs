//! Loses one host after another, and follows the printed advice until the application serves its data again.
//!
//! | Host | At first | Later |
//! |---|---|---|
//! | web1 | The only store member, and `files` with its volume | |
//! | web2 | `db` with its volume, and `web` | |
//! | web3 | The only entry host | |
//! | web4 | Spare | Replaces web2 |
//! | web5 | Spare | Replaces web4, under that name |

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, bail, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::wait::{PROBE_TIMEOUT, wait_for};

use super::{Site, at_prompt, restic};

const SPARES: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 168, 31, 70), Ipv4Addr::new(192, 168, 31, 71)];
const COMPOSE_FILE: &str = "shop/compose.yaml";
const CONSENT: &str = "--yes --restart-docker";

const KEPT_SECRETS: &str = "cannot be deleted. If somebody may read its disk, replace";

/// `web` has no `x-hosts`, and responds with the values that the other two services keep.
const PROJECT: &str = r#"
x-common: &common
  image: busybox
  init: true
  restart: always
  healthcheck: {test: busybox netstat -ltn | busybox grep -q :80, interval: 1s}
  command: [busybox, nc, -ll, -p, '80', -e, busybox, cat, /data/value]
services:
  db: {<<: *common, x-hosts: web2, volumes: [data:/data]}
  files: {<<: *common, x-hosts: web1, volumes: [files:/data]}
  web:
    <<: *common
    x-domains: shop.example.com:80
    command:
      - busybox
      - nc
      - -ll
      - -p
      - '80'
      - -e
      - sh
      - -c
      - |
        while read -r line && test $${#line} -gt 1; do :; done
        page="$$(busybox nc -w 2 db 80 </dev/null) $$(busybox nc -w 2 files 80 </dev/null)"
        printf 'HTTP/1.0 200 OK\r\nContent-Length: %s\r\n\r\n%s' $${#page} "$$page"
volumes:
  data:
  files:
"#;

/// An operator who knows only the placeholders, and how to do the steps that are not commands.
struct Operator<'f> {
    site: Site<'f>,
    /// The machine that takes over, and to which the domain points.
    successor: usize,
    /// The commands that have failed, and the outputs that have lacked something.
    faults: Vec<String>,
}

fn address(machine: usize) -> Ipv4Addr {
    [&HOSTS[..], &SPARES].concat()[machine]
}

/// Returns the last list of numbered steps in an output.
fn steps(output: &str) -> Result<Vec<&str>> {
    let (_, rest) =
        output.rsplit_once("follow these steps").with_context(|| format!("no steps in {output}"))?;
    let lines = rest.lines().skip(1).take_while(|line| line.starts_with("  "));
    Ok(lines.filter_map(|line| Some(line.split_once(". ")?.1)).collect())
}

/// Returns the first command between backticks that begins with `start`.
fn advised<'a>(output: &'a str, start: &str) -> Result<&'a str> {
    let found = output.split('`').find(|part| part.starts_with(start));
    found.with_context(|| format!("`{start}` is not advised in {output}"))
}

impl Operator<'_> {
    /// Runs a command, and returns all that it prints. The test goes on after a wrong result, so that one run
    /// shows all of them.
    fn run(&mut self, command: &str, code: i32, texts: &[&str]) -> Result<String> {
        let output = self.site.run(&format!("{command} 2>&1"))?;
        eprintln!("$ {command}\n{}", output.stdout);

        if output.code != Some(code) {
            self.faults.push(format!("`{command}` has exited with {:?} instead of {code}", output.code));
        }
        for text in texts.iter().filter(|text| !output.stdout.contains(**text)) {
            self.faults.push(format!("`{command}` has not said `{text}`"));
        }
        Ok(output.stdout)
    }

    fn follow(&mut self, output: &str) -> Result<()> {
        for step in steps(output)? {
            let word_after = |text: &str| step.split_once(text)?.1.split([' ', ',']).next();
            if let Some(command) = step.split('`').nth(1) {
                let command =
                    command.replace("DIR", "shop").replace("FILE", "restic.env").replace("CA", "internal");
                if command.starts_with("cli cluster") {
                    self.run(&format!("{command} {CONSENT}"), 0, &[])?;
                } else {
                    self.run(&at_prompt(&command), 0, &[])?;
                }
            } else if step.starts_with("Install restic") {
                restic::install(&self.site, self.successor)?;
            } else if let Some((old, new)) = word_after(" names ").zip(word_after(" write ")) {
                let text = fs::read_to_string(self.site.directory().join(COMPOSE_FILE))?;
                self.site.write(COMPOSE_FILE, &text.replace(old, new))?;
            } else if !step.starts_with("Point the DNS records") {
                bail!("the operator does not understand the step `{step}`");
            }
        }
        Ok(())
    }

    fn store(&self, service: &str, value: &str) -> Result<()> {
        self.site.ok(&format!("cli exec {service} sh -c 'echo {value} >/data/value'")).map(drop)
    }

    fn expect_page(&self, entry_host: usize, page: &str) -> Result<()> {
        let curl = format!(
            "cli ingress root >root.pem
            curl --noproxy '*' -sS -m 10 --cacert root.pem --connect-to ::{}: https://shop.example.com/",
            address(entry_host)
        );
        wait_for("the page", PROBE_TIMEOUT, || self.site.expect(&curl, 0, page)).map(drop)
    }

    fn wait_for_health(&self, text: &str) -> Result<String> {
        wait_for(text, PROBE_TIMEOUT, || {
            let out = self.site.run("cli health --total-timeout 5s")?;
            ensure!(out.health_report()?.contains(text), "{out}");
            Ok(out.stdout)
        })
    }
}

#[test]
fn printed_advice_brings_the_application_back_after_each_loss() -> Result<()> {
    let fabric = Fabric::new(&[&HOSTS[..], &SPARES].concat())?;
    let site = Site(ComposeHosts::new(&fabric)?);
    let _server = restic::start_server(&site)?;
    let operator = &mut Operator { site, successor: 3, faults: Vec::new() };

    let result = lose_everything(operator);
    ensure!(operator.faults.is_empty(), "{}\n{result:?}", operator.faults.join("\n"));
    result
}

fn lose_everything(operator: &mut Operator<'_>) -> Result<()> {
    deploy(operator).context("the first deployment")?;
    database_host(operator).context("the database's host")?;
    entry_host(operator).context("the only entry host")?;
    host_with_both(operator).context("a new host with the same name")?;
    store_host(operator).context("the store's only host")?;
    own_machine(operator).context("the operator's machine")
}

fn deploy(operator: &mut Operator<'_>) -> Result<()> {
    let site = &operator.site;
    site.write(COMPOSE_FILE, PROJECT)?;
    restic::install(site, 0)?;
    restic::install(site, 1)?;
    site.import_caddy(0)?;

    site.ok("cli cluster up root@web1 root@web2 root@web3 --store web1 --isolate --yes
        cli ingress up web3 --ca internal --yes
        cli deploy shop --host web2 --yes")?;
    operator.store("db", "db-1")?;
    operator.store("files", "files-1")?;
    site.ok("cli volume schedule shop --restic-env restic.env --keep-daily 30 --yes")?;

    // No restore may undo this write while web1 lives.
    operator.store("files", "files-2")?;
    operator.expect_page(2, "db-1 files-2")?;
    operator.run("cli cluster remove web2", 3, &["web2 has\n", "set x-hosts to web1 for: db, web"]).map(drop)
}

fn database_host(operator: &mut Operator<'_>) -> Result<()> {
    operator.site.cut_power(1)?;
    let replace = block("docs/guides/lost-host.md#replacing-a-host", 0)?.with("web3", "web2")?.command()?;
    let contents = "web2 had\n  services of shop: db, web\n  data of shop: shop_data. Its newest backup is";
    let output = operator.run(
        &format!("{replace} {CONSENT}"),
        0,
        &[contents, "Install restic on web4", KEPT_SECRETS],
    )?;
    ensure!(output.matches("follow these steps").count() == 1, "the steps are repeated");

    // An operator who deploys too early is sent to the same command.
    let restore = advised(&output, "cli volume restore")?;
    operator.site.edit(COMPOSE_FILE, "web2", "web4")?;
    operator.run("cli deploy shop --host web4 --yes", 3, &[restore])?;
    operator.site.edit(COMPOSE_FILE, "web4", "web2")?;

    operator.follow(&output)?;
    operator.expect_page(2, "db-1 files-2")
}

fn entry_host(operator: &mut Operator<'_>) -> Result<()> {
    operator.site.cut_power(2)?;
    let output = operator.run("cli cluster remove web3 --yes", 0, &["the role of the only entry host"])?;

    operator
        .wait_for_health("no longer has web3: correct your DNS records, and run `cli ingress up HOST --ca")?;
    let plan =
        operator.run("cli deploy shop --recreate web", 3, &["until you run `cli ingress up HOST --ca"])?;
    ensure!(!plan.contains("web3"), "the plan names the removed host");

    operator.follow(&output)?;
    operator.expect_page(3, "db-1 files-2")
}

/// Caddy needs the service for its check, and the deployment needs Caddy.
fn host_with_both(operator: &mut Operator<'_>) -> Result<()> {
    operator.site.cut_power(3)?;
    operator.successor = 4;
    operator.site.on(4, "sed -i s/web5/web4/ /etc/hostname /etc/hosts; hostname web4")?;

    let output = operator.run(
        &format!("cli cluster replace web4 root@{} {CONSENT}", address(4)),
        0,
        &[KEPT_SECRETS],
    )?;
    operator.follow(&output)?;
    operator.expect_page(4, "db-1 files-2")
}

fn store_host(operator: &mut Operator<'_>) -> Result<()> {
    // No backup has this write, so it shows that the surviving host keeps its data.
    operator.store("db", "db-2")?;
    operator.site.cut_power(0)?;

    let backup = block("docs/guides/lost-host.md#losing-the-stores-only-host", 0)?.command()?;
    operator.run(&format!("{backup} --yes && tar -xOf shop.tar web4/volumes"), 0, &["db-2"])?;
    operator.run("cli cluster remove web1 --yes", 3, &["`cli cluster down --lost web1`"])?;

    let report = operator.run("cli health --total-timeout 5s", 1, &[])?;
    let check = block("docs/guides/lost-host.md#losing-the-stores-only-host", 1)?.command()?;
    ensure!(advised(&report, "cli cluster")? == check);

    let output =
        operator.run(&check, 1, &["shop_files. Its newest backup is", "--isolate", "--keep-daily 30"])?;
    operator.follow(&output)?;
    operator.expect_page(4, "db-2 files-2")?;
    operator.wait_for_health("scheduled for 1 of 1 project, no problems").map(drop)
}

fn own_machine(operator: &mut Operator<'_>) -> Result<()> {
    operator.site.ok("rm -r weft.hosts restic.env ~/.config/weft")?;
    operator.run("cli deploy shop --yes", 3, &["`cli cluster up HOST` writes that file"])?;

    let commands = block("docs/guides/lost-host.md#losing-your-own-machine", 0)?;
    for command in commands.with("web1", &address(4).to_string())?.commands::<2>()? {
        operator.run(&format!("{command} --yes"), 0, &[])?;
    }
    operator.run("cli deploy shop --recreate web --yes", 0, &[])?;
    operator.run("cli volume snapshots shop", 0, &["web4"])?;
    operator.site.on(4, &format!("grep -q {} /etc/weft/backups/shop.json", restic::PASSWORD))?;
    operator.expect_page(4, "db-2 files-2")
}
