//! Tests the packaged files that configure other services of a host: Docker and NetworkManager.

use std::fs;

use anyhow::{Result, ensure};
use weft_tests::command::expect_stdout;
use weft_tests::machine::{Machine, Root};
use weft_tests::tutorial::{DOCKER_UNIT, NETWORK_CONFIG};
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::cluster::on_disks;
use crate::package::{SET_UP, network, with_package};

/// Starts the installed package's store, and writes the network config.
pub(super) fn start_store(machine: &Machine) -> Result<()> {
    let script = format!(
        "{SET_UP}; systemctl start store
        . /etc/profile.d/weft-cli.sh; cli set /coreos.com/network/config '{NETWORK_CONFIG}'"
    );
    machine.run(&script)?.ok().map(drop)
}

/// Replaces Debian's units of Docker with the tutorial's, which has no socket unit and no containerd service.
pub(super) fn use_the_tutorials_docker_unit(root: &Root) -> Result<()> {
    let remove = "systemctl disable docker.socket containerd
        rm /lib/systemd/system/docker.socket /lib/systemd/system/containerd.service";
    root.run(remove)?.ok()?;
    Ok(fs::write(root.file("/lib/systemd/system/docker.service"), DOCKER_UNIT)?)
}

/// Checks that a new container gets an address in the host's subnet.
fn check_container_address(machine: &Machine) -> Result<()> {
    let subnet = machine.run(". /run/flannel/subnet.env; echo ${FLANNEL_SUBNET%1/24}")?;
    let address = machine.run("docker run --rm busybox hostname -i")?;
    ensure!(address.ok()?.starts_with(subnet.ok()?.trim()), "{address} is not in {subnet}");
    Ok(())
}

#[test]
fn docker_drop_in_works_with_the_tutorials_unit() -> Result<()> {
    let root = with_package(Root::prepared("debian-centos")?)?;
    use_the_tutorials_docker_unit(&root)?;
    let install = "systemctl disable firewalld NetworkManager; dpkg -i /root/weft.deb
        cd /etc/systemd/system; mkdir docker.service.d
        ln -s /usr/share/weft/docker.conf docker.service.d/weft.conf";
    root.run(install)?.ok()?;

    // Docker is enabled, and must wait for as long as the host has no subnet.
    let network = network()?;
    let machine = root.boot(&network)?;
    wait_for("the wait for a subnet", TIMEOUT, || {
        expect_stdout(&machine.run("systemctl is-active weft-wait-subnet || true")?, "activating")
    })?;
    start_store(&machine)?;
    machine.run("systemctl restart overlayd")?.ok()?;
    wait_for("Docker", TIMEOUT, || machine.run("systemctl is-active docker")?.ok().map(drop))?;
    expect_stdout(&machine.run("systemctl show --property=NRestarts docker")?, "NRestarts=0")?;
    machine.run("docker import /root/busybox.tar busybox")?.ok()?;
    check_container_address(&machine)?;

    machine.run("systemctl restart docker")?.ok()?;
    check_container_address(&machine)
}

/// Checks that NetworkManager ignores the tunnel and the other devices with Weft's names, and only those.
pub(super) fn check_network_manager_ignores_our_devices(machine: &Machine) -> Result<()> {
    let created = ["flannel-wg", "flannel0", "weft1", "weft-dns", "cni0", "cni-2", "mesh.1", "other0"];
    for device in created {
        machine.run(&format!("ip link add {device} up type bridge"))?.ok()?;
    }
    let state = |device: &str| machine.run(&format!("nmcli --get-values GENERAL.STATE device show {device}"));

    // NetworkManager takes a device that it has not created only when that has an address.
    for (number, device) in created.into_iter().enumerate() {
        machine.run(&format!("ip address add 10.200.{number}.1/24 dev {device}"))?.ok()?;
    }
    wait_for("NetworkManager to take the other device", TIMEOUT, || {
        expect_stdout(&state("other0")?, "(connected")
    })?;
    for device in created.into_iter().filter(|device| *device != "other0").chain(["flannel.1"]) {
        let state = state(device)?;
        ensure!(state.ok()?.contains("(unmanaged)"), "{device}: {state}");
    }

    for device in created {
        machine.run(&format!("ip link delete {device}"))?.ok()?;
    }
    Ok(())
}

#[test]
fn network_manager_ignores_our_devices_after_cluster_up() -> Result<()> {
    on_disks(&["debian-centos"], |site, machines| {
        machines[0].run("systemctl start NetworkManager")?.ok()?;
        site.run("cli cluster up --yes --open-ports --restart-docker root@192.168.31.63")?.ok()?;
        check_network_manager_ignores_our_devices(&machines[0])
    })
}

#[test]
fn network_manager_ignores_our_devices_after_the_debian_package_is_installed() -> Result<()> {
    let root = with_package(Root::prepared("debian-centos")?)?;
    root.run("systemctl disable firewalld NetworkManager-wait-online docker docker.socket containerd")?
        .ok()?;
    let network = network()?;
    let machine = root.boot(&network)?;
    machine.run("systemctl start NetworkManager; dpkg -i /root/weft.deb")?.ok()?;
    start_store(&machine)?;
    machine.run("systemctl start overlayd")?.ok()?;
    check_network_manager_ignores_our_devices(&machine)
}
