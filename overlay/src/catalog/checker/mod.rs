//! Liveness checks: asks other hosts whether they still run the containers in their records. The
//! [table](super::table) uses the results to leave out stale addresses.
//!
//! A check is a DNS query, sent through the overlay. It therefore tests the path that the containers' clients
//! take. Each round asks a host for the digest of its containers, and then for the IDs of those that the
//! digest does not confirm. While this host has no traffic, it relies on the store, and checks the other
//! hosts in turn.

mod demand;
mod host;
mod probe;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use overlay_api::wire::dns::{PORT, server_address};
use overlay_types::{Family, Subnet};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use self::demand::Demand;
pub(crate) use self::demand::Scope;
use self::host::{HostChecks, Response, address_questions, digest_question, record_addresses};
use self::probe::{Prober, RETRY_INTERVAL};
use super::table::{Claim, Table};
use crate::host::kernel::activity;
use crate::host::system::mutex::lock;
use crate::host::system::tick::until_tick;
use crate::problem::{log_info, log_warn, retract};

/// The time between the starts of two rounds.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A host that sends no response for this long is considered unresponsive.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1200);
/// The number of individual checks that are sent to a host at once.
const BATCH_SIZE: usize = 32;
/// The minimum time between two searches of the table for hosts that have entered a scope.
const SCOPE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a host may be unresponsive before a warning is logged. The records of a dead host expire within
/// this time, so a host that still has records is probably up but unreachable.
const WARN_AFTER: Duration = Duration::from_secs(40);

/// Runs one check loop for each host that needs checks.
#[derive(Debug, Default)]
pub(crate) struct LivenessChecker {
    /// Code that locks both the table and this field must lock the table first.
    demand: Mutex<Demand>,
    demand_changed: Notify,
    next_handle: AtomicU64,
    /// Whether this host has no traffic.
    is_idle: watch::Sender<bool>,
}

/// A handle that keeps liveness checks running without queries, until it is dropped.
#[derive(Debug)]
pub(crate) struct LivenessChecks {
    checker: Arc<LivenessChecker>,
    number: u64,
}

impl LivenessChecks {
    /// Replaces the handle's scope, which is initially empty.
    pub(crate) fn set(&self, scope: Scope) {
        self.checker.set_scope(self.number, Some(scope));
    }
}

impl Drop for LivenessChecks {
    fn drop(&mut self) {
        self.checker.set_scope(self.number, None);
    }
}

impl LivenessChecker {
    pub(crate) fn handle(self: &Arc<Self>) -> LivenessChecks {
        LivenessChecks { checker: Arc::clone(self), number: self.next_handle.fetch_add(1, Ordering::Relaxed) }
    }

    fn set_scope(&self, handle: u64, scope: Option<Scope>) {
        if lock(&self.demand).set_scope(handle, scope) {
            self.demand_changed.notify_one();
        }
    }

    /// Records that an answer depends on these claims, and starts checking their hosts. Returns whether the
    /// answer can be sent now.
    pub(crate) fn mark_in_use(&self, claims: Vec<&Arc<Claim>>, table: &Table) -> bool {
        if claims.is_empty() {
            return true;
        }
        let mut demand = lock(&self.demand);
        let is_ready = demand.mark_in_use(claims, table, Instant::now());
        if !demand.new.is_empty() {
            self.demand_changed.notify_one();
        }
        is_ready
    }

    /// Keeps the table's verdicts up to date. Never returns.
    pub(crate) async fn run(&self, table: &watch::Sender<Table>) {
        let follow_table = async {
            let mut changes = table.subscribe();
            while changes.changed().await.is_ok() {
                self.demand_changed.notify_one();
                sleep(SCOPE_INTERVAL).await;
            }
        };
        let check = async {
            let mut loops = FuturesUnordered::new();
            loop {
                tokio::select! {
                    () = self.demand_changed.notified() => {
                        let new = self.new_hosts(&table.borrow());
                        loops.extend(
                            new.into_iter().map(|(host, trigger)| self.check_host(host, trigger, table)),
                        );
                    }
                    Some(()) = loops.next() => {}
                    () = sleep(until_tick(CHECK_INTERVAL)), if !loops.is_empty() => self.update_activity(),
                }
            }
        };
        tokio::join!(follow_table, check);
    }

    fn update_activity(&self) {
        let is_idle = activity::is_idle();
        if is_idle != *self.is_idle.borrow() {
            self.is_idle.send_replace(is_idle);
        }
    }

    /// Delays a host's next round while nothing depends on it. Traffic, a query or a changed record ends the
    /// delay.
    async fn pause_while_idle(
        &self,
        host: Subnet,
        checks: &HostChecks,
        trigger: &Notify,
        table: &watch::Sender<Table>,
    ) {
        if !*self.is_idle.borrow() || !checks.is_settled(&table.borrow()) {
            return;
        }
        let Some(average) = lock(&self.demand).pause(host) else { return };

        let mut is_idle = self.is_idle.subscribe();
        let mut changes = table.subscribe();
        tokio::select! {
            // All pauses begin together, and the random length spreads their ends.
            () = sleep(average.mul_f64(2.0 * rand::random::<f64>())) => {}
            () = trigger.notified() => {}
            _ = is_idle.wait_for(|is_idle| !is_idle) => {}
            _ = changes.wait_for(|table| !checks.is_settled(table)) => {}
        }
    }

    fn new_hosts(&self, table: &Table) -> Vec<(Subnet, Arc<Notify>)> {
        let mut demand = lock(&self.demand);
        demand.apply_scopes(table);
        std::mem::take(&mut demand.new)
    }

    /// Checks a host for as long as there is demand.
    async fn check_host(&self, host: Subnet, trigger: Arc<Notify>, table: &watch::Sender<Table>) {
        // A client's first query waits for the first check, so keep that short if the host is known to be
        // down or may be firewalled.
        let mut time_limit =
            if expects_response(host, &table.borrow()) { RESPONSE_TIMEOUT } else { RETRY_INTERVAL };
        let mut checks = HostChecks::new(host);
        let mut prober = Prober::new(server_address(host));
        let mut last_answered_at = Instant::now();
        loop {
            let started_at = Instant::now();
            let was_answering = table.borrow().is_answering(host);
            prober.set_source(table.borrow().server_address());
            let response = ask_for_digest(&checks, &mut prober, time_limit).await;
            time_limit = RESPONSE_TIMEOUT;
            lock(&self.demand).set_failed(host, !response.is_answer());
            table.send_if_modified(|table| checks.record_digest(&response, table));

            let boot_question = checks.boot_question(&table.borrow());
            if let Some(question) = boot_question {
                let response = prober.ask(&[question], RETRY_INTERVAL).await.remove(0);
                table.send_if_modified(|table| checks.record_boot(&response, table));
            }

            let queried = lock(&self.demand).queried(host);
            let due = checks.due(&queried, &table.borrow());
            check_containers(&due, &mut checks, &mut prober, table).await;
            if response.is_answer() {
                last_answered_at = started_at;
            }
            log_host_status(host, was_answering, last_answered_at.elapsed(), &table.borrow());
            table.send_if_modified(|_| lock(&self.demand).resume(host));

            let is_triggered = timeout_at(started_at + CHECK_INTERVAL, trigger.notified()).await.is_ok();
            let has_ended = table.send_if_modified(|table| {
                let is_unused = lock(&self.demand).remove_if_unused(host, Instant::now());
                if is_unused {
                    checks.clear_verdicts(table);
                }
                is_unused
            });
            if has_ended {
                return;
            }
            if !is_triggered {
                self.pause_while_idle(host, &checks, &trigger, table).await;
            }
        }
    }
}

async fn ask_for_digest(checks: &HostChecks, prober: &mut Prober, time_limit: Duration) -> Response {
    if let Some(question) = checks.summary_question() {
        let summary = prober.ask(&[question], time_limit).await.remove(0);
        if let Some(response) = checks.expand_summary(summary) {
            return response;
        }
    }
    prober.ask(&[digest_question()], time_limit).await.remove(0)
}

fn expects_response(host: Subnet, table: &Table) -> bool {
    table.is_answering(host).unwrap_or_else(|| table.claims_of(host).any(|claim| table.is_stale(claim)))
}

/// Checks containers individually, unless their host stops responding.
async fn check_containers(
    claims: &[Arc<Claim>],
    checks: &mut HostChecks,
    prober: &mut Prober,
    table: &watch::Sender<Table>,
) {
    for batch in claims.chunks(BATCH_SIZE) {
        let questions: Vec<_> = batch.iter().map(|claim| host::container_question(claim)).collect();
        let responses = prober.ask(&questions, RESPONSE_TIMEOUT).await;
        if !responses.iter().any(Response::is_answer) {
            table.send_if_modified(|table| checks.record_digest(&responses[0], table));
            return;
        }
        table.send_if_modified(|table| {
            let mut has_changed = false;
            for (claim, response) in batch.iter().zip(&responses) {
                has_changed |= checks.record_container(claim, response, table);
            }
            has_changed
        });
        find_new_addresses(batch, prober, table).await;
    }
}

/// Asks for the addresses of the containers that have lost theirs, as after a reboot while the store is down.
async fn find_new_addresses(claims: &[Arc<Claim>], prober: &mut Prober, table: &watch::Sender<Table>) {
    let (moved, questions): (Vec<_>, Vec<_>) =
        claims.iter().filter_map(|claim| Some((claim, address_questions(claim, &table.borrow())?))).unzip();
    if moved.is_empty() {
        return;
    }

    let responses = prober.ask(questions.as_flattened(), RESPONSE_TIMEOUT).await;
    table.send_if_modified(|table| {
        let mut has_changed = false;
        for (claim, responses) in moved.into_iter().zip(responses.chunks(Family::ALL.len())) {
            has_changed |= record_addresses(claim, responses, table);
        }
        has_changed
    });
}

/// Logs when a host stops responding, recovers or stays unresponsive. `was_answering` is whether it responded
/// before the latest check.
fn log_host_status(host: Subnet, was_answering: Option<bool>, unanswered_for: Duration, table: &Table) {
    let has_records = || table.claims_of(host).any(|claim| !table.is_stale(claim));
    let avoids = || format!("DNS avoids the containers in {host},");
    match was_answering.zip(table.is_answering(host)) {
        Some((true, false)) => {
            log_info(&format!(
                "the host of {host} does not answer: DNS now prefers containers on other hosts"
            ));
        }
        Some((false, true)) => {
            log_info(&format!("the host of {host} answers again"));
            retract(&avoids());
        }
        Some((false, false)) if unanswered_for > WARN_AFTER && has_records() => {
            log_warn(&format!(
                "{} because their host no longer answers at {}, UDP port \
                 {PORT}: if the host is up, run `cli ping-mesh`, and open that port in its firewall",
                avoids(),
                server_address(host)
            ));
        }
        // A host whose records have expired is down, which `cli health` reports by itself.
        Some((false, false)) => retract(&avoids()),
        _ => {}
    }
}
