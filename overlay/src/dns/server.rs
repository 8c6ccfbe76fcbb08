//! Serves the containers' DNS queries over UDP and TCP.
//!
//! Answers from the in-memory table are sent immediately. A query gets its own task only if it has to wait
//! for an upstream server, a liveness check, admission control or an update of the container list.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use nix::libc::MSG_DONTWAIT;
use overlay_api::dns::message::{Query, Transport};
use overlay_api::dns::resolvers::Resolvers;
use overlay_api::wire::dns::PORT;
use overlay_api::wire::mesh::flows::Observation;
use simple_dns::RCODE;
use socket2::{SockRef, Socket};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use weft_common::watchdog::Progress;

use super::admission::{LocalNetworks, Quota};
use super::answer::{
    Decision, Fallback, answer_liveness_check, claims, decide, should_wait_for_address, should_wait_for_list,
    would_be_a_guess,
};
use super::failures::failure;
use super::forward::{Forwarder, OwnForwarders, read_message, write_message};
use super::searches::SearchTracker;
use crate::catalog::Catalog;
use crate::catalog::checker::{LivenessChecker, RESPONSE_TIMEOUT};
use crate::catalog::table::{TASKS, Table, Upstream};
use crate::host::system::mutex::lock;
use crate::host::system::tasks::reap_finished;
use crate::problem::log_warn;

/// The limits (total, per client) on queries that wait for the container list, a service address or a
/// liveness check.
pub(super) const WAITING_LIMITS: (usize, usize) = (256, 128);
/// The limits (total, per client) on queries that wait for an upstream server. They have a separate quota, so
/// that an outage of those servers does not affect the names of containers.
pub(super) const FORWARDING_LIMITS: (usize, usize) = (2048, 1024);
/// The limits (total, per client) on those of them that are in flight, and so have sockets.
pub(super) const IN_FLIGHT_LIMITS: (usize, usize) = (256, 128);
/// How long a query of a burst waits for its turn to be in flight.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// The limits (total, per client) on TCP connections.
pub(super) const CONNECTION_LIMITS: (usize, usize) = (128, 32);
/// The limits (total, per client) on requests from addresses that are not known to be local. They have a
/// separate quota, so that they cannot starve containers.
const UNKNOWN_CLIENT_LIMITS: (usize, usize) = (64, 16);
/// How long a query waits for its client to appear in the container list.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a query waits for a new service to get its stable address.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(1500);
/// The upstream timeout during an outage, for a client that tries the search domains before a container's
/// name.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(200);
/// The timeout for queries that systemd-resolved either answers immediately or tries over LLMNR. Docker's
/// embedded DNS server never uses LLMNR.
const LLMNR_TIMEOUT: Duration = Duration::from_millis(50);
/// The timeout for reading a query from a TCP connection, or writing a reply to it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the receive buffer. It fits any query, even with padding and a signature.
const QUERY_BYTES: usize = 4096;
/// How long the UDP thread waits for a datagram before it checks whether it should exit.
pub(crate) const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time that the result of a liveness check may take to reach the table.
const CHECK_MARGIN: Duration = Duration::from_millis(100);
/// The delay after a socket error, such as too many open files.
const ERROR_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Server {
    pub(super) table: watch::Receiver<Table>,
    pub(super) resolvers: watch::Sender<Resolvers>,
    pub(super) is_reading: AtomicBool,
    /// Each deferred query and each TCP connection holds a receiver, so that a stop can wait for them.
    pub(super) pending: watch::Sender<()>,
    checker: Arc<LivenessChecker>,
    searches: Mutex<SearchTracker>,
    networks: LocalNetworks,
    pub(super) forwarder: Forwarder,
    own_forwarders: OwnForwarders,
    waiting: Quota,
    forwarding: Quota,
    in_flight: Quota,
    connections: Quota,
    unknown_clients: Quota,
    /// The file that the first lookup of a service's replicas creates.
    lookups_file: Mutex<Option<PathBuf>>,
    failed_lookups: Option<broadcast::Sender<Observation>>,
}

impl Server {
    pub(super) fn new(catalog: &Catalog, lookups_file: PathBuf) -> Self {
        let server = Self::with_table(catalog.subscribe().1, catalog.checker(), Some(lookups_file));
        Self { failed_lookups: Some(catalog.failed_lookups()), ..server }
    }

    pub(super) fn with_table(
        table: watch::Receiver<Table>,
        checker: Arc<LivenessChecker>,
        lookups_file: Option<PathBuf>,
    ) -> Self {
        let [waiting, forwarding, in_flight, connections, unknown_clients] =
            [WAITING_LIMITS, FORWARDING_LIMITS, IN_FLIGHT_LIMITS, CONNECTION_LIMITS, UNKNOWN_CLIENT_LIMITS]
                .map(|(total, per_client)| Quota::new(total, per_client));
        Self {
            table,
            resolvers: watch::Sender::default(),
            is_reading: AtomicBool::new(true),
            pending: watch::Sender::default(),
            checker,
            searches: Mutex::default(),
            networks: LocalNetworks::default(),
            forwarder: Forwarder::default(),
            own_forwarders: OwnForwarders::default(),
            waiting,
            forwarding,
            in_flight,
            connections,
            unknown_clients,
            lookups_file: Mutex::new(lookups_file),
            failed_lookups: None,
        }
    }

    /// Starts a thread that does blocking reads on the socket, so that an answer from the table costs two
    /// system calls and bypasses the async runtime. The returned future answers the queries that have to
    /// wait. When it is dropped, the thread exits and closes the socket.
    pub(super) fn serve_udp(self: Arc<Self>, socket: Socket) -> io::Result<impl Future<Output = ()> + use<>> {
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(EXIT_CHECK_INTERVAL))?;
        let socket = Arc::new(UdpSocket::from(socket));

        let (sender, mut queries) = mpsc::channel(WAITING_LIMITS.0);
        let server = Arc::clone(&self);
        let receiving = Arc::clone(&socket);
        thread::Builder::new().name("dns".to_owned()).spawn(move || server.receive(&receiving, &sender))?;

        Ok(async move {
            let mut tasks = JoinSet::new();
            while let Some((query, from, pending)) = queries.recv().await {
                reap_finished(&mut tasks);
                let server = Arc::clone(&self);
                let socket = Arc::clone(&socket);
                tasks.spawn(async move {
                    server.answer_later(&socket, &query, from).await;
                    drop(pending);
                });
            }
            while tasks.join_next().await.is_some() {}
        })
    }

    fn receive(&self, socket: &UdpSocket, deferred: &mpsc::Sender<(Query, SocketAddr, watch::Receiver<()>)>) {
        let mut buffer = [0; QUERY_BYTES];
        let progress = Progress::expect("the DNS server");
        while !deferred.is_closed() && self.is_reading.load(Ordering::Relaxed) {
            progress.advance();
            let (length, from) = match socket.recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    continue;
                }
                Err(error) => {
                    debug!("cannot receive a DNS query: {error}");
                    thread::sleep(ERROR_DELAY);
                    continue;
                }
            };

            match Query::parse(&buffer[..length], Transport::Udp) {
                Ok(query) => match self.answer_at_once(&query, from.ip()) {
                    Some(reply) => send(socket, &reply, from),
                    None => drop(deferred.blocking_send((query, from, self.pending.subscribe()))),
                },
                Err(Some(reply)) => send(socket, &reply, from),
                Err(None) => {}
            }
        }
    }

    async fn answer_later(&self, socket: &UdpSocket, query: &Query, from: SocketAddr) {
        match self.admits(from.ip()).await {
            Some(true) => send(socket, &self.answer(query, from.ip()).await, from),
            Some(false) => send(socket, &query.reply_with_code(RCODE::Refused), from),
            None => {}
        }
    }

    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let mut tasks = JoinSet::new();
        while self.is_reading.load(Ordering::Relaxed) {
            reap_finished(&mut tasks);
            match listener.accept().await {
                Ok((stream, from)) => {
                    tasks.spawn(Arc::clone(&self).serve_connection(stream, from.ip()));
                }
                Err(error) => {
                    debug!("cannot accept a DNS connection: {error}");
                    sleep(ERROR_DELAY).await;
                }
            }
        }
        while tasks.join_next().await.is_some() {}
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream, client: IpAddr) {
        let _pending = self.pending.subscribe();
        if self.admits(client).await != Some(true) {
            return;
        }
        let Some(_permit) = self.connections.try_acquire(client) else { return };
        let _ = stream.set_nodelay(true);

        while let Ok(Ok(message)) = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await {
            let reply = match Query::parse(&message, Transport::Tcp) {
                Ok(query) => self.answer(&query, client).await,
                Err(Some(reply)) => reply,
                Err(None) => return,
            };
            let written = timeout(IDLE_TIMEOUT, write_message(&mut stream, &reply)).await;
            if !matches!(written, Ok(Ok(()))) {
                return;
            }
        }
    }

    fn is_known(&self, client: IpAddr) -> bool {
        let is_own = self.table.borrow().is_own(client);
        is_own || self.networks.contains_cached(client)
    }

    /// Returns whether the client is this host or one of its containers, or `None` if the quota for unknown
    /// clients is exhausted.
    async fn admits(&self, client: IpAddr) -> Option<bool> {
        if self.is_known(client) {
            return Some(true);
        }
        let _permit = self.unknown_clients.try_acquire(client)?;
        Some(self.networks.contains(client).await)
    }

    fn decide(&self, query: &Query, client: IpAddr) -> Decision {
        if query.name.starts_with(TASKS)
            && let Some(path) = lock(&self.lookups_file).take()
            && let Err(error) = fs::write(&path, "")
        {
            debug!("cannot create {}: {error}", path.display());
        }

        let table = self.table.borrow();
        let resolvers = self.resolvers.borrow();
        let decision = decide(query, client, &table, &resolvers.search);
        lock(&self.searches).review(decision, (query, client), (&table, &resolvers.search), Instant::now())
    }

    /// Requests liveness checks for the remote containers that the answer may contain. Returns whether their
    /// results are available.
    fn request_checks(&self, query: &Query, client: IpAddr, table: &Table) -> bool {
        self.checker.mark_in_use(claims(query, client, table), table)
    }

    fn answer_at_once(&self, query: &Query, client: IpAddr) -> Option<Vec<u8>> {
        if !self.is_known(client) {
            let table = self.table.borrow();
            if table.is_other_host(client) {
                return Some(answer_liveness_check(query, &table));
            }
            return None;
        }

        let table = self.table.borrow();
        if should_wait_for_list(query, client, &table) || should_wait_for_address(query, client, &table) {
            return None;
        }
        let has_check_results = self.request_checks(query, client, &table);
        if !has_check_results {
            return None;
        }
        // `decide` takes the table's read lock itself.
        drop(table);

        match self.decide(query, client) {
            Decision::Reply(reply) => {
                self.report_failure(query, &reply, client);
                Some(reply)
            }
            Decision::Forward(_) => None,
        }
    }

    /// Tells `cli flows` if this reply is a failure. It does nothing while nobody watches.
    fn report_failure(&self, query: &Query, reply: &[u8], client: IpAddr) {
        if let Some(watchers) = &self.failed_lookups
            && watchers.receiver_count() > 0
            && let Some(failure) = failure(query, reply, client, &self.table.borrow())
        {
            let _ = watchers.send(failure);
        }
    }

    pub(super) async fn answer(&self, query: &Query, client: IpAddr) -> Vec<u8> {
        let reply = self.resolve(query, client).await;
        self.report_failure(query, &reply, client);
        reply
    }

    async fn resolve(&self, query: &Query, client: IpAddr) -> Vec<u8> {
        if let Some(_permit) = self.waiting.try_acquire(client) {
            self.wait_until(LIST_TIMEOUT, |table| !should_wait_for_list(query, client, table)).await;
            self.wait_until(ADDRESS_TIMEOUT, |table| !should_wait_for_address(query, client, table)).await;
            self.wait_until(RESPONSE_TIMEOUT + CHECK_MARGIN, |table| {
                self.request_checks(query, client, table)
            })
            .await;
        } else if let Some(refusal) = self.refuse_to_guess(query, client) {
            return refusal;
        }

        let fallback = match self.decide(query, client) {
            Decision::Reply(reply) => return reply,
            Decision::Forward(fallback) => fallback,
        };
        let Some(_permit) = self.forwarding.try_acquire(client) else { return refuse_to_forward(query) };

        self.wait_until(LIST_TIMEOUT, |table| !table.is_upstream_unknown(client)).await;
        let upstream = self.table.borrow().upstream(client);
        let (forwarder, resolvers) = match upstream {
            Upstream::Denied => return fallback.without_upstream(),
            Upstream::Host => (None, self.resolvers.borrow().clone()),
            Upstream::Own(addresses) => {
                let servers: Vec<_> =
                    addresses.into_iter().map(|address| SocketAddr::new(address, PORT)).collect();
                (Some(self.own_forwarders.get(&servers)), Resolvers { servers, ..Resolvers::default() })
            }
        };
        let forwarder = forwarder.as_deref().unwrap_or(&self.forwarder);

        // During an outage, waiting would only delay the failure.
        let time_limit = if forwarder.is_outage() { Duration::ZERO } else { TURN_TIMEOUT };
        let Ok(_turn) = timeout(time_limit, self.in_flight.acquire(client)).await else {
            return refuse_to_forward(query);
        };
        forward(query, fallback, forwarder, &resolvers).await
    }

    /// Returns SERVFAIL for a query that may not wait, unless the table can answer it reliably now.
    fn refuse_to_guess(&self, query: &Query, client: IpAddr) -> Option<Vec<u8>> {
        let table = self.table.borrow();
        // The client's next attempt can use the results.
        self.request_checks(query, client, &table);
        if !would_be_a_guess(query, client, &table) {
            return None;
        }

        log_warn(
            "DNS queries of containers fail, because too many are waiting for the list of containers or for \
             other hosts: run `cli health`",
        );
        lock(&self.searches).record(query, client, Instant::now());
        Some(query.reply_with_code(RCODE::ServerFailure))
    }

    async fn wait_until(&self, time_limit: Duration, condition: impl FnMut(&Table) -> bool) {
        let mut table = self.table.clone();
        let _ = timeout(time_limit, async { table.wait_for(condition).await.is_ok() }).await;
    }
}

fn refuse_to_forward(query: &Query) -> Vec<u8> {
    log_warn(
        "DNS queries of containers fail, because too many are waiting for the host's name servers: check \
         that those servers respond",
    );
    query.reply_with_code(RCODE::ServerFailure)
}

async fn forward(query: &Query, fallback: Fallback, forwarder: &Forwarder, resolvers: &Resolvers) -> Vec<u8> {
    let time_limit = if fallback.triggers_llmnr && resolvers.is_stub() {
        LLMNR_TIMEOUT
    } else if fallback.is_search && forwarder.is_outage() {
        SEARCH_TIMEOUT
    } else {
        Duration::MAX
    };

    let outcome = timeout(time_limit, forwarder.forward(query, &resolvers.servers)).await;
    fallback.choose(outcome.ok().flatten())
}

/// Sends a reply without blocking, so that a slow or vanished client cannot delay the others.
fn send(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    let _ = SockRef::from(socket).send_to_with_flags(reply, &to.into(), MSG_DONTWAIT);
}
