//! Tests the errors that overlayd logs when a backend cannot work on a host, or cannot reach another host.

#![allow(clippy::disallowed_methods, reason = "a test")]

use std::net::UdpSocket;
use std::os::unix::fs::symlink;

use weft_test_support::programs;
use weft_test_support::wait::SOON;

use crate::support::{Hosts, exit_code, wait_for_log};

fn config(backend: &str) -> String {
    format!(r#"{{"Network":"172.17.0.0/16","Backend":{{"Type":"{backend}"}}}}"#)
}

/// All cases share one test, because the hosts and their store take longer to start than the cases take to
/// run.
#[test]
fn backend_errors_name_the_cause_and_the_fix() {
    let hosts = Hosts::new(&config("host-gw"));

    // The other host is behind a router.
    hosts.set("subnets/172.17.50.0-24", r#"{"PublicIP":"10.50.0.9","BackendType":"host-gw"}"#);
    let (daemon, _) = hosts.ready(0, &[]);
    let expected_error =
        "containers in 172.17.50.0/24 cannot be reached: their host 10.50.0.9 is not in the LAN of eth0";
    wait_for_log(&daemon, expected_error);
    assert!(daemon.log().contains("set Backend.Type to vxlan and Backend.DirectRouting to true"));
    assert!(!hosts.ip(0, &["route"]).contains("172.17.50.0"), "packets would go to a router that drops them");
    drop(daemon);

    // Another process has bound the ports of the `udp` and `wireguard` backends.
    hosts.set("config", &config("udp"));
    let bind = || ["0.0.0.0:8285", "0.0.0.0:51820"].map(|address| UdpSocket::bind(address).unwrap());
    let blocking_sockets = hosts.ns(0).enter(bind).unwrap();
    let mut daemon = hosts.overlayd(0, &[], &[]);
    assert_eq!(exit_code(&mut daemon), 1);
    let log = daemon.log();
    assert!(log.contains("UDP 10.99.0.2:8285") && log.contains("Address already in use"), "{log}");
    assert!(log.contains("`ss -lunp` shows which program has the port"), "{log}");
    hosts.set("config", &config("wireguard"));
    let daemon = hosts.overlayd(0, &[], &[]);
    let expected_error =
        "another program is using UDP port 51820, which WireGuard needs; `ss -lunp` shows it";
    wait_for_log(&daemon, expected_error);
    drop((daemon, blocking_sockets));
    hosts.set("config", &config("udp"));
    drop(hosts.ready(0, &[]));

    // `wireguard-go` is not in `PATH`, which matters only if the flag selects it.
    hosts.set("config", &config("wireguard"));
    let bin = hosts.dir.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    for name in ["ip", "sh", "mount", "iptables"] {
        symlink(programs::tool(name).unwrap(), bin.join(name)).unwrap();
    }
    let start = |implementation| {
        hosts.overlayd(0, &["-wireguard-implementation", implementation], &[("PATH", bin.to_str().unwrap())])
    };
    start("auto").wait_for_log(": ready subnet=", SOON).unwrap();
    for (implementation, code, fix) in
        [("wireguard-go", 1, "install it, or remove"), ("go", 2, "must be auto, ")]
    {
        let mut daemon = start(implementation);
        assert_eq!(exit_code(&mut daemon), code);
        assert!(daemon.log().contains(fix), "{}", daemon.log());
    }
    let mut daemon = start("kernel");
    if hosts.try_exec(1, &["ip", "link", "add", "wg0", "type", "wireguard"]).ok().is_ok() {
        // This machine's kernel supports WireGuard.
        wait_for_log(&daemon, ": ready subnet=");
        return;
    }
    assert_eq!(exit_code(&mut daemon), 1);
    let log = daemon.log();
    assert!(log.contains("the kernel has no WireGuard") && log.contains("modprobe wireguard"), "{log}");
}
