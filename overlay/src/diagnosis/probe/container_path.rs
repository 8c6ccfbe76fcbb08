//! Runs the tests of `cli ping-mesh` for the container-to-container path: probes between probe endpoints
//! (emulated containers), and the tests of the fast path, TCP and the tunnel port. If packets are lost, it
//! looks for the cause on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use overlay_api::wire::mesh::step::Step;
use overlay_api::wire::mesh::{
    ContainerPath, Fault, HostState, PathDetails, Probe, ProbeRequest, ProbeTarget, Unprobed,
};
use overlay_types::site::is_id_address;
use overlay_types::{Encapsulation, Routing, Subnet};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::debug;

use super::encryption::{self, Sessions};
use super::endpoint::ProbeEndpoint;
use super::examine::Findings;
use super::fast_path::Attached;
use super::port_check::{self, Tester};
use super::prober::{Prober, sample_peers};
use super::underlay;
use crate::diagnosis::rounds::frames::EndpointAddress;
use crate::host::system::mutex::lock;

/// The minimum time allowed for probing the containers' path. The path MTU search takes this long.
const MIN_PROBE_TIME: Duration = Duration::from_millis(1300);
/// The maximum time by which another host may receive a request later than this host.
const MAX_REQUEST_SKEW: Duration = Duration::from_secs(1);
/// How many peers are probed again, with tracing, after a loss.
const MAX_TRACED_PEERS: usize = 3;

/// The results of the port test, keyed by the base addresses of the peers' subnets.
#[derive(Default)]
struct PortResults {
    /// Whether this host has answered; `None` if the backend needs no test.
    is_answering: Option<bool>,
    is_open: BTreeMap<IpAddr, bool>,
    /// The peers that were probed without a result.
    untested: BTreeSet<IpAddr>,
    /// The peers whose datagrams have not arrived here.
    unheard: BTreeSet<IpAddr>,
}

impl PortResults {
    fn has_failed(&self, peer: IpAddr) -> bool {
        self.is_open.get(&peer) == Some(&false) || self.unheard.contains(&peer)
    }
}

/// Marks a path as lost if it failed from the `other` bridge. Returns whether any path failed only from that
/// bridge.
fn merge_failures(
    paths: &mut BTreeMap<Subnet, ContainerPath>,
    other: &BTreeMap<Subnet, ContainerPath>,
) -> bool {
    let mut is_worse = false;
    for (subnet, path) in paths {
        if path.longest > 0 && other.get(subnet).is_some_and(|other| other.longest == 0) {
            path.longest = 0;
            path.rtt_us = None;
            is_worse = true;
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
        ports: &PortResults,
        findings: Findings,
    ) -> HostState {
        let Findings { faults, drops_echoes, .. } = findings;
        HostState {
            port: self.me.encapsulation.port(),
            is_ip_in_ip: self.me.encapsulation == Encapsulation::IpInIp,
            routing: self.context.routing,
            answers_port_test: ports.is_answering,
            accepts_tcp: true,
            vni: self.me.vni.get(),
            mtu: self.me.mtu.get(),
            bridge_mtu,
            encryption: encryption::state(&self.me).await,
            cuts_off: unprobed.is_some() && !drops_echoes && faults.iter().any(Fault::blocks_all_containers),
            unprobed,
            drops_echoes,
            faults,
        }
    }

    /// Probes the containers' paths concurrently with the host-to-host `echoes`, and then diagnoses any
    /// losses.
    pub(super) async fn probe_container_paths(
        &self,
        id: u64,
        request: &ProbeRequest,
        targets: &[ProbeTarget],
        echoes: impl Future<Output = Vec<Probe>>,
    ) -> (Vec<Probe>, HostState) {
        let duration = request.duration().max(MIN_PROBE_TIME);
        let before = Sessions::read(&self.me);
        let deadline = Instant::now() + duration;
        let mut peers: Vec<&ProbeTarget> = targets.iter().filter(|target| target.skip.is_none()).collect();
        let remote = |peer: &&ProbeTarget| Some((peer.subnet, EndpointAddress::for_subnet(peer.subnet)?.ip));
        let remotes: BTreeMap<Subnet, IpAddr> = peers.iter().filter_map(remote).collect();
        let heard = |peer: IpAddr| lock(&self.heard).get(id, peer);
        let endpoint: OnceLock<Arc<ProbeEndpoint>> = OnceLock::new();
        // A peer listens for the port test before it sends anything.
        let is_listening = |peer: IpAddr| {
            let remote =
                remotes.range(..=Subnet::host(peer)).next_back().filter(|(subnet, _)| subnet.base() == peer);
            heard(peer) > 0 || endpoint.get().zip(remote).is_some_and(|(own, (_, ip))| own.has_heard(id, *ip))
        };
        let paths = async {
            let own = self.endpoint.get(&self.me, duration + MAX_REQUEST_SKEW).await?;
            Ok::<_, Unprobed>(
                self.probe_from_endpoint(endpoint.get_or_init(|| own), id, &remotes, duration, deadline)
                    .await,
            )
        };
        // Also probe from docker0, if the host's subnet is split between bridges.
        let from_docker0 = async {
            let own = self.docker0_endpoint.get(&self.me, duration + MAX_REQUEST_SKEW).await.ok()?;
            Some(own.probe_paths(id, self.me.mtu.get(), &remotes, duration).await)
        };
        // Trace even if nothing is lost: a rule may block individual containers, which the other probes would
        // miss.
        let sample = sample_peers(targets);
        let (examines, examines_loss) = Step::runs_diagnosis(request.step.as_ref());
        let examining = async { if examines { self.examine(&sample).await } else { Findings::default() } };
        let (ports, mut probes, paths, from_docker0, mut findings) = tokio::join!(
            biased;
            self.test_ports(id, &peers, &before, deadline, is_listening),
            echoes,
            paths,
            from_docker0,
            examining
        );
        let bridge_mtu = endpoint.get().map(|own| own.bridge_mtu()).filter(|mtu| *mtu < self.me.mtu.get());
        drop(endpoint);
        let after = Sessions::read(&self.me);
        let (mut paths, unprobed) = match paths {
            Ok(paths) => (paths, None),
            Err(unprobed) => (BTreeMap::new(), Some(unprobed)),
        };
        let is_worse = from_docker0.is_some_and(|from_docker0| merge_failures(&mut paths, &from_docker0));
        let suspect = if is_worse { &self.docker0_endpoint } else { &self.endpoint };

        let is_lost = |probe: &Probe| {
            let peer = probe.subnet.base();
            // Keepalives hold a closed port open.
            after.keepalive_s() == 0 && ports.has_failed(peer)
                || match paths.get(&probe.subnet) {
                    Some(path) => path.longest == 0 || path.heard == 0,
                    // A stateful firewall may accept replies but drop the peer's requests.
                    None => probe.sent == 0 || probe.received == 0 || heard(peer) == 0,
                }
        };
        // The sort key is `(whether the path works, replies received)`, so the worst peers come first.
        let outcome = |target: &&ProbeTarget| {
            let index = probes.binary_search_by_key(&target.subnet, |probe| probe.subnet);
            index.map_or((false, 0), |index| (!is_lost(&probes[index]), probes[index].received))
        };
        peers.sort_by_key(outcome);
        let peers: Vec<ProbeTarget> = peers.into_iter().take(MAX_TRACED_PEERS).cloned().collect();
        if examines_loss && peers.first().is_some_and(|first| !outcome(&first).0) {
            // The peer sees the same loss. Wait, so that both hosts trace at the same time.
            sleep_until(deadline).await;
            findings = self.examine_from(suspect, &peers, true).await;
        }
        if examines_loss {
            Box::pin(self.discard_filtered_tcp(&remotes, &mut paths)).await;
        }
        for probe in &mut probes {
            let via = if is_id_address(probe.public_ip) {
                after.relay(probe.subnet, &self.targets())
            } else {
                None
            };
            // A relayed path has no firewall state of its own that could expire.
            let keepalives = if via.is_some() { None } else { self.keepalives.as_ref() };
            probe.details = Some(PathDetails {
                via,
                heard: heard(probe.subnet.base()),
                is_port_open: ports.is_open.get(&probe.subnet.base()).copied(),
                is_port_untested: ports.untested.contains(&probe.subnet.base()),
                is_open_when_idle: keepalives
                    .and_then(|keepalives| lock(keepalives).is_open(probe.subnet.base())),
                is_encrypted: after.has_carried(&before, probe.subnet),
                containers: paths.get(&probe.subnet).copied(),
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
    async fn probe_from_endpoint(
        &self,
        endpoint: &ProbeEndpoint,
        id: u64,
        remotes: &BTreeMap<Subnet, IpAddr>,
        time: Duration,
        end: Instant,
    ) -> BTreeMap<Subnet, ContainerPath> {
        let probing = endpoint.probe_paths(id, self.me.mtu.get(), remotes, time);
        let (mut paths, attached) = tokio::join!(probing, self.wait_for_fast_path(time));
        match attached {
            Attached::Yes => self.probe_fast_path(endpoint, id, remotes, &mut paths).await,
            Attached::NotYet => paths.values_mut().for_each(|path| path.is_fast_path_untested = true),
            Attached::Never => {}
        }
        self.probe_tcp(self.me.mtu.get().min(endpoint.bridge_mtu()), remotes, &mut paths, time).await;
        endpoint.count_heard(id, remotes, &mut paths, end.into_std()).await;
        paths
    }

    /// Takes part in the port test until `end`, if the backend needs one.
    async fn test_ports(
        &self,
        id: u64,
        peers: &[&ProbeTarget],
        sessions: &Sessions,
        end: Instant,
        is_listening: impl Fn(IpAddr) -> bool,
    ) -> PortResults {
        if !self.context.is_one_flow {
            return PortResults::default();
        }
        let tunnel = SocketAddr::new(self.context.address, self.me.encapsulation.port());
        let me = Tester { id, base: self.me.subnet.base(), tunnel };
        // A host behind NAT is not expected to have an open port.
        let tested = peers
            .iter()
            .filter(|peer| !is_id_address(peer.public_ip) && self.tests_tunnel_to(peer, sessions));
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
                if netlink.onlink_interface(peer.public_ip).await.is_ok_and(|device| device.is_some()) {
                    hosts.remove(&peer.subnet.base());
                }
            }
        }
        let is_open = port_check::probe_ports(me, &hosts, end, is_listening).await;
        let is_open = is_open.inspect_err(|error| debug!("port test: {error}")).unwrap_or_default();
        let untested = hosts.keys().copied().filter(|peer| !is_open.contains_key(peer)).collect();
        let mut ports = PortResults {
            is_answering: Some(listening.is_some()),
            is_open,
            untested,
            unheard: BTreeSet::new(),
        };
        if let Some(mut unheard) = listening {
            let is_tested = |peer: &IpAddr| !is_id_address(self.me.public_ip) && hosts.contains_key(peer);
            let _ = timeout_at(end, unheard.wait_for(|unheard| !unheard.iter().any(is_tested))).await;
            ports.unheard = unheard.borrow().iter().copied().filter(is_tested).collect();
        }
        ports
    }

    /// For each peer that did not reply, records whether it answers an underlay ping and whether it is in the
    /// LAN.
    async fn examine_underlay(&self, probes: &mut [Probe]) {
        let is_unanswered =
            |probe: &Probe| probe.sent > 0 && probe.received == 0 && !is_id_address(probe.public_ip);
        let unresponsive: BTreeSet<IpAddr> =
            probes.iter().filter(|probe| is_unanswered(probe)).map(|probe| probe.public_ip).collect();
        if unresponsive.is_empty() {
            return;
        }
        let answering = underlay::ping(&unresponsive, rand::random()).await;
        let answering = answering.inspect_err(|error| debug!("ping: {error}")).ok();
        let netlink = self.me.netlink().ok().filter(|_| self.context.routing != Routing::Tunnel);
        for probe in probes.iter_mut().filter(|probe| is_unanswered(probe)) {
            let details = probe.details.get_or_insert_default();
            details.answers_ping = answering.as_ref().map(|answering| answering.contains(&probe.public_ip));
            if let Some(netlink) = &netlink {
                details.is_in_lan =
                    netlink.onlink_interface(probe.public_ip).await.ok().map(|device| device.is_some());
            }
        }
    }
}
