//! Tests on which hosts `-datapath=auto` uses the eBPF fast path: on those whose firewall allows it. Also
//! tests that `-datapath=rust` is as safe.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Container, Fabric, HOSTS};
use weft_tests::fast_path::{
    check_not_taken, has_programs, sent_by, status, through, wait_blocker_reported, wait_listed, wait_taken,
};
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{StampedFlow, wait_for_arrivals};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::older_kernel::without_tc_programs;
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::tutorial::NETWORK_CONFIG;
use weft_tests::wait::{SOON, wait_for};

const QUIET: &str = "FLANNELD_MONITOR_PATHS=false";
const COUNTING_RULE: &str = "DOCKER-USER -p tcp --dport 443";

fn path<'a>(from: &'a Container, to: &'a Container) -> Path<'a> {
    Path { from: &from.ns, to: &to.ns, address: to.address.into() }
}

/// Waits until the host reports the kernel's path, with a reason that contains `text`.
fn wait_declined(node: &Node<'_>, text: &str) -> Result<()> {
    wait_for(&format!("the kernel's path because of `{text}`"), SOON, || {
        let status = node.datapath_status()?;
        ensure!(status["datapath"] == "kernel", "{status}");
        ensure!(status["shortcut"].is_null(), "{status}");
        ensure!(
            status["fast_path_declined"].as_str().is_some_and(|reason| reason.contains(text)),
            "{status}"
        );
        Ok(())
    })
}

fn wait_health(fabric: &Fabric, lines: &[&str]) -> Result<()> {
    wait_for("the fast path in cli health", SOON, || {
        let out = fabric.cli("health")?;
        let text = out.health_report()?;
        ensure!(lines.iter().all(|line| text.contains(line)), "{out}");
        Ok(())
    })
}

#[test]
fn host_uses_the_fast_path_only_while_no_rule_needs_every_packet() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let host = &fabric.hosts[0].ns;
    for host in &fabric.hosts {
        host.add_docker_rules()?;
    }
    host.sh(&format!("iptables -I {COUNTING_RULE}"))?;
    let read_sysctls = || Ok::<_, anyhow::Error>(host.run("sysctl", "-a -r conntrack_tcp")?.stdout);
    let sysctls_before = read_sysctls()?;

    let overlay = Overlay::new(&fabric, NETWORK_CONFIG)?;
    let nodes = [overlay.node(0, &[QUIET])?, overlay.node(1, &[QUIET])?];
    let containers = [nodes[0].container("a")?, nodes[1].container("b")?];
    let path = path(&containers[0], &containers[1]);
    let connection = Connection::open(path)?;
    let exchange = || connection.exchange(1 << 20);

    wait_declined(
        &nodes[0],
        "counts packets on established connections: see `nft -a list chain ip filter DOCKER-USER`",
    )?;
    wait_listed(&nodes[1], "ports", &containers[1].port())?;
    wait_taken(&through(&nodes[1..]), exchange)?;
    ensure!(!has_programs(host, &containers[0].port())?, "a program is attached on the kernel's path");
    ensure!(read_sysctls()? == sysctls_before, "the sysctls have changed on the kernel's path");
    wait_health(&fabric, &["fast path: used by 1 of 2 hosts", "off: rule 1 "])?;

    host.sh(&format!("iptables -D {COUNTING_RULE}"))?;
    wait_listed(&nodes[0], "ports", &containers[0].port())?;
    wait_taken(&through(&nodes), exchange)?;
    let flows = [StampedFlow::start(path)?];
    wait_taken(&[sent_by(&nodes[0])], || wait_for_arrivals(&flows))?;
    wait_health(&fabric, &["fast path: used by 2 of 2 hosts\n"])?;
    ensure!(!host.run("nft", "list tables")?.ok()?.contains("sources"), "auto has enabled the source check");

    // A rule for new flows sees all packets of a UDP flow that gets no answer.
    host.sh(
        "iptables -I DOCKER-USER -m conntrack --ctstate NEW -m limit --limit 9000/second --limit-burst 9000",
    )?;
    wait_blocker_reported(&nodes[0], "UDP stays on the slow path")?;
    check_not_taken(&[sent_by(&nodes[0])], || wait_for_arrivals(&flows))?;
    drop(flows);
    wait_taken(&through(&nodes), exchange)?;

    host.nft("table ip outer { chain c { type filter hook output priority 0; udp dport 8472 counter; }; }")?;
    wait_blocker_reported(&nodes[0], "packets cannot bypass the VXLAN device")?;
    wait_taken(&through(&nodes), exchange)?;
    let before = host.nft_packet_count("ip outer")?;
    (0..100).try_for_each(|_| connection.exchange(1))?;
    ensure!(host.nft_packet_count("ip outer")? >= before + 100, "the rule has missed outer packets");

    host.sh(&format!("iptables -I {COUNTING_RULE}"))?;
    wait_declined(&nodes[0], "counts packets")?;
    ensure!(!has_programs(host, &containers[0].port())?, "a program has stayed attached");
    exchange()
}

#[test]
fn rust_data_path_shows_every_packet_to_a_rule_that_needs_it() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    let connection = Connection::open(testbed.path(A, B))?;
    wait_taken(&through(&testbed.nodes), || connection.exchange(1 << 20))?;

    host.nft(
        "table ip own { chain c { type filter hook forward priority -1; meta l4proto tcp limit rate \
         100000/second burst 100000 packets counter accept; }; }",
    )?;
    wait_blocker_reported(&testbed.nodes[A], "nft -a list chain ip own c")?;
    let before = host.nft_packet_count("ip own")?;
    (0..100).try_for_each(|_| connection.exchange(1))?;
    ensure!(host.nft_packet_count("ip own")? >= before + 200, "the rule has missed packets");

    host.nft("delete table ip own")?;
    wait_taken(&through(&testbed.nodes), || connection.exchange(1 << 20))
}

#[test]
fn rust_data_path_without_ebpf_uses_the_kernels_device_and_checks_sources() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, NETWORK_CONFIG)?;
    let mut nodes = without_tc_programs(|| Ok([overlay.node(0, RUST)?, overlay.node(1, RUST)?]))?;
    let containers = [nodes[0].container("a")?, nodes[1].container("b")?];
    let host = &fabric.hosts[0].ns;
    let device = host.ip("-d link show flannel.1")?;
    ensure!(device.contains("vxlan id 1"), "{device}");
    host.run("nft", "list table ip overlayd-sources-1")?.ok()?;

    let connection = Connection::open(path(&containers[0], &containers[1]))?;
    nodes.iter_mut().try_for_each(Node::stop)?;
    connection.exchange(100_000)
}

#[test]
fn host_keeps_the_fast_path_after_a_restart_and_a_reboot() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, NETWORK_CONFIG)?;
    let mut node = overlay.node(0, &[QUIET])?;
    let directory = overlay.file(&HOSTS[0].to_string());
    let wait_on = |node: &Node<'_>| wait_for("the fast path", SOON, || status(node).map(drop));
    // With flannel's unit, all of overlayd's files are in /run.
    let reboot = |node: &mut Node<'_>| {
        node.stop()?;
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::remove_file(entry.path())?;
            }
        }
        Ok::<_, anyhow::Error>(())
    };

    wait_on(&node)?;
    wait_health(&fabric, &["used by 1 of 1 host"])?;
    node.stop()?;
    node.start()?;
    wait_on(&node).context("after a restart")?;
    reboot(&mut node)?;
    node.start()?;
    wait_on(&node).context("after a reboot")
}

#[test]
fn operator_can_decline_the_fast_path() -> Result<()> {
    let flags = ["-datapath=kernel", "-datapath-fast-path=false"];
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, NETWORK_CONFIG)?;

    for (host, flag) in flags.into_iter().enumerate() {
        let node = overlay.node(host, &[flag])?;
        wait_declined(&node, flag)?;
        let socket = overlay.file(&format!("{}/overlayd.sock", HOSTS[host]));
        let out = fabric.cli(&format!("overlay datapath --socket {}", socket.display()))?;
        ensure!(out.ok()?.ends_with(&format!("\n\n  fast path off: overlayd runs with {flag}\n")), "{out}");
        ensure!(!has_programs(&node.host.ns, "eth0")?, "a program is attached with {flag}");
        node.host.ns.sh("grep -x 300 /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_unacknowledged")?;
    }
    Ok(())
}
