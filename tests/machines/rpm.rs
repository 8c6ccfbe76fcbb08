//! Installs, upgrades and removes the rpm on booted machines. They run Debian with rpm, dnf, firewalld and
//! NetworkManager, as a stand-in for Rocky Linux.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use weft_tests::command::{self, expect_stdout};
use weft_tests::fabric::HOSTS;
use weft_tests::machine::{Machine, Root};
use weft_tests::manual::{Block, block};
use weft_tests::prepared;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

use crate::cluster::{Site, on_disks};
use crate::host_services::{check_network_manager_ignores_our_devices, start_store};
use crate::package::{HEALTH, network};

/// Replaces the Debian package's commands in a block of the manual, as the manual tells its reader to.
fn with_rpm(debian: Block) -> Result<Block> {
    let [copy, install] = block("docs/install/manual.md#using-the-rpm", 0)?.commands()?;
    let install = install.strip_prefix("ssh -n root@$host ").context("the command that installs the rpm")?;

    let text = debian.to_string();
    let apt = text.find("apt-get install").zip(text.rfind("/tmp/weft.deb")).context("apt-get")?;
    let apt = &text[apt.0..apt.1 + "/tmp/weft.deb".len()];
    debian.with(apt, install)?.with("scp target/packages/weft_*.deb root@$host:/tmp/weft.deb", &copy)
}

/// Puts this rpm where `packaging/package` would, in the operator's source directory.
fn offer(site: &Site<'_>, rpm: &Path) -> Result<()> {
    let script = format!(
        "set -e; rm -rf target; mkdir -p packaging target/packages
        ln -sf /bin/true packaging/package; ln -s $PROGRAMS target/packages/bin; cp {} target/packages",
        rpm.display()
    );
    site.run(&script)?.ok().map(drop)
}

/// Simulates the next release in `dir`. Its rpm has a higher version, and different files under /etc.
fn build_newer_rpm(dir: &Path) -> Result<PathBuf> {
    let script = r#"mkdir root; tar -C root -xf "$0"
        echo '# of the new version' | tee -a root/etc/weft/*.env
        rpmbuild -bb "$1" --define "_topdir $PWD" --define "staged $PWD/root" --define 'weft_version 99' \
            --define 'payload w0.gzdio'
        mv RPMS/*/*.rpm weft-99.rpm"#;
    let spec = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/rpm/weft.spec");
    let mut build = Command::new("sh");
    build.args(["-ec", script]).arg(prepared::package()?.tarball).arg(spec).current_dir(dir);
    command::run_with(&mut build, b"", LONG)?.ok()?;
    Ok(dir.join("weft-99.rpm"))
}

#[test]
fn manual_installation_with_the_rpm_works_behind_firewalld() -> Result<()> {
    on_disks(&["debian-centos"; 3], |site, machines| {
        for machine in machines.iter() {
            machine.run("systemctl start firewalld NetworkManager")?.ok()?;
        }
        installs(site, machines).context("the installation")?;
        check_network_manager_ignores_our_devices(&machines[1])?;
        upgrades(site, machines).context("the upgrade")?;
        removes(&machines[2]).context("the removal")
    })
}

fn addresses() -> String {
    let [a, b, c] = HOSTS;
    format!("set -e; a={a} b={b} c={c}")
}

/// Runs a block on the first host until it prints `expected`. The test is faster than a human reader, so the
/// services may not be ready.
fn on_first_host(machines: &[Machine], commands: &Block, expected: &str) -> Result<()> {
    let script = format!(". /etc/profile.d/weft-cli.sh\n{commands}");
    wait_for(expected, TIMEOUT, || {
        let output = machines[0].run(&script)?;
        output.ok()?;
        expect_stdout(&output, expected)
    })
}

fn check_connectivity(site: &Site<'_>, machines: &[Machine]) -> Result<()> {
    on_first_host(machines, &block("docs/install/manual.md#2-start-the-store", 1)?, "cluster is healthy")?;
    let mesh = block("docs/install/manual.md#4-verify-connectivity", 0)?;
    on_first_host(machines, &mesh, "mesh is complete: 2 hosts")?;
    let ping = block("docs/install/manual.md#4-verify-connectivity", 1)?;
    site.run_expecting(&format!("{}\n{ping}", addresses()), &["3 packets received"]).map(drop)
}

fn installs(site: &Site<'_>, machines: &[Machine]) -> Result<()> {
    offer(site, &prepared::package()?.rpm)?;
    let build = block("docs/install/manual.md#1-build-the-package-and-create-certificates", 0)?;
    let open_ports = block("docs/install/manual.md#opening-the-ports-in-firewalld", 0)?;
    let start_store = with_rpm(block("docs/install/manual.md#2-start-the-store", 0)?)?;
    site.run(&format!("set -e\n{build}{open_ports}{start_store}"))?.ok()?;

    let config = block("docs/install/manual.md#3-set-up-the-overlay-and-docker", 0)?;
    on_first_host(machines, &config, "172.17.0.0/16")?;
    let start_overlay = block("docs/install/manual.md#3-set-up-the-overlay-and-docker", 1)?;
    site.run(&format!("{}\n{start_overlay}", addresses()))?.ok()?;
    check_connectivity(site, machines)?;

    // The operator's machine is not one of the hosts.
    let connect = site.run(&format!("exec 3<>/dev/tcp/{}/2379", HOSTS[0]))?;
    ensure!(connect.stderr.contains("No route to host"), "the store's port is open to everybody: {connect}");
    Ok(())
}

fn upgrades(site: &Site<'_>, machines: &[Machine]) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let newer = build_newer_rpm(dir.path())?;
    offer(site, &newer)?;

    // The package itself neither stops, restarts nor disables a service.
    let host = &machines[1];
    let services = "systemctl show --property=MainPID,UnitFileState store overlayd docker";
    let before = host.run(services)?;
    site.run(&format!("scp {} root@{}:/root", newer.display(), HOSTS[1]))?.ok()?;
    expect_stdout(&host.run("rpm --upgrade /root/weft-99.rpm")?, "store runs on as it was")?;
    let after = host.run(services)?;
    ensure!(after.ok()? == before.ok()?, "the services were {before}, and are {after}");
    host.run("test -e /etc/systemd/system/docker.service.d/weft.conf")?.ok()?;

    let upgrade = with_rpm(block("docs/install/manual.md#managing-the-cluster", 0)?)?;
    site.run(&format!("set -e\n{upgrade}"))?.ok()?;
    for (number, machine) in (1..).zip(machines) {
        expect_stdout(&machine.run("rpm --query weft")?, "weft-99-1.")?;
        expect_stdout(&machine.run("cat /etc/weft/store.env")?, &format!("ETCD_NAME=etcd0{number}\n"))?;
        expect_stdout(&machine.run("cat /etc/weft/store.env.rpmnew")?, "# of the new version")?;
    }
    // Nobody has edited this file on the host without containers.
    expect_stdout(&machines[0].run("cat /etc/weft/overlayd.env")?, "# of the new version")?;
    check_connectivity(site, machines)
}

fn removes(host: &Machine) -> Result<()> {
    let removed = host.run("yum remove -y weft 2>&1")?;
    for expected in ["the store's data is still in /var/lib/weft", "keys are still in /etc/weft"] {
        expect_stdout(&removed, expected)?;
    }
    expect_stdout(&host.run("systemctl is-active store overlayd || true")?, "inactive\ninactive\n")?;

    let left =
        host.run("find /usr /etc/systemd -name '*weft*' -o -name 'overlayd*' -o -name 'store.service'")?;
    ensure!(left.ok()?.is_empty(), "{left}");
    let kept = "test -d /var/lib/weft/store/member; cd /etc/weft; test -s ssl/server-key.pem
        grep -x ETCD_NAME=etcd03 store.env.rpmsave";
    host.run(kept)?.ok()?;
    host.run("systemctl restart docker; docker run --rm busybox hostname")?.ok().map(drop)
}

#[test]
fn cli_cluster_leaves_the_rpms_binaries_alone_and_purges_it() -> Result<()> {
    on_disks(&["debian-centos"], |site, machines| {
        let install = format!(
            "set -e; scp {} root@192.168.31.63:weft.rpm; ssh -n root@192.168.31.63 rpm --install weft.rpm
            cli cluster up --yes --open-ports --restart-docker root@192.168.31.63",
            prepared::package()?.rpm.display()
        );
        site.run(&install)?.ok()?;

        let upgrade = "mkdir new; cp $PROGRAMS/{store,overlayd,cli} new; echo >>new/store
            new/cli cluster upgrade --yes 2>&1";
        let refused = site.run(upgrade)?;
        ensure!(refused.exits(3)?.contains("its binaries belong to the package weft"), "{refused}");

        site.run("cli cluster down --purge --yes --restart-docker")?.ok()?;
        let left = machines[0].run("rpm --query --all weft; find /etc /usr -type f -path '*weft*'")?;
        ensure!(left.ok()?.is_empty(), "{left}");
        Ok(())
    })
}

/// The machine's systemd only pretends to be that of `CentOS` 7.
#[test]
fn rpm_installs_the_older_units_on_an_older_systemd() -> Result<()> {
    let root = Root::prepared("debian-centos")?;
    fs::copy(prepared::package()?.rpm, root.file("/root/weft.rpm"))?;
    let pretend = r#"systemctl disable firewalld NetworkManager docker docker.socket containerd
        printf '#!/bin/sh\n[ "$1" = --version ] || exec /usr/bin/systemctl "$@"\necho systemd 219\n' >/usr/sbin/systemctl
        chmod +x /usr/sbin/systemctl; rm /usr/bin/systemd-sysusers"#;
    root.run(pretend)?.ok()?;
    let network = network()?;
    let machine = root.boot(&network)?;
    let run = |script: &str| machine.run(script)?.ok().map(drop);

    run("rpm --install /root/weft.rpm; rpm --verify weft")?;
    expect_stdout(&machine.run("systemctl is-enabled store overlayd || true")?, "disabled\ndisabled\n")?;
    // A reinstallation unpacks the standard units again, as an upgrade does.
    run("rpm --reinstall /root/weft.rpm
        cd /usr/share/weft/older-systemd; for unit in *; do cmp $unit /usr/lib/systemd/system/$unit; done")?;

    start_store(&machine)?;
    run(r#". /etc/profile.d/weft-cli.sh
        cli set /coreos.com/network/config '{"Network": "172.17.0.0/16", "Backend": {"Type": "wireguard"}}'
        echo FLANNELD_WIREGUARD_IMPLEMENTATION=built-in >>/etc/weft/overlayd.env; systemctl start overlayd"#)?;
    expect_stdout(&machine.run(HEALTH)?, "cluster is healthy")?;
    // The fallback DNS server runs as root, but may not write to the directories of other users.
    expect_stdout(&machine.run("stat -c %U /run/weft/docker")?, "root")?;

    let has_wireguard = "grep -sx weft-wireguard /proc/[0-9]*/comm";
    run(&format!("{has_wireguard}; rpm --erase weft"))?;
    wait_for("the built-in WireGuard to exit", TIMEOUT, || run(&format!("! {has_wireguard}")))
}
