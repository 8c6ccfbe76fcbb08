//! The daemon's part of `cli ping-mesh`: answers echo datagrams, and probes the other hosts when `cli` asks
//! ([`super::exchange`]). [`overlay_api::wire::mesh`] defines the messages.
//!
//! To limit abuse, echoes are answered only on the overlay address, only to overlay addresses, and at most
//! [`REPLIES_PER_S`] times a second, and a reply is the same size as its request. Any client that may write
//! to the store can request probes. With [`ProbeRequest::containers`], probes also run between probe
//! endpoints, which emulate containers ([`endpoint`]).

#![expect(clippy::disallowed_methods, reason = "this I/O layer reads the clock")]

mod address_conflict;
mod callback;
mod container_path;
mod dns_check;
pub(super) mod encryption;
mod endpoint;
pub(super) mod examine;
mod fast_path;
mod flow_trace;
pub(super) mod forwarding;
pub(crate) mod handshakes;
mod injector;
mod keepalive;
mod monitor;
mod participation;
mod port_check;
mod prober;
mod redirect;
mod refusals;
pub(super) mod rule_lookup;
mod tcp_check;
mod tracer;
mod underlay;
pub(crate) mod watch;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use overlay_api::host_networks::is_overlay_device;
use overlay_api::wire::mesh::flows::FlowsRequest;
use overlay_api::wire::mesh::reach::{ReachQuery, ReachRequest};
use overlay_api::wire::mesh::step::Step;
use overlay_api::wire::mesh::{
    self, ECHO_BYTES, Echo, HostState, PORT, Probe, ProbeReport, ProbeRequest, ProbeTarget, VERSION,
};
use overlay_datapath::rate_limit::RateLimit;
use overlay_types::{DeviceName, Encapsulation, Mtu, Routing, Subnet, Vni};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch::{Receiver, Sender};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout, timeout_at};
use tracing::{debug, info, warn};

pub(crate) use self::address_conflict::watch_address_conflicts;
pub(crate) use self::keepalive::send_keepalives;
pub(crate) use self::monitor::monitor_paths;
use self::participation::Participation;
pub(crate) use self::prober::Prober;
pub(crate) use self::watch::watch;
use super::exchange::{Exchange, Request};
use super::flows::Flows;
use super::rounds::round::ProbeRound;
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::system::mutex::lock;
use crate::isolation::Isolation;
use crate::netfilter::rules::FirewallConfig;
use crate::problem::{log_warn, should_log};

/// The maximum number of echoes answered per second.
pub(crate) const REPLIES_PER_S: u32 = 5_000;
/// The maximum number of requests that run at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// The maximum number of running and queued requests. Further ones are ignored with a warning. Queued
/// requests are reported as started, so that `cli` waits for them.
const MAX_ACCEPTED_REQUESTS: usize = 4 * MAX_CONCURRENT_REQUESTS;
/// How many datagrams are sent back to back before a 1 ms pause, so that a large mesh does not flood the
/// uplink.
const BURST: usize = 64;
/// How many request IDs are remembered, so that no request runs twice.
const MAX_REMEMBERED_IDS: usize = 256;
/// How long WireGuard may take to agree on keys.
const HANDSHAKE_DELAY: Duration = Duration::from_millis(300);
/// If probing takes longer than this and than half of its time, `cli` is notified that a report will follow.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(1);

/// This host in one address family, as its reports describe it.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// This host's subnet. The echo sockets are bound to its base address.
    pub subnet: Subnet,
    /// This host's address on the underlay.
    pub public_ip: IpAddr,
    pub hostname: String,
    /// The overlay network. Only echoes from it are answered.
    pub network: Subnet,
    pub vni: Vni,
    /// The device that the overlay's packets come from and go to.
    pub device: DeviceName,
    pub encapsulation: Encapsulation,
    /// Whether packets to other hosts are encrypted.
    pub is_encrypted: bool,
    /// The MTU that containers are to use.
    pub mtu: Mtu,
    /// The bridge that is expected to get this host's subnet.
    /// [`Bridge::for_subnet`](crate::host::kernel::bridge::Bridge::for_subnet) finds the bridge that actually
    /// has it.
    pub bridge: String,
}

impl Identity {
    /// Opens a netlink socket for this address family.
    fn netlink(&self) -> Result<Netlink, NetlinkError> {
        Ok(Netlink::open()?.for_family(self.subnet.family()))
    }
}

/// Returns the time between two attempts of a test that may take `time`. `cli` gives busy hosts more time,
/// which must not make them send more packets.
fn retry_interval(time: Duration) -> Duration {
    const ATTEMPTS: u32 = 13;
    (time / ATTEMPTS).clamp(Duration::from_millis(100), Duration::from_secs(1))
}

/// Answers echoes until the task is aborted. Binds again when the device's address was removed and added.
pub(crate) async fn respond(prober: Arc<Prober>) {
    let address = SocketAddr::new(prober.me.subnet.base(), PORT);
    let mut has_warned = false;
    loop {
        match bind(address) {
            Ok(socket) => {
                has_warned = false;
                debug!(%address, "answering mesh echoes");
                if let Err(error) = answer(&socket, &prober).await {
                    log_warn(&format!("probes of other hosts cannot be answered at {address}: {error}"));
                }
            }
            Err(error) if !has_warned => {
                has_warned = true;
                warn!(
                    "`cli ping-mesh` will not reach this host, because its UDP port {address} cannot be \
                     opened: {error}"
                );
            }
            Err(_) => {}
        }
        sleep(RETRY * 5).await;
    }
}

/// Opens a socket bound to this host's overlay address. Without a tunnel, that address has only a local route
/// and is on no device, so IPv6 needs `IPV6_FREEBIND`.
fn bound_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bound_socket(address, Type::DGRAM)?.into())
}

async fn answer(socket: &UdpSocket, prober: &Prober) -> io::Result<()> {
    let Identity { network, subnet, .. } = prober.me;
    let mut buffer = [0u8; ECHO_BYTES + 1];
    let mut limit = RateLimit::new(REPLIES_PER_S, Instant::now());
    let mut callbacks = RateLimit::new(callback::MAX_PER_S, Instant::now());
    loop {
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            // An ICMP error for an earlier answer.
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => continue,
            Err(e) => return Err(e),
        };
        let echo = Echo::decode(&buffer[..length]).filter(|e| !e.reply && network.contains(from.ip()));
        let Some(echo) = echo else { continue };
        if !limit.take(Instant::now()) {
            continue;
        }
        if !callback::is_request_id(echo.id) {
            lock(&prober.heard).count(echo.id, from.ip());
        } else if callbacks.take(Instant::now()) {
            // This precedes the reply, after which the peer may end its trace.
            prober.call_back(from.ip());
        }
        if let Some(keepalives) = &prober.keepalives {
            lock(keepalives).record_echo(echo.id, from.ip(), subnet.base(), Instant::now());
        }
        let reply = Echo { reply: true, ..echo }.encode();
        if let Err(error) = socket.send_to(&reply, from).await {
            debug!(%from, %error, "mesh echo not answered");
        }
    }
}

/// The configuration that [`serve`] needs to find out why packets do not arrive.
pub(crate) struct ProbeContext {
    /// The desired firewall configuration of the overlay.
    pub firewall: FirewallConfig,
    pub nftables: Nftables,
    /// The interface that the tunnel's packets go through.
    pub uplink: String,
    /// This host's address on the uplink.
    pub address: IpAddr,
    /// Whether the tunnel between two hosts is a single UDP flow, as with WireGuard. The kernel cannot see
    /// the probes inside it.
    pub is_one_flow: bool,
    /// The interval between the tunnel's keepalives, if the backend uses any.
    pub keepalive_interval: Option<Duration>,
    pub routing: Routing,
    /// The leases of the other hosts, `None` until they are known.
    pub targets: Receiver<Option<Vec<ProbeTarget>>>,
}

/// Serves the requests of `cli` until the task is aborted. A dual-stack network has a second prober, for
/// IPv6. The number of each request for a [`overlay_api::wire::mesh::node_report`] is sent to
/// `report_requests`.
pub(crate) async fn serve(
    exchange: Exchange,
    probers: Vec<Arc<Prober>>,
    isolation: Isolation,
    flows: Flows,
    report_requests: Sender<u64>,
) {
    // Before the leases are known a report would be empty.
    for prober in &probers {
        if prober.context.targets.clone().wait_for(Option::is_some).await.is_err() {
            return;
        }
    }
    let (received, mut requests) = mpsc::channel(1);
    let mut known: VecDeque<u64> = VecDeque::new();
    let mut running = JoinSet::new();
    let slots = Semaphore::new(MAX_CONCURRENT_REQUESTS);
    let server = Arc::new(Server {
        exchange,
        probers,
        isolation,
        flows,
        participation: Participation::default(),
        slots,
    });
    let performing = async {
        while let Some(request) = requests.recv().await {
            let (id, text) = match request {
                Request::Report(number) => {
                    report_requests.send_if_modified(|known| std::mem::replace(known, number) != number);
                    continue;
                }
                Request::Probes { id, .. } if known.contains(&id) => continue,
                Request::Probes { id, text } => (id, text),
            };
            known.push_back(id);
            if known.len() > MAX_REMEMBERED_IDS {
                known.pop_front();
            }
            while running.try_join_next().is_some() {}
            if running.len() >= MAX_ACCEPTED_REQUESTS {
                log_warn(&format!(
                    "ignoring a request from `cli ping-mesh`: {MAX_ACCEPTED_REQUESTS} others are under way"
                ));
                continue;
            }
            running.spawn(handle_request(Arc::clone(&server), id, text));
        }
    };
    tokio::join!(Box::pin(server.exchange.receive(received)), performing);
}

/// The state that all requests share.
struct Server {
    exchange: Exchange,
    probers: Vec<Arc<Prober>>,
    isolation: Isolation,
    flows: Flows,
    participation: Participation,
    slots: Semaphore,
}

/// Runs one request from `cli flows`, `cli reach` or `cli ping-mesh`, and publishes the result.
async fn handle_request(server: Arc<Server>, id: u64, text: String) {
    let Server { exchange, probers, isolation, flows, participation, slots } = &*server;
    let name = mesh::format_id(id);
    let Some(first) = probers.first() else { return };
    let me = &first.me;
    if let Ok(FlowsRequest { watch, .. }) = serde_json::from_str(&text) {
        if let Some(reply) = flows.answer(watch).await {
            exchange.result(id, me.subnet, serde_json::to_string(&reply).unwrap_or_default()).await;
        }
        return;
    }
    if let Ok(ReachRequest { hosts, question, is_trace, .. }) = serde_json::from_str(&text) {
        if hosts.is_empty() || hosts.contains(&me.subnet) {
            let reply = match question {
                ReachQuery::Judge(flows) if is_trace => {
                    tokio::join!(
                        Box::pin(flow_trace::trace(probers, &flows)),
                        exchange.started(id, me.subnet)
                    )
                    .0
                }
                question => isolation.answer(question).await,
            };
            let reply = serde_json::to_string(&reply);
            exchange.result(id, me.subnet, reply.unwrap_or_default()).await;
        }
        return;
    }
    let request = ProbeRequest::parse(&text);
    let accepts_groups = request.as_ref().is_ok_and(|request| request.accepts_groups);
    let mut was_steady = None;
    let mut lag_ms = None;
    let others = first.targets().into_iter().map(|target| target.host);
    let step = request.as_ref().ok().and_then(|request| request.step.as_ref());
    let chosen = request.as_ref().ok().and_then(|request| request.peers(me.subnet, others));
    if step.is_some() && chosen.is_none() {
        return;
    }
    let results = match request {
        Ok(ProbeRequest { step: Some(Step::Attend { session, .. }), .. }) => {
            participation.join(session, probers).await;
            vec![]
        }
        Ok(ProbeRequest { step: Some(Step::Release { session, .. }), .. }) => {
            was_steady = Some(participation.release(session).await);
            vec![]
        }
        Ok(ProbeRequest { only: Some(subnet), .. }) if subnet != me.subnet => return,
        Ok(ProbeRequest { only: Some(_), .. }) => {
            if should_log("alive") {
                info!(id = name, "telling the store that this host is alive, because another host has asked");
            }
            vec![]
        }
        Ok(request) => {
            let peers = first.targets().len();
            debug!(id = name, peers, count = request.count, "mesh request");
            if should_log("sending probes for `cli ping-mesh`") {
                info!(id = name, peers, count = request.count, "sending probes for `cli ping-mesh`");
            }
            let mut probing = pin!(async {
                let _slot = slots.acquire().await;
                let families = probers.iter().map(|prober| probe_all(prober, id, &request, chosen.as_ref()));
                participation.monitor(join_all(families)).await
            });
            let threshold = SLOW_THRESHOLD.max(request.duration() / 2);
            let (results, lag) = if let Ok(outcome) = timeout(threshold, &mut probing).await {
                outcome
            } else {
                tokio::join!(probing, exchange.started(id, me.subnet)).0
            };
            lag_ms = u64::try_from(lag.as_millis()).ok();
            results
        }
        Err(error) => {
            log_warn(&error.to_string());
            vec![(skipped_probes(&first.targets(), &error.to_string()), None)]
        }
    };
    let mut results = results.into_iter();
    let [(probes, host), (ipv6, ipv6_host)] = std::array::from_fn(|_| results.next().unwrap_or_default());
    let mut report = ProbeReport {
        version: VERSION,
        subnet: me.subnet,
        public_ip: me.public_ip,
        hostname: me.hostname.clone(),
        unit: super::reporter::own_unit(),
        probes,
        host,
        ipv6,
        ipv6_host,
        was_steady,
        lag_ms,
        groups: Vec::new(),
    };
    if accepts_groups {
        report.group_probes();
    }
    exchange.result(id, me.subnet, serde_json::to_string(&report).unwrap_or_default()).await;
}

/// Probes the `chosen` hosts, or else all others, in one address family.
async fn probe_all(
    prober: &Prober,
    id: u64,
    request: &ProbeRequest,
    chosen: Option<&BTreeSet<Subnet>>,
) -> (Vec<Probe>, Option<HostState>) {
    let me = &prober.me;
    let mut targets = prober.targets();
    targets.retain(|target| chosen.is_none_or(|chosen| chosen.contains(&target.host)));
    if me.is_encrypted {
        trigger_handshakes(me, &targets).await;
        sleep(HANDSHAKE_DELAY).await;
    }
    let echoes = echoes(me, id, request, &targets);
    if !request.containers {
        return (echoes.await, None);
    }
    let (probes, state) = Box::pin(prober.probe_container_paths(id, request, &targets, echoes)).await;
    (probes, Some(state))
}

/// Triggers WireGuard's handshake with these hosts by sending something. If both hosts start at the same
/// moment, each discards the other's response and they retry only after 5 s, so only the one with the lower
/// subnet starts.
async fn trigger_handshakes(me: &Identity, targets: &[ProbeTarget]) {
    let Ok(socket) = bind(SocketAddr::new(me.subnet.base(), 0)) else { return };
    for target in targets.iter().filter(|target| target.subnet > me.subnet) {
        let _ = socket.send_to(&[], (target.subnet.base(), PORT)).await;
    }
}

/// Sends echoes to these hosts, and returns the results.
async fn echoes(me: &Identity, id: u64, request: &ProbeRequest, targets: &[ProbeTarget]) -> Vec<Probe> {
    let probes = probe(me, id, request, targets.to_vec()).await;
    probes.unwrap_or_else(|error| skipped_probes(targets, &describe_send_error(&error)))
}

fn skipped_probes(targets: &[ProbeTarget], why: &str) -> Vec<Probe> {
    let skipped = targets.iter().map(|t| ProbeTarget { skip: Some(why.to_owned()), ..t.clone() });
    ProbeRound::new(0, skipped.collect()).finish()
}

/// Describes why a probe could not be sent, without the errno number.
fn describe_send_error(error: &io::Error) -> String {
    let text = error.to_string();
    let message = match error.kind() {
        io::ErrorKind::AddrNotAvailable => "the sender's tunnel device is missing or has no address",
        io::ErrorKind::PermissionDenied => "dropped on the sending host",
        _ => text.split(" (os error").next().unwrap_or_default(),
    };
    message.to_owned()
}

/// Sends `count` probes to every target, all targets in each round, and gathers the answers.
async fn probe(
    me: &Identity,
    id: u64,
    request: &ProbeRequest,
    targets: Vec<ProbeTarget>,
) -> io::Result<Vec<Probe>> {
    let socket = bind(SocketAddr::new(me.subnet.base(), 0))?;
    refusals::enable(&socket)?;
    let mut round = ProbeRound::new(id, targets);
    let addresses = round.addresses();
    let start = tokio::time::Instant::now();
    for sequence in 0..request.count {
        let due = start + Duration::from_millis(request.interval_ms) * sequence;
        gather(&socket, &mut round, due, false).await?;
        let echo = round.echo(sequence);
        for (n, to) in addresses.iter().enumerate() {
            if n % BURST == BURST - 1 {
                gather(&socket, &mut round, tokio::time::Instant::now() + Duration::from_millis(1), false)
                    .await?;
            }
            round.sent(*to, sequence, Instant::now());
            if let Err(error) = send(&socket, &mut round, &echo, *to).await {
                round.failed(*to, describe_send_error(&error));
            }
            // Without a tunnel, the only overlay address of a host that runs flanneld is that of its bridge.
            if !is_overlay_device(me.device.as_str()) {
                let _ = send(&socket, &mut round, &echo, ProbeRound::bridge_of(*to)).await;
            }
        }
    }
    let end = tokio::time::Instant::now() + Duration::from_millis(request.timeout_ms);
    gather(&socket, &mut round, end, true).await?;
    Ok(round.finish())
}

async fn send(socket: &UdpSocket, round: &mut ProbeRound, echo: &[u8], to: IpAddr) -> io::Result<usize> {
    match socket.send_to(echo, (to, PORT)).await {
        // The error belonged to an earlier echo: send again.
        Err(_) if take_refusals(socket, round) => socket.send_to(echo, (to, PORT)).await,
        sent => sent,
    }
}

/// Records the echoes that hosts without overlayd have refused. Returns whether there were any.
fn take_refusals(socket: &UdpSocket, round: &mut ProbeRound) -> bool {
    let refusals = std::iter::from_fn(|| refusals::next(socket));
    refusals.map(|(to, echo)| round.refused(to, &echo, Instant::now())).count() > 0
}

/// Receives replies until `deadline`. If `stop_early` is set, returns as soon as all probes are answered.
async fn gather(
    socket: &UdpSocket,
    round: &mut ProbeRound,
    deadline: tokio::time::Instant,
    stop_early: bool,
) -> io::Result<()> {
    let mut buffer = [0u8; ECHO_BYTES + 1];
    loop {
        if stop_early && round.is_complete() {
            return Ok(());
        }
        match timeout_at(deadline, socket.recv_from(&mut buffer)).await {
            Err(_) => return Ok(()),
            Ok(Ok((length, from))) if from.port() == PORT => {
                round.received(from.ip(), &buffer[..length], Instant::now());
            }
            Ok(Ok(_)) => {}
            Ok(Err(_)) if take_refusals(socket, round) => {}
            Ok(Err(e)) => {
                debug!(error = %e, "mesh probe socket");
                sleep_until(deadline.min(tokio::time::Instant::now() + Duration::from_millis(10))).await;
            }
        }
    }
}
