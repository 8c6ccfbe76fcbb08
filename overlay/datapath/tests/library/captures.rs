//! Compares the user-space data path with the kernel, byte for byte. `captures/make.sh` has recorded the
//! input and output of a kernel VXLAN device for real traffic. The data path encapsulates the recorded
//! frames, and decapsulates the recorded datagrams.
//!
//! Encapsulation must give exactly the same inner frames, VXLAN headers, and outer ECN and DF bits. Outer
//! ports and IP IDs are not compared. Decapsulation may differ in one respect ([`packets::normalize`]):
//! coalesced packets with DF get new IP IDs.

use std::net::{Ipv4Addr, SocketAddr};

use overlay_datapath::packet::decap::{Datagram, Decap, DecapSettings};
use overlay_datapath::packet::encap::{BUFFER_BYTES, Encap, EncapSettings, PushOutcome};
use overlay_datapath::packet::forwarding::ForwardingTable;
use overlay_types::{Mtu, Vni, VtepMac, VxlanPeer};

use crate::packets;

/// The VTEP MAC address and underlay address of each host in the recordings.
const SENDER: ([u8; 6], Ipv4Addr) = ([2, 0x97, 0, 0, 0, 1], Ipv4Addr::new(10, 98, 0, 1));
const RECEIVER: ([u8; 6], Ipv4Addr) = ([2, 0x97, 0, 0, 0, 2], Ipv4Addr::new(10, 98, 0, 2));
const MTU: u64 = 1450;

/// Parses a little-endian file in the classic pcap format, and returns its link type and packets.
fn pcap(file: &[u8]) -> (u32, Vec<&[u8]>) {
    let word = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap());
    assert_eq!(word(0), 0xa1b2_c3d4);
    let mut packets = Vec::new();
    let mut at = 24;
    while at < file.len() {
        let kept = word(at + 8) as usize;
        let length = word(at + 12) as usize;
        assert_eq!(kept, length, "the recorded packet is truncated");
        packets.push(&file[at + 16..at + 16 + kept]);
        at += 16 + kept;
    }
    (word(20), packets)
}

/// Returns the recorded frames as a TAP would deliver them, each with its virtio-net header.
fn device(file: &'static [u8]) -> Vec<&'static [u8]> {
    let (link, packets) = pcap(file);
    // 147 is `LINKTYPE_USER0`.
    assert_eq!(link, 147);
    packets
}

/// A datagram that the kernel sent.
struct Sent {
    tos: u8,
    bytes: &'static [u8],
}

impl Sent {
    /// Returns the inner frame with the outer TOS byte appended.
    fn inner(&self) -> Vec<u8> {
        [&self.bytes[8..], &[self.tos]].concat()
    }
}

fn underlay(file: &'static [u8]) -> Vec<Sent> {
    let (link, packets) = pcap(file);
    assert_eq!(link, 1);
    let sent = |packet: &'static [u8]| {
        let ip = &packet[14..];
        assert_eq!((ip[0], ip[9], &ip[12..16]), (0x45, 17, &SENDER.1.octets()[..]));
        assert_eq!(packets::be16(ip, 6), 0, "the outer packet must not have DF or be a fragment");
        assert_eq!(
            (packets::be16(ip, 22), packets::be16(ip, 26)),
            (8472, 0),
            "the outer UDP header must have port 8472 and no checksum"
        );
        Sent { tos: ip[1], bytes: &ip[28..] }
    };
    packets.into_iter().map(sent).collect()
}

fn table((mac, underlay): ([u8; 6], Ipv4Addr)) -> ForwardingTable {
    let peer = VxlanPeer { mac: VtepMac::try_from(mac).unwrap(), public_ip: underlay.into() };
    ForwardingTable::build([("10.97.9.0/24".parse().unwrap(), peer)].into_iter(), &ForwardingTable::default())
}

/// Encapsulates the frames, and returns each datagram with its outer ECN bits.
fn encapsulated(frames: &[&[u8]]) -> Vec<(u8, Vec<u8>)> {
    let mut encap = Encap::new(EncapSettings {
        vni: Vni::DEFAULT,
        mtu: Mtu::try_from(MTU).unwrap(),
        mac: VtepMac::try_from(SENDER.0).unwrap(),
        sockets: 8,
        segments: 64,
    });
    let table = table(RECEIVER);
    let mut buffers = vec![vec![0; BUFFER_BYTES]; frames.len()];
    for (n, frame) in frames.iter().enumerate() {
        buffers[n][..frame.len()].copy_from_slice(frame);
        let pushed = encap.push(&table, &mut buffers[n], u32::try_from(n).unwrap(), frame.len());
        // Multicast is dropped, as it is by the kernel's device.
        assert_eq!(pushed == PushOutcome::Queued, frame[packets::VNET_BYTES] & 1 == 0, "{pushed:?}");
    }
    let split = |burst: &overlay_datapath::packet::encap::Burst| {
        let bytes: Vec<u8> = encap.chains().slices(burst.chain, &buffers).flatten().copied().collect();
        let ecn = burst.ecn;
        bytes.chunks(burst.segment.into()).map(|datagram| (ecn, datagram.to_vec())).collect::<Vec<_>>()
    };
    encap.bursts().iter().flat_map(split).collect()
}

/// Decapsulates the datagrams, and returns the TAP writes. Up to `gro_limit` datagrams of equal length share
/// a receive buffer.
fn decapsulated(sent: &[Sent], gro_limit: usize) -> Vec<Vec<u8>> {
    let mut decap = Decap::new(DecapSettings {
        vni: Vni::DEFAULT,
        mtu: Mtu::try_from(MTU).unwrap(),
        mac: VtepMac::try_from(RECEIVER.0).unwrap(),
        source_check: true,
        udp_super_frames: true,
    });
    let table = table(SENDER);
    let from = SocketAddr::new(SENDER.1.into(), 40_000);
    let mut buffers: Vec<Vec<u8>> = Vec::new();
    let mut metadata: Vec<Datagram> = Vec::new();
    for Sent { tos, bytes } in sent {
        if let (Some(buffer), Some(last)) = (buffers.last_mut(), metadata.last_mut()) {
            let length = last.segment.map_or(last.bytes, usize::from);
            let whole = last.bytes.is_multiple_of(length);
            if whole && bytes.len() <= length && last.ecn == *tos && last.bytes / length < gro_limit {
                buffer.extend(*bytes);
                last.segment = u16::try_from(length).ok();
                last.bytes = buffer.len();
                continue;
            }
        }
        let buffer = u32::try_from(buffers.len()).unwrap();
        metadata.push(Datagram { buffer, bytes: bytes.len(), from, segment: None, ecn: *tos });
        buffers.push(bytes.to_vec());
    }
    for datagram in metadata {
        decap.push(&table, &mut buffers, datagram);
    }
    decap.finish(&buffers);
    assert_eq!(decap.drops(), []);
    let bytes = |write: &overlay_datapath::packet::decap::TapWrite| {
        decap.chains().slices(write.chain, &buffers).collect::<Vec<_>>().concat()
    };
    decap.writes().iter().map(bytes).collect()
}

/// Compares both directions with the recording. Returns the sender's recorded frames and the receiver's TAP
/// writes.
fn check(device_file: &'static [u8], underlay_file: &'static [u8]) -> (Vec<&'static [u8]>, Vec<Vec<u8>>) {
    let frames = device(device_file);
    let sent = underlay(underlay_file);
    let ours = encapsulated(&frames);
    for (_, datagram) in &ours {
        assert_eq!(datagram[..8], sent[0].bytes[..8], "the VXLAN headers differ");
    }
    let ours: Vec<_> = ours.into_iter().map(|(ecn, datagram)| [&datagram[8..], &[ecn]].concat()).collect();
    let theirs: Vec<_> = sent.iter().map(Sent::inner).collect();
    packets::assert_same_flows(&ours, &theirs);

    let theirs: Vec<_> = sent.iter().map(|datagram| datagram.bytes[8..].to_vec()).collect();
    for gro_limit in [1, 2, 64] {
        let writes = decapsulated(&sent, gro_limit);
        let back: Vec<_> = writes.iter().flat_map(|write| packets::on_the_wire(write)).collect();
        let [back, theirs] =
            [&back, &theirs].map(|all| all.iter().map(|f| packets::normalize(f)).collect::<Vec<_>>());
        packets::assert_same_flows(&back, &theirs);
    }
    (frames, decapsulated(&sent, 64))
}

macro_rules! recorded {
    ($name:literal) => {
        check(
            include_bytes!(concat!("../captures/", $name, ".device.pcap")),
            include_bytes!(concat!("../captures/", $name, ".underlay.pcap")),
        )
    };
}

/// Counts the frames with this `gso_type` in their virtio-net header: 1 is TCP over IPv4, 4 is TCP over IPv6,
/// 5 is UDP, and 0x80 is the ECN flag.
fn count(frames: &[impl AsRef<[u8]>], gso: u8) -> usize {
    frames.iter().filter(|frame| frame.as_ref()[1] == gso).count()
}

#[test]
fn tcp_over_ipv4_matches_the_kernel() {
    let (frames, writes) = recorded!("tcp4");
    let super_frames: Vec<_> = frames.iter().filter(|frame| frame[1] == 1).collect();
    assert_eq!(super_frames.len(), 2);
    assert!(
        super_frames.iter().all(|frame| writes.iter().any(|write| write == **frame)),
        "coalescing must restore the original super-frames"
    );
}

#[test]
fn tcp_over_ipv6_matches_the_kernel() {
    let (frames, writes) = recorded!("tcp6");
    let super_frames: Vec<_> = frames.iter().filter(|frame| frame[1] == 4).collect();
    assert_eq!(super_frames.len(), 2);
    assert!(
        super_frames.iter().all(|frame| writes.iter().any(|write| write == **frame)),
        "coalescing must restore the original super-frames"
    );
}

#[test]
fn congestion_marks_and_cwr_match_the_kernel() {
    let (frames, _) = recorded!("ecn");
    assert_eq!((count(&frames, 1), count(&frames, 0x81)), (1, 1));
}

#[test]
fn udp_super_frames_match_the_kernel_for_every_ecn_codepoint() {
    let (frames, writes) = recorded!("udp_gso");
    assert_eq!(count(&frames, 5), 6);
    assert!(count(&writes, 5) >= 4);
}

#[test]
fn vlan_tags_and_flags_of_super_frames_match_the_kernel() {
    let (frames, _) = recorded!("crafted");
    assert_eq!((count(&frames, 0x81), count(&frames, 0x84), count(&frames, 5)), (2, 2, 4));
}

#[test]
fn ip_fragments_match_the_kernel() {
    let (frames, writes) = recorded!("fragments");
    assert_eq!(frames.len(), writes.len());
}

#[test]
fn icmp_matches_the_kernel() {
    let (frames, _) = recorded!("ping");
    assert_eq!(frames.len(), 5);
}
