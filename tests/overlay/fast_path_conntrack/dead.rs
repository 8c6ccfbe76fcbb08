//! Tests that overlayd releases the conntrack entries of dead connections, and of no others.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::in_a_second;
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::nodes::Node;
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::testbed::{A, B, KERNEL, RUST, Testbed, VXLAN, VXLAN_EXTERNAL};
use weft_tests::trips::{Trips, with_both_families};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::faults::{TINY_CACHE, during_churn};
use super::player::FAULT_RULES;
use super::stray_reset::send_stray_reset;
use super::{CLOSE_SECONDS, TRIPS};
use crate::fast_path_rules::{conntrack_entry, wait_entry_lasts_days};

#[test]
fn entry_is_released_when_the_socket_gives_up_on_a_vanished_client() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN_EXTERNAL, TINY_CACHE)?;
    fabric.outside.nft(FAULT_RULES)?;
    trips.containers().iter().try_for_each(|container| container.ns.nft(FAULT_RULES))?;

    let open = |(trip, family)| {
        let (path, ports) = trips.open(trip, family)?;
        let connection = Connection::at(path, ports)?;
        connection.exchange(100_000)?;
        Ok((path, ports, connection))
    };
    let doomed = with_both_families(&TRIPS).map(open).collect::<Result<Vec<_>>>()?;
    let idle = with_both_families(&TRIPS).map(open).collect::<Result<Vec<_>>>()?;

    during_churn(&trips.testbed, || {
        wait_for_pass(&[trips.host()], trips.testbed.path(A, B))?;

        let mut servers = Vec::new();
        for (path, ports, Connection { client, mut server }) in doomed {
            path.from.nft(&format!("add element inet faults vanished {{ {} }}", ports.source))?;
            close_silently(client)?;
            setsockopt(&server, sockopt::TcpUserTimeout, &1000)?;
            server.write_all(b"anybody there?")?;
            servers.push((path, ports, server));
        }
        for (path, ports, mut server) in servers {
            let outcome = server.read(&mut [0]).map_err(|error| error.kind());
            ensure!(outcome == Err(ErrorKind::TimedOut), "{outcome:?} at {ports:?}");
            wait_for("the release of the entry", TIMEOUT, || {
                let entry = conntrack_entry(trips.host(), path.address, ports.listening).ok();
                ensure!(
                    entry.as_ref().is_none_or(|(_, seconds)| *seconds <= CLOSE_SECONDS),
                    "{entry:?} at {ports:?}"
                );
                Ok(())
            })?;
        }
        Ok(())
    })?;

    for (path, ports, connection) in idle {
        wait_entry_lasts_days(trips.host(), path.address, ports.listening)?;
        connection.exchange(1000)?;
    }
    Ok(())
}

#[test]
fn hidden_socket_keeps_its_entry_and_releases_continue_on_the_kernel_path() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[B].ns;

    // As with a sidecar, the server's socket has another port than the host sees.
    let path = testbed.path(A, B);
    let address = path.address;
    path.to.sh("iptables -t nat -A PREROUTING -p tcp --dport 80 -j REDIRECT --to-ports 15006")?;
    let _sidecar = run_process_in(path.to)?;
    let listener = path.to.enter(|| TcpListener::bind((address, 15_006)))??;
    let client = path.from.enter(|| TcpStream::connect((address, 80)))??;
    let hidden = Connection { client, server: listener.accept()?.0 };
    hidden.exchange(100_000)?;

    for flags in [RUST, KERNEL] {
        testbed.nodes[B].stop()?;
        testbed.nodes[B].start_with(flags)?;
        wait_for_pass(&[host], testbed.path(A, B)).with_context(|| format!("with {flags:?}"))?;

        let (state, seconds) = conntrack_entry(host, address, 80)?;
        ensure!(seconds > 400_000, "{state} for {seconds} s with {flags:?}");

        // Without a socket, only the next packets show that a RST was wrong.
        send_stray_reset(&testbed.containers[A].ns, &hidden.client, 64)?;
        hidden.exchange_until(in_a_second())?;
        hidden.exchange_until(in_a_second())?;
        wait_entry_lasts_days(host, address, 80).with_context(|| format!("after a RST with {flags:?}"))?;
    }
    hidden.exchange(1000)
}

#[test]
fn entry_whose_socket_no_pass_has_seen_is_released_unless_the_container_may_hide_it() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let hosts = [&fabric.hosts[A].ns, &fabric.hosts[B].ns];
    let _processes = [run_process_in(&testbed.containers[A].ns)?, run_process_in(&testbed.containers[B].ns)?];
    let address = testbed.path(A, B).address;
    let at = |listening| Ports { listening, ..Ports::default() };
    let unseen_death = |testbed: &mut Testbed<'_>, port| {
        testbed.nodes.iter_mut().try_for_each(Node::kill9)?;
        let Connection { client, server } = Connection::at(testbed.path(A, B), at(port))?;
        close_silently(client)?;
        close_silently(server)?;
        testbed.nodes.iter_mut().try_for_each(Node::start)?;
        wait_for_pass(&hosts, testbed.path(A, B))
    };

    // A lookup does not find a socket that is bound to a device.
    let bound = Connection::at(testbed.path(A, B), at(7000))?;
    for socket in [&bound.client, &bound.server] {
        setsockopt(socket, sockopt::BindToDevice, &"eth0".into())?;
    }
    unseen_death(&mut testbed, 7001)?;
    for host in hosts {
        wait_entry_lasts_days(host, address, 7000)?;
        let (state, seconds) = conntrack_entry(host, address, 7001)?;
        ensure!(seconds <= 125, "{state} for {seconds} s");
    }
    bound.exchange(1000)?;

    // A's container has a nested network, and B's has forwarded a packet.
    testbed.containers[A].ns.ip("link add nested up type bridge")?;
    let router = &testbed.containers[B].ns;
    router.sysctl("net/ipv4/ip_forward", "1")?;
    router.sh(&format!("iptables -t nat -A PREROUTING -p udp --dport 9 -j DNAT --to {}", HOSTS[B]))?;
    testbed.containers[A].ns.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(&[0], (address, 9)))??;
    unseen_death(&mut testbed, 7002)?;
    hosts.iter().try_for_each(|host| wait_entry_lasts_days(host, address, 7002))
}

/// Gives a namespace a process, as every real container has.
fn run_process_in(namespace: &Namespace) -> Result<Process> {
    let mut command = namespace.command("sleep")?;
    command.arg("3600");
    Process::spawn("sleep", command, std::path::Path::new("/dev/null"))
}

/// Closes a socket without sending a packet, as the kernel does when it gives up on the peer.
pub(super) fn close_silently(socket: TcpStream) -> Result<()> {
    setsockopt(&socket, sockopt::TcpRepair, &1)?;
    drop(socket);
    Ok(())
}

/// Waits until overlayd on these hosts has seen the sockets that exist now. The proof is that it releases the
/// entry of a newer connection.
pub(super) fn wait_for_pass(hosts: &[&Namespace], path: Path<'_>) -> Result<()> {
    let mut connections =
        (0..TIMEOUT.as_secs()).map(|_| Connection::open(path)).collect::<Result<Vec<_>>>()?;
    let port = |connection: &Connection| Ok(connection.server.local_addr()?.port());
    let ports = connections.iter().map(port).collect::<Result<Vec<_>>>()?;

    let mut waiting = hosts.to_vec();
    wait_for("a pass over conntrack", TIMEOUT, || {
        // Nothing announces a pass, so one connection dies each second.
        let Connection { client, server } = connections.pop().context("no connection is left")?;
        close_silently(client)?;
        close_silently(server)?;
        sleep(Duration::from_secs(1));

        let mut rest = Vec::new();
        for host in &waiting {
            let entries = established_entries(host)?;
            let is_kept = |port: &u16| entries.iter().any(|entry| entry.0 == *port && entry.1 > 3600);
            if ports[connections.len()..].iter().all(is_kept) {
                rest.push(*host);
            }
        }
        waiting = rest;
        ensure!(waiting.is_empty(), "no entry was released");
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
