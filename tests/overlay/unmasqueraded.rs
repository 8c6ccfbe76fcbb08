//! Tests that the destinations in `NonMasqueradeCIDRs` see the containers' own addresses, and that a running
//! overlayd follows the list.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, try_tcp_exchange};
use weft_tests::nodes::Overlay;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::firewall::{dockerd_28, dockerd_29};

#[test]
fn listed_destination_sees_the_container_with_iptables_and_dockerd_28() -> Result<()> {
    check_exception(false)
}

#[test]
fn listed_destination_sees_the_container_with_nftables_and_dockerd_29() -> Result<()> {
    check_exception(true)
}

fn check_exception(uses_nftables: bool) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(
        &fabric,
        &format!(r#"{{"Network": "172.17.0.0/16", "EnableNFTables": {uses_nftables}}}"#),
    )?;
    let mut node = overlay.node(0, &["FLANNELD_MONITOR_PATHS=false"])?;
    let container = node.container("a")?;
    let host = &fabric.hosts[0].ns;
    if uses_nftables {
        host.nft(&dockerd_29(container.address, ""))?;
    } else {
        host.sh("iptables -N DOCKER-USER")?;
        host.run_with_input("iptables-restore", &["--noflush"], &dockerd_28(container.address))?;
    }
    fabric.outside.ip(&format!("route add {}/24 via {}", node.env.base, HOSTS[0]))?;

    let wait_seen_as = |expected: IpAddr| {
        wait_for(&format!("the router to see {expected}"), TIMEOUT, || {
            let seen = try_tcp_exchange(&container.ns, &fabric.outside, ROUTER)?;
            ensure!(seen == expected, "{seen}");
            Ok(())
        })
    };
    let set = |list: &str| {
        let out = fabric.cli(&format!("overlay config NonMasqueradeCIDRs={list}"))?;
        ensure!(out.ok()?.contains("without a restart"), "{out}");
        Ok(())
    };
    wait_seen_as(HOSTS[0].into())?;

    set(r#"["192.168.31.0/24","10.0.0.0/8","fd00::/8"]"#)?;
    wait_seen_as(container.address.into())?;

    let _other = overlay.node(1, &["FLANNELD_MONITOR_PATHS=false"])?;
    wait_for("the masquerading to the other host", TIMEOUT, || {
        let seen = try_tcp_exchange(&container.ns, &fabric.hosts[1].ns, HOSTS[1])?;
        ensure!(seen == HOSTS[0], "{seen}");
        Ok(())
    })?;
    let log = node.process()?.log();
    ensure!(!log.contains("different network config") && !log.contains("cannot be set"), "{log}");

    node.stop()?;
    node.start()?;
    wait_seen_as(container.address.into()).context("after a restart")?;

    set(r#"["10.0.0.0/8"]"#)?;
    wait_seen_as(HOSTS[0].into())?;
    wait_for("the removal of the rules", TIMEOUT, || {
        let rules = host.run("nft", "list ruleset")?;
        ensure!(!rules.ok()?.contains("addr 192.168.31.0/24 "), "{rules}");
        Ok(())
    })
}
