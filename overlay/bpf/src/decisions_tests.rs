//! Tests the logic of the eBPF fast path in user space: parsing, sampling, flow entries, header rewriting and
//! VXLAN. `etherparse` builds and checks the packets.

#[path = "young_tests.rs"]
mod young;

use core::net::IpAddr;

use etherparse::{
    IpHeaders, Ipv4Header, Ipv6Header, NetSlice, PacketBuilder, SlicedPacket, TcpHeader, TransportSlice,
};
use proptest::prelude::*;

use crate::endpoint::Endpoint;
use crate::external::ExternalDestination;
use crate::fast_path::{HelperPorts, Prefix, Prefixes, Protocols, Settings};
use crate::flow_entry::{Action, Egress, FlowEntry, SampleResult};
use crate::packet::{ETHER_IPV4, ETHER_IPV6, Flow, HEAD_BYTES, Packet, Size, TcpEvent, UDP, address};
use crate::rewrite::Rewrite;
use crate::sample::{FlowKey, Ingress, NO_SAMPLE, Origin, Sample, SampleId, Validity};
use crate::vxlan::{self, OUTER_HEADER_BYTES, OuterHeaders, SourcePorts, Vtep};
use crate::{fold_checksum, read_at, write_at};

const NOW: u64 = 1000;
const VALIDITY_JIFFIES: u32 = 237;
const NEXT_PERIOD: u64 = NOW + VALIDITY_JIFFIES as u64;
const HASH: u32 = 0x1234_5678;

fn prefix(text: &str) -> Prefix {
    let (base, bits) = text.split_once('/').unwrap();
    Prefix::new(base.parse().unwrap(), bits.parse().unwrap())
}

fn settings() -> Settings {
    Settings {
        validity_jiffies: VALIDITY_JIFFIES,
        protocols: Protocols::ALL,
        ipv4: Prefixes { network: prefix("172.20.0.0/14"), local: prefix("172.21.1.128/25") },
        ipv6: Prefixes { network: prefix("fd00:17::/48"), local: prefix("fd00:17:0:1::/64") },
        ..Settings::default()
    }
}

/// Builds an IP packet with `payload` bytes of data: TCP if a header is given, otherwise UDP.
fn ip_packet(from: &str, to: &str, tcp: Option<TcpHeader>, payload: usize) -> Vec<u8> {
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
    let builder = PacketBuilder::ip(headers);
    let mut bytes = Vec::new();
    let payload = vec![7; payload];
    match tcp {
        Some(tcp) => builder.tcp_header(tcp).write(&mut bytes, &payload).unwrap(),
        None => builder.udp(4000, 53).write(&mut bytes, &payload).unwrap(),
    }
    bytes
}

fn ack_header() -> TcpHeader {
    TcpHeader { ack: true, acknowledgment_number: 99, ..TcpHeader::new(4000, 80, 1234, 512) }
}

/// Returns TCP and UDP packets over IPv4 and IPv6 from a local container to a remote one, each with the
/// length of its IP header.
fn outgoing(payload: usize) -> impl Iterator<Item = (Vec<u8>, usize)> {
    let ends = [("172.21.1.130", "172.22.2.2", 20), ("fd00:17:0:1::2", "fd00:17:0:2::2", 40)];
    ends.into_iter().flat_map(move |(from, to, header)| {
        [Some(ack_header()), None].map(|tcp| (ip_packet(from, to, tcp, payload), header))
    })
}

/// Parses a packet as the programs do. Their buffer is reused, so the bytes after a small packet are filled
/// with `stale`.
fn parse_with(bytes: &[u8], gso_size: u32, stale: u8) -> Option<Packet> {
    let mut head = [stale; HEAD_BYTES];
    head.iter_mut().zip(bytes).for_each(|(slot, byte)| *slot = *byte);
    let ether_type = if head[0] >> 4 == 6 { ETHER_IPV6 } else { ETHER_IPV4 };
    let mut packet = Packet::default();
    let is_ip = packet.parse(ether_type, &head, Size { bytes: bytes.len().try_into().unwrap(), gso_size });
    packet.parse_fingerprint(&head);
    is_ip.then_some(packet)
}

fn parse(bytes: &[u8]) -> Packet {
    parse_with(bytes, 0, 0xee).unwrap()
}

/// Returns the packet rewritten to the flow `to`, with its TCP or UDP checksum updated as the kernel would do
/// it.
fn rewritten(bytes: &[u8], to: &Flow) -> Vec<u8> {
    let mut rewrite = Rewrite::default();
    let mut changed = [bytes, &[0; HEAD_BYTES]].concat();
    rewrite.learn(&parse(bytes).flow, to);
    rewrite.apply(changed.first_chunk_mut().unwrap());
    let offset = if to.version == 4 { 20 } else { 40 } + if to.protocol == 6 { 16 } else { 6 };
    let parts = [!u16::from_ne_bytes(read_at(bytes, offset)), rewrite.address_delta, rewrite.port_delta];
    write_at(&mut changed, offset, (!fold_checksum(parts.into_iter().map(u64::from).sum())).to_ne_bytes());
    changed[..bytes.len()].to_vec()
}

/// Returns the packet as it looks after routing, with its TTL decremented.
fn forwarded(bytes: &[u8]) -> Vec<u8> {
    rewritten(bytes, &Flow { ttl: 63, ..parse(bytes).flow })
}

/// Returns the sample that is recorded when this packet arrives from a container.
fn sample(bytes: &[u8], now: u64) -> Sample {
    let Packet { flow, fingerprint, max_len, .. } = parse(bytes);
    let key = FlowKey { flow, origin: Origin { ingress: Ingress::Port, ..Origin::default() } };
    Sample {
        key,
        fingerprint,
        validity: Validity::new(max_len, &settings(), now),
        hash: HASH,
        used_peer_entry: false,
    }
}

/// Updates `entry` as if the sampled packet had left the slow path through `device`.
fn learn_at(entry: &mut FlowEntry, bytes: &[u8], device: u32, now: u64) {
    let result = SampleResult { egress: Egress::Container, device, macs: &[2; 12], packet: &parse(bytes) };
    entry.learn(&sample(bytes, now), result, &settings(), now);
}

/// Updates `entry` as if the packet with this sample ID had left the slow path through device 7.
fn complete_sample(entry: &mut FlowEntry, bytes: &[u8], sample_id: SampleId, now: u64) {
    learn_at(entry, bytes, 7, now);
    entry.release(sample_id);
}

/// Returns the action for a packet, without changing `entry`.
fn decide(packet: &Packet, entry: &FlowEntry, settings: &Settings, now: u64) -> Action {
    { *entry }.decide(packet, settings, now)
}

/// Returns a valid flow entry, learned from this packet at `NOW`.
fn learned_entry(bytes: &[u8]) -> FlowEntry {
    let mut entry = FlowEntry::default();
    entry.hold(1);
    complete_sample(&mut entry, bytes, 1, NOW);
    entry
}

#[test]
fn only_traffic_of_the_overlays_containers_is_eligible() {
    for (from, to, outbound, inbound) in [
        ("172.21.1.130", "172.22.2.2", true, false),
        ("172.21.1.130", "172.21.1.127", true, false),
        ("172.21.1.130", "172.21.1.131", false, false),
        ("172.21.1.130", "172.24.0.1", false, false),
        ("172.23.255.254", "172.21.1.130", false, true),
        ("192.0.2.1", "172.21.1.130", false, false),
        // The first two addresses of a subnet belong to its host.
        ("172.21.1.130", "172.22.2.0", false, false),
        ("172.22.2.0", "172.21.1.130", false, false),
        ("172.22.2.129", "172.21.1.130", false, false),
        ("fd00:17:0:2::", "fd00:17:0:1::2", false, false),
        ("fd00:17:0:1::2", "fd00:17:0:2::1", false, false),
        ("fd00:17:0:1::2", "fd00:17:0:2:0:1:0:1", true, false),
        ("fd00:17:0:1::2", "fd00:17:0:2::2", true, false),
        ("fd00:17:0:1::2", "fd00:18::2", false, false),
        ("fd00:17:0:2::2", "fd00:17:0:1::2", false, true),
    ] {
        let bytes = ip_packet(from, to, None, HEAD_BYTES);
        let flow = parse(&bytes).flow;
        assert!(!inbound || !settings().ignores_inbound(&read_at(&bytes, 0)));
        let allowed = |settings: Settings| [settings.allows_outbound(&flow), settings.allows_inbound(&flow)];
        assert_eq!(allowed(settings()), [outbound, inbound], "from {from} to {to}");
        assert_eq!(
            allowed(Settings::default()),
            [false, false],
            "flows of an unconfigured address family must not be allowed"
        );
    }
}

#[test]
fn ineligible_packets_take_the_slow_path() {
    let tcp = |tcp| ip_packet("172.21.1.130", "172.22.2.2", Some(tcp), 30);
    let changed = |mut bytes: Vec<u8>, offset: usize, to: &[u8]| {
        bytes[offset..offset + to.len()].copy_from_slice(to);
        bytes
    };
    let plain = tcp(ack_header());
    let ipv6 = ip_packet("fd00:17:0:1::2", "fd00:17:0:2::2", None, 30);
    for (what, bytes) in [
        ("SYN", tcp(TcpHeader { syn: true, ack: false, ..ack_header() })),
        ("FIN", tcp(TcpHeader { fin: true, ..ack_header() })),
        ("RST", tcp(TcpHeader { rst: true, ..ack_header() })),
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
        assert_eq!(
            decide(&parse(&bytes), &learned_entry(&plain), &settings(), NOW),
            Action::SlowPath,
            "{what}"
        );
    }
    let syn_ack = tcp(TcpHeader { syn: true, ..ack_header() });
    assert_eq!(decide(&parse(&syn_ack), &learned_entry(&plain), &settings(), NOW), Action::Sample);
    assert_eq!(decide(&parse(&plain), &learned_entry(&syn_ack), &settings(), NOW), Action::FastPath);
    let padded = [&ip_packet("172.21.1.130", "172.22.2.2", Some(ack_header()), 0)[..], &[0; 6]].concat();
    assert_eq!(decide(&parse(&padded), &learned_entry(&plain), &settings(), NOW), Action::FastPath);
    let only_udp = Settings { protocols: Protocols::UDP, ..settings() };
    assert_eq!(
        [&plain, &ipv6].map(|bytes| decide(&parse(bytes), &FlowEntry::default(), &only_udp, NOW)),
        [Action::SlowPath, Action::Sample]
    );
}

#[test]
fn tcp_reset_is_distinguished_from_refusal_and_close() {
    for (tcp, expected) in [
        (TcpHeader { psh: true, ..ack_header() }, TcpEvent::None),
        (TcpHeader { syn: true, ack: false, ..ack_header() }, TcpEvent::Syn),
        (TcpHeader { fin: true, ..ack_header() }, TcpEvent::Close),
        (TcpHeader { rst: true, ..ack_header() }, TcpEvent::Reset),
        (TcpHeader { rst: true, sequence_number: 0, ..ack_header() }, TcpEvent::Close),
    ] {
        assert_eq!(parse(&ip_packet("172.21.1.130", "172.22.2.2", Some(tcp), 0)).tcp_event, expected);
    }
}

#[test]
fn sender_and_receiver_of_the_reply_are_the_same_endpoint() {
    let container = [2; 6];
    let bridge = [4; 6];
    let arp = [&[0, 1, 8, 0, 6, 4, 0, 2][..], &container, &[172, 21, 1, 130], &[0; 10]].concat();
    for (own, other, ether_type, sent) in [
        ("172.21.1.130", "172.22.2.2", ETHER_IPV4, None),
        ("172.21.1.130", "172.22.2.2", 0x0806, Some(arp)),
        ("fd00:17:0:1::2", "fd00:17:0:2::2", ETHER_IPV6, None),
    ] {
        let frame = |to: [u8; 6], from: [u8; 6], packet: &[u8]| {
            read_at(&[&to[..], &from, &[0; 2], packet].concat(), 0)
        };
        let sent = sent.unwrap_or_else(|| ip_packet(own, other, None, 0));
        let reply = ip_packet(other, own, None, 0);
        let [mut sender, mut receiver] = [Endpoint::default(); 2];
        let version = sender.set_to_sender(ether_type, &frame(bridge, container, &sent), 7).unwrap();
        receiver.set_to_receiver(&parse(&reply).flow, &frame(container, bridge, &reply), 7);
        assert_eq!([sender, receiver], [Endpoint::new(address(own.parse().unwrap()), container, 7); 2]);
        assert!(settings().is_local(&sender.address, version));
    }
}

#[test]
fn entry_is_limited_by_expiry_epoch_and_packet_size() {
    for ((bytes, _), (longer, _)) in outgoing(1000).zip(outgoing(1001)) {
        let packet = parse(&bytes);
        let mut entry = learned_entry(&bytes);
        let last = NOW + u64::from(VALIDITY_JIFFIES) - 1;
        let action_at = |entry: &FlowEntry, now| decide(&packet, entry, &settings(), now);
        assert_eq!(decide(&packet, &FlowEntry::default(), &settings(), NOW), Action::Sample);
        assert_eq!([last, last + 1].map(|now| action_at(&entry, now)), [Action::FastPath, Action::Sample]);
        assert_eq!(decide(&packet, &entry, &Settings { epoch: 1, ..settings() }, NOW), Action::Sample);
        assert_eq!(decide(&parse(&longer), &entry, &settings(), NOW), Action::Sample);
        entry.hold(NO_SAMPLE);
        assert_eq!(action_at(&entry, NOW), Action::Sample);
        entry.suspend(&settings(), NOW);
        assert_eq!([last, last + 1].map(|now| action_at(&entry, now)), [Action::SlowPath, Action::Sample]);
    }
    for ((short, _), (longer, _)) in outgoing(0).zip(outgoing(400)) {
        assert_eq!(decide(&parse(&longer), &learned_entry(&short), &settings(), NOW), Action::FastPath);
    }
}

#[test]
fn flow_is_held_until_its_last_sample_completes_and_keeps_the_largest_size() {
    let [large, small] = [1400, 10].map(|payload| ip_packet("172.22.2.2", "172.21.1.130", None, payload));
    let next = |entry: &FlowEntry| decide(&parse(&large), entry, &settings(), NOW);
    let mut entry = FlowEntry::default();
    (1..=3).for_each(|sample_id| entry.hold(sample_id));
    for (sample_id, bytes, expected) in
        [(1, &large, Action::Sample), (2, &large, Action::Sample), (3, &small, Action::FastPath)]
    {
        complete_sample(&mut entry, bytes, sample_id, NOW);
        assert_eq!(next(&entry), expected, "after {sample_id}");
    }
    // An unsampled packet, such as a fragment, follows the sample on the slow path, so the entry stays held.
    entry.hold(4);
    entry.hold(NO_SAMPLE);
    complete_sample(&mut entry, &large, 4, NOW);
    assert_eq!(next(&entry), Action::Sample);
    // If the slow path's queue never drains, the hold still ends after many samples.
    let samples = (0..5000).position(|_| {
        entry.hold(6);
        complete_sample(&mut entry, &large, 5, NOW);
        next(&entry) == Action::FastPath
    });
    assert!(samples.is_some_and(|samples| samples > 1000), "{samples:?}");
    // Samples of small packets do not keep large packets on the fast path.
    let later = NOW + u64::from(VALIDITY_JIFFIES);
    for now in [later - 1, later] {
        complete_sample(&mut entry, &small, 7, now);
    }
    let actions = [&small, &large].map(|bytes| decide(&parse(bytes), &entry, &settings(), later));
    assert_eq!(actions, [Action::FastPath, Action::Sample]);
}

#[test]
fn redirect_peer_is_only_for_small_tcp_packets_and_not_right_after_a_sample() {
    let redirects_peer = |tcp, payload, now| {
        learned_entry(&ip_packet("172.22.2.2", "172.21.1.130", tcp, payload)).can_redirect_peer(now)
    };
    assert!(
        redirects_peer(Some(ack_header()), 0, NOW),
        "bpf_redirect_peer must be allowed right after a handshake"
    );
    let cases = [(100, true, NOW + 2), (100, true, NOW + 1), (100, false, NOW + 2), (1400, true, NOW + 2)];
    assert_eq!(
        cases.map(|(payload, is_tcp, now)| redirects_peer(is_tcp.then(ack_header), payload, now)),
        [true, false, false, false]
    );
}

#[test]
fn changed_result_applies_from_the_next_period_and_alternating_results_never_do() {
    let bytes = ip_packet("172.21.1.130", "172.22.2.2", None, 30);
    for (devices, expected) in
        [(&[8][..], [Action::SlowPath, Action::FastPath]), (&[8, 7], [Action::SlowPath; 2])]
    {
        let mut entry = learned_entry(&bytes);
        let actions = [NEXT_PERIOD, 2 * NEXT_PERIOD].map(|now| {
            entry.hold(1);
            for device in devices {
                learn_at(&mut entry, &bytes, *device, now);
                entry.release(1);
            }
            decide(&parse(&bytes), &entry, &settings(), now)
        });
        assert_eq!(actions, expected, "{devices:?}");
    }
}

#[test]
fn result_that_another_flow_has_left_in_a_reused_entry_is_never_used() {
    let own = ip_packet("172.21.1.130", "172.22.2.2", Some(ack_header()), 10);
    let action_after_result_of = |bytes: &[u8]| {
        let mut entry = learned_entry(bytes);
        entry.claim(parse(&own).flow.digest());
        decide(&parse(&own), &entry, &settings(), NOW)
    };

    assert_eq!(action_after_result_of(&own), Action::FastPath);
    for (from, to) in
        [("172.21.1.131", "172.22.2.2"), ("172.21.1.130", "172.22.2.3"), ("172.22.2.2", "172.21.1.130")]
    {
        assert_eq!(action_after_result_of(&ip_packet(from, to, Some(ack_header()), 10)), Action::Sample);
    }
}

#[test]
fn entry_counts_as_used_once_in_each_period() {
    let mut entry = FlowEntry::default();
    let times = [NOW, NOW, NEXT_PERIOD - 1, NEXT_PERIOD];
    assert_eq!(times.map(|now| entry.count_use(&settings(), now)), [true, false, false, true]);
}

proptest! {
    /// The flow's first packet in the other direction came `lead` jiffies earlier. A jiffy is 4 ms.
    #[test]
    fn conntrack_sees_a_udp_packet_after_two_seconds_if_there_is_one(
        lead in 0..80_u64,
        gaps in prop::collection::vec(1..300_u64, 0..12),
    ) {
        let mut entry = FlowEntry::default();
        let (mut now, mut valid_until, mut last_seen_at) = (NOW, 0, 0);
        for gap in [0].into_iter().chain(gaps) {
            now += gap;
            if now >= valid_until {
                entry.count_use(&settings(), now);
                valid_until = entry.limit_validity(now + u64::from(VALIDITY_JIFFIES), UDP, &settings(), now);
                last_seen_at = now;
            }
        }

        let is_stream = |time| time > NOW - lead + 500;
        prop_assert_eq!(is_stream(last_seen_at), is_stream(now));
    }
}

#[test]
fn flow_that_a_container_only_routes_is_not_cached() {
    let is_cacheable = |source| {
        let bytes = ip_packet(source, "172.22.2.2", Some(ack_header()), 10);
        sample(&bytes, NOW).is_cacheable(&parse(&forwarded(&bytes)), false, &settings())
    };
    assert!(is_cacheable("172.21.1.130"));
    assert!(!is_cacheable("10.8.0.2"));
}

/// Tries every pair of addresses, translation, ingress and egress.
#[test]
fn only_flows_between_a_local_container_and_another_container_are_cached() {
    // Each family begins with a local and a remote container, and the addresses of their hosts.
    let ipv4 = [
        "172.21.1.130",
        "172.22.2.2",
        "172.21.1.129",
        "172.22.2.0",
        "10.88.0.2",
        "0.0.0.0",
        "255.255.255.255",
    ];
    let ipv6 =
        ["fd00:17:0:1::2", "fd00:17:0:2::2", "fd00:17:0:1::1", "fd00:17:0:2::", "fd00:d::2", "::", "fe80::2"];
    let only_ipv4 = Settings { ipv6: Prefixes::default(), ..settings() };
    let only_ipv6 = Settings { ipv4: Prefixes::default(), ..settings() };

    for (addresses, with_family, without_family) in
        [(ipv4, only_ipv4, only_ipv6), (ipv6, only_ipv6, only_ipv4)]
    {
        let pairs = || addresses.into_iter().flat_map(|from| addresses.map(|to| [from, to]));
        let mut cached = 0;
        for (before, after) in pairs().flat_map(|before| pairs().map(move |after| (before, after))) {
            let [sent, translated] =
                [before, after].map(|[from, to]| ip_packet(from, to, Some(ack_header()), 10));
            assert!(with_family.allows_packet(&parse(&sent)));
            assert!(!without_family.allows_packet(&parse(&sent)), "{before:?}");

            let mut sampled = sample(&sent, NOW);
            let packet = parse(&forwarded(&translated));
            for ingress in [Ingress::Port, Ingress::Network, Ingress::Tunnel] {
                sampled.key.origin.ingress = ingress;
                for to_port in [true, false] {
                    let case = format!("{before:?} from {ingress:?} as {after:?}, to a port: {to_port}");
                    assert!(!sampled.is_cacheable(&packet, to_port, &without_family), "{case}");
                    if sampled.is_cacheable(&packet, to_port, &with_family) {
                        let ends = [before[0], after[1]];
                        assert!(ends.contains(&addresses[0]), "{case}");
                        assert!(ends.iter().all(|end| addresses[..2].contains(end)), "{case}");
                        cached += 1;
                    }
                }
            }
        }
        assert!(cached > 0);
    }
}

#[test]
fn entry_ends_with_its_connection_and_is_relearned_for_the_next() {
    let [data, fin, syn] = [
        ack_header(),
        TcpHeader { fin: true, ..ack_header() },
        TcpHeader { syn: true, ack: false, ..ack_header() },
    ]
    .map(|tcp| ip_packet("172.21.1.130", "10.96.0.1", Some(tcp), 0));
    let mut entry = learned_entry(&data);
    let actions =
        [&data, &fin, &data, &syn, &data].map(|bytes| entry.decide(&parse(bytes), &settings(), NOW));
    assert_eq!(
        actions,
        [Action::FastPath, Action::SlowPath, Action::SlowPath, Action::SlowPath, Action::Sample]
    );
    entry.hold(2);
    learn_at(&mut entry, &data, 8, NOW);
    entry.release(2);
    assert_eq!(
        (entry.decide(&parse(&data), &settings(), NOW), entry.device, entry.is_new_connection),
        (Action::FastPath, 8, true)
    );
    assert_eq!(
        (entry.decide(&parse(&data), &settings(), NEXT_PERIOD), entry.is_new_connection),
        (Action::Sample, false)
    );
}

#[test]
fn closed_side_of_a_connection_is_sampled_but_never_takes_the_fast_path_again() {
    let [ack, fin] = [ack_header(), TcpHeader { fin: true, ..ack_header() }]
        .map(|tcp| ip_packet("172.21.1.130", "10.96.0.1", Some(tcp), 0));
    let mut entry = learned_entry(&ack);
    entry.decide(&parse(&fin), &settings(), NOW);
    assert_eq!(entry.decide(&parse(&ack), &settings(), NEXT_PERIOD), Action::Sample);

    entry.hold(2);
    complete_sample(&mut entry, &ack, 2, NEXT_PERIOD);
    assert_eq!(entry.decide(&parse(&ack), &settings(), NEXT_PERIOD), Action::SlowPath);
}

#[test]
fn peer_entry_is_limited_by_sampled_size_and_validity() {
    let [small, large] = [900, 901]
        .map(|payload| parse(&ip_packet("172.21.1.130", "172.22.2.2", Some(ack_header()), payload)));
    let mut peer = FlowEntry::default();
    peer.renew(&Validity::new(small.max_len, &settings(), NOW), Egress::Ethernet, &settings(), NOW);
    peer.learn_outer_headers(&outer_headers(&[]), 2, small.max_len);
    let cases = [(&small, NOW), (&large, NOW), (&small, NEXT_PERIOD)];
    assert_eq!(cases.map(|(packet, now)| peer.can_tunnel(packet, &settings(), now)), [true, false, false]);
    peer.learn_outer_headers(&outer_headers(&[]), 3, small.max_len);
    assert!(
        !peer.can_tunnel(&small, &settings(), NOW),
        "a changed uplink must not be used yet, because the sample may be a mirrored copy"
    );
}

#[test]
fn sample_is_matched_by_hash_after_nat_and_cached_by_its_new_destination() {
    let sampled = sample(&ip_packet("172.21.1.130", "10.96.0.1", None, 30), NOW);
    let [local, remote, external] =
        ["172.21.1.131", "172.22.2.2", "192.0.2.1"].map(|to| ip_packet("172.21.1.130", to, None, 30));
    assert_eq!([HASH, 1].map(|hash| sampled.matches(&parse(&remote), hash)), [true, false]);
    let is_cacheable = |bytes: &[u8], to_port| sampled.is_cacheable(&parse(bytes), to_port, &settings());
    assert!(
        is_cacheable(&local, true)
            && is_cacheable(&forwarded(&local), true)
            && is_cacheable(&forwarded(&remote), false)
    );
    assert!(!is_cacheable(&remote, false) && !is_cacheable(&forwarded(&external), false));
}

#[test]
fn only_untranslated_destinations_outside_the_overlay_count_as_external() {
    for (from, to, translated, expected) in [
        ("172.21.1.130", "192.0.2.1", "192.0.2.1", true),
        ("172.21.1.130", "10.96.0.1", "192.0.2.1", false),
        ("172.21.1.130", "172.22.2.2", "172.22.2.2", false),
        ("fd00:17:0:1::2", "fd00:17:1::2", "fd00:17:1::2", true),
        ("fd00:17:0:1::2", "fd00:17:0:2::2", "fd00:17:0:2::2", false),
    ] {
        let sampled = sample(&ip_packet(from, to, None, 0), NOW);
        let packet = parse(&ip_packet(from, translated, None, 0));
        assert_eq!(sampled.has_left_overlay(&packet, &settings()), expected, "{to}");
    }
}

#[test]
fn external_destination_covers_one_container_and_port_for_exactly_one_period() {
    let key = sample(&ip_packet("172.21.1.130", "192.0.2.1", None, 0), NOW).key;
    let with_flow = |flow| FlowKey { flow, ..key };
    let mut slot = ExternalDestination::default();
    slot.insert(&key, &settings(), NOW);
    for other in [
        with_flow(Flow { ports: [99, 0, 0, 54], ..key.flow }),
        with_flow(Flow { protocol: 6, ..key.flow }),
        with_flow(Flow { destination: [1, 0, 0, 0], ..key.flow }),
        FlowKey { origin: Origin { device: 9, ..key.origin }, ..key },
    ] {
        slot.insert(&other, &settings(), NOW + 1);
        assert!(!slot.covers(&other, &settings(), NOW + 1), "{other:?}");
    }
    let next_connection = with_flow(Flow { ports: [99, 0, 0, 53], ..key.flow });
    assert_eq!(ExternalDestination::slot(&next_connection), ExternalDestination::slot(&key));
    assert_eq!(
        [NEXT_PERIOD - 1, NEXT_PERIOD].map(|now| slot.covers(&next_connection, &settings(), now)),
        [true, false]
    );
    assert!(!slot.covers(&key, &Settings { epoch: 1, ..settings() }, NOW));
}

#[test]
fn gso_packet_is_measured_by_its_segments() {
    let packet =
        parse_with(&ip_packet("172.21.1.130", "172.22.2.2", Some(ack_header()), 2821), 1410, 0).unwrap();
    assert_eq!((packet.max_len, packet.segments, packet.wire_bytes), (1450, 3, 2821 + 3 * 40));
}

/// Flips each bit of the headers in turn. Only addresses, ports, checksums and the flags that GRO changes may
/// differ from the sample.
#[test]
fn sample_with_other_header_changes_is_not_cached() {
    for (bytes, ip_bytes) in outgoing(30) {
        let sample = sample(&bytes, NOW);
        let passed = forwarded(&bytes);
        let is_cached = |bytes: &[u8]| {
            let is_accepted =
                |packet| sample.matches(&packet, HASH) && sample.is_cacheable(&packet, false, &settings());
            parse_with(bytes, 0, 0).is_some_and(is_accepted)
        };
        assert!(is_cached(&passed) && !is_cached(&bytes));
        let transport = if parse(&bytes).flow.protocol == 6 { 16 } else { 6 };
        for (offset, bit) in (0..ip_bytes + transport).flat_map(|offset| (0..8).map(move |bit| (offset, bit)))
        {
            let is_translated = (if ip_bytes == 20 { 10 } else { 8 }..ip_bytes + 4).contains(&offset);
            let is_psh_or_cwr = offset == ip_bytes + 13 && (bit == 3 || bit == 7);
            let mut changed = passed.clone();
            changed[offset] ^= 1 << bit;
            let is_accepted = is_cached(&changed);
            // Another destination is cached only if it is a remote container too.
            let is_remote =
                parse_with(&changed, 0, 0).is_some_and(|packet| settings().allows_outbound(&packet.flow));
            assert_eq!(
                is_accepted,
                (is_translated && is_remote) || is_psh_or_cwr,
                "bit {bit} of byte {offset} in {passed:?}"
            );
        }
    }
}

/// Returns the headers that a VXLAN device at 192.0.2.1 prepends to a packet for 192.0.2.2.
fn outer_headers(inner: &[u8]) -> OuterHeaders {
    let payload = [&[8, 0, 0, 0, 0, 0, 7, 0][..], &[4; 6], &[6; 6], &[8, 0], inner].concat();
    let mut frame = Vec::new();
    let builder =
        PacketBuilder::ethernet2([2; 6], [8; 6]).ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64).udp(50_000, 8472);
    builder.write(&mut frame, &payload).unwrap();
    read_at(&frame, 0)
}

#[test]
fn only_well_formed_packets_of_this_tunnel_are_decapsulated() {
    let good = outer_headers(&[0; 100]);
    let vtep = Vtep::new([192, 0, 2, 2], 8472, 7);
    assert!(vtep.matches_inbound(&good, 100) && vtep.matches(&good, 100));
    assert_eq!(
        (vxlan::outer_source(&good), vxlan::inner_macs(&good)[5..7].to_vec()),
        ([192, 0, 2, 1], vec![4, 6])
    );
    let others = [
        Vtep::new([192, 0, 2, 3], 8472, 7),
        Vtep::new([192, 0, 2, 2], 4789, 7),
        Vtep::new([192, 0, 2, 2], 8472, 8),
    ];
    assert!(
        !vtep.matches_inbound(&good, 99) && others.iter().all(|other| !other.matches_inbound(&good, 100))
    );
    for (what, offset, byte) in [
        ("not IPv4", 12, 0x86),
        ("options", 14, 0x46),
        ("a fragment", 20, 0x20),
        ("TCP", 23, 6),
        ("another UDP length", 39, 1),
        ("a group policy", 42, 0x88),
        ("an inner VLAN tag", 62, 0x81),
    ] {
        let mut other = good;
        other[offset] = byte;
        assert!(!vtep.matches_inbound(&other, 100) && !vtep.matches(&other, 100), "{what}");
    }
    let mut blank = good;
    blank[30..34].fill(0);
    blank[36..38].fill(0);
    blank[42..50].fill(0);
    assert!(
        !Vtep::default().matches_inbound(&blank, 100),
        "no packet may match when no tunnel is configured"
    );
}

#[test]
fn outer_ecn_follows_rfc_6040_and_congestion_marks_are_detected() {
    for (inner, outer) in [(0, 0), (1, 1), (2, 2), (3, 2)] {
        let mut headers = outer_headers(&[]);
        vxlan::update_headers(&mut headers, 100, 0xb8 | inner, 1);
        assert_eq!(headers[15], outer);
        for arriving in 0..4 {
            headers[15] = arriving;
            assert_eq!(vxlan::is_ecn_marked(&headers, inner), arriving != 0 && arriving != outer);
        }
    }
}

proptest! {
    #[test]
    fn rewritten_packet_has_valid_checksums(which in 0_usize..4, mut endpoints: [[u32; 4]; 2], ports: [u8; 4], ttl in 2_u8..) {
        let (bytes, ip_bytes) = outgoing(31).nth(which).unwrap();
        if ip_bytes == 20 {
            endpoints = endpoints.map(|end| [end[0], 0, 0, 0]);
        }
        let to = Flow { source: endpoints[0], destination: endpoints[1], ports, ttl, ..parse(&bytes).flow };
        let after = rewritten(&bytes, &to);
        prop_assert_eq!(parse(&after).flow, to);
        let sum = |bytes: &[u8]| etherparse::checksum::Sum16BitWords::new().add_slice(bytes).ones_complement();
        // The bytes from the addresses on cover the part of the pseudo-header that changes, and the whole TCP
        // or UDP packet.
        let addresses = if ip_bytes == 20 { 12 } else { 8 };
        prop_assert_eq!(sum(&after[addresses..]), sum(&bytes[addresses..]));
        prop_assert!(ip_bytes == 40 || sum(&after[..20]) == 0);
    }

    #[test]
    fn conntrack_helper_port_is_found_in_any_position(listed in prop::collection::vec(250_u16..300, 0..=24), ports in [250_u16..300, 1..300, 1..u16::MAX, 250..300]) {
        let flow = |from: u16, to: u16| Flow { ports: (u32::from(from) << 16 | u32::from(to)).to_be_bytes(), ..Flow::default() };
        let found = HelperPorts::new(listed.clone()).matches_either(&flow(ports[0], ports[1]), &flow(ports[2], ports[3]));
        prop_assert_eq!(found, ports.iter().any(|port| listed.contains(port)));
    }

    #[test]
    fn a_source_port_is_in_the_hosts_range(hash: u32) {
        let ports = SourcePorts { first: 32_768, last: 40_000 };
        let mut headers = outer_headers(&[]);
        prop_assert!(!ports.matches(&headers, hash));
        ports.set_port(&mut headers, hash);
        prop_assert!(ports.matches(&headers, hash) && (32_768..40_000).contains(&u16::from_be_bytes(read_at(&headers, 34))));
    }

    #[test]
    fn cached_outer_headers_can_be_updated_for_any_packet(bytes in 20..=vxlan::MAX_INNER_BYTES, class: u8, id: u16) {
        let mut headers = outer_headers(&[0; 77]);
        vxlan::update_headers(&mut headers, bytes, class, id);
        prop_assert!(Vtep::new([0; 4], 8472, 7).matches(&headers, bytes));
        let frame = [&headers[..], &vec![0; bytes as usize]].concat();
        let sliced = SlicedPacket::from_ethernet(&frame).unwrap();
        let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Udp(udp))) = (sliced.net, sliced.transport) else {
            panic!("no UDP")
        };
        let header = ip.header().to_header();
        prop_assert_eq!((header.identification, header.header_checksum), (id, header.calc_header_checksum()));
        prop_assert_eq!((udp.checksum(), udp.payload()), (0, &frame[OUTER_HEADER_BYTES - 22..]));
    }

    /// The programs read into a buffer that still holds the previous packet.
    #[test]
    fn stale_bytes_after_a_packet_do_not_affect_parsing(
        which in 0_usize..4,
        changes in prop::collection::vec((0_usize..HEAD_BYTES, any::<u8>()), 0..4),
        length in 1_usize..80,
        segment in 0_u32..70_000,
    ) {
        let (mut bytes, ip_bytes) = outgoing(80).nth(which).unwrap();
        // The offset and the value of the IP header's length field.
        let length_field = if ip_bytes == 20 { (2, length) } else { (4, length.saturating_sub(40)) };
        write_at(&mut bytes, length_field.0, u16::try_from(length_field.1).unwrap().to_be_bytes());
        for (offset, byte) in changes {
            bytes[offset] = byte;
        }
        let [one, other] = [0, 0xff].map(|stale| parse_with(&bytes[..length], segment, stale).filter(|packet| packet.is_eligible));
        prop_assert_eq!(one, other);
    }
}
