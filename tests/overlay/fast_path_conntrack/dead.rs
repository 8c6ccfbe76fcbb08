//! Tests that overlayd releases the conntrack entries of removed containers and hosts, and no others.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{for_a_second, wait_listed, wait_tcp_enabled};
use weft_tests::flows::Ports;
use weft_tests::flows::connection::Connection;
use weft_tests::http::Request;
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, KERNEL, RUST, Testbed, VXLAN};
use weft_tests::trips::{Family, Trip, Trips};
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::fast_path_rules::{conntrack_entry, wait_entry_lasts_days};

/// The time that remains for a released entry.
const RELEASED_SECONDS: u32 = 900;

#[test]
fn entries_are_released_only_for_the_container_that_is_gone() -> Result<()> {
    for flags in [RUST, KERNEL] {
        let fabric = Fabric::new(&HOSTS[..2])?;
        let mut trips = Trips::new(&fabric, VXLAN, RUST)?;
        wait_tcp_enabled(&trips.testbed.nodes[A])?;
        trips.testbed.nodes[A].stop()?;
        trips.testbed.nodes[A].start_with(flags)?;

        let open = |trip, family| {
            let (path, ports) = trips.open(trip, family)?;
            let connection = Connection::at(path, ports)?;
            for_a_second(|| connection.exchange(1000))?;
            anyhow::Ok((connection, path.address, ports.listening))
        };
        let doomed = [open(Trip::Local, Family::V4)?, open(Trip::LocalService, Family::V6)?];
        let (idle, idle_address, idle_port) = open(Trip::Service, Family::V4)?;

        // A container whose port has only left its bridge is not gone.
        let host = trips.host();
        let own_port = trips.testbed.containers[A].port();
        host.ip(&format!("link set {own_port} nomaster"))?;
        host.ip(&format!("link delete {}", trips.neighbour.port()))?;
        for (_, address, port) in &doomed {
            wait_released(host, *address, *port).with_context(|| format!("with {flags:?}"))?;
        }
        wait_entry_lasts_days(host, idle_address, idle_port)?;

        host.ip(&format!("link set {own_port} master docker0"))?;
        idle.exchange(1000)?;
    }
    Ok(())
}

#[test]
fn entries_of_a_host_are_released_while_it_has_no_lease() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    wait_listed(&testbed.nodes[A], "ports", &testbed.containers[A].port())?;
    let host = &fabric.hosts[A].ns;
    let address = testbed.path(A, B).address;
    let connection = Connection::at(testbed.path(A, B), Ports { listening: 7000, ..Ports::default() })?;
    for_a_second(|| connection.exchange(1000))?;

    testbed.nodes[B].kill9()?;
    wait_entry_lasts_days(host, address, 7000)?;
    let target = format!("/v2/keys/coreos.com/network/subnets/{}-24", testbed.nodes[B].env.base);
    let reply =
        testbed.overlay.store().send(&Request { method: "DELETE", target: &target, ..Request::default() })?;
    ensure!(reply.status == 200, "{}", reply.text());
    wait_released(host, address, 7000)?;

    testbed.nodes[B].start()?;
    wait_entry_lasts_days(host, address, 7000).context("after the host's return")?;

    // A new overlayd does not know why an entry was released, so it cannot wait for the host's return.
    testbed.nodes[B].kill9()?;
    let delete = Request { method: "DELETE", target: &target, ..Request::default() };
    ensure!(testbed.overlay.store().send(&delete)?.status == 200);
    wait_released(host, address, 7000)?;
    testbed.nodes[A].kill9()?;
    testbed.nodes[A].start()?;
    wait_entry_lasts_days(host, address, 7000).context("after a restart")?;

    testbed.nodes[B].start()?;
    connection.exchange(1000)
}

fn wait_released(host: &Namespace, address: IpAddr, port: u16) -> Result<()> {
    wait_for("the release of the entry", TIMEOUT, || {
        let (state, seconds) = conntrack_entry(host, address, port)?;
        ensure!(seconds <= RELEASED_SECONDS, "{state} for {seconds} s");
        Ok(())
    })
}

/// Returns the server's port and the remaining seconds of each established IPv4 connection.
pub(super) fn established_entries(host: &Namespace) -> Result<Vec<(u16, u32)>> {
    let listing = host.run("conntrack", "-L -f ipv4 -p tcp --state ESTABLISHED")?;
    let parse = |line: &str| {
        let seconds = line.split_ascii_whitespace().nth(2)?.parse().ok()?;
        let port = line.rsplit_once("sport=")?.1.split_once(' ')?.0.parse().ok()?;
        Some((port, seconds))
    };
    listing.ok()?.lines().map(|line| parse(line).with_context(|| line.to_owned())).collect()
}
