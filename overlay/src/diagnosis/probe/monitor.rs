//! Sends the probes of the path monitor. [`crate::diagnosis::rounds::monitor`] schedules them and evaluates
//! the results. They need no probe endpoint and no nftables trace, so they change nothing on the host.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etherparse::IcmpEchoHeader;
use futures_util::future::join_all;
use overlay_api::host_networks::is_overlay_device;
use overlay_api::wire::mesh::monitor::{FailingPath, describe};
use overlay_api::wire::mesh::{Probe, ProbeRequest, ProbeTarget, ip_header_bytes, probe_address};
use overlay_api::wire::problem::{Code, Severity};
use overlay_types::Family;
use overlay_types::site::is_id_address;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout, timeout_at};
use tracing::{debug, info};

use super::{Prober, echoes};
use crate::diagnosis::rounds::monitor::{INTERVAL, MonitoredPath, Pings, Replies, SMALL_PINGS, SavedPath};
use crate::diagnosis::rounds::round::ProbeRound;
use crate::host::kernel::activity;
use crate::host::kernel::bridge::Bridge;
use crate::host::kernel::icmp;
use crate::host::system::mutex::lock;
use crate::host::system::state_file;
use crate::problem::log_only;

/// The time between the probes of a round, so that a full queue does not lose all of them. A round must not
/// take longer than a keepalive.
const SPACING_MS: u64 = 10;
const REPLY_TIMEOUT_MS: u64 = 2000;
const ECHOES: ProbeRequest = ProbeRequest::new(SMALL_PINGS, SPACING_MS, REPLY_TIMEOUT_MS);
/// The request ID of the UDP echoes. It is constant, because peers count the echoes of only a few requests.
const ECHO_ID: u64 = 1;
const ICMP_HEADER_BYTES: u16 = 8;
/// How long changes of the leases are collected before the peers are chosen again.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Each socket must hold the pings and replies of all paths, even with jumbo frames.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// The maximum number of packets that are read without yielding.
const MAX_READS: usize = 1024;

/// Monitors the paths until the task is aborted. Their states are kept in `file`, so that a failing
/// path does not look healthy after a restart.
pub(crate) async fn monitor_paths(prober: Arc<Prober>, file: PathBuf) {
    let saved: Vec<_> = state_file::load(&file).unwrap_or_default();
    let first_round = Instant::now() + first_round_delay(prober.me.is_encrypted);
    for path in &saved {
        lock(&prober.monitor).restore(*path, first_round);
    }
    if saved.iter().any(SavedPath::is_failure) {
        prober.path_failed.notify_one();
    }
    prober.saved_paths.send_replace(saved);

    tokio::select! {
        () = state_file::keep_saved(file, prober.saved_paths.subscribe()) => {}
        () = run_rounds(&prober) => {}
    }
}

async fn run_rounds(prober: &Prober) {
    let mut targets = prober.context.targets.clone();
    let mut has_changed = true;
    loop {
        lock(&prober.monitor).is_idle = activity::is_idle();
        if has_changed {
            sleep(BATCH_DELAY).await;
            let first_round = Instant::now() + first_round_delay(prober.me.is_encrypted);
            if let Some(peers) = targets.borrow_and_update().as_deref() {
                lock(&prober.monitor).set_peers(prober.me.subnet, peers, first_round);
            }
            prober.save_paths();
        }
        let due = lock(&prober.monitor).take_due(Instant::now());
        // Keepalives test whether an idle path stays open. Other packets would spoil that test, so the rounds
        // then accompany the keepalives.
        if prober.keepalives.is_none() && !due.is_empty() {
            let suspects: Vec<_> =
                due.iter().filter(|probe| probe.needs_echoes).map(|probe| probe.peer.clone()).collect();
            prober.monitor_round(&due, confirm_with_echoes(prober, &suspects)).await;
        }
        let next = lock(&prober.monitor).next_due().unwrap_or_else(|| Instant::now() + INTERVAL);
        has_changed = match timeout_at(next.into(), targets.changed()).await {
            Ok(Err(_closed)) => return,
            outcome => outcome.is_ok(),
        };
    }
}

/// Returns how long to wait before probing a new peer. A WireGuard handshake fails if the peer does not know
/// this host yet, or starts its own at the same moment. Containers would then wait 5 s for the next attempt.
fn first_round_delay(is_encrypted: bool) -> Duration {
    if is_encrypted { INTERVAL.mul_f64(1.0 + rand::random::<f64>()) } else { Duration::ZERO }
}

async fn confirm_with_echoes(prober: &Prober, peers: &[ProbeTarget]) -> Vec<Probe> {
    if peers.is_empty() { Vec::new() } else { echoes(&prober.me, ECHO_ID, &ECHOES, peers).await }
}

impl Prober {
    /// Pings along `paths` while `echoes` runs, and records both results. Returns the results of the echoes.
    pub(super) async fn monitor_round(
        &self,
        paths: &[MonitoredPath],
        echoes: impl Future<Output = Vec<Probe>>,
    ) -> Vec<Probe> {
        let (pings, expired, echoes) = tokio::join!(
            join_all(paths.iter().map(|path| self.ping(path))),
            join_all(paths.iter().map(|path| self.send_expiring_ping(path))),
            echoes
        );
        for ((MonitoredPath { peer, .. }, pings), expired) in paths.iter().zip(pings).zip(expired) {
            let mut replies =
                pings.inspect_err(|error| debug!("cannot send pings: {error}")).unwrap_or_default();
            replies.expired = expired;
            if let Some(probe) = echoes.iter().find(|probe| probe.subnet == peer.subnet) {
                (replies.echoes_sent, replies.echoes_answered) = (probe.sent, probe.received);
            }
            let [before, after] = lock(&self.monitor).record(peer.subnet, replies);
            let name = format!("{} ({})", peer.public_ip, peer.subnet);
            match after {
                _ if after == before => {}
                Some(code) if code.severity() == Severity::Error => {
                    log_only(code, &describe(code, &name));
                    self.path_failed.notify_one();
                }
                Some(code) => info!("[{code}] {}", describe(code, &name)),
                None => info!("the path to {name} works"),
            }
        }
        self.save_paths();
        echoes
    }

    fn save_paths(&self) {
        let monitor = lock(&self.monitor);
        let paths = monitor.paths_to_save();
        if *self.saved_paths.borrow() != paths {
            self.saved_paths.send_replace(paths);
        }
    }

    /// Returns the failing paths, for this host's report.
    pub(crate) fn failing_paths(&self) -> Vec<FailingPath> {
        let problems = lock(&self.monitor).problems();
        self.describe_paths(problems)
    }

    /// Like [`Self::failing_paths`], but first probes the paths whose last round got no reply. A new failure
    /// and a recovery therefore show without waiting for further rounds.
    pub(crate) async fn retest_paths(&self, limit: Duration) -> Vec<FailingPath> {
        let silent = lock(&self.monitor).silent_paths();
        let outcomes = join_all(silent.iter().map(|path| timeout(limit, self.is_answered(path)))).await;

        let mut problems = lock(&self.monitor).problems();
        for (path, outcome) in silent.into_iter().zip(outcomes) {
            if outcome != Ok(true) {
                problems.retain(|(peer, _)| *peer != path.peer);
                problems.push((path.peer, Code::PathTunnel));
            } else if self.keepalives.is_none() {
                // With keepalives, the peer may have opened a firewall only for the moment.
                problems.retain(|(peer, code)| *peer != path.peer || *code != Code::PathTunnel);
            }
        }
        self.describe_paths(problems)
    }

    /// Sends one probe of each kind, and returns at the first reply.
    async fn is_answered(&self, path: &MonitoredPath) -> bool {
        let mut path = path.clone();
        path.pings = Pings { small: 1, large: 0 };
        let echo = async {
            let request = ProbeRequest::new(1, SPACING_MS, REPLY_TIMEOUT_MS);
            let probes = echoes(&self.me, ECHO_ID, &request, std::slice::from_ref(&path.peer)).await;
            probes.iter().any(|probe| probe.received > 0)
        };

        tokio::select! {
            Ok(Replies { small: 1, .. }) = self.ping(&path) => true,
            Some(true) = self.send_expiring_ping(&path) => true,
            true = echo => true,
            else => false,
        }
    }

    fn describe_paths(&self, problems: Vec<(ProbeTarget, Code)>) -> Vec<FailingPath> {
        let conflicts = lock(&self.address_conflicts);
        let path = |(peer, code): (ProbeTarget, _)| FailingPath {
            peer: peer.host,
            code,
            conflicting_macs: conflicts.get(&peer.public_ip).cloned().unwrap_or_default(),
        };
        problems.into_iter().map(path).collect()
    }

    /// Sends the pings of one round, and counts the replies.
    async fn ping(&self, path: &MonitoredPath) -> io::Result<Replies> {
        let family = self.me.subnet.family();
        let base = path.peer.subnet.base();
        let to_bridge = path.tries_bridge && !is_overlay_device(self.me.device.as_str());
        let to = if to_bridge { ProbeRound::bridge_of(base) } else { base };
        // The token tells this round's replies from all others, which a raw socket receives too.
        let token: [u8; 8] = rand::random();
        let payload_bytes =
            self.large_size(path).await.saturating_sub(ip_header_bytes(family) + ICMP_HEADER_BYTES);
        let mut padded = token.to_vec();
        padded.resize(usize::from(payload_bytes).max(token.len()), 0);

        let socket = icmp::open(self.me.subnet.base())?;
        SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        // Each round is a new connection for stateful firewalls. conntrack forgets it after 30 s.
        let id = rand::random();
        let Pings { small, large } = path.pings;
        // Maps the sequence number of each unanswered ping to whether the ping is large.
        let mut waiting: BTreeMap<u16, bool> = (0..).zip((0..large + small).map(|n| n < large)).collect();
        for (&seq, &is_large) in &waiting {
            let payload = if is_large { &padded[..] } else { &token };
            let packet = icmp::request(family, IcmpEchoHeader { id, seq }, payload);
            // A failed send counts as packet loss. If the kernel has learned a lower path MTU, it fragments
            // the ping. That is no fault, because containers adapt in the same way.
            let _ = SockRef::from(&socket).send_to(&packet, &SocketAddr::new(to, 0).into());
            sleep(Duration::from_millis(SPACING_MS)).await;
        }
        let mut replies = Replies::default();
        receive(&socket, |_, packet| {
            let reply = icmp::parse_reply(family, packet).filter(|(_, payload)| payload.starts_with(&token));
            match reply.and_then(|(echo, _)| waiting.remove(&echo.seq)) {
                Some(true) => replies.large += 1,
                Some(false) => replies.small += 1,
                None => {}
            }
            waiting.is_empty()
        })
        .await?;
        Ok(replies)
    }

    /// Sends a ping whose TTL ends at the peer, and returns whether the peer has reported that. Returns
    /// `None` if the path needs no such ping, or cannot have one.
    async fn send_expiring_ping(&self, path: &MonitoredPath) -> Option<bool> {
        // Such a network has an unknown number of hops, and may admit only the ports of applications.
        if self.context.routing.uses_host_routes() || !path.needs_expiring_ping() {
            return None;
        }

        let peer = &path.peer;
        let family = peer.subnet.family();
        let to = SocketAddr::new(probe_address(peer.subnet)?, 0);
        let token: [u8; 8] = rand::random();
        let request = icmp::request(family, IcmpEchoHeader { id: rand::random(), seq: 0 }, &token);
        let socket = icmp::open(self.me.subnet.base()).ok()?;

        let may_be_relayed = is_id_address(self.me.public_ip) && is_id_address(peer.public_ip);
        for hops in 1..=if may_be_relayed { 2 } else { 1 } {
            match family {
                Family::V4 => socket.set_ttl(hops).ok()?,
                Family::V6 => SockRef::from(&socket).set_unicast_hops_v6(hops).ok()?,
            }
            // A failed send counts as packet loss.
            let _ = SockRef::from(&socket).send_to(&request, &to.into());
        }

        // Linux quotes the whole ping in its error. The error of a relay or a router proves nothing.
        let is_peer = |from| peer.subnet.contains(from) || from == peer.public_ip;
        let is_ours = |packet: &[u8]| {
            icmp::parse_time_exceeded(family, packet).is_some_and(|ping| ping.ends_with(&token))
        };
        receive(&socket, |from, packet| is_peer(from) && is_ours(packet)).await.ok()
    }

    /// Returns the size of the large pings. Containers may have a lower MTU than the overlay, but listing the
    /// host's devices is worthwhile only after a loss.
    async fn large_size(&self, path: &MonitoredPath) -> u16 {
        let mtu = self.me.mtu.get();
        let Some(Ok(netlink)) = path.has_lost_large_pings().then(|| self.me.netlink()) else { return mtu };
        let bridges = netlink.bridges().await.unwrap_or_default();
        let bridge_mtu =
            Bridge::for_subnet(&bridges, self.me.subnet).and_then(|bridge| u16::try_from(bridge.mtu).ok());
        bridge_mtu.unwrap_or(mtu).min(mtu)
    }
}

/// Passes the sender and the start of each received packet to `is_last`, until that returns `true` or the
/// replies are overdue. Returns whether the last packet has arrived.
async fn receive(socket: &UdpSocket, mut is_last: impl FnMut(IpAddr, &[u8]) -> bool) -> io::Result<bool> {
    // Tokio's own reads fail until its reactor has noticed the packets.
    let reader = std::net::UdpSocket::from(SockRef::from(socket).try_clone()?);
    let deadline = Instant::now() + Duration::from_millis(REPLY_TIMEOUT_MS);
    let mut read_queued = || {
        let mut buffer = [0; 128];
        for _ in 0..MAX_READS {
            let (length, from) = reader.recv_from(&mut buffer)?;
            if is_last(from.ip(), &buffer[..length]) {
                return Ok(());
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    };
    let outcome = timeout_at(deadline.into(), socket.async_io(Interest::READABLE, &mut read_queued)).await;
    // This process may have stalled while the replies arrived.
    Ok(outcome.unwrap_or_else(|_| read_queued()).is_ok())
}
