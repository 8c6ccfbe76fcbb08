//! Plays seeded histories of connections on a model of a small conntrack table, and compares it with the
//! table of a host without the fast path.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use proptest::prelude::*;

use super::*;

const FULL_TIMEOUT: u32 = 432_000;
const PLACE: Place = Place { end: 1, namespace: 7 };
const TABLE_SIZE: u32 = 100;
/// The time between two passes, and the most connections that begin in it. They fit into a tenth of the
/// table.
const STEP_SECONDS: u32 = 30;
const MAX_ARRIVALS: usize = 5;

/// Where a connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Container,
    Sidecar,
    /// A container that forwards packets, and has the socket itself.
    Router,
    VirtualMachine,
}

/// The sockets of a host. The client's port identifies a connection.
#[derive(Default)]
struct Model {
    /// The end of each connection, and whether it is alive.
    connections: BTreeMap<u16, (End, bool)>,
    /// Whether the containers' addresses are missing from the listing, so that only known places have
    /// sockets.
    is_unlisted: bool,
    is_failing: bool,
}

impl Sockets for Model {
    fn exists_at(&self, key: &Key, place: Place) -> io::Result<bool> {
        if self.is_failing {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(place == PLACE && matches!(self.connections[&port_of(key)], (End::Container | End::Router, true)))
    }

    fn find(&self, key: &Key) -> io::Result<Option<Place>> {
        Ok((self.exists_at(key, PLACE)? && !self.is_unlisted).then_some(PLACE))
    }

    fn search(&self, keys: &[Key]) -> io::Result<Vec<Search>> {
        let search = |key| match self.connections[&port_of(key)] {
            (End::Container | End::Sidecar, true) if !self.is_unlisted => Search::Plausible,
            (End::Container | End::Sidecar, false) if !self.is_unlisted => Search::Absent,
            _ => Search::Inconclusive,
        };
        Ok(keys.iter().map(search).collect())
    }
}

fn port_of(key: &Key) -> u16 {
    key.ends[0][0].port()
}

fn connection(port: u16, seconds_left: u32) -> Connection {
    let [client, server] = [SocketAddr::from(([192, 0, 2, 1], port)), SocketAddr::from(([10, 1, 1, 2], 80))];
    Connection {
        key: Key { ends: [[client, server], [server, client]], zone: 0 },
        seconds_left,
        is_answered: true,
    }
}

fn pass(known: &mut KnownSockets, model: &Model, entries: &[Connection], excess: usize) -> Verdicts {
    let subnets = ["10.1.1.0/24".parse().unwrap()];
    let mut judge = Judge::new(known, model, &subnets, FULL_TIMEOUT);
    for entry in entries {
        judge.examine(entry);
    }
    let Ok((next, verdicts)) = judge.finish(excess) else { return Verdicts::default() };

    *known = next;
    verdicts
}

/// Returns the ports of the entries that a first pass releases, if all connections have this end.
fn released(end: (End, bool), entries: &[Connection], excess: usize) -> Vec<u16> {
    let connections = entries.iter().map(|entry| (port_of(&entry.key), end)).collect();
    let verdicts =
        pass(&mut KnownSockets::default(), &Model { connections, ..Model::default() }, entries, excess);
    verdicts.released.iter().map(|(key, _)| port_of(key)).collect()
}

#[test]
fn socket_that_was_found_between_passes_is_missed_by_the_next() {
    let entries: Vec<_> = (1..=20).map(|port| connection(port, FULL_TIMEOUT)).collect();
    let model = Model {
        connections: (1..=20).map(|port| (port, (End::Router, false))).collect(),
        ..Model::default()
    };

    let mut known = KnownSockets::default();
    known.remember(entries[..10].iter().map(|entry| (entry.key, PLACE)));
    let expected: Vec<_> = entries[..10].iter().map(|entry| (entry.key, CLOSED_SECONDS)).collect();
    assert_eq!(pass(&mut known, &model, &entries, 0).released, expected);
}

/// The events between two passes.
#[derive(Debug, Clone)]
struct Step {
    /// The new connections, each with the number of passes after which its peer vanishes.
    arrivals: Vec<(End, u32)>,
    is_restarted: bool,
    is_unlisted: bool,
    is_failing: bool,
}

fn history(fault_rate: f64) -> impl Strategy<Value = Vec<Step>> {
    let end = prop::sample::select([End::Container, End::Sidecar, End::Router, End::VirtualMachine].to_vec());
    let lifetime = prop_oneof![20 => 0..3_u32, 1 => 3..200_u32];
    let fault = || prop::bool::weighted(fault_rate);
    let step = (
        prop::collection::vec((end, lifetime), 0..=MAX_ARRIVALS),
        prop::bool::weighted(0.1),
        fault(),
        fault(),
    )
        .prop_map(|(arrivals, is_restarted, is_unlisted, is_failing)| Step {
            arrivals,
            is_restarted,
            is_unlisted,
            is_failing,
        });
    prop::collection::vec(step, 200)
}

/// Plays a history, in which no connection sends a packet after its first step.
fn play(history: Vec<Step>) -> Result<(), TestCaseError> {
    let is_reliable = history.iter().all(|step| !step.is_unlisted && !step.is_failing);
    let (mut model, mut known) = (Model::default(), KnownSockets::default());
    // The times at which the entries expire with and without the fast path, and at which the peers vanish.
    let [mut table, mut kernel, mut deaths]: [BTreeMap<u16, u32>; 3] = Default::default();
    let mut ports = 1..;

    for (now, step) in (0..).step_by(STEP_SECONDS as usize).zip(history) {
        table.retain(|_, expiry| *expiry > now);
        kernel.retain(|_, expiry| *expiry > now);
        for ((end, passes), port) in step.arrivals.into_iter().zip(&mut ports) {
            let is_admitted = table.len() < TABLE_SIZE as usize;
            let is_admitted_by_kernel = kernel.len() < TABLE_SIZE as usize * 9 / 10;
            prop_assert!(is_admitted || !is_admitted_by_kernel || !is_reliable, "the table refuses {port}");
            if is_admitted {
                let death = now + passes * STEP_SECONDS;
                model.connections.insert(port, (end, true));
                table.insert(port, now + FULL_TIMEOUT);
                kernel.insert(port, death + UNACKNOWLEDGED_SECONDS);
                deaths.insert(port, death);
            }
        }
        for (port, (_, is_alive)) in &mut model.connections {
            *is_alive = deaths[port] > now;
        }

        if step.is_restarted {
            known = KnownSockets::default();
        }
        (model.is_unlisted, model.is_failing) = (step.is_unlisted, step.is_failing);
        let entries: Vec<_> = table.iter().map(|(port, expiry)| connection(*port, expiry - now)).collect();
        let excess = excess(entries.len().try_into().unwrap(), TABLE_SIZE);
        for (key, seconds) in pass(&mut known, &model, &entries, excess).released {
            let port = port_of(&key);
            let (end, is_alive) = model.connections[&port];
            let is_invisible = end == End::VirtualMachine || step.is_unlisted;
            prop_assert!(!is_alive || (is_invisible && excess > 0), "the live connection {port} is released");
            table.insert(port, now + seconds);
        }

        for (port, expiry) in table.iter().filter(|_| !step.is_unlisted && !step.is_failing) {
            let is_provably_dead = matches!(model.connections[port], (End::Container | End::Sidecar, false));
            prop_assert!(!is_provably_dead || *expiry <= now + UNACKNOWLEDGED_SECONDS, "{port} stays");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]

    #[test]
    fn table_keeps_live_connections_and_admits_what_the_kernel_would(history in history(0.0)) {
        play(history)?;
    }

    #[test]
    fn failed_lookups_only_keep_entries_for_longer(history in history(0.2)) {
        play(history)?;
    }
}

#[test]
fn last_resort_takes_only_the_excess_and_the_longest_idle_first() {
    let idle = |port, seconds| connection(port, FULL_TIMEOUT - seconds);
    let routed = |port, seconds| {
        let mut entry = idle(port, seconds);
        entry.key.ends[1][0].set_ip([10, 1, 2, 2].into());
        entry
    };
    let entries = [
        idle(1, 300),
        idle(2, 90_000),
        routed(3, ABANDONED_SECONDS),
        idle(4, 299),
        routed(5, 7000),
        routed(6, FULL_TIMEOUT - 300),
    ];
    let released = |excess| released((End::VirtualMachine, true), &entries, excess);

    assert_eq!(released(0), [0; 0]);
    assert_eq!(released(2), [2, 3]);
    assert_eq!(released(100), [2, 3, 1]);
}

#[test]
fn table_is_nearly_full_above_ninety_percent() {
    assert_eq!([899, 900, 950].map(|count| excess(count, 1000)), [0, 0, 50]);
    assert_eq!(excess(950, 0), 0);
}

#[test]
fn unanswered_entry_is_released_after_the_default_timeout() {
    let unanswered =
        |idle: u16| Connection { is_answered: false, ..connection(idle, FULL_TIMEOUT - u32::from(idle)) };
    assert_eq!(released((End::VirtualMachine, true), &[299, 300].map(unanswered), 0), [300]);
}

#[test]
fn lost_socket_of_a_router_is_proof_even_while_its_peer_sends() {
    let mut model = Model { connections: [(1, (End::Router, true))].into(), ..Model::default() };
    let mut known = KnownSockets::default();
    pass(&mut known, &model, &[connection(1, FULL_TIMEOUT)], 0);

    model.connections.insert(1, (End::Router, false));
    for _ in 0..2 {
        assert_eq!(pass(&mut known, &model, &[connection(1, FULL_TIMEOUT)], 0).released.len(), 1);
    }
}

#[test]
fn entry_that_a_reset_has_shortened_is_restored_only_if_its_socket_exists() {
    let connections =
        [(1, (End::Container, true)), (2, (End::Container, true)), (3, (End::Container, false))];
    let model = Model { connections: connections.into(), ..Model::default() };
    let entries =
        [connection(1, CLOSED_SECONDS), connection(2, CLOSED_SECONDS + 1), connection(3, CLOSED_SECONDS)];

    let verdicts = pass(&mut KnownSockets::default(), &model, &entries, 100);
    assert_eq!(verdicts.expiring.iter().map(port_of).collect::<Vec<_>>(), [1]);
    assert_eq!(verdicts.released, []);
}

#[test]
fn only_a_connection_that_may_be_alive_is_hidden() {
    let ends = [
        (End::VirtualMachine, true),
        (End::Sidecar, true),
        (End::Container, false),
        (End::VirtualMachine, false),
    ];
    let model = Model { connections: (1..).zip(ends).collect(), ..Model::default() };
    let mut known = KnownSockets::default();
    pass(&mut known, &model, &[1, 2, 3].map(|port| connection(port, FULL_TIMEOUT)), 0);

    // A reset has shortened the first entry, and the fourth before any pass has seen it.
    let entries = [(1, CLOSED_SECONDS), (2, FULL_TIMEOUT), (3, FULL_TIMEOUT), (4, CLOSED_SECONDS)]
        .map(|(port, seconds)| connection(port, seconds));
    pass(&mut known, &model, &entries, 0);
    assert_eq!(entries.map(|entry| known.is_hidden(&entry.key)), [true, true, false, false]);
}
