//! Tests overlayd on two hosts with Debian's etcd. The tests compare its state in the kernel, the store and
//! the file system with that of flanneld v0.10, and check how it handles failures.

#![allow(clippy::disallowed_methods, reason = "a test")]

use std::os::unix::net::UnixDatagram;

use nix::sys::signal::Signal;
use overlay_api::wire::mesh::{Probe, ProbeReport};
use weft_test_support::wait::{PROBE_TIMEOUT, SILENCE, SOON, TIMEOUT, eventually};

use crate::support::{Hosts, PREFIX, exit_code, freeze, lines, wait_for_log};

/// The network config. Leases of fake hosts lie below `SubnetMin`, so that they cannot collide with randomly
/// chosen subnets.
const CONFIG: &str =
    r#"{ "Network": "172.17.0.0/16", "SubnetMin": "172.17.100.0", "Backend": {"Type": "vxlan"}}"#;

/// Returns the lease value of a fake peer whose IP and MAC addresses end in `host`.
fn peer(host: u8) -> String {
    format!(
        r#"{{"PublicIP":"10.99.0.{host}","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:00:00:{host}"}}}}"#
    )
}

#[test]
fn kernel_and_store_state_match_flannel() {
    let hosts = Hosts::new(CONFIG);
    let socket_path = hosts.dir.path().join("notify");
    let socket = UnixDatagram::bind(&socket_path).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let env = [("NOTIFY_SOCKET", socket_path.to_str().unwrap()), ("FLANNELD_HEALTHZ_PORT", "8089")];
    let mut first = hosts.overlayd(0, &["--ip-masq"], &env);
    let message = || {
        let mut buffer = [0; 64];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).trim_end().to_owned()
    };
    assert_eq!(message(), "READY=1");
    // `subnet.env` must exist by the time readiness is announced.
    let a = hosts.subnet(0);
    let base = a.strip_suffix(".0").unwrap();
    let text = format!(
        "FLANNEL_NETWORK=172.17.0.0/16\nFLANNEL_SUBNET={base}.1/24\nFLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n"
    );
    assert_eq!(std::fs::read_to_string(hosts.env_file(0)).unwrap(), text);
    let (second, b) = hosts.ready(1, &[]);
    assert_ne!(a, b);

    // Check the lease in the store.
    let mac_a = hosts.mac(0);
    let mac_b = hosts.mac(1);
    let lease =
        format!(r#"{{"PublicIP":"10.99.0.2","BackendType":"vxlan","BackendData":{{"VtepMAC":"{mac_a}"}}}}"#);
    assert_eq!(hosts.get(&format!("subnets/{a}-24")), Some(lease));
    let extended = hosts.etcdctl(&["-o", "extended", "get", &format!("{PREFIX}/subnets/{a}-24")]);
    let ttl: u64 = extended.lines().find_map(|l| l.strip_prefix("TTL: ")).unwrap().trim().parse().unwrap();
    assert!((86_400 - TIMEOUT.as_secs()..=86_400).contains(&ttl), "{ttl}");

    // Check each attribute of the device.
    let link = hosts.ip(0, &["-d", "link", "show", "flannel.1"]);
    for attribute in [
        "mtu 1450 qdisc noqueue",
        "vxlan id 1 local 10.99.0.2 dev eth0 srcport 0 0 dstport 8472 nolearning",
        "UP,LOWER_UP",
    ] {
        assert!(link.contains(attribute), "{attribute}: {link}");
    }
    for unwanted in ["l2miss", "l3miss", " proxy", " rsc", "gbp"] {
        assert!(!link.contains(unwanted), "{unwanted}: {link}");
    }
    let addresses = hosts.ip(0, &["-4", "-o", "addr", "show", "flannel.1"]);
    assert!(addresses.contains(&format!("inet {a}/32 scope global flannel.1")), "{addresses}");
    assert!(!addresses.contains("brd") && addresses.lines().count() == 1, "{addresses}");

    // The peer has exactly one route, one neighbour entry and one FDB entry.
    hosts.wait_for_routes();
    assert_eq!(hosts.routes(0), [format!("{b}/24 via {b} onlink")]);
    assert_eq!(hosts.neighbours(0), [format!("{b} lladdr {mac_b} PERMANENT")]);
    assert_eq!(hosts.fdb(0), [format!("{mac_b} dst 10.99.0.3 self permanent")]);
    let details = hosts.ip(0, &["-d", "route", "show", "dev", "flannel.1"]);
    assert!(
        details.contains("unicast") && details.contains("proto boot") && details.contains("scope global"),
        "{details}"
    );
    hosts.ping(0, &b);
    hosts.ping(1, &a);

    // Check the firewall rules: host 0 masquerades, and host 1 does not.
    let nat = eventually("nat rules", SOON, || {
        let nat = hosts.exec(0, &["iptables", "-t", "nat", "-S", "POSTROUTING"]);
        (nat.lines().count() == 8).then_some(nat)
    });
    let comment = "-m comment --comment overlayd-172-17-0-0-16";
    let expected = format!(
        "-P POSTROUTING ACCEPT\n-A POSTROUTING -s 172.17.0.0/16 -d 172.17.0.0/16 {comment} -j RETURN\n\
         -A POSTROUTING -s 172.17.0.0/16 ! -d 224.0.0.0/4 -p udp {comment} -j MASQUERADE --random-fully\n\
         -A POSTROUTING -s 172.17.0.0/16 ! -d 224.0.0.0/4 {comment} -j MASQUERADE\n\
         -A POSTROUTING ! -s 172.17.0.0/16 -d {a}/24 {comment} -j RETURN\n\
         -A POSTROUTING -d 172.17.0.0/16 -o flannel.1 -m mark --mark 0x4000/0x4000 {comment} -j RETURN\n\
         -A POSTROUTING ! -s 172.17.0.0/16 -d 172.17.0.0/16 -p udp {comment} -j MASQUERADE --random-fully\n\
         -A POSTROUTING ! -s 172.17.0.0/16 -d 172.17.0.0/16 {comment} -j MASQUERADE\n"
    );
    assert_eq!(nat, expected);
    let forward =
        "-P FORWARD ACCEPT\n-A FORWARD -s 172.17.0.0/16 -j ACCEPT\n-A FORWARD -d 172.17.0.0/16 -j ACCEPT\n";
    for host in [0, 1] {
        eventually("forward rules", SOON, || {
            (hosts.exec(host, &["iptables", "-S", "FORWARD"]) == forward).then_some(())
        });
    }
    assert_eq!(hosts.exec(1, &["iptables", "-t", "nat", "-S", "POSTROUTING"]), "-P POSTROUTING ACCEPT\n");

    // Check the health endpoints.
    assert_eq!(
        hosts.exec(0, &["curl", "-s", "--noproxy", "*", "http://[::1]:8089/healthz"]),
        "flanneld is running"
    );
    assert_eq!(hosts.exec(0, &["curl", "-s", "http://127.0.0.1:8089/healthz"]), "flanneld is running");
    assert_eq!(hosts.exec(0, &["curl", "-s", "http://127.0.0.1:8089/readyz"]), "flanneld is ready");

    // Stopping overlayd leaves the kernel state in place, and a restart keeps the subnet and the MAC address.
    let before = (hosts.routes(0), hosts.neighbours(0), hosts.fdb(0));
    first.signal(Signal::SIGTERM).unwrap();
    assert_eq!(exit_code(&mut first), 0);
    assert!(first.log().contains("Exiting cleanly..."), "{}", first.log());
    assert_eq!((hosts.routes(0), hosts.neighbours(0), hosts.fdb(0)), before);
    hosts.ping(1, &a);
    let (_again, subnet) = hosts.ready(0, &["--ip-masq"]);
    assert_eq!((subnet, hosts.mac(0)), (a, mac_a));
    assert_eq!((hosts.routes(0), hosts.neighbours(0), hosts.fdb(0)), before);
    assert!(!second.log().contains("peer changed"), "{}", second.log());
}

/// Returns the report's probe result for the host whose address ends in the octet `host`.
fn probe_of(report: &str, host: u8) -> Option<Probe> {
    let report: ProbeReport = serde_json::from_str(report).unwrap();
    report.probes.into_iter().find(|probe| overlay_types::ipv4(probe.public_ip).octets()[3] == host)
}

#[test]
fn the_mesh_is_probed_on_request() {
    let [long_timeout, short_timeout] = &[PROBE_TIMEOUT, SILENCE].map(|wait| {
        format!(r#"{{"version":1,"count":3,"interval_ms":20,"timeout_ms":{}}}"#, wait.as_millis())
    });
    let hosts = Hosts::new(CONFIG);
    // Only the debug log shows that a report was discarded.
    let (first, a) = hosts.ready(0, &["-log-level=debug"]);
    let (second, b) = hosts.ready(1, &[]);
    let wait_for_peers = |count: usize| {
        eventually("all peers programmed", SOON, || {
            (hosts.routes(0).len() == count && hosts.routes(1).len() == count).then_some(())
        });
    };
    let request_probes = |id: &str, request: &str| {
        hosts.set(&format!("mesh/requests/{id}"), request);
        [&a, &b]
            .map(|subnet| eventually("report", SOON, || hosts.get(&format!("mesh/results/{id}/{subnet}-24"))))
    };
    // Probing a dead host takes the whole timeout, so use a short one. Replies from the live host may then be
    // too late.
    hosts.set("subnets/172.17.45.0-24", &peer(44));
    wait_for_peers(2);
    for (report, other) in request_probes("0123456789abcdeb", short_timeout).iter().zip([3, 2]) {
        assert_eq!(probe_of(report, other).unwrap().sent, 3);
        let dead = probe_of(report, 44).unwrap();
        assert_eq!((dead.sent, dead.received, dead.rtt_us), (3, 0, None));
        assert!(dead.error.is_some());
    }
    // With a long timeout, every reply arrives.
    hosts.etcdctl(&["rm", &format!("{PREFIX}/subnets/172.17.45.0-24")]);
    wait_for_peers(1);
    for (report, other) in request_probes("0123456789abcdef", long_timeout).iter().zip([3, 2]) {
        let alive = probe_of(report, other).unwrap();
        assert_eq!((alive.sent, alive.received, &alive.error), (3, 3, &None));
        let rtt = alive.rtt_us.unwrap();
        assert!(0 < rtt.min && rtt.min <= rtt.median && rtt.median <= rtt.max, "{rtt:?}");
    }
    // An unsupported request gets a report with the reason.
    for report in
        request_probes("0123456789abcdee", r#"{"version":9,"count":3,"interval_ms":20,"timeout_ms":300}"#)
    {
        assert!(report.contains("a request has version 9, but overlayd supports version 1"), "{report}");
    }
    // If the requester cleans up before the report is ready, no key is left behind. The report becomes ready
    // when the second daemon resumes and replies.
    let late = "0123456789abcdec";
    let results = || hosts.etcdctl(&["ls", &format!("{PREFIX}/mesh/results")]);
    freeze(&second);
    hosts.set(&format!("mesh/requests/{late}"), long_timeout);
    eventually("the acknowledgement of the request", SOON, || results().contains(late).then_some(()));
    hosts.etcdctl(&["rm", &format!("{PREFIX}/mesh/requests/{late}")]);
    hosts.etcdctl(&["rm", "--recursive", &format!("{PREFIX}/mesh/results/{late}")]);
    second.signal(Signal::SIGCONT).unwrap();
    wait_for_log(&first, "the request is gone");
    let left = results();
    assert!(!left.contains(late), "{left}");
    // A frozen daemon is reported with no replies received.
    freeze(&second);
    hosts.set(
        "mesh/requests/0123456789abcded",
        r#"{"version":1,"count":2,"interval_ms":20,"timeout_ms":200}"#,
    );
    let report = eventually("report", SOON, || hosts.get(&format!("mesh/results/0123456789abcded/{a}-24")));
    assert!(report.contains(r#""sent":2,"received":0"#) && !report.contains(r#""received":2"#), "{report}");
    second.signal(Signal::SIGCONT).unwrap();
}

#[test]
fn lease_changes_are_applied_and_invalid_keys_are_ignored() {
    let mut hosts = Hosts::new(CONFIG);
    // Simulate a crash that leaves a stale peer in the kernel.
    let (mut first, a) = hosts.ready(0, &[]);
    first.kill9().unwrap();
    hosts.sh(0, "bridge fdb add 02:00:00:00:00:99 dev flannel.1 dst 10.99.0.99 self permanent");
    hosts.sh(0, "ip neigh add 172.17.99.0 lladdr 02:00:00:00:00:99 dev flannel.1 nud permanent");
    hosts.ip(0, &["route", "add", "172.17.99.0/24", "via", "172.17.99.0", "dev", "flannel.1", "onlink"]);
    let (mut first, again) = hosts.ready(0, &[]);
    assert_eq!(again, a);
    let has_no_peer =
        |hosts: &Hosts| [hosts.routes(0), hosts.neighbours(0), hosts.fdb(0)].iter().all(Vec::is_empty);
    eventually("the removal of the stale peer", SOON, || has_no_peer(&hosts).then_some(()));

    // These invalid keys would wedge flannel's watch.
    hosts.set("subnets/README", "hello");
    hosts.set("subnets/172.17.40.0-24", "{bad");
    hosts.set("subnets/0.0.0.0-0", &peer(66));
    hosts.set("subnets/172.17.41.0-24", &peer(41));
    eventually("the peer that follows the invalid keys", SOON, || (hosts.routes(0).len() == 1).then_some(()));
    assert_eq!(hosts.routes(0), ["172.17.41.0/24 via 172.17.41.0 onlink"]);
    assert!(hosts.ip(0, &["route", "get", "8.8.8.8"]).contains("via 10.99.0.1 dev eth0"));

    // A peer that moved leaves no stale FDB entry behind.
    hosts.set("subnets/172.17.41.0-24", &peer(42));
    eventually("the moved peer", SOON, || {
        (hosts.neighbours(0) == ["172.17.41.0 lladdr 02:00:00:00:00:42 PERMANENT"]).then_some(())
    });
    eventually("the removal of the old FDB entry", SOON, || {
        (hosts.fdb(0) == ["02:00:00:00:00:42 dst 10.99.0.42 self permanent"]).then_some(())
    });

    // An expired lease removes its peer.
    hosts.etcdctl(&["set", "--ttl", "1", &format!("{PREFIX}/subnets/172.17.41.0-24"), &peer(42)]);
    eventually("the removal of the expired peer", SOON, || has_no_peer(&hosts).then_some(()));

    // Routes stay while the store is unreachable, and the watch resumes afterwards.
    hosts.set("subnets/172.17.43.0-24", &peer(43));
    eventually("a peer", SOON, || (hosts.routes(0).len() == 1).then_some(()));
    hosts.stop_etcd();
    wait_for_log(&first, "Watch subnets: client: etcd cluster is unavailable");
    assert_eq!(hosts.routes(0).len(), 1);
    hosts.start_etcd();
    hosts.set("subnets/172.17.44.0-24", &peer(44));
    eventually("the resumed watch", SOON, || (hosts.routes(0).len() == 2).then_some(()));

    // An externally shortened TTL is renewed, at once if less than an hour is left.
    let key = format!("{PREFIX}/subnets/{a}-24");
    let value = hosts.get(&format!("subnets/{a}-24")).unwrap();
    hosts.etcdctl(&["set", "--ttl", "3000", &key, &value]);
    eventually("renewal", SOON, || {
        hosts.etcdctl(&["-o", "extended", "get", &key]).contains("TTL: 86").then_some(())
    });

    // When its lease is deleted, the daemon exits with a failure but leaves the routes in place.
    let before = hosts.routes(0);
    hosts.etcdctl(&["rm", &key]);
    assert_eq!(exit_code(&mut first), 1);
    assert!(first.log().contains("has been deleted or has expired"), "{}", first.log());
    assert_eq!(hosts.routes(0), before);

    // Another host has taken the subnet in the meantime, so overlayd leases a new one and updates its rules.
    // It also flushes the chain that a current flannel left for this network, but not a chain for another
    // network.
    hosts.set(&format!("subnets/{a}-24"), &peer(77));
    let flannel_chains = [("FLANNEL-POSTRTG", "172.17.0.0/16"), ("FLANNEL-FWD", "10.9.0.0/16")];
    for ((chain, network), table) in flannel_chains.iter().zip(["nat", "filter"]) {
        hosts.exec(0, &["iptables", "-t", table, "-N", chain]);
        hosts.exec(0, &["iptables", "-t", table, "-A", chain, "-s", network, "-d", network, "-j", "RETURN"]);
    }
    let (mut first, new_subnet) = hosts.ready(0, &["--ip-masq"]);
    assert_ne!(new_subnet, a);
    assert!(first.log().contains("held by another host now"), "{}", first.log());
    eventually("the route to the old subnet", SOON, || {
        hosts.routes(0).contains(&format!("{a}/24 via {a} onlink")).then_some(())
    });
    eventually("masquerade rules", SOON, || {
        let nat = hosts.exec(0, &["iptables", "-t", "nat", "-S", "POSTROUTING"]);
        let exemption = format!("-d {new_subnet}/24 -m comment --comment overlayd-172-17-0-0-16 -j RETURN");
        (nat.contains(&exemption) && !nat.contains(&format!("-d {a}/24"))).then_some(())
    });
    eventually("an empty chain", SOON, || {
        let chain = hosts.exec(0, &["iptables", "-t", "nat", "-S", "FLANNEL-POSTRTG"]);
        (chain == "-N FLANNEL-POSTRTG\n").then_some(())
    });
    assert!(hosts.exec(0, &["iptables", "-S", "FLANNEL-FWD"]).contains("10.9.0.0/16"));

    // Corrupt this host's lease and a peer's lease. overlayd rewrites its own, and keeps the peer's route.
    let own = format!("subnets/{new_subnet}-24");
    let routes = hosts.routes(0);
    hosts.set(&format!("subnets/{a}-24"), "{bad");
    hosts.set(&own, "{bad");
    eventually("our lease", SOON, || hosts.get(&own)?.contains("10.99.0.2").then_some(()));
    assert_eq!(hosts.routes(0), routes);

    // Another host overwrites this host's lease.
    hosts.set(&format!("subnets/{new_subnet}-24"), &peer(78));
    assert_eq!(exit_code(&mut first), 1);
    assert!(first.log().contains("belongs to 10.99.0.78 now"), "{}", first.log());

    // Deleting the whole directory also counts as losing the lease.
    let (mut first, _) = hosts.ready(0, &[]);
    hosts.etcdctl(&["rm", "-r", &format!("{PREFIX}/subnets")]);
    assert_eq!(exit_code(&mut first), 1);
}

#[test]
fn mismatched_device_is_recreated_and_damage_is_repaired() {
    let hosts = Hosts::new(CONFIG);
    // An existing device with different settings (here, `learning`) is recreated.
    hosts.sh(0, "ip link add flannel.1 type vxlan id 1 dstport 8472 local 10.99.0.2 dev eth0 learning");
    let (first, a) = hosts.ready(0, &[]);
    assert!(first.log().contains("exists with other settings (learning"), "{}", first.log());
    let (_second, b) = hosts.ready(1, &[]);
    hosts.wait_for_routes();
    // Captures the device's complete state except its index, or `None` while the device is missing.
    let device_state = || {
        let script = "ip -d link show flannel.1 && ip -4 -o addr show flannel.1";
        let out = hosts.try_exec(0, &["sh", "-c", script]);
        let text: Vec<String> =
            out.stdout.lines().map(|l| l.split_once(": ").map_or(l, |(_, rest)| rest).to_owned()).collect();
        out.ok().is_ok().then(|| (text, hosts.routes(0), hosts.neighbours(0), hosts.fdb(0)))
    };
    let before = device_state();
    assert!(before.is_some());
    for damage in [
        vec!["link", "set", "flannel.1", "address", "02:11:22:33:44:55"],
        vec!["link", "set", "flannel.1", "mtu", "1300"],
        vec!["link", "set", "flannel.1", "down"],
        vec!["addr", "flush", "dev", "flannel.1"],
        vec!["link", "del", "flannel.1"],
    ] {
        hosts.ip(0, &damage);
        eventually(&format!("repair of {damage:?}"), SOON, || (device_state() == before).then_some(()));
    }
    hosts.ping(0, &b);
    hosts.ping(1, &a);
}

#[test]
fn hosts_of_both_data_paths_share_a_network_and_a_restart_loses_nothing() {
    let mut hosts = Hosts::new(CONFIG);
    let (first, a) = hosts.ready(0, &["-datapath", "rust"]);
    let (_second, b) = hosts.ready(1, &["-datapath=kernel"]);
    assert!(first.log().contains("using the rust data path (requested: rust)"), "{}", first.log());
    let peers = || (hosts.routes(0), hosts.neighbours(0), hosts.fdb(0));
    hosts.wait_for_routes();
    assert_eq!(hosts.routes(0), [format!("{b}/24 via {b} onlink")]);
    hosts.ping(0, &b);
    hosts.ping(1, &a);

    // Only root can access the status socket.
    let socket = hosts.dir.path().join("run0/overlayd.sock");
    let mode = std::os::unix::fs::PermissionsExt::mode(&socket.metadata().unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let socket = socket.to_str().unwrap();
    let report = || hosts.exec(0, &["curl", "-s", "--unix-socket", socket, "http://overlayd/v1/datapath"]);
    for field in [r#""datapath":"rust""#, r#""device":"flannel.1""#, r#""peers":1"#, r#""running":true"#] {
        assert!(report().contains(field), "{field}: {}", report());
    }

    // Restart the daemon while the other host sends a packet every 10 ms.
    let device = hosts.ip(0, &["-o", "link", "show", "flannel.1"]);
    let mac = hosts.mac(0);
    let before = peers();
    let stream = hosts.background_ping(1, &a, 500);
    let mut first = first;
    first.signal(Signal::SIGTERM).unwrap();
    assert_eq!(exit_code(&mut first), 0);
    let (mut first, again) = hosts.ready(0, &["-datapath", "rust"]);
    assert_eq!(stream.received(), 500, "{}", first.log());
    assert_eq!((again, hosts.mac(0)), (a.clone(), mac));
    let index = |text: &str| text.split(':').next().map(str::to_owned);
    assert_eq!(index(&hosts.ip(0, &["-o", "link", "show", "flannel.1"])), index(&device));
    assert_eq!(peers(), before);

    // Kill the daemon while the store is unreachable. Packets must pass before the new process has read any
    // leases.
    hosts.stop_etcd();
    first.kill9().unwrap();
    let first = hosts.overlayd(0, &["-datapath", "rust"], &[]);
    hosts.ping(1, &a);
    hosts.start_etcd();
    wait_for_log(&first, ": ready subnet=");
    hosts.ping(1, &a);
}

#[test]
fn recreated_store_is_detected_and_the_subnet_leased_again() {
    let mut hosts = Hosts::new(CONFIG);
    // Advance the index far beyond the index that the new store will have.
    for n in 0..20 {
        hosts.set("subnets/README", &n.to_string());
    }
    let (mut first, a) = hosts.ready(0, &[]);
    let _second = hosts.ready(1, &[]);
    eventually("the route to the other host", SOON, || (!hosts.routes(0).is_empty()).then_some(()));
    let routes = hosts.routes(0);
    hosts.stop_etcd();
    std::fs::remove_dir_all(hosts.dir.path().join("etcd")).unwrap();
    hosts.start_etcd();
    hosts.set("config", CONFIG);
    assert_eq!(exit_code(&mut first), 1);
    assert!(first.log().contains("has been deleted or has expired"), "{}", first.log());
    assert_eq!(hosts.routes(0), routes, "the routes must stay in place");
    // Restart the daemon, as systemd would.
    let (_again, subnet) = hosts.ready(0, &[]);
    assert_eq!(subnet, a);
    assert!(hosts.get(&format!("subnets/{a}-24")).is_some());
}

#[test]
fn docker_keeps_its_subnet_when_all_keys_are_deleted() {
    let hosts = Hosts::new(CONFIG);
    let (mut first, a) = hosts.ready(0, &[]);
    hosts.etcdctl(&["rm", "--recursive", "/coreos.com"]);
    assert_eq!(exit_code(&mut first), 1);
    assert!(first.log().contains("has been deleted or has expired"), "{}", first.log());
    // Restart the daemon, as systemd would. If Docker started now, it would still find its subnet.
    let again = hosts.overlayd(0, &[], &[]);
    let expected_error = "Couldn't fetch network config: 100: Key not found (/coreos.com/network/config); \
        write the network config there";
    wait_for_log(&again, expected_error);
    assert_eq!(hosts.subnet(0), a);
    hosts.set("config", CONFIG);
    wait_for_log(&again, ": ready subnet=");
    assert_eq!(hosts.subnet(0), a);
    assert!(hosts.get(&format!("subnets/{a}-24")).is_some());
}

#[test]
fn a_reservation_is_kept_without_ttl() {
    let hosts = Hosts::new(CONFIG);
    hosts.set("subnets/172.17.188.0-24", r#"{"PublicIP":"10.99.0.2"}"#);
    let (first, a) = hosts.ready(0, &[]);
    assert_eq!(a, "172.17.188.0");
    assert!(
        first.log().contains("Found lease (172.17.188.0/24) for current IP (10.99.0.2), reusing"),
        "{}",
        first.log()
    );
    let lease = hosts.etcdctl(&["-o", "extended", "get", &format!("{PREFIX}/subnets/172.17.188.0-24")]);
    assert!(lease.contains("TTL: 0") && lease.contains(&hosts.mac(0)), "{lease}");

    // This reservation belongs to a host that previously ran a dual-stack flannel.
    let dual_stack = "subnets/172.17.189.0-24&fd00:17:0:58::-64";
    hosts.set(dual_stack, r#"{"PublicIP":"10.99.0.3","PublicIPv6":"fd99::3"}"#);
    let (_second, b) = hosts.ready(1, &[]);
    assert_eq!((b.as_str(), hosts.get(dual_stack)), ("172.17.189.0", None));
    let lease = hosts.etcdctl(&["-o", "extended", "get", &format!("{PREFIX}/subnets/172.17.189.0-24")]);
    assert!(lease.contains("TTL: 0") && lease.contains(&hosts.mac(1)), "{lease}");
}

#[test]
fn changed_subnet_length_replaces_the_lease_in_one_start() {
    let hosts = Hosts::new(CONFIG);
    let (mut first, a) = hosts.ready(0, &[]);
    first.signal(Signal::SIGINT).unwrap();
    assert_eq!(exit_code(&mut first), 0);
    hosts.set(
        "config",
        r#"{"Network":"172.17.0.0/16","SubnetLen":26,"Backend":{"Type":"vxlan","VNI":7,"Port":4789}}"#,
    );
    let first = hosts.overlayd(0, &[], &[]);
    wait_for_log(&first, ": ready subnet=");
    assert!(first.log().contains("but not compatible with current config, deleting"), "{}", first.log());
    assert_eq!(hosts.get(&format!("subnets/{a}-24")), None);
    let env = std::fs::read_to_string(hosts.env_file(0)).unwrap();
    assert!(env.lines().nth(1).is_some_and(|l| l.ends_with("/26")), "{env}");
    let link = hosts.ip(0, &["-d", "link", "show", "flannel.7"]);
    assert!(link.contains("vxlan id 7") && link.contains("dstport 4789"), "{link}");
}

#[test]
fn random_source_ports_can_be_turned_on_and_off() {
    let hosts = Hosts::new(r#"{"Network":"172.17.0.0/16","Backend":{"Type":"vxlan"}}"#);
    let keep_ports = &["--ip-masq", "--ip-masq-fully-random-disable"][..];

    let plain = &["MASQUERADE"][..];
    let random_for_udp = &["MASQUERADE --random-fully", "MASQUERADE"][..];
    for (args, masquerade) in [(keep_ports, plain), (&["--ip-masq"], random_for_udp), (keep_ports, plain)] {
        let expected = [&["RETURN"][..], masquerade, &["RETURN", "RETURN"], masquerade].concat();
        let (mut daemon, _) = hosts.ready(0, args);
        eventually(masquerade[0], SOON, || {
            let nat = hosts.exec(0, &["iptables", "--wait", "-t", "nat", "-S", "POSTROUTING"]);
            let targets: Vec<_> = nat.lines().filter_map(|rule| Some(rule.split_once(" -j ")?.1)).collect();
            (targets == expected).then_some(())
        });
        daemon.signal(Signal::SIGTERM).unwrap();
        assert_eq!(exit_code(&mut daemon), 0);
    }
}

#[test]
fn enable_nftables_installs_and_repairs_the_rules() {
    let hosts = Hosts::new(r#"{"Network":"172.17.0.0/16","EnableNFTables":true,"Backend":{"Type":"vxlan"}}"#);
    let (first, a) = hosts.ready(0, &["--ip-masq", "-iptables-resync=1"]);
    assert!(first.log().contains("managed with nftables"), "{}", first.log());
    let table = || hosts.try_exec(0, &["nft", "list", "table", "ip", "flannel-ipv4"]).stdout;
    let complete = || {
        let text = table();
        (text.contains("masquerade fully-random")
            && text.contains(&format!("ip daddr {a}/24 return"))
            && text.contains("hook forward"))
        .then_some(text)
    };
    let before = eventually("the table", SOON, complete);
    hosts.exec(0, &["nft", "flush", "table", "ip", "flannel-ipv4"]);
    eventually("repair after a flush", SOON, complete);
    hosts.exec(0, &["nft", "delete", "table", "ip", "flannel-ipv4"]);
    assert_eq!(eventually("repair after a delete", SOON, complete), before);
}

#[test]
fn empty_flags_and_a_minimal_config_use_defaults() {
    // The config has a BOM and CRLF, as when `etcdctl set` stores a file saved by Notepad.
    let hosts = Hosts::new("\u{feff}{\"Network\":\"172.17.0.0/16\"}\r\n");
    let args = ["-iface=", "-public-ip=", "-kube-subnet-mgr=false", "-kubeconfig-file=", "-etcd-cafile="];
    let (first, _) = hosts.ready(0, &args);
    let expected = "the backend is vxlan, because /coreos.com/network/config does not specify one; if a host \
                of this network runs flanneld before 0.29, which defaults to udp, add \"Backend\": \
                {\"Type\": \"vxlan\"}";
    assert!(first.log().contains(expected), "{}", first.log());
    assert!(hosts.ip(0, &["-d", "link", "show", "flannel.1"]).contains("vxlan id 1"));
}

#[test]
fn startup_failures_have_exit_codes_and_name_the_cause() {
    let hosts = Hosts::new(r#"{"Network":"172.17.0.0/16","Backend":{"Type":"ipsec"}}"#);
    for (args, code, expected_output) in [
        (vec!["-bogus"], 2, "flag provided but not defined: -bogus"),
        (vec!["-vmodule=x=1"], 2, "-vmodule of flanneld is not supported"),
        (vec!["-ip-masq", "true"], 2, "unexpected argument"),
        (
            vec!["-subnet-lease-renew-margin=0"],
            2,
            "Invalid subnet-lease-renew-margin option, out of acceptable range",
        ),
        (vec!["-version"], 0, "v0."),
        (vec!["-help"], 0, "-etcd-endpoints"),
        (vec!["-iface", "eth9"], 1, "no interface can be used: eth9"),
        (vec!["-etcd-cafile", "/nonexistent/ca.pem"], 1, "/nonexistent/ca.pem"),
        (vec!["-healthz-ip", "10.1.2.3", "-healthz-port", "80"], 1, "cannot listen on 10.1.2.3:80"),
        (vec![], 1, "backend type ipsec is not supported by overlayd"),
    ] {
        let mut daemon = hosts.overlayd(0, &args, &[]);
        assert_eq!(exit_code(&mut daemon), code, "{args:?}: {}", daemon.log());
        assert!(daemon.log().contains(expected_output), "{args:?}: {}", daemon.log());
    }
    // The failed starts changed neither the store nor the host's devices.
    assert_eq!(lines(&hosts.etcdctl(&["ls", PREFIX])), [format!("{PREFIX}/config")]);
    assert!(!hosts.ip(0, &["link"]).contains("flannel"));

    // overlayd waits for an incomplete config to be fixed, and exits cleanly on SIGTERM while waiting.
    hosts.set("config", "{}");
    let mut daemon = hosts.overlayd(0, &[], &[]);
    wait_for_log(&daemon, "please define a correct Network parameter");
    daemon.signal(Signal::SIGTERM).unwrap();
    assert_eq!(exit_code(&mut daemon), 0);

    // An unwritable subnet file is a failure.
    hosts.set("config", CONFIG);
    let mut daemon = hosts.overlayd(0, &["-subnet-file", "/proc/no/subnet.env"], &[]);
    assert_eq!(exit_code(&mut daemon), 1);
    assert!(daemon.log().contains("flag -subnet-file: /proc/no/subnet.env"), "{}", daemon.log());
}
