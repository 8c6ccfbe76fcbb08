//! Tests restarts of overlayd with the Rust data path: which packets are forwarded while it is down, which
//! are queued, and which are lost.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping_with_long_timeout};
use weft_tests::flannel;
use weft_tests::flows::connection::Connection;
use weft_tests::flows::numbered::NumberedFlow;
use weft_tests::flows::pulse::Pulse;
use weft_tests::flows::tcp::{Flow, both_ways};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, DATA_PATH_COMBINATIONS, K, KERNEL, PORTABLE, RUST, Testbed, VXLAN};
use weft_tests::trips::{Trip, Trips, with_both_families};
use weft_tests::wait::{SOON, wait_for};

use crate::fast_path_rules::iptables_dual_stack;

/// A transfer size in bytes that is enough to show that TCP works.
const SMALL_TRANSFER: u64 = 4 << 20;

/// Stops and starts overlayd as `systemctl restart` does.
#[test]
fn an_orderly_restart_loses_no_packet_of_either_family() -> Result<()> {
    for host_flags in &DATA_PATH_COMBINATIONS {
        let fabric = Fabric::tutorial()?;
        let mut testbed = Testbed::dual_stack(&fabric, host_flags)?;
        for index in [A, B] {
            check_lossless_restart(&mut testbed, index)
                .with_context(|| format!("{:?} in {host_flags:?}", host_flags[index]))?;
        }
    }
    Ok(())
}

#[test]
fn after_a_crash_packets_wait_for_the_next_process() -> Result<()> {
    // The number of datagrams that the killed process may have read but not yet forwarded.
    const MAX_IN_FLIGHT: u64 = 99;
    let fabric = Fabric::tutorial()?;
    let mut testbed = Testbed::new(&fabric, &[PORTABLE, KERNEL, KERNEL])?;
    let mut killed = testbed.nodes.remove(A);
    killed.stop_clock()?;
    // A new peer appears in the handover file for the next process only after a few seconds.
    let handover = testbed.overlay.file(&format!("{}/overlayd.handover.json", killed.host.address));
    wait_for("the other host in the handover file", SOON, || {
        let text = std::fs::read_to_string(&handover)?;
        ensure!(text.contains(&testbed.nodes[0].env.base.to_string()), "{text}");
        Ok(())
    })?;
    let paths = [(A, B), (B, A)].map(|(from, to)| testbed.path(from, to));
    let outcomes = NumberedFlow::allowing_loss(MAX_IN_FLIGHT, &paths, |flows| {
        flows.iter().try_for_each(|flow| flow.wait_more(200))?;
        killed.kill9()?;
        thread::sleep(Duration::from_millis(500));
        killed.start()?;
        flows.iter().try_for_each(|flow| flow.wait_more(500))
    })?;
    ensure!(
        outcomes.iter().all(|outcome| outcome.lost <= MAX_IN_FLIGHT && outcome.reordered == 0),
        "{outcomes:?}"
    );
    Ok(())
}

fn check_lossless_restart(testbed: &mut Testbed<'_>, index: usize) -> Result<()> {
    let mut restarted = testbed.nodes.remove(index);
    restarted.stop_clock()?;
    let other = if index == A { B } else { A };
    let directions = [(index, other), (other, index), (index, K), (K, index)];
    let paths: Vec<_> = directions.iter().flat_map(|&(from, to)| testbed.paths(from, to)).collect();
    let outcomes = NumberedFlow::during(&paths, |flows| {
        flows.iter().try_for_each(|flow| flow.wait_more(200))?;
        restarted.stop()?;
        restarted.start()?;
        flows.iter().try_for_each(|flow| flow.wait_more(500))
    })?;
    ensure!(
        outcomes.iter().all(|outcome| outcome.lost == 0 && outcome.reordered == 0),
        "{directions:?}: {outcomes:?}"
    );
    testbed.nodes.insert(index, restarted);
    Ok(())
}

/// The device and sockets that the previous process handed over must not block a process with different
/// settings.
#[test]
fn restart_with_different_settings_reclaims_the_device_and_the_port() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut testbed = Testbed::new(&fabric, &[PORTABLE, PORTABLE, KERNEL])?;
    let mac = flannel::mac(&testbed.nodes[A].host.ns)?;
    let two_queues = [PORTABLE, &["-datapath-queues=2"]].concat();
    for (flags, expected) in [
        (KERNEL, "vxlan id 1"),
        (RUST, "vxlan id 1"),
        (PORTABLE, "numqueues 1"),
        (RUST, "vxlan id 1"),
        (KERNEL, "vxlan id 1"),
        (PORTABLE, "numqueues 1"),
        (&two_queues, "numqueues 2"),
        (PORTABLE, "numqueues 1"),
    ] {
        testbed.nodes[A].stop()?;
        testbed.nodes[A].start_with(flags)?;
        let device = testbed.nodes[A].host.ns.ip("-d link show dev flannel.1")?;
        ensure!(device.contains(expected) && device.contains(&mac), "{flags:?}: {device}");
        for other in [B, K] {
            both_ways(testbed.path(A, other), testbed.path(other, A), SMALL_TRANSFER)
                .with_context(|| format!("with {flags:?}"))?;
        }
    }
    Ok(())
}

/// Connections to a `NodePort` are an example of masqueraded connections.
#[test]
fn masqueraded_connections_survive_device_recreation() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut trips = Trips::new(&fabric, VXLAN, RUST)?;
    iptables_dual_stack(trips.host(), "-I DOCKER-USER -m conntrack --ctstate INVALID -j DROP")?;
    for flags in [PORTABLE, RUST] {
        let mut connections = Vec::new();
        for (trip, family) in with_both_families(&[Trip::Masqueraded]) {
            let (path, ports) = trips.open(trip, family)?;
            connections.push(Connection::at(path, ports)?);
        }
        connections.iter().try_for_each(|connection| connection.exchange(1 << 20))?;
        // Remove the Service endpoints, so that the connections depend on their conntrack entries alone.
        trips.host().nft("flush table inet trips")?;
        let before = device_ifindex(trips.host())?;
        trips.testbed.nodes[A].stop()?;
        trips.testbed.nodes[A].start_with(flags)?;
        ensure!(device_ifindex(trips.host())? != before, "{flags:?}: the device was not recreated");
        connections
            .iter()
            .try_for_each(|connection| connection.exchange(1 << 20))
            .with_context(|| format!("{flags:?}"))?;
    }
    Ok(())
}

#[test]
fn a_restart_keeps_the_device_and_running_flows() -> Result<()> {
    let each_tier =
        [(&DATA_PATH_COMBINATIONS[0], A), (&DATA_PATH_COMBINATIONS[1], A), (&DATA_PATH_COMBINATIONS[2], B)];
    each_tier.into_iter().try_for_each(|(host_flags, index)| {
        check_restart(host_flags, index).with_context(|| format!("{:?} in {host_flags:?}", host_flags[index]))
    })
}

fn check_restart(host_flags: &[&[&str]; 3], index: usize) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut testbed = Testbed::new(&fabric, host_flags)?;
    let mut killed = testbed.nodes.remove(index);
    let other = if index == A { B } else { A };
    let before = device_ifindex(&killed.host.ns)?;
    Pulse::during(testbed.path(other, index), |pulse| {
        killed.kill9()?;
        killed.start()?;
        pulse.wait_more(20, SOON)
    })?;
    let flows = [Flow::new(testbed.path(index, other)), Flow::new(testbed.path(K, index))];
    Flow::during(&flows, || {
        flows.iter().try_for_each(|f| f.wait_more(SMALL_TRANSFER)).context("before the restart")?;
        killed.kill9()?;
        killed.start()?;
        flows.iter().try_for_each(|f| f.wait_more(SMALL_TRANSFER)).context("after the restart")
    })?;
    ensure!(device_ifindex(&killed.host.ns)? == before, "the device was recreated");
    Ok(())
}

fn device_ifindex(ns: &Namespace) -> Result<i64> {
    let links: serde_json::Value = serde_json::from_str(&ns.ip("-j link show dev flannel.1")?)?;
    links[0]["ifindex"].as_i64().context("ifindex of flannel.1")
}

/// The VXLAN device and its eBPF programs keep forwarding without the daemon.
#[test]
fn packets_are_forwarded_while_overlayd_is_down() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut testbed = Testbed::new(&fabric, &DATA_PATH_COMBINATIONS[0])?;
    for is_orderly in [true, false] {
        if is_orderly {
            testbed.nodes[A].stop()?;
        } else {
            testbed.nodes[A].kill9()?;
        }
        let a = &testbed.containers[A];
        let b = &testbed.containers[B];
        ping_with_long_timeout(&a.ns, b.address, 56)?;
        ping_with_long_timeout(&b.ns, a.address, 56)?;
        testbed.nodes[A].start()?;
        ping_with_long_timeout(&testbed.containers[A].ns, testbed.containers[B].address, 56)?;
    }
    Ok(())
}
