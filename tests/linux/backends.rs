//! Tests overlayd on two hosts with the backends other than VXLAN. Packets must pass, leases must have
//! flannel's format, and switching backends must leave no stale routes or devices.

#![allow(clippy::disallowed_methods, reason = "a test")]

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use weft_test_support::process::Process;
use weft_test_support::programs;
use weft_test_support::wait::{SOON, eventually};

use crate::support::{Hosts, exit_code, freeze, run};

fn config(backend: &str) -> String {
    format!(r#"{{"Network":"172.17.0.0/16","Backend":{backend}}}"#)
}

/// Starts both daemons and waits until each host reaches the other's overlay address. Returns each daemon
/// with its subnet.
fn start_both(hosts: &Hosts) -> [(Process, String); 2] {
    let both = [hosts.ready(0, &["--ip-masq"]), hosts.ready(1, &["--ip-masq"])];
    for (from, to) in [(0, &both[1].1), (1, &both[0].1)] {
        hosts.wait_until_reachable(from, to);
    }
    both
}

fn mtu(hosts: &Hosts, host: usize) -> String {
    let text = std::fs::read_to_string(hosts.env_file(host)).unwrap();
    text.lines().find_map(|line| line.strip_prefix("FLANNEL_MTU=")).unwrap().to_owned()
}

/// Waits until the output of `ip route get` for `to` on the first host contains `expected`.
fn wait_for_route(hosts: &Hosts, to: &str, expected: &str) {
    eventually(&format!("the route to {to} {expected}"), SOON, || {
        hosts.try_exec(0, &["ip", "route", "get", to]).stdout.contains(expected).then_some(())
    });
}

#[test]
fn switching_backends_keeps_subnets_and_removes_stale_routes() {
    let hosts = Hosts::new(&config(r#"{"Type":"host-gw"}"#));
    let [(first, a), (second, b)] = start_both(&hosts);
    let lease = |subnet: &str| hosts.get(&format!("subnets/{subnet}-24")).unwrap();
    assert_eq!(lease(&a), r#"{"PublicIP":"10.99.0.2","BackendType":"host-gw"}"#);
    assert!(hosts.ip(0, &["route"]).contains(&format!("{b}/24 via 10.99.0.3 dev eth0")));
    assert_eq!(mtu(&hosts, 0), "1500");
    // overlayd must not mistake its own routes for host networks that overlap the overlay.
    assert!(!first.log().contains("overlaps"), "{}", first.log());
    drop((first, second));

    // Both hosts keep their subnets throughout.
    let change = |backend: &str| {
        hosts.set("config", &config(backend));
        let [(first, a_now), (second, b_now)] = start_both(&hosts);
        assert_eq!((&a_now, &b_now), (&a, &b), "{backend}");
        (first, second)
    };
    let daemons = change(r#"{"Type":"vxlan"}"#);
    wait_for_route(&hosts, &b, "dev flannel.1");
    drop(daemons);

    // With `DirectRouting`, hosts in the same LAN bypass the tunnel.
    let daemons = change(r#"{"Type":"vxlan","DirectRouting":true}"#);
    wait_for_route(&hosts, &b, "via 10.99.0.3 dev eth0");
    assert_eq!(mtu(&hosts, 0), "1450");
    drop(daemons);

    let daemons = change(r#"{"Type":"udp"}"#);
    assert_eq!(lease(&a), r#"{"PublicIP":"10.99.0.2"}"#);
    wait_for_route(&hosts, &b, "dev flannel0");
    assert_eq!(mtu(&hosts, 0), "1472");
    assert!(
        !hosts.ip(0, &["link"]).contains("flannel.1"),
        "the VXLAN device must be removed, or packets might still use it"
    );
    // overlayd recreates a deleted device.
    hosts.ip(0, &["link", "delete", "flannel0"]);
    hosts.wait_until_reachable(0, &b);
    // The status continues to follow the leases.
    let cli = programs::ours("cli").unwrap();
    let socket = format!("--socket={}/overlayd.sock", hosts.run_dir(0).display());
    hosts.set("subnets/172.17.200.0-24", r#"{"PublicIP":"10.99.0.200"}"#);
    eventually("the new peer in the status", SOON, || {
        hosts
            .exec(0, &[cli.to_str().unwrap(), "overlay", "datapath", &socket])
            .contains("2 peers")
            .then_some(())
    });
    // A connection to an unleased subnet fails immediately.
    let limit = SOON.as_secs().to_string();
    let refused = hosts.try_exec(0, &["curl", "-sv", "--max-time", &limit, "http://172.17.255.9/"]);
    assert!(refused.stderr.contains("unreachable"), "{}", refused.stderr);
    drop(daemons);

    let daemons = change(r#"{"Type":"host-gw"}"#);
    wait_for_route(&hosts, &b, "via 10.99.0.3 dev eth0");
    // A host keeps its subnet when its address changes, although a host-gw lease has no other field that
    // identifies the host.
    hosts.ip(1, &["addr", "del", "10.99.0.3/24", "dev", "eth0"]);
    hosts.ip(1, &["addr", "add", "10.99.0.9/24", "dev", "eth0"]);
    hosts.ip(1, &["route", "replace", "default", "via", "10.99.0.1"]);
    wait_for_route(&hosts, &b, "via 10.99.0.9 dev eth0");
    assert_eq!(hosts.subnet(1), b);
    drop(daemons);

    // With `alloc`, the operator manages the routes. overlayd removes its routes for the previous network,
    // and keeps the operator's route.
    hosts.set("config", r#"{"Network":"172.20.0.0/16","Backend":{"Type":"alloc"}}"#);
    hosts.set("subnets/172.20.9.0-24", r#"{"PublicIP":"10.99.0.9"}"#);
    hosts.ip(0, &["route", "add", "172.20.9.0/24", "via", "10.99.0.9"]);
    let _daemon = hosts.ready(0, &["--ip-masq"]);
    let routes = eventually("the old routes are removed", SOON, || {
        let routes = hosts.ip(0, &["route", "show", "table", "all"]);
        // `proto 70` marks overlayd's routes. The local route for the address that answers probes is
        // expected.
        let is_stale = |route: &str| route.contains("proto 70") && !route.starts_with("local 172.20.");
        (!routes.lines().any(is_stale) && !routes.contains("172.17.")).then_some(routes)
    });
    assert!(routes.contains("172.20.9.0/24 via 10.99.0.9"), "{routes}");
}

/// Starts sending exactly `count` echo requests to the other host, at intervals of 10 ms.
fn send_echoes(hosts: &Hosts, from: usize, count: u32) -> Process {
    let count = count.to_string();
    let to = hosts.subnet(1 - from);
    let ping = ["ping", "-q", "-i", "0.01", "-W", "0.1", "-c", &count, &to];
    hosts.start(from, &ping, &[], &format!("echoes{from}.log"))
}

/// Reads one of a host's `nstat` counters.
fn counter(hosts: &Hosts, host: usize, name: &str) -> u32 {
    let text = hosts.exec(host, &["nstat", "-asz", name]);
    text.split_whitespace().skip_while(|word| *word != name).nth(1).unwrap().parse().unwrap()
}

/// Checks that the first host generates a new key when its key file is deleted, and that packets are queued
/// until the other host knows that key. Takes and returns both daemons.
///
/// WireGuard queues 128 packets. The test sends fewer, so the rotation may take any amount of time. Replies
/// are read from the kernel's counters, because `ping` does not wait for late ones.
fn assert_lossless_key_rotation(
    hosts: &Hosts,
    [daemon, other]: [Process; 2],
    args: &[&str],
    key: &Path,
) -> [Process; 2] {
    let lease_key = format!("subnets/{}-24", hosts.subnet(0));
    let with_new_key = |daemon: Process| {
        let before = hosts.get(&lease_key).unwrap();
        drop(daemon);
        std::fs::remove_file(key).unwrap();
        let daemon = hosts.ready(0, args).0;
        assert_ne!(hosts.get(&lease_key).unwrap(), before);
        daemon
    };
    let reply_counts = || [0, 1].map(|host| counter(hosts, host, "IcmpInEchoReps"));
    let wait_for_replies = |expected: [u32; 2]| {
        eventually(&format!("{expected:?} replies in total"), SOON, || {
            (reply_counts() == expected).then_some(())
        });
    };
    // The reply to this ping arrives after all replies that are still in flight.
    hosts.ping(1, &hosts.subnet(0));
    let [a, b] = reply_counts();

    // The first host sends throughout the rotation, and must never use a key that its peer has dropped.
    let mut ping = send_echoes(hosts, 0, 100);
    let daemon = with_new_key(daemon);
    ping.wait_exit(SOON).unwrap();
    wait_for_replies([a + 100, b]);

    // Both hosts send while the second host does not know the new key yet.
    freeze(&other);
    let daemon = with_new_key(daemon);
    let requests_before = counter(hosts, 0, "IcmpInEchos");
    for mut ping in [0, 1].map(|from| send_echoes(hosts, from, 40)) {
        ping.wait_exit(SOON).unwrap();
    }
    eventually("the other host's echoes", SOON, || {
        (counter(hosts, 0, "IcmpInEchos") == requests_before + 40).then_some(())
    });
    assert_eq!(reply_counts(), [a + 100, b], "the old key is still in use");
    other.signal(Signal::SIGCONT).unwrap();
    wait_for_replies([a + 140, b + 40]);
    [daemon, other]
}

/// Pings `to`, and returns whether the payload is visible in plaintext on the underlay.
fn is_plaintext_on_underlay(hosts: &Hosts, to: &str) -> bool {
    let file = hosts.dir.path().join("wire.pcap");
    let tcpdump =
        ["tcpdump", "-i", "eth0", "--immediate-mode", "-Z", "root", "-U", "-w", file.to_str().unwrap()];
    let mut capture = hosts.start(0, &tcpdump, &[], "tcpdump.log");
    capture.wait_for_log("listening on", SOON).unwrap();
    // 0x77 is "w".
    let limit = SOON.as_secs().to_string();
    hosts.exec(0, &["ping", "-c", "3", "-i", "0.1", "-w", &limit, "-p", "77", to]);
    // Send a marker outside the tunnel. Once the capture contains it, it also contains the earlier packets.
    hosts.exec(0, &["ping", "-c", "1", "-W", &limit, "-p", "6d", "10.99.0.3"]);
    let contains_pattern = |captured: &[u8], byte: u8| captured.windows(16).any(|bytes| bytes == [byte; 16]);
    let captured = eventually("the captured packets", SOON, || {
        Some(std::fs::read(&file).unwrap()).filter(|captured| contains_pattern(captured, 0x6d))
    });
    capture.terminate(SOON).unwrap();
    // Remove the files, so that the next call does not read stale data.
    std::fs::remove_file(&file).unwrap();
    std::fs::remove_file(hosts.dir.path().join("tcpdump.log")).unwrap();
    contains_pattern(&captured, 0x77)
}

#[test]
fn wireguard_encrypts_even_without_kernel_support() {
    let mut hosts = Hosts::new(&config(r#"{"Type":"vxlan"}"#));
    let [(first, _), (second, b)] = start_both(&hosts);
    assert!(is_plaintext_on_underlay(&hosts, &b));
    // The first host previously ran flannel, and its peers know flannel's key.
    let flannel_key = hosts.run_dir(0).join("flannel/wgkey");
    std::fs::write(&flannel_key, "GHLjbiVqSIJ8Ksu1qxNRb3Ugr4lvqjvWEYBWWVUZ+2E=").unwrap();
    hosts.set("config", &config(r#"{"Type":"wireguard","PersistentKeepaliveInterval":5}"#));
    // Switch the hosts one at a time.
    drop(first);
    let state_dir = hosts.dir.path().join("kept");
    let saved_subnet_flag = format!("-saved-subnet-file={}/subnet.env", state_dir.display());
    let args = ["--ip-masq", &saved_subnet_flag];
    // If overlayd cannot remove flannel's key file, flannel could still use the key, so every start must
    // fail.
    hosts.exec(0, &["chattr", "+i", flannel_key.to_str().unwrap()]);
    let refused = [0, 1].map(|_| {
        let mut daemon = hosts.overlayd(0, &args, &[]);
        (exit_code(&mut daemon), daemon.log())
    });
    hosts.exec(0, &["chattr", "-i", flannel_key.to_str().unwrap()]);
    for (code, log) in refused {
        assert!(code == 1 && log.contains("/run/flannel/wgkey: Operation not permitted"), "{log}");
    }
    let (first, a) = hosts.ready(0, &args);
    drop(second);
    let (second, _) = hosts.ready(1, &["--ip-masq"]);
    hosts.wait_until_reachable(0, &b);
    assert!(!is_plaintext_on_underlay(&hosts, &b));
    let lease = hosts.get(&format!("subnets/{a}-24")).unwrap();
    let expected_fields = [
        r#""PublicIP":"10.99.0.2","BackendType":"wireguard""#,
        r#""PublicKey":"uOdB7zXjAmV+IAAIS1yz2VOJglrJfYcw0bFLMaZ5ulc=""#,
        r#""Port":51820"#,
    ];
    assert!(expected_fields.iter().all(|part| lease.contains(part)), "{lease}");
    assert_eq!(mtu(&hosts, 0), "1420");
    // The VXLAN device must be removed. flannel leaves it behind with its routes, which take precedence and
    // keep the traffic unencrypted.
    wait_for_route(&hosts, &b, "dev flannel-wg");
    assert!(!hosts.ip(0, &["link"]).contains("flannel.1"));
    // An `unreachable` route keeps plaintext packets from reaching the default router if the device fails.
    assert!(hosts.ip(0, &["route"]).contains("unreachable 172.17.0.0/16 proto 70"));

    // A restart loses no packets, and preserves the key.
    let pings = hosts.background_ping(1, &a, 300);
    drop(first);
    std::thread::sleep(Duration::from_secs(1));
    let (first, again) = hosts.ready(0, &args);
    assert_eq!((again, hosts.get(&format!("subnets/{a}-24")).unwrap()), (a.clone(), lease.clone()));
    assert_eq!(pings.received(), 300);
    let is_built_in = hosts.ip(0, &["-d", "link", "show", "flannel-wg"]).contains("tun type tun");
    assert_eq!(first.log().contains("implementation: built-in"), is_built_in, "{}", first.log());

    drop(assert_lossless_key_rotation(&hosts, [first, second], &args, &state_dir.join("overlayd.wgkey")));

    // After a reboot, containers start before the store responds, but their overlay traffic must not leak to
    // the default router.
    hosts.ip(0, &["link", "delete", "flannel-wg"]);
    hosts.ip(0, &["route", "flush", "proto", "70"]);
    std::fs::remove_file(hosts.env_file(0)).unwrap();
    hosts.stop_etcd();
    let _daemon = hosts.overlayd(0, &args, &[]);
    eventually("containers can start", SOON, || hosts.env_file(0).exists().then_some(()));
    assert!(hosts.ip(0, &["route"]).contains("unreachable 172.17.0.0/16"));
}

#[test]
fn wireguard_reaches_a_host_behind_nat() {
    let mut hosts = Hosts::new(&config(r#"{"Type":"wireguard","PersistentKeepaliveInterval":1}"#));
    let router = hosts.put_behind_nat();
    let (outside, _) = hosts.ready(0, &[]);
    // The second host's lease has a private address that is unreachable from outside the NAT.
    let (_inside, b) = hosts.ready(1, &[]);
    assert!(hosts.get(&format!("subnets/{b}-24")).unwrap().contains(r#""PublicIP":"192.168.7.2""#));
    hosts.wait_until_reachable(0, &b);

    // A restart preserves the endpoint that the device has learned.
    let pings = hosts.background_ping(0, &b, 200);
    drop(outside);
    let _outside = hosts.ready(0, &[]);
    assert_eq!(pings.received(), 200);

    // The router loses its conntrack entry, and assigns a different port to the next connection.
    run(&["ip", "netns", "exec", &router, "conntrack", "--delete", "--proto", "udp"]);
    hosts.wait_until_reachable(0, &b);
}
