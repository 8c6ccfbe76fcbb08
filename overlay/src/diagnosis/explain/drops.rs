//! Finds the firewall rules that dropped probes in an nftables trace, and classifies the dropped traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::wire::dns;
use overlay_api::wire::mesh::PORT;
use overlay_types::{Encapsulation, Family, Subnet};

use crate::diagnosis::flows::is_sample;
use crate::host::kernel::traced::{IP_IN_IP, RuleId, TCP, TraceEvent, TracedPacket, icmp};

/// A kind of dropped traffic. The variants are ordered so that the most fundamental for containers comes
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrafficKind {
    /// Tunnel packets from other hosts.
    TunnelIngress,
    /// Tunnel packets that this host sends.
    TunnelEgress,
    /// Packets between containers of different hosts.
    Containers,
    /// Packets from other hosts' containers to this particular container.
    Container(IpAddr),
    /// TCP between containers of different hosts, and nothing else.
    Tcp,
    /// ARP or neighbour discovery between the host and its containers.
    Arp,
    /// DNS queries from containers to this host.
    Dns,
    /// Echo probes to or from overlayd itself, through the tunnel. Containers do not depend on them.
    Echoes,
    /// The connections of overlayd itself to remote probe endpoints. Containers do not depend on them either.
    TcpProbes,
}

/// The properties of this host that are needed to classify traced packets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProbingHost {
    /// The overlay network. The host may be in a second overlay, whose probes are traced at the same time.
    pub(crate) network: Subnet,
    pub(crate) subnet: Subnet,
    /// The tunnel's encapsulation. `underlay` is the address family of its outer headers.
    pub(crate) encapsulation: Encapsulation,
    pub(crate) underlay: Family,
    /// The address of the probe endpoint, which emulates a container.
    pub(crate) endpoint: Option<IpAddr>,
}

impl ProbingHost {
    /// Classifies a packet. Returns `None` for irrelevant traffic, such as that of another overlay or address
    /// family.
    fn classify(&self, packet: &TracedPacket) -> Option<TrafficKind> {
        let Some([from, to]) = packet.ip else {
            return (packet.family == self.subnet.family()).then_some(TrafficKind::Arp);
        };
        let own = self.subnet.base();
        let is_tunnel = match self.encapsulation {
            Encapsulation::Udp(port) => packet.ports[1] == port,
            Encapsulation::IpInIp => packet.protocol == IP_IN_IP,
            Encapsulation::Direct => false,
        };
        if is_tunnel && packet.family == self.underlay {
            return Some(if packet.is_outgoing {
                TrafficKind::TunnelEgress
            } else {
                TrafficKind::TunnelIngress
            });
        }
        Some(match packet.protocol {
            _ if !self.network.contains(from) => return None,
            TCP if from == own && packet.ports[1] == PORT || to == own && packet.ports[0] == PORT => {
                TrafficKind::TcpProbes
            }
            // This is a remote container's reply to a probe, or a remote probe endpoint connecting to this
            // host itself. Containers depend on neither.
            protocol if [icmp(packet.family), TCP].contains(&protocol) && [from, to].contains(&own) => {
                return None;
            }
            TCP => TrafficKind::Tcp,
            _ if self.endpoint == Some(from) && packet.ports[1] == dns::PORT => TrafficKind::Dns,
            _ if from == own || to == own => TrafficKind::Echoes,
            _ if self.subnet.contains(to) && self.endpoint != Some(to) => TrafficKind::Container(to),
            _ => TrafficKind::Containers,
        })
    }
}

/// Returns the rules that dropped probes, each with the kinds of traffic that it dropped.
pub(crate) fn drops(host: &ProbingHost, events: &[TraceEvent]) -> BTreeMap<RuleId, BTreeSet<TrafficKind>> {
    let mut packets = BTreeMap::new();
    let mut watched = BTreeSet::new();
    let mut drops: BTreeMap<RuleId, BTreeSet<TrafficKind>> = BTreeMap::new();
    for event in events {
        if let Some(packet) = event.packet {
            packets.insert(event.id, packet);
        }
        let Some(packet) = packets.get(&event.id) else { continue };

        // `cli flows` traces the containers' own packets, which a rule may drop on purpose.
        let sender = packet.ends().map(|[from, _]| from);
        if is_sample(&event.rule) {
            watched.extend(sender.filter(|sender| Some(sender.ip()) != host.endpoint));
        }
        if event.is_dropped
            && !sender.is_some_and(|sender| watched.contains(&sender))
            && let Some(kind) = host.classify(packet)
        {
            drops.entry(event.rule.clone()).or_default().insert(kind);
        }
    }
    for kinds in drops.values_mut().filter(|kinds| kinds.contains(&TrafficKind::Containers)) {
        kinds.retain(|kind| !matches!(kind, TrafficKind::Container(_) | TrafficKind::Tcp));
    }
    drops
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ENDPOINT: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 5, 254));
    const CONTAINER: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 5, 2));
    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 6, 0));

    fn event(id: u32, packet: Option<([IpAddr; 2], [u16; 2])>, chain: &str, is_dropped: bool) -> TraceEvent {
        let packet = packet.map(|(ip, ports)| TracedPacket {
            is_outgoing: false,
            family: Family::of(ip[0]),
            ip: Some(ip),
            ports,
            protocol: 17,
        });
        let rule = RuleId { family: "ip", table: "filter".to_owned(), chain: chain.to_owned(), handle: None };
        TraceEvent { id, packet, rule, is_dropped }
    }

    fn drops_by_chain(events: &[TraceEvent]) -> Vec<(String, Vec<TrafficKind>)> {
        let [network, subnet] = ["172.17.0.0/16", "172.17.5.0/24"].map(|text| text.parse().unwrap());
        let host = ProbingHost {
            network,
            subnet,
            encapsulation: Encapsulation::Udp(8472),
            underlay: Family::V4,
            endpoint: Some(ENDPOINT),
        };
        let drops = drops(&host, events);
        drops.into_iter().map(|(rule, kinds)| (rule.chain, kinds.into_iter().collect())).collect()
    }

    #[test]
    fn tcp_to_the_host_itself_is_not_between_containers() {
        let tcp = |to: IpAddr| {
            let mut event = event(1, Some(([PEER, to], [50_000, 8473])), "any", true);
            event.packet.iter_mut().for_each(|packet| packet.protocol = TCP);
            drops_by_chain(&[event]).len()
        };
        assert_eq!((tcp([172, 17, 5, 0].into()), tcp(ENDPOINT)), (0, 1));
    }

    #[test]
    fn a_drop_belongs_to_the_packet_that_was_traced_before() {
        let to_endpoint = Some(([PEER, ENDPOINT], [8473, 50_000]));
        let to_container = Some(([PEER, CONTAINER], [8473, 50_000]));
        let tunnel = Some(([[10, 0, 0, 6].into(), [10, 0, 0, 5].into()], [40_000, 8472]));
        let events = [
            event(1, tunnel, "PREROUTING", false),
            event(2, to_container, "PREROUTING", false),
            event(1, None, "INPUT", true),
            event(2, None, "own", true),
            event(3, to_endpoint, "FORWARD", true),
            event(4, to_container, "FORWARD", true),
            event(5, None, "lost its beginning", true),
            event(
                6,
                Some(([[10, 9, 6, 0].into(), [10, 9, 5, 2].into()], [8473, 1])),
                "another overlay",
                true,
            ),
            event(
                7,
                Some((["fd99::6", "fd99::5"].map(|ip| ip.parse().unwrap()), [40_000, 8472])),
                "IPv6",
                true,
            ),
        ];
        let expected = [
            ("FORWARD".to_owned(), vec![TrafficKind::Containers]),
            ("INPUT".to_owned(), vec![TrafficKind::TunnelIngress]),
            ("own".to_owned(), vec![TrafficKind::Container(CONTAINER)]),
        ];
        assert_eq!(drops_by_chain(&events), expected);
        assert_eq!(drops_by_chain(&events[..3])[0].1, [TrafficKind::TunnelIngress]);
    }
}
