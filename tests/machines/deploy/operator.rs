//! Follows a cluster from its creation to its purge, with an operator who can reach only port 22, keeps the
//! CA's key offline, and works in an unrelated directory.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

const ONLY_SSH: &str = "add table ip cloud; add chain ip cloud out { type filter hook output priority 0; }; \
                        add rule ip cloud out tcp dport != 22 drop";

/// These services mount every file that Weft provides to containers.
const PROJECT: &str = r"
services:
  web:
    image: busybox
    command: [sleep, '9999']
    x-hosts: all
    init: true
    restart: always
    networks: [default, back]
    volumes: [./page:/page:ro]
  db:
    image: busybox
    command: [sleep, '9999']
    x-hosts: [web3]
    init: true
    restart: always
    networks: [back]
    volumes: [data:/data]
  worker:
    image: busybox
    command: [sleep, '9999']
    x-hosts: [web1, web2]
    init: true
    restart: always
    networks: [back]
networks:
  back: {internal: true}
volumes:
  data:
";

#[test]
fn ssh_is_enough_from_creation_to_purge() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &mut Site(ComposeHosts::new(&fabric)?);
    fabric.outside.nft(ONLY_SSH)?;

    let up = "mkdir infra; cd infra; cli cluster up root@web1 root@web2 root@web3 --subnet-len 23 --yes";
    site.expect(up, 0, "This cluster is called web1, and is selected")?;
    one_open_store_port_hides_no_member(site).context("one open port")?;
    site.ok("mv ~/.config/weft/web1/ca-key.pem ~/offline.pem")?;

    site.write("shop/compose.yaml", PROJECT)?;
    site.write("shop/page", "hello")?;
    site.expect("cli deploy shop --yes", 0, "cluster web1 (web1, web2 and web3, listed in /")?;

    everyday_commands_work(site).context("everyday commands")?;
    a_jump_host_and_sudo_work(site).context("a jump host")?;
    a_damaged_history_is_reported(site).context("a damaged history")?;
    a_host_that_is_cut_off_is_avoided(site).context("a partition")?;
    a_stopped_docker_groups_its_services(site).context("a stopped Docker")?;
    a_reboot_leaves_no_warning(site).context("a reboot")?;
    a_lost_host_is_one_finding(site).context("a lost host")?;
    containers_survive_the_cluster(site).context("leaving")
}

fn one_open_store_port_hides_no_member(site: &Site<'_>) -> Result<()> {
    let operator = &site.fabric().outside;
    operator.nft(&format!("insert rule ip cloud out ip daddr {} tcp dport 2379 accept", HOSTS[1]))?;
    let report = site.ok("cli health")?;
    ensure!(report.matches("got healthy result").count() == 3, "{report}");

    // Without SSH, the open port is still used.
    operator.nft("insert rule ip cloud out tcp dport 22 reject with tcp reset")?;
    site.expect("cli health", 1, "1 of 3 members are healthy")?;

    operator.nft(&format!("delete table ip cloud; {ONLY_SSH}"))?;
    Ok(())
}

fn everyday_commands_work(site: &Site<'_>) -> Result<()> {
    wait_until_healthy(site)?;
    for (command, code, text) in [
        ("cli ping-mesh", 0, "mesh is complete"),
        ("cli containers", 0, "shop-db-1"),
        ("cli reach web.shop db.shop:5432", 0, "but nothing listens"),
        ("cli service list", 0, "web.shop"),
        ("cli drain web2 --wait 1ms; cli containers", 0, "(drained)"),
        ("cli drain web3 --wait 1ms", 1, "--accept last-replica"),
        ("cli drain --undo web3", 0, "web3"),
        ("cli drain --undo web2", 0, "web2"),
        ("cli overlay config", 0, "\"SubnetLen\": 23"),
        ("cli drain \"it's \\$(gone)\"", 1, "it's $(gone)"),
        ("cli member list", 2, "WEFT_CLUSTER"),
        ("WEFT_CLUSTER=web1 cli member list -w table", 0, "web3"),
        ("echo unread | { cli containers; cat; }", 0, "unread"),
        ("TERM=xterm script -qc 'cli ps' /dev/null", 0, "\x1b[32m3 of 3"),
        ("TERM=xterm script -qc 'cli service list' /dev/null", 0, "\x1b[32m3/3"),
        ("ssh root@web3 docker network inspect weft -f '{{.IPAM.Config}}'", 0, ".254]"),
        ("ssh root@web3 weft --version", 0, "Weft"),
    ] {
        site.expect(command, code, text)?;
    }

    let plain = site.ok("NO_COLOR=1 TERM=xterm script -qc 'cli health' /dev/null")?;
    ensure!(!plain.contains('\x1b'), "{plain}");
    Ok(())
}

fn a_jump_host_and_sudo_work(site: &Site<'_>) -> Result<()> {
    site.on(1, "echo 'ops ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/zz-ops")?;
    site.ok(&format!(
        "printf 'Host inner\\nHostName {}\\nUser ops\\nProxyJump root@web1\\n' >>~/.ssh/config
         mkdir jump; grep -v '^web[13]' infra/weft.hosts | sed s/root@web2/inner/ >jump/weft.hosts",
        HOSTS[1]
    ))?;
    site.expect("cd jump; cli containers", 0, "shop-db-1")?;

    let other_cluster =
        "cd jump; sed -i '1s/:.*/: 0000000000000000/' weft.hosts; cli drain web1 --timeout 100ms";
    site.expect(other_cluster, 1, "web2: it belongs to a different cluster").map(drop)
}

fn a_damaged_history_is_reported(site: &Site<'_>) -> Result<()> {
    site.on(0, "cd /srv/weft/shop; mv history.json /root; echo '{' >history.json")?;
    site.expect("cli deploy shop --yes", 3, "history.json is unreadable")?;
    site.on(0, "mv /root/history.json /srv/weft/shop").map(drop)
}

/// The operator can still log in to the first host, whose member has no quorum.
fn a_host_that_is_cut_off_is_avoided(site: &Site<'_>) -> Result<()> {
    let first = &site.fabric().hosts[0].ns;
    first.nft(&format!(
        "add table ip cut; add chain ip cut in {{ type filter hook input priority 0; }}; \
         add rule ip cut in ip saddr {{ {}, {} }} drop",
        HOSTS[1], HOSTS[2]
    ))?;
    wait_for("the majority's view", TIMEOUT, || {
        site.expect("cli health --total-timeout 5s", 1, "cluster is degraded: no report from web1")
    })?;

    first.nft("delete table ip cut")?;
    wait_until_healthy(site).map(drop)
}

fn a_stopped_docker_groups_its_services(site: &Site<'_>) -> Result<()> {
    site.on(2, "systemctl stop docker.socket docker")?;
    let report = wait_for("the host's finding", TIMEOUT, || {
        Ok(site.expect("cli health --strict", 1, "[service-down] web3: no Docker container runs")?.stdout)
    })?;
    ensure!(report.matches("[service-").count() == 1 && report.contains("[docker-down] web3"), "{report}");
    ensure!(report.contains("elsewhere: db.shop\n") && report.contains("replicas: web.shop\n"), "{report}");

    site.on(2, "systemctl start docker")?;
    wait_until_healthy(site).map(drop)
}

fn a_reboot_leaves_no_warning(site: &mut Site<'_>) -> Result<()> {
    // All hosts use the first member.
    site.shut_down(0)?;
    site.boot(0)?;

    let report = wait_until_healthy(site)?;
    ensure!(findings(&report).is_empty(), "{report}");
    Ok(())
}

fn a_lost_host_is_one_finding(site: &mut Site<'_>) -> Result<()> {
    site.cut_power(2)?;
    let report = wait_for("all consequences", TIMEOUT, || {
        let report = site.expect("cli health --total-timeout 5s", 1, "cluster is degraded")?.stdout;
        for consequence in
            ["the store member is unreachable", "other hosts cannot reach", "the containers there are not"]
        {
            ensure!(report.contains(&format!("\n    web3: {consequence}")), "{report}");
        }
        Ok(report)
    })?;
    ensure!(report.contains("services without any replica elsewhere: db.shop\n"), "{report}");
    ensure!(findings(&report).len() == 1, "{report}");
    ensure!(report.matches("cluster is ").count() == 1, "{report}");
    ensure!(
        report
            .lines()
            .last()
            .is_some_and(|line| line.starts_with("cluster is degraded: no report from web3")),
        "{report}"
    );

    let json: Value =
        serde_json::from_str(site.run("cli health --strict -o json --total-timeout 5s")?.exits(1)?)?;
    ensure!(json["findings"].as_array().is_some_and(|all| all.len() >= 4), "{json}");

    site.expect("cli cluster remove web3 --yes", 0, "The secrets on web3 cannot be deleted")?;
    let reports = site.run("cli health || true; cli containers || true; cli service list")?;

    // The host remains only as the cause of what the project has lost.
    let (advice, others): (Vec<&str>, Vec<&str>) = (reports.stdout.lines())
        .filter(|line| line.contains("web3"))
        .partition(|line| line.ends_with("The cluster no longer has web3: see `cli help lost-host`"));
    ensure!(advice.len() == 4, "{reports}");
    ensure!(others == ["  shop: no host reports a backup of its data on web3"], "{reports}");
    Ok(())
}

fn containers_survive_the_cluster(site: &mut Site<'_>) -> Result<()> {
    let proxy = "docker run -d --init --name proxy --restart always --mount \
        type=bind,src=/run/weft/docker,dst=/weft busybox sleep 9999";
    site.on(0, proxy)?;

    site.expect("cli cluster remove web2 --yes --restart-docker", 0, "have no data on web2, so they are")?;
    site.on(
        1,
        "systemctl restart docker; test -z \"$(docker ps -aq --filter name=shop-)\"; test -z \"$(find \
         /etc/weft* -path '*/backups/*')\"",
    )?;

    let purge = block("docs/install/operations.md#uninstalling", 0)?.command()?;
    site.expect(&format!("{purge} --yes --restart-docker"), 2, "needs its cluster to be named")?;
    site.expect(&format!("cd infra; {purge} --yes --restart-docker"), 0, "web1: Weft is uninstalled")?;
    site.expect("cli cluster list", 0, "No cluster is remembered")?;

    let left = site.on(
        0,
        "find /etc /usr /var -xdev ! -type d '(' -path '*weft*' -o -name 'overlayd*' ')' ! -path \
         '/var/lib/docker/*' | sort; grep weft /etc/passwd /etc/group || true",
    )?;
    ensure!(
        left == "/etc/tmpfiles.d/weft-mounts.conf\n/etc/weft/resolv.conf\n\
            /etc/weft/supports-internal-networks",
        "{left}"
    );

    site.shut_down(0)?;
    site.boot(0)?;
    site.on(0, "docker restart proxy shop-web-1 shop-worker-1; docker exec shop-web-1 ping -c 1 worker")
        .map(drop)
}

fn wait_until_healthy(site: &Site<'_>) -> Result<String> {
    wait_for("a healthy cluster", TIMEOUT, || Ok(site.expect("cli health", 0, "cluster is healthy")?.stdout))
}

/// Returns the problems and warnings in a report, except for the slow disk of a busy test machine.
fn findings(report: &str) -> Vec<&str> {
    report.lines().filter(|line| line.starts_with("  [") && !line.contains("[slow-disk]")).collect()
}
