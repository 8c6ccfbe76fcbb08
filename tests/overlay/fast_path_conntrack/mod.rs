//! Plays the same life cycles of TCP connections in two networks, one of which has the eBPF fast path. The
//! applications must see the same in both. Once the connections are quiet, no conntrack entry may expire
//! earlier with the fast path. While overlayd runs, those of closed connections may not expire later either.
//! `WEFT_FAULT_SEED` seeds the life cycles and the faults.

mod dead;
mod faults;
mod foreign_addresses;
mod full;
mod life;
mod outside;
mod player;
mod stray_reset;
mod sysctls;
mod udp;

use std::collections::BTreeMap;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sys::signal::Signal;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{counts_during, through, wait_listed, wait_tcp_enabled};
use weft_tests::nodes::Node;
use weft_tests::ns::Namespace;
use weft_tests::rng::Rng;
use weft_tests::testbed::{A, B, KERNEL, RUST, VXLAN};
use weft_tests::trips::{Family, Trip, Trips};
use weft_tests::wait::{TIMEOUT, wait_for};

use self::faults::{Daemons, TINY_CACHE, during_churn, during_faults};
use self::life::Phase;
use self::player::{FAULT_RULES, Player};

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

/// The state and the remaining seconds of a conntrack entry.
type Entry = (String, u32);
/// Returns whether the entry on the fast path, which comes second, is acceptable beside that on the kernel's
/// path.
type Rule = fn(Option<&Entry>, Option<&Entry>) -> bool;

const NOT_EARLIER: Rule = |expected, actual| match (expected, actual) {
    (None, _) => true,
    (Some(_), None) => false,
    (Some((_, expected)), Some((_, actual))) => actual + TOLERANCE >= *expected,
};
const NEITHER_EARLIER_NOR_LEAKED: Rule = |expected, actual| {
    let is_closed = expected.is_none_or(|(state, _)| state == "TIME_WAIT");
    NOT_EARLIER(expected, actual) && (!is_closed || NOT_EARLIER(actual, expected))
};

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
fn life_cycles_are_as_safe_with_the_fast_path_as_without() -> Result<()> {
    let fabrics = [Fabric::new(&HOSTS[..2])?, Fabric::new(&HOSTS[..2])?];
    let mut comparison = Comparison::new(&fabrics, RUST, &mut Rng::from_environment()?)?;

    comparison.play(0)?;
    comparison.on_fast_hosts(Node::kill9)?;
    comparison.on_fast_hosts(Node::start)?;
    comparison.wait_for_entries(0, NOT_EARLIER).context("after a crash of overlayd")?;

    comparison.play(1)?;
    comparison.wait_for_entries(1, NEITHER_EARLIER_NOR_LEAKED).context("while overlayd runs")?;

    comparison.play(2)?;
    comparison.on_fast_hosts(Node::stop)?;
    comparison.wait_for_entries(2, NOT_EARLIER).context("while overlayd is stopped")?;

    comparison.on_fast_hosts(Node::start)?;
    comparison.play(3)?;
    comparison.wait_for_entries(3, NEITHER_EARLIER_NOR_LEAKED).context("after a restart of overlayd")
}

#[test]
fn life_cycles_are_safe_with_a_full_cache_while_overlayd_is_paused_and_killed() -> Result<()> {
    let fabrics = [Fabric::new(&HOSTS[..2])?, Fabric::new(&HOSTS[..2])?];
    let mut rng = Rng::from_environment()?;
    let mut comparison = Comparison::new(&fabrics, TINY_CACHE, &mut rng)?;

    for phase in 0..4 {
        comparison.play_with_faults(phase, &mut rng)?;

        // The kernel alone must hold the safe values.
        comparison.on_fast_hosts(|node| node.process()?.signal(Signal::SIGSTOP))?;
        comparison.wait_for_entries(phase, NOT_EARLIER).with_context(|| format!("after phase {phase}"))?;
        comparison.on_fast_hosts(Node::kill9)?;
        comparison.on_fast_hosts(Node::start)?;
    }
    Ok(())
}

impl<'f> Comparison<'f> {
    fn new(fabrics: &'f [Fabric; 2], fast_flags: &[&str], rng: &mut Rng) -> Result<Self> {
        let networks = [network(&fabrics[0], KERNEL)?, network(&fabrics[1], fast_flags)?];
        let mut lives = Vec::new();
        for number in 0..LIVES {
            let trip = TRIPS[number % TRIPS.len()];
            let family = [Family::V4, Family::V6][rng.index(2)];
            let ports = [networks[0].open(trip, family)?.1, networks[1].open(trip, family)?.1];
            let life = Life { trip, family, phases: life::generate(rng, number) };
            lives.push((life, ports.map(Player::new)));
        }
        Ok(Self { networks, lives })
    }

    fn on_fast_hosts(&mut self, action: fn(&mut Node<'f>) -> Result<()>) -> Result<()> {
        self.networks[1].testbed.nodes.iter_mut().try_for_each(action)
    }

    fn wait_for_fast_path(&self) -> Result<()> {
        let nodes = &self.networks[1].testbed.nodes;
        for (host, container) in [A, A, B].into_iter().zip(self.networks[1].containers()) {
            wait_listed(&nodes[host], "ports", &container.port())?;
        }
        wait_tcp_enabled(&nodes[A])
    }

    /// Plays a phase of all lives at once, and checks that it uses the fast path.
    fn play(&mut self, phase: usize) -> Result<()> {
        self.wait_for_fast_path()?;
        let Self { networks, lives } = self;
        let nodes = &networks[1].testbed.nodes;

        let counts = counts_during(&through(nodes), || play_concurrently(networks, lives, phase))?;
        let fast_packets: u64 = counts.iter().map(|[fast_path, _]| fast_path).sum();
        ensure!(fast_packets > 100, "phase {phase} has hardly used the fast path: {counts:?}");
        Ok(())
    }

    /// Plays a phase while other flows evict the lives' entries, and overlayd is paused or killed.
    fn play_with_faults(&mut self, phase: usize, rng: &mut Rng) -> Result<()> {
        self.wait_for_fast_path()?;
        let daemons = Daemons::of(&mut self.networks[1].testbed)?;

        let Self { networks, lives } = self;
        let testbed = &networks[1].testbed;
        during_churn(testbed, || {
            during_faults(&testbed.nodes, &daemons, rng, || play_concurrently(networks, lives, phase))
        })
    }

    fn wait_for_entries(&self, phase: usize, rule: Rule) -> Result<()> {
        wait_for("safe conntrack entries", TIMEOUT, || {
            let differences = [self.differences(A, phase, rule)?, self.differences(B, phase, rule)?].concat();
            ensure!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
            Ok(())
        })
    }

    fn differences(&self, host: usize, phase: usize, rule: Rule) -> Result<Vec<String>> {
        let expected = entries(&self.networks[0].fabric.hosts[host].ns)?;
        let actual = entries(&self.networks[1].fabric.hosts[host].ns)?;
        ensure!(expected.len() > LIVES / 4, "conntrack tracks too little: {expected:?}");

        let mut differences = Vec::new();
        for (Life { trip, family, phases }, players) in &self.lives {
            let port = players[0].ports.listening;
            let (expected, actual) = (expected.get(&port), actual.get(&port));
            if !rule(expected, actual) {
                differences.push(format!(
                    "host {host} has {actual:?} instead of {expected:?}: {trip:?}, {family:?}, {:?}",
                    &phases[..=phase]
                ));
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
    for host in &fabric.hosts {
        for (name, seconds) in TIMEOUTS {
            host.ns
                .sysctl(&format!("net/netfilter/nf_conntrack_tcp_timeout_{name}"), &seconds.to_string())?;
        }
    }

    let trips = Trips::new(fabric, VXLAN, flags)?;
    fabric.outside.nft(FAULT_RULES)?;
    trips.containers().iter().try_for_each(|container| container.ns.nft(FAULT_RULES))?;
    Ok(trips)
}

/// Returns the state and the remaining seconds of a host's TCP entries, by the server's port.
fn entries(host: &Namespace) -> Result<BTreeMap<u16, Entry>> {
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
