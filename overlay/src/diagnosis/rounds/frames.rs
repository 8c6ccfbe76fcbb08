//! The frames of the stand-in: a container that overlayd is itself for the time of a request, at a port of the bridge.
//!
//! Its packets take the way of every container's: through the bridge, the host's routing and packet filter, the tunnel,
//! and the same on the other host. Echoes between stand-ins are those of [`Echo`], to UDP port [`PORT`] from one of the
//! request's own ([`ports`]), with the DF bit in IPv4, followed by zeros up to the length that is to be tried. Their `sequence` is the
//! length of the IP packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, Icmpv4Type, Icmpv6Slice, Icmpv6Type, IpHeaders, LaxIpSlice, NetSlice,
    PacketBuilder, PacketBuilderStep, SlicedPacket, TransportSlice,
};
use overlay_api::wire::mesh::{ECHO_BYTES, Echo, PORT, ip_header_bytes, probe_address};
use overlay_types::{Family, Subnet, ipv4, ipv6, number};

const BROADCAST: [u8; 6] = [0xff; 6];
/// The TTL that containers send with.
pub(super) const HOPS: u8 = 64;
/// The groups of all stations of a link and of its routers, and the first of those in which each station hears questions for its address
/// (RFC 4291 section 2.7.1).
const ALL_STATIONS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const ASKED: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);

/// The least length of an echo's IP packet: the headers of IP and UDP, and the datagram.
pub(crate) fn least(family: Family) -> u16 {
    const _: () = assert!(ECHO_BYTES == 24);
    ip_header_bytes(family) + 8 + 24
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StandInAddress {
    /// On the overlay.
    pub ip: IpAddr,
    /// On the bridge.
    pub mac: [u8; 6],
}

/// What a frame means for a stand-in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FrameMeaning {
    /// Somebody asks for its hardware address.
    Question { answer: Vec<u8> },
    /// Another station has its IP address.
    Duplicate,
    /// An echo request or reply.
    Echo {
        from: IpAddr,
        echo: Echo,
        /// The length of its IP packet.
        length: u16,
    },
    /// A router says that a packet was too long. Containers then send shorter ones, so that nothing is lost.
    TooLong { to: IpAddr, length: u16 },
}

impl StandInAddress {
    /// The stand-in of a subnet: the last host address, which container runtimes give away last. `None` if there are too
    /// few addresses. The hardware address is the one that dockerd would make of it, so that neighbour entries that are
    /// left behind are right for a container that gets the address later.
    pub(crate) fn of(subnet: Subnet) -> Option<Self> {
        let ip = probe_address(subnet)?;
        let [.., a, b, c, d] = number(ip).to_be_bytes();
        // A bridge has a stand-in for each family.
        let maker = if ip.is_ipv4() { 0x42 } else { 0x46 };
        Some(Self { ip, mac: [0x02, maker, a, b, c, d] })
    }

    /// Asks who has the address, without claiming it (RFC 5227 section 2.1.1, RFC 4862 section 5.4.2).
    pub(crate) fn question(&self) -> Vec<u8> {
        let IpAddr::V6(own) = self.ip else { return self.arp([Ipv4Addr::UNSPECIFIED, ipv4(self.ip)], None) };
        let group = Ipv6Addr::from_bits(ASKED.to_bits() | own.to_bits() & 0xff_ffff);
        self.discovery([Ipv6Addr::UNSPECIFIED, group], None, Icmpv6Type::NeighborSolicitation, &own.octets())
    }

    /// Tells the host that it has the address (RFC 5227 section 2.3). A host that has asked for it in vain would ask again
    /// only after a second.
    ///
    /// In IPv6 it asks for routers, which note who asks (RFC 4861 section 6.2.6). That works at once also at a bridge without containers,
    /// whose own addresses the kernel uses only a second or two after the first port has come.
    pub(crate) fn announcement(&self) -> Vec<u8> {
        match self.ip {
            IpAddr::V4(own) => self.arp([own, own], None),
            IpAddr::V6(own) => {
                let option = [&[1, 1][..], &self.mac].concat();
                self.discovery([own, ALL_ROUTERS], None, Icmpv6Type::RouterSolicitation, &option)
            }
        }
    }

    /// A message of neighbour discovery (RFC 4861), to the station with this hardware address or else to a group.
    fn discovery(
        &self,
        [from, to]: [Ipv6Addr; 2],
        mac: Option<[u8; 6]>,
        kind: Icmpv6Type,
        body: &[u8],
    ) -> Vec<u8> {
        let [.., a, b, c, d] = to.octets();
        let packet = PacketBuilder::ethernet2(self.mac, mac.unwrap_or([0x33, 0x33, a, b, c, d]));
        let mut frame = Vec::new();
        // Writing to a vector does not fail. The most hops show that no router was on the way.
        let _ = packet.ipv6(from.octets(), to.octets(), u8::MAX).icmpv6(kind).write(&mut frame, body);
        frame
    }

    /// The headers of a packet to `to`, by way of the bridge.
    fn packet(&self, bridge: [u8; 6], to: IpAddr, hops: u8) -> PacketBuilderStep<IpHeaders> {
        let frame = PacketBuilder::ethernet2(self.mac, bridge);
        match self.ip {
            IpAddr::V4(own) => frame.ipv4(own.octets(), ipv4(to).octets(), hops),
            IpAddr::V6(own) => frame.ipv6(own.octets(), ipv6(to).octets(), hops),
        }
    }

    /// A message of ARP: an answer to the station with this hardware address, or else a question to all.
    fn arp(&self, [from, to]: [Ipv4Addr; 2], mac: Option<[u8; 6]>) -> Vec<u8> {
        let packet = ArpEthIpv4Packet {
            operation: if mac.is_some() { ArpOperation::REPLY } else { ArpOperation::REQUEST },
            sender_mac: self.mac,
            sender_ipv4: from.octets(),
            target_mac: mac.unwrap_or_default(),
            target_ipv4: to.octets(),
        };
        let mut frame = Vec::new();
        // Writing to a vector does not fail.
        let _ =
            PacketBuilder::ethernet2(self.mac, mac.unwrap_or(BROADCAST)).arp(packet.into()).write(&mut frame);
        frame
    }

    /// An echo to another stand-in in an IP packet of `length` bytes, [`least`] or more, by way of the bridge.
    pub(crate) fn echo(&self, bridge: [u8; 6], to: IpAddr, echo: &Echo, length: u16) -> Vec<u8> {
        self.echo_with_ttl(bridge, to, echo, length, HOPS)
    }

    /// The same with a TTL of `hops`.
    pub(crate) fn echo_with_ttl(
        &self,
        bridge: [u8; 6],
        to: IpAddr,
        echo: &Echo,
        length: u16,
        hops: u8,
    ) -> Vec<u8> {
        let mut payload = echo.encode().to_vec();
        payload.resize(ECHO_BYTES + usize::from(length.saturating_sub(least(Family::of(to)))), 0);
        let (source, destination) = ports(echo);
        let packet = self.packet(bridge, to, hops).udp(source, destination);
        let mut frame = Vec::with_capacity(packet.size(payload.len()));
        // The one error there can be is a payload that is too long, which a u16 cannot say.
        let _ = packet.write(&mut frame, &payload);
        frame
    }

    /// The beginning of a TCP connection to the port of the echoes at another host, by way of the bridge. Nobody listens there, and the host
    /// says so.
    pub(crate) fn connect(&self, bridge: [u8; 6], to: IpAddr, port: u16) -> Vec<u8> {
        let packet = self.packet(bridge, to, HOPS).tcp(port, PORT, 1, u16::MAX).syn();
        let mut frame = Vec::new();
        // Writing to a vector does not fail.
        let _ = packet.write(&mut frame, &[]);
        frame
    }

    /// What a frame from the bridge means; `None` if nothing.
    pub(crate) fn hear(&self, frame: &[u8]) -> Option<FrameMeaning> {
        let packet = SlicedPacket::from_ethernet(frame).ok()?;
        let (from, to, length): (IpAddr, IpAddr, u16) = match packet.net? {
            NetSlice::Arp(packet) => return self.asked(&packet.to_packet().try_eth_ipv4().ok()?),
            NetSlice::Ipv4(ip) => {
                let header = ip.header();
                (header.source_addr().into(), header.destination_addr().into(), header.total_len())
            }
            NetSlice::Ipv6(ip) => {
                let header = ip.header();
                let length = header.payload_length().checked_add(ip_header_bytes(Family::V6))?;
                (header.source_addr().into(), header.destination_addr().into(), length)
            }
        };
        match packet.transport? {
            TransportSlice::Udp(udp) => {
                let (datagram, padding) = udp.payload().split_at_checked(ECHO_BYTES)?;
                let is_ours = to == self.ip && padding.iter().all(|byte| *byte == 0);
                let echo = Echo::decode(datagram).filter(|echo| {
                    is_ours
                        && (udp.source_port(), udp.destination_port()) == ports(echo)
                        && echo.sequence == u32::from(length)
                });
                echo.map(|echo| FrameMeaning::Echo { from, echo, length })
            }
            TransportSlice::Icmpv4(icmp) => {
                use DestUnreachableHeader::FragmentationNeeded;
                let is_it = matches!(
                    icmp.icmp_type(),
                    Icmpv4Type::DestinationUnreachable(FragmentationNeeded { .. })
                );
                too_long(icmp.payload()).filter(|_| is_it && to == self.ip)
            }
            TransportSlice::Icmpv6(icmp) if matches!(icmp.icmp_type(), Icmpv6Type::PacketTooBig { .. }) => {
                too_long(icmp.payload()).filter(|_| to == self.ip)
            }
            // The sender's hardware address follows the receiver's.
            TransportSlice::Icmpv6(icmp) => {
                self.discovered(&icmp, ipv6(from), *frame.get(6..)?.first_chunk()?)
            }
            _ => None,
        }
    }

    /// What a message of neighbour discovery means, given the addresses of its sender.
    fn discovered(&self, icmp: &Icmpv6Slice<'_>, from: Ipv6Addr, mac: [u8; 6]) -> Option<FrameMeaning> {
        let IpAddr::V6(own) = self.ip else { return None };
        if !icmp.payload().starts_with(&own.octets()) {
            return None;
        }
        match icmp.icmp_type() {
            Icmpv6Type::NeighborAdvertisement(_) => (mac != self.mac).then_some(FrameMeaning::Duplicate),
            Icmpv6Type::NeighborSolicitation => {
                // Whoever wants the address has none to be answered at.
                let solicited = !from.is_unspecified();
                let (to, mac) = if solicited { (from, Some(mac)) } else { (ALL_STATIONS, None) };
                let kind = NeighborAdvertisementHeader { router: false, solicited, r#override: true };
                let body = [&own.octets()[..], &[2, 1], &self.mac].concat();
                let answer = self.discovery([own, to], mac, Icmpv6Type::NeighborAdvertisement(kind), &body);
                Some(FrameMeaning::Question { answer })
            }
            _ => None,
        }
    }

    fn asked(&self, packet: &ArpEthIpv4Packet) -> Option<FrameMeaning> {
        let IpAddr::V4(own) = self.ip else { return None };
        if packet.sender_ipv4 == own.octets() {
            return (packet.sender_mac != self.mac).then_some(FrameMeaning::Duplicate);
        }
        // Probes are answered too: whoever wants the address has to know that it is taken.
        let is_question = packet.operation == ArpOperation::REQUEST && packet.target_ipv4 == own.octets();
        let answer = || self.arp([own, packet.sender_ipv4.into()], Some(packet.sender_mac));
        is_question.then(|| FrameMeaning::Question { answer: answer() })
    }
}

/// The ports that an echo goes from and to. Each request has a port of its own, as each connection of a container has: to a
/// packet filter that lets only answers through, echoes between the same two ports would be answers to those of the other
/// host, and to those of the last minutes.
fn ports(echo: &Echo) -> (u16, u16) {
    let [.., high, low] = echo.id.to_be_bytes();
    // One of the ports for that purpose (RFC 6335 section 6).
    let own = u16::from_be_bytes([high, low]) | 0xc000;
    if echo.reply { (PORT, own) } else { (own, PORT) }
}

/// What it means that a packet was too long, given its beginning, which the error quotes (RFC 792, RFC 4443 section 3.2).
fn too_long(quoted: &[u8]) -> Option<FrameMeaning> {
    let packet = LaxIpSlice::from_slice(quoted).ok()?.0;
    let length = match &packet {
        LaxIpSlice::Ipv4(ip) => ip.header().total_len(),
        LaxIpSlice::Ipv6(ip) => ip.header().payload_length().checked_add(ip_header_bytes(Family::V6))?,
    };
    Some(FrameMeaning::TooLong { to: packet.destination_addr(), length })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_api::runtimes::slices::{Runtimes, Slices};
    use proptest::prelude::*;

    use super::*;

    const BRIDGE: [u8; 6] = [2, 0, 0, 0, 0, 1];

    const LEAST: u16 = 52;

    fn station(third: u8) -> StandInAddress {
        of(Family::V4, third)
    }

    fn of(family: Family, number: u8) -> StandInAddress {
        let subnet = match family {
            Family::V4 => format!("172.17.{number}.0/24"),
            Family::V6 => format!("fd00:17:0:{number}::/64"),
        };
        StandInAddress::of(subnet.parse().unwrap()).unwrap()
    }

    #[test]
    fn the_last_host_address_stands_in() {
        assert_eq!(
            station(5),
            StandInAddress { ip: [172, 17, 5, 254].into(), mac: [2, 0x42, 172, 17, 5, 254] }
        );
        assert_eq!(StandInAddress::of("10.0.0.0/30".parse().unwrap()), None);
        assert_eq!(of(Family::V6, 5).ip.to_string(), "fd00:17:0:5:ffff:ffff:ffff:fffe");
    }

    #[test]
    fn an_echo_arrives_with_its_length_at_whom_it_is_for() {
        for family in Family::ALL {
            let (here, there) = (of(family, 5), of(family, 6));
            for length in [least(family), 576, 1450] {
                let echo = Echo { reply: false, id: 7, sequence: u32::from(length) };
                let frame = here.echo(BRIDGE, there.ip, &echo, length);
                assert_eq!(frame.len(), usize::from(length) + 14);
                assert!(family == Family::V6 || frame[20] & 0x40 == 0x40, "the DF bit");
                assert_eq!(there.hear(&frame), Some(FrameMeaning::Echo { from: here.ip, echo, length }));
                assert_eq!(of(family, 7).hear(&frame), None);
                let other = Echo { sequence: 9, ..echo };
                assert_eq!(there.hear(&here.echo(BRIDGE, there.ip, &other, length)), None, "another length");
            }
        }
    }

    #[test]
    fn no_echo_is_an_answer_to_another_for_a_packet_filter() {
        let (here, there) = (station(5), station(6));
        let ports = |from: StandInAddress, to: StandInAddress, echo: Echo| {
            let frame = from.echo(BRIDGE, to.ip, &echo, LEAST);
            assert_eq!(to.hear(&frame), Some(FrameMeaning::Echo { from: from.ip, echo, length: LEAST }));
            (u16::from_be_bytes([frame[34], frame[35]]), u16::from_be_bytes([frame[36], frame[37]]))
        };
        let echo = Echo { reply: false, id: 7, sequence: u32::from(LEAST) };
        let (own, port) = ports(here, there, echo);
        assert_eq!(port, PORT);
        assert_eq!(ports(there, here, Echo { reply: true, ..echo }), (port, own), "its answer");
        assert_ne!(ports(there, here, echo), (port, own), "the other host's echo");
        assert_ne!(ports(here, there, Echo { id: 8, ..echo }), (own, port), "the next request's");
    }

    #[test]
    fn questions_are_answered_and_twins_noticed() {
        for (family, to) in [(Family::V4, BRIDGE), (Family::V6, [0x33, 0x33, 0, 0, 0, 1])] {
            let here = of(family, 5);
            let asker = StandInAddress { ip: here.ip, mac: BRIDGE };
            let Some(FrameMeaning::Question { answer }) = here.hear(&asker.question()) else {
                panic!("no answer")
            };
            assert_eq!((&answer[..6], &answer[6..12]), (&to[..], &here.mac[..]));
            assert_eq!(asker.hear(&answer), Some(FrameMeaning::Duplicate));
            assert_eq!(here.hear(&answer), None, "our own answer");
            assert_eq!(here.hear(&of(family, 6).question()), None, "a question for another");
        }
        let asker = StandInAddress { mac: BRIDGE, ..station(5) };
        assert_eq!(asker.hear(&station(5).announcement()), Some(FrameMeaning::Duplicate));
    }

    #[test]
    fn a_router_says_which_packet_was_too_long() {
        let (here, there) = (station(5), station(6));
        let echo = Echo { reply: false, id: 7, sequence: 1450 };
        let packet = &here.echo(BRIDGE, there.ip, &echo, 1450)[14..42];
        let error = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1400 };
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(BRIDGE, here.mac)
            .ipv4([172, 17, 5, 1], ipv4(here.ip).octets(), 64)
            .icmpv4(Icmpv4Type::DestinationUnreachable(error))
            .write(&mut frame, packet)
            .unwrap();
        assert_eq!(here.hear(&frame), Some(FrameMeaning::TooLong { to: there.ip, length: 1450 }));

        let (here, there) = (of(Family::V6, 5), of(Family::V6, 6));
        let packet = &here.echo(BRIDGE, there.ip, &echo, 1450)[14..1246];
        let router = StandInAddress { ip: "fd00:17:0:5::1".parse().unwrap(), mac: BRIDGE };
        let mut frame = Vec::new();
        let error = router.packet(here.mac, here.ip, HOPS).icmpv6(Icmpv6Type::PacketTooBig { mtu: 1400 });
        error.write(&mut frame, packet).unwrap();
        assert_eq!(here.hear(&frame), Some(FrameMeaning::TooLong { to: there.ip, length: 1450 }));
    }

    proptest! {
        #[test]
        fn noise_means_nothing(bytes in prop::collection::vec(any::<u8>(), 0..128)) {
            let is_echo = matches!(station(5).hear(&bytes), Some(FrameMeaning::Echo { .. }));
            prop_assert!(!is_echo);
        }
    }

    #[test]
    fn the_probe_address_is_above_the_fixed_addresses_of_containers() {
        let subnet = "10.1.9.0/24".parse().unwrap();
        let slice = Slices::of(subnet, Runtimes { docker: true, podman: true }).unwrap().docker.unwrap();
        assert!(StandInAddress::of(subnet).unwrap().ip > slice.fixed_range()[1]);
    }
}
