//! Tests the verdict, problems and notes that `cli ping-mesh` derives from leases and probe reports.
#![allow(clippy::unwrap_used, reason = "tests")]

use overlay_api::wire::{
    lease::{Ipv6Endpoint, LeaseValue},
    mesh::{ContainerPath, Encryption, PathDetails, ProbeReport, node_report::STOPPED},
};
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::ping_mesh::{
    config::StoredConfig,
    fixtures::{host, ip, lease, probe, report, subnet},
};

/// Returns the report of a host whose probes were all answered.
fn reported(
    from: u8,
    to: u8,
    host: HostState,
    details: PathDetails,
) -> (Subnet, Result<ProbeReport, NoResponse>) {
    let (subnet, base) = report(from, vec![Probe { details: Some(details), ..probe(to, 3, 3) }]);
    (subnet, base.map(|base| ProbeReport { host: Some(host), ..base }))
}

/// Returns a mesh of two WireGuard hosts that reach each other. The first host is configured correctly.
fn encrypted_pair(second_host: HostState, is_port_open: Option<bool>, is_encrypted: bool) -> Mesh {
    let forward = PathDetails { heard: 3, is_port_open, is_encrypted: true, ..PathDetails::default() };
    let back = PathDetails { is_port_open: Some(true), is_encrypted, ..forward };
    let reports = [reported(1, 2, wireguard(0, true), forward), reported(2, 1, second_host, back)];
    Mesh::new(&[lease(1), lease(2)], &reports.into())
}

fn wireguard(keepalive_s: u16, is_tunnel_only: bool) -> HostState {
    let encryption = Some(Encryption {
        peers: 1,
        oldest_handshake_s: 7,
        keepalive_s,
        is_tunnel_only,
        psk_fingerprint: None,
    });
    HostState { port: 51820, vni: 1, encryption, answers_port_test: Some(true), ..HostState::default() }
}

#[test]
fn encryption_is_reported_only_for_paths_where_it_was_observed() {
    let notes = |second, is_encrypted| encrypted_pair(second, Some(true), is_encrypted).notes().join("\n");
    let all = notes(wireguard(0, true), true);
    assert!(
        all.contains("encrypted on 2 of 2 paths, with keys that are at most 7 s old; not covered: published")
    );
    assert_eq!(all.lines().count(), 1, "{all}");
    for (second, is_encrypted, why) in [
        (wireguard(0, true), false, ""),
        (wireguard(0, false), true, "no firewall rule keeps packets in the tunnel at 192.168.31.2"),
    ] {
        let notes = notes(second, is_encrypted);
        assert!(notes.contains("encrypted on 1 of 2 paths") && notes.contains(why), "{notes}");
    }
}

#[test]
fn path_that_allows_only_replies_is_broken() {
    let closed = encrypted_pair(wireguard(0, true), Some(false), true);
    assert_eq!((closed.is_complete(), closed.reached()), (false, (1, 2)));
    assert!(closed.problems()[0].contains("UDP port 51820 of 192.168.31.2 accepts only replies"));
    let is_complete = |second, is_open| encrypted_pair(second, is_open, true).is_complete();
    assert!(is_complete(wireguard(25, true), Some(false)), "a closed port must be accepted with keepalives");
    assert!(is_complete(wireguard(0, true), None), "a port test without a result must not fail the path");
}

#[test]
fn path_relying_on_keepalives_is_open_only_if_they_were_answered() {
    let mesh = |host: &HostState, is_port_open, is_open_when_idle| {
        let back = PathDetails { heard: 3, is_open_when_idle: Some(true), ..PathDetails::default() };
        let forward = PathDetails { is_port_open, is_open_when_idle, ..back };
        let reports = [reported(1, 2, host.clone(), forward), reported(2, 1, host.clone(), back)];
        Mesh::new(&[lease(1), lease(2)], &reports.into())
    };
    let output = |mesh: Mesh| {
        let mut output = Vec::new();
        crate::ping_mesh::show::print_text(&mut output, &mesh, "/").unwrap();
        String::from_utf8(output).unwrap()
    };
    let ipip = HostState { is_ip_in_ip: true, ..HostState::default() };
    let wireguard = wireguard(25, true);
    for (host, is_port_open, fix) in [
        (&ipip, None, "allow IP protocol 4 in the firewall of 192.168.31.2"),
        (&wireguard, Some(false), "90 s without traffic); open it in the firewall in front of 192.168.31.2"),
    ] {
        let [open, unseen, closed] =
            [Some(true), None, Some(false)].map(|seen| output(mesh(host, is_port_open, seen)));
        assert!(
            open.ends_with("complete: 2 hosts, 2 of 2 paths\n") && !open.contains("not yet verified"),
            "{open}"
        );
        assert!(
            unseen.contains("not yet verified whether keepalives hold the path to 192.168.31.2 open"),
            "{unseen}"
        );
        assert!(unseen.ends_with("2 of 2 paths, but 1 not tested when idle\n"), "{unseen}");
        assert!(closed.contains(fix) && closed.ends_with("broken: 2 hosts, 1 of 2 paths\n"), "{closed}");
    }
    assert!(
        mesh(&wireguard, Some(true), Some(false)).is_complete(),
        "an open port must override an older keepalive failure"
    );
}

#[test]
fn keepalive_advice_for_closed_port_depends_on_current_interval() {
    let advice = |configured: u16, running: [u16; 2]| {
        let [first, second] = running.map(|seconds| wireguard(seconds, true));
        let back = PathDetails { heard: 3, ..PathDetails::default() };
        let closed = PathDetails { is_port_open: Some(false), is_open_when_idle: Some(false), ..back };
        let reports = [reported(1, 2, first, closed), reported(2, 1, second, back)];
        let mut mesh = Mesh::new(&[lease(1), lease(2)], &reports.into());
        let backend = json!({"Type": "wireguard", "PersistentKeepaliveInterval": configured});
        let config =
            StoredConfig::new(&json!({"Network": "10.5.0.0/16", "Backend": backend}).to_string(), None)
                .unwrap();
        mesh.requirements = Requirements::from_config(&config.parsed);
        mesh.add_fixes(&config);
        let mut lines = [mesh.problems(), mesh.notes()].concat();
        lines.retain(|line| line.contains("KeepaliveInterval"));
        lines.join("\n")
    };
    for (configured, running, expected) in [
        (0, [0, 0], "Interval to 25 in"),
        (25, [25, 0], "than 192.168.31.2; to apply it"),
        (25, [0, 25], "than 192.168.31.1; to apply it"),
        (25, [25, 25], "Interval to 3 in"),
        (3, [3, 25], "than 192.168.31.2; to apply it"),
    ] {
        let advice = advice(configured, running);
        assert!(advice.contains(expected) && advice.lines().count() == 1, "{advice}");
    }
    assert_eq!(advice(3, [3, 3]), "");
}

#[test]
fn stopped_overlayd_gets_no_note_about_the_port_test() {
    let reports = [reported(1, 2, wireguard(0, true), PathDetails::default())];
    let mut mesh = Mesh::new(&[lease(1), lease(2)], &reports.into());
    assert!(mesh.notes().concat().contains("CAP_NET_RAW"), "a host that may run flanneld must get the note");
    mesh.nodes[1].hostname = Some("web2".to_owned());
    assert!(!mesh.notes().concat().contains("CAP_NET_RAW"));
}

#[test]
fn small_bridge_mtu_is_not_reported_as_a_network_fault() {
    let mesh = |longest| {
        let reported = |from, to, bridge_mtu, longest| {
            let containers = Some(ContainerPath { longest, heard: 3, ..ContainerPath::default() });
            let details = Some(PathDetails { heard: 3, containers, ..PathDetails::default() });
            let host = Some(HostState { vni: 1, mtu: 1450, bridge_mtu, ..HostState::default() });
            let (subnet, base) = report(from, vec![Probe { details, ..probe(to, 3, 3) }]);
            (subnet, base.map(|base| ProbeReport { host, ..base }))
        };
        let reports = [reported(1, 2, None, 1450), reported(2, 1, Some(1400), longest)];
        Mesh::new(&[lease(1), lease(2)], &reports.into())
    };
    assert!(mesh(1400).is_complete() && mesh(1400).min_path_mtus().is_empty());
    let notes = mesh(1400).notes().join("\n");
    assert!(
        notes.contains("1400 bytes probed at 192.168.31.2: that is the MTU of the containers' bridge"),
        "{notes}"
    );
    assert_eq!(mesh(1300).min_path_mtus(), [(Family::V4, 1300)]);
}

#[test]
fn problems_use_host_names() {
    let reports = [report(1, vec![probe(2, 3, 0)])].into();
    let names = [1, 2].map(|n| (subnet(n), format!("web{n}"))).into();
    let problems = Mesh::from_reports(&[lease(1), lease(2)], &reports, &names, None).problems();
    assert!(problems[0].starts_with("web2 at 192.168.31.2 (172.17.2.0/24): no report"), "{problems:?}");
    assert_eq!(problems[1], "web1 -> web2: unreachable: none of 3 probes answered");
}

#[test]
fn path_without_ipv6_is_broken_in_a_dual_stack_network() {
    let ipv6_subnet = |number: u8| format!("fd00:17:0:{number}::/64").parse().unwrap();
    let leases = [63, 66].map(|n| {
        let Lease { value, .. } = lease(n);
        let ipv6_value = Ipv6Endpoint { public_ip: format!("fd99::{n}").parse().ok(), backend_data: None };
        let value = LeaseValue { ipv6: Some(ipv6_value), ..value };
        Lease { rest: format!("&fd00:17:0:{n}::-64"), value, ..lease(n) }
    });
    for (received, is_complete) in [(3, true), (0, false)] {
        let reports = [(63, 66), (66, 63)].map(|(from, to)| {
            let (subnet, report) = report(from, vec![probe(to, 3, 3)]);
            let ipv6 = vec![Probe { subnet: ipv6_subnet(to), ..probe(to, 3, received) }];
            (subnet, report.map(|report| ProbeReport { ipv6, ..report }))
        });
        assert_eq!(Mesh::new(&leases, &reports.into()).is_complete(), is_complete);
    }
}

#[test]
fn fully_connected_mesh_is_complete() {
    let leases = [lease(66), lease(63)];
    let reports = [report(63, vec![probe(66, 3, 3)]), report(66, vec![probe(63, 3, 3)])].into();
    let mesh = Mesh::new(&leases, &reports);
    assert!(mesh.is_complete());
    assert_eq!(mesh.problems(), [""; 0]);
    assert_eq!(
        mesh.nodes.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(),
        ["192.168.31.63", "192.168.31.66"]
    );
    assert_eq!(mesh.nodes[0].hostname.as_deref(), Some("host63"));
    assert!(mesh.paths.keys().eq(&[(0, 1), (1, 0)]));
    assert_eq!(mesh.reached(), (2, 2));
}

#[test]
fn partial_loss_is_reported_but_mesh_stays_complete() {
    let reports = [report(1, vec![probe(2, 3, 2)]), report(2, vec![probe(1, 3, 3)])].into();
    let mesh = Mesh::new(&[lease(1), lease(2)], &reports);
    assert!(mesh.is_complete());
    assert_eq!(mesh.problems(), ["192.168.31.1 -> 192.168.31.2: 1 of 3 probes lost"]);
}

#[test]
fn one_way_failure_is_reported_with_its_direction() {
    let mut failed = probe(2, 3, 0);
    failed.error = Some("No route to host".to_owned());
    let reports = [report(1, vec![failed]), report(2, vec![probe(1, 3, 3)])].into();
    let mesh = Mesh::new(&[lease(1), lease(2)], &reports);
    assert!(!mesh.is_complete());
    assert_eq!(
        mesh.problems(),
        ["192.168.31.1 -> 192.168.31.2: unreachable: none of 3 probes answered (\"No route to host\")"]
    );
    assert_eq!(mesh.reached(), (1, 2));
}

#[test]
fn ignored_lease_is_reported_instead_of_a_firewall() {
    let left_out = Probe { error: Some("overlaps 172.17.1.0/24 of eth1".to_owned()), ..probe(1, 0, 0) };
    let reports = [report(1, vec![probe(2, 3, 0)]), report(2, vec![left_out])].into();
    let mesh = Mesh::new(&[lease(1), lease(2)], &reports);
    assert_eq!(
        mesh.problems(),
        [
            "192.168.31.1 -> 192.168.31.2: unreachable: none of 3 probes answered (\"192.168.31.2 sends \
             nothing to 172.17.1.0/24: overlaps 172.17.1.0/24 of eth1\")",
            "192.168.31.2 -> 192.168.31.1: unreachable: not probed (\"overlaps 172.17.1.0/24 of eth1\")"
        ]
    );
}

#[test]
fn missing_report_unreadable_report_and_unknown_lease_are_distinguished() {
    let reports =
        [report(1, vec![probe(2, 3, 3)]), (subnet(2), Err(NoResponse::UnreadableReport("x".to_owned())))]
            .into();
    let mesh = Mesh::new(&[lease(1), lease(2), lease(3)], &reports);
    assert!(!mesh.is_complete());
    let problems = mesh.problems();
    assert_eq!(problems.len(), 3, "{problems:?}");
    assert_eq!(problems[0], "192.168.31.2 (172.17.2.0/24): its report cannot be read: \"x\"");
    assert!(problems[1].starts_with("192.168.31.3 (172.17.3.0/24): no report: overlayd is down"));
    assert_eq!(
        problems[2],
        "192.168.31.1 -> 192.168.31.3: not probed: overlayd on 192.168.31.1 does not know the lease of \
         172.17.3.0/24"
    );
}

#[test]
fn exited_hosts_are_reported_with_their_exit_reason() {
    let last_report = |number: u8, error: &str| NodeReport {
        subnet: subnet(number),
        public_ip: ip(number),
        hostname: format!("web{number}"),
        overlayd: "0.1.0".to_owned(),
        unit: None,
        time_s: 0,
        interface: "eth0".to_owned(),
        address: ip(number),
        mtu: 1450,
        ip_forward: Some(true),
        docker0: None,
        is_docker_down: false,
        errors: vec![error.to_owned()],
        codes: vec![],
        typed_errors: vec![],
        warnings: vec![],
        encryption: vec![],
        handshakes: None,
        failing_paths: vec![],
        metrics_port: None,
        renew_margin_s: 3600,
        certificate: None,
        fast_path: None,
        isolation: None,
    };
    // The second host looks like flannel: it is reachable but never reports.
    let reports = [report(1, vec![probe(2, 3, 3)])].into();
    let mut pair = Mesh::new(&[lease(1), lease(2)], &reports);
    assert!(pair.is_complete() && pair.problems().len() == 1);
    pair.add_last_reports(&[last_report(2, "x")]);
    assert!(!pair.is_complete());

    let reports = [report(1, vec![probe(2, 3, 3), probe(3, 3, 3), probe(4, 3, 3)])].into();
    let mut mesh = Mesh::new(&[lease(1), lease(2), lease(3), lease(4)], &reports);
    let other = NodeReport { public_ip: ip(9), ..last_report(4, STOPPED) };
    let failed = |number| last_report(number, "overlayd has ended there: eth0 is \"gone\"");
    // Host 6 was stopped and removed on purpose, and host 7 has the name of a host that responds.
    let renamed = NodeReport { hostname: "host1".to_owned(), ..failed(7) };
    mesh.add_last_reports(&[
        last_report(2, STOPPED),
        last_report(3, "x"),
        other,
        failed(5),
        last_report(6, STOPPED),
        renamed,
    ]);
    let rest = "no report: overlayd is down there or cannot reach the store, or the host runs flanneld";
    assert_eq!(
        mesh.problems(),
        [
            "web5 at 192.168.31.5 has no lease any more: overlayd has ended there: \"eth0 is 'gone'\""
                .to_owned(),
            format!("192.168.31.4 (172.17.4.0/24) and web3 at 192.168.31.3 (172.17.3.0/24): {rest}"),
            "web2 at 192.168.31.2 (172.17.2.0/24): no report: overlayd was stopped there".to_owned(),
        ]
    );
}

#[test]
fn a_host_behind_nat_is_matched_with_its_lease_by_its_public_address() {
    let mut mesh = Mesh::new(&[lease(1), lease(2)], &[].into());
    let behind_nat = |number, private| Host {
        address: host(private).address,
        public: Some(host(number).address),
        ..host(number)
    };
    mesh.add_absent(&[host(1), behind_nat(2, 9), behind_nat(3, 1)]);
    assert_eq!(mesh.missing.keys().collect::<Vec<_>>(), ["192.168.31.3"]);
}

#[test]
fn inventory_host_without_lease_is_reported_missing() {
    let reports = [report(1, vec![probe(2, 3, 3)]), report(2, vec![probe(1, 3, 3)])].into();
    let mut mesh = Mesh::new(&[lease(1), lease(2)], &reports);
    // The inventory lists the second host under another address.
    mesh.add_absent(&[host(1), Host { address: host(9).address, ..host(2) }]);
    assert!(mesh.is_complete());
    mesh.add_absent(&[host(1), host(2), host(3)]);
    assert!(!mesh.is_complete());
    assert_eq!(mesh.reached(), (2, 6));
    assert!(mesh.problems()[0].starts_with("host3 at 192.168.31.3 has no lease"), "{:?}", mesh.problems());
}

#[test]
fn suspected_fault_is_shown_only_for_unexplained_broken_paths() {
    let reported = |from: u8, faults: &[(&str, bool)]| {
        let blocked_probe = |to| Probe {
            details: Some(PathDetails {
                heard: 3,
                containers: Some(ContainerPath::default()),
                ..PathDetails::default()
            }),
            ..probe(to, 3, 3)
        };
        let (subnet, base) = report(from, (1..=3).filter(|to| *to != from).map(blocked_probe).collect());
        let fault = |(what, is_guess): &(&str, bool)| overlay_api::wire::mesh::Fault {
            what: (*what).to_owned(),
            fix: "do it".to_owned(),
            is_guess: *is_guess,
            ..Default::default()
        };
        let host = HostState {
            port: 8472,
            vni: 1,
            mtu: 1450,
            faults: faults.iter().map(fault).collect(),
            ..HostState::default()
        };
        (subnet, base.map(|base| ProbeReport { host: Some(host), ..base }))
    };
    let render = |third: &[(&str, bool)]| {
        let reports = [reported(1, &[("perhaps", true)]), reported(2, &[]), reported(3, third)].into();
        Mesh::new(&[lease(1), lease(2), lease(3)], &reports).problems().join("\n")
    };
    let text = render(&[]);
    assert!(text.starts_with("192.168.31.1 (172.17.1.0/24): \"perhaps; to fix that, do it\"\n"), "{text}");
    // The third host's fault explains its own paths, but not the path between the other two.
    let text = render(&[("certainly", false)]);
    assert!(text.contains("perhaps") && text.contains("certainly"), "{text}");

    let both = [reported(1, &[("perhaps", true)]), reported(3, &[("certainly", false)])].into();
    let text = Mesh::new(&[lease(1), lease(3)], &both).problems().join("\n");
    assert!(!text.contains("perhaps") && text.contains("certainly"), "{text}");
}

#[test]
fn mesh_with_fewer_than_two_hosts_is_incomplete() {
    assert!(!Mesh::new(&[], &Reports::new()).is_complete());
    let reports = [report(1, vec![])].into();
    assert!(!Mesh::new(&[lease(1)], &reports).is_complete());
}

#[test]
fn non_udp_encapsulation_is_described_without_a_port() {
    use overlay_types::Encapsulation;
    let mesh = Mesh::new(&[lease(1), lease(2)], &Reports::new());
    for (encapsulation, expected) in [
        (Encapsulation::IpInIp, "packets of IP protocol 4 are lost from 192.168.31.1 to 192.168.31.2;"),
        (
            Encapsulation::Direct,
            "packets with containers' addresses are lost from 192.168.31.1 to 192.168.31.2;",
        ),
    ] {
        let fault = PathFault::UnderlayBlocked { encapsulation, is_back: false, no_ping: false };
        let message = crate::ping_mesh::messages::describe_fault(fault, &mesh.nodes[0], &mesh.nodes[1]);
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn leases_with_the_same_address_get_distinct_names() {
    let mut second = lease(2);
    second.value.public_ip = ip(1);
    let mesh = Mesh::new(&[lease(1), second], &Reports::new());
    assert_eq!(mesh.nodes[0].name, "192.168.31.1 (172.17.1.0/24)");
    assert_eq!(mesh.nodes[1].name, "192.168.31.1 (172.17.2.0/24)");
}

proptest! {
    /// The mesh is complete exactly when every ordered pair was reached, and every other pair appears in a
    /// problem.
    #[test]
    fn mesh_is_complete_only_if_every_pair_is_reached(
        answers in proptest::collection::vec(proptest::collection::vec(proptest::option::of(0u32..=3), 4), 4),
        reporting in proptest::collection::vec(any::<bool>(), 4),
    ) {
        let leases: Vec<_> = (0..4u8).map(|n| lease(n + 1)).collect();
        let mut reports = Reports::new();
        for from in 0..4u8 {
            let probes = (0..4u8).filter(|to| *to != from).filter_map(|to| {
                let received = answers[usize::from(from)][usize::from(to)]?;
                Some(probe(to + 1, 3, received))
            });
            if reporting[usize::from(from)] {
                reports.extend([report(from + 1, probes.collect())]);
            }
        }
        let mesh = Mesh::new(&leases, &reports);
        let mut all = true;
        for from in 0..4usize {
            for to in (0..4usize).filter(|to| *to != from) {
                let reached = reporting[from] && answers[from][to].is_some_and(|received| received > 0);
                // A host with flanneld never reports, but its answers show that both directions work.
                let has_answered = reporting[to] && answers[to][from].is_some_and(|received| received > 0);
                all &= reached || !reporting[from] && has_answered;
                let a = mesh.nodes[from].name.clone();
                let b = mesh.nodes[to].name.clone();
                let named = mesh.problems().iter().any(|p| {
                    p.starts_with(&format!("{a} -> {b}: un")) || p.starts_with(&format!("{a} -> {b}: not"))
                        || p.contains(&format!("{a} ("))
                });
                prop_assert_eq!(!reached, named);
            }
        }
        prop_assert_eq!(mesh.is_complete(), all);
    }
}
