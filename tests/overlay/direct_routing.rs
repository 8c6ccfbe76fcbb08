//! Tests that `StrictDirectRouting` checks and preserves source addresses, as the tunnel does.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::udp::UdpReceiver;
use weft_tests::nodes::CONFIG_KEY;
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, DUAL_STACK, RUST, Testbed};
use weft_tests::wait::{SOON, wait_for};

pub(crate) const DIRECT: &str = r#"{"Type": "vxlan", "DirectRouting": true, "StrictDirectRouting": true}"#;
const TABLE: &str = "overlayd-direct-1";

fn wait_for_mac(host: &Namespace, mac: &str) -> Result<()> {
    wait_for("the peer's MAC address", SOON, || {
        let table = host.run("nft", &format!("list table ip {TABLE}"))?;
        ensure!(table.stdout.contains(mac), "{table}");
        Ok(())
    })
}

#[test]
fn only_peers_may_use_their_subnets_even_after_a_change_of_their_mac_address() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let testbed = Testbed::ipv4_with_docker(&fabric, DIRECT, &[RUST, RUST])?;
    let [host, peer, stranger] = [A, B, 2].map(|index| &fabric.hosts[index].ns);
    let [server, client] = [A, B].map(|index| &testbed.containers[index]);
    let spoofed = [client.address, Ipv4Addr::new(172, 17, 250, 2)];
    for address in spoofed {
        stranger.ip(&format!("address add {address} dev lo"))?;
    }
    stranger.ip(&format!("route add {} via {}", server.address, HOSTS[A]))?;

    let receiver = UdpReceiver::open(&server.ns, server.address)?;
    let target = receiver.address()?;
    let send = |from: &Namespace, source: Ipv4Addr, text: &str| {
        from.enter(|| UdpSocket::bind((source, 5000))?.send_to(text.as_bytes(), target))??;
        anyhow::Ok(())
    };

    for mac in ["02:00:00:00:77:01", "02:00:00:00:77:02"] {
        peer.ip(&format!("link set eth0 address {mac}"))?;
        wait_for("the peer's container", SOON, || ping(&client.ns, server.address, 56))?;
        host.nft(&format!("delete table ip {TABLE}"))?;
        wait_for_mac(host, mac)?;

        // The first datagram shows that the stranger's route works.
        send(stranger, HOSTS[2], "stranger")?;
        assert_eq!(receiver.wait()?, "stranger");
        spoofed.into_iter().try_for_each(|address| send(stranger, address, "spoofed"))?;
        send(&client.ns, client.address, "genuine")?;
        assert_eq!(receiver.wait()?, "genuine");
        assert_eq!(host.nft_packet_count(&format!("ip {TABLE}"))?, spoofed.len());
    }
    Ok(())
}

#[test]
fn subnet_of_a_peer_that_is_down_stays_protected_after_a_restart() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, DIRECT, &[RUST, RUST])?;
    let [host, stranger] = [A, 2].map(|index| &fabric.hosts[index].ns);

    // As after a reboot, neither overlayd nor the kernel knows the peer's MAC address.
    fabric.set_cable(B, false)?;
    testbed.nodes[A].stop()?;
    host.ip("neighbour flush dev eth0")?;
    host.nft(&format!("add table ip {TABLE}; delete table ip {TABLE}"))?;
    testbed.nodes[A].start()?;
    wait_for("the table", SOON, || host.nft(&format!("list table ip {TABLE}")))?;

    let [server, client] = [A, B].map(|index| &testbed.containers[index]);
    stranger.ip(&format!("address add {} dev lo", client.address))?;
    stranger.ip(&format!("route add {} via {}", server.address, HOSTS[A]))?;
    let receiver = UdpReceiver::open(&server.ns, server.address)?;
    let target = receiver.address()?;
    for (source, text) in [(HOSTS[2], "first"), (client.address, "spoofed"), (HOSTS[2], "last")] {
        stranger.enter(|| UdpSocket::bind((source, 5000))?.send_to(text.as_bytes(), target))??;
    }
    assert_eq!([receiver.wait()?, receiver.wait()?], ["first", "last"]);

    fabric.set_cable(B, true)?;
    wait_for("the peer's container", SOON, || ping(&client.ns, server.address, 56))
}

#[test]
fn runtime_cannot_masquerade_direct_traffic_and_the_rules_end_with_the_setting() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::with_docker(&fabric, DIRECT, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    // Like podman, this masquerades everything in a table of its own.
    host.nft(
        "table inet runtime { chain c { type nat hook postrouting priority 100; iifname docker0 \
         masquerade; }; }",
    )?;

    for (path, reverse) in testbed.paths(A, B).zip(testbed.paths(B, A)) {
        wait_for("the client's own address", SOON, || {
            let seen = Connection::open(path)?.server.peer_addr()?.ip();
            ensure!(seen == reverse.address, "the server sees {seen}");
            Ok(())
        })?;
    }
    fabric.cli("ping-mesh")?.ok()?;

    // A saved ruleset must still load if it contains the tables.
    for family in ["ip", "ip6"] {
        Namespace::new("saved")?.nft(host.run("nft", &format!("list table {family} {TABLE}"))?.ok()?)?;
    }

    testbed.overlay.store().set(CONFIG_KEY, DUAL_STACK)?;
    testbed.nodes[A].stop()?;
    testbed.nodes[A].start()?;
    let tables = host.run("nft", "list tables")?;
    ensure!(!tables.ok()?.contains(TABLE), "{tables}");
    Ok(())
}

#[test]
fn peer_with_a_second_nic_in_the_lan_is_accepted() -> Result<()> {
    const SECOND_NIC: &str = "02:00:00:00:77:03";
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, DIRECT, &[RUST, RUST])?;
    let [host, peer] = [A, B].map(|index| &fabric.hosts[index].ns);

    fabric
        .outside
        .ip(&format!("link add second master br0 up type veth peer name eth1 netns {}", peer.name()))?;
    peer.ip(&format!("link set eth1 address {SECOND_NIC} up"))?;
    peer.ip("address add 192.168.31.22/24 dev eth1 metric 200")?;
    // Either NIC can be the first to answer an ARP request.
    host.ip(&format!("neighbour replace {} lladdr {SECOND_NIC} dev eth0", HOSTS[B]))?;

    wait_for_mac(host, SECOND_NIC)?;
    Connection::open(testbed.path(A, B))?.exchange(100)
}
