//! Finds the firewall rule that drops a connection, for `cli reach`. The client's host sends test packets
//! with the client's address from its probe endpoint, while both hosts trace them. Their source port is the
//! probe port, which every trace follows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use overlay_api::runtimes::slices::DOCKER_BRIDGE;
use overlay_api::wire::mesh::PORT;
use overlay_api::wire::mesh::reach::{Flow, Protocol, Reply, Trace};
use tokio::time::sleep;

use super::endpoint::ProbeEndpoint;
use super::prober::Prober;
use super::rule_lookup;
use crate::diagnosis::explain::legacy;
use crate::diagnosis::explain::rule::Rule;
use crate::host::kernel::nftables::{ISOLATION, SERVICES};
use crate::host::kernel::sysctl;
use crate::host::kernel::trace::sees_new_packets;
use crate::host::kernel::traced::{RuleId, TraceEvent, TracedPacket};

/// How many packets each flow gets, and the time between them. The other host's trace may begin later.
const PACKETS: u32 = 4;
const INTERVAL: Duration = Duration::from_millis(400);
/// The most flows that one request may have. `cli` sends no more.
const MAX_FLOWS: usize = 200;

pub(super) async fn trace(probers: &[Arc<Prober>], flows: &[Flow]) -> Reply {
    let flows = &flows[..flows.len().min(MAX_FLOWS)];
    let results = join_all(probers.iter().map(|prober| prober.trace_flows(flows))).await;
    let results: BTreeMap<Flow, Trace> = results.into_iter().flatten().collect();

    let untested = Trace::Untested("only connections from the overlay are traced".to_owned());
    let traces = flows.iter().map(|flow| results.get(flow).unwrap_or(&untested).clone()).collect();
    Reply { traces, ..Reply::default() }
}

impl Prober {
    /// Traces those of the flows whose client is in this prober's network.
    async fn trace_flows(&self, flows: &[Flow]) -> BTreeMap<Flow, Trace> {
        let network = self.me.network;
        let flows: BTreeSet<Flow> =
            flows.iter().copied().filter(|flow| network.contains(flow.client)).collect();
        let mut results = BTreeMap::new();
        if flows.is_empty() {
            return results;
        }

        let _guard = self.examining.lock().await;
        let mut senders = Vec::new();
        for flow in flows.iter().filter(|flow| self.me.subnet.contains(flow.client)) {
            match self.sender_of(flow).await {
                Ok(endpoint) => senders.push((endpoint, flow)),
                Err(why) => drop(results.insert(*flow, Trace::Untested(why.to_owned()))),
            }
        }
        let send = async {
            for _ in 0..PACKETS {
                for (endpoint, flow) in &senders {
                    endpoint.send_as(
                        flow.client,
                        flow.port.protocol,
                        SocketAddr::new(flow.server, flow.port.number),
                    );
                }
                sleep(INTERVAL).await;
            }
        };

        let legacy_before = rule_lookup::legacy_counters(network.family()).await;
        let ((), events) = self.trace_events(send, None).await;
        let by_legacy = match legacy_before {
            Ok(before) => self.legacy_suspect(&before).await.map(|rule| Trace::Suspected(rule.describe())),
            Err(_) => Some(Trace::Untested("overlayd cannot read the rules of iptables-legacy".to_owned())),
        };

        for flow in flows {
            let own_events = events_of(&flow, &events);
            let is_seen = !own_events.is_empty();
            // Only a reply shows that the route and the way back work.
            let lacks_reply = flow.port.protocol == Protocol::Tcp
                && self.me.subnet.contains(flow.client)
                && !self.me.subnet.contains(flow.server)
                && !own_events.iter().any(|event| is_reply(&flow, event));
            let result = match (dropping_rule(&own_events), &by_legacy) {
                (Some(id), _) => verdict_of(&rule_lookup::rule(id).await),
                (None, Some(result)) => result.clone(),
                (None, None) if is_seen && lacks_reply => {
                    let hint = if network.contains(flow.server) {
                        "`cli ping-mesh` tests the path"
                    } else {
                        "check the destination's firewall, and the routes in both directions"
                    };
                    Trace::Untested(format!("no reply has arrived; {hint}"))
                }
                (None, None) if is_seen => Trace::Passed,
                (None, None) => {
                    Trace::Untested("its trace has no test packet; `cli ping-mesh` tests the path".to_owned())
                }
            };
            results.entry(flow).or_insert(result);
        }
        results
    }

    /// Returns the probe endpoint on the client's bridge, or the reason why it cannot stand in for the
    /// client.
    async fn sender_of(&self, flow: &Flow) -> Result<Arc<ProbeEndpoint>, &'static str> {
        let subnet = self.me.subnet;
        if flow.port.protocol == Protocol::Sctp {
            return Err("SCTP is not traced");
        }
        // The host routes a test packet, whereas it may bridge the client's own past its firewall.
        if subnet.contains(flow.server) && sysctl::bridges_call_filter(subnet.family()).1 != Some(true) {
            return Err("connections within a host are traced only if br_netfilter filters all bridges");
        }

        let lifetime = INTERVAL * PACKETS;
        if self.is_on_docker0(flow.client).await
            && let Ok(endpoint) = self.docker0_endpoint.get(&self.me, lifetime).await
        {
            return Ok(endpoint);
        }
        self.endpoint
            .get(&self.me, lifetime)
            .await
            .map_err(|_| "it cannot send test packets; `cli ping-mesh` says why")
    }

    async fn is_on_docker0(&self, address: IpAddr) -> bool {
        let Ok(netlink) = self.me.netlink() else { return false };
        let Ok(Some(docker0)) = netlink.container_bridge(DOCKER_BRIDGE).await else { return false };
        docker0.network_in(self.me.subnet).is_some_and(|slice| slice.contains(address))
    }

    /// Returns a rule of `iptables-legacy` that has dropped forwarded packets since the counters were saved.
    async fn legacy_suspect(&self, saved: &str) -> Option<Rule> {
        let family = self.me.subnet.family();
        let dropped = legacy::all_dropped(saved, &rule_lookup::legacy_counters(family).await.ok()?);
        let forwarding =
            dropped.into_iter().find(|rule| !["INPUT", "OUTPUT"].contains(&rule.chain.as_str()))?;
        rule_lookup::legacy_rule(family, forwarding).await
    }
}

/// Returns the events of the flow's test packets and of their replies. It follows a packet through DNAT.
fn events_of<'a>(flow: &Flow, events: &'a [TraceEvent]) -> Vec<&'a TraceEvent> {
    let client = SocketAddr::new(flow.client, PORT);
    // These are the server, and the addresses to which DNAT has translated it.
    let mut servers = BTreeSet::from([SocketAddr::new(flow.server, flow.port.number)]);
    let mut own_ids = BTreeSet::new();

    let mut own_events = Vec::new();
    for event in events {
        if let Some(packet) = event.packet {
            // The kernel reuses an ID as soon as its packet is gone. A packet keeps its ID during DNAT, but
            // gets another one when it leaves a bridge.
            if sees_new_packets(&event.rule) {
                own_ids.remove(&event.id);
            }
            match packet.ends().filter(|_| packet.protocol == flow.port.protocol as u8) {
                Some([from, to])
                    if from == client && (servers.contains(&to) || own_ids.contains(&event.id)) =>
                {
                    servers.insert(to);
                    own_ids.insert(event.id)
                }
                Some([from, to]) if to == client && servers.contains(&from) => own_ids.insert(event.id),
                _ => own_ids.remove(&event.id),
            };
        }
        if own_ids.contains(&event.id) {
            own_events.push(event);
        }
    }
    own_events
}

fn is_reply(flow: &Flow, event: &TraceEvent) -> bool {
    event.packet.and_then(TracedPacket::ends).is_some_and(|[_, to]| to == SocketAddr::new(flow.client, PORT))
}

/// Returns the rule that has dropped the first of these packets. Network isolation is evaluated separately.
fn dropping_rule<'a>(events: &[&'a TraceEvent]) -> Option<&'a RuleId> {
    let is_foreign =
        |rule: &RuleId| ![ISOLATION, SERVICES].iter().any(|prefix| rule.table.starts_with(prefix));
    events.iter().find(|event| event.is_dropped && is_foreign(&event.rule)).map(|event| &event.rule)
}

fn verdict_of(rule: &Rule) -> Trace {
    // The program behind a queue may accept the packet.
    if rule.text.to_ascii_lowercase().contains("queue") {
        Trace::Suspected(rule.describe())
    } else {
        Trace::Dropped(rule.describe())
    }
}
