//! Follows `docs/install/adoption.md` on clusters from the manual installation, from the migration guide, and
//! from the [`tutorial`]'s own units.

mod previous_release;
mod tutorial;

use std::fs;

use anyhow::{Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::command::expect_stdout;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::operator::{Operator, boot};
use weft_tests::tutorial::{ETCD_UNIT, FLANNELD_UNIT, Installation, make_certificates};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::{
    HELLO, Site, create_source_tree, disks, installs, installs_for_migration, replaces_etcd,
    starts_etcd_and_flanneld,
};

/// Prints when the container `hello` has started.
const STARTED: &str = "docker inspect --format '{{.State.StartedAt}}' hello";

fn adopt() -> Result<String> {
    let command = block("docs/install/adoption.md#adopting-a-cluster", 0)?.command()?;
    let readme = block("README.md#in-place-of-etcd-and-flannel", 0)?.command()?;
    let migration = block("docs/install/migration.md#migrating-from-etcd-and-flannel", 0)?.command()?;
    ensure!(readme == command && migration == command, "the README and the guides differ");
    Ok(format!("{command} --yes"))
}

fn way_back() -> Result<String> {
    let command = block("docs/install/adoption.md#returning-to-the-old-units", 0)?.command()?;
    Ok(format!("{command} --yes"))
}

/// Adopts the cluster, and checks that `hello` has kept running and is reachable. Returns the output.
fn adopts_without_restarting_containers(site: &Site<'_>) -> Result<String> {
    let started = site.machines[1].run(STARTED)?.ok()?.to_owned();
    let done = site.run(format!("{} </dev/null", adopt()?))?;
    expect_stdout(&done, "mesh is complete: 3 hosts")?;
    expect_stdout(&done, "web1: Docker restarts because every host of the cluster is in the overlay")?;
    expect_stdout(&site.machines[1].run(STARTED)?, &started)?;

    site.reaches_address("IPAddress")?;
    wait_for("a healthy cluster", TIMEOUT, || site.on_first("cli health --strict"))?;
    expect_stdout(&site.run(format!("{} </dev/null", adopt()?))?, "nothing to do")?;
    Ok(done.stdout)
}

#[test]
fn manual_installation_is_adopted_and_restored() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    create_source_tree(&operator)?;
    let disks = disks(&operator)?;
    let site = Site { machines: boot(&fabric, &disks)?, operator };

    let steps = || {
        installs(&site)?;
        site.machines[1].run(HELLO)?.ok()?;
        let files = "cd /etc; cat weft/*.env weft/ssl/* profile.d/weft-cli.sh | sha256sum";
        let sums = || -> Result<Vec<String>> {
            site.machines.iter().map(|machine| Ok(machine.run(files)?.ok()?.to_owned())).collect()
        };
        let before = sums()?;

        let [a, b, c] = HOSTS;
        let trap =
            format!("cli cluster up --yes --ignore taken root@{a} root@{b} root@{c} </dev/null || echo $?");
        expect_stdout(&site.run(trap)?, "Run the same command again when this is fixed.\n3\n")?;

        let output = adopts_without_restarting_containers(&site)?;
        ensure!(output.contains("replace /etc/weft/store.env"), "{output}");
        let as_admin = format!(
            "cd ~/weft-ssl; cli get /coreos.com/network/config --endpoints https://{b}:2379 --ca-file ca.pem \
             --cert-file admin.pem --key-file admin-key.pem"
        );
        site.run(as_admin)?;

        site.run(format!("{} </dev/null", way_back()?))?;
        ensure!(sums()? == before, "the settings or certificates differ from those before the adoption");
        site.on_first("cli health")?;
        site.reaches_address("IPAddress")
    };
    site.with_journals(steps())
}

#[test]
fn migrated_cluster_is_adopted_with_its_encryption() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    let disks = disks(&operator)?;
    make_certificates(&operator.directory())?;
    for (number, (host, disk)) in (1..).zip(fabric.hosts.iter().zip(&disks)) {
        Installation::new(host, &disk.file("/"), number, &operator.directory(), Server::Debian)?;
        fs::write(disk.file("/etc/systemd/system/etcd.service"), ETCD_UNIT)?;
        fs::write(disk.file("/etc/systemd/system/flanneld.service"), FLANNELD_UNIT)?;
    }
    create_source_tree(&operator)?;
    let site = Site { machines: boot(&fabric, &disks)?, operator };

    let steps = || {
        starts_etcd_and_flanneld(&site)?;
        site.run("mkdir ~/weft-ssl; cp ca-key.pem ~/weft-ssl")?;

        site.run(installs_for_migration()?)?;
        site.run(replaces_etcd()?)?;
        for machine in &site.machines {
            wait_for("the store", TIMEOUT, || machine.run("systemctl is-active etcd")?.ok().map(drop))?;
        }
        site.on_container_hosts(block("docs/install/migration.md#3-replace-flanneld", 0)?)?;

        let key = site.machines[1].run("cat /run/flannel/overlayd.wgkey")?.ok()?.to_owned();
        adopts_without_restarting_containers(&site)?;
        let kept = site.machines[1].run("cat /var/lib/weft/overlay/overlayd.wgkey")?;
        ensure!(kept.ok()? == key, "the host has another WireGuard key");
        expect_stdout(&site.on_first("cli ping-mesh")?, "packets were seen encrypted on 6 of 6 paths")?;

        site.run(format!("{} </dev/null", way_back()?))?;
        site.on_container_hosts("systemctl is-active etcd; systemctl is-active flanneld")?;
        site.reaches_address("IPAddress")
    };
    site.with_journals(steps())
}
