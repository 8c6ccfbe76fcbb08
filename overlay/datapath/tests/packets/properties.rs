//! Properties of encapsulation and decapsulation that must hold for any input, for the fuzzer (`tests/fuzz`)
//! and for the replay of its corpus (`tests/library/fuzz_corpus.rs`).
//!
//! An input begins with a few bytes of settings. Entries follow, each with a header that gives its length.
//! Bits in the header tell the test to write the address of a known peer or a valid checksum, which a fuzzer
//! would rarely find by chance.

#![allow(
    dead_code,
    unreachable_pub,
    reason = "used by several programs, each of which needs a different part"
)]

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use overlay_datapath::packet::decap::{self, Datagram, Decap, DecapSettings};
use overlay_datapath::packet::encap::{self, Encap, EncapSettings, PushOutcome};
use overlay_datapath::packet::forwarding::ForwardingTable;
use overlay_datapath::packet::frame::{Frame, Network, Transport};
use overlay_types::{Mtu, Vni, VtepMac, VxlanPeer};

use crate::packets::{self, VNET_BYTES, be16};

/// The maximum number of entries that are read from an input. More would only slow the fuzzer down.
const ENTRIES: usize = 16;
const LOCAL_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Returns a table of peers with MAC addresses from 2:0:0:0:0:2 upwards, at the addresses of [`underlay`].
fn table() -> ForwardingTable {
    let peer = |n: u8| {
        let mac = VtepMac::try_from([2, 0, 0, 0, 0, n]).unwrap();
        (format!("10.5.{n}.0/24").parse().unwrap(), VxlanPeer { mac, public_ip: underlay(n) })
    };
    ForwardingTable::build((2..5).map(peer), &ForwardingTable::default())
}

/// Returns the underlay address of a peer. Peer 3 has an IPv6 address.
fn underlay(peer: u8) -> IpAddr {
    if peer == 3 {
        [0xfd, 0x99, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3].into()
    } else {
        [192, 0, 2, peer].into()
    }
}

/// Takes `N` bytes from the input, padded with zeros if it is too short.
fn take<const N: usize>(data: &mut &[u8]) -> [u8; N] {
    let (head, rest) = data.split_at(N.min(data.len()));
    *data = rest;
    let mut out = [0; N];
    out[..head.len()].copy_from_slice(head);
    out
}

/// Takes the bytes of an entry, and repeats their tail so that short inputs can produce large packets.
fn body(data: &mut &[u8], [low, high, times]: [u8; 3]) -> Vec<u8> {
    let (bytes, rest) = data.split_at(usize::from(u16::from_le_bytes([low, high & 0x0f])).min(data.len()));
    *data = rest;
    // The first 100 bytes, which cover most headers, are not repeated.
    let (head, tail) = bytes.split_at(bytes.len().min(100));
    let mut out = [head, &tail.repeat(usize::from(times) + 1)].concat();
    out.truncate(decap::BUFFER_BYTES - 64);
    out
}

fn mtu(byte: u8) -> Mtu {
    Mtu::try_from([68, 576, 1280, 1450, 8950, 65_535][usize::from(byte) % 6]).unwrap()
}

/// Checks that encapsulation produces the same frames as the kernel model.
///
/// The settings are three bytes: the number of sockets, whether UDP GSO is on, and the MTU. An entry's header
/// has a kind, a length (2 bytes) and a repeat count. Bit 0 of the kind addresses the frame to a known peer,
/// and bit 1 corrects its length fields.
pub fn encap(mut data: &[u8]) {
    let [sockets, udp_gso, mtu_index] = take(&mut data);
    let segments = if udp_gso & 1 == 1 { 64 } else { 1 };
    let sockets = u32::from(sockets % 8) + 1;
    let mac = VtepMac::try_from(LOCAL_MAC).unwrap();
    let mut engine =
        Encap::new(EncapSettings { vni: Vni::DEFAULT, mtu: mtu(mtu_index), mac, sockets, segments });
    let table = table();
    let mut buffers: Vec<Vec<u8>> = Vec::new();
    // The frames by peer index and socket.
    let mut expected: BTreeMap<(u32, u32), Vec<Vec<u8>>> = BTreeMap::new();
    while !data.is_empty() && buffers.len() < ENTRIES && engine.has_capacity() {
        let [kind, length @ ..] = take::<4>(&mut data);
        let mut bytes = body(&mut data, length);
        if kind & 1 == 1 && bytes.len() > VNET_BYTES + 14 {
            bytes[VNET_BYTES..][..6].copy_from_slice(&[2, 0, 0, 0, 0, 2 + (kind >> 6) % 3]);
        }
        if kind & 2 == 2 && bytes.len() > VNET_BYTES {
            fix_lengths(&mut bytes[VNET_BYTES..]);
        }
        let input = bytes.clone();
        let length = bytes.len();
        bytes.resize(encap::BUFFER_BYTES, 0xee);
        let index = u32::try_from(buffers.len()).unwrap();
        let pushed = engine.push(&table, &mut bytes, index, length);
        buffers.push(bytes);
        if pushed == PushOutcome::Queued {
            let frame = &input[VNET_BYTES..];
            let peer = table.by_mac(frame[..6].try_into().unwrap()).unwrap();
            let destination = (peer, Frame::parse(frame).unwrap().flow_hash % sockets);
            expected.entry(destination).or_default().extend(expected_wire_frames(&input));
        } else if !matches!(pushed, PushOutcome::Dropped(_)) {
            assert!(Frame::parse(engine.reply()).is_some(), "the ICMP error must be a valid frame");
        }
    }
    let mut found: BTreeMap<(u32, u32), Vec<Vec<u8>>> = BTreeMap::new();
    for burst in engine.bursts() {
        let slices: Vec<&[u8]> = engine.chains().slices(burst.chain, &buffers).collect();
        let bytes = slices.concat();
        assert!(
            slices.len() <= 1024 && bytes.len() <= 65_507 && bytes.len() == burst.chain.bytes,
            "{burst:?}"
        );
        assert!((1..=segments).contains(&burst.datagrams), "{burst:?}");
        let datagrams: Vec<&[u8]> = bytes.chunks(burst.segment.into()).collect();
        assert_eq!(datagrams.len(), usize::from(burst.datagrams));
        let frames = found.entry((burst.peer, burst.socket)).or_default();
        for datagram in datagrams {
            assert_eq!(datagram[..8], [8, 0, 0, 0, 0, 0, 1, 0]);
            frames.push(datagram[8..].to_vec());
        }
    }
    for frame in found.values_mut().chain(expected.values_mut()).flatten() {
        *frame = packets::normalize_zero_checksum(frame);
    }
    assert!(found == expected, "{found:02x?}\n{expected:02x?}");
}

/// Returns the expected wire frames for a frame with a virtio-net header. For a super-frame only the GSO type
/// and size are taken from that header, and the offsets come from the frame itself.
fn expected_wire_frames(input: &[u8]) -> Vec<Vec<u8>> {
    let layout = Frame::parse(&input[VNET_BYTES..]).unwrap();
    if input[1] == 0 || layout.payload_bytes() == 0 {
        let mut single = input.to_vec();
        single[1..4].fill(0);
        return packets::on_the_wire(&single);
    }
    kernel_segments(&input[VNET_BYTES..], &layout, be16(&[input[5], input[4]], 0).into())
}

/// Returns the segments into which the kernel would split the frame.
fn kernel_segments(frame: &[u8], layout: &Frame, size: usize) -> Vec<Vec<u8>> {
    let mut frame = frame[..layout.end].to_vec();
    let offset = if layout.transport == Transport::Tcp { 16 } else { 6 };
    let gso = match (layout.transport, layout.network) {
        (Transport::Tcp, Network::V4) => 1,
        (Transport::Tcp, _) => 4,
        _ => 5,
    };
    let sum = packets::pseudo_sum(&frame, layout.network_at, layout.transport_at);
    frame[layout.transport_at + offset..][..2].copy_from_slice(&sum.to_be_bytes());
    packets::on_the_wire(&packets::vnet(gso, layout.payload_at, size, layout.transport_at, offset, &frame))
}

/// Makes the lengths in the headers fit the frame.
fn fix_lengths(frame: &mut [u8]) {
    let end = frame.len();
    if end < 14 {
        return;
    }
    let at = packets::network_at(frame);
    let length = |n: usize| u16::try_from(n).unwrap_or(u16::MAX).to_be_bytes();
    match be16(frame, at - 2) {
        0x0800 if end >= at + 28 => {
            frame[at] = 0x45;
            frame[at + 2..at + 4].copy_from_slice(&length(end - at));
            if frame[at + 9] == 17 {
                frame[at + 24..at + 26].copy_from_slice(&length(end - at - 20));
            }
        }
        0x86dd if end >= at + 48 => {
            frame[at] = 0x60;
            frame[at + 4..at + 6].copy_from_slice(&length(end - at - 40));
            if frame[at + 6] == 17 {
                frame[at + 44..at + 46].copy_from_slice(&length(end - at - 40));
            }
        }
        _ => {}
    }
}

/// Changes two bytes of the payload so that the transport's checksum is zero, which has two encodings.
fn make_checksum_zero(frame: &mut [u8]) {
    let Some(layout) = Frame::parse(frame).filter(|layout| layout.transport != Transport::Other) else {
        return;
    };
    if layout.payload_bytes() < 2 {
        return;
    }
    let offset = if layout.transport == Transport::Tcp { 16 } else { 6 };
    frame[layout.transport_at + offset..][..2].fill(0);
    frame[layout.payload_at..][..2].fill(0);
    let pseudo = packets::pseudo_sum(frame, layout.network_at, layout.transport_at);
    let sum = packets::ones_sum(&[&pseudo.to_be_bytes(), &frame[layout.transport_at..layout.end]]);
    frame[layout.payload_at..][..2].copy_from_slice(&(!sum).to_be_bytes());
}

/// Corrects the IPv4 and transport checksums. With `partial`, the transport checksum holds only the
/// pseudo-header's sum.
fn fix_checksums(frame: &mut [u8], partial: bool) {
    let Some(layout) = Frame::parse(frame).filter(|layout| layout.transport != Transport::Other) else {
        return;
    };
    if layout.network == Network::V4 {
        packets::header_checksum(frame, layout.network_at);
    }
    let offset = if layout.transport == Transport::Tcp { 16 } else { 6 };
    let sum = packets::pseudo_sum(frame, layout.network_at, layout.transport_at);
    frame[layout.transport_at + offset..][..2].copy_from_slice(&sum.to_be_bytes());
    if !partial {
        packets::fill(&mut frame[..layout.end], layout.transport_at, offset);
    }
}

/// Checks that decapsulation delivers the same packets as a simple model.
///
/// The settings are a flag byte (bit 0: source check, bit 1: UDP super-frames) and the MTU. An entry's header
/// has a kind, the ECN bits, a segment size (2 bytes), a length (2 bytes) and a repeat count. The bits of the
/// kind mean:
///
/// - bit 0: use this network's VXLAN header and a known peer's MAC address
/// - bit 1: correct the lengths and checksums
/// - bit 2: leave the transport checksum partial
/// - bit 3: append the datagram to the previous buffer
/// - bit 4: use the segment size
/// - bit 5: make the transport checksum zero
pub fn decap(mut data: &[u8]) {
    let [flags, mtu_index] = take(&mut data);
    let settings = DecapSettings {
        vni: Vni::DEFAULT,
        mtu: mtu(mtu_index),
        mac: VtepMac::locally_administered([0xfe; 6]),
        source_check: flags & 1 == 1,
        udp_super_frames: flags & 2 == 2,
    };
    let mut engine = Decap::new(settings);
    let table = table();
    let mut buffers: Vec<Vec<u8>> = Vec::new();
    let mut metadata: Vec<Datagram> = Vec::new();
    for _ in 0..ENTRIES {
        let [kind, ecn, low, high, length @ ..] = take::<7>(&mut data);
        let mut bytes = body(&mut data, length);
        if kind & 1 == 1 && bytes.len() > 8 + 14 {
            bytes[..8].copy_from_slice(&[8, 0, 0, 0, 0, 0, 1, 0]);
            bytes[14..20].copy_from_slice(&[2, 0, 0, 0, 0, 2]);
        }
        if kind & 2 == 2 && bytes.len() > 8 + 14 {
            fix_lengths(&mut bytes[8..]);
            if kind & 32 == 32 {
                make_checksum_zero(&mut bytes[8..]);
            }
            fix_checksums(&mut bytes[8..], kind & 4 == 4);
        }
        if let (8, Some(buffer), Some(last)) = (kind & 8, buffers.last_mut(), metadata.last_mut())
            && buffer.len() + bytes.len() <= decap::BUFFER_BYTES
        {
            last.segment = last.segment.or(u16::try_from(buffer.len()).ok());
            buffer.extend(bytes);
            last.bytes = buffer.len();
        } else {
            let segment = (kind & 16 == 16).then_some(u16::from_le_bytes([low, high]));
            let from = SocketAddr::new(underlay(2 + (kind >> 7)), 5000);
            let buffer = u32::try_from(buffers.len()).unwrap();
            metadata.push(Datagram { buffer, bytes: bytes.len(), from, segment, ecn: ecn & 3 });
            buffers.push(bytes);
        }
        if data.is_empty() {
            break;
        }
    }
    let expected: Vec<Vec<u8>> = metadata
        .iter()
        .flat_map(|got| expected_packets(settings, &table, &buffers[got.buffer as usize], got))
        .collect();
    for got in &metadata {
        engine.push(&table, &mut buffers, *got);
    }
    engine.finish(&buffers);
    let mut found = Vec::new();
    for write in engine.writes() {
        let slices: Vec<&[u8]> = engine.chains().slices(write.chain, &buffers).collect();
        let bytes = slices.concat();
        assert!(slices.len() <= 1024 && slices[0].len() >= VNET_BYTES && bytes.len() == write.chain.bytes);
        packets::assert_counted(&bytes, write.packets, write.bytes);
        found.extend(packets::on_the_wire(&bytes));
    }
    if metadata.iter().all(|got| got.ecn == 0) {
        let normal = |frames: &[Vec<u8>]| frames.iter().map(|f| packets::normalize(f)).collect::<Vec<_>>();
        packets::assert_same_flows(&normal(&found), &normal(&expected));
    } else {
        assert!(found.len() <= expected.len(), "ECN marks may drop packets, but must never add any");
    }
}

/// Returns the packets of a receive buffer that should be accepted, as the TAP device should deliver them.
fn expected_packets(
    settings: DecapSettings,
    table: &ForwardingTable,
    buffer: &[u8],
    metadata: &Datagram,
) -> Vec<Vec<u8>> {
    let is_single = buffer.get(8..).and_then(Frame::parse).is_some_and(|layout| {
        buffer[0] & 8 == 8 && layout.network != Network::Other && layout.end == buffer.len() - 8
    });
    let size = metadata.segment.map_or(0, usize::from);
    let datagrams = buffer.chunks(if is_single || size == 0 { buffer.len().max(1) } else { size });
    let ours = datagrams.filter(|datagram| {
        let peer = datagram.get(14..20).and_then(|mac| table.by_mac(mac.try_into().unwrap()));
        let known = peer.is_some_and(|peer| table.entry(peer).underlay == metadata.from.ip());
        datagram.len() >= 22
            && datagram[0] & 8 == 8
            && datagram[4..7] == [0, 0, 1]
            && (known || !settings.source_check)
            && datagram[14] & 1 == 0
            && ![[0; 6], settings.mac.octets()].iter().any(|mac| datagram[14..20] == *mac)
    });
    ours.flat_map(|datagram| packets_in(settings, &datagram[8..], if is_single { size } else { 0 })).collect()
}

/// Returns the wire packets that a frame represents. `udp_gso_size` is its segment size if it is a UDP
/// super-frame.
fn packets_in(settings: DecapSettings, frame: &[u8], udp_gso_size: usize) -> Vec<Vec<u8>> {
    let layout = Frame::parse(frame).unwrap();
    if layout.transport == Transport::Other {
        return vec![frame.to_vec()];
    }
    let tcp = layout.transport == Transport::Tcp;
    let offset = if tcp { 16 } else { 6 };
    let transport = &frame[layout.transport_at..layout.end];
    let pseudo = packets::pseudo_sum(frame, layout.network_at, layout.transport_at);
    let field = be16(transport, offset);
    let valid = packets::ones_sum(&[&pseudo.to_be_bytes(), transport]) == 0xffff;
    let partial = !valid && field == pseudo;
    if (!valid && !partial) || (!tcp && field == 0) {
        return vec![frame.to_vec()];
    }
    let header = &frame[layout.network_at..layout.transport_at];
    let is_valid = (layout.network != Network::V4 || packets::ones_sum(&[header]) == 0xffff)
        && (tcp || usize::from(be16(transport, 4)) == transport.len());
    let headers_bytes = layout.payload_at - layout.network_at;
    let size = match usize::from(settings.mtu.get()) {
        mtu if tcp && layout.network_bytes() > mtu => {
            if headers_bytes < 1280 { mtu.min(1280) } else { mtu }.saturating_sub(headers_bytes)
        }
        _ if !tcp && udp_gso_size < layout.payload_bytes() => udp_gso_size,
        _ => 0,
    };
    if is_valid && size > 0 {
        return kernel_segments(frame, &layout, size);
    }
    let mut frame = frame.to_vec();
    if partial {
        packets::fill(&mut frame, layout.transport_at, offset);
    }
    vec![frame]
}
