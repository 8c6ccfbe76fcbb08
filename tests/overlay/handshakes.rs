//! Tests how overlayd and `cli health` react to unanswered WireGuard handshakes. A namespace has no clock of
//! its own, so `tests/machines/kernel_modules.rs` tests a clock that is really set back.

use std::fs;

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, keep_pinging, ping};
use weft_tests::wait::{SOON, wait_for};

use crate::mesh_pair::{A, B, CONFIG, ContainerPair, shell};

#[test]
fn failing_handshakes_are_reported_and_only_a_clock_step_replaces_the_key() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    for host in &fabric.hosts {
        shell(host, "iptables -A INPUT -p udp --dport 51820 -j DROP")?;
    }
    let mut pair = ContainerPair::start(&fabric, &CONFIG.replace("vxlan", "wireguard"), &[])?;
    let _pings = keep_pinging(&pair.containers[1].ns, pair.containers[0].address)?;
    let [key_file, time_file] =
        ["wgkey", "wgtime"].map(|name| pair.overlay.file(&format!("{B}/overlayd.{name}")));
    let old_key = fs::read(&key_file)?;
    wait_for("the failing handshakes in cli health", SOON, || {
        let out = pair.health(&[])?;
        let mut problems = out.stdout.lines().filter_map(|line| line.split_once("WireGuard handshakes with"));
        ensure!(problems.any(|(host, peers)| host.contains(B) && peers.contains(A)), "{out}");
        Ok(())
    })?;
    ensure!(fs::read(&key_file)? == old_key, "the key was replaced although the clock is right");

    pair.nodes[1].stop()?;
    let out = pair.health(&[])?;
    ensure!(!out.stdout.contains("keep failing"), "a stopped host must not be expected to answer: {out}");
    let saved = fs::read_to_string(&time_file)?;
    let (public_key, seconds) = saved.trim().split_once(' ').context("no time")?;
    fs::write(&time_file, format!("{public_key} {}", seconds.parse::<u64>()? + 8 * 3600))?;
    pair.nodes[1].start()?;
    wait_for("a new key", SOON, || {
        ensure!(fs::read(&key_file)? != old_key);
        Ok(())
    })?;

    fabric.hosts.iter().try_for_each(|host| shell(host, "iptables -D INPUT -p udp --dport 51820 -j DROP"))?;
    wait_for("an echo between containers", SOON, || {
        ping(&pair.containers[1].ns, pair.containers[0].address, 56)
    })?;
    pair.wait_health_contains("2 of 2 report, no problems")?;
    let log = pair.nodes[1].process()?.log();
    ensure!(log.matches("restarting with a new key").count() == 1, "{log}");
    Ok(())
}
