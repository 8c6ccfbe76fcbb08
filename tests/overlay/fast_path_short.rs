//! Tests how the eBPF fast path begins and ends: with short connections, and after the host was idle.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{counts_during, for_a_second, through, wait_taken};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::trips::{Trip, Trips, with_both_families};
use weft_tests::wait::{SOON, wait_for};

use crate::fast_path_observers::{Kind, Observer};
use crate::fast_path_rules::wait_entry_expires_soon;

const CONNECTIONS: u64 = 100;
/// overlayd considers a host idle after three seconds without packets.
const IDLE_AFTER: Duration = Duration::from_secs(4);

#[test]
fn short_connections_show_conntrack_only_their_handshake_and_close() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    for (trip, family) in with_both_families(&[Trip::Direct, Trip::Service, Trip::Local]) {
        let (path, ports) = trips.open(trip, family)?;
        let listener = path.to.enter(|| TcpListener::bind((path.address, ports.listening)))??;
        let directions = trips.directions(trip);

        // The handshake and the close have six packets. Both
        // messages exceed the size that a handshake validates, so they would make eight.
        wait_for(&format!("fast messages: {trip:?}, {family:?}"), SOON, || {
            let counts = counts_during(&directions, || run_connections(path, ports, &listener))?;
            // On one host, both directions count every packet.
            let counts = if trip == Trip::Local { &counts[..1] } else { &counts[..] };
            for host in counts.chunks(2) {
                let [fast, slow] = [0, 1].map(|path| host.iter().map(|counts| counts[path]).sum::<u64>());
                ensure!(fast >= 3 * CONNECTIONS, "{counts:?}");
                ensure!((6 * CONNECTIONS..7 * CONNECTIONS).contains(&slow), "{counts:?}");
            }
            Ok(())
        })?;

        let family = if path.address.is_ipv4() { "ipv4" } else { "ipv6" };
        let query = format!("-L -f {family} -p tcp --reply-port-src {}", ports.listening);
        wait_for("closed conntrack entries", SOON, || {
            let listing = trips.host().run("conntrack", &query)?;
            let entries: Vec<&str> = listing.ok()?.lines().collect();
            ensure!(entries.len() as u64 >= CONNECTIONS / 2, "{listing}");
            let open =
                entries.iter().find(|entry| !entry.contains("TIME_WAIT") || !entry.contains("[ASSURED]"));
            ensure!(open.is_none(), "{trip:?}: {open:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Opens one connection after the other, exchanges 1,000 bytes in each direction, and closes it.
fn run_connections(path: Path<'_>, ports: Ports, listener: &TcpListener) -> Result<()> {
    let target = ports.dialled.unwrap_or(listener.local_addr()?);
    let run = |_| -> Result<()> {
        let client = TcpStream::connect_timeout(&target, SOON)?;
        let (server, _) = listener.accept()?;
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            to.set_read_timeout(Some(SOON))?;
            from.write_all(&[7; 1000])?;
            to.read_exact(&mut [0; 1000])?;
        }
        Connection { client, server }.close()
    };
    path.from.enter(|| (0..CONNECTIONS).try_for_each(run))?
}

#[test]
fn idle_host_checks_its_observers_before_it_resumes_and_handles_resets() -> Result<()> {
    const ROUND_TRIPS: u64 = 50;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let (host, path) = (&fabric.hosts[A].ns, testbed.path(A, B));
    let directions = through(&testbed.nodes);
    let [connection, reset] = [Connection::open(path)?, Connection::open(path)?];
    wait_taken(&directions, || connection.exchange(1 << 20).and(reset.exchange(1 << 20)))?;

    // The attempts are repeated, because a probe or a router solicitation may keep a host active.
    wait_for("the first packets to wake overlayd", SOON, || {
        sleep(IDLE_AFTER);
        let counts = counts_during(&directions, || for_a_second(|| connection.exchange(100)))?;
        ensure!(counts.iter().all(|[fast, slow]| fast > slow), "{counts:?}");
        Ok(())
    })?;

    // An active host would notice the capture only with its next poll.
    wait_for("a capture that misses nothing", SOON, || {
        sleep(IDLE_AFTER);
        let mut capture = Observer::start(Kind::Capture(Some("docker0")), host, "")?;
        (0..ROUND_TRIPS).try_for_each(|_| connection.exchange(100))?;
        let packets = capture.packets()?;
        ensure!(packets >= 2 * ROUND_TRIPS, "{packets} packets were captured");
        Ok(())
    })?;

    sleep(IDLE_AFTER);
    let port = reset.server.local_addr()?.port();
    reset.reset()?;
    for host in &fabric.hosts {
        wait_entry_expires_soon(&host.ns, path.address, port).context("after a reset on an idle host")?;
    }
    Ok(())
}
