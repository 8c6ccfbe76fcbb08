//! Serves DNS over UDP and TCP. What the table answers is sent at once; only queries that have to wait get a task.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use nix::libc::MSG_DONTWAIT;
use overlay_api::names::resolvers::Resolvers;
use simple_dns::RCODE;
use socket2::{SockRef, Socket};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::admission::{LocalNetworks, Quota};
use super::answer::{Decision, claims, decide, is_early, tell_other_host};
use super::checker::{Checker, SILENCE};
use super::forward::{Forwarder, read_message, write_message};
use super::message::{Query, Transport};
use super::searches::Searches;
use super::table::Table;
use crate::host::system::mutex::lock;
use crate::problem::log_warn;

/// How many queries may wait for the host's name servers or for the list: in all, and of one client.
const WAITING: (usize, usize) = (256, 128);
/// The same for TCP connections.
const CONNECTIONS: (usize, usize) = (128, 32);
/// The same for addresses that are not known to be local. They have a quota of their own, so they cannot take that of containers.
const STRANGERS: (usize, usize) = (64, 16);
/// How long a query waits for the list to have its client.
const LIST_PATIENCE: Duration = Duration::from_secs(1);
/// How long silent name servers may hold up a client that tries the search domains before a container's name.
const SEARCH_PATIENCE: Duration = Duration::from_millis(200);
/// How long systemd-resolved may take for what it either knows at once, or asks its links for. Docker's own DNS never asks those.
const LINK_PATIENCE: Duration = Duration::from_millis(50);
/// How long a connection may take to bring a query or to take a reply.
const IDLE: Duration = Duration::from_secs(10);
/// No query is longer, even with padding and a signature.
const QUERY_BYTES: usize = 4096;
/// How long the thread waits for a datagram before it checks whether it is to end.
const END_CHECK: Duration = Duration::from_millis(500);
/// After an error of a socket, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Server {
    pub(super) table: watch::Sender<Table>,
    pub(super) resolvers: watch::Sender<Resolvers>,
    pub(super) checker: Checker,
    searches: Mutex<Searches>,
    networks: LocalNetworks,
    forwarder: Forwarder,
    waiting: Quota,
    connections: Quota,
    strangers: Quota,
}

impl Server {
    pub(super) fn new() -> Self {
        let [waiting, connections, strangers] =
            [WAITING, CONNECTIONS, STRANGERS].map(|(total, each)| Quota::new(total, each));
        Self {
            table: watch::Sender::default(),
            resolvers: watch::Sender::default(),
            checker: Checker::default(),
            searches: Mutex::default(),
            networks: LocalNetworks::default(),
            forwarder: Forwarder::default(),
            waiting,
            connections,
            strangers,
        }
    }

    /// Starts a thread that blocks in the socket, so an answer from the table takes two system calls and no turn of the runtime. The
    /// future answers the other queries. When it is dropped, the thread ends and closes the socket.
    pub(super) fn serve_udp(self: Arc<Self>, socket: Socket) -> io::Result<impl Future<Output = ()> + use<>> {
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(END_CHECK))?;
        let (socket, (sender, mut queries)) = (Arc::new(UdpSocket::from(socket)), mpsc::channel(WAITING.0));
        let (server, receiving) = (Arc::clone(&self), Arc::clone(&socket));
        thread::Builder::new().name("dns".to_owned()).spawn(move || server.receive(&receiving, &sender))?;
        Ok(async move {
            let mut tasks = JoinSet::new();
            while let Some((query, from)) = queries.recv().await {
                while tasks.try_join_next().is_some() {}
                let (server, socket) = (Arc::clone(&self), Arc::clone(&socket));
                tasks.spawn(async move { server.answer_later(&socket, &query, from).await });
            }
        })
    }

    fn receive(&self, socket: &UdpSocket, others: &mpsc::Sender<(Query, SocketAddr)>) {
        let mut buffer = [0; QUERY_BYTES];
        while !others.is_closed() {
            let (length, from) = match socket.recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    continue;
                }
                Err(error) => {
                    debug!("no DNS query can be received: {error}");
                    thread::sleep(PAUSE);
                    continue;
                }
            };
            match Query::parse(&buffer[..length], Transport::Udp) {
                Ok(query) => match self.answer_at_once(&query, from.ip()) {
                    Some(reply) => send(socket, &reply, from),
                    None => drop(others.blocking_send((query, from))),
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
        loop {
            while tasks.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, from)) => {
                    tasks.spawn(Arc::clone(&self).serve_connection(stream, from.ip()));
                }
                Err(error) => {
                    debug!("no DNS connection can be accepted: {error}");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream, client: IpAddr) {
        if self.admits(client).await != Some(true) {
            return;
        }
        let Some(_permit) = self.connections.take(client) else { return };
        let _ = stream.set_nodelay(true);
        while let Ok(Ok(message)) = timeout(IDLE, read_message(&mut stream)).await {
            let reply = match Query::parse(&message, Transport::Tcp) {
                Ok(query) => self.answer(&query, client).await,
                Err(Some(reply)) => reply,
                Err(None) => return,
            };
            if !matches!(timeout(IDLE, write_message(&mut stream, &reply)).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    fn is_known(&self, client: IpAddr) -> bool {
        let is_own = self.table.borrow().is_own(client);
        is_own || self.networks.had(client)
    }

    /// Whether this is the host or one of its containers; `None` if too many strangers are asking to find out.
    async fn admits(&self, client: IpAddr) -> Option<bool> {
        if self.is_known(client) {
            return Some(true);
        }
        let _permit = self.strangers.take(client)?;
        Some(self.networks.has(client).await)
    }

    fn decide(&self, query: &Query, client: IpAddr) -> Decision {
        let (table, resolvers) = (self.table.borrow(), self.resolvers.borrow());
        let decision = decide(query, client, &table, &resolvers.search);
        lock(&self.searches).review(decision, (query, client), (&table, &resolvers.search), Instant::now())
    }

    /// Whether the hosts have been asked about the containers that the answer may have.
    fn is_checked(&self, query: &Query, client: IpAddr, table: &Table) -> bool {
        self.checker.uses(claims(query, client, table), table)
    }

    fn answer_at_once(&self, query: &Query, client: IpAddr) -> Option<Vec<u8>> {
        if !self.is_known(client) {
            let table = self.table.borrow();
            return table.is_other_host(client).then(|| tell_other_host(query, &table));
        }
        let table = self.table.borrow();
        if is_early(query, client, &table) || !self.is_checked(query, client, &table) {
            return None;
        }
        drop(table);
        match self.decide(query, client) {
            Decision::Reply(reply) => Some(reply),
            Decision::Forward(_) => None,
        }
    }

    async fn answer(&self, query: &Query, client: IpAddr) -> Vec<u8> {
        let permit = self.waiting.take(client);
        if permit.is_some() {
            let mut table = self.table.subscribe();
            let is_listed = async { table.wait_for(|table| !is_early(query, client, table)).await.is_ok() };
            let _ = timeout(LIST_PATIENCE, is_listed).await;
            let is_checked = async { table.wait_for(|it| self.is_checked(query, client, it)).await.is_ok() };
            let _ = timeout(SILENCE + PAUSE, is_checked).await;
        }
        let fallback = match self.decide(query, client) {
            Decision::Reply(reply) => return reply,
            Decision::Forward(fallback) => fallback,
        };
        if permit.is_none() {
            log_warn(
                "DNS queries of containers fail, because too many wait for the host's name servers: see whether those answer",
            );
            return query.reply_with_code(RCODE::ServerFailure);
        }
        let resolvers = self.resolvers.borrow().clone();
        let patience = if fallback.is_for_links && resolvers.is_stub() {
            LINK_PATIENCE
        } else if fallback.is_search && self.forwarder.is_outage() {
            SEARCH_PATIENCE
        } else {
            Duration::MAX
        };
        fallback
            .choose(timeout(patience, self.forwarder.forward(query, &resolvers.servers)).await.ok().flatten())
    }
}

/// Never waits: a client that is gone or slow must not hold up the others.
fn send(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    let _ = SockRef::from(socket).send_to_with_flags(reply, &to.into(), MSG_DONTWAIT);
}
