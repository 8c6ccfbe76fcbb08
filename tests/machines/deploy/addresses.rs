//! Tests the fixed addresses of the replicas that do not get theirs in the usual way.

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::prepared;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

#[test]
fn unusual_replicas_get_fixed_addresses() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    Site::with_cluster(&fabric)?.play(&[
        ("an address that is taken during a boot", displaced_replica),
        ("a replica of an earlier release", dynamic_replica),
        ("a MAC address", mac_address),
    ])
}

fn deploy(site: &Site<'_>, project: &str, settings: &str) -> Result<()> {
    let service = format!("image: busybox, init: true, command: [sleep, '9999'], {settings}");
    site.write(&format!("{project}/compose.yaml"), &format!("services: {{app: {{{service}}}}}"))?;
    site.ok(&format!("cli deploy {project} --host web1 --yes")).map(drop)
}

/// Fails unless the project's replica is running with a fixed address.
fn fixed_address(site: &Site<'_>, project: &str) -> Result<String> {
    let field = "{{.NetworkSettings.Networks.weft.IPAMConfig.IPv4Address}}";
    site.on(0, &format!("docker inspect -f '{field}' $(docker ps -qf name={project}-app) | grep '^[0-9]'"))
}

fn displaced_replica(site: &Site<'_>) -> Result<()> {
    deploy(site, "displaced", "restart: always")?;
    let address = fixed_address(site, "displaced")?;

    // Docker starts its containers in any order, so produce the failed start by hand.
    site.on(0, "docker stop displaced-app-1")?;
    site.on(0, &format!("docker run -d --network weft --ip {address} busybox sleep 9999"))?;
    site.on(0, "! docker start displaced-app-1")?;

    site.on(0, "systemctl restart weft-containers")?;
    wait_for("the replica", TIMEOUT, || fixed_address(site, "displaced")).map(drop)
}

fn dynamic_replica(site: &Site<'_>) -> Result<()> {
    deploy(site, "old", "restart: always")?;
    site.on(0, "docker network disconnect weft old-app-1; docker network connect weft old-app-1")?;
    ensure!(fixed_address(site, "old").is_err(), "the test needs a dynamic address");

    site.on(0, "docker stop old-app-1")?;
    site.expect("cli deploy old --host web1 --yes", 0, "start 1 replica")?;
    fixed_address(site, "old").map(drop)
}

fn mac_address(site: &Site<'_>) -> Result<()> {
    const MAC: &str = "02:00:00:00:00:07";
    // With the hosts' old Docker, the current Compose sets no MAC address.
    site.upload(0, &prepared::directory("compose-old")?.join("bin/docker-compose"))?;
    site.on(0, "install /root/docker-compose /usr/libexec/docker/cli-plugins/")?;

    for hostname in ["first", "second"] {
        deploy(site, "licensed", &format!("mac_address: '{MAC}', hostname: {hostname}"))?;
        fixed_address(site, "licensed")?;
        site.expect("cli exec app.licensed busybox ip link", 0, MAC)?;
    }

    let before = site.containers("licensed-app")?;
    site.ok("cli deploy licensed --host web1 --yes")?;
    ensure!(site.containers("licensed-app")? == before, "the address has counted as a change");
    Ok(())
}
