//! A differential test of the eBPF fast path. Two networks, one with `-datapath=kernel` and one with the fast
//! path, get the same random mixture of firewall rules, qdiscs, filters, offloads and routes, and the same
//! traffic. The same packets must arrive in both, and observers such as captures must count as many.
//! `WEFT_FAULT_SEED` seeds the mixtures.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::libc;
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER, ping_with_long_timeout};
use weft_tests::fast_path::{counts_during, for_a_second, status, wait_listed};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{Arrival, prepare, receive_with_header};
use weft_tests::flows::udp::set_option;
use weft_tests::flows::{check_no_checksum_errors, payload_filter};
use weft_tests::ns::Namespace;
use weft_tests::rng::Rng;
use weft_tests::testbed::{A, B, HOST_GW, KERNEL, RUST, VXLAN};
use weft_tests::trips::{CHECKSUM_AT_SOURCE, CHECKSUM_ON_ARRIVAL, Family, Trip, Trips, with_both_families};
use weft_tests::wait::{SOON, wait_for};

use crate::fast_path_observers::{Kind, Observer};

/// The number of changes in each mixture. The empty mixture uses the fast path whatever the seed.
const MIXTURES: [usize; 5] = [0, 3, 4, 6, 8];
/// The number of datagrams compared per flow. Sending them takes over a second, so each flow is revalidated.
const ROUNDS: u8 = 60;
const PACE: Duration = Duration::from_millis(20);
/// The datagram sizes. The last one exceeds the MTU of [`low_mtu_route`].
const SIZES: [usize; 5] = [300, 1, 64, 701, 1350];

#[test]
fn fast_path_matches_the_kernel_with_vxlan() -> Result<()> {
    compare(
        0,
        VXLAN,
        Ipv6::InOverlay,
        &[Kind::Capture(Some("docker0")), Kind::NftablesRule, Kind::ClassOfBridge("flannel.1")],
    )
}

#[test]
fn fast_path_matches_the_kernel_with_host_gw() -> Result<()> {
    compare(
        2,
        HOST_GW,
        Ipv6::InOverlay,
        &[Kind::CaptureOnPort, Kind::ConntrackAccounting, Kind::ClassOfBridge("eth0")],
    )
}

#[test]
fn fast_path_matches_the_kernel_with_ipv6_outside_the_overlay() -> Result<()> {
    compare(
        3,
        VXLAN,
        Ipv6::Outside,
        &[Kind::Capture(None), Kind::Capture(Some("flannel.1")), Kind::IptablesRule],
    )
}

/// Where the containers get their IPv6 addresses from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ipv6 {
    InOverlay,
    Outside,
}

/// Tries the [`MIXTURES`], and then a small mixture beside each kind of observer.
fn compare(test: u64, backend: &str, ipv6: Ipv6, observed: &[Kind]) -> Result<()> {
    let seed: u64 = std::env::var("WEFT_FAULT_SEED").map_or(Ok(1), |text| text.parse())?;
    let fabrics = [Fabric::new(&HOSTS[..2])?, Fabric::new(&HOSTS[..2])?];
    // The source ports of masqueraded flows are compared too.
    let [kernel, fast] = [KERNEL, RUST].map(|flags| [flags, &["-ip-masq-fully-random-disable"]].concat());
    let new = if ipv6 == Ipv6::InOverlay { Trips::new } else { Trips::with_ipv6_outside_the_overlay };
    let networks = [new(&fabrics[0], backend, &kernel)?, new(&fabrics[1], backend, &fast)?];
    // Namespaces that receive mirrored packets must not forward them.
    networks.iter().flat_map(ends).try_for_each(|ns| ns.sysctl("net/ipv4/ip_forward", "0"))?;
    // Add spare containers to both networks, so that the bridges are alike.
    let spares = [spare_containers(&networks[0])?, spare_containers(&networks[1])?];
    // This must come after adding containers, because a change of the bridge's MAC address flushes its
    // neighbour table.
    networks.iter().try_for_each(pin_neighbours)?;
    let mut rng = Rng::new(seed ^ (test << 56));
    let mut fast_path_counts = Vec::new();
    let beside_observers = observed.iter().map(|kind| (1, Some(*kind)));
    for (count, kind) in MIXTURES.map(|count| (count, None)).into_iter().chain(beside_observers) {
        let mut observers = Vec::new();
        if let Some(kind) = kind {
            for trips in &networks {
                observers.push(Observer::start(kind, trips.host(), &trips.testbed.containers[A].port())?);
            }
        }

        let mixture_seed = rng.below(u64::MAX);
        let changes =
            networks.each_ref().map(|trips| mixture(trips, backend, ipv6, Rng::new(mixture_seed), count));
        let scripts: Vec<_> =
            changes[1].iter().map(|(ns, [add, _])| format!("{}: {add}", ns.name())).collect();
        let count = try_mixture(&networks, &spares[1], &changes.concat(), &mut observers, &mut rng);
        observers.into_iter().try_for_each(Observer::stop)?;
        fast_path_counts
            .push(count.with_context(|| {
                format!("WEFT_FAULT_SEED={seed}, {kind:?}, with\n{}", scripts.join("\n"))
            })?);
    }
    eprintln!("packets on the fast path in each mixture: {fast_path_counts:?}");
    ensure!(
        fast_path_counts.iter().filter(|count| **count > 4 * u64::from(ROUNDS)).count() >= 2,
        "the fast path was hardly taken"
    );
    Ok(())
}

/// Returns the namespaces in which flows begin or end: the containers and the external network.
fn ends<'t>(trips: &'t Trips<'_>) -> impl Iterator<Item = &'t Namespace> {
    trips.containers().into_iter().map(|container| &container.ns).chain([&trips.fabric.outside])
}

/// Makes the first host's neighbour entries for its containers permanent. While it revalidates an entry, the
/// kernel sends translated packets through the bridge's own filters, which they otherwise skip, and the two
/// networks would not do so at the same time.
fn pin_neighbours(trips: &Trips<'_>) -> Result<()> {
    for container in [&trips.testbed.containers[A], &trips.neighbour] {
        for address in [Family::V4, Family::V6].map(|family| family.address_of(container)) {
            ping_with_long_timeout(trips.host(), address, 56)?;
            trips.host().ip(&format!("neigh change {address} dev docker0 nud permanent"))?;
        }
    }
    Ok(())
}

/// Adds an idle container to each host.
fn spare_containers(trips: &Trips<'_>) -> Result<Vec<Container>> {
    trips
        .fabric
        .hosts
        .iter()
        .zip(&trips.testbed.containers)
        .map(|(host, first)| host.add_neighbour_at(first, 9))
        .collect()
}

/// Runs `meanwhile`, and waits until each overlayd has processed all earlier changes to its host. The status
/// does not show every change, so a chain is added to a spare port and removed again as a barrier: the scan
/// that no longer finds the chain must have begun after the scan that found it.
fn catch_up(trips: &Trips<'_>, spares: &[Container], meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    let ports = || trips.testbed.nodes.iter().zip(spares.iter().map(Container::port));
    for (node, port) in ports() {
        node.host.ns.sh(&payload_filter::netdev_chain(&port, "ingress")[0])?;
    }
    meanwhile()?;
    for (node, port) in ports() {
        wait_listed(node, "shaped_ports", &port)?;
        node.host.ns.sh(&payload_filter::netdev_chain(&port, "ingress")[1])?;
    }
    ports().try_for_each(|(node, port)| {
        wait_for("overlayd to rescan the ports", SOON, || {
            let status = status(node)?;
            ensure!(!status["shaped_ports"].to_string().contains(&port), "{status}");
            Ok(())
        })
    })
}

/// Applies `changes`, compares what arrives in the two networks, and undoes the changes. `observers` has
/// one for each network, or none. Returns how many packets took the fast path.
fn try_mixture(
    networks: &[Trips<'_>; 2],
    spares: &[Container],
    changes: &[Change<'_>],
    observers: &mut [Observer<'_>],
    rng: &mut Rng,
) -> Result<u64> {
    let mut flows = Vec::new();
    for (trip, family) in with_both_families(&Trip::ALL) {
        let tos = pick(rng, &[0, 0, 2, 8 << 2]);
        flows.push([
            Flow::open(&networks[0], trip, family, tos)?,
            Flow::open(&networks[1], trip, family, tos)?,
        ]);
    }
    // Half of the flows are active while the hosts change, and the others start later.
    rng.shuffle(&mut flows);
    let mut run_half = || flows.iter_mut().step_by(2).flatten().try_for_each(|flow| flow.send(&[0; 1350]));
    (0..5).try_for_each(|_| run_half())?;
    changes.iter().try_for_each(|(ns, [add, _])| ns.sh(add))?;
    if !changes.is_empty() {
        catch_up(&networks[1], spares, || for_a_second(&mut run_half))?;
    }

    let mut read_observers = || observers.iter_mut().map(Observer::packets).collect::<Result<Vec<u64>>>();
    let observed_before = read_observers()?;
    let counts = counts_during(&networks[1].directions(Trip::Direct), || {
        for (round, bytes) in (1..=ROUNDS).zip(SIZES.iter().cycle()) {
            let mut datagram = vec![if round % 7 == 0 { payload_filter::BANNED } else { round }; *bytes];
            datagram[0] = round;
            flows.iter_mut().flatten().try_for_each(|flow| flow.send(&datagram))?;
            thread::sleep(PACE);
        }
        Ok(())
    })?;
    let observed = read_observers()?;
    if let ([kernel_before, rust_before], [kernel, rust]) = (&observed_before[..], &observed[..]) {
        let [kernel, rust] = [kernel.saturating_sub(*kernel_before), rust.saturating_sub(*rust_before)];
        eprintln!("an observer has counted {kernel} packets with kernel, and {rust} with rust");
        // A few packets are in flight, or belong to overlayd's probes.
        ensure!(
            rust + u64::from(ROUNDS) / 2 >= kernel * 95 / 100,
            "{rust} of {kernel} packets were observed"
        );
    }

    for [kernel, rust] in &mut flows {
        wait_for(&format!("the same datagrams of {}", rust.name), SOON, || {
            kernel.receive().and(rust.receive())?;
            let lost = kernel.excess_over(rust);
            let extra = rust.excess_over(kernel);
            ensure!(
                lost.is_empty() && extra.is_empty(),
                "only with kernel: {lost:#?}\nonly with rust: {extra:#?}"
            );
            ensure!(
                !changes.is_empty() || rust.seen.len() == 2 * usize::from(ROUNDS),
                "both networks lost datagrams"
            );
            Ok(())
        })?;
        for (flow, datapath) in [(kernel, "kernel"), (rust, "rust")] {
            flow.connection.exchange(100_000).with_context(|| format!("{} with {datapath}", flow.name))?;
        }
    }
    // With TEE in PREROUTING, the mirror target gets bad checksums even without the fast path.
    let valid = ends(&networks[0])
        .zip(ends(&networks[1]))
        .filter(|(kernel, _)| check_no_checksum_errors(kernel).is_ok());
    valid.map(|(_, rust)| rust).try_for_each(check_no_checksum_errors)?;
    // Ignore errors, because a change that was made twice can be undone only once.
    changes.iter().try_for_each(|(ns, [_, remove])| ns.sh(&format!("set +e; {remove}; true")))?;
    Ok(counts.iter().map(|[fast_path, _]| fast_path).sum())
}

/// A namespace, and the scripts that apply and undo a change in it.
type Change<'t> = (&'t Namespace, [String; 2]);

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.index(choices.len())]
}

fn mixture<'t>(
    trips: &'t Trips<'_>,
    backend: &str,
    ipv6: Ipv6,
    mut rng: Rng,
    count: usize,
) -> Vec<Change<'t>> {
    let mut devices = vec!["docker0", "eth0", "eth0"];
    if backend == VXLAN {
        devices.extend(["flannel.1", "flannel.1"]);
        if ipv6 == Ipv6::InOverlay {
            devices.push("flannel-v6.1");
        }
    }

    let mut changes = Vec::new();
    if ipv6 == Ipv6::Outside && count > 0 {
        changes.push((trips.host(), ipv6_payload_rule()));
    }
    for _ in 0..count {
        let at = pick(&mut rng, &[A, A, B]);
        let scripts = match rng.below(8) {
            0..3 => rule(&mut rng),
            3 => tee_rule(trips, at, &mut rng),
            4 => low_mtu_route(trips, &mut rng),
            _ => device_change(&trips.testbed.containers[at].port(), &devices, &mut rng),
        };
        changes.push((&trips.fabric.hosts[at].ns, scripts));
    }
    for container in trips.containers().into_iter().take(count) {
        changes.push((
            &container.ns,
            pick(&mut rng, &[CHECKSUM_ON_ARRIVAL, CHECKSUM_AT_SOURCE]).map(str::to_owned),
        ));
    }
    changes
}

/// Returns the scripts for a random nftables rule that matches a quarter of the flows.
fn rule(rng: &mut Rng) -> [String; 2] {
    let hook = pick(rng, &["prerouting", "forward", "postrouting"]);
    let port = pick(rng, &["sport", "dport"]);
    // Match only TCP and UDP: neighbour discovery has its checksum at the offset of the destination port, and
    // a changed hop limit invalidates its messages.
    let flows =
        format!("meta l4proto {{ tcp, udp }} th {port} 10000-13999 th {port} & 6 == {}", 2 * rng.below(4));
    let statements: [&[&str]; 6] = [
        &["meta l4proto udp drop"],
        &["meta mark set 0x100"],
        // The rules see every packet of a marked flow.
        &["meta mark set 0x100", &format!("{} drop", payload_filter::NFT_MATCH)],
        &["ip dscp set 10", "ip6 dscp set 10"],
        &["ip ttl set 33", "ip6 hoplimit set 33"],
        &["ip ttl set 64", "ip6 hoplimit set 64"],
    ];
    let rules = pick(rng, &statements).join(&format!("; {flows} "));
    [
        format!(
            "nft 'table inet mixed {{ chain {hook} {{ type filter hook {hook} priority mangle; {flows} \
             {rules}; }}; }}'"
        ),
        "nft delete table inet mixed".to_owned(),
    ]
}

/// Returns the scripts for a rule that needs every IPv6 packet.
fn ipv6_payload_rule() -> [String; 2] {
    [
        format!(
            "nft 'table ip6 sieve {{ chain forward {{ type filter hook forward priority 0; {} drop; }}; }}'",
            payload_filter::NFT_MATCH
        ),
        "nft delete table ip6 sieve".to_owned(),
    ]
}

/// Returns the scripts for a random TEE rule, which mirrors packets to another address.
fn tee_rule(trips: &Trips<'_>, at: usize, rng: &mut Rng) -> [String; 2] {
    let local = if at == A { &trips.neighbour } else { &trips.testbed.containers[B] };
    let (program, mirror) = pick(
        rng,
        &[
            ("iptables", ROUTER.into()),
            ("iptables", Family::V4.address_of(local)),
            ("ip6tables", Family::V6.address_of(local)),
        ],
    );
    let chain = pick(rng, &["PREROUTING", "FORWARD", "POSTROUTING"]);
    ["-A", "-D"].map(|verb| {
        format!("{program} -t mangle {verb} {chain} -p udp --dport 11000:12999 -j TEE --gateway {mirror}")
    })
}

/// Returns the scripts for a route with an MTU of 1300, which applies to UDP to one container.
fn low_mtu_route(trips: &Trips<'_>, rng: &mut Rng) -> [String; 2] {
    let (family, ip) = pick(rng, &[(Family::V4, "ip -4"), (Family::V6, "ip -6")]);
    let target = family.address_of(pick(rng, &trips.containers()));
    [
        format!(
            "next=$(ip route get {target} | grep -Eo '(via [^ ]+ )?dev [^ ]+' | sed '/via/s/$/ onlink/')
             {ip} route replace {target} $next mtu 1300 table 100; {ip} rule add ipproto udp table 100"
        ),
        format!("{ip} rule del table 100; {ip} route flush table 100"),
    ]
}

/// Returns the scripts for a random filter, qdisc or offload change on the port or one of the `devices`.
fn device_change(port: &str, devices: &[&str], rng: &mut Rng) -> [String; 2] {
    let device = pick(rng, &[&[port], devices].concat());
    let side = pick(rng, &["ingress", "egress"]);
    match rng.below(4) {
        0 => payload_filter::tc_filter(device, side),
        1 => payload_filter::netdev_chain(device, side),
        2 => [
            format!("tc qdisc replace dev {device} root tbf rate 1gbit burst 1mb latency 1s"),
            format!("tc qdisc del dev {device} root"),
        ],
        _ => {
            let feature = pick(rng, &["tx", "tso", "sg"]);
            ["off", "on"].map(|state| format!("ethtool -K {device} {feature} {state}"))
        }
    }
}

/// A UDP flow to an echo server, and a TCP connection between the same ports.
struct Flow<'t> {
    trips: &'t Trips<'t>,
    name: String,
    client: UdpSocket,
    server: UdpSocket,
    target: SocketAddr,
    connection: Connection,
    /// How many times each datagram has arrived, keyed by its description and payload.
    seen: BTreeMap<(String, Vec<u8>), usize>,
}

impl<'t> Flow<'t> {
    fn open(trips: &'t Trips<'t>, trip: Trip, family: Family, tos: u8) -> Result<Self> {
        let (path, ports) = trips.open(trip, family)?;
        // The sockets are not connected, so they also accept datagrams with a wrong source, and ICMP errors
        // do not make sends fail.
        let client = path.from.enter(|| UdpSocket::bind(ports.sender(path)))??;
        let server = path.to.enter(|| UdpSocket::bind((path.address, ports.listening)))??;
        for socket in [&client, &server] {
            prepare(socket, tos)?;
            socket.set_nonblocking(true)?;
            // Ignore the path MTU, so that a low-MTU route drops every large datagram, however soon the
            // sender learns of it.
            match family {
                Family::V4 => {
                    set_option(socket, libc::SOL_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE)?;
                }
                Family::V6 => {
                    set_option(socket, libc::SOL_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)?;
                }
            }
        }
        let target = ports.dialled.unwrap_or(server.local_addr()?);
        let name = format!("{trip:?} to {target}");
        let connection = Connection::at(path, ports).context(name.clone())?;
        Ok(Self { trips, name, client, server, target, connection, seen: BTreeMap::new() })
    }

    /// Sends a datagram whose first byte is the round number. Round 0 is not compared.
    fn send(&mut self, datagram: &[u8]) -> Result<()> {
        self.client.send_to(datagram, self.target)?;
        self.receive()
    }

    fn receive(&mut self) -> Result<()> {
        let mut buffer = [0; 2000];
        for (end, socket) in [("server", &self.server), ("client", &self.client)] {
            while let Ok((bytes, arrival)) = receive_with_header(socket, &mut buffer) {
                let Arrival { from, ttl, tos, .. } = arrival;
                if end == "server" {
                    // The source of a mirrored packet may be unreachable.
                    socket.send_to(&buffer[..bytes], from).ok();
                }
                if let round @ 1.. = buffer[0] {
                    let address = self.normalize_address(from.ip())?;
                    let port = from.port();
                    let text = format!(
                        "round {round:2} at the {end}: {bytes} bytes from {address} {port}, TTL {ttl}, class \
                         {tos}"
                    );
                    *self.seen.entry((text, buffer[..bytes].to_vec())).or_default() += 1;
                }
            }
        }
        Ok(())
    }

    /// Formats `address` with the host's name in place of its subnet, which differs between the two networks.
    fn normalize_address(&self, address: IpAddr) -> Result<String> {
        let family = if address.is_ipv4() { Family::V4 } else { Family::V6 };
        let mut text = address.to_string();
        for (container, host) in self.trips.testbed.containers.iter().zip(["A.", "B."]) {
            text = text.replace(
                family.address_of(container).to_string().strip_suffix('2').context("a first container")?,
                host,
            );
        }
        Ok(text)
    }

    /// Describes up to eight datagrams that arrived more often in this flow than in `other`.
    fn excess_over(&self, other: &Self) -> Vec<String> {
        let more = self.seen.iter().filter(|(datagram, times)| other.seen.get(*datagram) < Some(*times));
        more.take(8).map(|((text, _), times)| format!("{times} x {text}")).collect()
    }
}
