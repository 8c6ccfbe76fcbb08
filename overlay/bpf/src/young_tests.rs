//! Tests the array of young connections, and the packet sizes that new connections share.

use super::*;
use crate::path_mtu::PathMtu;
use crate::young::{Reply, YoungFlow};

const CLIENT: &str = "172.21.1.130";
const SERVER: &str = "172.22.2.2";

fn request(client_port: u16, payload: usize) -> Vec<u8> {
    ip_packet(CLIENT, SERVER, Some(TcpHeader { source_port: client_port, ..ack_header() }), payload)
}

fn response(client_port: u16) -> Vec<u8> {
    let tcp = TcpHeader { source_port: 80, destination_port: client_port, ..ack_header() };
    ip_packet(SERVER, CLIENT, Some(tcp), 0)
}

/// Returns the slot of a flow that has begun at `NOW`, and whose first sample has completed.
fn occupied(bytes: &[u8]) -> YoungFlow {
    let mut slot = YoungFlow::default();
    slot.occupy(&sample(bytes, NOW).key, &FlowEntry::default(), &settings(), NOW);
    learn_at(&mut slot.entry, bytes, 7, NOW);
    slot
}

/// Records a FIN as the programs do. `other` is the slot in which they look for the other direction.
fn send_fin(own: &mut YoungFlow, other: &mut YoungFlow) -> Option<Reply> {
    let reply = other.observe_peers_fin(own.half_close()?);
    own.settle(reply, NOW);
    Some(reply)
}

/// Returns the entry of a connection from this port, whose handshake has completed at `now`.
fn after_handshake(client_port: u16, server_port: u16, now: u64) -> FlowEntry {
    let tcp = TcpHeader { source_port: client_port, destination_port: server_port, ..ack_header() };
    let [syn, ack] = [TcpHeader { syn: true, ack: false, ..tcp.clone() }, tcp]
        .map(|tcp| ip_packet(CLIENT, SERVER, Some(tcp), 0));
    let mut entry = FlowEntry::default();
    entry.decide(&parse(&syn), &settings(), now);
    entry.hold(1);
    complete_sample(&mut entry, &ack, 1, now);
    entry
}

#[test]
fn slot_holds_only_its_own_flow_from_its_own_origin() {
    let key = sample(&request(4000, 0), NOW).key;
    let mut slot = occupied(&request(4000, 0));
    assert!(slot.holds(&key));
    for other in [
        sample(&request(4001, 0), NOW).key,
        FlowKey { flow: Flow { ttl: 9, ..key.flow }, ..key },
        FlowKey { origin: Origin { device: 9, ..key.origin }, ..key },
    ] {
        assert!(!slot.holds(&other), "{other:?}");
    }
    slot.vacate();
    assert!(!slot.holds(&key));
    assert!(!YoungFlow::default().holds(&FlowKey::default()));
}

#[test]
fn open_connection_keeps_its_slot_for_one_period_and_then_moves_to_the_flow_cache() {
    let mut slot = occupied(&request(4000, 0));
    let times = [NEXT_PERIOD - 1, NEXT_PERIOD, NEXT_PERIOD + 1];
    assert_eq!(times.map(|now| slot.keeps(TcpEvent::None, &settings(), now)), [true, false, false]);
    assert_eq!(times.map(|now| slot.is_available(now)), [false, false, true]);
    assert_eq!(times.map(|now| slot.entry.count_use(&settings(), now)), [false, true, false]);
    assert!(slot.has_survivor());

    assert!(slot.keeps(TcpEvent::Syn, &settings(), NEXT_PERIOD), "the ports are used again");
    assert!(!slot.is_available(NEXT_PERIOD + 1));
}

#[test]
fn slots_are_free_only_after_both_fins() {
    let [mut client, mut server] = [occupied(&request(4000, 0)), occupied(&response(4000))];
    assert_eq!(send_fin(&mut client, &mut server), Some(Reply::Open));
    assert_eq!(send_fin(&mut client, &mut server), None, "a repeated FIN changes nothing");
    assert_eq!([client, server].map(|slot| slot.is_available(NOW + 1)), [false; 2]);

    assert_eq!(send_fin(&mut server, &mut client), Some(Reply::Closed));
    for mut slot in [client, server] {
        assert!(slot.is_available(NOW));
        assert!(!slot.has_survivor());
        assert!(
            slot.keeps(TcpEvent::None, &settings(), NEXT_PERIOD),
            "a late ACK must not enter the flow cache"
        );
    }
}

#[test]
fn flow_whose_reply_has_collided_moves_to_the_flow_cache_at_its_fin() {
    let [mut client, mut stranger] = [occupied(&request(4000, 0)), occupied(&response(4001))];
    stranger.half_close();
    assert_eq!(send_fin(&mut client, &mut stranger), Some(Reply::Elsewhere));
    assert!(!stranger.is_available(NOW + 1));
    assert!(client.is_available(NOW + 1));
    assert!(client.has_survivor());
}

#[test]
fn moved_entry_forwards_nothing_before_its_next_sample_and_stays_suspended() {
    let bytes = request(4000, 0);
    let [mut open, mut suspended] = [learned_entry(&bytes); 2];
    suspended.suspend(&settings(), NOW);
    let actions = [&mut open, &mut suspended].map(|entry| {
        entry.expire(NOW + 1);
        entry.decide(&parse(&bytes), &settings(), NOW + 1)
    });
    assert_eq!(actions, [Action::Sample, Action::SlowPath]);
}

#[test]
fn connections_from_consecutive_ports_rarely_collide() {
    let flows = (40_000..40_200).flat_map(|port| [request(port, 0), response(port)]);
    let slots: std::collections::BTreeSet<u32> =
        flows.map(|bytes| YoungFlow::slot(parse(&bytes).flow.digest())).collect();
    assert!(slots.len() > 360, "400 flows have {} slots", slots.len());
}

/// Returns the action for a request of this size, after the programs have consulted `path`.
fn decide_with(path: &PathMtu, entry: &mut FlowEntry, payload: usize, now: u64) -> Action {
    let packet = parse(&request(4001, payload));
    if entry.needs_path_mtu(&packet) && path.covers(&packet.flow, entry, &settings(), now) {
        entry.adopt_path_mtu(&packet, &path.validity);
    }
    entry.decide(&packet, &settings(), now)
}

/// Records a sample of this size from another connection to port 80.
fn record(path: &mut PathMtu, payload: usize, now: u64) {
    let large = sample(&request(4000, payload), now);
    path.record(&large.key.flow, &after_handshake(4000, 80, now), &large.validity, &settings(), now);
}

#[test]
fn new_connection_shares_a_validated_size_until_its_sample_expires() {
    let mut path = PathMtu::default();
    record(&mut path, 600, NOW);
    record(&mut path, 1000, NOW + 50);
    let later = NOW + 100;
    assert_eq!(decide_with(&path, &mut after_handshake(4001, 80, later), 1001, later), Action::Sample);

    let mut entry = after_handshake(4001, 80, later);
    let actions = [later, NEXT_PERIOD - 1, NEXT_PERIOD].map(|now| decide_with(&path, &mut entry, 1000, now));
    assert_eq!(actions, [Action::FastPath, Action::FastPath, Action::Sample]);

    path.revoke();
    assert_eq!(decide_with(&path, &mut after_handshake(4001, 80, later), 1000, later), Action::Sample);
}

#[test]
fn validated_size_applies_only_to_the_same_path_and_validates_nothing_else() {
    type Change = fn(&mut FlowEntry);
    let mut path = PathMtu::default();
    record(&mut path, 1000, NOW);
    let changes: [(&str, Change); 7] = [
        ("another port", |entry| *entry = after_handshake(4001, 81, NOW)),
        ("another device", |entry| entry.device = 8),
        ("another endpoint", |entry| entry.rewrite.to.destination[0] ^= 1),
        ("smaller outer headers", |entry| entry.learn_outer_headers(&outer_headers(&[]), 2, 512)),
        ("an old connection", |entry| entry.is_new_connection = false),
        ("an expired entry", |entry| entry.expire(NOW)),
        ("a held entry", |entry| entry.hold(NO_SAMPLE)),
    ];
    for (what, change) in changes {
        let mut entry = after_handshake(4001, 80, NOW);
        change(&mut entry);
        assert_eq!(decide_with(&path, &mut entry, 1000, NOW), Action::Sample, "{what}");
    }
}

proptest! {
    #[test]
    fn reply_digest_is_the_digest_of_the_reply(source: [u32; 4], destination: [u32; 4], ports: [u8; 4]) {
        let flow = Flow { source, destination, ports, ..Flow::default() };
        let mut reply = Flow::default();
        reply.set_to_reply_of(&flow);
        prop_assert_eq!(flow.reply_digest(), reply.digest());
    }
}
