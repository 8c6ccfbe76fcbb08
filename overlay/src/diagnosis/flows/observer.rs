//! Reads the kernel's events and state for the watches of `cli flows`, within a budget of CPU time.

use std::collections::BTreeSet;
use std::io;

use overlay_api::wire::mesh::flows::{Counts, Gap, Observation, Outcome, Selection, Subject};
use overlay_api::wire::mesh::reach::{Protocol, ReachQuery};
use overlay_types::Subnet;
use tokio::sync::broadcast::{self, error::TryRecvError};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::causes::Evidence;
use super::recorder::{Recorder, Symptom, flow_of, is_relevant};
use super::tally::Tally;
use super::{Sources, table};
use crate::diagnosis::probe::rule_lookup;
use crate::host::kernel::bridge_endpoints::BridgeEndpoints;
use crate::host::kernel::conntrack::events::{self, Stage};
use crate::host::kernel::flow_events::{Event, FlowEvents};
use crate::host::kernel::neighbours;
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::system::cpu_time::measure_cpu_time;

/// The number of conntrack's events after which they are paused until the next second.
const EVENTS_PER_SECOND: usize = 1000;
/// The listing of the open connections is reused for this many times its cost.
const LISTING_INTERVAL_FACTOR: u32 = 200;

/// A listing of conntrack's entries. It is expensive on a busy host.
struct Listing {
    selection: Selection,
    tally: Tally,
    expires: Instant,
}

pub(super) struct Observer {
    sources: Sources,
    events: FlowEvents,
    /// The number of conntrack's events that may still be read in this second.
    budget: usize,
    table: ManagedTable,
    /// The last value of the table's counter.
    skipped: u64,
    recorder: Recorder,
    evidence: Evidence,
    listing: Option<Listing>,
    lookups: Option<broadcast::Receiver<Observation>>,
    /// The failed lookups since the last call of [`Self::settle`].
    failed_lookups: Vec<Observation>,
    missed_lookups: u64,
    pub(super) gaps: BTreeSet<Gap>,
}

impl Observer {
    pub(super) async fn start(sources: Sources) -> io::Result<Self> {
        let events = FlowEvents::open()?;
        info!("watching connections for `cli flows`");

        let mut gaps = BTreeSet::new();
        let own = sources.own.clone();
        let endpoints =
            spawn_blocking(move || BridgeEndpoints::read(&own, &BridgeEndpoints::default())).await?;
        if !endpoints.is_ok_and(|endpoints| endpoints.ports.len() < 2 || endpoints.are_filtered()) {
            gaps.insert(Gap::Bridged);
        }

        let table = sources.table();
        if let Err(error) = table.apply(Some(table::layout(&sources.networks))).await {
            warn!("`cli flows` does not see what this host drops, because nftables refuses a table: {error}");
            gaps.insert(Gap::Dropped);
        }

        Ok(Self {
            events,
            budget: EVENTS_PER_SECOND,
            table,
            skipped: 0,
            recorder: Recorder::new(sources.networks.clone()),
            evidence: Evidence { own: sources.own.clone(), ..Evidence::default() },
            listing: None,
            lookups: sources.failed_lookups.as_ref().map(broadcast::Sender::subscribe),
            failed_lookups: Vec::new(),
            missed_lookups: 0,
            gaps,
            sources,
        })
    }

    pub(super) async fn stop(self) {
        // The removal of the table blocks.
        let _ = spawn_blocking(move || drop(self)).await;
    }

    pub(super) fn missed(&self) -> u64 {
        self.recorder.missed(self.skipped) + self.missed_lookups
    }

    pub(super) fn renew_budget(&mut self) {
        self.budget = EVENTS_PER_SECOND;
        self.events.resume_conntrack().unwrap_or_else(|error| debug!("cannot resume events: {error}"));
    }

    pub(super) fn read_events(&mut self) {
        let now = Instant::now();
        let had_budget = self.budget > 0;
        self.events.read(|event| match event {
            Event::Trace(event) => self.recorder.add_trace(event, now),
            Event::Conntrack(change) => {
                self.budget = self.budget.saturating_sub(1);
                self.recorder.add_change(change, now);
            }
        });
        if had_budget && self.budget == 0 {
            self.events.pause_conntrack().unwrap_or_else(|error| debug!("cannot pause events: {error}"));
        }

        while let Some(lookups) = &mut self.lookups {
            match lookups.try_recv() {
                Ok(lookup) => self.failed_lookups.push(lookup),
                Err(TryRecvError::Lagged(count)) => self.missed_lookups += count,
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
    }

    /// Brings all outcomes up to date, and returns those that have become final.
    pub(super) async fn settle(&mut self) -> Vec<Observation> {
        // The counter is read before the events, so that no connection counts as missed too early.
        self.skipped = self.read_skipped().unwrap_or(self.skipped);
        self.read_events();

        let tuples = self.recorder.awaiting_reply();
        let looked_up_at = Instant::now();
        let asked = tuples.clone();
        let entries = spawn_blocking(move || events::find(&asked)).await.ok().and_then(Result::ok);
        // An entry may be missing because of a reset, whose event has arrived meanwhile.
        self.read_events();
        for (tuple, entry) in tuples.into_iter().zip(entries.unwrap_or_default()) {
            self.recorder.add_lookup(tuple, entry, looked_up_at);
        }

        self.gather_evidence().await;
        let explain = |flow, symptom: &Symptom| self.evidence.explain(flow, symptom);
        let mut finished = self.recorder.settle(explain, Instant::now());
        finished.append(&mut self.failed_lookups);
        finished
    }

    fn read_skipped(&self) -> Option<u64> {
        let rules = self.table.read().ok()?.rules().ok()?;
        rules.iter().find(|rule| rule.comment == table::SKIPPED)?.packets
    }

    async fn gather_evidence(&mut self) {
        let mut flows = BTreeSet::new();
        let mut new_rules = BTreeSet::new();
        for (flow, symptom) in self.recorder.unexplained() {
            flows.insert(flow);
            if let Symptom::Dropped(rule) = symptom
                && !self.evidence.rules.contains_key(rule)
            {
                new_rules.insert(rule.clone());
            }
        }
        if flows.is_empty() {
            return;
        }

        let flows = Vec::from_iter(flows);
        let reply = self.sources.isolation.answer(ReachQuery::Judge(flows.clone())).await;
        self.evidence.judged = (flows, reply);
        let unresolved = spawn_blocking(neighbours::unresolved).await;
        self.evidence.unresolved = unresolved.ok().and_then(Result::ok).unwrap_or_default();
        for id in new_rules {
            let description = rule_lookup::rule(&id).await.describe();
            self.evidence.rules.insert(id, description);
        }
    }

    /// Makes the next report list the open connections again.
    pub(super) fn forget_open(&mut self) {
        self.listing = None;
    }

    /// Adds the open connections, and the new ones whose outcome is not final.
    pub(super) async fn add_current(&mut self, tally: &mut Tally, selection: Selection) -> io::Result<()> {
        tally.add_new(self.recorder.provisional());

        let listing = match self.listing.take() {
            Some(listing) if listing.selection == selection && Instant::now() < listing.expires => listing,
            _ => {
                let networks = self.sources.networks.clone();
                let list = move || measure_cpu_time(|| list_open(&networks, selection));
                let (open, cost) = spawn_blocking(list).await?;
                Listing { selection, tally: open?, expires: Instant::now() + cost * LISTING_INTERVAL_FACTOR }
            }
        };

        tally.is_truncated |= listing.tally.is_truncated;
        for (observation, counts) in &listing.tally.counts {
            tally.add(observation.clone(), *counts);
        }
        self.listing = Some(listing);
        Ok(())
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        if let Err(error) = self.table.set(None) {
            debug!("cannot remove the table of `cli flows`: {error}");
        }
    }
}

fn list_open(networks: &[Subnet], selection: Selection) -> io::Result<Tally> {
    let mut tally = Tally::default();
    events::for_each(|entry| {
        let (outcome, open) = match entry.stage {
            Stage::Open => (Outcome::Connected, 1),
            Stage::Closed if selection == Selection::IfIsolated => (Outcome::Connected, 0),
            Stage::Unanswered if entry.tuple.protocol == Protocol::Udp => (Outcome::Sent, 0),
            _ => return,
        };
        if is_relevant(&entry, networks) {
            let observation = Observation { subject: Subject::Connection(flow_of(&entry)), outcome };
            tally.add(observation, Counts { open, new: 0 });
        }
    })?;
    Ok(tally)
}
