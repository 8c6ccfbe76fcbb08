//! Tests that `PublishedPortsOnly` keeps the LAN away from the containers' addresses.

use std::fs;
use std::net::{SocketAddr, UdpSocket};

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping};
use weft_tests::flows::udp::UdpReceiver;
use weft_tests::nodes::{CONFIG_KEY, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, RUST, Testbed};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use crate::direct_routing::DIRECT;

const TABLE: &str = "overlayd-unpublished-1";

fn restart_with(testbed: &mut Testbed<'_>, backend: &str, is_closed: bool) -> Result<()> {
    let config =
        format!(r#"{{"Network": "172.17.0.0/16", "PublishedPortsOnly": {is_closed}, "Backend": {backend}}}"#);
    testbed.overlay.store().set(CONFIG_KEY, &config)?;
    testbed.nodes.iter_mut().try_for_each(|node| node.stop().and_then(|()| node.start()))
}

fn send(from: &Namespace, to: SocketAddr, text: &str) -> Result<()> {
    from.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(text.as_bytes(), to))??;
    Ok(())
}

fn check_lan_reaches_only_published_ports(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, backend, &[RUST, RUST])?;
    let [host, peer, lan] = [A, B, 2].map(|index| &fabric.hosts[index].ns);
    restart_with(&mut testbed, backend, true)?;
    for ns in [host, peer] {
        wait_for("the table", SOON, || ns.nft(&format!("list table ip {TABLE}")))?;
    }

    let [server, client] = [A, B].map(|index| &testbed.containers[index]);
    let receiver = UdpReceiver::open(&server.ns, server.address)?;
    let target = receiver.address()?;
    host.nft(&format!(
        "table ip runtime {{ chain c {{ type nat hook prerouting priority -100; \
         ip daddr {} udp dport 8080 dnat to {target}; }}; }}",
        HOSTS[A]
    ))?;

    // The LAN tries the container's own host, and then the way through the other host.
    for gateway in [A, B] {
        lan.ip(&format!("route replace {} via {}", server.address, HOSTS[gateway]))?;
        send(lan, target, "unpublished")?;
        send(lan, (HOSTS[A], 8080).into(), "published")?;
        assert_eq!(receiver.wait()?, "published");
        wait_for("the drop", SOON, || {
            ensure!(fabric.hosts[gateway].ns.nft_packet_count(&format!("ip {TABLE}"))? > 0);
            Ok(())
        })?;
    }

    for from in [&client.ns, host, peer] {
        wait_for("the container", SOON, || ping(from, server.address, 56))?;
    }
    ping(&server.ns, HOSTS[2], 56)?;
    wait_for("a complete mesh", SOON, || fabric.cli("ping-mesh")?.ok().map(drop))?;
    Namespace::new("saved")?.nft(host.run("nft", &format!("list table ip {TABLE}"))?.ok()?)?;

    restart_with(&mut testbed, backend, false)?;
    lan.ip(&format!("route replace {} via {}", target.ip(), HOSTS[A]))?;
    send(lan, target, "open")?;
    assert_eq!(receiver.wait()?, "open");
    Ok(())
}

#[test]
fn lan_reaches_only_published_ports_with_a_tunnel() -> Result<()> {
    check_lan_reaches_only_published_ports(r#"{"Type": "vxlan"}"#)
}

#[test]
fn lan_reaches_only_published_ports_with_direct_routes() -> Result<()> {
    check_lan_reaches_only_published_ports(DIRECT)
}

#[test]
fn host_that_boots_without_the_store_is_closed() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let config = r#"{"Network": "172.17.0.0/16", "PublishedPortsOnly": true, "Backend": {"Type": "vxlan"}}"#;
    let mut overlay = Overlay::new(&fabric, config)?;
    let disk = overlay.file("disk");
    fs::create_dir(&disk)?;
    let mut node = overlay.node(A, &[&format!("-saved-subnet-file={}/", disk.display())])?;
    let server = node.container("server")?;
    wait_for("the saved state", TIMEOUT, || Ok(fs::metadata(disk.join("overlayd.snapshot.json"))?))?;

    let [host, lan] = [A, B].map(|index| &fabric.hosts[index].ns);
    overlay.store.members[0].kill9()?;
    node.kill9()?;
    host.sh("ip link delete flannel.1 && nft flush ruleset")?;
    fs::remove_file(overlay.file(&format!("{}/subnet.env", HOSTS[A])))?;
    node.spawn()?;
    wait_for("the table", TIMEOUT, || host.nft(&format!("list table ip {TABLE}")))?;

    lan.ip(&format!("route add {} via {}", server.address, HOSTS[A]))?;
    send(lan, (server.address, 8080).into(), "unpublished")?;
    wait_for("the drop", SOON, || {
        ensure!(host.nft_packet_count(&format!("ip {TABLE}"))? > 0);
        Ok(())
    })
}
