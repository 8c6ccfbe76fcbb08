//! Tests that the path monitor tells a dead tunnel from a firewall that drops only its probes.

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::mesh_pair::{CONFIG, ContainerPair};

/// Drops the pings and echoes that are addressed to the host itself.
pub(crate) const DROP_PROBES: &str = "table inet probes { chain in { type filter hook input priority 0; \
    icmp type echo-request drop; icmpv6 type echo-request drop; udp dport 8473 drop; }; }";

const BLOCK_TUNNEL: &str =
    "table bridge cloud { chain c { type filter hook forward priority 0; udp dport 8472 drop; }; }";

/// Checks the exit code and the output of `cli health --strict`.
fn check_health(fabric: &Fabric, code: i32, text: &str) -> Result<()> {
    let out = fabric.cli("health --strict")?;
    ensure!(out.exits(code)?.contains(text), "{out}");
    Ok(())
}

pub(crate) fn wait_for_health(fabric: &Fabric, code: i32, text: &str) -> Result<()> {
    wait_for(text, TIMEOUT, || check_health(fabric, code, text))
}

fn wait_for_failure_in_logs(pair: &mut ContainerPair<'_>) -> Result<()> {
    pair.nodes
        .iter_mut()
        .try_for_each(|node| node.process()?.wait_for_log("[path-tunnel]", TIMEOUT).map(drop))
}

#[test]
fn health_sees_a_blocked_tunnel_and_its_recovery_before_the_monitor() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::start(&fabric, CONFIG, &[])?;
    wait_for_health(&fabric, 0, "cluster is healthy")?;

    fabric.outside.nft(BLOCK_TUNNEL)?;
    wait_for_health(&fabric, 1, "[path-tunnel]")?;
    for node in &mut pair.nodes {
        ensure!(!node.process()?.log().contains("[path-tunnel]"), "health has waited for the monitor");
    }

    wait_for_failure_in_logs(&mut pair)?;
    fabric.outside.nft("delete table bridge cloud")?;
    check_health(&fabric, 0, "cluster is healthy")
}

#[test]
fn health_sees_a_new_outage_right_after_a_restart() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::start(&fabric, CONFIG, &[])?;
    fabric.outside.nft(BLOCK_TUNNEL)?;
    wait_for_health(&fabric, 1, "[path-tunnel]")?;

    for node in &mut pair.nodes {
        node.stop()?;
    }
    for node in &mut pair.nodes {
        node.start()?;
    }
    check_health(&fabric, 1, "[path-tunnel]")
}

#[test]
fn tunnel_that_has_never_worked_is_an_error_even_right_after_a_restart() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    fabric.outside.nft(BLOCK_TUNNEL)?;
    let mut pair = ContainerPair::start(&fabric, CONFIG, &[])?;
    wait_for_failure_in_logs(&mut pair)?;
    check_health(&fabric, 1, "[path-tunnel]")?;

    for node in &mut pair.nodes {
        node.stop()?;
        node.start()?;
    }
    check_health(&fabric, 1, "[path-tunnel]")?;

    fabric.outside.nft("delete table bridge cloud")?;
    wait_for_health(&fabric, 0, "cluster is healthy")
}

fn check_filtered_probes_are_only_a_warning(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    fabric.add_ipv6()?;
    fabric.hosts[1].ns.nft(DROP_PROBES)?;
    let networks = r#""Network": "172.17.0.0/16", "EnableIPv6": true, "IPv6Network": "fd00:17::/48""#;
    let config = format!(r#"{{{networks}, "Backend": {{"Type": "{backend}"}}}}"#);
    let mut pair = ContainerPair::start(&fabric, &config, &[])?;

    let observer = pair.nodes[0].process()?;
    for address in ["192.168.31.65", "fd99::65"] {
        observer.wait_for_log(&format!("[path-unmonitored] probes to or from {address}"), TIMEOUT)?;
    }
    ensure!(!observer.log().contains("[path-tunnel]"), "{}", observer.log());
    Ok(())
}

#[test]
fn filtered_probes_are_only_a_warning_with_vxlan() -> Result<()> {
    check_filtered_probes_are_only_a_warning("vxlan")
}

#[test]
fn filtered_probes_are_only_a_warning_with_wireguard() -> Result<()> {
    check_filtered_probes_are_only_a_warning("wireguard")
}

#[test]
fn filtered_probes_are_only_a_warning_without_a_tunnel() -> Result<()> {
    check_filtered_probes_are_only_a_warning("host-gw")
}
