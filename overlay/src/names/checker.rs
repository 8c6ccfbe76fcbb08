//! Asks other hosts whether they still have the containers whose names are in use here. [`alive`](super::table) says what follows.
//!
//! The question is a DNS query for the container's ID, through the overlay. So it tests the way that the container's clients take, and a
//! host of any release answers somehow. A host on which nobody looks up names asks nothing.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use overlay_api::names::ZONE;
use overlay_api::names::client::{addresses_in, question};
use overlay_api::wire::dns::{PORT, server_address};
use overlay_types::{Family, Subnet};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::table::{Claim, Table, Verdict};
use crate::host::system::mutex::lock;
use crate::problem::{log_info, log_warn};

/// How long a container is asked about after the last query for one of its names.
const IN_USE: Duration = Duration::from_secs(10);
/// How many containers are asked about. For further ones only the store counts.
const MOST: usize = 256;
/// Between an answer and the next question.
const PAUSE: Duration = Duration::from_millis(500);
/// After this a question is repeated.
const REPEAT: Duration = Duration::from_millis(250);
/// A host that has answered nothing for so long is silent.
pub(super) const SILENCE: Duration = Duration::from_millis(1200);
/// A dead host's records have expired by then.
const OUTLIVED: Duration = Duration::from_secs(40);

#[derive(Debug, Default)]
pub(super) struct Checker {
    state: Mutex<State>,
    has_new: Notify,
}

/// What is asked about, and what was heard. It reads no clock.
#[derive(Debug, Default)]
struct State {
    /// When each was last needed.
    in_use: BTreeMap<Arc<Claim>, Instant>,
    /// Those of them that have no task yet.
    new: Vec<Arc<Claim>>,
    /// When each host has last answered.
    heard: BTreeMap<Subnet, Instant>,
}

impl State {
    fn uses(&mut self, claims: Vec<&Arc<Claim>>, table: &Table, now: Instant) -> bool {
        let mut is_ready = true;
        for claim in claims {
            if let Some(used) = self.in_use.get_mut(claim) {
                *used = now;
            } else if self.in_use.len() < MOST {
                self.in_use.insert(Arc::clone(claim), now);
                self.new.push(Arc::clone(claim));
            } else {
                continue;
            }
            is_ready &= table.verdict(claim).is_some();
        }
        is_ready
    }

    /// Takes the answer to a question that was `asked` then, if there was one. Returns whether the table has changed.
    fn note(
        &mut self,
        claim: &Arc<Claim>,
        answer: Option<Verdict>,
        asked: Instant,
        table: &mut Table,
        now: Instant,
    ) -> bool {
        self.heard.extend(answer.map(|_| (claim.host, now)));
        // One lost question says nothing about a host that answers others.
        let is_answering = self.heard.get(&claim.host).is_some_and(|heard| asked <= *heard);
        let before = table.verdict(claim).filter(|before| is_answering || *before == Verdict::Denied);
        table.set_verdict(claim, answer.or(before).or(Some(Verdict::Unknown)))
            | table.set_answering(claim.host, is_answering)
    }

    /// Returns whether the claim is no longer to be asked about.
    fn end_if_unused(&mut self, claim: &Arc<Claim>, table: &mut Table, now: Instant) -> bool {
        let is_unused = self.in_use.get(claim).is_none_or(|used| *used + IN_USE <= now);
        if is_unused {
            self.in_use.remove(claim);
            table.set_verdict(claim, None);
        }
        is_unused
    }
}

impl Checker {
    /// Notes that an answer depends on these. Returns whether it can be given now.
    pub(super) fn uses(&self, claims: Vec<&Arc<Claim>>, table: &Table) -> bool {
        if claims.is_empty() {
            return true;
        }
        let mut state = lock(&self.state);
        let is_ready = state.uses(claims, table, Instant::now());
        if !state.new.is_empty() {
            self.has_new.notify_one();
        }
        is_ready
    }

    /// Keeps the table's verdicts up to date, for ever.
    pub(super) async fn run(&self, table: &watch::Sender<Table>) {
        let mut following = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.has_new.notified() => {
                    let new = std::mem::take(&mut lock(&self.state).new);
                    following.extend(new.into_iter().map(|claim| self.follow(claim, table)));
                }
                Some(()) = following.next() => {}
            }
        }
    }

    async fn follow(&self, claim: Arc<Claim>, table: &watch::Sender<Table>) {
        let (from, mut patience) = {
            let table = table.borrow();
            // The first query waits. That must be short if the host is known to be down, or behind a packet filter.
            let is_expected = table.is_answering(claim.host).unwrap_or(table.has_lapsed(&claim));
            (table.server_address(), if is_expected { SILENCE } else { REPEAT })
        };
        // One socket for all questions, or each would leave an entry in both hosts' connection tracking.
        let (mut answered, mut socket) = (Instant::now(), None);
        loop {
            let asked = Instant::now();
            let answer = timeout(std::mem::replace(&mut patience, SILENCE), async {
                loop {
                    match ask(&mut socket, from, &claim).await {
                        Ok(verdict) => return verdict,
                        Err(_) => sleep(REPEAT).await,
                    }
                }
            });
            let (answer, before) = (answer.await.ok(), table.borrow().is_answering(claim.host));
            table.send_if_modified(|table| {
                lock(&self.state).note(&claim, answer, asked, table, Instant::now())
            });
            if answer.is_some() {
                answered = asked;
            }
            log(&claim, before, answered.elapsed(), &table.borrow());
            if answer.is_some() {
                sleep(PAUSE).await;
            }
            if table.send_if_modified(|table| lock(&self.state).end_if_unused(&claim, table, Instant::now()))
            {
                return;
            }
        }
    }
}

/// Tells what has become of a host that was answering `before`.
fn log(claim: &Claim, before: Option<bool>, unanswered: Duration, table: &Table) {
    let host = claim.host;
    match before.zip(table.is_answering(host)) {
        Some((true, false)) => {
            log_info(&format!("the host of {host} does not answer: names prefer other hosts' containers"));
        }
        Some((false, true)) => log_info(&format!("the host of {host} answers again")),
        Some((false, false)) if unanswered > OUTLIVED && table.records().contains_key(&claim.key) => {
            log_warn(&format!(
                "names avoid the containers in {host}, because its host no longer answers at {}, UDP port {PORT}: if it is up, run \
                 `cli ping-mesh`, and let that port in there",
                server_address(host)
            ));
        }
        _ => {}
    }
}

/// `from` is the address by which the other host knows this one.
async fn connect(from: Option<IpAddr>, server: IpAddr) -> io::Result<UdpSocket> {
    let any = Family::of(server).unspecified();
    let socket = match UdpSocket::bind((from.unwrap_or(any), 0)).await {
        Ok(socket) => socket,
        Err(_) => UdpSocket::bind((any, 0)).await?,
    };
    socket.connect((server, PORT)).await?;
    Ok(socket)
}

/// Asks until there is an answer.
async fn ask(socket: &mut Option<UdpSocket>, from: Option<IpAddr>, claim: &Claim) -> io::Result<Verdict> {
    let socket = match socket {
        Some(socket) => socket,
        None => socket.insert(connect(from, server_address(claim.host)).await?),
    };
    let container = claim.key.rsplit('/').next().unwrap_or_default();
    let (id, message) = question(&format!("{container}.{ZONE}"), Family::of(claim.address))?;
    let mut reply = [0; 512];
    loop {
        let exchange = async {
            socket.send(&message).await?;
            socket.recv(&mut reply).await
        };
        match timeout(REPEAT, exchange).await {
            Ok(Ok(length)) => match addresses_in(&reply[..length], id) {
                Ok(Some(addresses)) if addresses.contains(&claim.address) => return Ok(Verdict::Confirmed),
                Ok(Some(_)) => return Ok(Verdict::Denied),
                Ok(None) => {}
                Err(_) => return Ok(Verdict::Unknown),
            },
            // Its kernel says that nothing listens there.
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
    use crate::names::saved::{Saver, recall, restore};
    use crate::names::tests::{a, lease, replica, table};

    const HOST: &str = "10.1.1.1";

    #[test]
    fn only_a_host_that_has_answered_leaves_an_answer_and_nothing_is_asked_without_queries() {
        let replicas = |host: u8| vec![replica("shop", "web", 1, &format!("10.1.{host}.2"))];
        let mut table = table(&[], vec![(2, replicas(2)), (3, replicas(3))]);
        let (mut state, mut now) = (State::default(), Instant::now());
        let uses = |state: &mut State, table: &Table, now| {
            state.uses(table.claims("web.shop", HOST.parse().unwrap()), table, now)
        };
        assert!(state.new.is_empty() && !uses(&mut state, &table, now));
        let claims = std::mem::take(&mut state.new);
        for (down, wanted, why) in [
            (&[3][..], "10.1.2.2 10.1.3.2", "a packet filter may drop the questions"),
            (&[], "10.1.2.2 10.1.3.2", "both answer"),
            (&[3], "10.1.2.2", "one is silent"),
            (&[2, 3], "10.1.2.2 10.1.3.2", "one of them may only be busy"),
            (&[2], "10.1.3.2", "one is back"),
        ] {
            let asked = now + PAUSE;
            now = asked + SILENCE;
            for claim in &claims {
                let is_down = down.iter().any(|host| lease(*host).subnet == claim.host);
                state.note(claim, (!is_down).then_some(Verdict::Confirmed), asked, &mut table, now);
                assert!(!state.end_if_unused(claim, &mut table, now));
            }
            assert!(uses(&mut state, &table, now) && state.new.is_empty());
            assert_eq!(a(&table, HOST, "web.shop"), wanted, "{why}");
        }
        assert!(claims.iter().all(|claim| state.end_if_unused(claim, &mut table, now + IN_USE)));
        assert!(state.in_use.is_empty() && !uses(&mut state, &table, now + IN_USE));
    }

    #[test]
    fn after_a_reboot_without_the_store_the_saved_names_last_and_avoid_a_dead_host() {
        let replicas = |host: u8| (host, vec![replica("shop", "web", 1, &format!("10.1.{host}.2"))]);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("names.json");
        let before = watch::Sender::new(table(&[], vec![replicas(2), replicas(3)]));
        let saver = Saver::new(path.clone(), before.subscribe());
        for host in [2, 3] {
            before.send_if_modified(|table| table.set_answering(lease(host).subnet, true));
        }
        drop(saver);

        let (after, mut state, start) =
            (watch::Sender::new(Table::default()), State::default(), Instant::now());
        after.send_modify(|table| table.set_local(&[lease(1).subnet], &[]));
        // The answer to a single query at this second, while these hosts are up.
        let mut told = |second: u64, up: &[u8]| {
            let (asked, mut answer) = (start + Duration::from_secs(second), String::new());
            after.send_modify(|table| {
                let claims = table.claims("web.shop", HOST.parse().unwrap());
                assert!(!state.uses(claims, table, asked), "the query waits for the hosts");
                let claims = std::mem::take(&mut state.new);
                for claim in &claims {
                    let is_up = up.iter().any(|host| lease(*host).subnet == claim.host);
                    state.note(claim, is_up.then_some(Verdict::Confirmed), asked, table, asked + SILENCE);
                }
                answer = a(table, HOST, "web.shop");
                assert!(claims.iter().all(|claim| state.end_if_unused(claim, table, asked + IN_USE)));
            });
            answer
        };
        recall(&path, &after);
        assert_eq!(told(0, &[2]), "10.1.2.2");
        restore(&path, &after);
        // In the store, records outlive their host by 24 s.
        for second in [12, 26, 3600, 86_400] {
            assert_eq!(told(second, &[2]), "10.1.2.2", "after {second} s");
        }
        assert_eq!(told(90_000, &[]), "10.1.2.2 10.1.3.2", "restored records need no confirmation");
    }
}
