//! Fills the maps of the eBPF fast path, and checks that connections are only slower.

use std::io::{Read as _, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::fast_path::{status, through, wait_listed, wait_taken};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::process::raise_file_limit;
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::trips::{Trip, Trips, with_both_families};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use super::dead::established_entries;
use super::faults::{Daemons, TINY_CACHE, during_churn, while_repeating};
use crate::fast_path_rules::wait_entry_expires_soon;

/// The servers' ports in the tests with many connections. Each has a thread, and its own table of file
/// descriptors.
const PORTS: Range<u16> = 20_000..20_050;

#[test]
fn connections_work_while_the_caches_of_flows_endpoints_and_destinations_are_full() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, TINY_CACHE)?;
    let neighbour = &trips.neighbour;
    let own = neighbour.ipv6.context("no IPv6 address")?.to_bits();
    let remote = trips.testbed.containers[B].ipv6.context("no IPv6 address")?;
    neighbour.ns.sysctl("net/ipv6/ip_nonlocal_bind", "1")?;
    // The host would otherwise fill the neighbour table, which all namespaces share, with these addresses.
    trips.host().sh("ip6tables -t raw -A PREROUTING -p udp --dport 9 -j DROP")?;

    // The maps hold 4,096 endpoints and 1,024 external destinations.
    let fill = || {
        neighbour.ns.enter(|| {
            let outside = UdpSocket::bind("0.0.0.0:0")?;
            for number in 1000..6000_u16 {
                let source = Ipv6Addr::from_bits(own + u128::from(number));
                UdpSocket::bind((source, 0))?.send_to(&[0], (remote, 9))?;
                outside.send_to(&[0], (ROUTER, number))?;
            }
            Ok(())
        })?
    };
    fill()?;

    let exchange = |(trip, family)| {
        let (path, ports) = trips.open(trip, family)?;
        let connection = Connection::at(path, ports)?;
        connection.exchange(1 << 20).with_context(|| format!("{trip:?} over {family:?}"))?;
        connection.close()
    };
    let exchange_all = || with_both_families(&Trip::ALL).try_for_each(exchange);
    during_churn(&trips.testbed, || while_repeating(fill, exchange_all))?;

    // The caches recover by themselves.
    let connection = Connection::open(trips.testbed.path(A, B))?;
    wait_taken(&through(&trips.testbed.nodes), || connection.exchange(1 << 20))?;
    drop(connection);
    wait_for("a cache that is no longer full", SOON, || {
        let cache = &status(&trips.testbed.nodes[A])?["flow_cache"];
        ensure!(cache["is_full"] == false, "{cache}");
        ensure!(cache["capacity"] == 64, "{cache}");
        ensure!(cache["full_ms"].as_u64() > Some(0), "{cache}");
        Ok(())
    })
}

#[test]
fn ports_are_reusable_after_more_resets_than_the_programs_can_record() -> Result<()> {
    // The map holds 8,192 resets.
    const EACH: u16 = 200;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = start(&fabric)?;
    let daemons = Daemons::of(&mut testbed)?;
    let path = testbed.path(A, B);

    with_crowd(path, EACH, |crowd| {
        crowd.run(greet)?;
        daemons.signal(Signal::SIGSTOP)?;
        crowd.run(|path, connections| {
            let mut all_ports = Vec::new();
            for Connection { client, server } in connections.drain(..) {
                let [source, listening] = [client.local_addr()?.port(), server.local_addr()?.port()];
                all_ports.push(Ports { source, listening, dialled: None });
                Connection { client, server }.reset()?;
            }
            for ports in all_ports {
                connections.push(Connection::at(path, ports)?);
            }
            Ok(())
        })?;

        // overlayd finds the old resets only now, and must not close the entries of the new connections.
        daemons.signal(Signal::SIGCONT)?;
        // Once it has handled a later reset, it has handled those too.
        let later = Connection::at(path, Ports { listening: 7000, ..Ports::default() })?;
        wait_taken(&through(&testbed.nodes), || later.exchange(1 << 20))?;
        later.reset()?;
        fabric.hosts.iter().try_for_each(|host| wait_entry_expires_soon(&host.ns, path.address, 7000))?;
        check_lasting_entries(&fabric, PORTS.len() * usize::from(EACH))?;
        crowd.run(greet)
    })
}

#[test]
fn hundred_thousand_connections_keep_their_entries_until_their_containers_are_gone() -> Result<()> {
    const EACH: u16 = 2000;
    let total = PORTS.len() * usize::from(EACH);
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = start(&fabric)?;
    let daemons = Daemons::of(&mut testbed)?;
    let path = testbed.path(A, B);

    with_crowd(path, EACH, |crowd| {
        crowd.run(greet)?;
        daemons.signal(Signal::SIGSTOP)?;
        check_lasting_entries(&fabric, total)?;
        daemons.signal(Signal::SIGCONT)?;
        let fast_packets = status(&testbed.nodes[A])?["sent"]["shortcut"].as_u64().unwrap_or(0);
        ensure!(fast_packets > total as u64 / 10, "only {fast_packets} packets have taken the fast path");

        crowd.run(greet)?;
        check_lasting_entries(&fabric, total)?;

        for (host, container) in fabric.hosts.iter().zip(&testbed.containers) {
            host.ns.ip(&format!("link delete {}", container.port()))?;
        }
        wait_for("the release of the entries", TIMEOUT, || {
            thread::sleep(Duration::from_secs(2));
            check_lasting_entries(&fabric, 0)
        })
    })
}

fn start(fabric: &Fabric) -> Result<Testbed<'_>> {
    let testbed = Testbed::ipv4_with_docker(fabric, VXLAN, &[RUST, RUST])?;
    for (node, container) in testbed.nodes.iter().zip(&testbed.containers) {
        wait_listed(node, "ports", &container.port())?;
    }
    Ok(testbed)
}

/// Checks how many of the crowd's connections have an entry that lasts for days, on each host.
fn check_lasting_entries(fabric: &Fabric, expected: usize) -> Result<()> {
    for host in &fabric.hosts {
        let entries = established_entries(&host.ns)?;
        let lasting = entries.iter().filter(|(port, seconds)| PORTS.contains(port) && *seconds > 400_000);
        let count = lasting.count();
        ensure!(count == expected, "{}: {count} entries last for days instead of {expected}", host.address);
    }
    Ok(())
}

/// Exchanges messages after which conntrack has seen data, but not its acknowledgement.
fn greet(_: Path<'_>, connections: &mut Vec<Connection>) -> Result<()> {
    for Connection { client, server } in connections {
        for (mut from, mut to) in [(&*client, &*server), (&*server, &*client)] {
            from.write_all(&[7; 1300])?;
            to.read_exact(&mut [0; 1300])?;
        }
    }
    Ok(())
}

/// An action on the connections of one thread.
type Step = fn(Path<'_>, &mut Vec<Connection>) -> Result<()>;

/// More connections than one table of file descriptors may hold, spread over threads.
struct Crowd(Vec<(mpsc::Sender<Step>, mpsc::Receiver<Result<()>>)>);

impl Crowd {
    /// Runs the step on one thread after the other.
    fn run(&self, step: Step) -> Result<()> {
        for (steps, results) in &self.0 {
            // If the thread has failed, its result is waiting.
            let _ = steps.send(step);
            results.recv().map_err(|_| anyhow!("a thread of the crowd has ended"))??;
        }
        Ok(())
    }
}

/// Opens `each` connections to each of [`PORTS`], and keeps them open during `test`.
fn with_crowd(path: Path<'_>, each: u16, test: impl FnOnce(&Crowd) -> Result<()>) -> Result<()> {
    raise_file_limit()?;
    thread::scope(|scope| {
        let mut crowd = Crowd(Vec::new());
        for port in PORTS {
            let (steps, received_steps) = mpsc::channel::<Step>();
            let (results, received_results) = mpsc::channel();
            scope.spawn(move || match open(path, port, each) {
                Ok(mut connections) => {
                    for step in received_steps {
                        let _ = results.send(step(path, &mut connections));
                    }
                }
                Err(error) => drop(results.send(Err(error))),
            });
            crowd.0.push((steps, received_results));
        }

        // This step waits until all threads have their own tables. They would otherwise copy later
        // descriptors.
        crowd.run(|_, _| Ok(()))?;
        test(&crowd)
    })
}

fn open(path: Path<'_>, port: u16, count: u16) -> Result<Vec<Connection>> {
    unshare(CloneFlags::CLONE_FILES)?;
    let listener = path.to.enter(|| TcpListener::bind((path.address, port)))??;

    let connect = |_| {
        let client = TcpStream::connect_timeout(&listener.local_addr()?, TIMEOUT)?;
        let (server, _) = listener.accept()?;
        client.set_read_timeout(Some(TIMEOUT))?;
        server.set_read_timeout(Some(TIMEOUT))?;
        // This lets a later connection bind the same port.
        setsockopt(&client, sockopt::ReuseAddr, &true)?;
        Ok(Connection { client, server })
    };
    path.from.enter(|| (0..count).map(connect).collect())?
}
