//! Tests that the destinations in `NonMasqueradeCIDRs` see the containers' own addresses, and that a running
//! overlayd follows the list.

use std::net::{IpAddr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping, try_tcp_exchange};
use weft_tests::flows::Path;
use weft_tests::flows::udp::{UdpReceiver, datagrams};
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
    // Docker forwards packets to a published port, even if it is published only on 127.0.0.1.
    if uses_nftables {
        host.nft(&dockerd_29(container.address, "meta l4proto { tcp, udp } accept"))?;
    } else {
        host.sh("iptables -N DOCKER-USER")?;
        host.run_with_input("iptables-restore", &["--noflush"], &dockerd_28(container.address))?;
        host.sh("iptables -I DOCKER -p tcp -j ACCEPT; iptables -I DOCKER -p udp -j ACCEPT")?;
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

    wait_for("the router's reply to a ping", TIMEOUT, || ping(&container.ns, ROUTER, 56))?;
    let connect_directly = || try_tcp_exchange(&fabric.outside, &container.ns, container.address);
    ensure!(connect_directly().is_err(), "the router has reached a port that Docker protects");

    let to_router = Path { from: &container.ns, to: &fabric.outside, address: ROUTER.into() };
    datagrams(to_router, [100]).context("a UDP reply of the router")?;
    let published = UdpReceiver::open(&container.ns, container.address)?;
    let sender = fabric.outside.enter(|| UdpSocket::bind((ROUTER, 0)))??;
    sender.send_to(b"direct", published.address()?)?;
    ensure!(published.next()?.is_none(), "the router has reached a UDP port that Docker protects");

    let dnat = format!("PREROUTING -p udp --dport 5353 -j DNAT --to {}", published.address()?);
    host.sh(&format!("iptables -t nat -A {dnat}"))?;
    sender.send_to(b"published", (HOSTS[0], 5353))?;
    published.wait().context("a UDP port that is published on the host's address")?;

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

    // Before Docker 28, nothing keeps the router from connecting.
    if uses_nftables {
        host.nft("flush chain ip docker-bridges raw-PREROUTING")?;
    } else {
        host.sh(&format!("iptables -t raw -D PREROUTING -d {} ! -i docker0 -j DROP", container.address))?;
    }
    wait_for("a direct connection", TIMEOUT, connect_directly)?;

    set(r#"["10.0.0.0/8"]"#)?;
    wait_seen_as(HOSTS[0].into())?;
    wait_for("the removal of the rules", TIMEOUT, || {
        let rules = host.run("nft", "list ruleset")?;
        ensure!(!rules.ok()?.contains("addr 192.168.31.0/24 "), "{rules}");
        Ok(())
    })
}
