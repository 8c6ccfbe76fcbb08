//! Tests that external traffic uses the fast path exactly while no firewall rule needs its packets.

use std::io::{Read as _, Write as _};

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::fast_path::{check_not_taken, for_a_second, status, wait_external_enabled, wait_taken};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::udp::SocketPair;
use weft_tests::testbed::{A, RUST, VXLAN, VXLAN_EXTERNAL};
use weft_tests::trips::{Family, Trip, Trips, with_both_families};
use weft_tests::wait::{SILENCE, SOON, wait_for};

fn exchange(connection: &Connection) -> Result<()> {
    [64, 100_000].repeat(10).into_iter().try_for_each(|bytes| connection.exchange(bytes))
}

fn check_cut_within_a_second(Connection { client, server }: &mut Connection) -> Result<()> {
    for_a_second(|| Ok(client.write_all(b".")?))?;
    client.write_all(b"!")?;

    let mut received = Vec::new();
    server.set_read_timeout(Some(SILENCE))?;
    ensure!(server.read_to_end(&mut received).is_err(), "the connection was closed");
    ensure!(!received.contains(&b'!'), "the banned client still reaches the server");
    Ok(())
}

#[test]
fn external_fast_path_follows_the_firewall_rules() -> Result<()> {
    const LIMIT: &str = "DOCKER-USER -m limit --limit 10000/second -j RETURN";
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    let directions = trips.directions(Trip::Published);

    let mut connections = Vec::new();
    for (trip, family) in with_both_families(&[Trip::Published, Trip::Outside]) {
        let (path, ports) = trips.open(trip, family)?;
        let connection = Connection::at(path, ports)?;
        wait_taken(&directions, || exchange(&connection))?;
        connections.push(connection);
    }

    trips.host().sh(&format!("iptables -I {LIMIT}"))?;
    wait_for("the status to name the rule", SOON, || {
        let reason = status(&trips.testbed.nodes[A])?["external"]["reason"].to_string();
        ensure!(reason.contains("ip filter DOCKER-USER"), "{reason}");
        Ok(())
    })?;
    check_not_taken(&directions, || connections.iter().try_for_each(exchange))?;

    trips.host().sh(&format!("iptables -D {LIMIT}"))?;
    wait_taken(&directions, || exchange(&connections[0]))?;

    // These are the rules with which fail2ban bans a client.
    trips.host().sh(&format!(
        "iptables -N f2b-web; iptables -A f2b-web -j RETURN
        iptables -I DOCKER-USER -p tcp -m multiport --dports 443,11000 -j f2b-web
        iptables -I f2b-web -s {ROUTER} -j REJECT"
    ))?;
    check_cut_within_a_second(&mut connections[0])?;
    wait_taken(&directions, || exchange(&connections[1]))
}

#[test]
fn udp_and_hosts_that_disable_the_flag_stay_on_the_slow_path() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut trips = Trips::new(&fabric, VXLAN_EXTERNAL, RUST)?;
    wait_external_enabled(&trips.testbed.nodes[A])?;

    let (path, ports) = trips.open(Trip::Published, Family::V4)?;
    let connection = Connection::at(path, ports)?;
    let datagrams = SocketPair::at(path, ports)?;
    check_not_taken(&trips.directions(Trip::Published), || datagrams.exchange([64; 100]))?;

    trips.testbed.nodes[A].stop()?;
    trips.testbed.nodes[A].start_with(&["-datapath=rust", "-datapath-fast-path-external=false"])?;
    let between_containers = Connection::open(trips.path(Trip::Direct, Family::V4))?;
    wait_taken(&trips.directions(Trip::Direct), || exchange(&between_containers))?;
    between_containers.close()?;
    check_not_taken(&trips.directions(Trip::Published), || exchange(&connection))
}
