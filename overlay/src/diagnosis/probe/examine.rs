//! Sends probes with nftables tracing on, to find out what on this host drops them. There are three kinds:
//!
//! ```text
//! host        flannel.1 ==> peer                  like the echoes of `cli ping-mesh`
//! endpoint    docker0 -> flannel.1 ==> peer       like a local container that opens a connection
//! injected    flannel.1 ==> peer ==> flannel.1 -> docker0 -> endpoint, containers
//!                                                 like a remote container that opens a connection
//! ```
//!
//! The endpoint is the probe endpoint, which emulates a container. The peer's overlayd replies, and also
//! opens a TCP connection to the endpoint ([`callback`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use overlay_api::wire::mesh::{Fault, ProbeRequest, ProbeTarget};
use overlay_api::wire::problem::Code;
use overlay_types::site::is_id_address;
use overlay_types::{Family, Routing, Subnet, VtepMac, number};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::address_conflict::own_conflict;
use super::endpoint::{EndpointSlot, ProbeEndpoint};
use super::forwarding::{device_faults, not_forwarding, other_interface, route_override};
use super::injector::Injector;
use super::prober::Prober;
use super::{callback, probe, rule_lookup, underlay};
use crate::diagnosis::explain::counters::{Counts, explain, full_table};
use crate::diagnosis::explain::drops::{ProbingHost, TrafficKind, drops};
use crate::diagnosis::explain::{legacy, rule};
use crate::diagnosis::rounds::frames::min_packet_length;
use crate::host::kernel::bridge::Bridge;
use crate::host::kernel::nftables::{DIRECT, ISOLATION, SERVICES, SOURCES};
use crate::host::kernel::sysctl;
use crate::host::kernel::trace::TraceScope;
use crate::host::kernel::traced::{RuleId, TraceEvent};
use crate::netfilter::rules::sources::SPOOFED;
use crate::netfilter::rules::{unpublished, unused};
use crate::problem;

/// The timeout for answers.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(300);
/// How long an answer may take from the tunnel to a container, once the other answers have arrived.
const DELIVERY_DELAY: Duration = Duration::from_millis(30);
/// How long to wait for the peers' probes, which start at the same time or a little later.
const PEER_PROBE_WAIT: Duration = Duration::from_millis(500);
/// How many datagrams are sent to the tunnel's port during that wait.
const PORT_KNOCKS: u32 = 5;
/// The host's own echoes: two, 50 ms apart. Their answers may take 250 ms.
static ECHOES: ProbeRequest = ProbeRequest::new(2, 50, 250);
/// How many of the host's containers are probed at most.
const MAX_CONTAINERS: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The faults that block the packets. Only the first cause on their path is listed.
    pub(super) faults: Vec<Fault>,
    /// Whether only the echoes addressed to overlayd itself are dropped.
    pub(super) drops_echoes: bool,
    /// Whether all probes were sent and answered. Without that, an empty list of faults is inconclusive.
    pub(super) has_passed: bool,
}

impl Findings {
    fn from_faults(faults: impl IntoIterator<Item = Fault>) -> Self {
        Self { faults: faults.into_iter().collect(), ..Self::default() }
    }
}

/// Which probes got no answer.
#[derive(Debug, Default)]
struct Lost {
    /// The host's own echoes.
    echoes: bool,
    /// Probes from or to the probe endpoint.
    containers: bool,
    /// Whether this host could not send at all.
    unsent: bool,
    /// The containers that were probed.
    probed: Vec<IpAddr>,
}

impl Prober {
    /// Reports what on this host keeps containers from reaching these peers, or from resolving names.
    pub(super) async fn examine(&self, peers: &[ProbeTarget]) -> Findings {
        let mut findings = if peers.is_empty() {
            Findings { has_passed: true, ..Findings::default() }
        } else {
            self.examine_from(&self.endpoint, peers, false).await
        };

        if let Some(fault) = Box::pin(self.check_dns()).await {
            findings.faults.push(fault);
            findings.has_passed = false;
        }
        findings
    }

    /// Probes the path from the endpoint's bridge to these peers and back, and reports what blocks it on this
    /// host. If earlier probes `were_lost`, the peers are probing now too, and the trace shows what happens
    /// to their packets here.
    pub(super) async fn examine_from(
        &self,
        slot: &EndpointSlot,
        peers: &[ProbeTarget],
        were_lost: bool,
    ) -> Findings {
        let _guard = self.examining.lock().await;
        let endpoint = slot.get(&self.me, REPLY_TIMEOUT * 2).await.ok();
        let family = self.me.subnet.family();
        let counted = counts(family);
        let legacy_before = rule_lookup::legacy_counters(family).await;
        let peer_wait = async {
            if were_lost {
                self.wait_for_the_peers(peers).await;
            } else {
                Box::pin(self.request_callbacks_to_docker0(peers)).await;
            }
        };
        let probes =
            async { tokio::join!(self.send_probes(peers, endpoint.as_deref(), MAX_CONTAINERS), peer_wait).0 };
        let conflict = async {
            if were_lost {
                timeout(PEER_PROBE_WAIT, own_conflict(self.context.address)).await.ok()?
            } else {
                None
            }
        };
        let ((lost, mut drops), conflict) =
            tokio::join!(self.traced(probes, endpoint.as_deref().map(ProbeEndpoint::address)), conflict);
        if conflict.is_some() {
            return Findings::from_faults(conflict);
        }
        debug!(?lost, ?drops, "probed with tracing on");
        let is_lost = were_lost || lost.echoes || lost.containers || lost.unsent;
        // The source check is meant to drop the probes of hosts without a lease.
        drops.retain(|rule, _| !rule.table.starts_with(SOURCES) || is_lost && rule.chain == SPOOFED);
        drops.retain(|rule, _| !rule.table.starts_with(DIRECT) || is_lost);
        drops.retain(|rule, _| !rule.table.starts_with(unpublished::TABLE_PREFIX) || is_lost);
        // Likewise, network isolation is meant to drop probes to containers.
        drops.retain(|rule, _| !rule.table.starts_with(ISOLATION));
        // Without these rules, the packets would be lost for lack of a route.
        drops.retain(|rule, _| !rule.table.starts_with(unused::TABLE_PREFIX));
        // The load balancer rejects only packets for services, which say nothing about the path.
        drops.retain(|rule, _| !rule.table.starts_with(SERVICES));
        let is_unprobed = endpoint.is_none() && !self.bridge(None).await.is_empty();
        if (is_lost || is_unprobed)
            && let Some(faults) = self.check_host_state(&lost, if is_lost { peers } else { &[] }).await
        {
            return Findings::from_faults(faults);
        }
        // This comes before the trace, because a rule that drops the redirected packets is not the cause.
        if is_lost && let Some(fault) = self.check_redirect().await {
            return Findings::from_faults([fault]);
        }
        let traced = self.check_trace(&drops, endpoint.is_none().then_some(&*lost.probed)).await;
        if !traced.has_passed || !is_lost && !is_unprobed {
            return traced;
        }
        if !is_lost {
            // Nothing was lost, but iptables-legacy may drop packets to containers. Its counters do not show
            // the destination, so probe only an unused address.
            let legacy_before = rule_lookup::legacy_counters(family).await.unwrap_or_default();
            if !legacy_before.is_empty() {
                self.send_probes(peers, None, 0).await;
            }
            let dropped = self.dropped_by_legacy(TrafficKind::Containers, &legacy_before).await;
            let forwarding = dropped.filter(|(chain, _)| !["INPUT", "OUTPUT"].contains(&chain.as_str()));
            return Findings::from_faults(forwarding.map(|(_, fault)| fault));
        }
        let route = if lost.echoes { self.check_underlay_routes(peers).await } else { None };
        if route.as_ref().is_some_and(|route| !route.is_guess) {
            return Findings::from_faults(route);
        }
        let kind = match (lost.echoes, lost.containers) {
            (true, _) => TrafficKind::TunnelIngress,
            (false, true) => TrafficKind::Containers,
            (false, false) => TrafficKind::Echoes,
        };
        let counted = self.check_counters(kind, &counted, legacy_before).await;
        // Fall back to a known problem, such as a device that overlayd cannot create. Its message includes
        // the fix.
        counted.unwrap_or_else(|| Findings::from_faults(route.or_else(|| known_problem(true))))
    }

    /// If docker0 has only a slice of the subnet, lets the trace also see the rules for that bridge.
    async fn request_callbacks_to_docker0(&self, peers: &[ProbeTarget]) {
        let Ok(endpoint) = self.docker0_endpoint.get(&self.me, REPLY_TIMEOUT).await else { return };
        let to = peers.iter().map(|peer| (peer.subnet, peer.subnet.base())).collect();
        let length = min_packet_length(self.me.subnet.family());
        endpoint.probe_paths(callback::new_request_id(), length, &to, REPLY_TIMEOUT).await;
    }

    /// Waits while the peers probe. If the tunnel hides probes from the trace, sends datagrams to its port,
    /// so that the peers have something to trace.
    async fn wait_for_the_peers(&self, peers: &[ProbeTarget]) {
        for _ in 0..PORT_KNOCKS {
            let own = self.context.address;
            if self.context.is_one_flow
                && let Err(error) = underlay::knock(
                    own,
                    peers.iter().map(|peer| peer.public_ip).filter(|ip| !is_id_address(*ip)),
                    self.me.encapsulation.port(),
                )
            {
                debug!("sending to the tunnel's port: {error}");
            }
            sleep(PEER_PROBE_WAIT / PORT_KNOCKS).await;
        }
    }

    /// Runs `probes`, and returns the firewall rule that meanwhile drops this kind of traffic to or from the
    /// host itself. The caller must hold the lock `examining`.
    pub(super) async fn find_dropping_rule(
        &self,
        kind: TrafficKind,
        endpoint: Option<IpAddr>,
        probes: impl Future,
    ) -> Option<Fault> {
        let legacy_before = rule_lookup::legacy_counters(self.me.subnet.family()).await.unwrap_or_default();
        let drops = self.traced(probes, endpoint).await.1;

        for (id, kinds) in &drops {
            // Network isolation treats the probe endpoint as an unknown container.
            if kinds.contains(&kind) && !id.table.starts_with(ISOLATION) {
                return Some(self.fault_of(&rule_lookup::rule(id).await, &[kind].into()));
            }
        }

        let (chain, fault) = self.dropped_by_legacy(kind, &legacy_before).await?;
        if chain == "FORWARD" { None } else { Some(fault) }
    }

    /// Runs `probes` with tracing on, and also returns the rules that have dropped packets.
    async fn traced<T>(
        &self,
        probes: impl Future<Output = T>,
        endpoint: Option<IpAddr>,
    ) -> (T, BTreeMap<RuleId, BTreeSet<TrafficKind>>) {
        let (outcome, events) = self.trace_events(probes, endpoint).await;

        let host = ProbingHost {
            network: self.me.network,
            subnet: self.me.subnet,
            encapsulation: self.me.encapsulation,
            underlay: Family::of(self.me.public_ip),
            endpoint,
        };
        (outcome, drops(&host, &events))
    }

    /// Runs `probes` with tracing on, and also returns the trace. The caller must hold the lock `examining`.
    pub(super) async fn trace_events<T>(
        &self,
        probes: impl Future<Output = T>,
        endpoint: Option<IpAddr>,
    ) -> (T, Vec<TraceEvent>) {
        let probes = pin!(probes);
        let tunnel = self.context.firewall.device;
        // The bridge's hook marks the endpoint's packets. A hook on its device would disappear with it, and
        // that would empty the packet queue.
        let devices = vec![self.context.uplink.clone(), tunnel.as_str().to_owned()];
        let scope = TraceScope {
            vni: self.me.vni,
            family: self.me.subnet.family(),
            encapsulation: self.me.encapsulation,
            devices,
            probe_endpoint: endpoint,
        };

        self.tracer.trace(&self.context.nftables, scope, probes).await
    }

    /// Sends all three kinds of probes, to at most `max_containers` local containers, and returns which were
    /// lost.
    async fn send_probes(
        &self,
        peers: &[ProbeTarget],
        endpoint: Option<&ProbeEndpoint>,
        max_containers: usize,
    ) -> Lost {
        // Request IDs are random 64-bit numbers, so these 16-bit IDs do not collide with them. Each ID
        // selects its own source port.
        let [host_id, inbound_id, container_id] = std::array::from_fn(|_| u64::from(rand::random::<u16>()));
        let to: BTreeMap<Subnet, IpAddr> =
            peers.iter().map(|peer| (peer.subnet, peer.subnet.base())).collect();
        let tunnel = self.context.firewall.device;
        let min_length = min_packet_length(self.me.subnet.family());
        let injector = Injector::open(tunnel.as_str(), self.neighbours(tunnel.as_str()).await);
        let injector = injector
            .inspect_err(|error| debug!("cannot inject probes on behalf of containers: {error}"))
            .ok();
        let containers = async {
            let Some(endpoint) = endpoint else { return false };
            endpoint.announce();
            for peer in to.values() {
                // Use a random source port in the dynamic range.
                endpoint.connect(*peer, 0xc000 | rand::random::<u16>());
            }
            let outbound = endpoint.probe_paths(callback::new_request_id(), min_length, &to, REPLY_TIMEOUT);
            let inbound = async {
                let Some(injector) = &injector else { return BTreeMap::new() };
                let known = to.iter().filter(|(_, peer)| injector.has_neighbour(**peer));
                let known = known.map(|(subnet, peer)| (*subnet, *peer)).collect();
                let send = |to, id, _| injector.send(endpoint.address(), to, id);
                endpoint.probe(inbound_id, min_length, &known, REPLY_TIMEOUT, send).await
            };
            let (outbound_paths, inbound_paths) = tokio::join!(outbound, inbound);
            outbound_paths.values().chain(inbound_paths.values()).any(|path| path.longest == 0)
        };
        let bridge = self.bridge(endpoint).await;
        let container_ips = self.neighbours(&bridge).await.into_iter().map(|(_, ip)| ip).filter(|ip| {
            self.me.subnet.contains(*ip) && endpoint.is_none_or(|endpoint| endpoint.address() != *ip)
        });
        let all: Vec<IpAddr> = container_ips.collect();
        let mut container_ips: Vec<IpAddr> = all.iter().copied().take(max_containers).collect();
        // Also probe an unused address. A rule that lets it pass is a deliberate policy for specific
        // containers.
        if endpoint.is_none() && !all.is_empty() {
            let family = self.me.subnet.family();
            let last = number(self.me.subnet.last());
            container_ips.extend(
                (number(self.me.subnet.first_host()) + 1..last)
                    .rev()
                    .map(|bits| family.address(bits))
                    .find(|address| !all.contains(address)),
            );
        }
        if let (Some(injector), Some(peer)) = (&injector, to.values().next()) {
            for container in &container_ips {
                injector.send(*container, *peer, container_id);
            }
        }
        let (echoes, containers) =
            tokio::join!(probe(&self.me, host_id, &ECHOES, peers.to_vec()), containers);
        if !container_ips.is_empty() {
            sleep(DELIVERY_DELAY).await;
        }

        // Closing a packet socket blocks for an RCU grace period.
        let _ = spawn_blocking(move || drop(injector)).await;

        let unsent = echoes.is_err();
        let echoes = echoes.is_ok_and(|echoes| echoes.iter().any(|echo| echo.sent > 0 && echo.received == 0));
        Lost { echoes, containers, unsent, probed: container_ips }
    }

    /// Returns the neighbour entries of a device.
    async fn neighbours(&self, device: &str) -> Vec<(VtepMac, IpAddr)> {
        let Ok(netlink) = self.me.netlink() else { return Vec::new() };
        netlink.neighbours(device).await.unwrap_or_default()
    }

    /// Returns the name of the container bridge, or an empty string if there is none.
    pub(super) async fn bridge(&self, endpoint: Option<&ProbeEndpoint>) -> String {
        if let Some(endpoint) = endpoint {
            return endpoint.bridge().to_owned();
        }
        let Ok(netlink) = self.me.netlink() else { return String::new() };
        let bridges = netlink.bridges().await.unwrap_or_default();
        let bridge = Bridge::for_subnet(&bridges, self.me.subnet);
        bridge.map_or_default(|bridge| bridge.name.clone())
    }

    /// Checks for devices that are down, forwarding that is off, and foreign routes to these peers.
    async fn check_host_state(&self, lost: &Lost, peers: &[ProbeTarget]) -> Option<Vec<Fault>> {
        if let Some(complaint) = known_problem(false).filter(|_| lost.unsent) {
            return Some(vec![complaint]);
        }
        let family = self.me.subnet.family();
        // A host without a container bridge answers the probes itself, and so forwards nothing.
        if sysctl::forwards(family) == Some(false) && !self.bridge(None).await.is_empty() {
            return Some(vec![not_forwarding(family)]);
        }
        let netlink = self.me.netlink().ok()?;
        let faults = device_faults(&netlink, &self.me).await;
        if !faults.is_empty() {
            return Some(faults);
        }
        // The operator's routes may lead anywhere.
        for peer in peers.iter().filter(|_| self.context.routing != Routing::Operator) {
            if let Some(fault) = route_override(&netlink, &self.context, peer.subnet).await {
                return Some(vec![fault]);
            }
        }
        None
    }

    /// Checks whether a route to one of these peers leaves through an interface other than overlayd's.
    /// Prefers a definite fault to a guess.
    async fn check_underlay_routes(&self, peers: &[ProbeTarget]) -> Option<Fault> {
        let netlink = self.me.netlink().ok()?;
        let mut found = Vec::new();
        for peer in peers.iter().filter(|peer| !is_id_address(peer.public_ip)) {
            found.extend(other_interface(&netlink, peer.public_ip, &self.context).await);
        }
        found.into_iter().min_by_key(|fault| fault.is_guess)
    }

    /// Reports the rules that dropped packets at the earliest stage of their path. If there is no probe
    /// endpoint, `probed` lists the probed container addresses.
    async fn check_trace(
        &self,
        drops: &BTreeMap<RuleId, BTreeSet<TrafficKind>>,
        probed: Option<&[IpAddr]>,
    ) -> Findings {
        let mut found = Vec::new();
        for (id, kinds) in drops {
            let rule = rule_lookup::rule(id).await;
            let kinds = rule::relevant_drops(&rule, kinds, probed);
            if let Some(first) = kinds.first() {
                found.push((*first, self.fault_of(&rule, &kinds)));
            }
        }
        let first = found.iter().map(|(first, _)| *first).min();
        let faults = found.into_iter().filter(|(kind, _)| Some(*kind) == first).map(|(_, fault)| fault);
        Findings {
            faults: faults.collect(),
            drops_echoes: first == Some(TrafficKind::Echoes),
            has_passed: first.is_none(),
        }
    }

    /// Looks for a kernel or rule counter that increased while probes were lost.
    async fn check_counters(
        &self,
        kind: TrafficKind,
        before: &Counts,
        saved: Result<String, Fault>,
    ) -> Option<Findings> {
        let saved = match (conntrack_fault(), saved) {
            (Some(fault), _) | (None, Err(fault)) => return Some(Findings::from_faults([fault])),
            (None, Ok(saved)) => saved,
        };
        if let Some((chain, fault)) = self.dropped_by_legacy(kind, &saved).await {
            let drops_echoes = kind == TrafficKind::Echoes && chain != "FORWARD";
            return Some(Findings { drops_echoes, ..Findings::from_faults([fault]) });
        }
        let after = counts(self.me.subnet.family());
        let fault = explain(before, &after, self.context.firewall.device.as_str(), &self.context.uplink)?;
        Some(Findings::from_faults([fault]))
    }

    /// Returns the `iptables-legacy` rule that has dropped packets since the counters were `saved`, with its
    /// chain.
    async fn dropped_by_legacy(&self, kind: TrafficKind, saved: &str) -> Option<(String, Fault)> {
        let family = self.me.subnet.family();
        let dropped = legacy::dropped(saved, &rule_lookup::legacy_counters(family).await.ok()?)?;
        let chain = dropped.chain.clone();
        let kind = if chain == "FORWARD" { TrafficKind::Containers } else { kind };
        let rule = rule_lookup::legacy_rule(family, dropped).await?;
        Some((chain, self.fault_of(&rule, &[kind].into())))
    }

    fn fault_of(&self, rule: &rule::Rule, kinds: &BTreeSet<TrafficKind>) -> Fault {
        let mut peers: Vec<IpAddr> = self.targets().iter().map(|peer| peer.public_ip).collect();
        // A host behind NAT sends from an unknown address, so the fix must not name any.
        if peers.iter().copied().any(is_id_address) {
            peers.clear();
        }

        let tunnel = rule::Tunnel { encapsulation: self.me.encapsulation, peers: &peers };
        rule::fault(rule, kinds, &self.context.firewall, tunnel)
    }
}

/// Returns the current overlayd problem that best explains lost packets, as a fault.
fn known_problem(is_guess: bool) -> Option<Fault> {
    let (_, problem) = likeliest_cause(problem::errors().into_iter().map(|problem| (problem.code, problem)))?;
    Some(Fault { is_guess, is_listed: true, ..problem.into_fault() })
}

/// Returns the oldest problem that can cause packet loss. A lost address or interface takes precedence,
/// because it also breaks routes, and overlayd may notice those first.
fn likeliest_cause<T>(oldest_first: impl IntoIterator<Item = (Code, T)>) -> Option<(Code, T)> {
    let dns_codes = [Code::NamesNoList, Code::NamesList, Code::NamesStore, Code::NamesServer];
    // The probes themselves reveal whether a config mismatch matters, and isolation never rejects them.
    let harmless = [Code::ConfigDiffers, Code::ProtectionEnded, Code::Isolation, Code::LabelUnreadable];
    let is_suspect = |(code, _): &(Code, T)| !dns_codes.contains(code) && !harmless.contains(code);
    oldest_first.into_iter().filter(is_suspect).min_by_key(|(code, _)| *code != Code::HostAddress)
}

/// Returns a fault if the conntrack table is full.
pub(crate) fn conntrack_fault() -> Option<Fault> {
    let (count, max) = sysctl::conntrack_usage()?;
    full_table(count.into(), max.into())
}

fn counts(family: Family) -> Counts {
    let read = |name| read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
    let mut counts = Counts::default();
    match family {
        Family::V4 => counts.add_protocols(&(read("netstat") + &read("snmp"))),
        Family::V6 => counts.add_ipv6(&read("snmp6")),
    }
    counts.add_conntrack(&read("stat/nf_conntrack"));
    counts.add_devices(&read("dev"));
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_interface_takes_precedence_over_earlier_problems() {
        let cause =
            |codes: &[Code]| likeliest_cause(codes.iter().map(|code| (*code, ()))).map(|cause| cause.0);
        assert_eq!(cause(&[Code::HostAddress, Code::Routes]), Some(Code::HostAddress));
        assert_eq!(cause(&[Code::Routes, Code::StoreAway, Code::HostAddress]), Some(Code::HostAddress));
        assert_eq!(cause(&[Code::NamesStore, Code::Routes, Code::StoreAway]), Some(Code::Routes));
        assert_eq!(cause(&[Code::NamesStore, Code::ConfigDiffers]), None);
    }
}
