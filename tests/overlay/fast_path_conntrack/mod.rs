//! Plays the same life cycles of TCP connections in two networks, one of which has the eBPF fast path. The
//! applications must see the same in both. Once the connections are quiet, each host's conntrack must have
//! the same states and timeouts. `WEFT_FAULT_SEED` seeds the life cycles.

mod life;
mod player;
mod stray_reset;

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{counts_during, through, wait_external_enabled, wait_listed, wait_taken};
use weft_tests::flows::connection::Connection;
use weft_tests::nodes::Node;
use weft_tests::ns::Namespace;
use weft_tests::rng::Rng;
use weft_tests::testbed::{A, B, KERNEL, RUST, Testbed, VXLAN, VXLAN_EXTERNAL};
use weft_tests::trips::{Family, Trip, Trips};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use self::life::Phase;
use self::player::{FAULT_RULES, Player};
use crate::fast_path_rules::wait_entry_lasts_days;

const TRIPS: [Trip; 7] = [
    Trip::Direct,
    Trip::Service,
    Trip::Masqueraded,
    Trip::Local,
    Trip::LocalService,
    Trip::Published,
    Trip::Outside,
];
/// Each trip occurs with each of the nine events of [`life::generate`].
const LIVES: usize = TRIPS.len() * 9;

/// Ten times the timeouts of a host with service addresses, so that no entry expires during the test.
const TIMEOUTS: [(&str, u32); 6] = [
    ("fin_wait", 1200),
    ("close_wait", 36_000),
    ("last_ack", 300),
    ("time_wait", 1200),
    ("unacknowledged", 3000),
    ("max_retrans", 3000),
];
/// The two networks retransmit at different moments, which are at most this many seconds apart.
const TOLERANCE: u32 = 120;
/// The timeout after a reset. Such an entry counts as gone.
const CLOSE_SECONDS: u32 = 10;

#[derive(Debug)]
struct Life {
    trip: Trip,
    family: Family,
    phases: [Phase; 4],
}

struct Comparison<'f> {
    /// The networks without and with the fast path.
    networks: [Trips<'f>; 2],
    lives: Vec<(Life, [Player; 2])>,
}

#[test]
fn life_cycles_look_the_same_with_and_without_the_fast_path() -> Result<()> {
    let seed: u64 = std::env::var("WEFT_FAULT_SEED").map_or(Ok(1), |text| text.parse())?;
    eprintln!("WEFT_FAULT_SEED={seed}");
    let fabrics = [Fabric::new(&HOSTS[..2])?, Fabric::new(&HOSTS[..2])?];
    let mut comparison = Comparison::new(&fabrics, Rng::new(seed))?;

    comparison.play(0)?;
    comparison.on_fast_hosts(Node::kill9)?;
    comparison.on_fast_hosts(Node::start)?;
    comparison.wait_same(0).context("after a crash of overlayd")?;

    comparison.play(1)?;
    comparison.wait_same(1).context("while overlayd runs")?;

    comparison.play(2)?;
    comparison.on_fast_hosts(Node::stop)?;
    comparison.wait_same(2).context("while overlayd is stopped")?;

    comparison.on_fast_hosts(Node::start)?;
    comparison.play(3)?;
    comparison.wait_same(3).context("after a restart of overlayd")
}

impl<'f> Comparison<'f> {
    fn new(fabrics: &'f [Fabric; 2], mut rng: Rng) -> Result<Self> {
        let networks = [network(&fabrics[0], KERNEL)?, network(&fabrics[1], RUST)?];
        let mut lives = Vec::new();
        for number in 0..LIVES {
            let trip = TRIPS[number % TRIPS.len()];
            let family = [Family::V4, Family::V6][rng.index(2)];
            let ports = [networks[0].open(trip, family)?.1, networks[1].open(trip, family)?.1];
            let life = Life { trip, family, phases: life::generate(&mut rng, number) };
            lives.push((life, ports.map(Player::new)));
        }
        Ok(Self { networks, lives })
    }

    fn on_fast_hosts(&mut self, action: fn(&mut Node<'f>) -> Result<()>) -> Result<()> {
        self.networks[1].testbed.nodes.iter_mut().try_for_each(action)
    }

    /// Plays a phase of all lives at once, and checks that it uses the fast path.
    fn play(&mut self, phase: usize) -> Result<()> {
        let Self { networks, lives } = self;
        let nodes = &networks[1].testbed.nodes;
        for (host, container) in [A, A, B].into_iter().zip(networks[1].containers()) {
            wait_listed(&nodes[host], "ports", &container.port())?;
        }
        wait_external_enabled(&nodes[A])?;

        let counts = counts_during(&through(nodes), || play_concurrently(networks, lives, phase))?;
        let fast_packets: u64 = counts.iter().map(|[fast_path, _]| fast_path).sum();
        ensure!(fast_packets > 100, "phase {phase} has hardly used the fast path: {counts:?}");
        Ok(())
    }

    fn wait_same(&self, phase: usize) -> Result<()> {
        wait_for("the same conntrack entries", TIMEOUT, || {
            let differences = [self.differences(A, phase)?, self.differences(B, phase)?].concat();
            ensure!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
            Ok(())
        })
    }

    fn differences(&self, host: usize, phase: usize) -> Result<Vec<String>> {
        let expected = entries(&self.networks[0].fabric.hosts[host].ns)?;
        let actual = entries(&self.networks[1].fabric.hosts[host].ns)?;
        ensure!(expected.len() > LIVES / 4, "conntrack tracks too little: {expected:?}");

        let mut differences = Vec::new();
        for (Life { trip, family, phases }, players) in &self.lives {
            let port = players[0].ports.listening;
            match (expected.get(&port), actual.get(&port)) {
                (None, None) => {}
                (Some(one), Some(other)) if one.0 == other.0 && one.1.abs_diff(other.1) <= TOLERANCE => {}
                (expected, actual) => differences.push(format!(
                    "host {host} has {actual:?} instead of {expected:?}: {trip:?}, {family:?}, {:?}",
                    &phases[..=phase]
                )),
            }
        }
        Ok(differences)
    }
}

fn play_concurrently(
    networks: &[Trips<'_>; 2],
    lives: &mut [(Life, [Player; 2])],
    phase: usize,
) -> Result<()> {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (life, players) in lives {
            let life = &*life;
            for ((player, trips), name) in players.iter_mut().zip(networks).zip(["without", "with"]) {
                let path = trips.path(life.trip, life.family);
                threads.push(scope.spawn(move || {
                    let outcome = player.play(path, &life.phases[phase]);
                    outcome.with_context(|| format!("phase {phase} {name} the fast path: {life:?}"))
                }));
            }
        }
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a player panicked"))?)
    })
}

fn network<'f>(fabric: &'f Fabric, flags: &[&str]) -> Result<Trips<'f>> {
    let trips = Trips::new(fabric, VXLAN_EXTERNAL, flags)?;
    for host in &fabric.hosts {
        for (name, seconds) in TIMEOUTS {
            host.ns
                .sysctl(&format!("net/netfilter/nf_conntrack_tcp_timeout_{name}"), &seconds.to_string())?;
        }
    }

    fabric.outside.nft(FAULT_RULES)?;
    trips.containers().iter().try_for_each(|container| container.ns.nft(FAULT_RULES))?;
    Ok(trips)
}

/// Returns the state and the remaining seconds of a host's TCP entries, by the server's port.
fn entries(host: &Namespace) -> Result<BTreeMap<u16, (String, u32)>> {
    let mut entries = BTreeMap::new();
    for family in ["ipv4", "ipv6"] {
        let listing = host.run("conntrack", &format!("-L -f {family} -p tcp"))?;
        for line in listing.ok()?.lines() {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let ["tcp", _, seconds, state, ..] = fields[..] else { continue };
            let port = fields.iter().rev().find_map(|field| field.strip_prefix("sport="));
            let seconds = seconds.parse()?;
            if seconds > CLOSE_SECONDS {
                entries.insert(port.context("no port")?.parse()?, (state.to_owned(), seconds));
            }
        }
    }
    Ok(entries)
}

#[test]
fn idle_connection_keeps_its_timeout_when_its_flow_entries_are_evicted() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let (host, path) = (&fabric.hosts[A].ns, testbed.path(A, B));
    // A flow gets an entry even if the host drops its packets.
    host.sh("iptables -t raw -A PREROUTING -i docker0 -p udp -j DROP")?;
    let busy = Connection::open(path)?;
    wait_taken(&through(&testbed.nodes), || busy.exchange(1 << 20))?;

    // overlayd's first pass expects missing entries anyway. The second round begins just after it.
    for sockets in [0, 3] {
        let connection = Connection::open(path)?;
        connection.exchange(1000)?;
        for _ in 0..sockets {
            let socket = path.from.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
            (1..=u16::MAX).try_for_each(|port| socket.send_to(&[0], (path.address, port)).map(drop))?;
        }
        wait_entry_lasts_days(host, path.address, connection.server.local_addr()?.port())?;
    }
    Ok(())
}

#[test]
fn timeout_that_an_earlier_release_has_raised_is_restored_and_others_are_kept() -> Result<()> {
    const SYSCTL: &str = "net/netfilter/nf_conntrack_tcp_timeout_unacknowledged";
    let fabric = Fabric::new(&HOSTS[..1])?;
    let host = &fabric.hosts[A].ns;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST])?;
    let node = &mut testbed.nodes[A];

    for (flags, before, after) in [(RUST, "900", "900"), (RUST, "432000", "300"), (KERNEL, "432000", "300")] {
        node.stop()?;
        host.sysctl(SYSCTL, before)?;
        node.start_with(flags)?;
        if flags == RUST {
            wait_listed(node, "ports", &testbed.containers[A].port())?;
        }
        wait_for(&format!("{before} to become {after} with {flags:?}"), SOON, || {
            host.sh(&format!("grep -x {after} /proc/sys/{SYSCTL}"))
        })?;
    }
    Ok(())
}
