//! Tests `overlayd -clean-up`, which removes what overlayd has left on a host that returns to flanneld.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, try_tcp_exchange};
use weft_tests::fast_path::{has_programs, through, wait_taken};
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::programs;
use weft_tests::testbed::{A, B, HOST_GW, RUST, Testbed, VXLAN};

use crate::fast_path_rules::wait_entry_lasts_days;

const PREFIX: &str = "net/netfilter/nf_conntrack_tcp";

#[test]
fn only_flannels_state_and_the_connections_remain_with_vxlan() -> Result<()> {
    check_clean_up(VXLAN, &[("timeout_unacknowledged", "400")])
}

#[test]
fn only_flannels_state_and_the_connections_remain_with_host_gw() -> Result<()> {
    check_clean_up(HOST_GW, &[("be_liberal", "1")])
}

fn clean_up(testbed: &Testbed<'_>) -> Result<Output> {
    let mut command = testbed.nodes[A].host.ns.command(programs::ours("overlayd")?)?;
    command.args(["-clean-up", "-subnet-file"]);
    command::run(command.arg(testbed.overlay.file(&format!("{}/subnet.env", HOSTS[A]))))
}

/// `own_sysctls` are the administrator's settings from before overlayd's start.
fn check_clean_up(backend: &str, own_sysctls: &[(&str, &str)]) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let host = &fabric.hosts[A].ns;
    own_sysctls.iter().try_for_each(|(name, value)| host.sysctl(&format!("{PREFIX}_{name}"), value))?;
    let read_sysctls = || anyhow::Ok(host.run("sysctl", "-a -r conntrack_tcp")?.stdout);
    let sysctls_before = read_sysctls()?;
    // ufw, firewalld and kube-proxy have such a rule.
    host.nft(
        "table inet strict { chain c { type filter hook forward priority -10; ct state invalid drop; }; }",
    )?;

    let mut testbed = Testbed::with_docker(&fabric, backend, &[RUST, RUST])?;
    let mut connections = Vec::new();
    for path in testbed.paths(A, B) {
        let connection = Connection::open(path)?;
        wait_taken(&through(&testbed.nodes), || connection.exchange(2 << 20))?;
        connections.push(connection);
    }
    let to_router = Path { from: &testbed.containers[A].ns, to: &fabric.outside, address: ROUTER.into() };
    connections.push(Connection::open(to_router)?);

    let refused = clean_up(&testbed)?;
    ensure!(refused.code == Some(1) && refused.stderr.contains("overlayd is running"), "{refused}");
    ensure!(read_sysctls()? != sysctls_before, "the fast path has raised no sysctl");

    testbed.nodes[A].stop()?;
    for _ in 0..2 {
        clean_up(&testbed)?.ok()?;
    }

    let sysctls = read_sysctls()?;
    ensure!(sysctls == sysctls_before, "{sysctls}\ninstead of\n{sysctls_before}");
    let rules = [host.run("nft", "list tables")?, host.run("iptables-save", "-c")?];
    ensure!(rules.iter().all(|listing| !listing.stdout.contains("overlayd-")), "{rules:?}");
    let routes = host.ip("route show table all")?;
    let is_extra = |route: &str| route.contains(" tos ") || route.contains("proto 70");
    ensure!(routes.lines().all(|route| route.contains(" via ") || !is_extra(route)), "{routes}");
    if backend == VXLAN {
        ensure!(!has_programs(host, "flannel.1")?, "an eBPF filter is left");
        host.sh("tc qdisc add dev flannel.1 ingress")?;
    }

    for connection in &connections {
        connection.exchange(2 << 20)?;
        let server = connection.server.local_addr()?;
        wait_entry_lasts_days(host, server.ip(), server.port())?;
    }
    let seen = try_tcp_exchange(&testbed.containers[A].ns, &fabric.outside, ROUTER)?;
    ensure!(seen == IpAddr::from(HOSTS[A]), "the router sees {seen}");
    Connection::open(testbed.path(B, A))?.exchange(1000)
}
