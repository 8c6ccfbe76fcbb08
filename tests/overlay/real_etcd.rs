//! Tests the overlay against Debian's `etcd-server` over TLS, with the same units and checks as for Weft's
//! store. Also tests a restart, and a subnet lease that is deleted while its daemon is running.

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::fabric::Fabric;
use weft_tests::flannel;
use weft_tests::tutorial_hosts::TutorialHosts;
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

#[test]
fn the_overlay_runs_on_debians_etcd() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let setup = TutorialHosts::new(&fabric, Server::Debian)?;
    let _stores = setup.start_stores()?;
    wait_for("etcd to be healthy", TIMEOUT, || {
        let out = setup.etcdctl(0, &["cluster-health"])?;
        let lines = out.ok()?.lines().filter(|l| l.contains(" is healthy")).count();
        ensure!(lines == 4, "{out}");
        Ok(())
    })?;
    // `cli health` agrees with etcdctl.
    let out = setup.cli(0, &["health"])?;
    ensure!(out.ok()?.contains("member b46624837acedac9 is healthy"), "{out}");

    setup.write_network_config()?;
    let _first = setup.start_overlay(1)?;
    let mut second = setup.start_overlay(2)?;
    let envs = [flannel::checked_subnet_env(&setup, 1)?, flannel::checked_subnet_env(&setup, 2)?];
    flannel::check_both_hosts(&setup, &fabric, &envs)?;
    flannel::containers_reach_each_other(&fabric, &envs)?;
    wait_for("a complete mesh", TIMEOUT, || setup.cli(0, &["ping-mesh"])?.ok().map(drop))?;

    // A restart keeps subnet, device and routes.
    let mac = flannel::mac(&fabric.hosts[2].ns)?;
    let status = second.process.terminate(SOON)?;
    ensure!(status.success(), "SIGTERM: {status}\n{}", second.process.log_tail());
    let mut second = setup.start_overlay(2).context("restart")?;
    ensure!(flannel::checked_subnet_env(&setup, 2)? == envs[1], "the subnet changed after a restart");
    ensure!(flannel::mac(&fabric.hosts[2].ns)? == mac, "the MAC address changed after a restart");
    flannel::check_both_hosts(&setup, &fabric, &envs)?;

    // When its lease is revoked, a daemon exits with an error so that systemd restarts it, and its peers
    // remove their entries for it.
    setup.etcdctl(0, &["rm", &format!("/coreos.com/network/subnets/{}-24", envs[1].base)])?.ok()?;
    let status = second.process.wait_exit(SOON)?;
    ensure!(status.code() == Some(1), "lost lease: {status}\n{}", second.process.log_tail());
    flannel::check_peer_entries(&fabric, 1, &[])
}
