//! Tests that the diagnosis notices the faults that leave pings intact, and affect only the protocols that
//! applications use.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_api::dns::ZONE;
use overlay_api::dns::client::DnsClient;
use weft_tests::fabric::{Fabric, HOSTS, tcp_exchange, try_tcp_exchange};
use weft_tests::nodes::Overlay;
use weft_tests::wait::{ONE_TRY, SOON, TIMEOUT, wait_for};

use crate::mesh_pair::{CONFIG, ContainerPair};
use crate::path_monitor::wait_for_health;

/// A usual input chain, which admits only replies, pings, the tunnel and the UDP probes.
const INPUT_POLICY: &str = "table inet filter { chain input { type filter hook input priority 0; policy \
    drop; ct state established,related accept; meta l4proto icmp accept; udp dport { 8472, 8473 } accept; }; \
    }";
const DROPPED_QUERIES: &str = "drops the DNS queries of containers: `policy drop`";

fn wait_for_finding(fabric: &Fabric, is_present: bool) -> Result<()> {
    wait_for("cli health", TIMEOUT, || {
        let out = fabric.cli("health")?;
        ensure!(out.health_report()?.contains(DROPPED_QUERIES) == is_present, "{out}");
        Ok(())
    })
}

#[test]
fn input_policy_that_drops_dns_is_reported_with_a_working_fix() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let node = overlay.node(1, &["-dns"])?;
    let container = node.container("box1")?;
    let server = Ipv4Addr::from_bits(node.env.base.to_bits() + 1).into();
    let client = container.ns.enter(|| DnsClient::new(server, ONE_TRY))??;

    // Even a host without peers checks its DNS server.
    fabric.hosts[1].ns.nft(INPUT_POLICY)?;
    ensure!(client.lookup(ZONE).is_err());
    wait_for_finding(&fabric, true)?;

    let peer = overlay.node(0, &[])?;
    let containers = vec![peer.container("box0")?, container];
    let pair = ContainerPair { fabric: &fabric, nodes: vec![peer, node], containers, overlay };
    let out = wait_for("cli ping-mesh", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        ensure!(out.exits(1)?.contains(DROPPED_QUERIES), "{out}");
        ensure!(out.stdout.contains("2 of 2 paths"), "{out}");
        Ok(out)
    })?;

    pair.apply_fix(&out)?;
    wait_for("a DNS reply", SOON, || Ok(client.lookup(ZONE)?))?;
    wait_for_finding(&fabric, false)
}

#[test]
fn path_that_loses_or_corrupts_only_tcp_is_broken() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    for host in &fabric.hosts {
        // A veth device would otherwise pass on packets whose checksums nobody computes or verifies.
        host.ns.run("ethtool", "-K eth0 tx off")?.ok()?;
    }

    // The offsets are those of the inner IP protocol, and of a part of the inner TCP payload.
    for fault in ["drop", "ip length > 1000 drop", "ip length > 1000 @th,1600,16 set 1 udp checksum set 0"] {
        fabric.outside.nft(&format!(
            "table bridge nic {{ chain c {{ type filter hook forward priority 0; udp dport 8472 @th,312,8 \
             6 {fault}; }}; }}"
        ))?;
        wait_for(fault, TIMEOUT, || {
            let out = fabric.cli("ping-mesh")?;
            ensure!(out.exits(1)?.contains("[path-tcp]"), "{out}");
            ensure!(out.stdout.contains("ethtool -K"), "{out}");
            Ok(())
        })?;
        fabric.outside.nft("delete table bridge nic")?;
    }

    // Containers do not need the TCP connections of their hosts.
    fabric.hosts[0].ns.nft(INPUT_POLICY)?;
    fabric.hosts[1].ns.run("iptables", "-A OUTPUT -p tcp -d 172.17.0.0/16 -j DROP")?.ok()?;
    wait_complete_without_tcp_test(&pair)
}

/// Waits until the mesh is complete, and its only note says that the second host could not test TCP.
fn wait_complete_without_tcp_test(pair: &ContainerPair<'_>) -> Result<()> {
    wait_for("a complete mesh", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        let below_matrix: Vec<&str> = out.ok()?.lines().skip(3).collect();
        let [note, verdict] = below_matrix[..] else { bail!("{out}") };
        ensure!(note.starts_with(&format!("TCP was not tested from {}:", HOSTS[1])), "{out}");
        ensure!(verdict == "mesh is complete: 2 hosts, 2 of 2 paths", "{out}");
        Ok(())
    })
}

#[test]
fn proxy_for_the_hosts_own_connections_does_not_break_the_mesh() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &["-ip-masq"])?;
    let [server, client] = [&pair.containers[0], &pair.containers[1]];
    let host = &fabric.hosts[1].ns;
    let redirect = "OUTPUT -t nat -p tcp -d 172.17.0.0/16 -j REDIRECT --to-ports 1080";

    for iptables in ["iptables-nft", "iptables-legacy"] {
        host.run(iptables, &format!("-A {redirect}"))?.ok()?;
        wait_complete_without_tcp_test(&pair).context(iptables)?;
        tcp_exchange(&client.ns, &server.ns, server.address)?;
        host.run(iptables, &format!("-D {redirect}"))?.ok()?;
    }
    pair.wait_complete()
}

#[test]
fn rule_that_drops_only_new_tcp_connections_to_containers_fails_the_health_check() -> Result<()> {
    for backend in ["vxlan", "wireguard"] {
        let fabric = Fabric::new(&HOSTS[..2])?;
        let pair = ContainerPair::start(&fabric, &CONFIG.replace("vxlan", backend), &[])?;
        let [client, server] = [&pair.containers[0], &pair.containers[1]];
        fabric.hosts[1].ns.nft(
            "table inet filter { chain forward { type filter hook forward priority 0; \
             ct state established,related accept; ct state invalid drop; \
             oifname docker0 meta l4proto tcp drop; }; }",
        )?;
        ensure!(try_tcp_exchange(&client.ns, &server.ns, server.address).is_err());
        wait_for_health(&fabric, 1, "drops TCP between containers")?;

        pair.run_suggested_command(&wait_for("a fix", SOON, || {
            let out = pair.cli(&["ping-mesh"])?;
            ensure!(out.stdout.contains("nft insert rule"), "{out}");
            Ok(out)
        })?)?;
        tcp_exchange(&client.ns, &server.ns, server.address)?;
        wait_for_health(&fabric, 0, "cluster is healthy")?;
    }
    Ok(())
}
