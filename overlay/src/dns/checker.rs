//! Liveness checks for DNS answers: asks other hosts whether they still run the containers whose names were
//! recently queried here. The [table](super::table) uses the results to leave out stale addresses.
//!
//! A check is a DNS query for the container's ID, sent through the overlay. It therefore tests the path that
//! the container's clients take, and a host of any release responds in some way. A host that receives no
//! queries sends no checks.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use overlay_api::dns::ZONE;
use overlay_api::dns::client::{addresses_in, build_query};
use overlay_api::wire::dns::{PORT, server_address};
use overlay_types::{Family, Subnet};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::table::{Claim, Table, Verdict};
use crate::host::system::mutex::lock;
use crate::problem::{log_info, log_warn};

/// How long a container is checked after the last query for one of its names.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of containers that are checked. For any others, the store's record is trusted.
const MAX_CHECKED: usize = 256;
/// The delay between a response and the next check.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which an unanswered check is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A host that sends no response for this long is considered unresponsive.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1200);
/// How long a host may be unresponsive before a warning is logged. The records of a dead host expire within
/// this time, so a host that still has records is probably up but unreachable.
const WARN_AFTER: Duration = Duration::from_secs(40);

/// Runs one check loop for each [`Claim`] (a remote container's address) that recent answers depend on.
#[derive(Debug, Default)]
pub(super) struct LivenessChecker {
    state: Mutex<State>,
    has_new: Notify,
}

/// The claims that are being checked, and the hosts' response times. Callers pass in the current time.
#[derive(Debug, Default)]
struct State {
    /// The time at which a query last needed each claim.
    in_use: BTreeMap<Arc<Claim>, Instant>,
    /// The claims in `in_use` whose check loop has not started yet.
    new: Vec<Arc<Claim>>,
    /// The time of each host's last response.
    last_response: BTreeMap<Subnet, Instant>,
}

impl State {
    fn mark_in_use(&mut self, claims: Vec<&Arc<Claim>>, table: &Table, now: Instant) -> bool {
        let mut is_ready = true;
        for claim in claims {
            if let Some(used) = self.in_use.get_mut(claim) {
                *used = now;
            } else if self.in_use.len() < MAX_CHECKED {
                self.in_use.insert(Arc::clone(claim), now);
                self.new.push(Arc::clone(claim));
            } else {
                continue;
            }
            is_ready &= table.verdict(claim).is_some();
        }
        is_ready
    }

    /// Records the result of a check that started at `sent_at`. `answer` is `None` after a timeout. Returns
    /// whether the table has changed.
    fn record_result(
        &mut self,
        claim: &Arc<Claim>,
        answer: Option<Verdict>,
        sent_at: Instant,
        table: &mut Table,
        now: Instant,
    ) -> bool {
        self.last_response.extend(answer.map(|_| (claim.host, now)));
        // One lost check does not make a host unresponsive if it answers other checks.
        let is_answering =
            self.last_response.get(&claim.host).is_some_and(|responded_at| sent_at <= *responded_at);
        let before = table.verdict(claim).filter(|before| is_answering || *before == Verdict::Denied);
        table.set_verdict(claim, answer.or(before).or(Some(Verdict::Unknown)))
            | table.set_answering(claim.host, is_answering)
    }

    /// Stops tracking the claim if no query has needed it recently, and returns whether it did so.
    fn remove_if_unused(&mut self, claim: &Arc<Claim>, table: &mut Table, now: Instant) -> bool {
        let is_unused = self.in_use.get(claim).is_none_or(|used| *used + IDLE_TIMEOUT <= now);
        if is_unused {
            self.in_use.remove(claim);
            table.set_verdict(claim, None);
        }
        is_unused
    }
}

impl LivenessChecker {
    /// Records that an answer depends on these claims, and starts checking new ones. Returns whether the
    /// answer can be sent now, because every tracked claim has a verdict.
    pub(super) fn mark_in_use(&self, claims: Vec<&Arc<Claim>>, table: &Table) -> bool {
        if claims.is_empty() {
            return true;
        }
        let mut state = lock(&self.state);
        let is_ready = state.mark_in_use(claims, table, Instant::now());
        if !state.new.is_empty() {
            self.has_new.notify_one();
        }
        is_ready
    }

    /// Keeps the table's verdicts up to date. Never returns.
    pub(super) async fn run(&self, table: &watch::Sender<Table>) {
        let mut check_loops = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.has_new.notified() => {
                    let new = std::mem::take(&mut lock(&self.state).new);
                    check_loops.extend(new.into_iter().map(|claim| self.check_while_in_use(claim, table)));
                }
                Some(()) = check_loops.next() => {}
            }
        }
    }

    async fn check_while_in_use(&self, claim: Arc<Claim>, table: &watch::Sender<Table>) {
        let (from, mut time_limit) = {
            let table = table.borrow();
            // The client's first query waits for this check, so keep it short if the host is known to be down
            // or firewalled.
            let expects_response = table.is_answering(claim.host).unwrap_or(table.is_stale(&claim));
            (table.server_address(), if expects_response { RESPONSE_TIMEOUT } else { RETRY_INTERVAL })
        };
        // Reuse one socket, or every check would leave a conntrack entry on both hosts.
        let mut last_answered_at = Instant::now();
        let mut socket = None;
        loop {
            let sent_at = Instant::now();
            let answer = timeout(std::mem::replace(&mut time_limit, RESPONSE_TIMEOUT), async {
                loop {
                    match query_host(&mut socket, from, &claim).await {
                        Ok(verdict) => return verdict,
                        Err(_) => sleep(RETRY_INTERVAL).await,
                    }
                }
            });
            let answer = answer.await.ok();
            let was_answering = table.borrow().is_answering(claim.host);
            table.send_if_modified(|table| {
                lock(&self.state).record_result(&claim, answer, sent_at, table, Instant::now())
            });
            if answer.is_some() {
                last_answered_at = sent_at;
            }
            log_host_status(&claim, was_answering, last_answered_at.elapsed(), &table.borrow());
            if answer.is_some() {
                sleep(CHECK_INTERVAL).await;
            }
            if table
                .send_if_modified(|table| lock(&self.state).remove_if_unused(&claim, table, Instant::now()))
            {
                return;
            }
        }
    }
}

/// Logs when a host stops responding, recovers or stays unresponsive. `was_answering` is whether it responded before
/// the latest check.
fn log_host_status(claim: &Claim, was_answering: Option<bool>, unanswered_for: Duration, table: &Table) {
    let host = claim.host;
    match was_answering.zip(table.is_answering(host)) {
        Some((true, false)) => {
            log_info(&format!(
                "the host of {host} does not answer: DNS now prefers containers on other hosts"
            ));
        }
        Some((false, true)) => log_info(&format!("the host of {host} answers again")),
        Some((false, false)) if unanswered_for > WARN_AFTER && table.records().contains_key(&claim.key) => {
            log_warn(&format!(
                "DNS avoids the containers in {host}, because their host no longer answers at {}, UDP port \
                 {PORT}: if the host is up, run `cli ping-mesh`, and open that port in its firewall",
                server_address(host)
            ));
        }
        _ => {}
    }
}

/// Opens a UDP socket to `server`. If possible it is bound to `from`, the address by which the other host
/// recognizes this host.
async fn connect(from: Option<IpAddr>, server: IpAddr) -> io::Result<UdpSocket> {
    let any = Family::of(server).unspecified();
    let socket = match UdpSocket::bind((from.unwrap_or(any), 0)).await {
        Ok(socket) => socket,
        Err(_) => UdpSocket::bind((any, 0)).await?,
    };
    socket.connect((server, PORT)).await?;
    Ok(socket)
}

/// Sends the check for `claim` repeatedly until the host responds or the socket fails.
async fn query_host(
    socket: &mut Option<UdpSocket>,
    from: Option<IpAddr>,
    claim: &Claim,
) -> io::Result<Verdict> {
    let socket = match socket {
        Some(socket) => socket,
        None => socket.insert(connect(from, server_address(claim.host)).await?),
    };
    let container = claim.key.rsplit('/').next().unwrap_or_default();
    let (id, message) = build_query(&format!("{container}.{ZONE}"), Family::of(claim.address))?;
    let mut reply = [0; 512];
    loop {
        let exchange = async {
            socket.send(&message).await?;
            socket.recv(&mut reply).await
        };
        match timeout(RETRY_INTERVAL, exchange).await {
            Ok(Ok(length)) => match addresses_in(&reply[..length], id) {
                Ok(Some(addresses)) if addresses.contains(&claim.address) => return Ok(Verdict::Confirmed),
                Ok(Some(_)) => return Ok(Verdict::Denied),
                Ok(None) => {}
                Err(_) => return Ok(Verdict::Unknown),
            },
            // The host's kernel reports that the port is closed, so the host itself is up.
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Ok(Verdict::Unknown),
            Ok(Err(error)) => return Err(error),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::dns::saved::{Saver, restore, restore_as_stale};
    use crate::dns::tests::{lease, replica, resolve_a, table};

    const HOST: &str = "10.1.1.1";

    #[test]
    fn unresponsive_host_is_avoided_only_after_a_first_response_and_idle_checks_stop() {
        let replicas = |host: u8| vec![replica("shop", "web", 1, &format!("10.1.{host}.2"))];
        let mut table = table(&[], vec![(2, replicas(2)), (3, replicas(3))]);
        let mut state = State::default();
        let mut now = Instant::now();
        let mark_in_use = |state: &mut State, table: &Table, now| {
            state.mark_in_use(table.claims("web.shop", HOST.parse().unwrap()), table, now)
        };
        assert!(state.new.is_empty() && !mark_in_use(&mut state, &table, now));
        let claims = std::mem::take(&mut state.new);
        for (down, expected, why) in [
            (&[3][..], "10.1.2.2 10.1.3.2", "a host that has never responded must not be avoided"),
            (&[], "10.1.2.2 10.1.3.2", "both responding hosts must be served"),
            (&[3], "10.1.2.2", "an unresponsive host must be avoided"),
            (&[2, 3], "10.1.2.2 10.1.3.2", "all hosts must be served if none responds"),
            (&[2], "10.1.3.2", "a recovered host must be served again"),
        ] {
            let sent_at = now + CHECK_INTERVAL;
            now = sent_at + RESPONSE_TIMEOUT;
            for claim in &claims {
                let is_down = down.iter().any(|host| lease(*host).subnet == claim.host);
                state.record_result(
                    claim,
                    (!is_down).then_some(Verdict::Confirmed),
                    sent_at,
                    &mut table,
                    now,
                );
                assert!(!state.remove_if_unused(claim, &mut table, now));
            }
            assert!(mark_in_use(&mut state, &table, now) && state.new.is_empty());
            assert_eq!(resolve_a(&table, HOST, "web.shop"), expected, "{why}");
        }
        assert!(claims.iter().all(|claim| state.remove_if_unused(claim, &mut table, now + IDLE_TIMEOUT)));
        assert!(state.in_use.is_empty() && !mark_in_use(&mut state, &table, now + IDLE_TIMEOUT));
    }

    #[test]
    fn saved_records_survive_a_reboot_without_the_store_and_avoid_a_dead_host() {
        let replicas = |host: u8| (host, vec![replica("shop", "web", 1, &format!("10.1.{host}.2"))]);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("names.json");
        let before = watch::Sender::new(table(&[], vec![replicas(2), replicas(3)]));
        let saver = Saver::new(path.clone(), before.subscribe());
        for host in [2, 3] {
            before.send_if_modified(|table| table.set_answering(lease(host).subnet, true));
        }
        drop(saver);

        let after = watch::Sender::new(Table::default());
        let mut state = State::default();
        let start = Instant::now();
        after.send_modify(|table| table.set_local(&[lease(1).subnet], &[]));
        // Returns the answer to a single query at `second`, while only the hosts in `up` respond.
        let mut resolve_at = |second: u64, up: &[u8]| {
            let sent_at = start + Duration::from_secs(second);
            let mut answer = String::new();
            after.send_modify(|table| {
                let claims = table.claims("web.shop", HOST.parse().unwrap());
                assert!(!state.mark_in_use(claims, table, sent_at), "the query must wait for the hosts");
                let claims = std::mem::take(&mut state.new);
                for claim in &claims {
                    let is_up = up.iter().any(|host| lease(*host).subnet == claim.host);
                    state.record_result(
                        claim,
                        is_up.then_some(Verdict::Confirmed),
                        sent_at,
                        table,
                        sent_at + RESPONSE_TIMEOUT,
                    );
                }
                answer = resolve_a(table, HOST, "web.shop");
                assert!(claims.iter().all(|claim| state.remove_if_unused(
                    claim,
                    table,
                    sent_at + IDLE_TIMEOUT
                )));
            });
            answer
        };
        restore_as_stale(&path, &after);
        assert_eq!(resolve_at(0, &[2]), "10.1.2.2");
        restore(&path, &after);
        // In the store, records expire 24 s after their host has died. Restored records must last longer.
        for second in [12, 26, 3600, 86_400] {
            assert_eq!(resolve_at(second, &[2]), "10.1.2.2", "after {second} s");
        }
        assert_eq!(
            resolve_at(90_000, &[]),
            "10.1.2.2 10.1.3.2",
            "restored records must not need confirmation"
        );
    }
}
