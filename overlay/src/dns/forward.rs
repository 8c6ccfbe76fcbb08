//! Forwards DNS queries to the upstream servers (the host's name servers), and returns their replies. Both
//! lose the EDNS options that belong to one hop. Nothing is cached.
//!
//! Each query uses its own socket and a random ID, so replies are hard to spoof. Identical queries that
//! arrive while one is in flight share its reply. This also breaks forwarding loops: a query that an upstream
//! server sends back waits for itself until it times out.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use overlay_api::dns::edns::for_next_hop;
use overlay_api::dns::message::{Query, Transport, code};
use overlay_types::Family;
use simple_dns::RCODE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::host::system::mutex::lock;

/// The total timeout across all upstream servers. Docker's embedded DNS server waits 4 s for overlayd, and
/// glibc and musl wait 5 s.
pub(super) const DEADLINE: Duration = Duration::from_millis(3500);
/// How long to wait for one server before also querying the next.
const HEAD_START: Duration = Duration::from_millis(1500);
/// The head start of a server that did not respond last time. It keeps its place in the order, because it may
/// be the only server that knows a VPN's names.
const SHORT_HEAD_START: Duration = Duration::from_millis(200);
/// The number of consecutive timeouts that indicates an outage. Two could be just the A and AAAA queries for
/// one name whose authoritative servers are at fault.
const OUTAGE_TIMEOUTS: u32 = 3;
const ID_BYTES: usize = 2;
/// Failures are forgotten if no query has failed for this long, so that they are not reported forever on a
/// host that is not meant to have a name server.
const RETENTION: Duration = Duration::from_secs(600);

/// The forwarded queries that have failed since the last reply of any server.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Unanswered {
    count: u32,
    latest: Option<Instant>,
}

impl Unanswered {
    pub(super) fn add(&mut self) {
        *self = Self { count: self.recent().saturating_add(1), latest: Some(Instant::now()) };
    }

    /// Forgets all failures. Returns whether any of them was recent.
    fn clear(&mut self) -> bool {
        let had_recent = self.recent() > 0;
        *self = Self::default();
        had_recent
    }

    pub(super) fn recent(&self) -> u32 {
        if self.latest.is_some_and(|latest| latest.elapsed() < RETENTION) { self.count } else { 0 }
    }
}

/// A query's transport and its relayed bytes without the ID. Identical queries have the same key.
type QueryKey = (Transport, Vec<u8>);

#[derive(Debug, Default)]
pub(super) struct Forwarder {
    state: Mutex<State>,
    pub(super) unanswered: watch::Sender<Unanswered>,
}

#[derive(Debug, Default)]
struct State {
    /// The queries in flight. Each channel is closed when its query finishes, with or without a reply.
    pending: BTreeMap<QueryKey, watch::Receiver<Option<Vec<u8>>>>,
    unresponsive: BTreeSet<SocketAddr>,
    /// How many queries have timed out since the last reply of any server.
    timeouts: u32,
}

/// A forwarder for each list of servers that containers have chosen themselves. Their replies and failures
/// must not affect other containers.
#[derive(Debug, Default)]
pub(super) struct OwnForwarders(Mutex<BTreeMap<Vec<SocketAddr>, Arc<Forwarder>>>);

impl OwnForwarders {
    /// The number of forwarders above which the idle ones are dropped.
    const MAX_KEPT: usize = 64;

    pub(super) fn get(&self, servers: &[SocketAddr]) -> Arc<Forwarder> {
        let mut all = lock(&self.0);
        if all.len() > Self::MAX_KEPT {
            all.retain(|_, forwarder| Arc::strong_count(forwarder) > 1);
        }
        Arc::clone(all.entry(servers.to_vec()).or_default())
    }
}

/// Removes a query from the pending queries when dropped, so that a cancelled task cleans up too.
struct PendingGuard<'a>(&'a Forwarder, QueryKey);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.state().pending.remove(&self.1);
    }
}

impl Forwarder {
    /// Forwards the query, and returns the first reply that is not a server failure.
    pub(super) async fn forward(&self, query: &Query, servers: &[SocketAddr]) -> Option<Vec<u8>> {
        let relayed = for_next_hop(query.bytes());
        let (id, rest) = relayed.split_at(ID_BYTES);
        let key = (query.transport, rest.to_vec());
        let (sender, receiver) = watch::channel(None);
        let mut shared = self.state().pending.entry(key.clone()).or_insert_with(|| receiver.clone()).clone();

        // Only the first of several identical queries is sent upstream. The others wait for its reply.
        let is_first = shared.same_channel(&receiver);
        if is_first {
            let _pending = PendingGuard(self, key);
            let outcome = timeout(DEADLINE, self.query_in_order(query, &relayed, servers)).await;
            if outcome.is_err() {
                let mut state = self.state();
                state.timeouts = state.timeouts.saturating_add(1);
            }
            let reply = outcome.ok().flatten();

            // A single label is usually a container that has not started yet, so its client needs no external
            // names.
            if reply.is_none() && query.name.contains('.') {
                self.unanswered.send_modify(Unanswered::add);
            }
            sender.send_replace(reply.filter(|reply| !is_failure(reply)));
        } else {
            let _ = shared.changed().await;
        }

        let mut reply = shared.borrow().clone()?;
        reply[..ID_BYTES].copy_from_slice(id);
        Some(reply)
    }

    /// Returns whether all upstream servers appear to be unreachable.
    pub(super) fn is_outage(&self) -> bool {
        self.state().timeouts >= OUTAGE_TIMEOUTS
    }

    /// Returns the first reply that is not a server failure, or else the last failure.
    async fn query_in_order(&self, query: &Query, relayed: &[u8], servers: &[SocketAddr]) -> Option<Vec<u8>> {
        self.state().unresponsive.retain(|server| servers.contains(server));

        let mut remaining = servers.iter().copied();
        let mut failure = None;
        let mut in_flight = FuturesUnordered::new();
        loop {
            let next = remaining.next();
            if let Some(server) = next {
                in_flight.push(async move { (server, query_upstream(server, query, relayed).await) });
            }
            let is_unresponsive = next.is_some_and(|server| self.state().unresponsive.contains(&server));
            let head_start = if is_unresponsive { SHORT_HEAD_START } else { HEAD_START };

            tokio::select! {
                outcome = in_flight.next() => {
                    let Some((server, outcome)) = outcome else { return failure };
                    self.state().unresponsive.remove(&server);
                    if outcome.is_ok() {
                        self.state().timeouts = 0;
                        self.unanswered.send_if_modified(Unanswered::clear);
                    }

                    match outcome {
                        Ok(reply) if !is_failure(&reply) => return Some(reply),
                        Ok(reply) => {
                            debug!("the name server {server} answers {:?}", code(&reply));
                            failure = Some(reply);
                        }
                        Err(error) => debug!("cannot query the name server {server}: {error}"),
                    }
                }
                () = sleep(head_start), if next.is_some() => self.state().unresponsive.extend(next),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// Returns whether the reply has a response code after which libc would try the next name server.
fn is_failure(reply: &[u8]) -> bool {
    matches!(code(reply), RCODE::ServerFailure | RCODE::NotImplemented | RCODE::Refused)
}

/// Queries one server over the client's transport, so that a truncated reply makes the client retry over TCP.
/// `relayed` is the query without the options that belong to one hop.
pub(super) async fn query_upstream(server: SocketAddr, query: &Query, relayed: &[u8]) -> io::Result<Vec<u8>> {
    let id: u16 = rand::random();
    let mut message = relayed.to_vec();
    message[..ID_BYTES].copy_from_slice(&id.to_be_bytes());

    if query.transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, &message).await?;
        let reply = read_message(&mut stream).await?;
        if !query.is_answered_by(&reply, id) {
            return Err(io::Error::other("the reply does not match the query"));
        }
        return Ok(for_next_hop(&reply));
    }

    let socket = UdpSocket::bind((Family::of(server.ip()).unspecified(), 0)).await?;
    socket.connect(server).await?;
    socket.send(&message).await?;

    let mut reply = vec![0; u16::MAX.into()];
    loop {
        let length = socket.recv(&mut reply).await?;
        if query.is_answered_by(&reply[..length], id) {
            return Ok(for_next_hop(&reply[..length]));
        }
    }
}

/// Reads one length-prefixed DNS message from a TCP stream.
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use simple_dns::TYPE;

    use super::*;
    use crate::dns::tests::query;

    #[test]
    fn only_idle_forwarders_are_dropped_at_the_limit() {
        let all = OwnForwarders::default();
        let servers = |port| [SocketAddr::from(([127, 0, 0, 1], port))];
        let busy = all.get(&servers(1));

        for port in 2..1000 {
            assert!(!Arc::ptr_eq(&all.get(&servers(port)), &busy));
            assert!(lock(&all.0).len() <= OwnForwarders::MAX_KEPT + 1);
        }
        assert!(Arc::ptr_eq(&all.get(&servers(1)), &busy));
    }

    #[tokio::test]
    async fn only_external_names_count_as_unanswered() {
        for (name, expected) in [("db", 0), ("example.com", 1)] {
            let forwarder = Forwarder::default();
            assert_eq!(forwarder.forward(&query(name, TYPE::A), &[]).await, None);
            assert_eq!(forwarder.unanswered.borrow().recent(), expected, "{name}");
        }
    }
}
