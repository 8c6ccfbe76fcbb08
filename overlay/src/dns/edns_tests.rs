//! Tests EDNS (RFC 6891) in the DNS server's own replies, and in the messages that it relays.

use std::net::SocketAddr;

use overlay_api::dns::edns::for_next_hop;
use overlay_api::dns::message::{Query, Transport, code};
use proptest::prelude::*;
use simple_dns::{RCODE, TYPE};
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::timeout;
use weft_test_support::wait::TIMEOUT;

use super::forward::{Forwarder, read_message, write_message};
use super::tests::{ip, query};

const CLIENT_SUBNET: u16 = 8;
const COOKIE: u16 = 10;
const KEEPALIVE: u16 = 11;
const PADDING: u16 = 12;
const EXTENDED_ERROR: u16 = 15;
/// An A record whose name points to the question.
const ADDRESS: &[u8] = &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
/// A TSIG record, without its data.
const SIGNATURE: &[u8] = &[1, b'k', 0, 0, 250, 0, 255, 0, 0, 0, 0, 0, 0];

/// Returns an OPT record with the flag DNSSEC OK, and 8 bytes in each option.
fn opt(codes: &[u16]) -> Vec<u8> {
    let mut record = vec![0, 0, 41, 4, 208, 0, 0, 0x80, 0];
    record.extend(u16::try_from(12 * codes.len()).unwrap().to_be_bytes());
    for code in codes {
        record.extend([&code.to_be_bytes()[..], &[0, 8], &[7; 8]].concat());
    }
    record
}

/// Returns a query with these additional records.
fn query_with(additional: &[&[u8]]) -> Vec<u8> {
    let mut bytes = [query("example.com", TYPE::A).bytes(), &additional.concat()].concat();
    bytes[11] = additional.len().try_into().unwrap();
    bytes
}

/// Returns a reply with one answer and these additional records.
fn reply_with(additional: &[&[u8]]) -> Vec<u8> {
    let mut bytes = query_with(&[&[ADDRESS], additional].concat());
    bytes[2] |= 0x80;
    bytes[7] = 1;
    bytes[11] -= 1;
    bytes
}

/// Forwards a query to a server that sends `reply`. Returns the query that has arrived there without its ID,
/// and the reply for the client.
async fn exchange(query: &Query, mut reply: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let is_udp = query.transport == Transport::Udp;
    let servers: [SocketAddr; 1] =
        [if is_udp { socket.local_addr() } else { listener.local_addr() }.unwrap()];

    let upstream = async {
        if is_udp {
            let mut received = [0; 512];
            let (length, from) = socket.recv_from(&mut received).await.unwrap();
            reply[..2].copy_from_slice(&received[..2]);
            socket.send_to(&reply, from).await.unwrap();
            return received[2..length].to_vec();
        }
        let (mut stream, _) = listener.accept().await.unwrap();
        let received = read_message(&mut stream).await.unwrap();
        reply[..2].copy_from_slice(&received[..2]);
        write_message(&mut stream, &reply).await.unwrap();
        received[2..].to_vec()
    };
    let forwarder = Forwarder::default();
    let both = async { tokio::join!(upstream, forwarder.forward(query, &servers)) };
    let (received, relayed) = timeout(TIMEOUT, both).await.unwrap();
    (received, relayed.unwrap())
}

#[tokio::test]
async fn options_of_one_hop_are_relayed_in_neither_direction() {
    for transport in [Transport::Udp, Transport::Tcp] {
        let sent = query_with(&[&opt(&[COOKIE, CLIENT_SUBNET, KEEPALIVE, 65_001])]);
        let reply = reply_with(&[ADDRESS, &opt(&[COOKIE, EXTENDED_ERROR, CLIENT_SUBNET, PADDING])]);
        let (received, relayed) = exchange(&Query::parse(&sent, transport).unwrap(), reply).await;

        assert_eq!(received, query_with(&[&opt(&[CLIENT_SUBNET])])[2..], "{transport:?}");
        assert_eq!(relayed, reply_with(&[ADDRESS, &opt(&[EXTENDED_ERROR, CLIENT_SUBNET])]), "{transport:?}");
    }
}

#[test]
fn only_listed_options_are_relayed() {
    let empty = reply_with(&[&opt(&[])]);
    let mut message = reply_with(&[&opt(&[0])]);
    let is_relayed = |code: &u16| {
        message[empty.len()..][..2].copy_from_slice(&code.to_be_bytes());
        for_next_hop(&message) != empty
    };
    assert_eq!((0..=u16::MAX).filter(is_relayed).collect::<Vec<_>>(), [5, 6, 7, 8, 14, 15]);
}

#[test]
fn unusual_messages_stay_valid_when_they_are_relayed() {
    let cookie = opt(&[COOKIE]);
    let without_options = reply_with(&[&opt(&[])]);
    assert_eq!(for_next_hop(&reply_with(&[&cookie, ADDRESS])), without_options);
    assert_eq!(for_next_hop(&reply_with(&[&cookie, &cookie])), without_options);

    let mut cut_off = reply_with(&[&cookie]);
    cut_off.truncate(cut_off.len() - cookie.len() - 1);
    for unchanged in [reply_with(&[ADDRESS]), reply_with(&[&cookie, SIGNATURE]), cut_off] {
        assert_eq!(for_next_hop(&unchanged), unchanged);
    }
    Query::parse(&query_with(&[&cookie, SIGNATURE]), Transport::Udp).unwrap();
}

#[test]
fn own_reply_has_no_options_and_repeats_the_dnssec_flags() {
    const CHECKING_DISABLED: u8 = 0x10;
    let mut sent = query_with(&[&opt(&[COOKIE, CLIENT_SUBNET])]);
    sent[3] |= CHECKING_DISABLED;
    let reply = Query::parse(&sent, Transport::Udp).unwrap().reply_with_addresses(&[ip("10.1.1.2")]);

    assert!(reply.ends_with(&opt(&[])), "{reply:?}");
    assert_eq!(reply[3] & CHECKING_DISABLED, CHECKING_DISABLED);
}

#[test]
fn malformed_opt_record_gets_formerr() {
    let valid = opt(&[COOKIE]);
    let with_name = [&[1, b'x'], &valid[..]].concat();
    let mut with_long_option = valid.clone();
    with_long_option[14] += 1;

    for records in [&[&valid[..], &valid][..], &[&with_name], &[&with_long_option], &[&valid[..12]]] {
        let reply = Query::parse(&query_with(records), Transport::Udp).unwrap_err().unwrap();
        assert_eq!(code(&reply), RCODE::FormatError, "{records:?}");
    }
}

proptest! {
    #[test]
    fn relaying_a_corrupted_message_twice_changes_nothing_more(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        length in 0..200usize,
    ) {
        let mut message = reply_with(&[ADDRESS, &opt(&[COOKIE, EXTENDED_ERROR]), ADDRESS]);
        for (index, byte) in damage {
            *index.get_mut(&mut message) = byte;
        }
        message.truncate(length);

        let relayed = for_next_hop(&message);
        prop_assert!(relayed.len() <= message.len());
        prop_assert_eq!(&for_next_hop(&relayed), &relayed);
    }
}
