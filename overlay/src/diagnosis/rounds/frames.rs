//! Builds and parses the Ethernet frames of the probe endpoint, a container that overlayd emulates on the
//! bridge during a diagnostic request. This module performs no I/O.
//!
//! The endpoint's packets take the same path as a real container's: the bridge, the host's routing and
//! firewall, the tunnel, and the reverse on the other host.
//!
//! A probe is an [`Echo`], padded with zeros to the size under test, with the DF bit set in IPv4. It goes to
//! UDP port [`PORT`] from a source port specific to the request ([`ports`]). Its `sequence` field holds the
//! length of the IP packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, Icmpv4Type, Icmpv6Slice, Icmpv6Type, IpHeaders, LaxIpSlice, NetSlice,
    PacketBuilder, PacketBuilderStep, SlicedPacket, TcpHeader, TcpSlice, TransportSlice,
};
use overlay_api::wire::dns;
use overlay_api::wire::mesh::{ECHO_BYTES, Echo, PORT, ip_header_bytes, probe_address};
use overlay_types::{Family, Subnet, ipv4, ipv6, number};

use super::tcp_sink::Segment;

const BROADCAST: [u8; 6] = [0xff; 6];
/// The TTL that containers send with.
pub(super) const DEFAULT_TTL: u8 = 64;
/// The all-nodes and all-routers multicast groups, and the solicited-node prefix (RFC 4291 section 2.7.1).
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const SOLICITED_NODE_PREFIX: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);

/// Returns the minimum length of an echo's IP packet: the IP and UDP headers plus the unpadded echo.
pub(crate) fn min_packet_length(family: Family) -> u16 {
    const _: () = assert!(ECHO_BYTES == 24);
    ip_header_bytes(family) + 8 + 24
}

/// Returns the largest TCP payload that fits into a packet of `mtu` bytes.
pub(crate) fn max_segment_size(family: Family, mtu: u16) -> u16 {
    const TCP_HEADER_BYTES: u16 = 20;
    mtu.saturating_sub(ip_header_bytes(family) + TCP_HEADER_BYTES)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EndpointAddress {
    /// The probe endpoint's overlay address.
    pub ip: IpAddr,
    /// The probe endpoint's MAC address on the bridge.
    pub mac: [u8; 6],
}

/// A received frame that is relevant to the probe endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReceivedFrame {
    /// An ARP request or neighbour solicitation for the endpoint's address, with the reply to send.
    Solicitation { answer: Vec<u8> },
    /// Another device on the bridge uses the endpoint's IP address.
    Duplicate,
    /// An echo request or reply.
    Echo {
        from: IpAddr,
        echo: Echo,
        /// The length of its IP packet.
        length: u16,
    },
    /// A TCP segment for the probe port.
    Tcp(Segment),
    /// A DNS server's reply to the query from this port.
    DnsReply { port: u16 },
    /// An ICMP error that reports a packet as too big. Containers then send smaller packets, so nothing is
    /// lost.
    PacketTooBig { to: IpAddr, length: u16 },
}

impl EndpointAddress {
    /// Returns the addresses of a subnet's probe endpoint, or `None` if the subnet is too small.
    ///
    /// The IP address is the last host address, which container runtimes assign last. The MAC address is
    /// derived from it as dockerd does, so that leftover neighbour entries are correct for a container that
    /// gets the address later.
    pub(crate) fn for_subnet(subnet: Subnet) -> Option<Self> {
        let ip = probe_address(subnet)?;
        let [.., a, b, c, d] = number(ip).to_be_bytes();
        // A bridge has one endpoint for each address family, and their MAC addresses must differ.
        let family_byte = if ip.is_ipv4() { 0x42 } else { 0x46 };
        Some(Self { ip, mac: [0x02, family_byte, a, b, c, d] })
    }

    /// Builds a probe for duplicate address detection (RFC 5227 section 2.1.1, RFC 4862 section 5.4.2).
    pub(crate) fn dad_probe(&self) -> Vec<u8> {
        let IpAddr::V6(own) = self.ip else { return self.arp([Ipv4Addr::UNSPECIFIED, ipv4(self.ip)], None) };
        let group = Ipv6Addr::from_bits(SOLICITED_NODE_PREFIX.to_bits() | own.to_bits() & 0xff_ffff);
        self.discovery([Ipv6Addr::UNSPECIFIED, group], None, Icmpv6Type::NeighborSolicitation, &own.octets())
    }

    /// Builds a frame that announces the address to the host (RFC 5227 section 2.3). After a failed lookup,
    /// the host would otherwise retry only a second later.
    ///
    /// In IPv6 this is a router solicitation, whose sender a router adds to its neighbour cache (RFC 4861
    /// section 6.2.6). That works immediately even on a bridge without containers, whose own addresses become
    /// usable only a second or two after the first port is added.
    pub(crate) fn announcement(&self) -> Vec<u8> {
        match self.ip {
            IpAddr::V4(own) => self.arp([own, own], None),
            IpAddr::V6(own) => {
                // This is the source link-layer address option: type 1, with a length of one 8-byte unit.
                let option = [&[1, 1][..], &self.mac].concat();
                self.discovery([own, ALL_ROUTERS], None, Icmpv6Type::RouterSolicitation, &option)
            }
        }
    }

    /// Builds a neighbour discovery message (RFC 4861). It is unicast to `mac`, or multicast if that is
    /// `None`.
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
        // Writing to a vector does not fail. The hop limit of 255 proves that no router has forwarded the
        // packet.
        let _ = packet.ipv6(from.octets(), to.octets(), u8::MAX).icmpv6(kind).write(&mut frame, body);
        frame
    }

    /// Builds the Ethernet and IP headers of a packet to `to`, with the bridge as the gateway.
    fn packet(&self, bridge: [u8; 6], to: IpAddr, ttl: u8) -> PacketBuilderStep<IpHeaders> {
        let frame = PacketBuilder::ethernet2(self.mac, bridge);
        match self.ip {
            IpAddr::V4(own) => frame.ipv4(own.octets(), ipv4(to).octets(), ttl),
            IpAddr::V6(own) => frame.ipv6(own.octets(), ipv6(to).octets(), ttl),
        }
    }

    /// Builds an ARP reply to `mac`, or a broadcast request if that is `None`.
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

    /// Builds an echo with the bridge as the gateway. Its IP packet has `length` bytes, but at least
    /// [`min_packet_length`].
    pub(crate) fn echo(&self, bridge: [u8; 6], to: IpAddr, echo: &Echo, length: u16) -> Vec<u8> {
        self.echo_with_ttl(bridge, to, echo, length, DEFAULT_TTL)
    }

    /// Builds an echo like [`Self::echo`], with the given TTL.
    pub(crate) fn echo_with_ttl(
        &self,
        bridge: [u8; 6],
        to: IpAddr,
        echo: &Echo,
        length: u16,
        ttl: u8,
    ) -> Vec<u8> {
        let mut payload = echo.encode().to_vec();
        payload.resize(ECHO_BYTES + usize::from(length.saturating_sub(min_packet_length(Family::of(to)))), 0);
        let (source, destination) = ports(echo);
        let packet = self.packet(bridge, to, ttl).udp(source, destination);
        let mut frame = Vec::with_capacity(packet.size(payload.len()));
        // Writing fails only for an oversized payload, which a `u16` length rules out.
        let _ = packet.write(&mut frame, &payload);
        frame
    }

    /// Builds a TCP SYN to the probe port of another host, with the bridge as the gateway. Nothing listens
    /// there, so the host replies with a reset.
    pub(crate) fn connect(&self, bridge: [u8; 6], to: IpAddr, port: u16) -> Vec<u8> {
        let packet = self.packet(bridge, to, DEFAULT_TTL).tcp(port, PORT, 1, u16::MAX).syn();
        let mut frame = Vec::new();
        // Writing to a vector does not fail.
        let _ = packet.write(&mut frame, &[]);
        frame
    }

    /// Builds a TCP SYN or an empty UDP datagram from the probe port, with the bridge as the gateway.
    pub(crate) fn first_packet(&self, bridge: [u8; 6], is_tcp: bool, to: SocketAddr, ttl: u8) -> Vec<u8> {
        let packet = self.packet(bridge, to.ip(), ttl);
        let mut frame = Vec::new();
        // Writing to a vector does not fail.
        let _ = if is_tcp {
            packet.tcp(PORT, to.port(), 1, u16::MAX).syn().write(&mut frame, &[])
        } else {
            packet.udp(PORT, to.port()).write(&mut frame, &[])
        };
        frame
    }

    /// Builds a TCP segment without a payload.
    pub(crate) fn tcp_reply(&self, bridge: [u8; 6], to: IpAddr, header: TcpHeader, ttl: u8) -> Vec<u8> {
        let mut frame = Vec::new();
        // Writing to a vector does not fail.
        let _ = self.packet(bridge, to, ttl).tcp_header(header).write(&mut frame, &[]);
        frame
    }

    /// Builds the datagram that carries a DNS query from this source port.
    pub(crate) fn dns_query(&self, bridge: [u8; 6], server: IpAddr, port: u16, query: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        // Writing to a vector does not fail.
        let _ = self.packet(bridge, server, DEFAULT_TTL).udp(port, dns::PORT).write(&mut frame, query);
        frame
    }

    /// Parses a frame from the bridge. Returns `None` if it is irrelevant to this endpoint.
    pub(crate) fn parse_frame(&self, frame: &[u8]) -> Option<ReceivedFrame> {
        let packet = SlicedPacket::from_ethernet(frame).ok()?;
        let (from, to, length): (IpAddr, IpAddr, u16) = match packet.net? {
            NetSlice::Arp(packet) => return self.parse_arp(&packet.to_packet().try_eth_ipv4().ok()?),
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
            TransportSlice::Udp(udp) if to == self.ip && udp.source_port() == dns::PORT => {
                Some(ReceivedFrame::DnsReply { port: udp.destination_port() })
            }
            TransportSlice::Udp(udp) => {
                let (datagram, padding) = udp.payload().split_at_checked(ECHO_BYTES)?;
                let is_ours = to == self.ip && padding.iter().all(|byte| *byte == 0);
                let echo = Echo::decode(datagram).filter(|echo| {
                    is_ours
                        && (udp.source_port(), udp.destination_port()) == ports(echo)
                        && echo.sequence == u32::from(length)
                });
                echo.map(|echo| ReceivedFrame::Echo { from, echo, length })
            }
            TransportSlice::Tcp(tcp) if to == self.ip && tcp.destination_port() == PORT => {
                self.parse_tcp(&tcp, from)
            }
            TransportSlice::Icmpv4(icmp) => {
                use DestUnreachableHeader::FragmentationNeeded;
                let is_too_big = matches!(
                    icmp.icmp_type(),
                    Icmpv4Type::DestinationUnreachable(FragmentationNeeded { .. })
                );
                parse_too_big(icmp.payload()).filter(|_| is_too_big && to == self.ip)
            }
            TransportSlice::Icmpv6(icmp) if matches!(icmp.icmp_type(), Icmpv6Type::PacketTooBig { .. }) => {
                parse_too_big(icmp.payload()).filter(|_| to == self.ip)
            }
            // The source MAC address is at offset 6 of the frame.
            TransportSlice::Icmpv6(icmp) => {
                self.parse_discovery(&icmp, ipv6(from), *frame.get(6..)?.first_chunk()?)
            }
            _ => None,
        }
    }

    /// Ignores a segment with a wrong checksum, as a container does. Faulty offloads produce such segments.
    fn parse_tcp(&self, tcp: &TcpSlice<'_>, from: IpAddr) -> Option<ReceivedFrame> {
        let checksum = match self.ip {
            IpAddr::V4(own) => tcp.calc_checksum_ipv4(ipv4(from).octets(), own.octets()),
            IpAddr::V6(own) => tcp.calc_checksum_ipv6(ipv6(from).octets(), own.octets()),
        };
        if checksum.ok()? != tcp.checksum() {
            return None;
        }

        Some(ReceivedFrame::Tcp(Segment {
            client: (from, tcp.source_port()).into(),
            header: tcp.to_header(),
            payload_bytes: tcp.payload().len().try_into().ok()?,
        }))
    }

    /// Interprets a neighbour discovery message, given its source IP and MAC addresses.
    fn parse_discovery(&self, icmp: &Icmpv6Slice<'_>, from: Ipv6Addr, mac: [u8; 6]) -> Option<ReceivedFrame> {
        let IpAddr::V6(own) = self.ip else { return None };
        if !icmp.payload().starts_with(&own.octets()) {
            return None;
        }
        match icmp.icmp_type() {
            Icmpv6Type::NeighborAdvertisement(_) => (mac != self.mac).then_some(ReceivedFrame::Duplicate),
            Icmpv6Type::NeighborSolicitation => {
                // A sender that runs duplicate address detection has no address yet, so reply by multicast.
                let solicited = !from.is_unspecified();
                let (to, mac) = if solicited { (from, Some(mac)) } else { (ALL_NODES, None) };
                let kind = NeighborAdvertisementHeader { router: false, solicited, r#override: true };
                // The target address is followed by the target link-layer address option (type 2, length 1).
                let body = [&own.octets()[..], &[2, 1], &self.mac].concat();
                let answer = self.discovery([own, to], mac, Icmpv6Type::NeighborAdvertisement(kind), &body);
                Some(ReceivedFrame::Solicitation { answer })
            }
            _ => None,
        }
    }

    fn parse_arp(&self, packet: &ArpEthIpv4Packet) -> Option<ReceivedFrame> {
        let IpAddr::V4(own) = self.ip else { return None };
        if packet.sender_ipv4 == own.octets() {
            return (packet.sender_mac != self.mac).then_some(ReceivedFrame::Duplicate);
        }
        // ARP probes are answered too, so that their sender learns that the address is taken.
        let is_request_for_us =
            packet.operation == ArpOperation::REQUEST && packet.target_ipv4 == own.octets();
        let answer = || self.arp([own, packet.sender_ipv4.into()], Some(packet.sender_mac));
        is_request_for_us.then(|| ReceivedFrame::Solicitation { answer: answer() })
    }
}

/// Returns an echo's source and destination ports.
///
/// Each request has its own source port, like a container's connection. With fixed ports, a stateful firewall
/// would accept echoes as replies to the other host's echoes, or to those of the last few minutes.
fn ports(echo: &Echo) -> (u16, u16) {
    let [.., high, low] = echo.id.to_be_bytes();
    // Use a port in the dynamic range (RFC 6335 section 6).
    let source_port = u16::from_be_bytes([high, low]) | 0xc000;
    if echo.reply { (PORT, source_port) } else { (source_port, PORT) }
}

/// Parses the start of the original packet, as quoted in a "packet too big" error (RFC 792, RFC 4443 section
/// 3.2).
fn parse_too_big(quoted: &[u8]) -> Option<ReceivedFrame> {
    let packet = LaxIpSlice::from_slice(quoted).ok()?.0;
    let length = match &packet {
        LaxIpSlice::Ipv4(ip) => ip.header().total_len(),
        LaxIpSlice::Ipv6(ip) => ip.header().payload_length().checked_add(ip_header_bytes(Family::V6))?,
    };
    Some(ReceivedFrame::PacketTooBig { to: packet.destination_addr(), length })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_api::runtimes::slices::{Runtimes, Slices};
    use proptest::prelude::*;

    use super::*;

    const BRIDGE: [u8; 6] = [2, 0, 0, 0, 0, 1];

    const MIN_LENGTH: u16 = 52;

    fn endpoint_v4(third: u8) -> EndpointAddress {
        endpoint(Family::V4, third)
    }

    fn endpoint(family: Family, number: u8) -> EndpointAddress {
        let subnet = match family {
            Family::V4 => format!("172.17.{number}.0/24"),
            Family::V6 => format!("fd00:17:0:{number}::/64"),
        };
        EndpointAddress::for_subnet(subnet.parse().unwrap()).unwrap()
    }

    #[test]
    fn endpoint_uses_the_last_host_address() {
        assert_eq!(
            endpoint_v4(5),
            EndpointAddress { ip: [172, 17, 5, 254].into(), mac: [2, 0x42, 172, 17, 5, 254] }
        );
        assert_eq!(EndpointAddress::for_subnet("10.0.0.0/30".parse().unwrap()), None);
        assert_eq!(endpoint(Family::V6, 5).ip.to_string(), "fd00:17:0:5:ffff:ffff:ffff:fffe");
    }

    #[test]
    fn echo_is_accepted_only_by_its_destination_and_with_its_length() {
        for family in Family::ALL {
            let here = endpoint(family, 5);
            let there = endpoint(family, 6);
            for length in [min_packet_length(family), 576, 1450] {
                let echo = Echo { reply: false, id: 7, sequence: u32::from(length) };
                let frame = here.echo(BRIDGE, there.ip, &echo, length);
                assert_eq!(frame.len(), usize::from(length) + 14);
                assert!(family == Family::V6 || frame[20] & 0x40 == 0x40, "the DF bit must be set");
                assert_eq!(
                    there.parse_frame(&frame),
                    Some(ReceivedFrame::Echo { from: here.ip, echo, length })
                );
                assert_eq!(endpoint(family, 7).parse_frame(&frame), None);
                let other = Echo { sequence: 9, ..echo };
                assert_eq!(
                    there.parse_frame(&here.echo(BRIDGE, there.ip, &other, length)),
                    None,
                    "an echo with the wrong length must be ignored"
                );
            }
        }
    }

    #[test]
    fn echo_requests_never_look_like_replies_to_a_stateful_firewall() {
        let here = endpoint_v4(5);
        let there = endpoint_v4(6);
        let ports = |from: EndpointAddress, to: EndpointAddress, echo: Echo| {
            let frame = from.echo(BRIDGE, to.ip, &echo, MIN_LENGTH);
            assert_eq!(
                to.parse_frame(&frame),
                Some(ReceivedFrame::Echo { from: from.ip, echo, length: MIN_LENGTH })
            );
            (u16::from_be_bytes([frame[34], frame[35]]), u16::from_be_bytes([frame[36], frame[37]]))
        };
        let echo = Echo { reply: false, id: 7, sequence: u32::from(MIN_LENGTH) };
        let (own, port) = ports(here, there, echo);
        assert_eq!(port, PORT);
        assert_eq!(
            ports(there, here, Echo { reply: true, ..echo }),
            (port, own),
            "a reply must swap the ports"
        );
        assert_ne!(ports(there, here, echo), (port, own), "the peer's echo must not look like a reply");
        assert_ne!(
            ports(here, there, Echo { id: 8, ..echo }),
            (own, port),
            "each request must use its own port"
        );
    }

    #[test]
    fn solicitations_are_answered_and_duplicate_addresses_detected() {
        for (family, to) in [(Family::V4, BRIDGE), (Family::V6, [0x33, 0x33, 0, 0, 0, 1])] {
            let here = endpoint(family, 5);
            let asker = EndpointAddress { ip: here.ip, mac: BRIDGE };
            let Some(ReceivedFrame::Solicitation { answer }) = here.parse_frame(&asker.dad_probe()) else {
                panic!("no answer")
            };
            assert_eq!((&answer[..6], &answer[6..12]), (&to[..], &here.mac[..]));
            assert_eq!(asker.parse_frame(&answer), Some(ReceivedFrame::Duplicate));
            assert_eq!(here.parse_frame(&answer), None, "the endpoint must ignore its own reply");
            assert_eq!(
                here.parse_frame(&endpoint(family, 6).dad_probe()),
                None,
                "a probe for another address must be ignored"
            );
        }
        let asker = EndpointAddress { mac: BRIDGE, ..endpoint_v4(5) };
        assert_eq!(asker.parse_frame(&endpoint_v4(5).announcement()), Some(ReceivedFrame::Duplicate));
    }

    #[test]
    fn packet_too_big_error_identifies_the_packet() {
        let here = endpoint_v4(5);
        let there = endpoint_v4(6);
        let echo = Echo { reply: false, id: 7, sequence: 1450 };
        let packet = &here.echo(BRIDGE, there.ip, &echo, 1450)[14..42];
        let error = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1400 };
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(BRIDGE, here.mac)
            .ipv4([172, 17, 5, 1], ipv4(here.ip).octets(), 64)
            .icmpv4(Icmpv4Type::DestinationUnreachable(error))
            .write(&mut frame, packet)
            .unwrap();
        assert_eq!(
            here.parse_frame(&frame),
            Some(ReceivedFrame::PacketTooBig { to: there.ip, length: 1450 })
        );

        let here = endpoint(Family::V6, 5);
        let there = endpoint(Family::V6, 6);
        let packet = &here.echo(BRIDGE, there.ip, &echo, 1450)[14..1246];
        let router = EndpointAddress { ip: "fd00:17:0:5::1".parse().unwrap(), mac: BRIDGE };
        let mut frame = Vec::new();
        let error =
            router.packet(here.mac, here.ip, DEFAULT_TTL).icmpv6(Icmpv6Type::PacketTooBig { mtu: 1400 });
        error.write(&mut frame, packet).unwrap();
        assert_eq!(
            here.parse_frame(&frame),
            Some(ReceivedFrame::PacketTooBig { to: there.ip, length: 1450 })
        );
    }

    proptest! {
        #[test]
        fn random_bytes_are_not_an_echo(bytes in prop::collection::vec(any::<u8>(), 0..128)) {
            let is_echo = matches!(endpoint_v4(5).parse_frame(&bytes), Some(ReceivedFrame::Echo { .. }));
            prop_assert!(!is_echo);
        }
    }

    #[test]
    fn the_probe_address_is_above_the_fixed_addresses_of_containers() {
        let subnet = "10.1.9.0/24".parse().unwrap();
        let slice = Slices::divide(subnet, Runtimes { docker: true, podman: true }).unwrap().docker.unwrap();
        assert!(EndpointAddress::for_subnet(subnet).unwrap().ip > slice.fixed_range()[1]);
    }
}
