//! Joins the hosts' observations into one row for each client, server and port. This module performs no I/O.
//!
//! The client's host sees what the client sees, so it decides whether a connection has worked. The server's
//! host, and any relay, only add the cause of a failure. Their observation becomes a row of its own if no
//! other host has reported sending it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::wire::mesh::flows::{Counts, FlowReport, Observation, ObservedFlow, Outcome, Subject};
use overlay_api::wire::mesh::reach::{Flow, Port};
use overlay_types::Subnet;

use super::directory::{Directory, End, Kind};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowKey {
    pub(super) client: End,
    pub(super) server: End,
    /// The server's port, or `None` for a lookup of its name.
    pub(super) port: Option<Port>,
}

/// An outcome, with the host if the cause lies in that host's own state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finding {
    pub(super) outcome: Outcome,
    pub(super) host: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) key: RowKey,
    /// The services, or the hosts with a published port, through which the client has connected.
    pub(super) via: BTreeSet<End>,
    pub(super) counts: Counts,
    /// Each finding, with the number of new connections that have had it.
    pub(super) findings: BTreeMap<Finding, u64>,
}

impl Row {
    pub(super) fn has_failed(&self) -> bool {
        self.findings.keys().any(|finding| finding.outcome.is_failure())
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.findings.keys().all(|finding| finding.outcome == Outcome::Connecting)
    }

    pub(super) fn lacks_cause(&self) -> bool {
        self.findings.keys().any(|finding| finding.outcome.is_failure() && !finding.outcome.is_cause())
    }
}

/// What the hosts have reported about one row.
#[derive(Default)]
struct Sightings {
    via: BTreeSet<End>,
    counts: BTreeMap<Subnet, Counts>,
    findings: BTreeMap<Finding, BTreeMap<Subnet, u64>>,
}

impl Sightings {
    fn count(&mut self, observer: Subnet, Counts { open, new }: Counts) {
        let sum = self.counts.entry(observer).or_default();
        *sum = Counts { open: sum.open.saturating_add(open), new: sum.new.saturating_add(new) };
    }

    fn add_finding(&mut self, observer: Subnet, finding: Finding, new: u64) {
        let sum = self.findings.entry(finding).or_default().entry(observer).or_default();
        *sum = sum.saturating_add(new);
    }

    fn awaits_cause(&self) -> bool {
        self.findings.keys().any(|finding| is_inconclusive(&finding.outcome))
    }

    /// Several hosts may have seen the same connections, so the highest count of any one of them applies.
    fn into_row(self, key: RowKey) -> Row {
        let highest = |field: fn(&Counts) -> u64| self.counts.values().map(field).max().unwrap_or(0);
        let counts = Counts { open: highest(|counts| counts.open), new: highest(|counts| counts.new) };

        let has = |test: fn(&Outcome) -> bool| self.findings.keys().any(|finding| test(&finding.outcome));
        let has_cause = has(Outcome::is_cause);
        let has_result = has(|outcome| outcome.is_failure() || *outcome == Outcome::Connected);
        let has_sent = has(|outcome| *outcome == Outcome::Sent);
        let is_superseded = |outcome: &Outcome| match outcome {
            Outcome::Connecting => has_result || has_sent,
            Outcome::Sent => has_result,
            other => has_cause && is_inconclusive(other),
        };

        let kept = self.findings.into_iter().filter(|(finding, _)| !is_superseded(&finding.outcome));
        let findings = kept.map(|(finding, counts)| (finding, counts.into_values().max().unwrap_or(0)));
        Row { key, via: self.via, counts, findings: findings.collect() }
    }
}

/// Returns whether another host may know more about a connection with this outcome.
fn is_inconclusive(outcome: &Outcome) -> bool {
    *outcome != Outcome::Connected && !outcome.is_cause()
}

struct Join<'a> {
    directory: &'a Directory,
    rows: BTreeMap<RowKey, Sightings>,
    /// The rows of the connections that have left their client's host, by the addresses on the wire.
    sent: BTreeMap<Flow, BTreeSet<RowKey>>,
}

/// Returns the rows, sorted by client and server.
pub(super) fn join(reports: &BTreeMap<Subnet, FlowReport>, directory: &Directory) -> Vec<Row> {
    let mut join = Join { directory, rows: BTreeMap::new(), sent: BTreeMap::new() };
    let mut received = Vec::new();
    for (&observer, report) in reports {
        for (observation, counts) in &report.observations {
            match observation.subject {
                Subject::Connection(ObservedFlow { flow, .. }) if join.is_downstream(observer, flow) => {
                    received.push((observer, flow, observation, *counts));
                }
                Subject::Connection(ObservedFlow { flow, masqueraded, .. }) => {
                    let key = join.add(observer, observation, *counts);
                    let on_wire = Flow { client: masqueraded.unwrap_or(flow.client), ..flow };
                    join.sent.entry(on_wire).or_default().insert(key);
                }
                Subject::Lookup { .. } => drop(join.add(observer, observation, *counts)),
            }
        }
    }
    for (observer, flow, observation, counts) in received {
        join.add_received(observer, flow, observation, counts);
    }

    // Hide overlayd's own checks of other hosts, and of its DNS server.
    let is_check = |RowKey { client, server, .. }: &RowKey| {
        server.kind == Kind::Host && (client.kind == Kind::Host || directory.is_probe(client))
    };
    let rows = join.rows.into_iter().filter(|(key, _)| !is_check(key));
    rows.map(|(key, sightings)| sightings.into_row(key)).collect()
}

impl Join<'_> {
    /// Returns whether another host may have seen the flow's packets before `observer`.
    fn is_downstream(&self, observer: Subnet, flow: Flow) -> bool {
        match self.directory.owner(flow.client) {
            Some(client_host) => client_host != observer,
            None => self.directory.owner(flow.server) == Some(observer),
        }
    }

    fn finding(&self, observer: Subnet, outcome: &Outcome) -> Finding {
        let is_local = match outcome {
            Outcome::Dropped { .. } => true,
            Outcome::Refused { by, .. } => by.is_empty(),
            _ => false,
        };
        let host = if is_local { self.directory.hosts.get(&observer).cloned() } else { None };
        Finding { outcome: outcome.clone(), host }
    }

    /// Adds all of an observation to its row, and returns that row's key.
    fn add(&mut self, observer: Subnet, observation: &Observation, counts: Counts) -> RowKey {
        let end = |address: IpAddr| self.directory.end(address, observer);
        let (key, via) = match &observation.subject {
            Subject::Connection(ObservedFlow { flow, dialled, .. }) => {
                let key =
                    RowKey { client: end(flow.client), server: end(flow.server), port: Some(flow.port) };
                (key, dialled.map(|dialled| end(dialled.ip())))
            }
            Subject::Lookup { client, name } => {
                let server = End::looked_up(name.to_string());
                (RowKey { client: end(*client), server, port: None }, None)
            }
        };

        let finding = self.finding(observer, &observation.outcome);
        let row = self.rows.entry(key.clone()).or_default();
        row.via.extend(via);
        row.count(observer, counts);
        row.add_finding(observer, finding, counts.new);
        key
    }

    fn add_received(&mut self, observer: Subnet, flow: Flow, observation: &Observation, counts: Counts) {
        let Some(senders) = self.sent.get(&flow) else {
            self.add(observer, observation, counts);
            return;
        };

        let finding = self.finding(observer, &observation.outcome);
        for key in senders {
            let Some(row) = self.rows.get_mut(key) else { continue };
            // Several clients can share a masqueraded address, and not all of them need have failed.
            let is_only_sender = senders.len() == 1 && key.client.address == Some(flow.client);
            if is_only_sender {
                row.count(observer, counts);
            }
            if finding.outcome.is_cause() && (is_only_sender || row.awaits_cause()) {
                let at_most = row.counts.values().map(|counts| counts.new).max().unwrap_or(0);
                row.add_finding(observer, finding.clone(), counts.new.min(at_most));
            }
        }
    }
}
