//! Tests two devices that are connected in memory. gotatun's timers read the real clock, so rekeying is
//! tested on virtual time, in `tests/machines/kernel_modules.rs`.

use std::time::{Duration, Instant, SystemTime};

use etherparse::{Icmpv4Type, Icmpv6Type, PacketBuilder, SlicedPacket, TransportSlice, icmpv4, icmpv6};
use overlay_datapath::packet::vnet::Vnet;
use proptest::prelude::*;

use super::*;
use crate::load::{HANDSHAKES_PER_SENDER, HANDSHAKES_PER_TICK};

/// Host `n` has the subnet 10.0.n.0/24.
struct Host {
    n: u8,
    address: SocketAddr,
    device: Device,
    out: Datagrams,
    /// The first payload byte of each packet that the device has accepted.
    delivered: Vec<u8>,
}

/// Returns the line that selects the peer with this private key.
fn peer(private: u8) -> String {
    format!("public_key={}", hex::encode(Identity::new([private; 32]).public.to_bytes()))
}

fn add_peer(private: u8, n: u8) -> String {
    format!("{}\nendpoint=192.0.2.{n}:51820\nallowed_ip=10.0.{n}.0/24", peer(private))
}

impl Host {
    fn new(n: u8) -> Self {
        let device = Device::new(1420, Now { monotonic: Instant::now(), wall: SystemTime::now() });
        let address = ([192, 0, 2, n], 51820).into();
        let mut host = Self { n, address, device, out: Datagrams::default(), delivered: Vec::new() };
        host.set(&format!("private_key={}\n{}", hex::encode([n; 32]), add_peer(3 - n, 3 - n)));
        host
    }

    fn set(&mut self, lines: &str) {
        self.device.configure(&Change::parse(lines).unwrap(), &mut self.out);
    }

    fn send(&mut self, byte: u8) {
        self.send_between([self.n, 3 - self.n], &[byte; 40]);
    }

    fn send_between(&mut self, [from, to]: [u8; 2], payload: &[u8]) {
        let mut frame = Vnet::default().encode().to_vec();
        PacketBuilder::ipv4([10, 0, from, 2], [10, 0, to, 2], 64)
            .udp(1, 2)
            .write(&mut frame, payload)
            .unwrap();
        self.device.encrypt(&IpPacket::parse(&mut frame).unwrap(), &mut self.out);
    }

    fn take(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.out).iter().map(|(_, datagram)| datagram.to_vec()).collect()
    }

    fn take_lengths(&mut self) -> Vec<usize> {
        self.take().iter().map(Vec::len).collect()
    }

    fn receive(&mut self, remote: SocketAddr, datagrams: &[Vec<u8>]) {
        for datagram in datagrams {
            let packet = self.device.decrypt(Endpoint { remote, local: None }, datagram, &mut self.out);
            self.delivered.extend(packet.map(|packet| packet[28]));
        }
    }

    fn advance(&mut self, monotonic_s: u64, wall_s: u64) {
        let mut now = self.device.local.now;
        now.monotonic += Duration::from_secs(monotonic_s);
        now.wall += Duration::from_secs(wall_s);
        self.device.tick(now, &mut self.out);
    }

    fn peer_status(&self) -> crate::uapi::PeerStatus {
        self.device.status(0, self.device.local.now).peers.remove(0)
    }
}

const INITIATION: usize = 148;
const RESPONSE: usize = 92;
const COOKIE: usize = 64;

fn exchange(a: &mut Host, b: &mut Host) {
    for _ in 0..5 {
        let from_b = b.take();
        b.receive(a.address, &a.take());
        a.receive(b.address, &from_b);
    }
    assert!(a.out.is_empty() && b.out.is_empty());
}

fn connected() -> [Host; 2] {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.send(0);
    exchange(&mut a, &mut b);
    assert_eq!(b.delivered.pop(), Some(0));
    [a, b]
}

#[test]
fn the_newest_packets_wait_for_simultaneous_handshakes() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    (0..200).for_each(|byte| a.send(byte));
    b.send(7);
    assert!(a.peer_status().handshake.is_zero());
    exchange(&mut a, &mut b);
    assert_eq!(b.delivered, (72..200).collect::<Vec<u8>>());
    assert_eq!(a.delivered, [7]);
    assert_eq!(a.peer_status().sent_bytes, b.peer_status().received_bytes);
    assert!(!a.peer_status().handshake.is_zero() && !b.peer_status().handshake.is_zero());
}

#[test]
fn handshakes_from_many_addresses_need_cookies_for_a_second() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.send(0);
    let initiation = a.take();
    for last in (0..=u8::MAX).take(HANDSHAKES_PER_TICK + 1) {
        b.receive(([198, 51, 100, last], 1).into(), &initiation);
    }
    assert_eq!(b.take_lengths(), [RESPONSE, COOKIE]);
    b.advance(1, 1);
    b.receive(a.address, &initiation);
    assert!(b.out.is_empty());
}

#[test]
fn packets_are_padded_up_to_the_mtu() {
    let [mut a, _] = connected();
    for length in [33, 48, 1409, 1421] {
        a.send_between([1, 2], &vec![0; length - 28]);
    }
    assert_eq!(a.take_lengths(), [48, 48, 1420, 1421].map(|length| length + 32));
}

#[test]
fn allowed_ips_apply_in_both_directions() {
    let [mut a, mut b] = connected();
    a.send_between([1, 9], &[1]);
    assert!(a.out.is_empty());
    a.send_between([9, 2], &[2]);
    a.send(3);
    exchange(&mut a, &mut b);
    // The longer prefix of another peer wins.
    b.set(&format!("{}\nallowed_ip=10.0.1.0/25", peer(5)));
    a.send(4);
    exchange(&mut a, &mut b);
    assert_eq!(b.delivered, [3]);
}

#[test]
fn different_preshared_keys_carry_nothing() {
    for (key, expected) in [(7, &[1][..]), (8, &[])] {
        let [mut a, mut b] = [1, 2].map(Host::new);
        a.set(&format!("{}\npreshared_key={}", peer(2), hex::encode([7; 32])));
        b.set(&format!("{}\npreshared_key={}", peer(1), hex::encode([key; 32])));
        a.send(1);
        exchange(&mut a, &mut b);
        assert_eq!(b.delivered, expected);
    }
}

#[test]
fn a_responder_sends_nothing_in_an_unconfirmed_session() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.send(1);
    b.receive(a.address, &a.take());
    b.send(2);
    assert_eq!(b.take_lengths(), [RESPONSE]);
    // The response is lost, so the responder starts its own handshake.
    b.advance(5, 5);
    exchange(&mut a, &mut b);
    assert_eq!([a.delivered, b.delivered], [[2], [1]]);
}

#[test]
fn removing_a_peer_forgets_its_handshake_timestamp() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.send(1);
    let initiation = a.take().remove(0);
    for _ in 0..2 {
        b.receive(a.address, &[initiation.clone(), initiation.clone()]);
        assert_eq!(b.take_lengths(), [RESPONSE]);
        b.set(&format!("{}\nremove=true\n{}", peer(1), add_peer(1, 1)));
    }
    b.receive(a.address, &vec![initiation; 100]);
    assert_eq!(b.take_lengths().last(), Some(&COOKIE));
}

#[test]
fn a_clock_that_is_set_forward_restarts_a_pending_handshake() {
    let mut a = Host::new(1);
    a.send(1);
    a.advance(1, 3600);
    assert_eq!(a.take_lengths(), [INITIATION; 2]);
}

#[test]
fn a_handshake_moves_the_endpoint_only_when_it_is_confirmed() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    let elsewhere = SocketAddr::from(([192, 0, 2, 9], 1));
    a.send(1);
    let initiation = a.take();
    b.receive(a.address, &initiation);
    b.take();
    // After a restart, the same initiation is accepted again.
    b = Host::new(2);
    b.receive(elsewhere, &initiation);
    assert_eq!(b.out.iter().map(|(to, _)| to.remote).collect::<Vec<_>>(), [elsewhere]);
    assert_eq!(b.peer_status().endpoint, Some(a.address));
    a.address = elsewhere;
    exchange(&mut a, &mut b);
    assert_eq!(b.peer_status().endpoint, Some(elsewhere));
    assert_eq!(b.delivered, [1]);
}

#[test]
fn a_restarted_device_reconnects_when_its_peer_uses_the_old_session() {
    let [mut a, _] = connected();
    let mut b = Host::new(2);
    a.send(1);
    a.send(2);
    let stale = a.take();
    b.receive(([192, 0, 2, 9], 51820).into(), &stale);
    assert!(b.out.is_empty());
    b.receive(a.address, &stale);
    assert_eq!(b.out.iter().count(), 1);
    exchange(&mut a, &mut b);
    a.send(3);
    exchange(&mut a, &mut b);
    assert_eq!(b.delivered, [3]);
}

#[test]
fn a_new_private_key_loses_no_packet() {
    let [mut a, mut b] = connected();
    a.set(&format!("private_key={}", hex::encode([5; 32])));
    a.send(1);
    b.send(2);
    exchange(&mut a, &mut b);
    assert!(b.delivered.is_empty());
    b.set(&format!("{}\npersistent_keepalive_interval=1\n{}\nremove=true", add_peer(5, 1), peer(1)));
    exchange(&mut a, &mut b);
    assert_eq!([a.delivered, b.delivered], [[2], [1]]);
}

/// Returns an initiation of host 1 with a newer timestamp than all before it.
fn new_initiation() -> Vec<Vec<u8>> {
    let mut restarted = Host::new(1);
    restarted.send(0);
    restarted.take()
}

#[test]
fn unconfirmed_handshakes_never_replace_the_working_session() {
    let [mut a, mut b] = connected();
    for byte in 0..20 {
        b.receive(a.address, &new_initiation());
        assert_eq!(b.take_lengths(), [RESPONSE]);
        a.send(byte);
        b.send(byte);
        exchange(&mut a, &mut b);
    }
    assert_eq!(a.delivered, (0..20).collect::<Vec<_>>());
    assert_eq!(b.delivered, a.delivered);
}

#[test]
fn an_old_initiation_is_rejected_after_a_confirmed_handshake() {
    let old = new_initiation();
    let [a, mut b] = connected();
    b.receive(a.address, &old);
    assert!(b.out.is_empty());
}

#[test]
fn a_keepalive_in_either_direction_renews_an_old_session() {
    for sender in [1, 2] {
        let [mut a, mut b] = connected();
        let first = a.peer_status().handshake;
        a.advance(120, 120);
        b.advance(120, 120);
        assert!(a.out.is_empty(), "an idle session must not be renewed");
        a.send(9);
        let delayed = a.take();

        let host = if sender == 1 { &mut a } else { &mut b };
        host.set(&format!("{}\npersistent_keepalive_interval=25", peer(3 - sender)));
        exchange(&mut a, &mut b);
        assert_eq!(a.peer_status().handshake, first + Duration::from_mins(2));
        b.receive(a.address, &delayed);
        assert_eq!(b.delivered, [9]);
    }
}

#[test]
fn a_sender_with_a_valid_cookie_is_limited_under_load() {
    let mut b = Host::new(2);
    b.receive(([198, 51, 100, 1], 1).into(), &vec![new_initiation().remove(0); HANDSHAKES_PER_TICK]);
    b.take();

    let mut responses = 0;
    for _ in 0..2 * HANDSHAKES_PER_SENDER {
        let identity = Identity::new([1; 32]);
        let public = Identity::new([2; 32]).public;
        let mut sender = gotatun::noise::Tunn::new(
            identity.private,
            public,
            None,
            None,
            IndexTable::from_os_rng(),
            identity.limiter,
        );
        // The first attempt fetches the cookie.
        for _ in 0..2 {
            let initiation = sender.format_handshake_initiation(true).unwrap().into_bytes();
            b.receive(([192, 0, 2, 1], 1).into(), &[initiation.to_vec()]);
            for reply in b.take() {
                responses += usize::from(reply.len() == RESPONSE);
                sender.handle_incoming_packet(Packet::from_bytes(reply[..].into()).try_into_wg().unwrap());
            }
        }
    }
    assert_eq!(responses, HANDSHAKES_PER_SENDER);
}

#[test]
fn a_key_of_low_order_gets_no_handshake() {
    for first_byte in [0, 1] {
        let mut key = [0; 32];
        key[0] = first_byte;
        let mut a = Host::new(1);
        a.set(&format!("public_key={}\nendpoint=192.0.2.9:1\nallowed_ip=10.0.9.0/24", hex::encode(key)));
        a.send_between([1, 9], &[1]);
        assert!(a.out.is_empty());
    }
}

/// Returns a UDP packet of each family from host 1 to host `to`.
fn packets_to(to: u8, ecn: u8) -> [Vec<u8>; 2] {
    let [mut ipv4, mut ipv6] = [Vec::new(), Vec::new()];
    PacketBuilder::ipv4([10, 0, 1, 2], [10, 0, to, 2], 64).udp(1, 2).write(&mut ipv4, &[7]).unwrap();
    PacketBuilder::ipv6([1; 16], [to; 16], 64).udp(1, 2).write(&mut ipv6, &[7]).unwrap();
    ipv4[1] = 0xb8 | ecn;
    ipv6[1] = 0x80 | (ecn << 4);
    [ipv4, ipv6]
}

fn encrypt(host: &mut Host, packet: &[u8]) -> Option<Vec<u8>> {
    let mut frame = [&Vnet::default().encode()[..], packet].concat();
    host.device.encrypt(&IpPacket::parse(&mut frame).unwrap(), &mut host.out)
}

#[test]
fn ecn_is_copied_to_the_outer_header() {
    let [mut a, _] = connected();
    a.set(&format!("{}\nallowed_ip=202::/16", peer(2)));
    for family in 0..2 {
        for ecn in [2, 0, 3, 1] {
            encrypt(&mut a, &packets_to(2, ecn)[family]);
        }
        assert_eq!(a.out.bursts().map(|(burst, _)| burst.ecn).collect::<Vec<_>>(), [2, 0, 2, 1]);
        a.take();
    }
}

#[test]
fn packets_without_a_peer_or_an_endpoint_get_a_limited_number_of_errors() {
    let mut a = Host::new(1);
    a.set(&format!("{}\nallowed_ip=10.0.5.0/24", peer(5)));
    for packet in [packets_to(5, 0), packets_to(9, 0)].concat() {
        let error = encrypt(&mut a, &packet).unwrap();
        assert!(error.ends_with(&packet));
        assert_eq!(addresses(&error).unwrap()[1], addresses(&packet).unwrap()[0]);
        match SlicedPacket::from_ip(&error).unwrap().transport.unwrap() {
            TransportSlice::Icmpv4(icmp) => {
                assert_eq!(
                    icmp.icmp_type(),
                    Icmpv4Type::DestinationUnreachable(icmpv4::DestUnreachableHeader::Host)
                );
            }
            TransportSlice::Icmpv6(icmp) => {
                assert_eq!(
                    icmp.icmp_type(),
                    Icmpv6Type::DestinationUnreachable(icmpv6::DestUnreachableCode::Address)
                );
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(encrypt(&mut a, &error), None, "an error must not cause another one");
    }

    a.advance(1, 1);
    assert_eq!((0..200).filter_map(|_| encrypt(&mut a, &packets_to(9, 0)[0])).count(), ERRORS_PER_TICK);
}

#[test]
fn invalid_requests_are_rejected() {
    let not_ascii = format!("private_key=a{}a", "é".repeat(31));
    for lines in
        ["listen_port=65536", "private_key=00", &not_ascii, "remove=true", "fwmark=1", "\u{feff}", "="]
    {
        assert!(Change::parse(lines).is_none(), "{lines}");
    }
    for line in ["allowed_ip=10.0.0.0/33", "allowed_ip=::", "endpoint=192.0.2.1", "listen_port=1"] {
        assert!(Change::parse(&format!("{}\n{line}", peer(1))).is_none(), "{line}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn only_a_new_authentic_datagram_is_delivered_and_moves_the_endpoint(at in 4usize..112, bits in 1u8..) {
        let [mut a, mut b] = connected();
        let elsewhere = SocketAddr::from(([192, 0, 2, 9], 1));
        a.send(0x77);
        let sent = a.take();
        prop_assert!(!sent[0].windows(8).any(|bytes| bytes == [0x77; 8]));
        let mut damaged = sent[0].clone();
        damaged[at] ^= bits;
        b.receive(elsewhere, &[damaged, sent[0][..at].to_vec(), Vec::new()]);
        prop_assert_eq!(b.peer_status().endpoint, Some(a.address));
        b.receive(elsewhere, &sent);
        b.receive(a.address, &sent);
        prop_assert_eq!(b.peer_status().endpoint, Some(elsewhere));
        prop_assert_eq!(b.delivered, [0x77]);
    }
}
