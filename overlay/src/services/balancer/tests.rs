//! Tests which replicas the load balancer chooses, and which conntrack entries it deletes.

use std::net::IpAddr;

use overlay_api::wire::mesh::reach::Protocol::{self, Tcp, Udp};
use overlay_types::{Family, Vni};

use super::flows::Flow;
use super::translations::{HostState, Occupied, Translations};
use super::{Plan, Proxy, PublishedPort, Range, Service};

fn addresses<T: FromIterator<IpAddr>>(text: &str) -> T {
    text.split_whitespace().map(|address| address.parse().unwrap()).collect()
}

/// Returns the translations of a host whose programs listen on port 80 of the addresses `listeners`.
fn translations(is_single: bool, listeners: &str) -> Translations {
    let [services, network, own] =
        ["10.1.0.0/24", "10.1.0.0/16", "10.1.1.0/24"].map(|subnet| subnet.parse().unwrap());
    let published = [Tcp, Udp].map(|protocol| PublishedPort {
        protocol,
        host_port: 80,
        target_port: 8080,
        bound_to: None,
    });
    let occupied: Occupied = published.map(|port| (port.on_host(), addresses(listeners))).into();
    let service = Service {
        addresses: addresses("fd00::1 10.1.0.1"),
        replicas: addresses("10.1.1.2 10.1.2.2 fd00:1::2"),
        draining: addresses("10.1.3.2"),
        is_single,
        published: published.into(),
        ..Service::default()
    };
    let plan = Plan {
        vni: Vni::DEFAULT,
        ranges: vec![Range { services, network, own }],
        services: [("web.shop".to_owned(), service)].into(),
        proxy: Proxy::default(),
    };
    let host = HostState { addresses: addresses("127.0.0.1 192.0.2.1 192.0.2.2"), ..HostState::default() };
    Translations::new(&plan, Family::V4, host, &occupied).unwrap()
}

fn flow(protocol: Protocol, dialled: &str, server: &str, is_answered: bool) -> Flow {
    let client = [10, 1, 1, 7].into();
    Flow { protocol, client, dialled: dialled.parse().unwrap(), server: server.parse().unwrap(), is_answered }
}

#[test]
fn only_published_ports_prefer_local_replicas() {
    let translations = translations(false, "");
    assert_eq!(
        translations.addresses.values().next().unwrap().eligible,
        addresses::<Vec<_>>("10.1.1.2 10.1.2.2")
    );
    assert_eq!(translations.ports.values().next().unwrap().pool.eligible, addresses::<Vec<_>>("10.1.1.2"));
}

#[test]
fn only_misdirected_flows_are_stale_and_connections_only_with_a_single_instance() {
    for (dialled, server, is_misdirected, is_superseded) in [
        ("10.1.0.1:53", "10.1.2.2:53", false, false),
        ("10.1.0.1:53", "10.1.3.2:53", false, false),
        ("10.1.0.1:53", "10.1.4.2:53", true, true),
        ("10.1.0.1:53", "10.1.0.1:53", true, false),
        ("10.1.0.9:53", "10.1.2.2:53", true, false),
        ("10.1.4.2:53", "10.1.4.2:53", false, false),
        ("192.0.2.1:80", "10.1.2.2:8080", false, false),
        ("192.0.2.1:80", "10.1.2.2:8081", true, false),
        ("192.0.2.1:80", "10.1.4.2:8080", true, true),
        ("192.0.2.1:80", "192.0.2.1:80", true, false),
        ("192.0.2.1:81", "10.1.1.9:8080", false, false),
        ("192.0.2.2:80", "10.1.1.9:80", false, false),
        ("192.0.2.9:80", "192.0.2.9:80", false, false),
        ("127.0.0.1:80", "127.0.0.1:80", false, false),
    ] {
        for is_single in [false, true] {
            let current = translations(is_single, "192.0.2.2");
            // The decision is the same after a restart, when no previous state is known.
            for previous in [None, Some(&current)] {
                let is_stale = |(protocol, is_answered)| {
                    flow(protocol, dialled, server, is_answered).is_stale(&current, previous)
                };
                assert_eq!(
                    [(Udp, true), (Udp, false), (Tcp, false)].map(is_stale),
                    [is_misdirected; 3],
                    "{dialled} {server}"
                );
                assert_eq!(is_stale((Tcp, true)), is_single && is_superseded, "{dialled} {server}");
            }
        }
    }
}

#[test]
fn datagrams_move_to_a_program_that_takes_the_port() {
    let [before, after] = ["", "::"].map(|listeners| translations(false, listeners));
    assert!(after.ports.is_empty());
    let is_stale =
        |protocol, server| flow(protocol, "192.0.2.1:80", server, true).is_stale(&after, Some(&before));
    assert!(is_stale(Udp, "10.1.1.2:8080"));
    assert!(!is_stale(Tcp, "10.1.1.2:8080") && !is_stale(Udp, "192.0.2.1:80"));
}

#[test]
fn connection_to_a_single_instance_outlasts_the_loss_of_its_record() {
    let mut current = translations(true, "");
    let connection = flow(Tcp, "10.1.0.1:53", "10.1.2.2:53", true);

    current.addresses.values_mut().next().unwrap().running.clear();
    assert!(!connection.is_stale(&current, None));

    current.addresses.values_mut().next().unwrap().gone = addresses("10.1.2.2");
    assert!(connection.is_stale(&current, None));
}

#[test]
fn direct_connection_is_stale_only_for_the_proxy_and_only_when_its_replica_gets_lost() {
    let with_proxy = |proxy, lost| Translations {
        proxy: Proxy { addresses: addresses(proxy), lost: addresses(lost) },
        ..translations(false, "")
    };
    let (before, after) = (with_proxy("10.1.1.7", "10.1.3.2"), with_proxy("10.1.1.7", "10.1.2.2"));
    let connection = flow(Tcp, "10.1.2.2:80", "10.1.2.2:80", true);

    assert!(connection.is_stale(&after, Some(&before)));
    assert!(!connection.is_stale(&after, Some(&after)));
    assert!(!connection.is_stale(&before, None));
    assert!(!connection.is_stale(&with_proxy("10.1.1.8", "10.1.2.2"), None));
}
