//! Tests restarts of overlayd with the Rust data path: which packets are forwarded while it is down, which
//! are queued, and which are lost.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping_patiently};
use weft_tests::flannel;
use weft_tests::flows::connection::Connection;
use weft_tests::flows::numbered::Numbered;
use weft_tests::flows::pulse::Pulse;
use weft_tests::flows::tcp::{Flow, both_ways};
use weft_tests::ns::Namespace;
use weft_tests::scene::{A, B, K, KERNEL, PORTABLE, RUST, Scene, TRIOS, VXLAN};
use weft_tests::trips::{Trip, Trips, by_both_families};
use weft_tests::wait::{SOON, wait_for};

use crate::shortcut_rules::rule;

/// A transfer size in bytes that is enough to show that TCP works.
const A_LITTLE: u64 = 4 << 20;

/// Stops and starts overlayd as `systemctl restart` does.
#[test]
fn an_orderly_restart_loses_no_packet_of_either_family() -> Result<()> {
    for trio in &TRIOS {
        let fabric = Fabric::tutorial()?;
        let mut scene = Scene::dual_stack(&fabric, trio)?;
        for place in [A, B] {
            nothing_is_lost(&mut scene, place).with_context(|| format!("{:?} in {trio:?}", trio[place]))?;
        }
    }
    Ok(())
}

#[test]
fn after_a_crash_packets_wait_for_the_next_process() -> Result<()> {
    // The number of datagrams that the killed process may have read but not yet forwarded.
    const IN_ITS_HANDS: u64 = 99;
    let fabric = Fabric::tutorial()?;
    let mut scene = Scene::new(&fabric, &[PORTABLE, KERNEL, KERNEL])?;
    let mut killed = scene.nodes.remove(A);
    killed.stop_clock()?;
    // A new peer appears in the handover file for the next process only after a few seconds.
    let handover = scene.overlay.file(&format!("{}/overlayd.handover.json", killed.host.address));
    wait_for("the other host in the handover file", SOON, || {
        let text = std::fs::read_to_string(&handover)?;
        ensure!(text.contains(&scene.nodes[0].env.base.to_string()), "{text}");
        Ok(())
    })?;
    let paths = [(A, B), (B, A)].map(|(from, to)| scene.path(from, to));
    let outcomes = Numbered::losing(IN_ITS_HANDS, &paths, |flows| {
        flows.iter().try_for_each(|flow| flow.wait_more(200))?;
        killed.kill9()?;
        thread::sleep(Duration::from_millis(500));
        killed.start()?;
        flows.iter().try_for_each(|flow| flow.wait_more(500))
    })?;
    ensure!(outcomes.iter().all(|it| it.lost <= IN_ITS_HANDS && it.late == 0), "{outcomes:?}");
    Ok(())
}

fn nothing_is_lost(scene: &mut Scene<'_>, place: usize) -> Result<()> {
    let mut restarted = scene.nodes.remove(place);
    restarted.stop_clock()?;
    let other = if place == A { B } else { A };
    let ways = [(place, other), (other, place), (place, K), (K, place)];
    let paths: Vec<_> = ways.iter().flat_map(|&(from, to)| scene.paths(from, to)).collect();
    let outcomes = Numbered::during(&paths, |flows| {
        flows.iter().try_for_each(|flow| flow.wait_more(200))?;
        restarted.stop()?;
        restarted.start()?;
        flows.iter().try_for_each(|flow| flow.wait_more(500))
    })?;
    ensure!(outcomes.iter().all(|it| it.lost == 0 && it.late == 0), "{ways:?}: {outcomes:?}");
    scene.nodes.insert(place, restarted);
    Ok(())
}

/// The device and sockets that the previous process handed over must not block a process with different
/// settings.
#[test]
fn a_restart_with_other_settings_has_the_device_and_the_port_to_itself() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut scene = Scene::new(&fabric, &[PORTABLE, PORTABLE, KERNEL])?;
    let mac = flannel::mac(&scene.nodes[A].host.ns)?;
    let two_queues = [PORTABLE, &["-datapath-queues=2"]].concat();
    for (flags, is) in [
        (KERNEL, "vxlan id 1"),
        (RUST, "vxlan id 1"),
        (PORTABLE, "numqueues 1"),
        (RUST, "vxlan id 1"),
        (KERNEL, "vxlan id 1"),
        (PORTABLE, "numqueues 1"),
        (&two_queues, "numqueues 2"),
        (PORTABLE, "numqueues 1"),
    ] {
        scene.nodes[A].stop()?;
        scene.nodes[A].start_with(flags)?;
        let device = scene.nodes[A].host.ns.ip("-d link show dev flannel.1")?;
        ensure!(device.contains(is) && device.contains(&mac), "{flags:?}: {device}");
        for other in [B, K] {
            both_ways(scene.path(A, other), scene.path(other, A), A_LITTLE)
                .with_context(|| format!("with {flags:?}"))?;
        }
    }
    Ok(())
}

/// Connections to a `NodePort` are an example of masqueraded connections.
#[test]
fn masqueraded_connections_outlast_the_device() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut trips = Trips::new(&fabric, VXLAN, RUST)?;
    rule(trips.host(), "-I DOCKER-USER -m conntrack --ctstate INVALID -j DROP")?;
    for flags in [PORTABLE, RUST] {
        let mut connections = Vec::new();
        for (trip, family) in by_both_families(&[Trip::Masqueraded]) {
            let (path, ports) = trips.open(trip, family)?;
            connections.push(Connection::at(path, ports)?);
        }
        connections.iter().try_for_each(|connection| connection.exchange(1 << 20))?;
        // Remove the Service endpoints, so that the connections depend on their conntrack entries alone.
        trips.host().nft("flush table inet trips")?;
        let before = index(trips.host())?;
        trips.scene.nodes[A].stop()?;
        trips.scene.nodes[A].start_with(flags)?;
        ensure!(index(trips.host())? != before, "{flags:?}: the device is the same");
        connections.iter().try_for_each(|it| it.exchange(1 << 20)).with_context(|| format!("{flags:?}"))?;
    }
    Ok(())
}

#[test]
fn masqueraded_connections_outlast_the_device_of_release_0_2_0() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut scene = Scene::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    scene.nodes[A].stop()?;
    let (host, there) = (&fabric.hosts[A].ns, &fabric.hosts[B]);
    let (own, peer) = (scene.nodes[A].env.base, scene.nodes[B].env.base);
    host.sh(&format!(
        "ip link del flannel.1
         ip link add flannel.1 address {} mtu 1450 up type vxlan external dstport 8472
         ip address add {own}/32 dev flannel.1
         ip neighbour add {peer} lladdr {} dev flannel.1
         ip route add {peer}/24 encap ip id 1 dst {} via {peer} dev flannel.1 onlink
         iptables -t nat -I POSTROUTING -p tcp -o flannel.1 -j MASQUERADE --to-ports 999",
        flannel::mac(host)?,
        flannel::mac(&there.ns)?,
        there.address
    ))?;
    let connection = Connection::open(scene.path(A, B))?;
    ensure!(connection.far.peer_addr()? == (own, 999).into(), "{connection:?}");
    host.sh("iptables -t nat -D POSTROUTING -p tcp -o flannel.1 -j MASQUERADE --to-ports 999")?;
    scene.nodes[A].start()?;
    connection.exchange(1 << 20)
}

#[test]
fn a_restart_keeps_the_device_and_running_flows() -> Result<()> {
    let each_tier = [(&TRIOS[0], A), (&TRIOS[1], A), (&TRIOS[2], B)];
    each_tier.into_iter().try_for_each(|(trio, place)| {
        a_restart(trio, place).with_context(|| format!("{:?} in {trio:?}", trio[place]))
    })
}

fn a_restart(trio: &[&[&str]; 3], place: usize) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut scene = Scene::new(&fabric, trio)?;
    let (mut killed, other) = (scene.nodes.remove(place), if place == A { B } else { A });
    let before = index(&killed.host.ns)?;
    Pulse::during(scene.path(other, place), |pulse| {
        killed.kill9()?;
        killed.start()?;
        pulse.wait_more(20, SOON)
    })?;
    let flows = [Flow::new(scene.path(place, other)), Flow::new(scene.path(K, place))];
    Flow::during(&flows, || {
        flows.iter().try_for_each(|f| f.wait_more(A_LITTLE)).context("before the restart")?;
        killed.kill9()?;
        killed.start()?;
        flows.iter().try_for_each(|f| f.wait_more(A_LITTLE)).context("after the restart")
    })?;
    ensure!(index(&killed.host.ns)? == before, "the device was recreated");
    Ok(())
}

fn index(ns: &Namespace) -> Result<i64> {
    let links: serde_json::Value = serde_json::from_str(&ns.ip("-j link show dev flannel.1")?)?;
    links[0]["ifindex"].as_i64().context("ifindex of flannel.1")
}

/// The VXLAN device and its eBPF programs keep forwarding without the daemon.
#[test]
fn packets_pass_while_overlayd_is_away() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut scene = Scene::new(&fabric, &TRIOS[0])?;
    for is_orderly in [true, false] {
        if is_orderly {
            scene.nodes[A].stop()?;
        } else {
            scene.nodes[A].kill9()?;
        }
        let (a, b) = (&scene.boxes[A], &scene.boxes[B]);
        ping_patiently(&a.ns, b.address, 56)?;
        ping_patiently(&b.ns, a.address, 56)?;
        scene.nodes[A].start()?;
        ping_patiently(&scene.boxes[A].ns, scene.boxes[B].address, 56)?;
    }
    Ok(())
}
