//! Runs the tests of `cli ping-mesh` for the container-to-container path: probes between probe endpoints
//! (emulated containers), the fast path test and the tunnel port test. If packets are lost, it looks for the
//! cause on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use overlay_api::wire::mesh::step::Step;
use overlay_api::wire::mesh::{
    Crossing, Fault, HostState, PathDetails, Probe, ProbeRequest, ProbeTarget, Unprobed,
};
use overlay_types::{Routing, Subnet, Wrapping};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::debug;

use super::encryption::{self, Sessions};
use super::examine::Findings;
use super::port_check::{self, Tester};
use super::prober::{Prober, choose};
use super::stand_in::StandIn;
use super::underlay;
use crate::diagnosis::rounds::frames::StandInAddress;
use crate::host::system::mutex::lock;

/// The minimum time allowed for probing the containers' path. The path MTU search takes this long.
const CROSSING: Duration = Duration::from_millis(1300);
/// How much later than this host another may see a request.
const DELAY: Duration = Duration::from_secs(1);
/// How many peers are probed again, with tracing, after a loss.
const EXAMINED: usize = 3;

/// The results of the port test, keyed by the base addresses of the peers' subnets.
#[derive(Default)]
struct Ports {
    /// Whether this host has answered; `None` if the backend needs no test.
    is_answering: Option<bool>,
    is_open: BTreeMap<IpAddr, bool>,
    /// The peers whose datagrams have not arrived here.
    unheard: BTreeSet<IpAddr>,
}

impl Ports {
    fn has_failed(&self, peer: IpAddr) -> bool {
        self.is_open.get(&peer) == Some(&false) || self.unheard.contains(&peer)
    }
}

/// Marks a path as lost if it failed from the `other` bridge. Returns whether any path failed only from that
/// bridge.
fn take_worse(crossings: &mut BTreeMap<Subnet, Crossing>, other: &BTreeMap<Subnet, Crossing>) -> bool {
    let mut is_worse = false;
    for (subnet, crossing) in crossings {
        if crossing.longest > 0 && other.get(subnet).is_some_and(|other| other.longest == 0) {
            (crossing.longest, crossing.rtt_us, is_worse) = (0, None, true);
        }
    }
    is_worse
}

impl Prober {
    /// Builds this host's part of the report, including the faults that were found.
    async fn state(
        &self,
        unprobed: Option<Unprobed>,
        bridge_mtu: Option<u16>,
        ports: &Ports,
        findings: Findings,
    ) -> HostState {
        let Findings { faults, drops_echoes, .. } = findings;
        HostState {
            port: self.me.wrapping.port(),
            is_ip_in_ip: self.me.wrapping == Wrapping::IpInIp,
            routing: self.context.routing,
            answers_port_test: ports.is_answering,
            vni: Some(self.me.vni.get()),
            mtu: self.me.mtu.get(),
            bridge_mtu,
            encryption: encryption::state(&self.me).await,
            cuts_off: unprobed.is_some() && !drops_echoes && faults.iter().any(Fault::cuts_containers_off),
            unprobed,
            drops_echoes,
            faults,
        }
    }

    /// Probes the containers' paths concurrently with the host-to-host `echoes`, and then diagnoses any
    /// losses.
    pub(super) async fn probe_ways(
        &self,
        id: u64,
        request: &ProbeRequest,
        targets: &[ProbeTarget],
        echoes: impl Future<Output = Vec<Probe>>,
    ) -> (Vec<Probe>, HostState) {
        let (time, before) = (request.duration().max(CROSSING), Sessions::read(&self.me));
        let end = Instant::now() + time;
        let mut peers: Vec<&ProbeTarget> = targets.iter().filter(|target| target.skip.is_none()).collect();
        let station = |peer: &&ProbeTarget| Some((peer.subnet, StandInAddress::of(peer.subnet)?.ip));
        let stations: BTreeMap<Subnet, IpAddr> = peers.iter().filter_map(station).collect();
        let heard = |peer: IpAddr| lock(&self.heard).of(id, peer);
        let stand_in: OnceLock<Arc<StandIn>> = OnceLock::new();
        // A peer listens for the port test before it sends anything.
        let is_listening = |peer: IpAddr| {
            let station =
                stations.range(..=Subnet::host(peer)).next_back().filter(|(of, _)| of.base() == peer);
            heard(peer) > 0
                || stand_in.get().zip(station).is_some_and(|(own, (_, ip))| own.has_heard(id, *ip))
        };
        let crossings = async {
            let own = self.stand_ins.get(&self.me, time + DELAY).await?;
            Ok::<_, Unprobed>(self.cross(stand_in.get_or_init(|| own), id, &stations, time, end).await)
        };
        // Also probe from docker0, if the host's subnet is split between bridges.
        let from_first = async {
            let own = self.first_stand_ins.get(&self.me, time + DELAY).await.ok()?;
            Some(own.cross(id, self.me.mtu.get(), &stations, time).await)
        };
        // Trace even if nothing is lost: a rule may block individual containers, which the other probes would
        // miss.
        let (some, (examines, examines_loss)) = (choose(targets), Step::examines(request.step.as_ref()));
        let examining =
            async { if examines { self.examine(&some, false).await } else { Findings::default() } };
        let (ports, mut probes, crossings, from_first, mut findings) = tokio::join!(
            biased;
            self.test_ports(id, &peers, &before, end, is_listening),
            echoes,
            crossings,
            from_first,
            examining
        );
        let bridge_mtu = stand_in.get().map(|own| own.bridge_mtu()).filter(|mtu| *mtu < self.me.mtu.get());
        drop(stand_in);
        let after = Sessions::read(&self.me);
        let (mut crossings, unprobed) = match crossings {
            Ok(crossings) => (crossings, None),
            Err(unprobed) => (BTreeMap::new(), Some(unprobed)),
        };
        let is_worse = from_first.is_some_and(|from_first| take_worse(&mut crossings, &from_first));
        let suspect = if is_worse { &self.first_stand_ins } else { &self.stand_ins };

        let is_lost = |probe: &Probe| {
            let peer = probe.subnet.base();
            // Keepalives hold a closed port open.
            after.keepalive_s() == 0 && ports.has_failed(peer)
                || match crossings.get(&probe.subnet) {
                    Some(crossing) => crossing.longest == 0 || crossing.heard == 0,
                    // A stateful firewall may accept replies but drop the peer's requests.
                    None => probe.sent == 0 || probe.received == 0 || heard(peer) == 0,
                }
        };
        let fate = |target: &&ProbeTarget| {
            let place = probes.binary_search_by_key(&target.subnet, |probe| probe.subnet);
            place.map_or((false, 0), |place| (!is_lost(&probes[place]), probes[place].received))
        };
        peers.sort_by_key(fate);
        let peers: Vec<ProbeTarget> = peers.into_iter().take(EXAMINED).cloned().collect();
        if examines_loss && peers.first().is_some_and(|first| !fate(&first).0) {
            // The peer sees the same loss. Wait, so that both hosts trace at the same time.
            sleep_until(end).await;
            findings = self.examine_from(suspect, &peers, true).await;
        }
        for probe in &mut probes {
            probe.way = Some(PathDetails {
                heard: heard(probe.subnet.base()),
                is_port_open: ports.is_open.get(&probe.subnet.base()).copied(),
                is_open_when_idle: self
                    .keepalives
                    .as_ref()
                    .and_then(|it| lock(it).is_open(probe.subnet.base())),
                is_encrypted: after.has_carried(&before, probe.subnet),
                containers: crossings.get(&probe.subnet).copied(),
                ..PathDetails::default()
            });
        }
        if examines_loss {
            self.examine_underlay(&mut probes).await;
        }
        (probes, self.state(unprobed, bridge_mtu, &ports, findings).await)
    }

    /// Probes the peers' endpoints from the local endpoint for `time`, and waits for their probes until
    /// `end`.
    async fn cross(
        &self,
        stand_in: &StandIn,
        id: u64,
        stations: &BTreeMap<Subnet, IpAddr>,
        time: Duration,
        end: Instant,
    ) -> BTreeMap<Subnet, Crossing> {
        let crossing = stand_in.cross(id, self.me.mtu.get(), stations, time);
        let (mut crossings, has_shortcut) = tokio::join!(crossing, self.stand_in_has_shortcut());
        if has_shortcut {
            self.probe_shortcut(stand_in, id, stations, &mut crossings).await;
        }
        stand_in.count_heard(id, stations, &mut crossings, end.into_std()).await;
        crossings
    }

    /// Takes part in the port test until `end`, if the backend needs one.
    async fn test_ports(
        &self,
        id: u64,
        peers: &[&ProbeTarget],
        sessions: &Sessions,
        end: Instant,
        is_listening: impl Fn(IpAddr) -> bool,
    ) -> Ports {
        if !self.context.is_one_flow {
            return Ports::default();
        }
        let tunnel = SocketAddr::new(self.context.address, self.me.wrapping.port());
        let me = Tester { id, base: self.me.subnet.base(), tunnel };
        let tested = peers.iter().filter(|peer| self.tests_tunnel_to(peer, sessions));
        let mut hosts: BTreeMap<IpAddr, IpAddr> =
            tested.map(|peer| (peer.subnet.base(), peer.public_ip)).collect();
        let all = peers.iter().map(|peer| peer.subnet.base()).collect();
        let listening = self.listeners.listen(me, self.me.public_ip, all);
        let listening = listening.inspect_err(|error| debug!("answering the port test: {error}")).ok();
        // With direct routing, packets to hosts in the same LAN do not use the tunnel.
        if self.context.routing == Routing::DirectInLan
            && let Ok(netlink) = self.me.netlink()
        {
            for peer in peers {
                if netlink.is_next_to(peer.public_ip).await.is_ok_and(|device| device.is_some()) {
                    hosts.remove(&peer.subnet.base());
                }
            }
        }
        let is_open = port_check::ask(me, &hosts, end, is_listening).await;
        let is_open = is_open.inspect_err(|error| debug!("port test: {error}")).unwrap_or_default();
        let mut ports = Ports { is_answering: Some(listening.is_some()), is_open, unheard: BTreeSet::new() };
        if let Some(mut unheard) = listening {
            let is_tested = |peer: &IpAddr| hosts.contains_key(peer);
            let _ = timeout_at(end, unheard.wait_for(|unheard| !unheard.iter().any(is_tested))).await;
            ports.unheard = unheard.borrow().iter().copied().filter(is_tested).collect();
        }
        ports
    }

    /// For each peer that did not reply, records whether it answers an underlay ping and whether it is in the
    /// LAN.
    async fn examine_underlay(&self, probes: &mut [Probe]) {
        let is_silent = |probe: &Probe| probe.sent > 0 && probe.received == 0;
        let silent: BTreeSet<IpAddr> =
            probes.iter().filter(|probe| is_silent(probe)).map(|probe| probe.public_ip).collect();
        if silent.is_empty() {
            return;
        }
        let answering = underlay::ping(&silent, rand::random()).await;
        let answering = answering.inspect_err(|error| debug!("ping: {error}")).ok();
        let netlink = self.me.netlink().ok().filter(|_| self.context.routing != Routing::Tunnel);
        for probe in probes.iter_mut().filter(|probe| is_silent(probe)) {
            let way = probe.way.get_or_insert_default();
            way.answers_ping = answering.as_ref().map(|answering| answering.contains(&probe.public_ip));
            if let Some(netlink) = &netlink {
                way.is_in_lan = netlink.is_next_to(probe.public_ip).await.ok().map(|device| device.is_some());
            }
        }
    }
}
