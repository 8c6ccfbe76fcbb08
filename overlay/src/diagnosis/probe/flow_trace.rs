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
            Ok(before) => self.legacy_suspect(&before).await.map(|rule| Trace::Suspected(describe(&rule))),
            Err(_) => Some(Trace::Untested("overlayd cannot read the rules of iptables-legacy".to_owned())),
        };

        for flow in flows {
            let mut packets =
                events.iter().filter_map(|event| event.packet).filter(|packet| belongs_to(&flow, *packet));
            let is_seen = packets.clone().next().is_some();
            // Only a reply shows that the way back is open, on which a rule may drop the tunnel's packets.
            let lacks_reply = flow.port.protocol == Protocol::Tcp
                && self.me.subnet.contains(flow.client)
                && !self.me.subnet.contains(flow.server)
                && network.contains(flow.server)
                && !packets.any(|packet| packet.ip == Some([flow.server, flow.client]));
            let result = match (dropping_rule(&flow, &events), &by_legacy) {
                (Some(id), _) => verdict_of(&rule_lookup::rule(id).await),
                (None, Some(result)) => result.clone(),
                (None, None) if is_seen && lacks_reply => {
                    Trace::Untested("no reply has arrived; `cli ping-mesh` tests the path".to_owned())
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

/// Returns whether a packet is one of the flow's test packets, or a reply to one.
fn belongs_to(&Flow { client, server, port }: &Flow, packet: TracedPacket) -> bool {
    let directions =
        [(Some([client, server]), [PORT, port.number]), (Some([server, client]), [port.number, PORT])];
    packet.protocol == port.protocol as u8 && directions.contains(&(packet.ip, packet.ports))
}

/// Returns the rule that has dropped the first of the flow's packets. Network isolation is evaluated
/// separately.
fn dropping_rule<'a>(flow: &Flow, events: &'a [TraceEvent]) -> Option<&'a RuleId> {
    // The kernel reuses an ID as soon as its packet is gone.
    let mut is_ours = BTreeMap::new();
    for event in events {
        if let Some(packet) = event.packet {
            is_ours.insert(event.id, belongs_to(flow, packet));
        }
        let is_foreign = ![ISOLATION, SERVICES].iter().any(|prefix| event.rule.table.starts_with(prefix));
        if event.is_dropped && is_foreign && is_ours.get(&event.id) == Some(&true) {
            return Some(&event.rule);
        }
    }
    None
}

fn verdict_of(rule: &Rule) -> Trace {
    // The program behind a queue may accept the packet.
    if rule.text.to_ascii_lowercase().contains("queue") {
        Trace::Suspected(describe(rule))
    } else {
        Trace::Dropped(describe(rule))
    }
}

fn describe(Rule { program, family, table, chain, text, .. }: &Rule) -> String {
    if *program == "nft" {
        return format!("the nftables rule `{text}` in table {family} {table}, chain {chain}");
    }
    format!("the {program} rule `{chain} {text}` in table {table}")
}
