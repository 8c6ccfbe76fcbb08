//! Decides what happens to the first packets of a connection that the rules deny. A new container can send
//! before its address is known, so such packets wait until both ends are identified. This module performs no
//! I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use etherparse::{LaxNetSlice, LaxSlicedPacket};
use overlay_api::wire::mesh::reach::{Port, Protocol, Side};
use overlay_types::Subnet;

use super::refusals::ByAddress;
use super::rules::{Id, Rules};
use super::stale_flows::StaleFlows;
use crate::host::kernel::bridge_endpoints::BridgeEndpoints;
use crate::host::kernel::packet_queue::{QueuedPacket, Verdict};

/// How long a packet waits at most.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(5);
/// How long after a change of the rules a packet can arrive that the previous rules have denied.
const MAX_ARRIVAL_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of waiting packets. Half of the places are reserved for unidentified clients.
const MAX_PACKETS: usize = 1024;
/// The maximum number of waiting packets from one client, so that it cannot crowd out the others.
const MAX_PACKETS_PER_CLIENT: usize = 128;

/// The maximum number of addresses whose refusals are counted until the metrics are read.
const MAX_COUNTED_ADDRESSES: usize = 4096;

/// What this host currently knows about addresses.
pub(super) struct Knowledge<'a> {
    /// The rules that are in the kernel.
    pub rules: &'a Rules,
    pub networks: &'a [Subnet],
    pub endpoints: &'a BridgeEndpoints,
    pub stale_flows: &'a StaleFlows,
}

impl Knowledge<'_> {
    /// Returns whether a container can have the address. The first two of each subnet belong to its host.
    fn is_assignable(&self, address: IpAddr) -> bool {
        self.networks.iter().zip(&self.rules.own).filter(|(network, _)| network.contains(address)).any(
            |(_, own)| {
                Subnet::containing(address, own.len()).is_some_and(|subnet| address > subnet.first_host())
            },
        )
    }
}

#[derive(Debug)]
struct Packet {
    id: u32,
    bridge_port: Option<u32>,
    client: IpAddr,
    server: IpAddr,
    /// The destination port, or `None` for a protocol such as ICMP.
    port: Option<Port>,
    /// Whether it is a TCP segment with the ACK flag, which belongs to an older connection.
    is_acknowledgement: bool,
    /// The first known owners of the client's and the server's address.
    owners: [Option<Id>; 2],
    /// The end of the wait, or `None` for a packet that has just arrived.
    deadline: Option<Instant>,
}

impl Packet {
    fn parse(queued: &QueuedPacket) -> Option<Self> {
        let net = LaxSlicedPacket::from_ip(&queued.headers).ok()?.net?;
        let (client, server) = match &net {
            LaxNetSlice::Ipv4(ip) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            LaxNetSlice::Ipv6(ip) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            LaxNetSlice::Arp(_) => return None,
        };
        let transport = net.ip_payload_ref()?;
        let protocol = Protocol::from_number(transport.ip_number.0);
        // TCP, UDP and SCTP all have the destination port at this offset.
        let number =
            transport.payload.first_chunk().map(|&[_, _, high, low]| u16::from_be_bytes([high, low]));
        let port = protocol.zip(number).map(|(protocol, number)| Port { protocol, number });
        let has_ack = transport.payload.get(13).is_some_and(|flags| flags & 0x10 != 0);
        let is_acknowledgement = protocol == Some(Protocol::Tcp) && has_ack;
        let QueuedPacket { id, bridge_port, .. } = *queued;
        Some(Self {
            id,
            bridge_port,
            client,
            server,
            port,
            is_acknowledgement,
            owners: [None; 2],
            deadline: None,
        })
    }

    fn denying_side(&self, rules: &Rules) -> Option<Side> {
        rules.denying_side(self.client, self.server, self.port)
    }

    /// Returns the verdict, or `None` if the packet has to wait.
    fn decide(&mut self, known: &Knowledge<'_>, are_rules_new: bool) -> Option<Verdict> {
        let ends = [self.client, self.server];
        let mut is_identified = true;
        for (address, first_owner) in ends.into_iter().zip(&mut self.owners) {
            let owner = known.rules.certain_owner(address);
            // The packet must not pass with the permissions of the address's next owner.
            if first_owner.is_some() && *first_owner != owner {
                return Some(Verdict::Drop);
            }
            *first_owner = owner;
            is_identified &= owner.is_some() || !known.is_assignable(address);
        }
        if self.denying_side(known.rules).is_none() {
            // The kernel has denied the packet with these same rules, so repeating it would cause a loop.
            if self.deadline.is_none() && !are_rules_new {
                return Some(Verdict::Drop);
            }
            // The clean-up after an address's previous owner would delete the new flow's conntrack entry too.
            let is_tcp = self.port.is_some_and(|port| port.protocol == Protocol::Tcp);
            if !is_tcp && ends.into_iter().any(|address| known.stale_flows.awaits_search(address)) {
                return None;
            }
        } else if !is_identified {
            return None;
        } else if self.deadline.is_none() {
            return Some(Verdict::Drop);
        }
        // A denied packet that has waited is repeated as well, so that the rules can answer with a TCP reset.
        Some(if self.may_be_spoofed(known) { Verdict::Drop } else { Verdict::Repeat })
    }

    /// Any local container can send from an address that is not bound to a bridge port yet.
    fn may_be_spoofed(&self, known: &Knowledge<'_>) -> bool {
        let owner = known.endpoints.by_address.get(&self.client);
        known.rules.is_own(self.client)
            && !owner.zip(self.bridge_port).is_some_and(|(owner, port)| owner.port_indexes.contains(&port))
    }
}

/// The packets that wait for a verdict, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct PendingPackets {
    waiting: Vec<Packet>,
    pub rules_changed_at: Option<Instant>,
    /// The numbers of dropped packets that the ingress rules and the egress rules have denied.
    pub dropped: [u64; 2],
    /// The attempts to connect among them, since the metrics were last read.
    pub refused: ByAddress,
}

impl PendingPackets {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether a packet waits for a container on this host to be identified.
    pub(super) fn awaits_local_client(&self) -> bool {
        self.waiting.iter().any(|packet| packet.bridge_port.is_some() && packet.owners[0].is_none())
    }

    /// Adds the `arrived` packets, and returns the IDs and verdicts of all packets that need not wait any
    /// longer. `known` is `None` while this process has no rules in the kernel.
    pub(super) fn review(
        &mut self,
        arrived: &[QueuedPacket],
        known: Option<&Knowledge<'_>>,
        now: Instant,
    ) -> Vec<(u32, Verdict)> {
        let mut verdicts = Vec::new();
        let mut packets = std::mem::take(&mut self.waiting);
        for queued in arrived {
            match Packet::parse(queued) {
                Some(packet) => packets.push(packet),
                None => verdicts.push((queued.id, Verdict::Drop)),
            }
        }
        let are_rules_new = self.rules_changed_at.is_some_and(|at| now < at + MAX_ARRIVAL_DELAY);
        for mut packet in packets {
            let verdict = match known {
                Some(known) if packet.deadline.is_none_or(|deadline| now < deadline) => {
                    packet.decide(known, are_rules_new)
                }
                _ => Some(Verdict::Drop),
            };
            if verdict.is_none() && (packet.deadline.is_some() || self.has_room_for(&packet)) {
                packet.deadline.get_or_insert(now + MAX_WAIT);
                self.waiting.push(packet);
                continue;
            }
            let verdict = verdict.unwrap_or(Verdict::Drop);
            if verdict == Verdict::Drop {
                let side = known.and_then(|known| packet.denying_side(known.rules));
                self.dropped[usize::from(side == Some(Side::Egress))] += 1;
                if let Some(side) = side {
                    self.count_refusal(&packet, side);
                }
            }
            verdicts.push((packet.id, verdict));
        }
        verdicts
    }

    fn count_refusal(&mut self, packet: &Packet, side: Side) {
        let key = (side, if side == Side::Ingress { packet.server } else { packet.client });
        let has_room = self.refused.len() < MAX_COUNTED_ADDRESSES || self.refused.contains_key(&key);
        if has_room && !packet.is_acknowledgement {
            *self.refused.entry(key).or_default() += 1;
        }
    }

    fn has_room_for(&self, new: &Packet) -> bool {
        // A local client is recognized by its port, because it can choose any unassigned address.
        let sender = |packet: &Packet| packet.bridge_port.ok_or(packet.client);
        let capacity = if new.owners[0].is_some() { MAX_PACKETS / 2 } else { MAX_PACKETS };
        self.waiting.len() < capacity
            && self.waiting.iter().filter(|packet| sender(packet) == sender(new)).count()
                < MAX_PACKETS_PER_CLIENT
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeSet;
    use std::path::PathBuf;

    use etherparse::PacketBuilder;
    use overlay_api::containers::allow::Ports;

    use super::super::rules::{Peers, Policy};
    use super::*;
    use crate::host::kernel::bridge_endpoints::BridgeEndpoint;

    const SERVER: [u8; 4] = [10, 0, 1, 2];
    const LOCAL: [u8; 4] = [10, 0, 1, 3];
    const REMOTE: [u8; 4] = [10, 0, 2, 3];
    /// The bridge port of [`LOCAL`].
    const PORT: u32 = 7;

    struct Host {
        pending: PendingPackets,
        rules: Rules,
        now: Instant,
    }

    impl Host {
        /// Creates a host whose server allows a group of clients that is still empty.
        fn new() -> Self {
            let rules = Rules {
                own: vec!["10.0.1.0/24".parse().unwrap()],
                holders: [(SERVER.into(), 1)].into(),
                guards: [((Side::Ingress, SERVER.into()), vec![0])].into(),
                policies: vec![Policy { name: String::new(), allows: vec![(Peers::Group(0), Ports::All)] }],
                groups: [(0, BTreeSet::new())].into(),
                ..Rules::default()
            };
            Self { pending: PendingPackets::default(), rules, now: tokio::time::Instant::now().into_std() }
        }

        fn review(&mut self, arrived: &[QueuedPacket]) -> Vec<Verdict> {
            let mut endpoints = BridgeEndpoints::default();
            let endpoint = BridgeEndpoint { port_indexes: vec![PORT], ..BridgeEndpoint::default() };
            endpoints.by_address.insert(LOCAL.into(), endpoint);
            let known = Knowledge {
                rules: &self.rules,
                networks: &["10.0.0.0/16".parse().unwrap()],
                endpoints: &endpoints,
                stale_flows: &StaleFlows::new(PathBuf::new()),
            };
            self.pending
                .review(arrived, Some(&known), self.now)
                .into_iter()
                .map(|reviewed| reviewed.1)
                .collect()
        }

        fn send(&mut self, client: [u8; 4], bridge_port: Option<u32>) -> Vec<Verdict> {
            let mut headers = Vec::new();
            PacketBuilder::ipv4(client, SERVER, 64).udp(1, 53).write(&mut headers, &[0; 999]).unwrap();
            headers.truncate(256);
            self.review(&[QueuedPacket { id: 0, bridge_port, headers }])
        }

        fn identify(&mut self, client: [u8; 4], owner: Id, is_allowed: bool) -> Vec<Verdict> {
            self.rules.holders.insert(client.into(), owner);
            self.rules.groups.insert(0, is_allowed.then_some(client.into()).into_iter().collect());
            self.review(&[])
        }
    }

    #[test]
    fn only_packets_of_unidentified_containers_wait() {
        let mut host = Host::new();
        assert_eq!(host.send([10, 0, 2, 0], None), [Verdict::Drop]);
        assert_eq!(host.send([192, 0, 2, 1], None), [Verdict::Drop]);
        assert_eq!(host.send(REMOTE, None), []);
        assert_eq!(host.identify(REMOTE, 2, false), [Verdict::Repeat]);
        assert_eq!(host.send(REMOTE, None), [Verdict::Drop]);
        host.rules.unlisted.insert(REMOTE.into());
        assert_eq!(host.send(REMOTE, None), []);
        assert_eq!(host.pending.dropped, [3, 0]);
    }

    #[test]
    fn allowed_packet_is_repeated_only_if_older_rules_may_have_denied_it() {
        let mut host = Host::new();
        host.identify(REMOTE, 2, true);
        host.pending.rules_changed_at = Some(host.now);
        assert_eq!(host.send(REMOTE, None), [Verdict::Repeat]);
        host.now += MAX_ARRIVAL_DELAY;
        assert_eq!(host.send(REMOTE, None), [Verdict::Drop]);
    }

    #[test]
    fn packet_from_another_bridge_port_is_not_released() {
        let mut host = Host::new();
        for port in [Some(PORT + 1), None, Some(PORT)] {
            assert_eq!(host.send(LOCAL, port), []);
        }
        assert_eq!(host.identify(LOCAL, 2, true), [Verdict::Drop, Verdict::Drop, Verdict::Repeat]);
    }

    #[test]
    fn packet_is_not_released_for_the_next_owner_of_its_address() {
        let mut host = Host::new();
        host.rules.holders.clear();
        assert_eq!(host.send(REMOTE, None), []);
        assert_eq!(host.identify(REMOTE, 2, false), []);
        assert_eq!(host.identify(REMOTE, 3, true), [Verdict::Drop]);
    }

    #[test]
    fn waiting_is_bounded_in_number_and_time() {
        let mut host = Host::new();
        for last in 10..=250 {
            host.send([10, 0, 1, last], Some(PORT));
        }
        assert_eq!(host.pending.waiting.len(), MAX_PACKETS_PER_CLIENT);
        for last in (2..=250).cycle().take(MAX_PACKETS) {
            host.send([10, 0, 2, last], None);
        }
        host.now += MAX_WAIT;
        assert_eq!(host.review(&[]), [Verdict::Drop; MAX_PACKETS]);
    }
}
