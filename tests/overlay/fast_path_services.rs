//! Tests the eBPF fast path for traffic through Kubernetes-style Services (NAT), and between the containers
//! of one host.

use std::io::{ErrorKind, Read, Write};
use std::slice;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use weft_tests::fabric::{Fabric, HOSTS, NIC_LIKE_OFFLOADS};
use weft_tests::fast_path::{counts_during, in_a_second, sent_by, wait_listed, wait_taken};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{FlowOptions, SAMPLE_SIZE, StampedFlow, wait_for_arrivals};
use weft_tests::flows::udp::{SocketPair, datagrams};
use weft_tests::flows::{Path, Ports};
use weft_tests::testbed::{A, B, HOST_GW, RUST, VXLAN, WIREGUARD};
use weft_tests::trips::Trip::{
    self, Direct, Hairpin, Local, LocalService, Masqueraded, Outside, Published, Service,
};
use weft_tests::trips::{CHECKSUM_AT_SOURCE, CHECKSUM_ON_ARRIVAL, Family, Trips, with_both_families};
use weft_tests::wait::{SOON, wait_for};

use crate::fast_path::check_fast_path_at;
use crate::fast_path_rules::{conntrack_entry, iptables_dual_stack, wait_entry_expires_soon};

#[test]
fn services_use_the_fast_path_with_vxlan() -> Result<()> {
    check_with_each_offload(VXLAN, &[Service, Masqueraded])
}

#[test]
fn services_use_the_fast_path_with_host_gw() -> Result<()> {
    check_with_each_offload(HOST_GW, &[Service])
}

#[test]
fn services_use_the_fast_path_with_wireguard() -> Result<()> {
    check_with_each_offload(WIREGUARD, &[Service])
}

#[test]
fn containers_of_one_host_use_the_fast_path() -> Result<()> {
    check_with_each_offload(VXLAN, &[Local, LocalService])
}

/// Checks that the `chosen` kinds of traffic take the fast path with each offload setting. NAT must update
/// both kinds of checksum: a partial one that is offloaded to the NIC, and a complete one.
fn check_with_each_offload(backend: &str, chosen: &[Trip]) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, backend, RUST)?;
    for (offloads, [begin, end]) in
        [("tso on", CHECKSUM_ON_ARRIVAL), (NIC_LIKE_OFFLOADS, CHECKSUM_AT_SOURCE), ("tx off", ["", ""])]
    {
        fabric.set_offloads(offloads)?;
        trips.containers().iter().try_for_each(|container| container.ns.sh(begin))?;
        for (trip, family) in with_both_families(chosen) {
            let (path, ports) = trips.open(trip, family)?;
            let seen = check_fast_path_at(path, ports, &trips.directions(trip))
                .with_context(|| format!("{trip:?}, {family:?}, links with {offloads}"))?;
            let keeps_source = matches!(trip, Service | Local | LocalService);
            ensure!(
                (seen == family.address_of(&trips.testbed.containers[A])) == keeps_source,
                "{trip:?}: the receiver sees the source {seen}"
            );
        }
        trips.containers().iter().try_for_each(|container| container.ns.sh(end))?;
    }
    Ok(())
}

/// The programs remember which destinations are external, and must notice when that changes.
#[test]
fn external_address_that_becomes_a_service_uses_the_fast_path() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    drop(trips.testbed.flows_on_the_fast_path(FlowOptions::default())?);
    for family in [Family::V4, Family::V6] {
        let (outside, ports) = trips.open(Outside, family)?;
        check_fast_path_at(outside, Ports { source: 20_000, ..ports }, &[])?;
        let service = trips.path(Service, family);
        let ports =
            Ports { source: 20_001, dialled: Some((outside.address, ports.listening).into()), ..ports };
        trips.add_dnat(service, ports)?;
        check_fast_path_at(service, ports, &trips.directions(Service))?;
    }
    Ok(())
}

fn wait_flows_on_fast_path(trips: &Trips<'_>, flows: &[StampedFlow]) -> Result<()> {
    wait_taken(&[sent_by(&trips.testbed.nodes[A])], || wait_for_arrivals(flows))
}

fn wait_connection_on_fast_path(trips: &Trips<'_>, trip: Trip, connection: &Connection) -> Result<()> {
    wait_taken(&trips.directions(trip), || (0..SAMPLE_SIZE).try_for_each(|_| connection.exchange(10_000)))
}

fn delete_conntrack_entries(trips: &Trips<'_>, protocol: &str, ports: Ports) -> Result<()> {
    let service = ports.dialled.context("no Service")?;
    trips.host().sh(&format!("conntrack -D -p {protocol} -d {} --dport {}", service.ip(), service.port()))
}

/// When an endpoint is removed, kube-proxy changes its rule and then deletes the conntrack entries.
#[test]
#[expect(clippy::disallowed_methods, reason = "the flow runs in real time")]
fn flow_keeps_its_endpoint_until_its_conntrack_entry_is_deleted() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    for (old, new, family) in [(Service, LocalService, Family::V4), (LocalService, Service, Family::V6)] {
        let (path, ports) = trips.open(old, family)?;
        let next = trips.path(new, family);
        let connection = Connection::at(path, ports)?;
        let flow = StampedFlow::with_options(path, FlowOptions { ports, ..FlowOptions::default() })?;
        let successor = SocketPair::at(next, Ports { source: 0, ..ports })?.with_long_timeout()?.receiver;
        trips.add_dnat(next, ports)?;
        flow.arrivals_after(in_a_second())?;
        wait_flows_on_fast_path(&trips, slice::from_ref(&flow))?;
        wait_connection_on_fast_path(&trips, old, &connection)?;

        ["udp", "tcp"].iter().try_for_each(|protocol| delete_conntrack_entries(&trips, protocol, ports))?;
        flow.check_blocked_after(in_a_second())?;
        // The new endpoint does not know the connection.
        (&connection.client).write_all(b"?")?;
        let answer = (&connection.client).read(&mut [0]).map_err(|error| error.kind());
        ensure!(answer == Err(ErrorKind::ConnectionReset), "{family:?}: {answer:?} instead of a reset");
        (0..SAMPLE_SIZE).try_for_each(|_| successor.recv(&mut [0]).map(drop))?;
        // Receiving would not wait for new datagrams, because earlier ones are queued.
        wait_taken(&[sent_by(&trips.testbed.nodes[A])], || flow.wait_sent_after(Instant::now()))?;
    }
    Ok(())
}

#[test]
fn client_port_can_be_reused_immediately_for_another_endpoint() -> Result<()> {
    // The server closes first, so that TIME_WAIT is on its side.
    check_port_reuse(
        |connection| Connection { client: connection.server, server: connection.client }.close(),
        false,
    )
}

/// Reconnects only after the conntrack entry has been closed. An earlier SYN is held back for up to a
/// second, which `tests/machines/fast_path.sh` tests on virtual time.
#[test]
fn client_port_can_be_reused_after_a_reset() -> Result<()> {
    check_port_reuse(Connection::reset, true)
}

fn check_port_reuse(end: fn(Connection) -> Result<()>, has_resets: bool) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    for family in [Family::V4, Family::V6] {
        let (_, mut ports) = trips.open(Service, family)?;
        for trip in [Service, Service, LocalService, LocalService, Service] {
            let path = trips.path(trip, family);
            ports.listening += 100;
            trips.add_dnat(path, ports)?;
            let connection =
                wait_for("the client's port to be free", SOON, || match Connection::at(path, ports) {
                    Err(error) if error.downcast_ref() == Some(&Errno::EADDRNOTAVAIL) => Err(error),
                    outcome => Ok(outcome),
                })??;
            wait_connection_on_fast_path(&trips, trip, &connection)
                .with_context(|| format!("{trip:?}, {ports:?}"))?;
            end(connection)?;
            if has_resets {
                wait_entry_expires_soon(trips.host(), path.address, ports.listening)?;
            }
        }
    }
    // An endpoint would have answered a misdirected packet with a reset.
    for container in trips.containers() {
        let out = container.ns.run("nstat", "-as TcpOutRsts")?;
        ensure!(has_resets || !out.ok()?.contains("Rsts"), "{out}");
    }
    Ok(())
}

#[test]
fn reset_from_either_side_closes_the_conntrack_entry_of_a_nat_connection() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    iptables_dual_stack(trips.host(), "-I DOCKER-USER -m conntrack --ctstate INVALID -j DROP")?;
    let mut ended = Vec::new();
    for (trip, family) in with_both_families(&[Service, Masqueraded, LocalService, Published, Outside]) {
        for by in ["client", "server"] {
            let (path, ports) = trips.open(trip, family)?;
            let mut connection = Connection::at(path, ports)?;
            let name = format!("{trip:?}, {family:?}, by the {by}");
            if matches!(trip, Published | Outside) {
                connection.exchange(1 << 20).context(name.clone())?;
            } else {
                wait_connection_on_fast_path(&trips, trip, &connection).context(name.clone())?;
            }
            conntrack_entry(trips.host(), path.address, ports.listening)?;
            if by == "server" {
                std::mem::swap(&mut connection.client, &mut connection.server);
            }
            connection.reset().context(name.clone())?;
            ended.push((path.address, ports.listening, name));
        }
    }
    ended.into_iter().try_for_each(|(address, port, name)| {
        wait_entry_expires_soon(trips.host(), address, port).context(name)
    })
}

fn start_flows(trips: &Trips<'_>, chosen: &[Trip]) -> Result<Vec<StampedFlow>> {
    let start = |(trip, family)| {
        let (path, ports) = trips.open(trip, family)?;
        StampedFlow::with_options(path, FlowOptions { ports, ..FlowOptions::default() })
    };
    with_both_families(chosen).map(start).collect()
}

fn check_blocked(flows: &[StampedFlow]) -> Result<()> {
    let moment = in_a_second();
    flows.iter().try_for_each(|flow| flow.check_blocked_after(moment))
}

#[test]
fn isolation_between_containers_of_one_host_applies_within_a_second() -> Result<()> {
    // The rule that dockerd adds with `--icc=false`.
    const NO_ICC: &str = "DOCKER-USER -i docker0 -o docker0 -j DROP";
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    let flows = start_flows(&trips, &[Local, LocalService])?;
    wait_flows_on_fast_path(&trips, &flows)?;
    iptables_dual_stack(trips.host(), &format!("-I {NO_ICC}"))?;
    check_blocked(&flows).context("by a rule")?;
    iptables_dual_stack(trips.host(), &format!("-D {NO_ICC}"))?;
    wait_flows_on_fast_path(&trips, &flows)?;
    for container in &trips.containers()[..2] {
        trips.host().sh(&format!("bridge link set dev {} isolated on", container.port()))?;
    }
    check_blocked(&flows).context("by isolated ports")
}

#[test]
fn container_reaches_itself_through_a_service_only_in_hairpin_mode() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    drop(trips.testbed.flows_on_the_fast_path(FlowOptions::default())?);
    trips.testbed.containers[A].ns.sh(CHECKSUM_ON_ARRIVAL[0])?;
    for (trip, family) in with_both_families(&[Hairpin]) {
        let (path, ports) = trips.open(trip, family)?;
        check_fast_path_at(path, ports, &[])?;
    }
    let flows = start_flows(&trips, &[Hairpin])?;
    wait_for_arrivals(&flows)?;
    trips.host().sh(&format!("bridge link set dev {} hairpin off", trips.testbed.containers[A].port()))?;
    check_blocked(&flows)
}

#[test]
fn fast_and_slow_path_counters_count_each_container_packet_once() -> Result<()> {
    const PACKETS: usize = 300;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    wait_flows_on_fast_path(&trips, &start_flows(&trips, &[Direct])?)?;
    wait_taken(&trips.directions(Local), || datagrams(trips.path(Local, Family::V4), [64; SAMPLE_SIZE]))?;
    let check_counted = |name: &str, times: usize, traffic: &dyn Fn() -> Result<()>| {
        let counts = counts_during(&trips.directions(Local), traffic)?;
        let minimum = (times * PACKETS) as u64;
        // IPv6 sends a few packets of its own.
        let is_right =
            counts.iter().all(|paths| (minimum..minimum + 100).contains(&paths.iter().sum::<u64>()));
        ensure!(is_right, "{name}: {counts:?} for {minimum} packets each way");
        Ok(())
    };
    for (trip, family) in with_both_families(&Trip::ALL) {
        let (path, ports) = trips.open(trip, family)?;
        let times = if matches!(trip, Local | LocalService | Hairpin) { 2 } else { 1 };
        check_counted(&format!("{trip:?}, {family:?}"), times, &|| {
            SocketPair::at(path, ports)?.with_long_timeout()?.exchange([64; PACKETS])
        })?;
    }
    let own = &trips.testbed.containers[A].ns;
    let to_host = Path { from: own, to: trips.host(), address: HOSTS[A].into() };
    check_counted("to the host", 1, &|| datagrams(to_host, [64; PACKETS]))?;
    for path in trips.testbed.paths(A, B) {
        check_counted("ICMP", 1, &|| {
            own.sh(&format!("ping -qfc {PACKETS} -w {} {}", SOON.as_secs(), path.address))
        })?;
    }

    let port = trips.testbed.containers[A].port();
    trips.host().sh(&format!("tc qdisc add dev {port} root pfifo limit 1000"))?;
    wait_listed(&trips.testbed.nodes[A], "shaped_ports", &port)?;
    for (trip, times) in [(Direct, 1), (Local, 2)] {
        check_counted(&format!("{trip:?}, from a port with a queue"), times, &|| {
            datagrams(trips.path(trip, Family::V4), [64; PACKETS])
        })?;
    }
    // The port sees a TCP stream as a few large GSO packets, but every segment must be counted.
    let stream = Connection::open(trips.path(Direct, Family::V4))?;
    let counts = counts_during(&trips.directions(Local), || stream.exchange(1450 * PACKETS * 10))?;
    ensure!(counts.iter().all(|[_, slow_path]| *slow_path > 9 * PACKETS as u64), "a stream: {counts:?}");
    Ok(())
}
