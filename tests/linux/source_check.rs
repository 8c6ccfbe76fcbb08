//! Tests the source check of `-datapath=rust`, an nftables table that drops VXLAN packets from senders
//! without a lease. The tests cover which packets pass, and how the daemon maintains the table.

#![allow(clippy::disallowed_methods, reason = "a test")]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use etherparse::UdpHeader;
use overlay::testing::filter::{Nftables, SourceCheck};
use overlay_datapath::status::{Engine, Report};
use overlay_types::{Family, Vni, VxlanPeer};
use socket2::{Domain, Socket, Type};
use weft_test_support::programs;
use weft_test_support::wait::{SILENCE, SOON, eventually};

use crate::namespace::{in_own_namespace, peers, sh};
use crate::support::Hosts;

const PEER: [u8; 6] = [2, 0, 0, 0, 0, 3];
const UNKNOWN_PEER: [u8; 6] = [2, 0, 0, 0, 0, 4];
const VXLAN_CONFIG: &str = r#"{"Network":"172.17.0.0/16","Backend":{"Type":"vxlan"}}"#;
const RUST: &[&str] = &["-datapath=rust", "-iptables-resync=1"];
const TABLE: &str = "ip overlayd-sources-1";

/// Builds a VXLAN header and the inner MAC addresses, with `sender` as the source, followed by `padding` zero
/// bytes.
fn datagram(vni: u8, sender: [u8; 6], padding: usize) -> Vec<u8> {
    [&[8, 0, 0, 0, 0, 0, vni, 0][..], &[2; 6], &sender, &vec![0; padding]].concat()
}

fn start(vni: u64, mac: [u8; 6], address: &str) -> SourceCheck {
    let peer = VxlanPeer { mac: mac.try_into().unwrap(), public_ip: address.parse().unwrap() };
    SourceCheck::start(
        &Nftables::start(),
        Family::of(peer.public_ip),
        vni.try_into().unwrap(),
        8472,
        [peer].into(),
    )
}

/// Returns whether the datagram that `send` sends over `lo` reaches the tunnel's port. A marker with an
/// unchecked VNI follows it, so a drop is detected without a timeout.
fn arrives(here: &str, send: impl FnOnce()) -> bool {
    let tunnel = UdpSocket::bind((here, 8472)).unwrap();
    tunnel.set_read_timeout(Some(SOON)).unwrap();
    send();
    tunnel.send_to(&datagram(99, UNKNOWN_PEER, 0), (here, 8472)).unwrap();
    let mut header = [0; 8];
    tunnel.recv(&mut header).unwrap();
    header[6] != 99
}

fn passes(from: &str, here: &str, datagram: &[u8]) -> bool {
    arrives(here, || {
        UdpSocket::bind((from, 0)).unwrap().send_to(datagram, (here, 8472)).unwrap();
    })
}

#[test]
fn each_network_lets_in_only_its_own_peers_also_in_fragments() {
    in_own_namespace(|| async {
        sh("ip link set lo mtu 1280 && sysctl -qw net.ipv6.ip_nonlocal_bind=1");
        for [local_ip, peer_ip, other_ip] in
            [["127.0.0.1", "127.0.0.3", "127.0.0.4"], ["::1", "fd99::3", "fd99::4"]]
        {
            drop((start(1, PEER, peer_ip), start(2, UNKNOWN_PEER, other_ip)));
            for (from, vni, mac, is_allowed) in [
                (peer_ip, 1, PEER, true),
                (other_ip, 1, PEER, false),
                (peer_ip, 1, UNKNOWN_PEER, false),
                (other_ip, 1, UNKNOWN_PEER, false),
                (other_ip, 2, UNKNOWN_PEER, true),
                (peer_ip, 2, PEER, false),
            ] {
                for padding in [40, 3000] {
                    let has_passed = passes(from, local_ip, &datagram(vni, mac, padding));
                    assert_eq!(has_passed, is_allowed, "{from}, VNI {vni}, {mac:?}, {padding} bytes");
                }
            }
        }
    });
}

#[test]
fn an_ipv6_fragment_that_ends_before_the_vni_or_the_mac_is_dropped() {
    in_own_namespace(|| async {
        let payload = datagram(1, UNKNOWN_PEER, 40);
        let here = Ipv6Addr::LOCALHOST;
        let mut udp = UdpHeader::without_ipv4_checksum(7000, 8472, payload.len()).unwrap();
        udp.checksum = udp.calc_checksum_ipv6_raw(here.octets(), here.octets(), &payload).unwrap();
        let whole = [&udp.to_bytes()[..], &payload].concat();
        // Protocol 44 is the IPv6 fragment header.
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(44.into())).unwrap();
        let send = |split_offset: u8| {
            let (first, second) = whole.split_at(split_offset.into());
            for (offset_and_more, part) in [(1, first), (split_offset, second)] {
                let fragment = [&[17, 0, 0, offset_and_more, 0, 0, 0, split_offset], part].concat();
                socket.send_to(&fragment, &SocketAddr::new(IpAddr::V6(here), 0).into()).unwrap();
            }
        };
        let arrived = || [8, 16, 24, 32].map(|split_offset| arrives("::1", || send(split_offset)));
        assert_eq!(arrived(), [true; 4]);
        start(1, PEER, "::1");
        assert_eq!(arrived(), [false; 4]);
    });
}

#[test]
fn the_check_survives_a_restart_and_a_saved_ruleset_and_lapses_without_overlayd() {
    in_own_namespace(|| async {
        let passing =
            || [PEER, UNKNOWN_PEER].map(|mac| passes("127.0.0.3", "127.0.0.1", &datagram(1, mac, 40)));
        let restart =
            || SourceCheck::start(&Nftables::start(), Family::V4, Vni::DEFAULT, 8472, BTreeSet::new());
        restart();
        assert_eq!(passing(), [false, false], "a new table must admit no sender");
        drop((start(1, PEER, "127.0.0.3"), start(1, PEER, "fd99::3"), restart()));
        assert_eq!(passing(), [true, false]);
        sh(r#"saved=$(nft list ruleset) && nft flush ruleset && echo "$saved" | nft -f -"#);
        assert_eq!(passing(), [true, false]);
        assert!(sh(&format!("nft list set {TABLE} enforced")).concat().contains("8472 timeout 5m"));
        sh(&format!(
            "nft 'flush set {TABLE} enforced; add element {TABLE} enforced {{ 8472 timeout 50ms }}'"
        ));
        eventually("the expiry of the source check", SOON, || (passing() == [true, true]).then_some(()));
    });
}

#[test]
fn five_thousand_peers_are_updated_incrementally() {
    in_own_namespace(|| async {
        let check = SourceCheck::start(&Nftables::start(), Family::V4, Vni::DEFAULT, 8472, BTreeSet::new());
        let handle = || sh("nft -a -t list ruleset | grep ^table");
        let before = handle();
        for count in [5000, 4000, 0, 1] {
            check.set_peers(&peers(count), None);
            for set in ["peers", "vteps"] {
                let listed = || sh(&format!("nft list set {TABLE} {set}")).concat().matches("0x").count();
                eventually(&format!("{count} {set}"), SOON, || {
                    (listed() == usize::from(count)).then_some(())
                });
            }
        }
        assert_eq!(handle(), before);
    });
}

/// Returns the first host's data path status, from `cli overlay datapath`.
fn engine(hosts: &Hosts) -> Engine {
    let cli = programs::ours("cli").unwrap();
    let socket = hosts.run_dir(0).join("overlayd.sock");
    let args =
        [cli.to_str().unwrap(), "overlay", "datapath", "-o", "json", "--socket", socket.to_str().unwrap()];
    // Retry, because `cli` has a fixed timeout of 5 s for overlayd.
    let report = eventually("a report", SOON, || hosts.try_exec(0, &args).ok().ok().map(str::to_owned));
    serde_json::from_str::<Report>(&report).unwrap().engine.unwrap()
}

/// Returns the first host's source check table without counters, or an empty string if the table is missing.
fn table(hosts: &Hosts) -> String {
    hosts.try_exec(0, &["nft", "-s", "list table", TABLE]).stdout
}

#[test]
fn the_daemon_repairs_the_table_and_counts_from_its_start() {
    let hosts = Hosts::new(VXLAN_CONFIG);
    let [(first, a), (_second, b)] = [0, 1].map(|host| hosts.ready(host, RUST));
    hosts.wait_until_reachable(0, &b);
    let spoofed = || {
        let engine = engine(&hosts);
        (engine.total.drops["spoofed_source"], engine.peers[0].counters.dropped)
    };
    let spoofing_table = "add table ip disguise { chain out { type filter hook postrouting priority 300; \
        udp dport 8472 ip saddr set 10.99.0.9; }; }";
    hosts.exec(1, &["nft", spoofing_table]);
    assert!(
        hosts.try_exec(1, &["ping", "-c", "1", "-W", &SILENCE.as_secs_f32().to_string(), &a]).ok().is_err()
    );
    hosts.exec(1, &["nft", "delete table ip disguise"]);
    let counted = spoofed();
    let good = table(&hosts);
    assert!(counted.0 > 0 && counted.0 == counted.1, "{counted:?}");
    assert!(!first.log().contains("restored it"), "{}", first.log());
    for damage in [
        "flush ruleset".to_owned(),
        format!("flush set {TABLE} peers"),
        format!("flush set {TABLE} enforced"),
        format!("add element {TABLE} peers {{ 10.99.0.9 . 0x020000000009 }}"),
        format!("insert rule {TABLE} check accept"),
        format!("add table {TABLE} {{ flags dormant; }}"),
    ] {
        hosts.exec(0, &["nft", &damage]);
        eventually(&format!("the repair after {damage}"), SOON, || (table(&hosts) == good).then_some(()));
        assert_eq!((engine(&hosts).settings.source_check, spoofed()), (true, counted), "{damage}");
    }
    drop(first);
    assert_eq!(table(&hosts), good);
    let _first = hosts.ready(0, RUST);
    assert_eq!(spoofed(), (0, 0));
}

#[test]
fn the_check_comes_and_goes_with_the_settings_and_no_packet_is_lost() {
    let hosts = Hosts::new(VXLAN_CONFIG);
    let (_second, b) = hosts.ready(1, &[]);
    drop(hosts.ready(0, &[]));
    hosts.wait_until_reachable(0, &b);
    let has_check = |flags| {
        drop(hosts.ready(0, flags));
        hosts.exec(0, &["nft", "list tables"]).contains("overlayd-sources")
    };
    let ping = hosts.background_ping(0, &b, 200);
    for flags in
        [RUST, RUST, &["-datapath=kernel"], RUST, &["-datapath=rust", "-datapath-source-check=false"]]
    {
        assert_eq!(has_check(flags), flags == RUST, "{flags:?}");
    }
    assert_eq!(ping.received(), 200);
    for (backend, is_checked) in [(r#""vxlan","VNI":7"#, true), (r#""host-gw""#, false)] {
        hosts.set("config", &VXLAN_CONFIG.replace(r#""vxlan""#, backend));
        assert_eq!(has_check(RUST), is_checked, "{backend}");
    }
}

#[test]
fn a_check_that_cannot_be_set_is_a_warning_and_is_reported_as_off() {
    let hosts = Hosts::new(VXLAN_CONFIG);
    // Only the process that created a table with the `owner` flag may change it.
    let script =
        format!("mkfifo $0; exec <>$0; echo 'add table {TABLE} {{ flags owner; }}' >$0; exec nft -i");
    let pipe = hosts.dir.path().join("commands");
    let owner = hosts.start(0, &["sh", "-ec", &script, pipe.to_str().unwrap()], &[], "nft.log");
    eventually("the other table", SOON, || table(&hosts).contains("owner").then_some(()));
    let [(first, _), (_second, b)] = [0, 1].map(|host| hosts.ready(host, RUST));
    hosts.wait_until_reachable(0, &b);
    assert!(first.log().contains("the source check cannot be set") && !engine(&hosts).settings.source_check);
    drop(owner);
    eventually("the check", SOON, || engine(&hosts).settings.source_check.then_some(()));
    hosts.wait_until_reachable(0, &b);
}

#[test]
fn warns_when_a_saved_copy_of_the_table_breaks_nftables_conf() {
    let hosts = Hosts::new(VXLAN_CONFIG);
    let loads = || hosts.try_exec(0, &["unshare", "--net", "nft", "-f", "/etc/nftables.conf"]).ok().is_ok();
    let metrics = || hosts.try_exec(0, &["curl", "-s", "http://127.0.0.1:8080/metrics"]).stdout;
    let wait_for_problem_count = |count| {
        let line = format!("\noverlayd_complaints {count}\n");
        eventually(&line, SOON, || metrics().contains(&line).then_some(()));
    };
    hosts.write_etc(0, "nftables.conf", include_str!("saved_by_nft_0.9.8.nft"));
    let (first, _) = hosts.ready(0, &[RUST, &["-healthz-port=8080"]].concat());
    wait_for_problem_count(1);
    assert!(!loads() && first.log().contains("/etc/nftables.conf will not load"), "{}", first.log());
    hosts.write_etc(0, "nftables.conf", &hosts.exec(0, &["nft", "list table", TABLE]));
    wait_for_problem_count(0);
    assert!(loads());
}
