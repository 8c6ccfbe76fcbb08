//! Tests the fixed addresses of the replicas that do not get theirs in the usual way.

use anyhow::{Result, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

/// The hosts with Debian 12's Docker and with the newest one.
const OLD_DOCKER: usize = 0;
const NEW_DOCKER: usize = 1;

#[test]
fn unusual_replicas_get_fixed_addresses() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = Site(ComposeHosts::from_recipes(&fabric, &["debian-docker", "newest-host", "debian-docker"])?);
    site.create_cluster()?;
    site.play(&[
        ("an address that is taken during a boot", displaced_replica),
        ("a replica of an earlier release", dynamic_replica),
        ("a MAC address", mac_address),
    ])
}

fn deploy(site: &Site<'_>, host: usize, project: &str, settings: &str) -> Result<()> {
    let service = format!("image: busybox, init: true, command: [sleep, '9999'], {settings}");
    site.write(&format!("{project}/compose.yaml"), &format!("services: {{app: {{{service}}}}}"))?;
    site.ok(&format!("cli deploy {project} --host web{} --yes", host + 1)).map(drop)
}

/// Fails unless the project's replica is running with a fixed address.
fn fixed_address(site: &Site<'_>, host: usize, project: &str) -> Result<String> {
    let field = "{{.NetworkSettings.Networks.weft.IPAMConfig.IPv4Address}}";
    site.on(host, &format!("docker inspect -f '{field}' $(docker ps -qf name={project}-app) | grep '^[0-9]'"))
}

fn displaced_replica(site: &Site<'_>) -> Result<()> {
    deploy(site, OLD_DOCKER, "displaced", "restart: always")?;
    let address = fixed_address(site, OLD_DOCKER, "displaced")?;

    // Docker starts its containers in any order, so produce the failed start by hand.
    site.on(OLD_DOCKER, "docker stop displaced-app-1")?;
    site.on(OLD_DOCKER, &format!("docker run -d --network weft --ip {address} busybox sleep 9999"))?;
    site.on(OLD_DOCKER, "! docker start displaced-app-1")?;

    site.on(OLD_DOCKER, "systemctl restart weft-containers")?;
    wait_for("the replica", TIMEOUT, || fixed_address(site, OLD_DOCKER, "displaced")).map(drop)
}

fn dynamic_replica(site: &Site<'_>) -> Result<()> {
    deploy(site, OLD_DOCKER, "old", "restart: always")?;
    site.on(OLD_DOCKER, "docker network disconnect weft old-app-1; docker network connect weft old-app-1")?;
    ensure!(fixed_address(site, OLD_DOCKER, "old").is_err(), "the test needs a dynamic address");

    site.on(OLD_DOCKER, "docker stop old-app-1")?;
    site.expect("cli deploy old --host web1 --yes", 0, "start 1 replica")?;
    fixed_address(site, OLD_DOCKER, "old").map(drop)
}

/// With the old Docker, Compose itself sets no MAC address.
fn mac_address(site: &Site<'_>) -> Result<()> {
    const MAC: &str = "02:00:00:00:00:07";

    for hostname in ["first", "second"] {
        deploy(site, NEW_DOCKER, "licensed", &format!("mac_address: '{MAC}', hostname: {hostname}"))?;
        fixed_address(site, NEW_DOCKER, "licensed")?;
        site.expect("cli exec app.licensed busybox ip link", 0, MAC)?;
    }

    let before = site.containers("licensed-app")?;
    site.ok("cli deploy licensed --host web2 --yes")?;
    ensure!(site.containers("licensed-app")? == before, "the address has counted as a change");
    Ok(())
}
