//! Tests that a RST with a wrong sequence number does as little harm with the fast path as without it.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use etherparse::PacketBuilder;
use nix::sys::signal::Signal;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{through, wait_taken};
use weft_tests::flows::Ports;
use weft_tests::flows::connection::Connection;
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, KERNEL, RUST, Testbed, VXLAN};
use weft_tests::trips::{Family, Trip, Trips};

use crate::fast_path_rules::{conntrack_entry, wait_entry_expires_soon, wait_entry_lasts_days};

#[test]
fn connection_keeps_its_entries_until_a_reset_is_valid() -> Result<()> {
    for flags in [KERNEL, RUST] {
        let fabric = Fabric::new(&HOSTS[..2])?;
        let trips = Trips::new(&fabric, VXLAN, flags)?;

        // A RST with another TTL than the sender's 64 has its own flow entry.
        for (family, ttl) in [(Family::V4, 64), (Family::V6, 30)] {
            let (path, ports) = trips.open(Trip::Service, family)?;
            let connection = Connection::at(path, ports)?;
            connection.exchange(1 << 20)?;
            if flags == RUST {
                wait_taken(&through(&trips.testbed.nodes), || connection.exchange(1 << 20))?;
            }

            send_stray_reset(path.from, &connection.client, ttl)?;
            #[expect(clippy::disallowed_methods, reason = "the flow entries expire in real time")]
            connection.exchange_until(Instant::now() + Duration::from_millis(1500))?;
            for host in &fabric.hosts {
                wait_entry_lasts_days(&host.ns, path.address, ports.listening)
                    .with_context(|| format!("{family:?} with {flags:?}"))?;
            }

            // An idle connection sends no packet that would restore its timeout.
            if flags == RUST {
                send_stray_reset(path.from, &connection.client, ttl)?;
                for host in &fabric.hosts {
                    wait_entry_lasts_days(&host.ns, path.address, ports.listening).context("while idle")?;
                }
            }

            connection.exchange(1000)?;
            connection.reset()?;
            for host in &fabric.hosts {
                wait_entry_expires_soon(&host.ns, path.address, ports.listening)?;
            }
        }
    }
    Ok(())
}

#[test]
fn reset_that_is_handled_late_spares_a_connection_that_has_closed_in_order() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let address = testbed.path(A, B).address;
    let open = |listening| Connection::at(testbed.path(A, B), Ports { listening, ..Ports::default() });
    let (closed, reset) = (open(81)?, open(82)?);
    wait_taken(&through(&testbed.nodes), || closed.exchange(1 << 20).and(reset.exchange(1 << 20)))?;

    testbed.nodes[A].process()?.signal(Signal::SIGSTOP)?;
    send_stray_reset(&testbed.containers[A].ns, &closed.client, 64)?;
    closed.close()?;
    reset.reset()?;
    testbed.nodes[A].process()?.signal(Signal::SIGCONT)?;

    // overlayd handles both resets at once.
    let host = &fabric.hosts[A].ns;
    wait_entry_expires_soon(host, address, 82)?;
    let (state, seconds) = conntrack_entry(host, address, 81)?;
    ensure!(state == "TIME_WAIT", "{state} for {seconds} s");
    Ok(())
}

/// Sends a RST with the addresses and ports of `end`, and an arbitrary sequence number.
fn send_stray_reset(namespace: &Namespace, end: &TcpStream, ttl: u8) -> Result<()> {
    let (from, to) = (end.local_addr()?, end.peer_addr()?);
    let (family, headers) = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            (AddressFamily::Inet, PacketBuilder::ipv4(from.octets(), to.octets(), ttl))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            (AddressFamily::Inet6, PacketBuilder::ipv6(from.octets(), to.octets(), ttl))
        }
        _ => bail!("{from} and {to} have different families"),
    };
    let mut packet = Vec::new();
    headers.tcp(from.port(), to.port(), 12_345, 0).rst().write(&mut packet, &[])?;

    let raw = namespace
        .enter(|| socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw))??;
    let destination = SockaddrStorage::from(SocketAddr::new(to.ip(), 0));
    socket::sendto(raw.as_raw_fd(), &packet, &destination, MsgFlags::empty())?;
    Ok(())
}
