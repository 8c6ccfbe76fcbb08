//! Tests the logic of the eBPF fast path in user space: parsing, sampling, flow entries, header rewriting and
//! VXLAN. `etherparse` builds and checks the packets.

use core::net::IpAddr;

use etherparse::{
    IpHeaders, Ipv4Header, Ipv6Header, NetSlice, PacketBuilder, SlicedPacket, TcpHeader, TransportSlice,
};
use proptest::prelude::*;

use crate::packet::{ETHER_IPV4, ETHER_IPV6, Flow, HEAD_BYTES, Packet, Signal, Size, address};
use crate::question::{Entrance, Key, NO_TICKET, Origin, Question, Term, Ticket};
use crate::resident::Resident;
use crate::rewrite::Rewrite;
use crate::shortcut::{Addresses, HelperPorts, Prefix, Settings};
use crate::vxlan::{self, ENVELOPE_BYTES, End, Envelope, SourcePorts};
use crate::way::{Answer, Exit, Step, Way};
use crate::{at, fold, put};

const NOW: u64 = 1000;
const TICKS: u32 = 237;
const NEXT_TERM: u64 = NOW + TICKS as u64;
const HASH: u32 = 0x1234_5678;

fn prefix(text: &str) -> Prefix {
    let (base, bits) = text.split_once('/').unwrap();
    Prefix::new(base.parse().unwrap(), bits.parse().unwrap())
}

fn settings() -> Settings {
    Settings {
        ticks: TICKS,
        has_tcp: 1,
        ipv4: Addresses { network: prefix("172.20.0.0/14"), own: prefix("172.21.1.128/25") },
        ipv6: Addresses { network: prefix("fd00:17::/48"), own: prefix("fd00:17:0:1::/64") },
        ..Settings::default()
    }
}

/// Builds an IP packet with `payload` bytes of data: TCP if a header is given, otherwise UDP.
fn ip(from: &str, to: &str, tcp: Option<TcpHeader>, payload: usize) -> Vec<u8> {
    let headers = match (from.parse().unwrap(), to.parse().unwrap()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => IpHeaders::Ipv4(
            Ipv4Header {
                source: from.octets(),
                destination: to.octets(),
                time_to_live: 64,
                ..Ipv4Header::default()
            },
            etherparse::Ipv4Extensions::default(),
        ),
        (IpAddr::V6(from), IpAddr::V6(to)) => IpHeaders::Ipv6(
            Ipv6Header {
                source: from.octets(),
                destination: to.octets(),
                hop_limit: 64,
                ..Ipv6Header::default()
            },
            etherparse::Ipv6Extensions::default(),
        ),
        ends => panic!("{ends:?}"),
    };
    let (builder, mut bytes, payload) = (PacketBuilder::ip(headers), Vec::new(), vec![7; payload]);
    match tcp {
        Some(tcp) => builder.tcp_header(tcp).write(&mut bytes, &payload).unwrap(),
        None => builder.udp(4000, 53).write(&mut bytes, &payload).unwrap(),
    }
    bytes
}

fn segment() -> TcpHeader {
    TcpHeader { ack: true, acknowledgment_number: 99, ..TcpHeader::new(4000, 80, 1234, 512) }
}

/// Returns TCP and UDP packets over IPv4 and IPv6 from a local container to a remote one, each with the
/// length of its IP header.
fn outgoing(payload: usize) -> impl Iterator<Item = (Vec<u8>, usize)> {
    let ends = [("172.21.1.130", "172.22.2.2", 20), ("fd00:17:0:1::2", "fd00:17:0:2::2", 40)];
    ends.into_iter().flat_map(move |(from, to, header)| {
        [Some(segment()), None].map(|tcp| (ip(from, to, tcp, payload), header))
    })
}

/// Parses a packet as the programs do. Their buffer is reused, so the bytes after a small packet are filled
/// with `stale`.
fn read_with(bytes: &[u8], segment: u32, stale: u8) -> Option<Packet> {
    let mut head = [stale; HEAD_BYTES];
    head.iter_mut().zip(bytes).for_each(|(place, byte)| *place = *byte);
    let ether_type = if head[0] >> 4 == 6 { ETHER_IPV6 } else { ETHER_IPV4 };
    let mut packet = Packet::default();
    let is_ip = packet.read(ether_type, &head, Size { bytes: bytes.len().try_into().unwrap(), segment });
    packet.read_details(&head);
    is_ip.then_some(packet)
}

fn read(bytes: &[u8]) -> Packet {
    read_with(bytes, 0, 0xee).unwrap()
}

/// Returns the packet rewritten to the flow `to`, with its TCP or UDP checksum updated as the kernel would do
/// it.
fn rewritten(bytes: &[u8], to: &Flow) -> Vec<u8> {
    let (mut rewrite, mut changed) = (Rewrite::default(), [bytes, &[0; HEAD_BYTES]].concat());
    rewrite.learn(&read(bytes).flow, to);
    rewrite.apply(changed.first_chunk_mut().unwrap());
    let place = if to.version == 4 { 20 } else { 40 } + if to.protocol == 6 { 16 } else { 6 };
    let parts = [!u16::from_ne_bytes(at(bytes, place)), rewrite.in_addresses, rewrite.in_ports];
    put(&mut changed, place, (!fold(parts.into_iter().map(u64::from).sum())).to_ne_bytes());
    changed[..bytes.len()].to_vec()
}

/// Returns the packet as it looks after routing, with its TTL decremented.
fn forwarded(bytes: &[u8]) -> Vec<u8> {
    rewritten(bytes, &Flow { hops: 63, ..read(bytes).flow })
}

/// Returns the sample that is recorded when this packet arrives from a container.
fn question(bytes: &[u8], now: u64) -> Question {
    let Packet { flow, details, longest, .. } = read(bytes);
    let key = Key { flow, origin: Origin { entrance: Entrance::Port, ..Origin::default() } };
    Question { key, details, term: Term::new(longest, &settings(), now), hash: HASH, is_carried: false }
}

/// Updates `entry` as if the sampled packet had left the slow path through `device`.
fn answer_at(way: &mut Way, bytes: &[u8], device: u32, now: u64) {
    let answer = Answer { exit: Exit::Container, device, addresses: &[2; 12], packet: &read(bytes) };
    way.learn(&question(bytes, now), answer, &settings(), now);
}

/// Updates `entry` as if the packet with this sample ID had left the slow path through device 7.
fn answer(way: &mut Way, bytes: &[u8], ticket: Ticket, now: u64) {
    answer_at(way, bytes, 7, now);
    way.release(ticket);
}

/// Returns the action for a packet, without changing `entry`.
fn step(packet: &Packet, way: &Way, settings: &Settings, now: u64) -> Step {
    { *way }.step(packet, settings, now)
}

/// Returns a valid flow entry, learned from this packet at `NOW`.
fn way(bytes: &[u8]) -> Way {
    let mut way = Way::default();
    way.hold(1);
    answer(&mut way, bytes, 1, NOW);
    way
}

#[test]
fn only_other_hosts_subnets_are_reached_unless_the_outside_is_asked_for() {
    for (from, to, out, inward) in [
        ("172.21.1.130", "172.22.2.2", true, false),
        ("172.21.1.130", "172.21.1.127", true, false),
        ("172.21.1.130", "172.21.1.131", false, false),
        ("172.21.1.130", "172.24.0.1", false, false),
        ("172.23.255.254", "172.21.1.130", false, true),
        ("192.0.2.1", "172.21.1.130", false, false),
        ("fd00:17:0:1::2", "fd00:17:0:2::2", true, false),
        ("fd00:17:0:1::2", "fd00:18::2", false, false),
        ("fd00:17:0:2::2", "fd00:17:0:1::2", false, true),
    ] {
        let flow = read(&ip(from, to, None, 0)).flow;
        let goes = |settings: Settings| [settings.may_go_out(&flow), settings.may_come_in(&flow)];
        assert_eq!(goes(Settings { has_outside: 1, ..settings() }), [true, true]);
        assert_eq!(goes(settings()), [out, inward], "from {from} to {to}");
        assert_eq!(goes(Settings::default()), [false, false], "a family that the network does not have");
    }
}

#[test]
fn the_host_sees_whatever_is_not_plain() {
    let tcp = |tcp| ip("172.21.1.130", "172.22.2.2", Some(tcp), 30);
    let changed = |mut bytes: Vec<u8>, place: usize, to: &[u8]| {
        bytes[place..place + to.len()].copy_from_slice(to);
        bytes
    };
    let (plain, ipv6) = (tcp(segment()), ip("fd00:17:0:1::2", "fd00:17:0:2::2", None, 30));
    for (what, bytes) in [
        ("SYN", tcp(TcpHeader { syn: true, ack: false, ..segment() })),
        ("FIN", tcp(TcpHeader { fin: true, ..segment() })),
        ("RST", tcp(TcpHeader { rst: true, ..segment() })),
        ("IP options", changed(plain.clone(), 0, &[0x46])),
        ("a first fragment", changed(plain.clone(), 6, &[0x20, 0])),
        ("a later fragment", changed(plain.clone(), 6, &[0, 1])),
        ("a TTL of 1", changed(plain.clone(), 8, &[1])),
        ("ICMP", changed(plain.clone(), 9, &[1])),
        ("a TCP header that is too short", changed(plain.clone(), 32, &[0x40])),
        ("a TCP header that is longer than the packet", changed(plain.clone(), 32, &[0xf0])),
        ("shorter than its IP length", plain[..60].to_vec()),
        ("longer than its IP length", [&plain[..], &[0; 4]].concat()),
        ("an extension header", changed(ipv6.clone(), 6, &[44])),
        ("UDP without a checksum", changed(ipv6.clone(), 46, &[0, 0])),
    ] {
        assert_eq!(step(&read(&bytes), &way(&plain), &settings(), NOW), Step::Pass, "{what}");
    }
    let accepting = tcp(TcpHeader { syn: true, ..segment() });
    assert_eq!(step(&read(&accepting), &way(&plain), &settings(), NOW), Step::Ask);
    assert_eq!(step(&read(&plain), &way(&accepting), &settings(), NOW), Step::Shortcut);
    let padded = [&ip("172.21.1.130", "172.22.2.2", Some(segment()), 0)[..], &[0; 6]].concat();
    assert_eq!(step(&read(&padded), &way(&plain), &settings(), NOW), Step::Shortcut);
    let only_udp = Settings { has_tcp: 0, ..settings() };
    assert_eq!(
        [&plain, &ipv6].map(|bytes| step(&read(bytes), &Way::default(), &only_udp, NOW)),
        [Step::Pass, Step::Ask]
    );
}

#[test]
fn a_reset_is_told_from_a_refusal_and_from_an_orderly_end() {
    for (tcp, signal) in [
        (TcpHeader { psh: true, ..segment() }, Signal::None),
        (TcpHeader { syn: true, ack: false, ..segment() }, Signal::Opens),
        (TcpHeader { fin: true, ..segment() }, Signal::Closes),
        (TcpHeader { rst: true, ..segment() }, Signal::Resets),
        (TcpHeader { rst: true, sequence_number: 0, ..segment() }, Signal::Closes),
    ] {
        assert_eq!(read(&ip("172.21.1.130", "172.22.2.2", Some(tcp), 0)).signal, signal);
    }
}

#[test]
fn whoever_has_sent_from_a_port_is_the_one_whom_answers_are_for() {
    let (container, bridge) = ([2; 6], [4; 6]);
    let arp = [&[0, 1, 8, 0, 6, 4, 0, 2][..], &container, &[172, 21, 1, 130], &[0; 10]].concat();
    for (own, other, ether_type, sent) in [
        ("172.21.1.130", "172.22.2.2", ETHER_IPV4, None),
        ("172.21.1.130", "172.22.2.2", 0x0806, Some(arp)),
        ("fd00:17:0:1::2", "fd00:17:0:2::2", ETHER_IPV6, None),
    ] {
        let frame =
            |to: [u8; 6], from: [u8; 6], packet: &[u8]| at(&[&to[..], &from, &[0; 2], packet].concat(), 0);
        let (sent, answer) = (sent.unwrap_or_else(|| ip(own, other, None, 0)), ip(other, own, None, 0));
        let [mut sender, mut receiver] = [Resident::default(); 2];
        let version = sender.of_sender(ether_type, &frame(bridge, container, &sent), 7).unwrap();
        receiver.of_receiver(&read(&answer).flow, &frame(container, bridge, &answer), 7);
        assert_eq!([sender, receiver], [Resident::new(address(own.parse().unwrap()), container, 7); 2]);
        assert!(settings().is_own(&sender.address, version));
    }
}

#[test]
fn a_way_counts_for_its_time_its_epoch_and_what_is_no_longer() {
    for ((bytes, _), (longer, _)) in outgoing(1000).zip(outgoing(1001)) {
        let (packet, mut way, last) = (read(&bytes), way(&bytes), NOW + u64::from(TICKS) - 1);
        let step_at = |way: &Way, now| step(&packet, way, &settings(), now);
        assert_eq!(step(&packet, &Way::default(), &settings(), NOW), Step::Ask);
        assert_eq!([last, last + 1].map(|now| step_at(&way, now)), [Step::Shortcut, Step::Ask]);
        assert_eq!(step(&packet, &way, &Settings { epoch: 1, ..settings() }, NOW), Step::Ask);
        assert_eq!(step(&read(&longer), &way, &settings(), NOW), Step::Ask);
        way.hold(NO_TICKET);
        assert_eq!(step_at(&way, NOW), Step::Ask);
        way.leave(&settings(), NOW);
        assert_eq!([last, last + 1].map(|now| step_at(&way, now)), [Step::Pass, Step::Ask]);
    }
    for ((short, _), (longer, _)) in outgoing(0).zip(outgoing(400)) {
        assert_eq!(step(&read(&longer), &way(&short), &settings(), NOW), Step::Shortcut);
    }
}

#[test]
fn a_flow_waits_for_the_last_packet_of_a_burst_and_keeps_the_longest() {
    let [long, short] = [1400, 10].map(|payload| ip("172.22.2.2", "172.21.1.130", None, payload));
    let next = |way: &Way| step(&read(&long), way, &settings(), NOW);
    let mut way = Way::default();
    (1..=3).for_each(|ticket| way.hold(ticket));
    for (ticket, bytes, then) in [(1, &long, Step::Ask), (2, &long, Step::Ask), (3, &short, Step::Shortcut)] {
        answer(&mut way, bytes, ticket, NOW);
        assert_eq!(next(&way), then, "after {ticket}");
    }
    // An unsampled packet, such as a fragment, follows the sample on the slow path, so the entry stays held.
    way.hold(4);
    way.hold(NO_TICKET);
    answer(&mut way, &long, 4, NOW);
    assert_eq!(next(&way), Step::Ask);
    // If the slow path's queue never drains, the hold still ends after many samples.
    let answers = (0..5000).position(|_| {
        way.hold(6);
        answer(&mut way, &long, 5, NOW);
        next(&way) == Step::Shortcut
    });
    assert!(answers.is_some_and(|answers| answers > 1000), "{answers:?}");
    // Samples of small packets do not keep large packets on the fast path.
    let later = NOW + u64::from(TICKS);
    for now in [later - 1, later] {
        answer(&mut way, &short, 7, now);
    }
    let steps = [&short, &long].map(|bytes| step(&read(bytes), &way, &settings(), later));
    assert_eq!(steps, [Step::Shortcut, Step::Ask]);
}

#[test]
fn only_short_packets_of_tcp_skip_the_last_queue_and_not_right_after_an_answer() {
    let at_once =
        |tcp, payload, now| way(&ip("172.22.2.2", "172.21.1.130", tcp, payload)).arrives_at_once(now);
    assert!(at_once(Some(segment()), 0, NOW), "after a handshake");
    let cases = [(100, true, NOW + 2), (100, true, NOW + 1), (100, false, NOW + 2), (1400, true, NOW + 2)];
    assert_eq!(
        cases.map(|(payload, is_tcp, now)| at_once(is_tcp.then(segment), payload, now)),
        [true, false, false, false]
    );
}

#[test]
fn a_changed_answer_counts_from_the_next_term_and_two_that_alternate_never() {
    let bytes = ip("172.21.1.130", "172.22.2.2", None, 30);
    for (devices, expected) in [(&[8][..], [Step::Pass, Step::Shortcut]), (&[8, 7], [Step::Pass; 2])] {
        let mut way = way(&bytes);
        let steps = [NEXT_TERM, 2 * NEXT_TERM].map(|now| {
            way.hold(1);
            for device in devices {
                answer_at(&mut way, &bytes, *device, now);
                way.release(1);
            }
            step(&read(&bytes), &way, &settings(), now)
        });
        assert_eq!(steps, expected, "{devices:?}");
    }
}

#[test]
fn a_way_ends_with_its_connection_and_the_next_one_may_lead_elsewhere() {
    let [data, fin, syn] =
        [segment(), TcpHeader { fin: true, ..segment() }, TcpHeader { syn: true, ack: false, ..segment() }]
            .map(|tcp| ip("172.21.1.130", "10.96.0.1", Some(tcp), 0));
    let mut way = way(&data);
    let steps = [&data, &fin, &data, &syn, &data].map(|bytes| way.step(&read(bytes), &settings(), NOW));
    assert_eq!(steps, [Step::Shortcut, Step::Pass, Step::Pass, Step::Pass, Step::Ask]);
    way.hold(2);
    answer_at(&mut way, &data, 8, NOW);
    way.release(2);
    assert_eq!(
        (way.step(&read(&data), &settings(), NOW), way.device, way.is_young),
        (Step::Shortcut, 8, true)
    );
    assert_eq!((way.step(&read(&data), &settings(), NEXT_TERM), way.is_young), (Step::Ask, false));
}

#[test]
fn a_peer_carries_what_is_no_longer_than_its_answer_and_only_in_that_term() {
    let [short, long] =
        [900, 901].map(|payload| read(&ip("172.21.1.130", "172.22.2.2", Some(segment()), payload)));
    let mut peer = Way::default();
    peer.renew(&Term::new(short.longest, &settings(), NOW), Exit::Frame, &settings(), NOW);
    peer.learn_envelope(&envelope(&[]), 2, short.longest);
    let cases = [(&short, NOW), (&long, NOW), (&short, NEXT_TERM)];
    assert_eq!(cases.map(|(packet, now)| peer.carries(packet, &settings(), now)), [true, false, false]);
    peer.learn_envelope(&envelope(&[]), 3, short.longest);
    assert!(!peer.carries(&short, &settings(), NOW), "one of the two may be a copy");
}

#[test]
fn a_translated_packet_is_known_by_its_hash_and_judged_by_where_it_goes() {
    let asked = question(&ip("172.21.1.130", "10.96.0.1", None, 30), NOW);
    let [near, far, outside] =
        ["172.21.1.131", "172.22.2.2", "192.0.2.1"].map(|to| ip("172.21.1.130", to, None, 30));
    assert_eq!([HASH, 1].map(|hash| asked.is_about(&read(&far), hash)), [true, false]);
    let is_repeated = |bytes: &[u8], to_port| asked.is_as_expected(&read(bytes), to_port, &settings());
    assert!(
        is_repeated(&near, true)
            && is_repeated(&forwarded(&near), true)
            && is_repeated(&forwarded(&far), false)
    );
    assert!(!is_repeated(&far, false) && !is_repeated(&forwarded(&outside), false));
}

#[test]
fn a_packet_that_is_yet_to_be_cut_is_as_long_as_its_segments() {
    let packet = read_with(&ip("172.21.1.130", "172.22.2.2", Some(segment()), 2821), 1410, 0).unwrap();
    assert_eq!((packet.longest, packet.segments, packet.wire_bytes), (1450, 3, 2821 + 3 * 40));
}

/// Flips each bit of the headers in turn. Only addresses, ports, checksums and the flags that GRO changes may
/// differ from the sample.
#[test]
fn a_packet_that_the_host_has_changed_is_no_answer() {
    for (bytes, ip_bytes) in outgoing(30) {
        let (question, passed) = (question(&bytes, NOW), forwarded(&bytes));
        let answers = |bytes: &[u8]| {
            let is_answer = |packet| {
                question.is_about(&packet, HASH)
                    && question.is_as_expected(&packet, false, &Settings { has_outside: 1, ..settings() })
            };
            read_with(bytes, 0, 0).is_some_and(is_answer)
        };
        assert!(answers(&passed) && !answers(&bytes));
        let transport = if read(&bytes).flow.protocol == 6 { 16 } else { 6 };
        for (place, bit) in (0..ip_bytes + transport).flat_map(|place| (0..8).map(move |bit| (place, bit))) {
            let is_translated = (if ip_bytes == 20 { 10 } else { 8 }..ip_bytes + 4).contains(&place);
            let is_psh_or_cwr = place == ip_bytes + 13 && (bit == 3 || bit == 7);
            let mut changed = passed.clone();
            changed[place] ^= 1 << bit;
            let is_answer = answers(&changed);
            assert_eq!(is_answer, is_translated || is_psh_or_cwr, "bit {bit} of byte {place} in {passed:?}");
        }
    }
}

/// Returns the headers that a VXLAN device at 192.0.2.1 prepends to a packet for 192.0.2.2.
fn envelope(inner: &[u8]) -> Envelope {
    let payload = [&[8, 0, 0, 0, 0, 0, 7, 0][..], &[4; 6], &[6; 6], &[8, 0], inner].concat();
    let mut frame = Vec::new();
    let builder =
        PacketBuilder::ethernet2([2; 6], [8; 6]).ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64).udp(50_000, 8472);
    builder.write(&mut frame, &payload).unwrap();
    at(&frame, 0)
}

#[test]
fn only_whole_packets_of_this_tunnel_are_unwrapped() {
    let (good, end) = (envelope(&[0; 100]), End::new([192, 0, 2, 2], 8472, 7));
    assert!(end.receives(&good, 100) && end.wraps(&good, 100));
    assert_eq!(
        (vxlan::sender(&good), vxlan::inner_addresses(&good)[5..7].to_vec()),
        ([192, 0, 2, 1], vec![4, 6])
    );
    let others = [
        End::new([192, 0, 2, 3], 8472, 7),
        End::new([192, 0, 2, 2], 4789, 7),
        End::new([192, 0, 2, 2], 8472, 8),
    ];
    assert!(!end.receives(&good, 99) && others.iter().all(|other| !other.receives(&good, 100)));
    for (what, place, byte) in [
        ("not IPv4", 12, 0x86),
        ("options", 14, 0x46),
        ("a fragment", 20, 0x20),
        ("TCP", 23, 6),
        ("another UDP length", 39, 1),
        ("a group policy", 42, 0x88),
        ("an inner VLAN tag", 62, 0x81),
    ] {
        let mut other = good;
        other[place] = byte;
        assert!(!end.receives(&other, 100) && !end.wraps(&other, 100), "{what}");
    }
    let mut blank = good;
    blank[30..34].fill(0);
    blank[36..38].fill(0);
    blank[42..50].fill(0);
    assert!(!End::default().receives(&blank, 100), "there is no tunnel");
}

#[test]
fn congestion_bits_go_out_as_rfc_6040_says_and_marks_are_left_to_the_host() {
    for (inner, outer) in [(0, 0), (1, 1), (2, 2), (3, 2)] {
        let mut headers = envelope(&[]);
        vxlan::fill_in(&mut headers, 100, 0xb8 | inner, 1);
        assert_eq!(headers[15], outer);
        for arriving in 0..4 {
            headers[15] = arriving;
            assert_eq!(vxlan::is_marked(&headers, inner), arriving != 0 && arriving != outer);
        }
    }
}

proptest! {
    #[test]
    fn a_rewritten_packet_has_right_checksums(which in 0_usize..4, mut ends: [[u32; 4]; 2], ports: [u8; 4], hops in 2_u8..) {
        let (bytes, ip_bytes) = outgoing(31).nth(which).unwrap();
        if ip_bytes == 20 {
            ends = ends.map(|end| [end[0], 0, 0, 0]);
        }
        let to = Flow { source: ends[0], destination: ends[1], ports, hops, ..read(&bytes).flow };
        let after = rewritten(&bytes, &to);
        prop_assert_eq!(read(&after).flow, to);
        let sum = |bytes: &[u8]| etherparse::checksum::Sum16BitWords::new().add_slice(bytes).ones_complement();
        // The bytes from the addresses on cover the part of the pseudo-header that changes, and the whole TCP
        // or UDP packet.
        let addresses = if ip_bytes == 20 { 12 } else { 8 };
        prop_assert_eq!(sum(&after[addresses..]), sum(&bytes[addresses..]));
        prop_assert!(ip_bytes == 40 || sum(&after[..20]) == 0);
    }

    #[test]
    fn helpers_ports_are_found_in_any_place(listed in prop::collection::vec(250_u16..300, 0..=24), ports in [250_u16..300, 1..300, 1..u16::MAX, 250..300]) {
        let flow = |from: u16, to: u16| Flow { ports: (u32::from(from) << 16 | u32::from(to)).to_be_bytes(), ..Flow::default() };
        let found = HelperPorts::new(listed.clone()).concern(&flow(ports[0], ports[1]), &flow(ports[2], ports[3]));
        prop_assert_eq!(found, ports.iter().any(|port| listed.contains(port)));
    }

    #[test]
    fn a_source_port_is_in_the_hosts_range(hash: u32) {
        let (ports, mut headers) = (SourcePorts { first: 32_768, last: 40_000 }, envelope(&[]));
        prop_assert!(!ports.is_chosen(&headers, hash));
        ports.choose(&mut headers, hash);
        prop_assert!(ports.is_chosen(&headers, hash) && (32_768..40_000).contains(&u16::from_be_bytes(at(&headers, 34))));
    }

    #[test]
    fn the_headers_of_one_packet_fit_any_other(bytes in 20..=vxlan::LONGEST, class: u8, id: u16) {
        let mut headers = envelope(&[0; 77]);
        vxlan::fill_in(&mut headers, bytes, class, id);
        prop_assert!(End::new([0; 4], 8472, 7).wraps(&headers, bytes));
        let frame = [&headers[..], &vec![0; bytes as usize]].concat();
        let sliced = SlicedPacket::from_ethernet(&frame).unwrap();
        let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Udp(udp))) = (sliced.net, sliced.transport) else {
            panic!("no UDP")
        };
        let header = ip.header().to_header();
        prop_assert_eq!((header.identification, header.header_checksum), (id, header.calc_header_checksum()));
        prop_assert_eq!((udp.checksum(), udp.payload()), (0, &frame[ENVELOPE_BYTES - 22..]));
    }

    /// The programs read into a buffer that still holds the previous packet.
    #[test]
    fn what_follows_a_packet_does_not_decide(
        which in 0_usize..4,
        changes in prop::collection::vec((0_usize..HEAD_BYTES, any::<u8>()), 0..4),
        length in 1_usize..80,
        segment in 0_u32..70_000,
    ) {
        let (mut bytes, ip_bytes) = outgoing(80).nth(which).unwrap();
        let stated = if ip_bytes == 20 { (2, length) } else { (4, length.saturating_sub(40)) };
        put(&mut bytes, stated.0, u16::try_from(stated.1).unwrap().to_be_bytes());
        for (place, byte) in changes {
            bytes[place] = byte;
        }
        let [one, other] = [0, 0xff].map(|stale| read_with(&bytes[..length], segment, stale).filter(|packet| packet.is_plain));
        prop_assert_eq!(one, other);
    }
}
