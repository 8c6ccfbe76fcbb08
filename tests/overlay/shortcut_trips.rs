//! Tests the eBPF fast path for traffic through Kubernetes-style Services (NAT), between the containers of
//! one host, and to and from external addresses.

use std::io::{ErrorKind, Read, Write};
use std::slice;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use weft_tests::fabric::{AS_CARDS, Fabric, HOSTS};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{ENOUGH, Shape, Stamped, arrive};
use weft_tests::flows::udp::{SocketPair, datagrams};
use weft_tests::flows::{Path, Ports};
use weft_tests::scene::{A, B, HOST_GW, RUST, RUST_OUTSIDE, VXLAN, WIREGUARD};
use weft_tests::shortcut::{counts_during, in_a_second, is_not_taken, sent_by, wait_listed, wait_taken};
use weft_tests::trips::Trip::{
    self, Direct, Hairpin, Local, LocalService, Masqueraded, Outside, Published, Service,
};
use weft_tests::trips::{Family, SUM_AT_SOURCE, SUM_ON_ARRIVAL, Trips, by_both_families};
use weft_tests::wait::{SOON, wait_for};

use crate::shortcut::carries_at;
use crate::shortcut_rules::{rule, runs_out_soon, tracked};

#[test]
fn services_take_it_with_vxlan() -> Result<()> {
    take_it(VXLAN, RUST, &[Service, Masqueraded])
}

#[test]
fn services_take_it_with_host_gw() -> Result<()> {
    take_it(HOST_GW, RUST, &[Service])
}

#[test]
fn services_take_it_with_wireguard() -> Result<()> {
    take_it(WIREGUARD, RUST, &[Service])
}

#[test]
fn containers_of_one_host_take_it() -> Result<()> {
    take_it(VXLAN, RUST, &[Local, LocalService])
}

#[test]
fn the_outside_takes_it_with_the_flag() -> Result<()> {
    take_it(VXLAN, RUST_OUTSIDE, &[Published, Outside])
}

/// Checks that the `chosen` kinds of traffic take the fast path with each offload setting. NAT must update
/// both kinds of checksum: a partial one that is offloaded to the NIC, and a complete one.
fn take_it(backend: &str, flags: &[&str], chosen: &[Trip]) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, backend, flags)?;
    for (cables, [begin, end]) in
        [("tso on", SUM_ON_ARRIVAL), (AS_CARDS, SUM_AT_SOURCE), ("tx off", ["", ""])]
    {
        fabric.offloads(cables)?;
        trips.containers().iter().try_for_each(|it| it.ns.sh(begin))?;
        for (trip, family) in by_both_families(chosen) {
            let (path, ports) = trips.open(trip, family)?;
            let seen = carries_at(path, ports, &trips.passages(trip))
                .with_context(|| format!("{trip:?}, {family:?}, links with {cables}"))?;
            let is_kept = matches!(trip, Service | Local | LocalService);
            ensure!((seen == family.of(&trips.scene.boxes[A])) == is_kept, "{trip:?}: {seen} is seen");
        }
        trips.containers().iter().try_for_each(|it| it.ns.sh(end))?;
    }
    Ok(())
}

#[test]
fn the_outside_does_not_take_it_by_default() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    drop(trips.scene.flows_on_the_shortcut(Shape::default())?);
    for (trip, family) in by_both_families(&[Published, Outside]) {
        let (path, ports) = trips.open(trip, family)?;
        is_not_taken(&trips.passages(trip), || carries_at(path, ports, &[]).map(drop))
            .with_context(|| format!("{trip:?}, {family:?}"))?;
    }
    Ok(())
}

fn wait_flow_taken(trips: &Trips<'_>, flows: &[Stamped]) -> Result<()> {
    wait_taken(&[sent_by(&trips.scene.nodes[A])], || arrive(flows))
}

fn wait_connection_taken(trips: &Trips<'_>, trip: Trip, connection: &Connection) -> Result<()> {
    wait_taken(&trips.passages(trip), || (0..ENOUGH).try_for_each(|_| connection.exchange(10_000)))
}

fn forget(trips: &Trips<'_>, protocol: &str, ports: Ports) -> Result<()> {
    let service = ports.dialled.context("no Service")?;
    trips.host().sh(&format!("conntrack -D -p {protocol} -d {} --dport {}", service.ip(), service.port()))
}

/// When an endpoint is removed, kube-proxy changes its rule and then deletes the conntrack entries.
#[test]
#[expect(clippy::disallowed_methods, reason = "the flow runs in real time")]
fn a_flow_stays_with_its_endpoint_as_long_as_its_entry() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    for (old, new, family) in [(Service, LocalService, Family::V4), (LocalService, Service, Family::V6)] {
        let ((path, ports), next) = (trips.open(old, family)?, trips.path(new, family));
        let connection = Connection::at(path, ports)?;
        let flow = Stamped::shaped(path, Shape { ports, ..Shape::default() })?;
        let successor = SocketPair::at(next, Ports { source: 0, ..ports })?.patient()?.far;
        trips.lead_to(next, ports)?;
        flow.arrivals_after(in_a_second())?;
        wait_flow_taken(&trips, slice::from_ref(&flow))?;
        wait_connection_taken(&trips, old, &connection)?;

        ["udp", "tcp"].iter().try_for_each(|protocol| forget(&trips, protocol, ports))?;
        flow.is_stopped_after(in_a_second())?;
        // The new endpoint does not know the connection.
        (&connection.near).write_all(b"?")?;
        let answer = (&connection.near).read(&mut [0]).map_err(|error| error.kind());
        ensure!(answer == Err(ErrorKind::ConnectionReset), "{family:?}: {answer:?} instead of a reset");
        (0..ENOUGH).try_for_each(|_| successor.recv(&mut [0]).map(drop))?;
        // Receiving would not wait for new datagrams, because earlier ones are queued.
        wait_taken(&[sent_by(&trips.scene.nodes[A])], || flow.wait_sent_after(Instant::now()))?;
    }
    Ok(())
}

#[test]
fn a_clients_port_is_used_again_at_once_for_another_endpoint() -> Result<()> {
    // The server closes first, so that TIME_WAIT is on its side.
    ports_are_used_again(|it| Connection { near: it.far, far: it.near }.close(), false)
}

/// Reconnects only after the conntrack entry has been closed. An earlier SYN is held back for as long as
/// overlayd sends heartbeats, which `tests/machines/shortcut.sh` tests on virtual time.
#[test]
fn a_clients_port_is_used_again_after_a_reset() -> Result<()> {
    ports_are_used_again(Connection::reset, true)
}

fn ports_are_used_again(end: fn(Connection) -> Result<()>, has_resets: bool) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    for family in [Family::V4, Family::V6] {
        let (_, mut ports) = trips.open(Service, family)?;
        for trip in [Service, Service, LocalService, LocalService, Service] {
            let path = trips.path(trip, family);
            ports.listening += 100;
            trips.lead_to(path, ports)?;
            let connection =
                wait_for("the client's port to be free", SOON, || match Connection::at(path, ports) {
                    Err(error) if error.downcast_ref() == Some(&Errno::EADDRNOTAVAIL) => Err(error),
                    outcome => Ok(outcome),
                })??;
            wait_connection_taken(&trips, trip, &connection)
                .with_context(|| format!("{trip:?}, {ports:?}"))?;
            end(connection)?;
            if has_resets {
                runs_out_soon(trips.host(), path.address, ports.listening)?;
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
fn a_reset_from_either_end_ends_the_entry_of_a_translated_connection() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST_OUTSIDE)?;
    rule(trips.host(), "-I DOCKER-USER -m conntrack --ctstate INVALID -j DROP")?;
    let mut ended = Vec::new();
    for (trip, family) in by_both_families(&[Service, Masqueraded, LocalService, Published, Outside]) {
        for by in ["client", "server"] {
            let (path, ports) = trips.open(trip, family)?;
            let (mut connection, name) =
                (Connection::at(path, ports)?, format!("{trip:?}, {family:?}, by the {by}"));
            wait_connection_taken(&trips, trip, &connection).context(name.clone())?;
            tracked(trips.host(), path.address, ports.listening)?;
            if by == "server" {
                std::mem::swap(&mut connection.near, &mut connection.far);
            }
            connection.reset().context(name.clone())?;
            ended.push((path.address, ports.listening, name));
        }
    }
    ended
        .into_iter()
        .try_for_each(|(address, port, name)| runs_out_soon(trips.host(), address, port).context(name))
}

fn start_flows(trips: &Trips<'_>, chosen: &[Trip]) -> Result<Vec<Stamped>> {
    let start = |(trip, family)| {
        let (path, ports) = trips.open(trip, family)?;
        Stamped::shaped(path, Shape { ports, ..Shape::default() })
    };
    by_both_families(chosen).map(start).collect()
}

fn are_stopped(flows: &[Stamped]) -> Result<()> {
    let moment = in_a_second();
    flows.iter().try_for_each(|flow| flow.is_stopped_after(moment))
}

#[test]
fn containers_of_one_host_are_kept_apart_within_a_second() -> Result<()> {
    // The rule that dockerd adds with `--icc=false`.
    const NO_ICC: &str = "DOCKER-USER -i docker0 -o docker0 -j DROP";
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    let flows = start_flows(&trips, &[Local, LocalService])?;
    wait_flow_taken(&trips, &flows)?;
    rule(trips.host(), &format!("-I {NO_ICC}"))?;
    are_stopped(&flows).context("by a rule")?;
    rule(trips.host(), &format!("-D {NO_ICC}"))?;
    wait_flow_taken(&trips, &flows)?;
    for container in &trips.containers()[..2] {
        trips.host().sh(&format!("bridge link set dev {} isolated on", container.port()))?;
    }
    are_stopped(&flows).context("by isolated ports")
}

#[test]
fn a_container_reaches_itself_through_a_service_while_its_port_allows_it() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    drop(trips.scene.flows_on_the_shortcut(Shape::default())?);
    trips.scene.boxes[A].ns.sh(SUM_ON_ARRIVAL[0])?;
    for (trip, family) in by_both_families(&[Hairpin]) {
        let (path, ports) = trips.open(trip, family)?;
        carries_at(path, ports, &[])?;
    }
    let flows = start_flows(&trips, &[Hairpin])?;
    arrive(&flows)?;
    trips.host().sh(&format!("bridge link set dev {} hairpin off", trips.scene.boxes[A].port()))?;
    are_stopped(&flows)
}

#[test]
fn the_share_counts_each_packet_of_the_containers_once() -> Result<()> {
    const PACKETS: usize = 300;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let trips = Trips::new(&fabric, VXLAN, RUST)?;
    wait_flow_taken(&trips, &start_flows(&trips, &[Direct])?)?;
    wait_taken(&trips.passages(Local), || datagrams(trips.path(Local, Family::V4), [64; ENOUGH]))?;
    let are_counted = |name: &str, times: usize, traffic: &dyn Fn() -> Result<()>| {
        let (counts, least) = (counts_during(&trips.passages(Local), traffic)?, (times * PACKETS) as u64);
        // IPv6 sends a few packets of its own.
        let is_right = counts.iter().all(|ways| (least..least + 100).contains(&ways.iter().sum::<u64>()));
        ensure!(is_right, "{name}: {counts:?} for {least} packets each way");
        Ok(())
    };
    for (trip, family) in by_both_families(&Trip::ALL) {
        let (path, ports) = trips.open(trip, family)?;
        let times = if matches!(trip, Local | LocalService | Hairpin) { 2 } else { 1 };
        are_counted(&format!("{trip:?}, {family:?}"), times, &|| {
            SocketPair::at(path, ports)?.patient()?.exchange([64; PACKETS])
        })?;
    }
    let own = &trips.scene.boxes[A].ns;
    let to_host = Path { from: own, to: trips.host(), address: HOSTS[A].into() };
    are_counted("to the host", 1, &|| datagrams(to_host, [64; PACKETS]))?;
    for path in trips.scene.paths(A, B) {
        are_counted("ICMP", 1, &|| {
            own.sh(&format!("ping -qfc {PACKETS} -w {} {}", SOON.as_secs(), path.address))
        })?;
    }

    let port = trips.scene.boxes[A].port();
    trips.host().sh(&format!("tc qdisc add dev {port} root pfifo limit 1000"))?;
    wait_listed(&trips.scene.nodes[A], "shaped_ports", &port)?;
    for (trip, times) in [(Direct, 1), (Local, 2)] {
        are_counted(&format!("{trip:?}, from a port with a queue"), times, &|| {
            datagrams(trips.path(trip, Family::V4), [64; PACKETS])
        })?;
    }
    // The port sees a TCP stream as a few large GSO packets, but every segment must be counted.
    let stream = Connection::open(trips.path(Direct, Family::V4))?;
    let counts = counts_during(&trips.passages(Local), || stream.exchange(1450 * PACKETS * 10))?;
    ensure!(counts.iter().all(|[_, ordinary]| *ordinary > 9 * PACKETS as u64), "a stream: {counts:?}");
    Ok(())
}
