//! Tests overlayd on two hosts with IPv6: dual-stack, IPv6-only, and IPv6 tunnelled over an IPv4 underlay.

#![allow(clippy::disallowed_methods, reason = "a test")]

use weft_test_support::process::Process;
use weft_test_support::wait::{SOON, eventually};

use crate::support::{Hosts, PREFIX, Ping, exit_code, wait_for_log};

const IPV6: &str = r#""EnableIPv6":true,"IPv6Network":"fd00:17::/48""#;

/// Creates two hosts with a dual-stack underlay.
pub(crate) fn hosts(config: &str) -> Hosts {
    let hosts = Hosts::new(config);
    add_ipv6(&hosts, 0);
    add_ipv6(&hosts, 1);
    hosts
}

fn add_ipv6(hosts: &Hosts, host: usize) {
    hosts.exec(host, &["sysctl", "-qw", "net.ipv6.conf.all.forwarding=1"]);
    hosts.ip(host, &["addr", "add", ["fd99::2/64", "fd99::3/64"][host], "dev", "eth0", "nodad"]);
    // Simulate a site whose router also leads to private (ULA) networks.
    for to in ["default", "fd00::/8"] {
        hosts.ip(host, &["-6", "route", "add", to, "via", "fd99::1", "dev", "eth0"]);
    }
}

/// Returns the base address of a host's IPv6 subnet.
fn ipv6_subnet(hosts: &Hosts, host: usize) -> String {
    let text = std::fs::read_to_string(hosts.env_file(host)).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("FLANNEL_IPV6_SUBNET=")).unwrap();
    line.strip_suffix("1/64").unwrap().to_owned()
}

fn start(hosts: &Hosts, host: usize) -> Process {
    let daemon = hosts.overlayd(host, &["--ip-masq"], &[]);
    wait_for_log(&daemon, ": ready subnet=");
    daemon
}

/// Waits until each host reaches the other's IPv6 overlay address through `device`.
pub(crate) fn reach_each_other(hosts: &Hosts, device: &str) {
    let bases = [0, 1].map(|host| ipv6_subnet(hosts, host));
    for (from, to) in [(0, &bases[1]), (1, &bases[0])] {
        let route = || hosts.ip(from, &["-6", "route", "get", to]);
        eventually(&format!("host {from} sends to {to} through {device}"), SOON, || {
            let ping = ["ping", "-6", "-c", "1", "-W", "1", "-s", "1300", to];
            (route().contains(device) && hosts.try_exec(from, &ping).ok().is_ok()).then_some(())
        });
    }
}

#[test]
fn an_ipv4_network_gets_ipv6_host_by_host_and_loses_nothing() {
    let hosts = hosts(r#"{"Network":"172.17.0.0/16","Backend":{"Type":"vxlan"}}"#);
    let [(mut first, a), (mut second, b)] = [0, 1].map(|host| hosts.ready(host, &["--ip-masq"]));
    hosts.wait_for_routes();
    hosts.ping(0, &b);

    hosts.set("config", &format!(r#"{{"Network":"172.17.0.0/16",{IPV6},"Backend":{{"Type":"vxlan"}}}}"#));
    let ping = hosts.background_ping(0, &b, 250);
    drop(first);
    first = start(&hosts, 0);
    drop(second);
    second = start(&hosts, 1);
    assert_eq!([0, 1].map(|host| hosts.subnet(host)), [a.clone(), b], "hosts must keep their subnets");
    assert_eq!(ping.received(), 250);
    reach_each_other(&hosts, "flannel-v6.1");
    // Both subnets share one lease, in flannel's format.
    let leases = hosts.etcdctl(&["ls", &format!("{PREFIX}/subnets")]);
    let own = format!("{a}-24&{}-64", ipv6_subnet(&hosts, 0));
    assert!(leases.contains(&own) && leases.lines().count() == 2, "{leases}");
    let lease = hosts.get(&format!("subnets/{own}")).unwrap();
    assert!(lease.contains(r#""PublicIP":"10.99.0.2","PublicIPv6":"fd99::2""#), "{lease}");
    // overlayd also recreates a deleted IPv6 device.
    hosts.ip(0, &["link", "delete", "flannel-v6.1"]);
    reach_each_other(&hosts, "flannel-v6.1");
    drop((first, second));

    // Switch to IPv6 only. No IPv4 device or rule may remain.
    let ipv6_only = |backend: &str| format!(r#"{{"EnableIPv4":false,{IPV6},"Backend":{backend}}}"#);
    for (backend, device) in [
        (r#"{"Type":"vxlan"}"#, "flannel-v6.1"),
        (r#"{"Type":"host-gw"}"#, "eth0"),
        (r#"{"Type":"wireguard"}"#, "flannel-wg-v6"),
    ] {
        let before = [0, 1].map(|host| ipv6_subnet(&hosts, host));
        hosts.set("config", &ipv6_only(backend));
        let daemons = [start(&hosts, 0), start(&hosts, 1)];
        reach_each_other(&hosts, device);
        let log = daemons[0].log();
        assert!(
            !log.contains("cannot be set")
                && !log.contains("cannot be configured")
                && !log.contains("cannot be opened"),
            "{log}"
        );
        assert_eq!([0, 1].map(|host| ipv6_subnet(&hosts, host)), before, "{backend}");
        let links = hosts.ip(0, &["link"]);
        assert!(!links.contains("flannel.1") && links.matches("flannel").count() < 2, "{links}");
        let rules = hosts.exec(0, &["iptables-save"]);
        assert!(!rules.contains("172.17."), "{rules}");
    }
    hosts.set("config", &ipv6_only(r#"{"Type":"vxlan","MTU":1300}"#));
    let mut refused = hosts.overlayd(0, &[], &[]);
    assert_eq!(exit_code(&mut refused), 1);
    let log = refused.log();
    assert!(
        log.contains("VXLAN over eth0 leaves only 1230: raise the interface's MTU")
            && log.contains("to 1350 or more"),
        "{log}"
    );
    hosts.set("config", r#"{"Network":"172.17.0.0/16","Backend":{"Type":"vxlan"}}"#);
    let _daemon = start(&hosts, 0);
    let leftovers = hosts.ip(0, &["-6", "route", "show", "proto", "70"]) + &hosts.ip(0, &["link"]);
    assert!(!leftovers.contains("fd00:17") && !leftovers.contains("flannel-wg-v6"), "{leftovers}");
}

#[test]
fn one_tunnel_of_wireguard_carries_both_families() {
    let config = |mode: &str| {
        format!(r#"{{"Network":"172.17.0.0/16",{IPV6},"Backend":{{"Type":"wireguard","Mode":"{mode}"}}}}"#)
    };
    // These hosts have no IPv6 addresses.
    let hosts = Hosts::new(&config("ipv4"));
    let start_and_check_both_families = |device: &str| {
        let daemons = [start(&hosts, 0), start(&hosts, 1)];
        reach_each_other(&hosts, &format!("dev {device} "));
        let ping = ["ping", "-c", "1", "-W", "1", &hosts.subnet(1)];
        eventually("an IPv4 echo reply", SOON, || hosts.try_exec(0, &ping).ok().is_ok().then_some(()));
        assert_eq!(hosts.ip(0, &["link"]).contains("flannel-wg-v6"), device == "flannel-wg-v6");
        daemons
    };
    let [first, second] = start_and_check_both_families("flannel-wg");

    // A restart keeps both subnets in the peer's allowed IPs.
    let pings = [hosts.subnet(0), ipv6_subnet(&hosts, 0)].map(|to| hosts.background_ping(1, &to, 150));
    drop(first);
    let first = start(&hosts, 0);
    assert_eq!(pings.map(Ping::received), [150, 150]);
    drop((first, second));

    // Only one of the hosts has an IPv6 address.
    hosts.set("config", &config("auto"));
    add_ipv6(&hosts, 0);
    drop(start_and_check_both_families("flannel-wg"));

    add_ipv6(&hosts, 1);
    hosts.set("config", &config("separate"));
    drop(start_and_check_both_families("flannel-wg-v6"));

    hosts.set("config", &config("ipv6"));
    hosts.exec(1, &["iptables", "-A", "INPUT", "-p", "udp", "--dport", "51820", "-j", "DROP"]);
    // Delete the devices, because a learned endpoint takes precedence over an unchanged lease.
    for host in [0, 1] {
        hosts.ip(host, &["link", "delete", "flannel-wg"]);
    }
    drop(start_and_check_both_families("flannel-wg"));
}

#[test]
fn wireguard_stops_using_a_deprecated_address_at_runtime_and_after_a_restart() {
    let hosts = hosts(&format!(r#"{{"EnableIPv4":false,{IPV6},"Backend":{{"Type":"wireguard"}}}}"#));
    let [_first, second] = [start(&hosts, 0), start(&hosts, 1)];
    reach_each_other(&hosts, "flannel-wg-v6");
    let subnet = ipv6_subnet(&hosts, 1);
    let change_prefix = |old: &str, new: &str| {
        hosts.sh(0, &format!("ip route add {new}::/64 dev eth0"));
        hosts.sh(
            1,
            &format!(
                "ip addr add {new}::3/64 dev eth0 nodad; ip addr change {old}::3/64 dev eth0 nodad \
                 preferred_lft 0"
            ),
        );
    };
    // These rules only count packets. A packet from the old address would make the other host reply to that
    // address.
    let wait_until_unused = |old: &str| {
        let script = format!(
            "ip6tables -F; ip6tables -A INPUT -p udp -s {old}::3; ip6tables -A OUTPUT -p udp -d {old}::3
            ping -c 2 -i 0.1 -W 1 {subnet} >/dev/null && ip6tables-save -c -t filter || true"
        );
        eventually(&format!("echoes without {old}::3"), SOON, || {
            hosts.trigger_host_check();
            (hosts.sh(0, &script).matches("[0:0] -A ").count() == 2).then_some(())
        });
        assert_eq!(ipv6_subnet(&hosts, 1), subnet);
    };
    change_prefix("fd99", "fd98");
    wait_until_unused("fd99");
    eventually("overlayd to switch to the new address", SOON, || {
        hosts.trigger_host_check();
        second.log().contains("interface address (fd98::3)").then_some(())
    });

    drop(second);
    change_prefix("fd98", "fd97");
    let _second = start(&hosts, 1);
    wait_until_unused("fd98");
}
