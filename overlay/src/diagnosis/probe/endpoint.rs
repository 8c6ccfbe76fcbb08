//! The probe endpoint: an emulated container with which `cli ping-mesh` tests the containers' path.
//!
//! It is a TAP device on the container bridge, behind which overlayd has its own MAC and IP address
//! ([`crate::diagnosis::rounds::frames`]). It needs no network namespace, and disappears when the process
//! exits for any reason.
//!
//! Concurrent requests share one endpoint. It also answers other hosts' echoes, so it stays until those hosts
//! have had time to finish the last request.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use overlay_api::runtimes::slices::{DOCKER_BRIDGE, is_named_bridge, last_gateway};
use overlay_api::wire::mesh::reach::Protocol;
use overlay_api::wire::mesh::{ContainerPath, Echo, PROBE_DEVICE_PREFIX, Unprobed};
use overlay_datapath::kernel::tap::{self, TapError};
use overlay_datapath::rate_limit::RateLimit;
use overlay_types::{Family, Subnet};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};
use tracing::debug;

use super::{BURST, Identity, REPLIES_PER_S, retry_interval};
use crate::diagnosis::rounds::burst::{BurstTest, TtlChooser};
use crate::diagnosis::rounds::frames::{EndpointAddress, ReceivedFrame, max_segment_size, min_packet_length};
use crate::diagnosis::rounds::heard::EchoCounts;
use crate::diagnosis::rounds::path_mtu::PathMtuProbe;
use crate::diagnosis::rounds::tcp_sink::{Segment, TcpSink};
use crate::host::claim::belongs_to_other_network;
use crate::host::kernel::bridge::Bridge;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::sysctl;
use crate::host::system::async_fd;
use crate::host::system::mutex::lock;

/// How long duplicate address detection waits for a container to claim the address.
const DAD_TIMEOUT: Duration = Duration::from_millis(100);
/// How often an expired endpoint checks whether a probe still uses it.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a search for the path MTU may exceed its time, as it must on a slow path. The peer's endpoint
/// stays for a second longer, and sizes would seem lost once it is gone.
const SEARCH_OVERTIME: Duration = Duration::from_millis(800);
/// The time between the echoes of a burst, and between two attempts to create the device.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the reply to the last echo of a burst.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for the previous endpoint's device to disappear.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The buffer size for the largest frame: a 64 KiB packet with an Ethernet header and a VLAN tag.
const FRAME_BYTES: usize = 65_536 + 18;

/// The bridge to which a probe endpoint is attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Attachment {
    /// The bridge that has the subnet's last addresses. Other hosts send their echoes to this endpoint.
    #[default]
    Main,
    /// docker0, if it has only a [slice](overlay_api::runtimes::slices) of the subnet.
    Docker0,
}

/// Creates the probe endpoint of one bridge on demand, and shares it between requests.
#[derive(Default)]
pub(super) struct EndpointSlot {
    attachment: Attachment,
    current: tokio::sync::Mutex<Weak<ProbeEndpoint>>,
    /// The tasks that read from the TAP devices. Dropping the slot aborts them.
    readers: Mutex<JoinSet<()>>,
}

pub(super) struct ProbeEndpoint {
    tap: AsyncFd<File>,
    address: EndpointAddress,
    bridge: Bridge,
    network: Subnet,
    state: Mutex<EndpointState>,
    /// Wakes the probes after each frame.
    received: Notify,
}

#[derive(Default)]
struct EndpointState {
    rounds: BTreeMap<u64, PathMtuProbe>,
    bursts: BTreeMap<u64, BurstTest>,
    ttl_chooser: TtlChooser,
    heard: EchoCounts,
    tcp_sink: TcpSink,
    /// The source port of the last DNS query that was answered.
    answered_dns_port: Option<u16>,
    has_duplicate: bool,
    /// Whether the address is certainly free, so that it may be used.
    is_settled: bool,
    /// The time at which the endpoint expires, or `None` once it has stopped.
    expires_at: Option<Instant>,
}

impl EndpointSlot {
    pub(super) fn new(attachment: Attachment) -> Self {
        Self { attachment, ..Self::default() }
    }

    /// Returns the endpoint, creating it if needed, and keeps it alive for at least `time`.
    ///
    /// # Errors
    /// Returns the reason why no endpoint can be created.
    pub(super) async fn get(&self, me: &Identity, time: Duration) -> Result<Arc<ProbeEndpoint>, Unprobed> {
        let mut current = self.current.lock().await;
        let netlink = me.netlink().map_err(failed)?;
        // Look up the bridge every time, because Docker may have restarted.
        let (bridge, subnet) = self.attachment.find(me, &netlink).await?;
        if let Some(endpoint) = current.upgrade().filter(|endpoint| endpoint.extend_lifetime(&bridge, time)) {
            return Ok(endpoint);
        }
        let endpoint =
            Arc::new(ProbeEndpoint::create(me, &netlink, (self.attachment, bridge, subnet), time).await?);
        let reader = Arc::clone(&endpoint);
        {
            let mut readers = lock(&self.readers);
            while readers.try_join_next().is_some() {}
            readers.spawn(reader.serve());
        }
        endpoint.check_for_duplicate().await?;
        *current = Arc::downgrade(&endpoint);
        Ok(endpoint)
    }
}

impl Attachment {
    /// Returns the bridge, and the network whose last host address the endpoint uses.
    async fn find(self, me: &Identity, netlink: &Netlink) -> Result<(Bridge, Subnet), Unprobed> {
        let bridges = netlink.bridges().await.map_err(failed)?;
        let docker0 = netlink.container_bridge(DOCKER_BRIDGE).await.map_err(failed)?;
        let slice =
            docker0.and_then(|docker0| docker0.network_in(me.subnet)).filter(|slice| *slice != me.subnet);
        if self == Self::Docker0 {
            let docker0 = bridges.into_iter().find(|bridge| bridge.name == DOCKER_BRIDGE);
            return docker0.zip(slice).ok_or(Unprobed::NoBridge);
        }
        match choose(&bridges, me.subnet, &me.bridge) {
            // The `weft` network is missing, so there is no route to the subnet's last address.
            Ok(bridge) if slice.is_some() && bridge.name == DOCKER_BRIDGE => Err(Unprobed::NoBridge),
            Err(other @ Unprobed::OtherAddress { .. }) => {
                let interfaces = netlink.interfaces().await.map_err(failed)?;
                Err(if belongs_to_other_network(&me.bridge, me.vni, &interfaces) {
                    Unprobed::NoBridge
                } else {
                    other
                })
            }
            chosen => Ok((chosen?, me.subnet)),
        }
    }

    /// Returns the name of the TAP device for this bridge, network and address family.
    pub(super) fn device(self, me: &Identity) -> String {
        match (self, me.subnet.family()) {
            (Self::Main, Family::V4) => format!("{PROBE_DEVICE_PREFIX}{}", me.vni),
            (Self::Main, Family::V6) => format!("{PROBE_DEVICE_PREFIX}6.{}", me.vni),
            (Self::Docker0, Family::V4) => format!("{PROBE_DEVICE_PREFIX}a{}", me.vni),
            (Self::Docker0, Family::V6) => format!("{PROBE_DEVICE_PREFIX}b{}", me.vni),
        }
    }
}

impl ProbeEndpoint {
    async fn create(
        me: &Identity,
        netlink: &Netlink,
        (attachment, bridge, subnet): (Attachment, Bridge, Subnet),
        time: Duration,
    ) -> Result<Self, Unprobed> {
        let address = EndpointAddress::for_subnet(subnet).ok_or_else(|| {
            failed(format_args!("{} has no address left for a probe besides those of containers", me.subnet))
        })?;
        let name = attachment.device(me);
        let tap = open(&name).await.map_err(failed)?;
        // The device is only a bridge port, so the host must not configure IPv6 on it.
        let _ = sysctl::disable_ipv6(&name);
        let [.., a, b, c, d] = address.mac;
        // A bridge adopts the lowest MAC address of its ports, so use a very high one.
        let port_mac = [0xfe, 0xff, a, b, c, d];
        let bridge = netlink.attach(&name, port_mac, bridge).await.map_err(failed)?;
        let tap = async_fd::register(tap, Interest::READABLE | Interest::WRITABLE).map_err(failed)?;
        let state = EndpointState { expires_at: Some(now() + time), ..EndpointState::default() };
        Ok(Self {
            tap,
            address,
            bridge,
            network: me.network,
            state: Mutex::new(state),
            received: Notify::new(),
        })
    }

    /// Makes sure that no container has the address.
    async fn check_for_duplicate(&self) -> Result<(), Unprobed> {
        self.send(&self.address.dad_probe());
        sleep(DAD_TIMEOUT).await;
        let has_duplicate = self.with_state(|state| {
            state.is_settled = !state.has_duplicate;
            state.has_duplicate
        });
        if has_duplicate {
            return Err(Unprobed::Taken { address: self.address.ip });
        }
        self.send(&self.address.announcement());
        Ok(())
    }

    /// Keeps the endpoint alive for at least `time`. Returns `false` if it has stopped or is on another
    /// bridge.
    fn extend_lifetime(&self, bridge: &Bridge, time: Duration) -> bool {
        self.send(&self.address.dad_probe());
        self.with_state(|state| {
            // Stop this endpoint if the bridge has changed, because its replacement needs the device name.
            state.expires_at =
                state.expires_at.filter(|_| self.bridge == *bridge).map(|until| until.max(now() + time));
            state.expires_at.is_some()
        })
    }

    fn with_state<T>(&self, act: impl FnOnce(&mut EndpointState) -> T) -> T {
        act(&mut lock(&self.state))
    }

    /// Waits until the received frames make `is_done` true, and returns whether they did before `deadline`.
    async fn wait_until(&self, deadline: Instant, mut is_done: impl FnMut() -> bool) -> bool {
        loop {
            let received = self.received.notified();
            if is_done() {
                return true;
            }
            if timeout_at(deadline.into(), received).await.is_err() {
                return is_done();
            }
        }
    }

    /// Handles incoming frames until the endpoint has expired and no probe uses it. On a busy host a probe
    /// can take longer than planned.
    async fn serve(self: Arc<Self>) {
        let mut frame = vec![0; FRAME_BYTES];
        let mut limit = RateLimit::new(REPLIES_PER_S, now());
        loop {
            let is_over = self.with_state(|state| {
                state.expires_at =
                    state.expires_at.filter(|until| *until > now() || Arc::strong_count(&self) > 1);
                state.expires_at.is_none()
            });
            if is_over {
                return;
            }
            let Ok(ready) = timeout(INTERVAL, self.tap.readable()).await else { continue };
            let read = ready.and_then(|mut ready| match ready.try_io(|tap| tap.get_ref().read(&mut frame)) {
                Ok(read) => read.map(Some),
                Err(_would_block) => Ok(None),
            });
            match read {
                Ok(Some(length)) => {
                    self.handle(&frame[..length], &mut limit);
                    self.received.notify_waiters();
                }
                Ok(None) => {}
                Err(error) => {
                    debug!("probe endpoint: {error}");
                    sleep(INTERVAL).await;
                }
            }
        }
    }

    fn handle(&self, frame: &[u8], limit: &mut RateLimit) {
        match self.address.parse_frame(frame) {
            // Yield the address to a real container, even one that started later.
            Some(ReceivedFrame::Duplicate) => {
                self.with_state(|state| (state.has_duplicate, state.expires_at) = (true, None));
            }
            Some(ReceivedFrame::Solicitation { answer }) if self.with_state(|state| state.is_settled) => {
                self.send(&answer);
            }
            Some(ReceivedFrame::DnsReply { port }) => {
                self.with_state(|state| state.answered_dns_port = Some(port));
            }
            Some(ReceivedFrame::PacketTooBig { to, length }) => {
                self.with_state(|state| {
                    state.rounds.values_mut().for_each(|round| round.packet_too_big(to, length));
                    state.bursts.values_mut().for_each(|bursts| bursts.packet_too_big(to));
                });
            }
            Some(ReceivedFrame::Echo { from, echo, length }) if echo.reply => self.with_state(|state| {
                if let Some(round) = state.rounds.get_mut(&echo.id) {
                    round.received(from, length, now());
                }
                state.bursts.values_mut().for_each(|bursts| bursts.received(from, echo.id));
            }),
            Some(ReceivedFrame::Echo { from, echo, length })
                if self.network.contains(from) && limit.take(now()) =>
            {
                self.with_state(|state| state.heard.count(echo.id, from));
                self.send_to(from, &Echo { reply: true, ..echo }, length);
            }
            Some(ReceivedFrame::Tcp(segment))
                if self.network.contains(segment.client.ip()) && limit.take(now()) =>
            {
                self.respond_to_tcp(&segment);
            }
            Some(ReceivedFrame::Solicitation { .. } | ReceivedFrame::Echo { .. } | ReceivedFrame::Tcp(_))
            | None => {}
        }
    }

    fn respond_to_tcp(&self, segment: &Segment) {
        let mss = max_segment_size(self.network.family(), self.bridge_mtu());
        let Some(reply) = self.with_state(|state| state.tcp_sink.respond(segment, mss)) else { return };

        let ttl = self.with_state(|state| state.ttl_chooser.next_ttl(0));
        self.send(&self.address.tcp_reply(self.bridge.mac, segment.client.ip(), reply, ttl));
    }

    /// Sends a frame. A failed write counts as packet loss.
    fn send(&self, frame: &[u8]) {
        if let Err(error) = self.tap.get_ref().write(frame) {
            debug!("probe endpoint: {error}");
        }
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address.ip
    }

    pub(super) fn bridge(&self) -> &str {
        &self.bridge.name
    }

    pub(super) fn bridge_mtu(&self) -> u16 {
        u16::try_from(self.bridge.mtu).unwrap_or(u16::MAX)
    }

    /// Returns whether an echo of the request `id` has come from this address.
    pub(super) fn has_heard(&self, id: u64, from: IpAddr) -> bool {
        self.with_state(|state| state.heard.get(id, from) > 0)
    }

    /// Announces the endpoint's address on the bridge, as containers do.
    pub(super) fn announce(&self) {
        self.send(&self.address.announcement());
    }

    /// Sends a TCP SYN from this source port, like a container that opens a connection.
    pub(super) fn connect(&self, to: IpAddr, port: u16) {
        self.send(&self.address.connect(self.bridge.mac, to, port));
    }

    /// Sends the first packet of a TCP or UDP flow with the address of another container on this bridge.
    pub(super) fn send_as(&self, client: IpAddr, protocol: Protocol, to: SocketAddr) {
        let ttl = self.with_state(|state| state.ttl_chooser.next_ttl(0));
        let sender = EndpointAddress { ip: client, ..self.address };
        self.send(&sender.first_packet(self.bridge.mac, protocol == Protocol::Tcp, to, ttl));
    }

    /// Sends a DNS query as a container does, and returns whether a reply arrives within `time`.
    pub(super) async fn query_dns(&self, server: IpAddr, query: &[u8], time: Duration) -> bool {
        // A stateful firewall would let a query pass that has the port of an earlier one.
        let port = 0xc000 | rand::random::<u16>();
        self.send(&self.address.dns_query(self.bridge.mac, server, port, query));

        self.wait_until(now() + time, || self.with_state(|state| state.answered_dns_port == Some(port))).await
    }

    /// Sends an echo as a container does.
    fn send_echo(&self, to: IpAddr, id: u64, length: u16) {
        let echo = Echo { reply: false, id, sequence: u32::from(length) };
        self.send_to(to, &echo, length);
    }

    fn send_to(&self, to: IpAddr, echo: &Echo, length: u16) {
        let ttl = self.with_state(|state| state.ttl_chooser.next_ttl(echo.id));
        self.send(&self.address.echo_with_ttl(self.bridge.mac, to, echo, length, ttl));
    }

    /// Sends a burst of echoes of this length to each remote endpoint. Returns whether each burst was
    /// answered, omitting inconclusive results.
    pub(super) async fn send_bursts(
        &self,
        id: u64,
        length: u16,
        remotes: Vec<IpAddr>,
    ) -> BTreeMap<IpAddr, bool> {
        self.with_state(|state| state.bursts.insert(id, BurstTest::new(id, remotes)));
        let is_complete =
            || self.with_state(|state| state.bursts.get(&id).is_none_or(BurstTest::is_complete));
        let mut deadline = now() + LAST_REPLY_TIMEOUT;
        while !is_complete() && now() < deadline {
            let due = self.with_state(|state| state.bursts.get_mut(&id).map(BurstTest::send));
            for (n, (to, id)) in due.unwrap_or_default().into_iter().enumerate() {
                if n % BURST == BURST - 1 {
                    sleep(Duration::from_millis(1)).await;
                }
                let is_small = self
                    .with_state(|state| state.bursts.values().any(|bursts| bursts.needs_small_echoes(to)));
                self.send_echo(to, id, if is_small { min_packet_length(Family::of(to)) } else { length });
                deadline = now() + LAST_REPLY_TIMEOUT;
            }

            // Replies that are merely late must not cause the controls, which are many more packets.
            if self.with_state(|state| state.bursts.get(&id).is_some_and(BurstTest::are_controls_next)) {
                self.wait_until(deadline, is_complete).await;
                deadline = now() + LAST_REPLY_TIMEOUT;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.with_state(|state| state.bursts.remove(&id)).map_or_default(BurstTest::finish)
    }

    /// [Probes](Self::probe) as a container does, with packets of up to `mtu` bytes.
    pub(super) async fn probe_paths(
        &self,
        id: u64,
        mtu: u16,
        remotes: &BTreeMap<Subnet, IpAddr>,
        time: Duration,
    ) -> BTreeMap<Subnet, ContainerPath> {
        // The reply to a larger packet would exceed the bridge's MTU. Real containers adapt to that through
        // path MTU discovery.
        let full_size = mtu.min(self.bridge_mtu());
        self.probe(id, full_size, remotes, time, |to, id, length| self.send_echo(to, id, length)).await
    }

    /// Probes the remote endpoints until the results are complete or `time` has passed. `send` transmits one
    /// echo, given its destination, ID and length. `mtu` is the containers' MTU.
    pub(super) async fn probe(
        &self,
        id: u64,
        mtu: u16,
        remotes: &BTreeMap<Subnet, IpAddr>,
        time: Duration,
        send: impl Fn(IpAddr, u64, u16),
    ) -> BTreeMap<Subnet, ContainerPath> {
        let deadline = now() + time;
        self.with_state(|state| state.rounds.insert(id, PathMtuProbe::new(mtu, remotes.values().copied())));
        let is_complete =
            || self.with_state(|state| state.rounds.get(&id).is_none_or(PathMtuProbe::is_complete));
        let is_searching =
            || self.with_state(|state| state.rounds.get(&id).is_some_and(PathMtuProbe::is_searching));
        let has_time = || now() < deadline || is_searching() && now() < deadline + SEARCH_OVERTIME;
        while !is_complete() && has_time() {
            let next = now() + retry_interval(time);
            let due = self.with_state(|state| state.rounds.get_mut(&id).map(|round| round.send(now())));
            for (n, (to, length)) in due.unwrap_or_default().into_iter().enumerate() {
                if n % BURST == BURST - 1 {
                    sleep(Duration::from_millis(1)).await;
                }
                send(to, id, length);
            }
            self.wait_until(next, is_complete).await;
        }
        let found = self.with_state(|state| state.rounds.remove(&id)).map_or_default(PathMtuProbe::finish);
        remotes.iter().filter_map(|(subnet, remote)| Some((*subnet, *found.get(remote)?))).collect()
    }

    /// Records how many echo requests have arrived from each remote endpoint. An endpoint that replied also
    /// sends its own requests, so this waits for them until `end`.
    pub(super) async fn count_heard(
        &self,
        id: u64,
        remotes: &BTreeMap<Subnet, IpAddr>,
        paths: &mut BTreeMap<Subnet, ContainerPath>,
        end: Instant,
    ) {
        let has_heard_all = || {
            self.with_state(|state| {
                for (subnet, path) in &mut *paths {
                    path.heard = remotes.get(subnet).map_or(0, |remote| state.heard.get(id, *remote));
                }
            });
            paths.values().all(|path| path.longest == 0 || path.heard > 0)
        };
        self.wait_until(end, has_heard_all).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "this I/O layer reads the clock")]
fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes the error by value")]
fn failed(error: impl ToString) -> Unprobed {
    Unprobed::Failed { error: error.to_string() }
}

/// Creates the TAP device. Retries for a while, because a stopped endpoint's device remains until the last
/// probe releases it.
async fn open(name: &str) -> Result<File, TapError> {
    let deadline = now() + REMOVAL_TIMEOUT;
    loop {
        match tap::open_short_lived(name) {
            Err(TapError::OtherKind(_)) if now() < deadline => sleep(POLL_INTERVAL).await,
            opened => return opened,
        }
    }
}

/// Selects the bridge of the subnet's containers. `expected` names the bridge that the runtime creates for
/// them.
fn choose(bridges: &[Bridge], subnet: Subnet, expected: &str) -> Result<Bridge, Unprobed> {
    let expected = bridges.iter().find(|bridge| bridge.name == expected);
    let other = expected.map(|bridge| Unprobed::OtherAddress {
        bridge: bridge.name.clone(),
        addresses: bridge.addresses.clone(),
    });
    let is_last = |bridge: &&Bridge| {
        is_named_bridge(&bridge.name, &bridge.addresses, subnet)
            && last_gateway(subnet).is_some_and(|gateway| bridge.addresses.contains(&gateway))
    };
    let found = bridges.iter().find(is_last).or_else(|| Bridge::for_subnet(bridges, subnet));
    found.cloned().ok_or(other.unwrap_or(Unprobed::NoBridge))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::slice;

    use super::*;

    #[test]
    fn bridge_is_chosen_by_its_address_in_the_subnet() {
        let subnet: Subnet = "172.17.5.0/24".parse().unwrap();
        let bridge = |name: &str, address: [u8; 4]| Bridge {
            index: 1,
            name: name.to_owned(),
            mtu: 1500,
            mac: [2; 6],
            addresses: vec![address.into()],
        };
        let docker = bridge("docker0", [172, 18, 0, 1]);
        let other = bridge("br0", [172, 17, 5, 1]);
        assert_eq!(choose(&[docker.clone(), other.clone()], subnet, "docker0"), Ok(other));
        assert_eq!(choose(&[bridge("br0", [10, 0, 0, 1])], subnet, "docker0"), Err(Unprobed::NoBridge));
        let divided = [bridge("docker0", [172, 17, 5, 1]), bridge("weft0", [172, 17, 5, 129])];
        assert_eq!(choose(&divided, subnet, "docker0").unwrap().name, "weft0");
        // Docker is installed but unused, and the actual runtime has not started a container yet.
        assert_eq!(choose(slice::from_ref(&docker), subnet, "cni0"), Err(Unprobed::NoBridge));
        let addresses = docker.addresses.clone();
        let elsewhere = Unprobed::OtherAddress { bridge: "docker0".to_owned(), addresses };
        assert_eq!(choose(&[docker], subnet, "docker0"), Err(elsewhere));
    }
}
