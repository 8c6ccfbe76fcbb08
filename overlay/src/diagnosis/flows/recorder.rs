//! Follows each new connection from its first packet to its outcome. This module performs no I/O.
//!
//! Either a trace or conntrack announces a connection. Both are sampled, so a missing event proves nothing:
//! a connection counts as unanswered or failed only after a lookup of its conntrack entry.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_api::wire::mesh::PORT as PROBE_PORT;
use overlay_api::wire::mesh::flows::{Observation, ObservedFlow, Outcome, Subject};
use overlay_api::wire::mesh::reach::{Flow, Port, Protocol};
use overlay_types::Subnet;
use tokio::time::Instant;

use super::table;
use crate::host::kernel::conntrack::events::{Change, Stage, Tracked, Tuple};
use crate::host::kernel::nftables::{REPLICA_CHAINS, SERVICES};
use crate::host::kernel::traced::{RuleId, TraceEvent, TracedPacket};

/// How long a connection may wait for a reply before it counts as unanswered.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after its last packet a connection without a reply may still succeed. Until then, a
/// retransmission does not count as another connection.
const RETENTION: Duration = Duration::from_secs(10);
/// The maximum number of connections that are followed. Half of the places are reserved for traced ones,
/// which are sampled fairly.
const MAX_ATTEMPTS: usize = 4096;

/// What the kernel has last shown of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Symptom {
    Waiting,
    Answered,
    /// It has passed the firewall, and has got no reply.
    Silent,
    Reset,
    /// It has no conntrack entry, although no traced rule has dropped it.
    Vanished,
    Dropped(RuleId),
    /// The load balancer has rejected it, after its search for a replica.
    NoReplica,
}

#[derive(Debug)]
struct Attempt {
    flow: ObservedFlow,
    symptom: Symptom,
    /// The outcome, once the current symptom has been explained.
    outcome: Option<Outcome>,
    has_passed_replicas: bool,
    started: Instant,
    last_seen: Instant,
}

impl Attempt {
    fn new(tuple: Tuple, now: Instant) -> Self {
        Self {
            flow: observed(tuple, tuple.destination, tuple.client.ip()),
            symptom: Symptom::Waiting,
            outcome: None,
            has_passed_replicas: false,
            started: now,
            last_seen: now,
        }
    }

    fn set_symptom(&mut self, symptom: Symptom) {
        if self.symptom != symptom {
            self.symptom = symptom;
            self.outcome = None;
        }
    }

    fn observation(&self) -> Observation {
        let outcome = self.outcome.clone().unwrap_or(Outcome::Connecting);
        Observation { subject: Subject::Connection(self.flow), outcome }
    }
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    networks: Vec<Subnet>,
    /// The connections whose outcome can still change.
    attempts: BTreeMap<Tuple, Attempt>,
    /// The connections that have been answered or reset since the last call of [`Self::settle`].
    ended: Vec<Attempt>,
    /// The latest headers of each traced packet. Most events have only the packet's ID.
    headers: BTreeMap<u32, TracedPacket>,
    /// The latest traced connection of each client socket. DNAT changes the rest of its headers.
    traced: BTreeMap<(Protocol, SocketAddr), Tuple>,
    /// The number of connections that the table has counted as skipped, and that conntrack has announced.
    recovered: u64,
    /// The number of traced connections for which there was no room.
    overflowed: u64,
}

impl Recorder {
    pub(super) fn new(networks: Vec<Subnet>) -> Self {
        Self { networks, ..Self::default() }
    }

    /// Returns the number of missed connections, given that of the first packets that were not traced.
    pub(super) fn missed(&self, skipped: u64) -> u64 {
        skipped.saturating_sub(self.recovered) + self.overflowed
    }

    pub(super) fn add_trace(&mut self, event: TraceEvent, now: Instant) {
        let TraceEvent { id, packet, rule, is_dropped } = event;
        self.headers.extend(packet.map(|packet| (id, packet)));
        let Some(current) = self.headers.get(&id).and_then(tuple_of) else { return };
        let sender = (current.protocol, current.client);

        if table::is_sample(&rule) {
            if !self.attempts.contains_key(&current) && self.attempts.len() >= MAX_ATTEMPTS {
                self.overflowed += 1;
                self.traced.remove(&sender);
                return;
            }
            self.attempts.entry(current).or_insert_with(|| Attempt::new(current, now)).last_seen = now;
            self.traced.insert(sender, current);
        }

        let Some(&tuple) = self.traced.get(&sender) else { return };
        if table::is_untracked(&rule) {
            // Without conntrack, nothing shows the reply.
            self.attempts.remove(&tuple);
        }
        let Some(attempt) = self.attempts.get_mut(&tuple) else { return };

        let is_in_balancer = rule.table.starts_with(SERVICES);
        let symptom = if !is_dropped {
            // A packet that was queued may have been released.
            Symptom::Waiting
        } else if is_in_balancer && attempt.has_passed_replicas {
            Symptom::NoReplica
        } else {
            Symptom::Dropped(rule.clone())
        };
        attempt.set_symptom(symptom);
        attempt.has_passed_replicas = is_in_balancer && rule.chain.starts_with(REPLICA_CHAINS);
        attempt.flow = observed(tuple, current.destination, tuple.client.ip());
    }

    pub(super) fn add_change(&mut self, change: Change, now: Instant) {
        match change {
            Change::Created(entry) => self.add_entry(entry, now),
            Change::Destroyed(entry) => self.update(entry),
        }
    }

    fn add_entry(&mut self, entry: Tracked, now: Instant) {
        if entry.stage != Stage::Unanswered || !is_relevant(&entry, &self.networks) {
            return;
        }

        let Tuple { client, destination, .. } = entry.tuple;
        if !self.attempts.contains_key(&entry.tuple) {
            if self.attempts.len() >= MAX_ATTEMPTS / 2 {
                return;
            }
            self.recovered += u64::from(has_any(&self.networks, &[client.ip(), destination.ip()]));
        }

        let attempt = self.attempts.entry(entry.tuple).or_insert_with(|| Attempt::new(entry.tuple, now));
        attempt.set_symptom(Symptom::Waiting);
        self.update(entry);
    }

    /// Takes over the translations of an entry, and ends its connection if that has got a reply.
    fn update(&mut self, entry: Tracked) {
        let Some(attempt) = self.attempts.get_mut(&entry.tuple) else { return };
        let symptom = match entry.stage {
            Stage::Unanswered | Stage::Incomplete => None,
            // The entry belongs to an earlier connection from the same port.
            Stage::Closed if matches!(attempt.symptom, Symptom::Dropped(_)) => return,
            Stage::Open | Stage::Closed => Some(Symptom::Answered),
            Stage::Reset => Some(Symptom::Reset),
        };

        attempt.flow = flow_of(&entry);
        if let Some(symptom) = symptom {
            attempt.set_symptom(symptom);
            self.ended.extend(self.attempts.remove(&entry.tuple));
        }
    }

    /// Returns the connections whose conntrack entries must be looked up.
    pub(super) fn awaiting_reply(&self) -> Vec<Tuple> {
        let is_waiting = |attempt: &Attempt| matches!(attempt.symptom, Symptom::Waiting | Symptom::Silent);
        self.attempts.iter().filter(|(_, attempt)| is_waiting(attempt)).map(|(tuple, _)| *tuple).collect()
    }

    /// Records the result of a lookup that began at `time`.
    pub(super) fn add_lookup(&mut self, tuple: Tuple, entry: Option<Tracked>, time: Instant) {
        if let Some(entry) = entry {
            self.update(entry);
        }

        let Some(attempt) = self.attempts.get_mut(&tuple) else { return };
        if attempt.symptom == Symptom::Waiting && time >= attempt.started + REPLY_TIMEOUT {
            attempt.set_symptom(if entry.is_some() { Symptom::Silent } else { Symptom::Vanished });
        }
    }

    /// Returns the failures that have no outcome yet.
    pub(super) fn unexplained(&self) -> impl Iterator<Item = (Flow, &Symptom)> {
        let new = self.attempts.values().chain(&self.ended).filter(|attempt| attempt.outcome.is_none());
        new.filter(|attempt| !matches!(attempt.symptom, Symptom::Waiting | Symptom::Answered))
            .map(|attempt| (attempt.flow.flow, &attempt.symptom))
    }

    /// Gives each new symptom its outcome. Returns the connections whose outcome is final, and forgets them.
    pub(super) fn settle(
        &mut self,
        explain: impl Fn(Flow, &Symptom) -> Outcome,
        now: Instant,
    ) -> Vec<Observation> {
        for attempt in self.attempts.values_mut().chain(&mut self.ended) {
            attempt.outcome.get_or_insert_with(|| explain(attempt.flow.flow, &attempt.symptom));
        }

        let expired = self.attempts.extract_if(.., |_, attempt| now >= attempt.last_seen + RETENTION);
        self.ended.extend(expired.map(|(_, attempt)| attempt));
        self.traced.retain(|_, tuple| self.attempts.contains_key(tuple));
        self.headers.clear();
        self.ended.drain(..).map(|attempt| attempt.observation()).collect()
    }

    /// Returns the current outcomes of the connections that [`Self::settle`] has not returned yet.
    pub(super) fn provisional(&self) -> impl Iterator<Item = Observation> {
        self.attempts.values().map(Attempt::observation)
    }
}

/// Returns whether a connection has an end in the overlay, and is not one of overlayd's probes.
pub(super) fn is_relevant(entry: &Tracked, networks: &[Subnet]) -> bool {
    let ends = [entry.tuple.client, entry.tuple.destination, entry.server];
    has_any(networks, &ends.map(|end| end.ip())) && ends.iter().all(|end| end.port() != PROBE_PORT)
}

pub(super) fn has_any(subnets: &[Subnet], addresses: &[IpAddr]) -> bool {
    addresses.iter().any(|address| subnets.iter().any(|subnet| subnet.contains(*address)))
}

pub(super) fn flow_of(entry: &Tracked) -> ObservedFlow {
    observed(entry.tuple, entry.server, entry.source)
}

fn observed(
    Tuple { protocol, client, destination }: Tuple,
    server: SocketAddr,
    source: IpAddr,
) -> ObservedFlow {
    let port = Port { protocol, number: server.port() };
    ObservedFlow {
        flow: Flow { client: client.ip(), server: server.ip(), port },
        dialled: (destination != server).then_some(destination),
        masqueraded: (source != client.ip()).then_some(source),
    }
}

fn tuple_of(packet: &TracedPacket) -> Option<Tuple> {
    let [client, destination] = packet.ends()?;
    Some(Tuple { protocol: Protocol::from_number(packet.protocol)?, client, destination })
}

#[cfg(test)]
#[path = "recorder_tests.rs"]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
