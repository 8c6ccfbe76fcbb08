//! Passes queries to the host's name servers, and their replies back unchanged. Nothing is cached.
//!
//! Each query has a socket of its own and a random ID, so a reply is hard to forge. Equal queries that come while one is under way share
//! its reply. That also ends a loop: a query that comes back from a name server waits for itself until it times out.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use overlay_types::Family;
use simple_dns::RCODE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::message::{Query, Transport, code};
use crate::host::system::mutex::lock;
use crate::problem::log_warn;

/// How long all name servers together may take. Docker's own DNS waits 4 s for us, glibc and musl 5 s.
const DEADLINE: Duration = Duration::from_millis(3500);
/// How long a name server is waited for before the next one is asked as well.
const HEAD_START: Duration = Duration::from_millis(1500);
/// The same for one that was silent the last time. It is still asked first, because only it may know a VPN's names.
const SHORT_HEAD_START: Duration = Duration::from_millis(200);
/// More than those for A and AAAA of one name, whose own servers may be at fault.
const OUTAGE_TIMEOUTS: u32 = 3;
const ID_BYTES: usize = 2;

/// A query without its ID.
type Question = (Transport, Vec<u8>);

#[derive(Debug, Default)]
pub(super) struct Forwarder(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Each channel is closed after its reply, or without one.
    pending: BTreeMap<Question, watch::Receiver<Option<Vec<u8>>>>,
    silent: BTreeSet<SocketAddr>,
    /// How many queries have timed out since the last reply of any server.
    timeouts: u32,
}

/// Ends a question's time among the pending ones, also when its task is cancelled.
struct Pending<'a>(&'a Forwarder, Question);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.state().pending.remove(&self.1);
    }
}

impl Forwarder {
    /// The first reply that is no failure.
    pub(super) async fn forward(&self, query: &Query, servers: &[SocketAddr]) -> Option<Vec<u8>> {
        let (id, rest) = query.bytes().split_at(ID_BYTES);
        let question = (query.transport, rest.to_vec());
        let (sender, receiver) = watch::channel(None);
        let mut shared =
            self.state().pending.entry(question.clone()).or_insert_with(|| receiver.clone()).clone();
        if shared.same_channel(&receiver) {
            let _pending = Pending(self, question);
            let outcome = timeout(DEADLINE, self.ask_in_turn(query, servers)).await;
            if outcome.is_err() {
                self.count_timeout(servers);
            }
            sender.send_replace(outcome.ok().flatten());
        } else {
            let _ = shared.changed().await;
        }
        let mut reply = shared.borrow().clone()?;
        reply[..ID_BYTES].copy_from_slice(id);
        Some(reply)
    }

    /// Whether all name servers seem to be silent.
    pub(super) fn is_outage(&self) -> bool {
        self.state().timeouts >= OUTAGE_TIMEOUTS
    }

    fn count_timeout(&self, servers: &[SocketAddr]) {
        let mut state = self.state();
        state.timeouts = state.timeouts.saturating_add(1);
        drop(state);
        if self.is_outage() {
            log_warn(&format!(
                "containers cannot look up names of the outside, because the name servers {servers:?} do not answer: mend /etc/resolv.conf, or -names-upstream"
            ));
        }
    }

    async fn ask_in_turn(&self, query: &Query, servers: &[SocketAddr]) -> Option<Vec<u8>> {
        self.state().silent.retain(|server| servers.contains(server));
        let (mut left, mut asked) = (servers.iter().copied(), FuturesUnordered::new());
        loop {
            let next = left.next();
            asked.extend(next.map(|server| async move { (server, ask(server, query).await) }));
            let is_silent = next.is_some_and(|server| self.state().silent.contains(&server));
            let head_start = if is_silent { SHORT_HEAD_START } else { HEAD_START };
            tokio::select! {
                outcome = asked.next() => {
                    let (server, outcome) = outcome?;
                    self.state().silent.remove(&server);
                    if outcome.is_ok() {
                        self.state().timeouts = 0;
                    }
                    match outcome {
                        Ok(reply) if !is_failure(&reply) => return Some(reply),
                        Ok(reply) => debug!("the name server {server} answers {:?}", code(&reply)),
                        Err(error) => debug!("the name server {server} cannot be asked: {error}"),
                    }
                }
                () = sleep(head_start), if next.is_some() => self.state().silent.extend(next),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

/// After these the C library asks the next name server.
fn is_failure(reply: &[u8]) -> bool {
    matches!(code(reply), RCODE::ServerFailure | RCODE::NotImplemented | RCODE::Refused)
}

/// Asks by the client's transport, so a truncated reply makes the client ask again over TCP.
async fn ask(server: SocketAddr, query: &Query) -> io::Result<Vec<u8>> {
    let id: u16 = rand::random();
    let message = [&id.to_be_bytes()[..], &query.bytes()[ID_BYTES..]].concat();
    if query.transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, &message).await?;
        let reply = Some(read_message(&mut stream).await?).filter(|reply| query.is_answered_by(reply, id));
        return reply.ok_or_else(|| io::Error::other("it answers another question"));
    }
    let socket = UdpSocket::bind((Family::of(server.ip()).unspecified(), 0)).await?;
    socket.connect(server).await?;
    socket.send(&message).await?;
    let mut reply = vec![0; u16::MAX.into()];
    loop {
        let length = socket.recv(&mut reply).await?;
        if query.is_answered_by(&reply[..length], id) {
            return Ok(reply[..length].to_vec());
        }
    }
}

/// Over TCP a message follows its length.
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await
}
