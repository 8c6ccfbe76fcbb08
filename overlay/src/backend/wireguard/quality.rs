//! Measures the faults of a relay that still passes heartbeats, and decides when a path should try another
//! one. This module performs no I/O.
//!
//! Only the relay in use can be measured, because WireGuard accepts a subnet from one peer. The fault may
//! also lie in a site's own link. A path therefore remembers each relay's faults, and moves only to one that
//! is better or untried. Any lost probe starts a measurement, so a flawless path needs few packets.

use std::collections::BTreeMap;

use overlay_types::WireGuardKey;

const MEASURED_ROUNDS: u32 = 15;
/// The probes in each round of a measurement.
const MEASURING: Probes = Probes { small: 10, large: 2, from_new_port: 1, pings: 1 };
/// A round is lossy if it loses this many small echoes. An echo passes the relay twice, so a relay that drops
/// a fifth of all packets makes 92% of the rounds lossy. With 2% of loss on every link, 19% are.
const LOST_ECHOES: u32 = 2;
/// A relay is lossy if this many measured rounds are. A short interruption or stall spoils fewer.
const LOSSY_ROUNDS: u32 = 11;
/// The minimum number of rounds between two measurements of one relay.
const REST_ROUNDS: u32 = 20;
/// After this many unanswered attempts, the peer's firewall is assumed to drop, and log, echoes from new
/// ports.
const NEW_PORT_ATTEMPTS: u32 = 5;
/// How many rounds pass before faulty relays are tried again, since nothing announces their repair. The time
/// doubles while the path stays faulty.
const MIN_MEMORY_ROUNDS: u32 = 600;
const MAX_MEMORY_ROUNDS: u32 = 86_400;

/// The numbers of probes that one round sends to one host, or of the replies to them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Probes {
    pub small: u32,
    /// Echoes as large as the device's MTU.
    pub large: u32,
    /// Echoes that are a new connection for stateful firewalls, as the pings are.
    pub from_new_port: u32,
    pub pings: u32,
}

/// The faults of a relay. The worst comes first, so that a better relay compares as less.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Faults {
    drops_new_connections: bool,
    drops_large_packets: bool,
    is_lossy: bool,
}

impl Faults {
    const ALL: Self = Self { drops_new_connections: true, drops_large_packets: true, is_lossy: true };
}

#[derive(Debug, Default)]
struct Measurement {
    rounds: u32,
    lossy_rounds: u32,
    /// These rounds are no evidence, and are not among `rounds`.
    unanswered_rounds: u32,
    replies: Probes,
}

/// Measures one path.
#[derive(Debug, Default)]
pub(super) struct Meter {
    sent: Probes,
    needs_measurement: bool,
    measurement: Option<Measurement>,
    rest_rounds: u32,
    new_port_attempts: u32,
    has_answered_new_port: bool,
}

impl Meter {
    /// Returns the probes of the next round. `is_new_connection` says that it has a new port and ping ID.
    pub(super) fn start_round(&mut self, is_new_connection: bool) -> Probes {
        let extra = is_new_connection.into();
        self.sent = match self.measurement {
            Some(_) => MEASURING,
            None => Probes { small: 1, large: extra, from_new_port: extra, pings: 1 },
        };
        if !self.has_answered_new_port && self.new_port_attempts >= NEW_PORT_ATTEMPTS {
            self.sent.from_new_port = 0;
        }
        self.sent
    }

    /// Starts over with another relay.
    pub(super) fn restart(&mut self) {
        self.measurement = None;
        self.needs_measurement = true;
        self.rest_rounds = 0;
        self.new_port_attempts = 0;
    }

    /// Records the replies of a round. Returns the relay's faults if that completes a measurement.
    pub(super) fn finish_round(&mut self, replies: Probes) -> Option<Faults> {
        // The peer's overlayd may be stopped.
        let is_answering = replies.small > 0;
        self.has_answered_new_port |= replies.from_new_port > 0;
        if is_answering && !self.has_answered_new_port {
            self.new_port_attempts += self.sent.from_new_port;
        }

        let Some(mut measurement) = self.measurement.take() else {
            self.needs_measurement |= replies.small < self.sent.small
                || replies.large < self.sent.large
                || self.new_connections(replies) < self.new_connections(self.sent);
            self.rest_rounds = self.rest_rounds.saturating_sub(1);
            if self.needs_measurement && is_answering && self.rest_rounds == 0 {
                self.measurement = Some(Measurement::default());
            }
            return None;
        };
        if !is_answering {
            measurement.unanswered_rounds += 1;
            if measurement.unanswered_rounds < MEASURED_ROUNDS {
                self.measurement = Some(measurement);
            }
            return None;
        }

        measurement.rounds += 1;
        measurement.lossy_rounds += u32::from(replies.small + LOST_ECHOES <= MEASURING.small);
        measurement.replies.large += replies.large;
        measurement.replies.from_new_port += replies.from_new_port;
        measurement.replies.pings += replies.pings;
        if measurement.rounds < MEASURED_ROUNDS {
            self.measurement = Some(measurement);
            return None;
        }

        self.needs_measurement = false;
        self.rest_rounds = REST_ROUNDS;
        Some(Faults {
            drops_new_connections: self.new_connections(measurement.replies) == 0,
            drops_large_packets: measurement.replies.large == 0,
            is_lossy: measurement.lossy_rounds >= LOSSY_ROUNDS,
        })
    }

    /// Prefers echoes to pings, which many firewalls treat differently from the connections of applications.
    fn new_connections(&self, probes: Probes) -> u32 {
        if self.has_answered_new_port { probes.from_new_port } else { probes.pings }
    }
}

/// The faults that one path has met at each relay.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    known: BTreeMap<WireGuardKey, Faults>,
    /// The number of rounds since the faults were last forgotten.
    age: u32,
    memory_rounds: u32,
}

impl Ranking {
    pub(super) fn finish_round(&mut self) {
        self.age = self.age.saturating_add(1);
    }

    /// Records the faults of the relay in use, and returns the best of the `reachable` ones if it may be
    /// better.
    pub(super) fn choose(
        &mut self,
        relay: WireGuardKey,
        faults: Faults,
        reachable: &[WireGuardKey],
    ) -> Option<WireGuardKey> {
        let was_flawless = self.known.insert(relay, faults) == Some(Faults::default());
        if faults == Faults::default() {
            return None;
        }

        // Loss comes and goes. The other faults mean that the network has been changed, perhaps elsewhere
        // too.
        let has_broken = was_flawless && (faults.drops_new_connections || faults.drops_large_packets);
        if has_broken || self.age >= self.memory_rounds {
            let is_new_incident = has_broken || self.age >= 2 * MAX_MEMORY_ROUNDS;
            let rounds = if is_new_incident { 0 } else { 2 * self.memory_rounds };
            self.memory_rounds = rounds.clamp(MIN_MEMORY_ROUNDS, MAX_MEMORY_ROUNDS);
            self.age = 0;
            self.known = [(relay, faults)].into();
        }

        let faults_of = |other: &WireGuardKey| self.known.get(other).copied().unwrap_or_default();
        let best = reachable.iter().copied().min_by_key(faults_of).filter(|best| faults_of(best) < faults)?;
        // This stays if the peer refuses the relay, or if nothing passes through it.
        self.known.insert(best, Faults::ALL);
        Some(best)
    }
}
