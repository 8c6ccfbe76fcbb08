//! The daemon's part of `cli flows`: watches the connections on this host for as long as somebody asks.
//! [`overlay_api::wire::mesh::flows`] defines the messages.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | `table` | marks a sample of the first packets for tracing | yes |
//! | `recorder` | follows each new connection to its outcome | yes |
//! | `causes` | names the cause of a failure | yes |
//! | `tally` | counts equal observations | yes |
//! | `observer` | feeds these with the kernel's events and state | |
//! | this module | admits the watches, and ends them | |
//!
//! One task serves all watches, which share one observer. Without a watch, there is no observer.

mod causes;
mod observer;
mod recorder;
mod table;
mod tally;

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_api::wire::mesh::flows::{
    FlowReport, FlowsReply, Observation, PublicKey, Selection, Subject, WATCH_TIMEOUT, Watch,
};
use overlay_types::{Subnet, Vni};
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tracing::info;

use self::observer::Observer;
pub(super) use self::table::is_sample;
use self::tally::Tally;
use super::exchange::Exchange;
use crate::host::kernel::nftables::INET;
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::kernel::nftables::owner::Nftables;
use crate::isolation::Isolation;

/// The maximum number of simultaneous watches.
const MAX_WATCHES: usize = 4;
/// The interval at which the kernel's events are read.
const READ_INTERVAL: Duration = Duration::from_millis(25);
/// The interval at which failures are explained, while their evidence is fresh.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);

/// The parts of this host that a watch needs.
#[derive(Clone)]
pub(crate) struct Sources {
    pub vni: Vni,
    pub networks: Vec<Subnet>,
    /// This host's subnet in each of `networks`.
    pub own: Vec<Subnet>,
    pub nftables: Nftables,
    pub isolation: Isolation,
    /// The failed lookups of the DNS server, if there is one.
    pub failed_lookups: Option<broadcast::Sender<Observation>>,
}

impl Sources {
    fn table(&self) -> ManagedTable {
        self.nftables.table_in(INET, table::name(self.vni))
    }
}

/// A handle to the task that serves the watches.
pub(crate) struct Flows(mpsc::Sender<(Watch, oneshot::Sender<FlowsReply>)>);

impl Flows {
    /// Returns the handle, and the task to run.
    pub(crate) fn new(sources: Sources, exchange: Exchange) -> (Self, impl Future<Output = ()>) {
        let (sender, requests) = mpsc::channel(1);
        let watcher = Watcher { sources, exchange, observer: None, sessions: BTreeMap::new() };
        (Self(sender), watcher.run(requests))
    }

    /// Starts, continues or ends a watch, and returns what it has seen.
    pub(super) async fn answer(&self, watch: Watch) -> Option<FlowsReply> {
        let (sender, reply) = oneshot::channel();
        self.0.send((watch, sender)).await.ok()?;
        reply.await.ok()
    }
}

/// The state of one watch.
struct Session {
    /// The connections and lookups whose outcome is final.
    finished: Tally,
    /// The number of connections that the observer had missed before this watch.
    missed_before: u64,
    started: Instant,
    last_request: Instant,
}

struct Watcher {
    sources: Sources,
    exchange: Exchange,
    observer: Option<Observer>,
    sessions: BTreeMap<PublicKey, Session>,
}

impl Watcher {
    async fn run(mut self, mut requests: mpsc::Receiver<(Watch, oneshot::Sender<FlowsReply>)>) {
        // The previous process may have crashed during a watch.
        let _ = self.sources.table().apply(None).await;

        let mut next_settle = Instant::now();
        loop {
            tokio::select! {
                request = requests.recv() => {
                    let Some((watch, sender)) = request else { return };
                    let _ = sender.send(self.answer(watch).await.unwrap_or_else(FlowsReply::Refusal));
                }
                () = sleep(READ_INTERVAL), if self.observer.is_some() => {}
            }

            self.sessions.retain(|_, session| session.last_request.elapsed() < WATCH_TIMEOUT);
            if let Some(observer) = self.observer.take_if(|_| self.sessions.is_empty()) {
                observer.stop().await;
                info!("no longer watching connections for `cli flows`");
            }

            let Some(observer) = &mut self.observer else { continue };
            observer.read_events();
            if Instant::now() >= next_settle {
                next_settle = Instant::now() + SETTLE_INTERVAL;
                observer.renew_budget();
                settle(observer, &mut self.sessions).await;
            }
        }
    }

    /// Returns the reply to a request, or the reason for refusing it.
    async fn answer(&mut self, Watch { key, selection, is_last }: Watch) -> Result<FlowsReply, String> {
        if !self.sessions.contains_key(&key) {
            if self.sessions.len() >= MAX_WATCHES {
                return Err(format!("{MAX_WATCHES} other `cli flows` are watching"));
            }
            self.exchange.check_permit(key).await?;
        }

        let observer = match &mut self.observer {
            Some(observer) => observer,
            none => none.insert(Observer::start(self.sources.clone()).await.map_err(conntrack_error)?),
        };
        settle(observer, &mut self.sessions).await;

        let now = Instant::now();
        let session = self.sessions.entry(key).or_insert_with(|| {
            observer.forget_open();
            let missed_before = observer.missed();
            Session { finished: Tally::default(), missed_before, started: now, last_request: now }
        });
        session.last_request = now;

        let mut tally = session.finished.clone();
        let watched_ms = (now - session.started).as_millis().try_into().unwrap_or(u64::MAX);
        let missed = observer.missed().saturating_sub(session.missed_before);
        if is_last {
            self.sessions.remove(&key);
        }

        observer.add_current(&mut tally, selection).await.map_err(conntrack_error)?;
        if selection == Selection::IfIsolated {
            keep_refused_if_isolated(&mut tally, &self.sources.isolation).await?;
        }
        let report = FlowReport { watched_ms, missed, gaps: observer.gaps.clone(), ..tally.into_report() };
        key.seal(&report).map(FlowsReply::Report).ok_or_else(|| "the request's key is invalid".to_owned())
    }
}

/// Counts the outcomes that have become final in all watches.
async fn settle(observer: &mut Observer, sessions: &mut BTreeMap<PublicKey, Session>) {
    let finished = observer.settle().await;
    for session in sessions.values_mut() {
        session.finished.add_new(finished.iter().cloned());
    }
}

async fn keep_refused_if_isolated(tally: &mut Tally, isolation: &Isolation) -> Result<(), String> {
    let working = |observation: &Observation| match observation.subject {
        Subject::Connection(flow) if !observation.outcome.is_failure() => Some(flow),
        _ => None,
    };
    let refused = isolation.refused_if_isolated(tally.counts.keys().filter_map(working).collect()).await?;
    tally.counts.retain(|observation, _| working(observation).is_some_and(|flow| refused.contains(&flow)));
    Ok(())
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn conntrack_error(error: std::io::Error) -> String {
    format!("conntrack cannot be read: {error}; run `modprobe nf_conntrack_netlink`")
}
