//! Tests which packets of containers leave a host through its uplink.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping, try_tcp_exchange};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::http::Request;
use weft_tests::testbed::{A, B, HOST_GW, KERNEL, Testbed, VXLAN};
use weft_tests::wait::{SOON, wait_for};

const SUBNETS: &str = "/v2/keys/coreos.com/network/subnets";

#[test]
fn masqueraded_connections_survive_a_restart_of_the_uplink() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[KERNEL])?;
    let (host, container) = (&fabric.hosts[A].ns, &testbed.containers[A].ns);
    wait_for("masquerading", SOON, || try_tcp_exchange(container, &fabric.outside, ROUTER))?;

    let path = Path { from: container, to: &fabric.outside, address: ROUTER.into() };
    let connections = (0..20).map(|_| Connection::open(path)).collect::<Result<Vec<_>>>()?;

    host.sh("ip link set eth0 down; ip link set eth0 up")?;
    wait_for("the uplink", SOON, || ping(container, ROUTER, 56))?;
    connections.iter().try_for_each(|connection| connection.exchange(1000))
}

#[test]
fn packets_for_unused_addresses_stay_on_the_host_with_vxlan() -> Result<()> {
    check_unused_addresses(VXLAN)
}

#[test]
fn packets_for_unused_addresses_stay_on_the_host_with_host_gw() -> Result<()> {
    check_unused_addresses(HOST_GW)
}

fn check_unused_addresses(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::with_docker(&fabric, backend, &[KERNEL, KERNEL])?;
    let (host, container) = (&fabric.hosts[A].ns, &testbed.containers[A]);
    for (at, family) in [(A, "ip"), (A, "ip6"), (B, "ip"), (B, "ip6")] {
        wait_for("the rules", SOON, || {
            let listing =
                fabric.hosts[at].ns.run("nft", &format!("list table {family} overlayd-unused-1"))?;
            ensure!(listing.ok()?.contains("no such host"), "{listing}");
            Ok(())
        })?;
    }
    testbed.paths(A, B).try_for_each(|path| Connection::open(path)?.exchange(1000))?;

    // The network's first subnet is never leased. A machine behind the router has an address there.
    let unleased = Ipv4Addr::new(172, 17, 0, 9);
    fabric.outside.ip(&format!("address add {unleased} dev lo"))?;
    try_tcp_exchange(host, &fabric.outside, unleased).context("the host's own connection")?;
    fabric.outside.ip(&format!("route add {} via {}", container.address, HOSTS[A]))?;
    try_tcp_exchange(&container.ns, &fabric.outside, unleased).context("a container's connection")?;
    host.sh(&format!("iptables -t nat -A PREROUTING -p tcp --dport 80 -j DNAT --to {}", container.address))?;
    fabric.outside.ip(&format!("route add {} dev br0 src {unleased}", HOSTS[A]))?;
    let inbound = Path { from: &fabric.outside, to: &container.ns, address: container.address.into() };
    let ports = Ports { listening: 80, dialled: Some((HOSTS[A], 80).into()), source: 0 };
    let visit = Connection::at(inbound, ports).context("that machine's connection to a published port")?;
    ensure!(visit.server.peer_addr()?.ip() == IpAddr::from(unleased));

    fabric
        .outside
        .nft("table bridge seen { chain c { type filter hook input priority 0; udp dport 9 counter; }; }")?;
    // The other host's subnet has no route without its bridge, as when each pod has a route of its own.
    fabric.hosts[B].ns.ip("link delete docker0")?;
    let targets: Vec<IpAddr> = testbed.paths(A, B).map(|path| path.address).collect();
    let send = |targets: &[IpAddr]| {
        for target in targets {
            let local = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            container.ns.enter(|| UdpSocket::bind(local)?.send_to(b"payload", (*target, 9)))??;
        }
        anyhow::Ok(())
    };
    send(&targets)?;

    // Then the other host is removed.
    testbed.nodes[B].kill9()?;
    let base = testbed.nodes[B].env.base;
    let leases = testbed.overlay.store().send(&Request { target: SUBNETS, ..Request::default() })?.text();
    let lease =
        leases.split('"').find(|key| key.contains(&format!("/subnets/{base}-"))).context("no lease")?;
    let target = format!("/v2/keys{}", lease.replace("\\u0026", "&").replace('&', "%26"));
    let reply =
        testbed.overlay.store().send(&Request { method: "DELETE", target: &target, ..Request::default() })?;
    ensure!(reply.status == 200, "{}", reply.text());
    wait_for("the removal of its route", SOON, || {
        let route = host.ip(&format!("route get {}", testbed.containers[B].address))?;
        ensure!(route.contains(&format!("via {ROUTER} ")), "{route}");
        Ok(())
    })?;
    send(&targets)?;

    // Only the last datagram is meant for the router.
    send(&[ROUTER.into()])?;
    wait_for("the router's echo", SOON, || ping(&container.ns, ROUTER, 56))?;
    let seen = fabric.outside.nft_packet_count("bridge seen")?;
    ensure!(seen == 1, "{seen} datagrams have reached the router");
    Ok(())
}
