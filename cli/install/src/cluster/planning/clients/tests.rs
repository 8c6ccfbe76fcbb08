//! Tests which clients stop a change. The cluster has the store hosts web1 and web2, at 10.0.0.1 and
//! 10.0.0.2.

use cli_common::known_clients::{
    ClientRecord, ClientTable, Refusal, RefusalReason,
    samples::{DAY_MS, NOW_MS, record, table},
};
use cli_protocol::cluster::clients::{ClientState, HostClients};
use pki::identity::HostId;

use super::*;

const WEB1: [u8; 4] = [10, 0, 0, 1];
const ELSEWHERE: [u8; 4] = [10, 0, 0, 9];
const ID: HostId = HostId::from_bytes([1; 16]);
/// The time at which the cluster was adopted.
const ADOPTED_MS: u64 = NOW_MS - 10 * DAY_MS;

fn web1() -> Home {
    Home {
        id: ID,
        name: "web1".to_owned(),
        addresses: vec![WEB1.into()],
        keys: Vec::new(),
        is_gone: false,
        clients: HostClients::default(),
    }
}

/// Gives a client a certificate of web1.
fn of_web1(mut record: ClientRecord) -> ClientRecord {
    if let Some(certificate) = &mut record.id.certificate {
        certificate.revoked_by.push(Revocation::Host(ID).to_string());
    }
    record
}

fn clients(home: Home, first: MemberTable, second: MemberTable) -> Clients {
    Clients::of_hosts(vec![home], vec![("web1".to_owned(), first), ("web2".to_owned(), second)])
}

fn removal_of_web1() -> Removals {
    Removals {
        revoked: vec![("web1".to_owned(), vec![Revocation::Host(ID)])],
        members: vec![Host::new("web1", WEB1.into())],
        restored: Vec::new(),
    }
}

fn refuses(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.is_problem)
}

/// Returns whether a new CA is refused because of this client.
fn is_obstacle(client: &ClientRecord) -> bool {
    let overlayd = ClientRecord { connections: 1, ..of_web1(record("weft", "overlay", WEB1, ADOPTED_MS)) };
    refuses(&clients(web1(), table(&[overlayd, client.clone()]), table(&[])).check_rotation(None))
}

#[test]
fn only_foreign_clients_stop_a_new_ca() {
    let mut proxy = of_web1(record("weft", "admin", WEB1, NOW_MS));
    proxy.id.is_proxy = true;
    let mut without_certificate = record("curl", "", ELSEWHERE, NOW_MS);
    without_certificate.id.certificate = None;
    let mut plaintext = without_certificate.clone();
    plaintext.id.listener.is_tls = false;
    let refused = |reason| ClientRecord {
        last_refusal: Some(Refusal { at_ms: NOW_MS, reason, message: String::new() }),
        ..record("grpc-go", "etcd", ELSEWHERE, ADOPTED_MS)
    };

    for (what, client) in [
        ("an API server with the shared certificate", record("grpc-go", "etcd", WEB1, ADOPTED_MS - DAY_MS)),
        ("an API server with the host's files", of_web1(record("grpc-go", "admin", WEB1, NOW_MS))),
        ("cli with the shared certificate", record("weft", "etcd", WEB1, NOW_MS - DAY_MS)),
        ("cli with a copy of admin.pem", of_web1(record("weft", "admin", ELSEWHERE, NOW_MS))),
        ("a proxy", proxy),
        ("a client that only verifies the member", without_certificate),
        ("a client that has mistyped its password", refused(RefusalReason::WrongPassword)),
    ] {
        assert!(is_obstacle(&client), "{what}");
    }

    for (what, client) in [
        ("the host's cli", of_web1(record("weft", "admin", WEB1, NOW_MS))),
        (
            "the host's cli on the loopback interface",
            of_web1(record("weft", "admin", [127, 0, 0, 1], NOW_MS)),
        ),
        ("the host's cli at its former address", of_web1(record("weft", "admin", ELSEWHERE, ADOPTED_MS - 1))),
        ("overlayd behind NAT", of_web1(record("weft", "overlay", ELSEWHERE, NOW_MS))),
        ("overlayd before the adoption", record("weft", "etcd", WEB1, ADOPTED_MS - 1)),
        ("a client without TLS", plaintext),
        ("a client that is locked out already", refused(RefusalReason::UnknownCa)),
    ] {
        assert!(!is_obstacle(&client), "{what}");
    }
}

#[test]
fn registered_client_is_known_by_its_latest_certificate() {
    let certificate = |first_seen_ms: u64, last_seen_ms: u64| {
        let mut entry = of_web1(record("grpc-go", "etcd, OU=api", WEB1, first_seen_ms));
        entry.last_seen_ms = Some(last_seen_ms);
        entry
    };
    let mut home = web1();
    home.clients.registered.push(ClientState::default());
    "api".clone_into(&mut home.clients.registered[0].registration.name);

    // A restart has ended the connections with all three.
    let seen = [3, 2, 1].map(|days: u64| certificate(NOW_MS - days * DAY_MS, NOW_MS));
    let findings = clients(home, table(&seen), table(&[])).check_rotation(None);
    assert_eq!(findings[0].text.matches("grpc-go").count(), 1, "{findings:?}");
}

#[test]
fn every_doubt_about_the_tables_is_a_warning() {
    let young = ClientTable { now_ms: NOW_MS, recording_since_ms: NOW_MS - DAY_MS, ..ClientTable::default() };
    for (second, expected) in [
        (MemberTable::Unreadable, "cannot be read on web2"),
        (MemberTable::Missing, "does not exist before `cli cluster upgrade` on web2"),
        (MemberTable::Read(Box::new(young)), "is too young to know a weekly job on web2"),
    ] {
        let clients = clients(web1(), table(&[]), second);
        for findings in [clients.check_rotation(None), clients.check_removals(&removal_of_web1())] {
            assert!(!refuses(&findings), "{findings:?}");
            assert!(findings[0].text.ends_with(expected), "{findings:?}");
        }
    }

    assert_eq!(Clients::of_hosts(Vec::new(), Vec::new()).check_rotation(None).len(), 1);
    assert_eq!(clients(web1(), table(&[]), table(&[])).check_rotation(None), []);
}

#[test]
fn revocation_is_refused_for_a_client_that_outlives_the_host() {
    let check = |home, address| {
        let seen = table(&[of_web1(record("grpc-go", "admin", address, NOW_MS))]);
        refuses(&clients(home, seen.clone(), seen).check_removals(&removal_of_web1()))
    };
    assert!(check(web1(), WEB1));
    assert!(check(Home { is_gone: true, ..web1() }, ELSEWHERE));
    assert!(!check(Home { is_gone: true, ..web1() }, WEB1));
}

#[test]
fn clients_of_a_member_are_named_and_stop_its_removal_if_they_use_no_other() {
    let seen = || table(&[record("grpc-go", "etcd", ELSEWHERE, NOW_MS)]);
    let check = |first, second| clients(web1(), first, second).check_removals(&removal_of_web1());

    assert!(refuses(&check(seen(), table(&[]))));
    assert_eq!(check(table(&[]), seen()), []);
    for findings in [check(seen(), seen()), check(MemberTable::Unreadable, seen())] {
        assert!(!refuses(&findings), "{findings:?}");
        assert!(findings[0].text.starts_with("no member will run at 10.0.0.1"), "{findings:?}");
        assert!(findings[0].text.contains("grpc-go with CN=etcd at 10.0.0.9"), "{findings:?}");
    }
}

#[test]
fn renewal_of_a_host_does_not_hide_a_job_that_ran_before_it() {
    let overlayd = |seen_ms| of_web1(record("weft", "overlay", WEB1, seen_ms));
    let job = record("weft", "etcd", WEB1, NOW_MS - DAY_MS);
    let seen = table(&[overlayd(ADOPTED_MS), job, overlayd(NOW_MS)]);
    assert!(refuses(&clients(web1(), seen, table(&[])).check_rotation(None)));
}

#[test]
fn only_a_foreign_user_of_the_local_plaintext_port_stops_the_removal_of_its_member() {
    let check = |program| {
        let mut client = record(program, "", [127, 0, 0, 1], NOW_MS);
        client.id.certificate = None;
        client.id.listener.is_tls = false;
        refuses(&clients(web1(), table(&[client]), table(&[])).check_removals(&removal_of_web1()))
    };
    assert!(check("grpc-go"));
    assert!(!check("weft"));
}
